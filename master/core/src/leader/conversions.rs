//! The schedule of conversions: finds the chunks that are not stored as their erasure policy says, begins
//! their jobs, and ends jobs without progress. Only the jobs are in the masters' log; a new leader restarts
//! the search.
//!
//! The caller goes through these steps in each round: `on_store_observations`, `end_late_jobs`, `search`, and
//! then `next` until there is nothing more to do.

use super::StoreObservations;
use super::copy_progress::AttemptProgress;
use crate::planner::forms::StoreShortage;
use crate::planner::{KnownStores, Planner, StoreView, Traffic};
use crate::state::namespace::policies::erasure::saves_space;
use crate::state::storage::chunks::table::Coding;
use crate::state::storage::stores::fullness::FillLimit;
use crate::{Chunk, ChunkStores, CodingJob, Command, JobPlan, Metadata};
use common::erasure::CODED_BYTES_MIN;
use common::limits::REPAIR_ATTEMPT_MS;
use common::wire::erasure::{ErasurePolicy, WaitingChunks};
use common::wire::strips::{JobFailure, JobReport};
use common::{ChunkHandle, Epoch, ErasureCode, FileId, Span, StoreId, Time};
use std::collections::{BTreeMap, BTreeSet};

const SEARCHED_CHUNKS_MAX: usize = 16_384;
/// Maximum number of chunks that are remembered as due. The others are found again later.
const QUEUE_MAX: usize = 4096;
/// Maximum number of chunks that are considered in one round.
const ROUND_CHUNKS_MAX: usize = 64;
/// Conversions may run one job for every two stores, but at least this many.
const JOBS_LIMIT_MIN: usize = 4;
/// Maximum backoff after a failed job. The backoff starts at the delay of the erasure policy, and doubles
/// while the cause is likely to last.
const BACKOFF_MAX: Span = Span::from_ms(3_600_000);
/// A coded chunk is coded again once truncation has removed at least 1/n of it.
const RECODE_TRUNCATION_DIVISOR: u64 = 4;

/// The limits of conversions. The simulator uses lower ones than the masters.
#[derive(Clone, Copy, Debug)]
pub struct ConversionLimits {
    /// Shorter chunks keep their replicas. In bytes.
    pub chunk_bytes_min: u64,
    pub search_every: Span,
    /// Least time between two jobs of a chunk, if the second one converts it.
    pub backoff_min: Span,
    /// A job ends after this time without progress.
    pub job_timeout: Span,
}

impl Default for ConversionLimits {
    fn default() -> Self {
        ConversionLimits {
            chunk_bytes_min: CODED_BYTES_MIN,
            search_every: Span::from_ms(500),
            backoff_min: Span::from_ms(2000),
            job_timeout: Span::from_ms(REPAIR_ATTEMPT_MS),
        }
    }
}

/// Why a chunk is not stored as its policy says.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum WaitReason {
    Queued,
    QueuedForReplicas,
    NoSpaceForReplicas,
    RecentlyChanged,
    RepairFirst,
    NeedsUpgrade,
    FewReplicas(ErasureCode),
    ManyReplicas(ErasureCode),
    NoPlacement(ErasureCode, StoreShortage),
    /// The chunk's last job is too recent. Contains the failure, if the job failed.
    Backoff(Option<JobFailure>),
}

impl WaitReason {
    fn text(self) -> String {
        match self {
            WaitReason::Queued | WaitReason::NoPlacement(_, StoreShortage::Busy) => "other chunks are coded first".into(),
            WaitReason::QueuedForReplicas => "they get replicas again in turn, if stores have space for them".into(),
            WaitReason::NoSpaceForReplicas => {
                "their replicas need enough servers and racks that could take them without becoming nearly full".into()
            }
            WaitReason::ManyReplicas(code) => format!("{code} survives fewer losses than their replicas"),
            WaitReason::RecentlyChanged => "their files have changed recently".into(),
            WaitReason::RepairFirst => "repairs go first".into(),
            WaitReason::NeedsUpgrade => "a chunkserver with a replica needs an upgrade".into(),
            WaitReason::FewReplicas(code) => format!("{code} needs more space than their replicas, or as much"),
            WaitReason::NoPlacement(code, StoreShortage::Servers) => {
                format!("{code} needs {} servers that are up and not in maintenance, with space and a current build", code.strips())
            }
            WaitReason::NoPlacement(code, StoreShortage::Racks) => {
                format!(
                    "{code} needs {} servers that are up and not in maintenance, of which at most {} share a rack",
                    code.strips(),
                    code.parity()
                )
            }
            WaitReason::Backoff(None | Some(JobFailure::Written)) => {
                "they were written to recently, or their stores have changed".into()
            }
            WaitReason::Backoff(Some(JobFailure::NoSaving)) => {
                "strips would save no space: the chunks are sparse, or share blocks with copies or snapshots"
                    .into()
            }
            WaitReason::Backoff(Some(JobFailure::ReplicasDiffer)) => {
                "their replicas differ; run `cairn admin audit`".into()
            }
            WaitReason::Backoff(Some(JobFailure::BadData)) => {
                "their strips did not match their checksums; check the servers' memory and disks".into()
            }
            WaitReason::Backoff(Some(JobFailure::Damaged)) => {
                "a replica or too many strips are damaged; start all servers that have one".into()
            }
            WaitReason::Backoff(Some(JobFailure::NoSpace)) => "a store was full; they are tried again".into(),
            WaitReason::Backoff(Some(JobFailure::Late)) => {
                "a store went down or was too slow; they are tried again".into()
            }
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct LastJob {
    /// When the job was last seen running, or failed.
    seen_at: Time,
    failure: Option<JobFailure>,
    /// How many jobs in a row have failed for a cause that is likely to last.
    failures: u32,
    /// The time of the file's last data change when the job began. A later change may remove the cause of a
    /// failure.
    data_changed_ns: i64,
}

impl LastJob {
    /// The number of failures that count for the backoff: none if the file's data has changed since.
    fn failures(&self, changed_ns: i64) -> u32 {
        if self.failure.is_some() && self.data_changed_ns == changed_ns { self.failures } else { 0 }
    }

    /// Whether the chunk is still in its backoff, which starts at `pause`.
    fn is_backing_off(&self, now: Time, pause: Span, changed_ns: i64) -> bool {
        let doubled = pause.0.saturating_mul(1 << self.failures(changed_ns).saturating_sub(1).min(32));
        now.since(self.seen_at) < Span(doubled).min(BACKOFF_MAX)
    }
}

/// The policy of each directory that a search has met. Files without a name have none.
type PolicyCache = BTreeMap<FileId, Option<ErasurePolicy>>;

/// The chunks that wait for one reason.
#[derive(Clone, Copy, Debug, Default)]
struct Backlog {
    chunks: u64,
    bytes: u64,
}

/// The leader's knowledge about conversions. It is not in the log, and a new leader starts without it.
#[derive(Clone, Debug, Default)]
pub struct Conversions {
    pub limits: ConversionLimits,
    /// The stores that support erasure coding.
    stores: KnownStores,
    /// Stores whose build does not discard truncated data.
    stores_without_trim: BTreeSet<StoreId>,
    traffic: Traffic,
    /// The last chunk that was examined, and when.
    last_searched: ChunkHandle,
    searched_at: Option<Time>,
    /// Conversions pause while any chunk would not survive another loss, because its repair needs the disks.
    is_paused: bool,
    queue: BTreeSet<ChunkHandle>,
    /// The queue is served round-robin, starting after this chunk.
    last_dequeued: ChunkHandle,
    /// How many chunks may still be considered in this round.
    round_chunks_left: usize,
    last_jobs: BTreeMap<ChunkHandle, LastJob>,
    jobs: BTreeMap<(ChunkHandle, Epoch), AttemptProgress>,
    /// As in `StoreObservations`.
    late_jobs: BTreeSet<(ChunkHandle, Epoch)>,
    /// What stores have received since the last round.
    copied_bytes: BTreeMap<StoreId, u64>,
    /// Numbers and bytes of the waiting chunks: so far in this pass over all chunks, and in the last one.
    waiting_this_pass: BTreeMap<WaitReason, Backlog>,
    waiting_last_pass: Option<BTreeMap<WaitReason, Backlog>>,
}

impl Conversions {
    /// Begins a round with the stores' capabilities and the jobs that have failed since the last round.
    pub fn on_store_observations(&mut self, now: Time, state: &Metadata, observed: StoreObservations) {
        self.stores.strip_capable = observed.strip_capable;
        self.stores_without_trim = observed.stores_without_trim;
        self.copied_bytes = observed.copied_bytes;
        self.late_jobs = observed.late_jobs;
        self.round_chunks_left = ROUND_CHUNKS_MAX;
        self.traffic.observe(now, state);
        for handle in state.storage().jobs().keys() {
            self.last_jobs.entry(*handle).or_default().seen_at = now;
        }
        observed.failed_jobs.into_iter().for_each(|(handle, why)| self.on_failure(now, handle, why));
    }

    fn on_failure(&mut self, now: Time, handle: ChunkHandle, why: JobFailure) {
        let last_job = self.last_jobs.entry(handle).or_default();
        let failures =
            if matches!(why, JobFailure::Written | JobFailure::Late) { 0 } else { last_job.failures + 1 };
        *last_job = LastJob { seen_at: now, failure: Some(why), failures, ..*last_job };
    }

    /// Commands that end the jobs that make no progress, or one of whose stores is down or late.
    pub fn end_late_jobs(&mut self, now: Time, state: &Metadata) -> Vec<Command> {
        let storage = state.storage();
        let mut before = std::mem::take(&mut self.jobs);
        let copied = std::mem::take(&mut self.copied_bytes);
        let mut commands = vec![];
        for (&handle, job) in storage.jobs().iter() {
            let CodingJob::Building { epoch, plan, .. } = job else { continue };
            let mut progress = before.remove(&(handle, *epoch)).unwrap_or_else(|| AttemptProgress::new(now));
            for (target, _) in plan.targets(handle) {
                progress.observe(now, target, &copied);
            }
            let is_stalled = progress.stalled_for(now) > self.limits.job_timeout;
            self.jobs.insert((handle, *epoch), progress);

            let chunk = &storage.chunks()[&handle];
            let mut needed = plan
                .targets(handle)
                .into_iter()
                .map(|(store, _)| store)
                .chain(storage.chunks().holders(chunk).replicas().iter().copied());
            let is_late = self.late_jobs.contains(&(handle, *epoch));
            if is_stalled || is_late || needed.any(|store| !storage.stores().is_up(store)) {
                let report = JobReport::GaveUp(JobFailure::Late);
                self.on_failure(now, handle, JobFailure::Late);
                commands.push(Command::Recoded { handle, epoch: *epoch, store: chunk.primary, report });
            }
        }
        commands
    }

    /// Examines the next chunks, if that is due. `wall_ns` is the time by which files get their change times.
    pub fn search(&mut self, now: Time, wall_ns: i64, state: &Metadata) {
        let storage = state.storage();
        self.stores.now_wall_ns = wall_ns;
        if self.searched_at.is_some_and(|last| now.since(last) < self.limits.search_every) {
            return;
        }

        let limit = if state.namespace().erasure_policies().is_empty() { 0 } else { SEARCHED_CHUNKS_MAX };
        let is_at_risk = |(holders, _): (ChunkStores, u64)| {
            holders.full_redundancy() > 1 && holders.redundancy(|id| storage.stores().is_up(id)) == 1
        };
        self.is_paused = limit > 0 && storage.chunks().sets().any(is_at_risk);

        let mut policies = PolicyCache::new();
        let mut lacks = BTreeMap::new();
        let mut examined = 0;
        let mut stores = None;
        for (handle, chunk) in storage.chunks().after(self.last_searched).take(limit) {
            self.last_searched = handle;
            examined += 1;
            let Some(goal) = self.wanted_code(now, wall_ns, state, handle, chunk, &mut policies) else {
                continue;
            };

            let can_place = |code: Option<ErasureCode>| {
                let stores = stores.get_or_insert_with(|| self.store_view(state));
                let lack = || stores_for(Planner::new(state, stores), handle, code).err();
                // Chunks of similar length share one cached placement result.
                let kind = (
                    code,
                    state.contents().wanted_label(handle, chunk, wall_ns),
                    chunk.replication,
                    chunk.length.next_power_of_two(),
                );
                match (*lacks.entry(kind).or_insert_with(lack), code) {
                    (None | Some(StoreShortage::Busy), None) => Ok(WaitReason::QueuedForReplicas),
                    (None | Some(StoreShortage::Busy), Some(_)) => Ok(WaitReason::Queued),
                    (Some(_), None) => Err(WaitReason::NoSpaceForReplicas),
                    (Some(lack), Some(code)) => Err(WaitReason::NoPlacement(code, lack)),
                }
            };

            let wait = goal.and_then(can_place);
            // The cached placement failure may be that of a similar chunk, so queue this chunk anyway.
            let may_fit =
                matches!(wait, Ok(_) | Err(WaitReason::NoSpaceForReplicas | WaitReason::NoPlacement(..)));
            if may_fit && self.queue.len() < QUEUE_MAX {
                self.queue.insert(handle);
            }

            let Backlog { chunks, bytes } =
                self.waiting_this_pass.entry(wait.unwrap_or_else(|wait| wait)).or_default();
            *chunks += 1;
            *bytes += chunk.length;
        }

        self.searched_at = Some(now);
        if examined < SEARCHED_CHUNKS_MAX {
            self.last_searched = ChunkHandle::HOLE;
            self.waiting_last_pass = Some(std::mem::take(&mut self.waiting_this_pass));
            // Keep failures for longer than the longest backoff.
            self.last_jobs.retain(|_, last_job| now.since(last_job.seen_at).0 < 2 * BACKOFF_MAX.0);
        }
    }

    fn store_view(&self, state: &Metadata) -> StoreView {
        StoreView::new(state, &self.stores, &self.traffic)
    }

    /// The code that a chunk should get now, or `None` for replicas; or why it has to wait. Returns `None` if
    /// the chunk is stored as it should be.
    fn wanted_code(
        &self,
        now: Time,
        wall_ns: i64,
        state: &Metadata,
        handle: ChunkHandle,
        chunk: &Chunk,
        policies: &mut PolicyCache,
    ) -> Option<Result<Option<ErasureCode>, WaitReason>> {
        let storage = state.storage();
        if chunk.code().is_none() && chunk.length < self.limits.chunk_bytes_min {
            return None;
        }
        let holders = storage.chunks().holders(chunk);
        let (policy, changed_ns) = erasure_and_data_time(state, handle, chunk, policies)?;
        let recent = |pause| {
            self.last_jobs.get(&handle).filter(|last_job| last_job.is_backing_off(now, pause, changed_ns))
        };

        let (code, after_ms) = match (policy, holders) {
            (ErasurePolicy::On { code, after_ms }, ChunkStores::Replicas { .. }) => (code, after_ms),
            (_, ChunkStores::Strips { .. })
                if policy == ErasurePolicy::Off || self.is_truncated(state, handle, chunk) =>
            {
                return Some(match recent(self.limits.backoff_min).and_then(|last_job| last_job.failure) {
                    _ if holders.redundancy(|id| storage.stores().is_up(id)) == 0 => {
                        Err(WaitReason::RepairFirst)
                    }
                    Some(why) => Err(WaitReason::Backoff(Some(why))),
                    None => Ok(None),
                });
            }
            _ => return None,
        };

        let pause = Span::from_ms(after_ms.min(BACKOFF_MAX.ms_up())).max(self.limits.backoff_min);
        let is_healthy =
            holders.stores().iter().all(|id| storage.stores().is_up(*id)) && !storage.needs_repair(handle);
        // Replicas that code different lengths of a truncated chunk would seem to differ.
        let trims = |id: &StoreId| !self.stores_without_trim.contains(id);
        let can_code =
            |id: &StoreId| self.stores.strip_capable.contains(id) && trims(id) == trims(&chunk.primary);

        Some(match recent(pause) {
            _ if !saves_space(code, holders.full_redundancy()) => Err(WaitReason::FewReplicas(code)),
            _ if holders.full_redundancy() > code.parity() + 1 => Err(WaitReason::ManyReplicas(code)),
            _ if matches!(storage.jobs().get(&handle), Some(CodingJob::Building { .. })) => {
                Err(WaitReason::Queued)
            }
            _ if i128::from(wall_ns) - i128::from(changed_ns) < i128::from(after_ms) * 1_000_000 => {
                Err(WaitReason::RecentlyChanged)
            }
            Some(last_job) => Err(WaitReason::Backoff(last_job.failure)),
            None if self.is_paused || !is_healthy => Err(WaitReason::RepairFirst),
            None if !holders.stores().iter().all(can_code) => Err(WaitReason::NeedsUpgrade),
            None => Ok(Some(code)),
        })
    }

    /// Whether truncation has removed so much of a coded chunk that it should be coded again. The parity
    /// depends on the removed bytes, so the chunk is first converted to replicas, which discard them.
    fn is_truncated(&self, state: &Metadata, handle: ChunkHandle, chunk: &Chunk) -> bool {
        state.storage().chunks().coding(handle).is_some_and(|Coding { length, .. }| {
            let removed = u64::from(length).saturating_sub(chunk.length);
            removed >= self.limits.chunk_bytes_min.max(u64::from(length) / RECODE_TRUNCATION_DIVISOR)
                && self.stores_without_trim.is_empty()
        })
    }

    /// The next job to begin.
    pub fn next_job(&mut self, now: Time, wall_ns: i64, state: &Metadata) -> Option<Command> {
        let storage = state.storage();
        self.stores.now_wall_ns = wall_ns;
        // The caller may just have begun a job, which can end before the next round.
        if self.round_chunks_left < ROUND_CHUNKS_MAX {
            self.traffic.observe(now, state);
        }

        // A job that waits for a takeover uses no disk, and never ends if its replicas are lost.
        let building =
            storage.jobs().values().filter(|job| matches!(job, CodingJob::Building { .. })).count();
        let mut view = None;
        while self.round_chunks_left > 0 && building < JOBS_LIMIT_MIN.max(self.stores.strip_capable.len() / 2)
        {
            let handle = *self.queue.range(self.last_dequeued..).next().or(self.queue.first())?;
            self.queue.remove(&handle);
            self.last_dequeued = handle;
            self.round_chunks_left -= 1;

            let Some(chunk) = storage.chunk(handle).filter(|_| !storage.jobs().contains_key(&handle)) else {
                continue;
            };
            let Some(Ok(code)) =
                self.wanted_code(now, wall_ns, state, handle, chunk, &mut PolicyCache::new())
            else {
                continue;
            };

            let view = view.get_or_insert_with(|| self.store_view(state));
            let Ok(stores) = stores_for(Planner::new(state, view), handle, code) else { continue };
            let witness =
                storage.chunks().holders(chunk).replicas().iter().copied().find(|id| *id != chunk.primary);
            let plan = match code {
                Some(code) => witness.map(|witness| JobPlan::Encode { code, witness, stores }),
                None => Some(JobPlan::Decode { stores, is_urgent: false }),
            };

            if let Some(plan) = plan {
                let changed_ns = erasure_and_data_time(state, handle, chunk, &mut PolicyCache::new())
                    .map_or(0, |(_, ns)| ns);
                let failures =
                    self.last_jobs.get(&handle).map_or(0, |last_job| last_job.failures(changed_ns));
                self.last_jobs.insert(
                    handle,
                    LastJob { seen_at: now, failure: None, failures, data_changed_ns: changed_ns },
                );
                return Some(Command::Recode { handle, epoch: chunk.epoch, plan });
            }
        }
        None
    }

    /// The chunks that are not stored as their policy says, most bytes first. `None` until all chunks have
    /// been examined.
    pub fn waiting_chunks(&self) -> Option<Vec<WaitingChunks>> {
        let item = |(wait, Backlog { chunks, bytes }): (&WaitReason, &Backlog)| WaitingChunks {
            why: wait.text(),
            chunks: *chunks,
            bytes: *bytes,
        };
        let mut waiting: Vec<_> = self.waiting_last_pass.as_ref()?.iter().map(item).collect();
        common::cold::sort_by_key(&mut waiting, |item| std::cmp::Reverse(item.bytes));
        Some(waiting)
    }
}

/// The stores for a chunk with this code, or with replicas.
fn stores_for(
    planner: Planner,
    handle: ChunkHandle,
    code: Option<ErasureCode>,
) -> Result<Vec<StoreId>, StoreShortage> {
    match code {
        Some(code) => planner.stores_for_strips(handle, code),
        None => planner.stores_for_replicas(handle, FillLimit::Uncrowded),
    }
}

/// The erasure policy of a chunk's file, and the time of its last data change. An unnamed file has no policy,
/// since its writer may still declare its length. A file that exists only in a snapshot gets the policy of
/// its directory in that snapshot.
fn erasure_and_data_time(
    state: &Metadata,
    handle: ChunkHandle,
    chunk: &Chunk,
    policies: &mut PolicyCache,
) -> Option<(ErasurePolicy, i64)> {
    let tree = state.contents().tree_of_chunk(handle, chunk)?;
    let changed_ns = tree.data_time_ns(chunk.file)?;
    let asked = || state.namespace().asked_of(tree, chunk.file)?.erasure();
    // Only the live tree is cached, since a directory can have another place in each snapshot.
    let policy = state
        .namespace()
        .tree()
        .home(chunk.file)
        .map_or_else(asked, |home| *policies.entry(home).or_insert_with(asked));
    Some((policy?, changed_ns))
}
