//! Decisions of the leading master that depend on its own clock: which stores are live, which are suspected,
//! which chunks to repair, which clients have to return locks, and when a change may be logged.
//!
//! Nothing here reads a clock or sends a message. The caller passes the time and the masters' state, and
//! carries out the answer, so the simulator runs the same decisions as the masters. All of it is lost with
//! the leader: the next one starts from scratch. Nothing here changes `Metadata`.

mod admission;
mod agreed_clock;
mod awaited_replicas;
mod cache_leases;
mod conversions;
mod copy_progress;
mod delegation_leases;
mod expiry_clock;
pub(crate) mod failure_detector;
pub(crate) mod health;
mod hot_directories;
mod leases;
mod lifecycle_scan;
mod lock_queues;
pub mod members;
pub(crate) mod outlook;
mod problem_watch;
mod recalls;
mod renewals;
mod repairs;
mod reports;
mod strip_requests;
mod suspicions;
mod version_limits;

pub use admission::{
    Admission, Invalidation, InvalidationStep, ProposedChange, RECALL_WAIT_MAX, still_delegated,
};
pub use agreed_clock::{AgreedClock, ClockDoubt, snapshots_to_take};
pub use cache_leases::{CacheBounds, CacheLeases, ChangeAuthor};
pub use conversions::{ConversionLimits, Conversions};
pub use delegation_leases::{DelegationLeases, PollOutcome};
pub use expiry_clock::ExpiryClock;
pub use leases::{AccessListVersion, StoreLeases};
pub use lifecycle_scan::{ExpiredBatch, LifecycleScan};
pub use lock_queues::{LockQueues, RangeState, WantedRange};
pub use outlook::{Majority, Outlook};
pub use problem_watch::ProblemWatch;
pub use recalls::{EvictionStep, Recalls};
pub use renewals::{Heartbeat, RenewedLease, waiting_store};
pub use repairs::{NextRepair, QueuedChunk, RepairTimes, Repairs};
pub use reports::complaints::UnreachableStore;
pub use reports::moves::{PrimaryFailure, PrimaryReport, Reporter};
pub use reports::{CorruptionReport, Judgement, ReplicaReport};
pub use strip_requests::StoreObservations;
pub use suspicions::{PROPOSAL_TIMEOUT, Suspicions};
pub use version_limits::{VersionAnswer, VersionLimits};

use common::limits::ORPHAN_MS;
use common::{ClientId, Time};
use reports::complaints::Complaints;
use reports::moves::PrimaryMoves;
use std::collections::BTreeMap;

/// Start of the log's time, in nanoseconds. It is not 0, so that a point in time `ORPHAN_MS` ago exists in a
/// new cluster, too.
const FIRST_LOG_TIME_NS: u64 = ORPHAN_MS * 1_000_000;

/// The state of a leader that is not in the log. It ends with the leader's term.
#[derive(Clone, Debug)]
pub struct Leadership {
    /// 0 until this master has led.
    term: u64,
    /// The log's time when the term began.
    term_start_ns: u64,
    pub leases: StoreLeases,
    pub suspicions: Suspicions,
    /// Which mounts cache which directories.
    pub caches: CacheLeases,
    /// The clock by which unfinished puts and open deleted files expire.
    pub expiry: ExpiryClock,
    /// When each client with lock delegations last contacted this leader. `None` if the leader has given it up.
    lock_holder_contacts: BTreeMap<ClientId, Option<Time>>,
    holders_checked_at: Time,
    failed_jobs: strip_requests::FailedJobs,
    awaited_replicas: awaited_replicas::AwaitedReplicas,
    copied_bytes: copy_progress::CopiedBytes,
    blocked_chunks: reports::BlockedChunks,
    primary_moves: PrimaryMoves,
    complaints: Complaints,
}

impl Default for Leadership {
    /// For a master that has not led yet.
    fn default() -> Self {
        Leadership::new(0, Time::NEVER, 0)
    }
}

impl Leadership {
    fn new(term: u64, began: Time, clock_ns: u64) -> Leadership {
        let leases = StoreLeases::new(began);
        let suspicions = Suspicions::default();
        let caches = CacheLeases::new(term, CacheBounds::default());
        Leadership {
            term,
            term_start_ns: clock_ns,
            leases,
            suspicions,
            caches,
            expiry: ExpiryClock::default(),
            lock_holder_contacts: BTreeMap::new(),
            holders_checked_at: began,
            failed_jobs: strip_requests::FailedJobs::default(),
            awaited_replicas: awaited_replicas::AwaitedReplicas::default(),
            copied_bytes: copy_progress::CopiedBytes::default(),
            blocked_chunks: reports::BlockedChunks::default(),
            primary_moves: PrimaryMoves::default(),
            complaints: Complaints::default(),
        }
    }

    pub fn term(&self) -> u64 {
        self.term
    }

    /// Resets the leader's state if `term` is new. The previous leader may just have renewed the leases of
    /// stores and clients, so all count as renewed now. `clock_ns` is the log's time.
    pub fn enter_term(&mut self, term: u64, now: Time, clock_ns: u64) {
        if term > self.term {
            *self = Leadership::new(term, now, clock_ns.max(FIRST_LOG_TIME_NS));
        }
    }

    /// The timestamp of the next log entry: the log's time at the start of the term plus the local time
    /// elapsed since, and at least `last_ns`.
    pub fn log_time_ns(&self, now: Time, last_ns: u64) -> u64 {
        last_ns.max(self.term_start_ns.saturating_add(self.leases.term_age(now).0))
    }
}
