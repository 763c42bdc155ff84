//! When a master started and when other masters last called it, and the waiting periods after a restart.

use common::limits::ELECTION_MS_MAX;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Added to the longest election timeout before a restarted master votes.
const VOTE_MARGIN_MS: u64 = 100;

/// The times of this master's start and of the last Raft calls that it received.
pub struct RaftContacts {
    /// When the process started.
    started: Instant,
    /// When another master last called, in milliseconds after `started`.
    last_call_ms: AtomicU64,
    /// When a leader last called, in milliseconds after `started`.
    leader_called_ms: AtomicU64,
    /// Whether this master has never voted, and so cannot have granted a lease.
    is_new: bool,
    time_scale: u64,
}

impl RaftContacts {
    pub fn new(started: Instant, is_new: bool, time_scale: u64) -> RaftContacts {
        RaftContacts { started, last_call_ms: 0.into(), leader_called_ms: 0.into(), is_new, time_scale }
    }

    /// Records a Raft call from another master.
    pub fn on_call(&self, is_leader: bool) {
        let now_ms = self.started.elapsed().as_millis() as u64;
        self.last_call_ms.store(now_ms, Ordering::Relaxed);
        if is_leader {
            self.leader_called_ms.store(now_ms, Ordering::Relaxed);
        }
    }

    /// A restarted master does not vote within the longest election timeout, because the leader that it
    /// followed may still rely on it.
    pub fn may_vote(&self) -> bool {
        let quiet = Duration::from_millis((ELECTION_MS_MAX + VOTE_MARGIN_MS) * self.time_scale);
        self.is_new || self.started.elapsed() >= quiet
    }

    /// The longest time left on cache leases that this master granted before its restart.
    pub fn old_lease_time_left(&self) -> Option<Duration> {
        let quiet = Duration::from_millis(ELECTION_MS_MAX * self.time_scale);
        quiet.checked_sub(self.started.elapsed()).filter(|_| !self.is_new)
    }

    /// How long no other master has called.
    pub fn peer_silence(&self) -> Duration {
        self.since(&self.last_call_ms)
    }

    /// How long no leader has called.
    pub fn leader_silence(&self) -> Duration {
        self.since(&self.leader_called_ms)
    }

    fn since(&self, ms: &AtomicU64) -> Duration {
        self.started.elapsed().saturating_sub(Duration::from_millis(ms.load(Ordering::Relaxed)))
    }
}
