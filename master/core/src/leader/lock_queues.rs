//! The clients that wait for locks, in the order of their arrival. This does not decide who has a lock
//! delegation; the masters' state does. The queues are lost with the leader, and waiting clients ask again.

use super::Recalls;
use crate::Metadata;
use common::{ClientId, LockRange, Lockable, Span, Time};
use std::collections::BTreeMap;

/// A waiting client keeps its place in the queue for this long after a reply, so that it can claim the range
/// or retry.
const WAITER_GRACE: Span = Span::from_ms(300);

/// When this many files have queues, the queues without waiters are removed.
const QUEUES_MAX: usize = 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WantedRange {
    pub holder: ClientId,
    pub range: LockRange,
    /// Whether the client waits until the range is free. Nobody has to queue behind clients that do not.
    pub is_blocking: bool,
}

/// Whether a client can lock a range now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RangeState {
    Free,
    /// The range is delegated to this client, which has been asked to return the parts that it does not use.
    Recalled(ClientId),
    /// Another client uses this range.
    Locked(LockRange),
    /// Another client has waited longer.
    Queued,
}

/// The clients that wait for locks on each file, and the recalls issued for them.
#[derive(Clone, Debug, Default)]
pub struct LockQueues {
    waiting: BTreeMap<Lockable, Vec<Waiter>>,
    /// The files whose lock delegations are being recalled.
    pub recalls: Recalls<Lockable>,
}

#[derive(Clone, Copy, Debug)]
struct Waiter {
    wanted: WantedRange,
    pending_requests: usize,
    answered_at: Time,
}

impl Waiter {
    fn is_waiting(&self, now: Time) -> bool {
        self.pending_requests > 0 || now.since(self.answered_at) < WAITER_GRACE
    }
}

impl LockQueues {
    /// Enqueues a client that requests a range. A retry keeps its place.
    pub fn on_requested(&mut self, now: Time, of: Lockable, wanted: WantedRange) {
        if self.waiting.len() >= QUEUES_MAX {
            self.waiting.retain(|_, waiting| waiting.iter().any(|waiter| waiter.is_waiting(now)));
        }
        let waiting = self.waiting.entry(of).or_default();
        waiting.retain(|waiter| waiter.is_waiting(now));
        match waiting.iter_mut().find(|waiter| waiter.wanted == wanted) {
            Some(waiter) => waiter.pending_requests += 1,
            None => waiting.push(Waiter { wanted, pending_requests: 1, answered_at: now }),
        }
    }

    /// Records that a request for a range was answered, which starts the waiter's grace period.
    pub fn on_answered(&mut self, now: Time, of: Lockable, wanted: WantedRange) {
        let waiting = self.waiting.get_mut(&of).into_iter().flatten();
        for waiter in waiting.filter(|waiter| waiter.wanted == wanted) {
            waiter.pending_requests -= 1;
            waiter.answered_at = now;
        }
    }

    /// Dequeues a client that has claimed its range.
    pub fn on_claimed(&mut self, now: Time, of: Lockable, holder: ClientId, range: LockRange) {
        let Some(waiting) = self.waiting.get_mut(&of) else { return };
        let claimed = WantedRange { holder, range, is_blocking: true };
        waiting.retain(|waiter| {
            waiter.pending_requests > 0 || waiter.wanted != claimed && waiter.is_waiting(now)
        });
        if waiting.is_empty() {
            self.waiting.remove(&of);
        }
    }

    /// Determines whether a client can lock a range now. Recalls a conflicting delegation that may be wider
    /// than its holder needs.
    pub fn check_range(
        &mut self,
        now: Time,
        state: &Metadata,
        of: Lockable,
        wanted: &WantedRange,
    ) -> RangeState {
        match state.sharing().locks().conflict(of, wanted.holder, &wanted.range) {
            Some(other) if other.is_widened => {
                self.recalls.add(other.holder, of);
                RangeState::Recalled(other.holder)
            }
            Some(other) => RangeState::Locked(other.range),
            // The reply to this client's claim was lost. It must not queue behind those that wait for that claim.
            None if state.sharing().locks().has_range(of, wanted.holder, &wanted.range) => RangeState::Free,
            None if wanted.is_blocking && !self.is_first_waiter(now, of, wanted) => RangeState::Queued,
            None => RangeState::Free,
        }
    }

    /// Whether no client that has waited longer wants a conflicting range.
    fn is_first_waiter(&self, now: Time, of: Lockable, wanted: &WantedRange) -> bool {
        let waiting = self.waiting.get(&of).into_iter().flatten();
        let mut before = waiting.take_while(|waiter| waiter.wanted != *wanted);
        !before.any(|waiter| {
            let other = waiter.wanted;
            let conflicts = other.holder != wanted.holder && other.range.conflicts(&wanted.range);
            other.is_blocking && conflicts && waiter.is_waiting(now)
        })
    }
}
