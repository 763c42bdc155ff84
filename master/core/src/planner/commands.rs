//! The log entries that carry out the planner's steps.

use super::{BlockReason, Flaw, Step};
use crate::chunks::placement::{PlacementRequest, place_replica};
use crate::{Answer, Command, JobPlan, Metadata, require};
use common::limits::REPLICATION_MAX;
use common::{ChunkHandle, Code, Feature, StoreId};
use std::collections::BTreeSet;

impl Step {
    /// The log command for this step.
    ///
    /// # Errors
    /// The state machine would refuse the command now. Checking here keeps refused entries out of the log.
    pub fn command(self, state: &Metadata, handle: ChunkHandle, flaw: Flaw) -> Result<Command, BlockReason> {
        if let (Flaw::Unbalanced, Step::Copy { target, replaces: Some(from) }) = (flaw, &self)
            && !state.rules.has(Feature::Planner)
            && target_v13(state, handle, *from) != Some(*target)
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
        let epoch = state.chunks.find(handle)?.epoch;
        Ok(match self {
            Step::Remove(remove) => Command::Reconfigure { handle, epoch, remove, primary: None },
            Step::DiscardOldCopies => Command::Reconfigure { handle, epoch, remove: vec![], primary: None },
            Step::MakePrimary(store) => {
                Command::Reconfigure { handle, epoch, remove: vec![], primary: Some(store) }
            }
            Step::Copy { replaces, .. } if !state.rules.has(Feature::Planner) => {
                copy_v13(state, handle, replaces)?
            }
            Step::Copy { target, replaces } => {
                state.may_copy(handle, epoch, target, replaces)?;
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

/// Before `Feature::Planner`, a copy takes several entries: the old replica is marked, the masters choose a
/// store, and the planner removes the old replica as a surplus.
fn copy_v13(state: &Metadata, handle: ChunkHandle, replaces: Option<StoreId>) -> Answer<Command> {
    let chunk = &state.chunks[&handle];
    let epoch = chunk.epoch;
    let is_full = state.chunks.holders(chunk).stores().len() >= REPLICATION_MAX.into();
    match replaces {
        Some(from) if state.stores.is_up(from) && state.staying_stores(handle, chunk).contains(&from) => {
            require(!state.needs_repair(handle), Code::NoServers, handle)?;
            require(state.may_move_from(handle, chunk, from), Code::Busy, handle)?;
            Ok(Command::Move { handle, epoch, from })
        }
        Some(from) if is_full => {
            Ok(Command::Reconfigure { handle, epoch, remove: vec![from], primary: None })
        }
        _ => state.repair_target(handle, epoch, 0).map(|_| Command::BeginRepair { handle, epoch }),
    }
}

/// The store that the masters are likely to choose before `Feature::Planner`, if this replica is marked.
fn target_v13(state: &Metadata, handle: ChunkHandle, from: StoreId) -> Option<StoreId> {
    let chunk = &state.chunks[&handle];
    let members = state.chunks.holders(chunk).replicas();
    let label = state.label_of(handle, chunk);
    if members.len() >= REPLICATION_MAX.into() {
        // The replica has to leave first, and its store is then preferred for its old copy.
        return Some(from);
    }
    let others: Vec<StoreId> = members.iter().copied().filter(|id| *id != from).collect();
    let request =
        PlacementRequest { replicas: 1, chunk_bytes: chunk.length, label, client_rack: "", salt: handle.0 };
    place_replica(state, &request, members, &others, &[], &BTreeSet::new())
}
