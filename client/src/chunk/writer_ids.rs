//! The ids under which a client writes to stores. The ids change when the client begins to hold locks,
//! when a store reports them as fenced (`common::fence`), and when the client fences its own writes.

use super::open_writes::OpenWrites;
use common::fence::WriterIds;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

/// A callback that gets new writer ids before their first use, and returns a guard that outlives their
/// writes.
pub(crate) type WriterIdsWatcher = Box<dyn Fn(WriterIds) -> Box<dyn Send + Sync> + Send + Sync>;

pub(crate) struct WriterIdentity {
    current: Mutex<Arc<WriteSession>>,
    /// The sessions with a write that has got no answer, and so may still reach a store.
    doubtful: Mutex<Vec<Arc<WriteSession>>>,
    watcher: OnceLock<WriterIdsWatcher>,
}

/// The writes under one set of ids.
pub(crate) struct WriteSession {
    ids: WriterIds,
    requests: OpenWrites,
    last_id_index: AtomicU32,
    _watcher_guard: Option<Box<dyn Send + Sync>>,
}

impl WriteSession {
    fn new(ids: WriterIds, watcher: Option<&WriterIdsWatcher>) -> Arc<WriteSession> {
        let _watched = watcher.map(|watcher| watcher(ids));
        Arc::new(WriteSession {
            ids,
            requests: OpenWrites::of(ids.id(0)),
            last_id_index: AtomicU32::new(0),
            _watcher_guard: _watched,
        })
    }

    /// Whether a fence ends this client, instead of making it switch to new ids.
    pub fn is_revocable(&self) -> bool {
        self.ids.is_revocable()
    }

    /// Numbers the writes, so that each takes effect once.
    pub fn requests(&self) -> &OpenWrites {
        &self.requests
    }

    /// A request counter under a fresh client id, for a write that must not hold up others to its chunk.
    pub fn separate_requests(&self) -> OpenWrites {
        OpenWrites::of(self.ids.id(self.last_id_index.fetch_add(1, Ordering::Relaxed).wrapping_add(1)))
    }
}

pub(crate) fn random_writer_ids() -> WriterIds {
    WriterIds::first(rand::random())
}

impl WriterIdentity {
    pub fn new() -> WriterIdentity {
        WriterIdentity {
            current: Mutex::new(WriteSession::new(random_writer_ids(), None)),
            doubtful: Mutex::default(),
            watcher: OnceLock::new(),
        }
    }

    pub fn session(&self) -> Arc<WriteSession> {
        self.current.lock().expect("never poisoned").clone()
    }

    pub fn is_current(&self, session: &WriteSession) -> bool {
        self.current.lock().expect("never poisoned").ids == session.ids
    }

    /// Sets the watcher, unless there is one.
    pub fn watch(&self, watcher: WriterIdsWatcher) {
        self.watcher.get_or_init(|| watcher);
    }

    pub fn switch_to(&self, ids: WriterIds) {
        let mut current = self.current.lock().expect("never poisoned");
        *current = WriteSession::new(ids, self.watcher.get());
    }

    pub fn mark_doubtful(&self, session: &Arc<WriteSession>) {
        let mut doubtful = self.doubtful.lock().expect("never poisoned");
        if doubtful.iter().all(|known| known.ids != session.ids) {
            doubtful.push(session.clone());
        }
    }

    /// The ids of the doubtful sessions. New writes use other ids from now on, of the same holder of locks.
    pub fn retire_doubtful(&self) -> Vec<WriterIds> {
        let doubtful: Vec<_> =
            self.doubtful.lock().expect("never poisoned").iter().map(|session| session.ids).collect();
        let mut current = self.current.lock().expect("never poisoned");
        if doubtful.contains(&current.ids) {
            *current = WriteSession::new(current.ids.next(), self.watcher.get());
        }
        doubtful
    }

    /// Records that all stores refuse these ids.
    pub fn on_fence_enforced(&self, ids: WriterIds) {
        self.doubtful.lock().expect("never poisoned").retain(|session| session.ids != ids);
    }

    /// Switches to new ids after a store has refused a write of `session` as fenced.
    pub fn on_fenced(&self, session: &WriteSession) {
        let mut current = self.current.lock().expect("never poisoned");
        if current.ids == session.ids {
            *current = WriteSession::new(random_writer_ids(), self.watcher.get());
        }
    }
}
