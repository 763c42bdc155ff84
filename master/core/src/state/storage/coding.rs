//! The log entries of coding jobs. One entry switches a chunk to its new stores, after all of them have
//! reported their data as durable. The old copies are deleted only after that entry.

use super::Storage;
use super::chunks::table::Coding;
use crate::state::Step;
use crate::{Answer, Chunk, ChunkStores, CodingJob, JobPlan, require, require_rules};
use common::limits::REPLICATION_MAX;
use common::wire::chunk_master::StoreReply;
use common::wire::strips::{BuildSource, JobPart, JobReport, JobRole};
use common::{ChunkHandle, Code, Epoch, Feature, Mutant, StoreId};

/// Maximum number of jobs in progress. Each renewal of a lease looks at all of them.
const JOBS_MAX: usize = 1024;

impl Storage {
    /// Begins a job in a new epoch, which ends any attempt to repair the chunk, and any other job.
    pub(crate) fn begin_job(
        &mut self,
        step: Step,
        handle: ChunkHandle,
        epoch: Epoch,
        plan: &JobPlan,
    ) -> Answer<StoreReply> {
        require_rules(step.rules, Feature::Erasure, "erasure coding")?;
        let chunk = self.chunks.find(handle)?;
        if chunk.epoch != epoch {
            return self.config_for_store(handle);
        }

        let holders = self.chunks.holders(chunk);
        let targets = plan.targets(handle);
        let fits = match (plan, holders) {
            (JobPlan::Encode { code, witness, stores }, ChunkStores::Replicas { stores: replicas, .. }) => {
                stores.len() == code.strips() && replicas.contains(witness) && *witness != chunk.primary
            }
            (JobPlan::Rebuild { position, .. }, ChunkStores::Strips { code, .. }) => {
                usize::from(*position) < code.strips()
            }
            (JobPlan::Decode { stores, .. }, ChunkStores::Strips { .. }) => {
                (1..=REPLICATION_MAX.into()).contains(&stores.len())
            }
            _ => false,
        };
        require(fits, Code::BadArgument, handle)?;

        let is_settling = matches!(self.jobs.get(&handle), Some(CodingJob::Settling { .. }));
        let are_up = targets.iter().all(|(store, _)| self.stores.is_up(*store));
        require(are_up && !is_settling && self.jobs.len() < JOBS_MAX, Code::Busy, handle)?;

        self.repairs.cancel(handle);
        self.abandon_job(handle);
        self.chunks.change(handle, |chunk| chunk.epoch = epoch.next());
        let job = CodingJob::Building { epoch: epoch.next(), plan: plan.clone(), built: 0 };
        self.jobs.insert_with(handle, job, Some(self.chunks[&handle].primary));
        targets.iter().for_each(|(store, _)| self.stores.on_placed(*store, step.clock_ns));
        self.config_for_store(handle)
    }

    /// Whether a job still waits for this report. Stores resend their reports, so it may be a duplicate.
    pub(crate) fn awaits_report(
        &self,
        handle: ChunkHandle,
        epoch: Epoch,
        store: StoreId,
        report: JobReport,
    ) -> bool {
        let is_of_primary =
            self.chunk(handle).is_some_and(|chunk| (chunk.epoch, chunk.primary) == (epoch, store));
        match (self.jobs.get(&handle), report) {
            (Some(CodingJob::Settling { .. }), JobReport::TakenOver) => is_of_primary,
            (Some(CodingJob::Building { epoch: began, plan, built }), _) if *began == epoch => {
                let target = plan.targets(handle).iter().position(|(target, _)| *target == store);
                match report {
                    JobReport::Built => target.is_some_and(|at| built >> at & 1 == 0),
                    JobReport::Switch { .. } => is_of_primary && matches!(plan, JobPlan::Encode { .. }),
                    JobReport::GaveUp(_) => is_of_primary || target.is_some() || is_witness(plan, store),
                    JobReport::TakenOver => false,
                }
            }
            _ => false,
        }
    }

    /// Makes the targets of a job the stores of their chunk, in a new epoch.
    pub(crate) fn switch_stores(&mut self, step: Step, handle: ChunkHandle, plan: JobPlan, coding: Coding) {
        let before = self.chunks.copies(handle);
        let mut chunk = self.chunks[&handle].clone();
        self.jobs.remove(&handle);
        self.repairs.cancel(handle);
        chunk.epoch = chunk.epoch.next();
        let epoch = chunk.epoch;

        let mut put_coded = |chunk: Chunk, code, stores: Vec<StoreId>| {
            let primary = if stores.contains(&chunk.primary) { chunk.primary } else { stores[0] };
            self.chunks.put_coded(handle, Chunk { primary, ..chunk }, code, stores, coding);
        };
        match plan {
            JobPlan::Encode { code, stores, .. } => put_coded(chunk, code, stores),
            JobPlan::Rebuild { position, store } => {
                let mut stores: Vec<StoreId> = before.iter().map(|(store, _)| *store).collect();
                stores[usize::from(position)] = store;
                let code = chunk.code().expect("the job began with strips");
                put_coded(chunk, code, stores);
            }
            JobPlan::Decode { stores, .. } => {
                let primary = stores[0];
                let set = self.chunks.intern_set(stores);
                self.chunks
                    .put(handle, Chunk { primary, replica_set: set, replication: coding.replicas, ..chunk });
                if !Mutant::StripsDroppedEarly.on() {
                    self.jobs.insert(handle, CodingJob::Settling { label: Some(coding.label_epoch) });
                }
            }
        }

        let now = self.chunks.copies(handle);
        for (store, copy) in before.into_iter().filter(|copy| !now.contains(copy)) {
            self.removals.order_removal(&self.stores, store, copy, epoch);
        }
        for (store, copy) in now {
            // The job has replaced what the store had under this handle.
            self.removals.forget_old_copy(copy, store);
            self.removals.mark_confirmed(store, copy);
        }
        self.discard_copies_of_earlier_epochs(step, handle, None);
    }

    /// A store's tasks in all running jobs.
    pub(crate) fn tasks_of(&self, store: StoreId) -> Vec<JobPart> {
        self.tasks_in(store, self.jobs.concerning(store))
    }

    fn tasks_in<'a>(
        &self,
        store: StoreId,
        jobs: impl Iterator<Item = (ChunkHandle, &'a CodingJob)>,
    ) -> Vec<JobPart> {
        let mut parts = vec![];
        for (handle, job) in jobs {
            let chunk = &self.chunks[&handle];
            let mut add = |role| parts.push(JobPart { handle, epoch: chunk.epoch, role });
            let CodingJob::Building { plan, built, .. } = job else {
                if chunk.primary == store {
                    add(JobRole::TakeOver);
                }
                continue;
            };

            let targets = plan.targets(handle);
            match *plan {
                JobPlan::Encode { code, witness, .. } if chunk.primary == store => {
                    add(JobRole::Convert { code, witness, are_built: are_built(*built, targets.len()) })
                }
                JobPlan::Encode { code, witness, .. } if witness == store => add(JobRole::Witness { code }),
                _ => {}
            }

            let Some(at) =
                targets.iter().position(|(target, _)| *target == store).filter(|at| built >> at & 1 == 0)
            else {
                continue;
            };
            let coded = self.coded_config(handle, chunk);
            let mut stores: Vec<StoreId> = targets.iter().map(|(store, _)| *store).collect();
            if let (JobPlan::Rebuild { position, .. }, Some(coded)) = (plan, &coded) {
                stores.clone_from(&coded.stores);
                stores[usize::from(*position)] = store;
            }
            add(JobRole::Build {
                position: targets[at].1.position().map(|position| position as u8),
                stores,
                source: coded.map_or(BuildSource::Primary(chunk.primary), BuildSource::Strips),
                is_urgent: matches!(plan, JobPlan::Decode { is_urgent: true, .. }),
            });
        }
        parts
    }

    /// Panics if a job does not fit its chunk.
    pub(crate) fn check_jobs(&self) {
        assert!(self.chunks.is_consistent(), "a chunk lacks its stores or its label");
        for (handle, _) in self.chunks.tables().codings.iter() {
            assert!(self.chunks[&handle].sealed, "{handle} is coded, but open");
            for (store, strip) in self.chunks.copies(handle) {
                assert!(
                    !self.removals.old_copies_of(strip).contains(&store),
                    "{strip} on {store} counts as old"
                );
            }
        }

        for (handle, job) in self.jobs.iter() {
            let chunk = self.chunk(*handle).expect("the chunk of a job exists");
            match job {
                CodingJob::Building { epoch, plan, .. } => {
                    assert_eq!(*epoch, chunk.epoch, "{handle}: a job of an older epoch");
                    assert_eq!(
                        matches!(plan, JobPlan::Encode { .. }),
                        chunk.code().is_none(),
                        "{handle}: {plan:?}"
                    );
                }
                CodingJob::Settling { .. } => {
                    assert!(chunk.code().is_none(), "{handle} waits for a takeover, but is coded")
                }
            }
        }

        for (store, _) in self.all_stores() {
            let all = self.tasks_in(store, self.jobs.iter().map(|(handle, job)| (*handle, job)));
            assert_eq!(self.tasks_of(store), all, "the index of jobs lacks a task of {store}");
        }
    }
}

fn is_witness(plan: &JobPlan, store: StoreId) -> bool {
    matches!(plan, JobPlan::Encode { witness, .. } if *witness == store)
}

pub(crate) fn are_built(built: u16, targets: usize) -> bool {
    built.count_ones() as usize == targets || built > 0 && Mutant::StripsNotAwaited.on()
}
