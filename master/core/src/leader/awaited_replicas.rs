//! Decides when the writer of a coded chunk has waited long enough for one of the chunk's new replicas. A
//! store can keep its lease while little or no data reaches it, as behind a firewall. Nobody reports it then,
//! since it is no replica yet.
//!
//! A busy cluster delays all replicas, so a store is late only in comparison with one that has finished.

use crate::Metadata;
use common::limits::{BUSY_TIMEOUT_MS, REPAIR_ATTEMPT_MS};
use common::{ChunkHandle, Epoch, ServerId, Span, Time};
use std::collections::{BTreeMap, BTreeSet};

/// A replica is late after this many times as long as the finished ones have taken.
const LATE_FACTOR: u64 = 5;
const LATE_AFTER_MIN: Span = Span::from_ms(BUSY_TIMEOUT_MS);
/// Each new start doubles the time, so that a job also ends if all its choices are slow.
const DOUBLINGS_MAX: u32 = 7;
const REMEMBERED_FOR: Span = Span::from_ms(REPAIR_ATTEMPT_MS);

/// The coded chunks that get replicas because a writer waits.
#[derive(Clone, Debug, Default)]
pub(super) struct AwaitedReplicas(BTreeMap<ChunkHandle, Wait>);

#[derive(Clone, Debug, Default)]
pub(super) struct Wait {
    /// The epoch of the present job.
    epoch: Epoch,
    began: Time,
    /// How long the last finished replica has taken.
    built_after: Span,
    doublings: u32,
    late_servers: BTreeSet<ServerId>,
    asked_at: Time,
}

impl AwaitedReplicas {
    /// A writer waits for this chunk.
    pub fn on_request(&mut self, now: Time, handle: ChunkHandle) -> &mut Wait {
        let wait = self.0.entry(handle).or_default();
        wait.asked_at = now;
        wait
    }

    pub fn on_built(&mut self, now: Time, handle: ChunkHandle, epoch: Epoch) {
        if let Some(wait) = self.0.get_mut(&handle).filter(|wait| wait.epoch == epoch) {
            wait.built_after = now.since(wait.began);
        }
    }

    /// Forgets the chunks that have their replicas, and those whose writers have gone.
    pub fn forget_ended(&mut self, now: Time, state: &Metadata) {
        let is_coded = |handle| state.storage().chunk(handle).is_some_and(|chunk| chunk.code().is_some());
        self.0.retain(|handle, wait| is_coded(*handle) && now.since(wait.asked_at) < REMEMBERED_FOR);
    }
}

impl Wait {
    pub fn begin_job(&mut self, now: Time, epoch: Epoch) {
        (self.epoch, self.began, self.built_after) = (epoch, now, Span(0));
    }

    /// Whether the time is over for the other replicas of a job that has finished some. For the job of an
    /// earlier leader, it counts from the first call.
    pub fn is_time_over(&mut self, now: Time, epoch: Epoch) -> bool {
        if self.epoch != epoch {
            self.begin_job(now, epoch);
        }
        let limit = Span(LATE_FACTOR * self.built_after.0).max(LATE_AFTER_MIN);
        now.since(self.began).0 >> self.doublings > limit.0
    }

    /// The servers that the next job should avoid. All disks of a server share its network.
    pub fn late_servers(&self) -> &BTreeSet<ServerId> {
        &self.late_servers
    }

    /// Decides whether the job starts again without these servers. That needs enough others: `can_spare` says
    /// whether the chunk would get as many replicas.
    pub fn leave_behind(
        &mut self,
        late: BTreeSet<ServerId>,
        can_spare: impl Fn(&BTreeSet<ServerId>) -> bool,
    ) -> bool {
        let Some(avoided) = [&self.late_servers | &late, late].into_iter().find(can_spare) else {
            return false;
        };
        self.late_servers = avoided;
        self.doublings = (self.doublings + 1).min(DOUBLINGS_MAX);
        true
    }
}
