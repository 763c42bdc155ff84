//! The next step in the repair of one chunk.

use crate::strips::placement::{self, Lack};
use crate::{COPIES_FIRST, Chunk, Command, Holders, JobPlan, Metadata, OLD_COPY_DOWN, REPLICA_DOWN};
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

/// What the leader knows of the stores in a round of repairs.
#[derive(Clone, Debug, Default)]
pub(super) struct KnownStores {
    /// Their replicas are replaced, and their strips if the chunk would not survive another loss.
    pub dead: BTreeSet<StoreId>,
    /// All their strips are rebuilt.
    pub long_dead: BTreeSet<StoreId>,
    /// They know strips.
    pub able: BTreeSet<StoreId>,
    /// The chunks whose last job they have recently given up.
    pub paused: BTreeSet<ChunkHandle>,
    /// The chunks in which they have recently found a block that too many strips lack.
    pub damaged: BTreeSet<ChunkHandle>,
}

/// Determines what a chunk needs now. Dead replicas are removed first, then those that have to leave, and then a new
/// one is added. A replica that is down, but does not count as dead yet, is waited for. `salt` decides between equally
/// good stores.
pub(super) fn next_step(state: &Metadata, handle: ChunkHandle, known: &KnownStores, salt: u64) -> Step {
    let dead = &known.dead;
    let Ok(config) = state.config(handle) else { return Step::Well };
    let Some(chunk) = state.chunk(handle) else { return Step::Well };
    if state.is_lost(handle) {
        return Step::Wait(Code::Lost.text());
    }
    if let Holders::Strips { stores, .. } = state.chunks.holders(chunk) {
        return next_for_strips(state, (handle, chunk), stores, known);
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

/// The same for a coded chunk, whose strips are rebuilt one at a time. That reads the whole chunk, and a strip counts again
/// as soon as its store returns, so it is waited for longer than a replica.
fn next_for_strips(
    state: &Metadata,
    (handle, chunk): (ChunkHandle, &Chunk),
    stores: &[StoreId],
    known: &KnownStores,
) -> Step {
    let is_up = |id: StoreId| state.stores.is_up(id);
    let live = state.chunks.holders(chunk).live(is_up);
    let dead = if live > 1 { &known.long_dead } else { &known.dead };
    let staying = state.staying(handle, chunk);
    let missing = stores.iter().position(|id| !is_up(*id) && dead.contains(id));
    let position = match missing.or_else(|| stores.iter().position(|id| !staying.contains(id))) {
        _ if state.jobs.contains_key(&handle) => return Step::Busy(""),
        None if stores.iter().all(|id| is_up(*id)) => return Step::Well,
        None => return Step::Wait(REPLICA_DOWN),
        Some(_) if live == 0 => {
            return Step::Wait("too few strips are live: a server that has one must be started");
        }
        Some(_) if known.paused.contains(&handle) => {
            return Step::Wait("its last rebuild found too many strips damaged, or a full disk");
        }
        Some(position) => position,
    };
    let is_optional = is_up(stores[position]) && !state.stores.is_drained(stores[position]);
    // If no store can return with the damaged block, no strip can be built any more. Replicas can, without that block.
    if known.damaged.contains(&handle)
        && !is_optional
        && stores.iter().all(|id| is_up(*id) || state.is_declared_lost(*id))
        && let Ok(stores) = placement::for_replicas(state, handle, &known.able)
    {
        let plan = JobPlan::Decode { stores, is_urgent: false };
        return Step::Propose(Command::Recode { handle, epoch: chunk.epoch, plan });
    }
    match placement::for_rebuild(state, (handle, position), is_optional, |id| known.able.contains(&id)) {
        Ok(store) => {
            let plan = JobPlan::Rebuild { position: position as u8, store };
            Step::Propose(Command::Recode { handle, epoch: chunk.epoch, plan })
        }
        Err(Lack::Turn) => Step::Busy(COPIES_FIRST),
        Err(Lack::Servers | Lack::Racks) => {
            Step::Wait("no server without a strip of this chunk is up and has space")
        }
    }
}
