//! Wakes up the clients that wait for locks, and those that have to return lock delegations. `master_core` decides
//! which ones these are.

use common::{ClientId, LockRange, Lockable, Time};
use master_core::Metadata;
use master_core::leader::{self, RangeState, WantedRange};
use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

/// With more signals than this, those that nobody waits for are removed.
const SIGNALS: usize = 1024;

/// Waiting clients and recalls, for all files.
pub struct LockQueues {
    state: Mutex<State>,
    /// Time counts from here.
    born: Instant,
}

#[derive(Default)]
struct State {
    queues: leader::LockQueues,
    /// A part of a file was returned.
    returned: Signals<Lockable>,
    /// A client has to return something.
    recalled: Signals<ClientId>,
}

/// Signals to requests that wait.
struct Signals<K>(HashMap<K, Arc<Notify>>);

impl<K> Default for Signals<K> {
    fn default() -> Self {
        Signals(HashMap::new())
    }
}

impl<K: Eq + Hash> Signals<K> {
    fn get(&mut self, key: K) -> Arc<Notify> {
        if self.0.len() >= SIGNALS {
            self.0.retain(|_, signal| Arc::strong_count(signal) > 1);
        }
        self.0.entry(key).or_default().clone()
    }

    fn send(&self, key: K) {
        if let Some(signal) = self.0.get(&key) {
            signal.notify_waiters();
        }
    }
}

/// A place among the waiting clients.
pub struct QueuePlace {
    locks: Arc<LockQueues>,
    of: Lockable,
    wanted: WantedRange,
    returned: Arc<Notify>,
}

impl Default for LockQueues {
    fn default() -> Self {
        LockQueues { state: Mutex::default(), born: Instant::now() }
    }
}

impl LockQueues {
    fn now(&self) -> Time {
        Time(self.born.elapsed().as_nanos() as u64)
    }

    /// Takes a place, or returns to it.
    pub fn wait(self: &Arc<Self>, of: Lockable, wanted: WantedRange) -> QueuePlace {
        let mut state = self.state.lock().expect("never poisoned");
        state.queues.on_asked(self.now(), of, wanted);
        QueuePlace { locks: self.clone(), of, wanted, returned: state.returned.get(of) }
    }

    /// Determines whether a client can lock a range now. If another one has it without need, this asks that one to
    /// return it.
    pub fn look(&self, metadata: &Metadata, of: Lockable, wanted: &WantedRange) -> RangeState {
        let mut state = self.state.lock().expect("never poisoned");
        let found = state.queues.look(self.now(), metadata, of, wanted);
        if let RangeState::Recalled(holder) = found {
            state.recalled.send(holder);
        }
        found
    }

    /// A client has claimed what it may have waited for.
    pub fn claimed(&self, of: Lockable, holder: ClientId, range: LockRange) {
        self.state.lock().expect("never poisoned").queues.on_claimed(self.now(), of, holder, range);
    }

    /// A part of a file was returned: wakes up the clients that wait for it.
    pub fn changed(&self, of: Lockable) {
        self.state.lock().expect("never poisoned").returned.send(of);
    }

    /// A client has ended, and lost these claims.
    pub fn ended(&self, holder: ClientId, claimed: &[Lockable]) {
        let mut state = self.state.lock().expect("never poisoned");
        state.queues.recalls.take(holder);
        claimed.iter().for_each(|of| state.returned.send(*of));
    }

    /// Drops the recalls of all clients that cannot have claims any more.
    pub fn keep(&self, is_holder: impl Fn(ClientId) -> bool) {
        self.state.lock().expect("never poisoned").queues.recalls.keep(is_holder);
    }

    /// The files of which a client has to return something, as soon as there are any; none after `limit`.
    pub async fn recalls(&self, holder: ClientId, limit: Duration) -> Vec<Lockable> {
        let recalled = self.state.lock().expect("never poisoned").recalled.get(holder);
        // From here on, new recalls wake this up. Earlier ones are already in the list.
        let told = recalled.notified();
        let take = || self.state.lock().expect("never poisoned").queues.recalls.take(holder);
        let mut of = take();
        if of.is_empty() {
            let _ = tokio::time::timeout(limit, told).await;
            of = take();
        }
        of
    }
}

impl QueuePlace {
    /// Signals that something was returned that this client waits for. Get this before checking whether the
    /// range is free.
    pub fn changed(&self) -> Notified<'_> {
        self.returned.notified()
    }
}

impl Drop for QueuePlace {
    fn drop(&mut self) {
        let mut state = self.locks.state.lock().expect("never poisoned");
        state.queues.on_answered(self.locks.now(), self.of, self.wanted);
    }
}
