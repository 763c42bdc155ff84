//! The log entries that carry out the planner's steps.

use super::{BlockReason, Flaw, Step};
use crate::legacy::{copy_v13, target_v13};
use crate::{Answer, Command, JobPlan, Metadata};
use common::{ChunkHandle, Code, Feature};

impl Step {
    /// The log command for this step.
    ///
    /// # Errors
    /// The state machine would refuse the command now. Checking here keeps refused entries out of the log.
    pub fn command(self, state: &Metadata, handle: ChunkHandle, flaw: Flaw) -> Result<Command, BlockReason> {
        if let (Flaw::Unbalanced, Step::Copy { target, replaces: Some(from) }) = (flaw, &self)
            && !state.has(Feature::Planner)
            && target_v13(state.contents(), handle, *from) != Some(*target)
        {
            // The chunk would go to a store that is no emptier, and move on for ever.
            return Err(BlockReason::NoSpace);
        }
        self.checked_command(state, handle).map_err(|refusal| match refusal.code {
            Code::Busy => BlockReason::Busy,
            code => BlockReason::Refused(code),
        })
    }

    fn checked_command(self, state: &Metadata, handle: ChunkHandle) -> Answer<Command> {
        let epoch = state.storage().chunks().find(handle)?.epoch;
        Ok(match self {
            Step::Remove(remove) => Command::Reconfigure { handle, epoch, remove, primary: None },
            Step::DiscardOldCopies => Command::Reconfigure { handle, epoch, remove: vec![], primary: None },
            Step::MakePrimary(store) => {
                Command::Reconfigure { handle, epoch, remove: vec![], primary: Some(store) }
            }
            Step::Copy { replaces, .. } if !state.has(Feature::Planner) => {
                copy_v13(state.contents(), handle, replaces)?
            }
            Step::Copy { target, replaces } => {
                state.storage().may_copy(state.step(), handle, epoch, target, replaces)?;
                Command::Copy { handle, epoch, target, replaces }
            }
            Step::Rebuild { position, target } => {
                Command::Recode { handle, epoch, plan: JobPlan::Rebuild { position, store: target } }
            }
            Step::Decode(stores) => {
                Command::Recode { handle, epoch, plan: JobPlan::Decode { stores, is_urgent: false } }
            }
        })
    }
}
