//! Wakes up the clients that wait for locks, and those that have to return lock delegations. `master_core`
//! decides which ones these are.

use common::{ClientId, LockRange, Lockable, Time};
use master_core::Metadata;
use master_core::leader::{self, RangeState, WantedRange};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

/// With more signals than this, those that nobody waits for are removed.
const SIGNALS_MAX: usize = 1024;

pub struct LockQueues {
    state: Mutex<State>,
    clock_origin: Instant,
}

#[derive(Default)]
struct State {
    queues: leader::LockQueues,
    /// Signalled when a lock range of the file is returned.
    returned: Signals<Lockable>,
    /// Signalled when one of the client's lock delegations is recalled.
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
        if self.0.len() >= SIGNALS_MAX {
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

/// A client's place in the wait queue for a lock range.
pub struct QueuePlace {
    locks: Arc<LockQueues>,
    lockable: Lockable,
    wanted: WantedRange,
    returned: Arc<Notify>,
}

impl Default for LockQueues {
    fn default() -> Self {
        LockQueues { state: Mutex::default(), clock_origin: Instant::now() }
    }
}

impl LockQueues {
    fn now(&self) -> Time {
        Time(self.clock_origin.elapsed().as_nanos() as u64)
    }

    /// Enqueues a client, or resumes its earlier place in the queue.
    pub fn enqueue(self: &Arc<Self>, of: Lockable, wanted: WantedRange) -> QueuePlace {
        let mut state = self.state.lock();
        state.queues.on_requested(self.now(), of, wanted);
        QueuePlace { locks: self.clone(), lockable: of, wanted, returned: state.returned.get(of) }
    }

    /// Checks whether a client can lock a range now. Recalls the range if another client holds an unused
    /// delegation of it.
    pub fn check_range(&self, metadata: &Metadata, of: Lockable, wanted: &WantedRange) -> RangeState {
        let mut state = self.state.lock();
        let found = state.queues.check_range(self.now(), metadata, of, wanted);
        if let RangeState::Recalled(holder) = found {
            state.recalled.send(holder);
        }
        found
    }

    /// Updates the wait queue after a client has acquired a range.
    pub fn on_claimed(&self, of: Lockable, holder: ClientId, range: LockRange) {
        self.state.lock().queues.on_claimed(self.now(), of, holder, range);
    }

    /// A part of a file was returned: wakes up the clients that wait for it.
    pub fn on_returned(&self, of: Lockable) {
        self.state.lock().returned.send(of);
    }

    /// Wakes the waiters for the files in `claimed`, whose holder has lost its lock delegations.
    pub fn on_holder_ended(&self, holder: ClientId, claimed: &[Lockable]) {
        let mut state = self.state.lock();
        state.queues.recalls.take(holder);
        claimed.iter().for_each(|of| state.returned.send(*of));
    }

    /// Discards the recalls for clients that no longer hold lock delegations.
    pub fn retain_recalls(&self, is_holder: impl Fn(ClientId) -> bool) {
        self.state.lock().queues.recalls.retain_holders(is_holder);
    }

    /// Waits for recalls of a client's lock delegations, and returns their files. Empty after `limit`.
    pub async fn recalls(&self, holder: ClientId, limit: Duration) -> Vec<Lockable> {
        let recalled = self.state.lock().recalled.get(holder);
        // From here on, new recalls wake this up. Earlier ones are already in the list.
        let notified = recalled.notified();
        let take = || self.state.lock().queues.recalls.take(holder);
        let mut of = take();
        if of.is_empty() {
            let _ = tokio::time::timeout(limit, notified).await;
            of = take();
        }
        of
    }
}

impl QueuePlace {
    /// Completes when a range of the file is returned. Call this before checking whether the range is free.
    pub fn changed(&self) -> Notified<'_> {
        self.returned.notified()
    }
}

impl Drop for QueuePlace {
    fn drop(&mut self) {
        let mut state = self.locks.state.lock();
        state.queues.on_answered(self.locks.now(), self.lockable, self.wanted);
    }
}
