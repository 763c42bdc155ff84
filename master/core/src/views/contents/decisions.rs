//! Decides requests of stores, as far as the masters' state is sufficient.

use super::Contents;
use crate::{Answer, Command, require};
use common::wire::chunk_master::{StoreReply, StoreRequest};
use common::{ChunkHandle, Code, Epoch, Feature, StoreId};

#[derive(Clone, Debug, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "a decision is made and used at once, and never stored")]
pub enum Decision {
    /// Reply at once, without a log entry.
    Answer(StoreReply),
    /// Propose this command, and reply with its result.
    Propose(Command),
    /// The decision depends on the leader's own timers, not only on the replicated state.
    NeedsLeader,
}

impl Contents<'_> {
    pub fn decide(self, request: &StoreRequest) -> Answer<Decision> {
        match *request {
            StoreRequest::Confirm { store, session, handle } => {
                require(self.storage.stores().session_of(store) == Some(session), Code::NotInSession, store)?;
                self.storage.config_for_store(handle).map(Decision::Answer)
            }
            // A primary that was restarted, or has lost track of the other replicas, starts over in a new
            // epoch.
            StoreRequest::Takeover { store, handle, epoch } => {
                let command = Command::Reconfigure { handle, epoch, remove: vec![], primary: Some(store) };
                self.decide_if_primary(store, handle, epoch, || Decision::Propose(command))
            }
            // Usually no snapshot needs the chunk, and no log entry is necessary.
            StoreRequest::Fork { store, handle, epoch } => {
                self.decide_if_primary(store, handle, epoch, || {
                    if self.is_fork_due(handle) {
                        Decision::Propose(Command::Fork { handle, epoch })
                    } else {
                        Decision::Answer(StoreReply::Fork {
                            to: None,
                            snapshot: self.history.last_snapshot(),
                        })
                    }
                })
            }
            StoreRequest::Forked { handle, epoch, to, length, .. } => {
                Ok(Decision::Propose(Command::Forked { handle, epoch, to, length }))
            }
            StoreRequest::Seal { store, handle, epoch, length, .. } => {
                require(self.storage.config(handle)?.primary == store, Code::NotPrimary, handle)?;
                Ok(Decision::Propose(Command::Seal { handle, epoch, length }))
            }
            StoreRequest::Overwritten { store, handle } => {
                let Some(chunk) =
                    self.storage.chunks().get(&handle).filter(|_| self.step.has(Feature::Overwritten))
                else {
                    return Ok(Decision::Answer(StoreReply::Done));
                };
                require(chunk.primary == store, Code::NotPrimary, handle)?;
                Ok(Decision::Propose(Command::Overwritten { handle }))
            }
            // Only the log entry decides this, so that a refusal is final.
            StoreRequest::Join { handle, epoch, replica, attempt, .. } => {
                Ok(Decision::Propose(Command::Join { handle, epoch, replica, attempt }))
            }
            StoreRequest::AskPosition { uuid } => {
                Ok(Decision::Answer(StoreReply::Position(self.storage.log_position_of(uuid))))
            }
            StoreRequest::RecordPosition { store, session, position } => {
                self.storage.stores().may_record_position(self.step.rules, store, session)?;
                Ok(Decision::Propose(Command::StorePosition { store, session, position }))
            }
            StoreRequest::ListCopies { store, after } => {
                Ok(Decision::Answer(StoreReply::Copies(self.storage.copies_on(store, after))))
            }
            _ => Ok(Decision::NeedsLeader),
        }
    }

    /// If the store is not the chunk's primary in this epoch, the answer is the current configuration.
    fn decide_if_primary(
        self,
        store: StoreId,
        handle: ChunkHandle,
        epoch: Epoch,
        then: impl FnOnce() -> Decision,
    ) -> Answer<Decision> {
        let chunk = self.storage.chunks().find(handle)?;
        if (chunk.primary, chunk.epoch) == (store, epoch) && chunk.code().is_none() {
            Ok(then())
        } else {
            self.storage.config_for_store(handle).map(Decision::Answer)
        }
    }
}
