//! The ids under which a client writes to stores. It changes them when it begins to hold locks, and when a store says that
//! they are fenced (`common::fence`).

use crate::support::in_flight::Requests;
use common::fence::WriterIds;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

/// A callback that gets new writer ids before any write uses them. Its result is a guard, kept while writes
/// use these ids.
pub(crate) type Watcher = Box<dyn Fn(WriterIds) -> Box<dyn Send + Sync> + Send + Sync>;

pub(crate) struct Writer {
    current: Mutex<Arc<WriteSession>>,
    watcher: OnceLock<Watcher>,
}

/// The writes under one set of ids.
pub(crate) struct WriteSession {
    ids: WriterIds,
    requests: Requests,
    last_number: AtomicU32,
    _watched: Option<Box<dyn Send + Sync>>,
}

impl WriteSession {
    fn new(ids: WriterIds, watcher: Option<&Watcher>) -> Arc<WriteSession> {
        let _watched = watcher.map(|watcher| watcher(ids));
        Arc::new(WriteSession {
            ids,
            requests: Requests::of(ids.id(0)),
            last_number: AtomicU32::new(0),
            _watched,
        })
    }

    /// Numbers the writes, so that each takes effect once.
    pub fn requests(&self) -> &Requests {
        &self.requests
    }

    /// A request counter under a fresh client id, so that its write does not hold up the window of other
    /// writes.
    pub fn separate_requests(&self) -> Requests {
        Requests::of(self.ids.id(self.last_number.fetch_add(1, Ordering::Relaxed).wrapping_add(1)))
    }
}

pub(crate) fn random_writer_ids() -> WriterIds {
    WriterIds::first(rand::random())
}

impl Writer {
    pub fn new() -> Writer {
        Writer { current: Mutex::new(WriteSession::new(random_writer_ids(), None)), watcher: OnceLock::new() }
    }

    /// The session for the next write.
    pub fn session(&self) -> Arc<WriteSession> {
        self.current.lock().expect("never poisoned").clone()
    }

    /// Sets the watcher, unless there is one.
    pub fn watch(&self, watcher: Watcher) {
        self.watcher.get_or_init(|| watcher);
    }

    /// Later writes use these ids.
    pub fn switch_to(&self, ids: WriterIds) {
        let mut current = self.current.lock().expect("never poisoned");
        *current = WriteSession::new(ids, self.watcher.get());
    }

    /// A store has refused a write of this session as fenced.
    pub fn on_fenced(&self, session: &WriteSession) {
        let mut current = self.current.lock().expect("never poisoned");
        if current.ids == session.ids {
            *current = WriteSession::new(random_writer_ids(), self.watcher.get());
        }
    }
}
