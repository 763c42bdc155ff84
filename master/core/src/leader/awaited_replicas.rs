//! Decides when the writer of a coded chunk has waited long enough for one of the chunk's new replicas. A
//! store can keep its lease while little or no data reaches it, as behind a firewall. Nobody reports it then,
//! since it is no replica yet.
//!
//! Like other writes, this one may go on without a slow or silent replica, as long as two remain. A busy
//! cluster delays all replicas, so a store is late only in comparison with those that have finished.

use crate::planner::{Planner, StoreView};
use crate::{CodingJob, JobPlan, Metadata};
use common::limits::{BUSY_TIMEOUT_MS, MIN_REPLICAS, REPAIR_ATTEMPT_MS};
use common::{ChunkHandle, Epoch, ServerId, Span, StoreId, Time};
use std::collections::{BTreeMap, BTreeSet};

/// A replica is late after this many times as long as the finished ones have taken.
const LATE_FACTOR: u64 = 5;
const LATE_AFTER_MIN: Span = Span::from_ms(BUSY_TIMEOUT_MS);
/// Each new start doubles the time, so that a busy cluster does not try all its servers.
const DOUBLINGS_MAX: u32 = 5;
/// How often other servers are sought for a late job. Each search examines all stores.
const SEARCH_EVERY: Span = Span::from_ms(1000);
const REMEMBERED_FOR: Span = Span::from_ms(REPAIR_ATTEMPT_MS);

/// The coded chunks that get replicas because a writer waits.
#[derive(Clone, Debug, Default)]
pub(super) struct AwaitedReplicas(BTreeMap<ChunkHandle, Wait>);

#[derive(Clone, Debug)]
struct Wait {
    job: Job,
    doublings: u32,
    /// The servers that the next job avoids. All disks of a server share its network.
    late_servers: BTreeSet<ServerId>,
}

/// The latest job of a chunk. That of an earlier leader counts from the time at which this one has seen it.
#[derive(Clone, Debug)]
struct Job {
    epoch: Epoch,
    began: Time,
    seen_at: Time,
    /// How long the last finished replica has taken.
    built_after: Span,
    search_at: Time,
}

impl Job {
    fn new(now: Time, epoch: Epoch) -> Job {
        Job { epoch, began: now, seen_at: now, built_after: Span(0), search_at: now }
    }
}

impl AwaitedReplicas {
    /// The job of this epoch is running.
    fn observe(&mut self, now: Time, handle: ChunkHandle, epoch: Epoch) -> &mut Wait {
        let new = || Wait { job: Job::new(now, epoch), doublings: 0, late_servers: BTreeSet::new() };
        let wait = self.0.entry(handle).or_insert_with(new);
        if wait.job.epoch != epoch {
            wait.job = Job::new(now, epoch);
        }
        wait.job.seen_at = now;
        wait
    }

    pub fn on_built(&mut self, now: Time, handle: ChunkHandle, epoch: Epoch) {
        if let Some(Wait { job, .. }) = self.0.get_mut(&handle).filter(|wait| wait.job.epoch == epoch) {
            job.built_after = now.since(job.began);
        }
    }

    /// The jobs that have to start again without their late servers. The next job gets fewer replicas if no
    /// other server is left, and a repair adds the rest. A job whose writer has gone ends, too, since it takes a
    /// turn of its stores.
    pub fn late_jobs(
        &mut self,
        now: Time,
        state: &Metadata,
        capable: &BTreeSet<StoreId>,
    ) -> BTreeSet<(ChunkHandle, Epoch)> {
        let storage = state.storage();
        let is_coded = |handle| storage.chunk(handle).is_some_and(|chunk| chunk.code().is_some());
        self.0.retain(|handle, wait| is_coded(*handle) && now.since(wait.job.seen_at) < REMEMBERED_FOR);

        let mut late_jobs = BTreeSet::new();
        for (&handle, job) in storage.jobs().iter() {
            let CodingJob::Building { epoch, plan: JobPlan::Decode { stores, is_urgent: true }, built } = job
            else {
                continue;
            };
            let Wait { job, doublings, late_servers } = self.observe(now, handle, *epoch);
            let unfinished =
                (0..).zip(stores).filter(|(at, _)| built >> at & 1 == 0).map(|(_, store)| *store);
            let finished = built.count_ones() as usize;
            let can_compare = finished > 0 && finished >= MIN_REPLICAS.min(stores.len() - 1);
            let limit = Span(LATE_FACTOR * job.built_after.0).max(LATE_AFTER_MIN);
            if !can_compare || now.since(job.began).0 >> *doublings <= limit.0 || now < job.search_at {
                continue;
            }

            job.search_at = now + SEARCH_EVERY;
            let late: BTreeSet<ServerId> = unfinished.filter_map(|store| server_of(state, store)).collect();
            let with_earlier = &*late_servers | &late;
            let replicas_without = |servers| replicas_among(state, handle, without(state, capable, servers));
            // A larger job would depend on several servers that were late before, and could not leave them again.
            let avoided = if replicas_without(&with_earlier) >= MIN_REPLICAS {
                Some(with_earlier)
            } else {
                (MIN_REPLICAS..=stores.len()).contains(&replicas_without(&late)).then_some(late)
            };
            if let Some(avoided) = avoided {
                *late_servers = avoided;
                *doublings = (*doublings + 1).min(DOUBLINGS_MAX);
                late_jobs.insert((handle, *epoch));
            }
        }
        late_jobs
    }

    /// Those of the `capable` stores among which the next job of a chunk chooses.
    pub fn candidates(
        &self,
        state: &Metadata,
        handle: ChunkHandle,
        capable: BTreeSet<StoreId>,
    ) -> BTreeSet<StoreId> {
        let Some(wait) = self.0.get(&handle) else { return capable };
        let others = without(state, &capable, &wait.late_servers);
        if replicas_among(state, handle, others.clone()) >= MIN_REPLICAS { others } else { capable }
    }
}

fn server_of(state: &Metadata, store: StoreId) -> Option<ServerId> {
    state.storage().store(store).map(|record| record.server)
}

fn without(state: &Metadata, stores: &BTreeSet<StoreId>, servers: &BTreeSet<ServerId>) -> BTreeSet<StoreId> {
    let stays = |store: &StoreId| server_of(state, *store).is_some_and(|server| !servers.contains(&server));
    stores.iter().copied().filter(stays).collect()
}

fn replicas_among(state: &Metadata, handle: ChunkHandle, stores: BTreeSet<StoreId>) -> usize {
    Planner::new(state, &StoreView::of(state, stores)).replicas_for_writer(handle)
}
