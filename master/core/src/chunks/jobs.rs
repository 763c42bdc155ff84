//! The jobs in progress that change how a chunk is stored. A chunk has one at a time. `strips` begins and
//! completes them.

use crate::{JobPlan, Metadata};
use bincode::{Decode, Encode};
use common::{ChunkHandle, Epoch, StoreId};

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

impl Metadata {
    pub fn jobs(&self) -> &imbl::OrdMap<ChunkHandle, CodingJob> {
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
