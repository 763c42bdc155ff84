//! The next step in the repair of one chunk.

use crate::{COPIES_FIRST, Command, Metadata, OLD_COPY_DOWN, REPLICA_DOWN};
use common::{ChunkHandle, Code, StoreId};
use std::collections::BTreeSet;

/// The next step of a chunk's repair.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Step {
    /// Write this to the log.
    Propose(Command),
    /// The chunk needs no repair.
    Well,
    /// Nothing can be done now, for this reason.
    Wait(&'static str),
    /// Other copies have to end first.
    Busy(&'static str),
}

/// Determines what a chunk needs now. Dead replicas are removed first, then those that have to leave, and then a new
/// one is added. A replica that is down, but does not count as dead yet, is waited for. `salt` decides between equally
/// good stores.
pub(super) fn next_step(state: &Metadata, handle: ChunkHandle, dead: &BTreeSet<StoreId>, salt: u64) -> Step {
    let Ok(config) = state.config(handle) else { return Step::Well };
    let Some(chunk) = state.chunk(handle) else { return Step::Well };
    if state.is_lost(handle) {
        return Step::Wait(Code::Lost.text());
    }
    let is_up = |id: &StoreId| state.stores.is_up(*id);
    // A store that counted as dead may have registered since.
    let is_dead = |id: &StoreId| dead.contains(id) && !is_up(id);
    let mut remove: Vec<StoreId> = config.members.iter().copied().filter(is_dead).collect();
    if !remove.is_empty() && state.may_remove(handle, &remove).is_err() {
        return match state.next_for_frozen(handle, salt) {
            Ok(command) => Step::Propose(command),
            Err(refusal) if refusal.code == Code::Busy => Step::Busy(COPIES_FIRST),
            Err(_) if !config.members.iter().any(is_up) => {
                Step::Wait("no replica is live: a server that has one must be started")
            }
            Err(refusal) => Step::Wait(refusal.code.text()),
        };
    }
    if remove.is_empty() {
        remove = state.leaving(handle, chunk);
    }
    if !remove.is_empty() {
        return Step::Propose(Command::Reconfigure { handle, epoch: config.epoch, remove, primary: None });
    }
    if state.staying(handle, chunk).len() >= chunk.want as usize {
        return Step::Well;
    }
    if config.members.iter().any(|m| !is_up(m)) {
        return Step::Wait(REPLICA_DOWN);
    }
    // A store with an old copy has the least to copy, so wait for it if it may return soon.
    if state.removals.old_copies_of(handle).iter().any(|id| !is_up(id) && !is_dead(id)) {
        return Step::Wait(OLD_COPY_DOWN);
    }
    // Check before the proposal, so that no refused command is written to the log.
    match state.repair_target(handle, config.epoch, salt) {
        Ok(_) => Step::Propose(Command::BeginRepair { handle, epoch: config.epoch }),
        Err(refusal) if refusal.code == Code::Busy => Step::Busy(COPIES_FIRST),
        Err(refusal) => Step::Wait(refusal.code.text()),
    }
}
