//! Applies the reports of coding jobs. The switch to strips seals the chunk, which changes its file.

use super::ChunkOps;
use crate::state::storage::chunks::table::Coding;
use crate::state::storage::coding::are_built;
use crate::{Answer, JobPlan, require};
use common::limits::CHUNK_BYTES_MAX;
use common::wire::chunk_master::StoreReply;
use common::wire::strips::JobReport;
use common::{ChunkHandle, Code, Epoch, Mutant, StoreId};

impl ChunkOps<'_> {
    /// Applies a store's report that its task in a job has ended.
    pub(crate) fn on_job_report(
        &mut self,
        handle: ChunkHandle,
        epoch: Epoch,
        store: StoreId,
        report: JobReport,
    ) -> Answer<StoreReply> {
        let is_current = self.storage.chunks().find(handle)?.epoch == epoch;
        if !self.storage.awaits_report(handle, epoch, store, report) {
            // The job of this epoch has ended, and no other one can begin in it. So the primary may resume
            // writes.
            let is_void = is_current
                && matches!(report, JobReport::Switch { .. })
                && !self.storage.jobs().contains_key(&handle);
            require(!is_void, Code::RepairVoid, handle)?;
            return self.storage.config_for_store(handle);
        }

        let Some((plan, built)) = self.storage.jobs_mut().progress_mut(handle) else {
            self.storage.jobs_mut().remove(&handle);
            self.storage.discard_old_copies(self.step, handle);
            return self.storage.config_for_store(handle);
        };

        let targets = plan.targets(handle);
        if report == JobReport::Built {
            *built |= 1 << targets.iter().position(|(target, _)| *target == store).expect("it was awaited");
        }

        let plan = plan.clone();
        let are_built = are_built(*built, targets.len());
        let may_switch = are_built && targets.iter().all(|(store, _)| self.storage.stores().is_up(*store));
        match (report, plan) {
            (JobReport::Built, JobPlan::Encode { .. }) if are_built && Mutant::ReplicasDroppedEarly.on() => {
                for (store, copy) in self.storage.chunks().copies(handle) {
                    self.storage.removals_mut().order_deletion(store, copy, epoch.next());
                }
            }
            (JobReport::Built, JobPlan::Encode { .. }) => {}
            (JobReport::Built, _) if !are_built => {}
            (JobReport::Switch { length }, plan @ JobPlan::Encode { .. })
                if may_switch && (1..=CHUNK_BYTES_MAX).contains(&length.into()) =>
            {
                // The primary admits no writes, so this is the final length.
                self.seal(handle, epoch, length.into())?;
                let coding = Coding {
                    label_epoch: epoch,
                    length,
                    replicas: self.storage.chunks()[&handle].replication,
                };
                self.storage.switch_stores(self.step, handle, plan, coding);
            }
            (JobReport::Built, plan) if may_switch => {
                let coding = self.storage.chunks().coding(handle).expect("the job began with strips");
                self.storage.switch_stores(self.step, handle, plan, coding);
            }
            _ => {
                self.storage.abandon_job(handle);
                require(!matches!(report, JobReport::Switch { .. }), Code::RepairVoid, handle)?;
            }
        }

        self.storage.config_for_store(handle)
    }
}
