//! The jobs in progress that change how a chunk is stored. A chunk has one at a time. `coding` begins and
//! completes them.

use crate::JobPlan;
use crate::state::storage::Storage;
use bincode::{Decode, Encode};
use common::{ChunkHandle, Epoch, StoreId};
use imbl::{OrdMap, OrdSet};

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum CodingJob {
    /// Stores build strips or replicas. A new epoch ends this.
    Building {
        /// The epoch in which the job began.
        epoch: Epoch,
        plan: JobPlan,
        /// A bit for each of the plan's targets that has reported.
        built: u16,
    },
    /// The chunk has replicas again, but their stores may not have recorded that yet, so a recovery of the
    /// masters would ignore them. The strips stay as old copies until the primary has taken over.
    Settling {
        /// The label of the old strips, if they are known to contain all writes acknowledged before the
        /// takeover.
        label: Option<Epoch>,
    },
}

impl CodingJob {
    /// The store on which this job rebuilds a strip.
    pub(crate) fn rebuild_target(&self) -> Option<StoreId> {
        match self {
            CodingJob::Building { plan: JobPlan::Rebuild { store, .. }, .. } => Some(*store),
            _ => None,
        }
    }
}

/// The jobs in progress, by chunk.
#[derive(Clone, Debug, Default)]
pub(crate) struct CodingJobs {
    jobs: OrdMap<ChunkHandle, CodingJob>,
    /// The jobs by the stores that have tasks in them, so that a heartbeat need not search all. Jobs whose
    /// primary has a task, and is unknown or can change, are listed under `None` instead.
    by_store: OrdSet<(Option<StoreId>, ChunkHandle)>,
    /// The keys under which `by_store` lists each job.
    keys: OrdMap<ChunkHandle, Vec<Option<StoreId>>>,
}

impl std::ops::Deref for CodingJobs {
    type Target = OrdMap<ChunkHandle, CodingJob>;

    fn deref(&self) -> &Self::Target {
        &self.jobs
    }
}

impl CodingJobs {
    /// Adds a job, or replaces that of the chunk.
    pub fn insert(&mut self, handle: ChunkHandle, job: CodingJob) {
        self.insert_with(handle, job, None);
    }

    /// Like `insert`. Heartbeats find a conversion faster if `primary` names the primary of its chunk.
    pub fn insert_with(&mut self, handle: ChunkHandle, job: CodingJob, primary: Option<StoreId>) {
        self.remove(&handle);
        let targets = |plan: &JobPlan| plan.targets(handle).into_iter().map(|(store, _)| Some(store));
        let keys: Vec<_> = match &job {
            // Another primary would come with a new epoch, which ends the job.
            CodingJob::Building { plan: plan @ JobPlan::Encode { witness, .. }, .. } => {
                targets(plan).chain([Some(*witness), primary]).collect()
            }
            CodingJob::Building { plan, .. } => targets(plan).collect(),
            CodingJob::Settling { .. } => vec![None],
        };
        self.by_store.extend(keys.iter().map(|key| (*key, handle)));
        self.keys.insert(handle, keys);
        self.jobs.insert(handle, job);
    }

    /// Adds jobs from a Raft snapshot.
    pub fn extend(&mut self, jobs: Vec<(ChunkHandle, CodingJob)>) {
        jobs.into_iter().for_each(|(handle, job)| self.insert(handle, job));
    }

    pub fn remove(&mut self, handle: &ChunkHandle) {
        self.jobs.remove(handle);
        for key in self.keys.remove(handle).unwrap_or_default() {
            self.by_store.remove(&(key, *handle));
        }
    }

    /// The plan of a job that is building, and the bits of the targets that have reported.
    pub fn progress_mut(&mut self, handle: ChunkHandle) -> Option<(&JobPlan, &mut u16)> {
        match self.jobs.get_mut(&handle)? {
            CodingJob::Building { plan, built, .. } => Some((&*plan, built)),
            CodingJob::Settling { .. } => None,
        }
    }

    /// The jobs in which a store may have a task, by increasing handle.
    pub fn concerning(&self, store: StoreId) -> impl Iterator<Item = (ChunkHandle, &CodingJob)> {
        let under = |key| self.by_store.range((key, ChunkHandle(0))..=(key, ChunkHandle(u64::MAX)));
        let mut handles: Vec<_> = under(None).chain(under(Some(store))).map(|(_, handle)| *handle).collect();
        handles.sort_unstable();
        handles.dedup();
        handles.into_iter().map(|handle| (handle, &self.jobs[&handle]))
    }
}

impl Storage {
    pub fn jobs(&self) -> &OrdMap<ChunkHandle, CodingJob> {
        &self.jobs
    }

    /// Cancels a job that is still building, and orders the deletion of its output.
    pub(crate) fn abandon_job(&mut self, handle: ChunkHandle) {
        let Some(CodingJob::Building { epoch, plan, .. }) = self.jobs.get(&handle).cloned() else { return };
        self.jobs.remove(&handle);
        for (store, built) in plan.targets(handle) {
            // A strip that was being rebuilt in place is still in use, and must not be deleted.
            if !self.chunks.copies(handle).contains(&(store, built)) && !self.is_declared_lost(store) {
                self.removals.order_deletion(store, built, epoch.next());
            }
        }
    }
}
