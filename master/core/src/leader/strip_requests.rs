//! Requests of stores about coded chunks. The leader decides them, since only it knows which stores support
//! erasure coding.

use super::Leadership;
use crate::planner::forms::StoreShortage;
use crate::planner::{Planner, StoreView};
use crate::state::storage::stores::fullness::FillLimit;
use crate::{Answer, CodingJob, Command, Decision, JobPlan, Metadata, require};
use common::wire::strips::{JobFailure, JobReport};
use common::{ChunkHandle, Code, Epoch, Feature, Refusal, Span, StoreId, Time};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of failures that are kept until the next round of conversions.
const FAILURES_MAX: usize = 4096;

/// Backoff after a rebuild has failed for damaged data or lack of space. Another store may have returned by
/// then.
const REBUILD_PAUSE: Span = Span::from_ms(10_000);

/// How long the leader remembers that a job found too many damaged strips. Longer than `REBUILD_PAUSE`.
const DAMAGE_REMEMBERED_FOR: Span = Span::from_ms(60_000);

/// The coding jobs that stores have reported as failed.
#[derive(Clone, Debug, Default)]
pub(super) struct FailedJobs {
    /// The failures since the last round of conversions.
    recent: Vec<(ChunkHandle, JobFailure)>,
    /// The chunks whose strips are not rebuilt, and until when.
    paused_until: BTreeMap<ChunkHandle, Time>,
    /// The chunks with too many damaged strips, and until when that is remembered.
    damaged_until: BTreeMap<ChunkHandle, Time>,
}

impl FailedJobs {
    fn add(&mut self, now: Time, handle: ChunkHandle, why: JobFailure) {
        if self.recent.len() < FAILURES_MAX {
            self.recent.push((handle, why));
        }
        if matches!(why, JobFailure::Damaged | JobFailure::BadData | JobFailure::NoSpace) {
            self.paused_until.insert(handle, now + REBUILD_PAUSE);
        }
        if why == JobFailure::Damaged {
            self.damaged_until.insert(handle, now + DAMAGE_REMEMBERED_FOR);
        }
    }
}

/// The stores' recent reports, as input to a round of repairs and conversions.
#[derive(Clone, Debug, Default)]
pub struct StoreObservations {
    /// The stores with a lease that support erasure coding.
    pub strip_capable: BTreeSet<StoreId>,
    /// The stores with a lease whose build keeps truncated data, and would include it in strips.
    pub stores_without_trim: BTreeSet<StoreId>,
    /// The jobs that have failed since the last round.
    pub failed_jobs: Vec<(ChunkHandle, JobFailure)>,
    /// The jobs that have to end, because other servers would serve their writers sooner.
    pub late_jobs: BTreeSet<(ChunkHandle, Epoch)>,
    /// The chunks whose last job has recently failed for lack of sound strips or of space.
    pub paused_rebuilds: BTreeSet<ChunkHandle>,
    /// The chunks in which a job has recently found a block that too many strips lack.
    pub damaged_chunks: BTreeSet<ChunkHandle>,
    /// The chunks whose writers wait for a replica that is down.
    pub blocked_chunks: BTreeSet<ChunkHandle>,
    /// The bytes that stores have reported as copied to them since the last round.
    pub copied_bytes: BTreeMap<StoreId, u64>,
}

impl Leadership {
    /// Collects the stores' reports since the last call.
    pub fn take_store_observations(&mut self, now: Time, state: &Metadata) -> StoreObservations {
        let FailedJobs { recent, paused_until: paused, damaged_until: damaged } = &mut self.failed_jobs;
        paused.retain(|_, until| now < *until);
        damaged.retain(|_, until| now < *until);
        let strip_capable = self.leases.stores_supporting_strips(state);
        StoreObservations {
            late_jobs: self.awaited_replicas.late_jobs(now, state, &strip_capable),
            strip_capable,
            stores_without_trim: self.leases.stores_keeping_truncated_data(state),
            failed_jobs: std::mem::take(recent),
            paused_rebuilds: paused.keys().copied().collect(),
            damaged_chunks: damaged.keys().copied().collect(),
            blocked_chunks: self.blocked_chunks.take(),
            copied_bytes: self.copied_bytes.take_recent(),
        }
    }

    /// A store reports how its part in a job has ended.
    ///
    /// # Errors
    /// The chunk does not exist.
    pub fn on_job_report(
        &mut self,
        now: Time,
        state: &Metadata,
        store: StoreId,
        handle: ChunkHandle,
        epoch: Epoch,
        report: JobReport,
    ) -> Answer<Decision> {
        let is_awaited = state.storage().awaits_report(handle, epoch, store, report);
        match report {
            JobReport::GaveUp(why) if is_awaited => self.failed_jobs.add(now, handle, why),
            JobReport::Built if is_awaited => self.awaited_replicas.on_built(now, handle, epoch),
            _ => {}
        }
        // Only the log entry may refuse a switch, so that the refusal is final.
        let is_switch = matches!(report, JobReport::Switch { .. }) && state.has(Feature::Erasure);
        if is_awaited || is_switch {
            Ok(Decision::Propose(Command::Recoded { handle, epoch, store, report }))
        } else {
            state.storage().config_for_store(handle).map(Decision::Answer)
        }
    }

    /// A client wants to write to a coded chunk, which gets replicas for that.
    ///
    /// # Errors
    /// No file has the chunk any more, it cannot be read, or no stores have space for it.
    pub fn on_uncode(
        &self,
        state: &Metadata,
        store: StoreId,
        handle: ChunkHandle,
        epoch: Epoch,
    ) -> Answer<Decision> {
        let storage = state.storage();
        let chunk = storage.chunks().find(handle)?;
        let has_begun = matches!(
            storage.jobs().get(&handle),
            Some(CodingJob::Building { plan: JobPlan::Decode { is_urgent: true, .. }, .. })
        );
        if (chunk.epoch, chunk.primary) != (epoch, store) || chunk.code().is_none() || has_begun {
            return storage.config_for_store(handle).map(Decision::Answer);
        }
        require(state.contents().part_of(handle).is_some(), Code::NoSuchChunk, handle)?;
        require(
            storage.chunks().holders(chunk).redundancy(|id| storage.stores().is_up(id)) > 0,
            Code::Frozen,
            handle,
        )?;

        let among = |strip_capable| {
            Planner::new(state, &StoreView::of(state, strip_capable))
                .stores_for_replicas(handle, FillLimit::Ordinary)
        };
        let capable = self.leases.stores_supporting_strips(state);
        let Ok(stores) = among(self.awaited_replicas.candidates(state, handle, capable)) else {
            // A new leader may not know yet which stores support strips. If others would do, let the caller
            // retry.
            let all = storage.all_stores().map(|(id, _)| id).collect();
            let code = match among(all) {
                Ok(_) | Err(StoreShortage::Busy) => Code::Busy,
                Err(StoreShortage::Servers | StoreShortage::Racks) => Code::DiskFull,
            };
            return Err(Refusal::new(
                code,
                format_args!("{handle} is coded, and needs replicas for a write"),
            ));
        };

        Ok(Decision::Propose(Command::Recode {
            handle,
            epoch,
            plan: JobPlan::Decode { stores, is_urgent: true },
        }))
    }

    /// Rebuilds a corrupt or missing strip: in place, or on another store if space is short. The old strip
    /// stays until then, since its intact blocks may be needed.
    pub(super) fn on_damaged_strip(
        &self,
        state: &Metadata,
        store: StoreId,
        strip: ChunkHandle,
    ) -> Answer<Decision> {
        let storage = state.storage();
        let handle = strip.chunk();
        let epoch = storage.chunks().find(handle)?.epoch;
        require(storage.uses_copy(store, strip), Code::StaleEpoch, strip)?;

        let waits =
            storage.jobs().contains_key(&handle) || self.failed_jobs.paused_until.contains_key(&handle);
        // This rebuild would fail again, and delay the repair that gives the chunk replicas
        // (`planner/steps.rs`).
        let is_leaving = |id: &StoreId| storage.is_declared_lost(*id) || storage.stores().is_drained(*id);
        let is_futile = self.failed_jobs.damaged_until.contains_key(&handle)
            && storage.chunks().copies(handle).iter().any(|(id, _)| is_leaving(id));
        require(!waits && !is_futile && storage.stores().is_up(store), Code::Busy, strip)?;

        let position = strip.position().expect("it is a strip");
        let stores = StoreView::of(state, self.leases.stores_supporting_strips(state));
        let store = Planner::new(state, &stores).store_for_damaged_strip(handle, position);
        let plan = JobPlan::Rebuild {
            position: position as u8,
            store: store.ok_or_else(|| Refusal::new(Code::Busy, strip))?,
        };
        Ok(Decision::Propose(Command::Recode { handle, epoch, plan }))
    }
}
