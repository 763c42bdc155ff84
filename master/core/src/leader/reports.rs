//! Decides which replicas to remove from a chunk, by comparing the failure reports of stores and clients with
//! the heartbeats that the leader has received.

pub(super) mod complaints;
pub(super) mod moves;

use super::Leadership;
use crate::planner::{Planner, StoreView};
use crate::{Answer, Command, Decision, FailureKind, Metadata, StoreLiveness, require};
use common::limits::MIN_REPLICAS;
use common::wire::chunk_master::StoreReply;
use common::{ChunkHandle, Code, Epoch, Feature, Refusal, StoreId, Time};
use std::collections::BTreeSet;

/// A primary's report about replicas of a chunk.
#[derive(Clone, Debug)]
pub struct ReplicaReport {
    pub reporter: StoreId,
    pub handle: ChunkHandle,
    /// The epoch in which the reporter is the primary.
    pub epoch: Epoch,
    /// The replicas that seem to fail.
    pub suspects: Vec<StoreId>,
    pub failure: FailureKind,
}

/// A report that a store's replica or strip is corrupt.
#[derive(Clone, Copy, Debug)]
pub struct CorruptionReport {
    pub store: StoreId,
    pub handle: ChunkHandle,
    pub epoch: Epoch,
    /// Whether the report comes from the store itself, and not from an audit.
    pub is_self_reported: bool,
}

impl CorruptionReport {
    /// Whether a store has found damage on its disk. A store also reports each strip that it is asked for and
    /// lacks, such as one of an abandoned job, since only the masters know whether it should have it.
    pub fn is_damage(&self, state: &Metadata) -> bool {
        self.is_self_reported && state.storage().uses_copy(self.store, self.handle)
    }
}

/// The leader's reaction to a report.
#[derive(Clone, Debug, PartialEq)]
pub struct Judgement {
    /// Stores that have to be marked as suspected in the log, before the decision is carried out.
    pub new_suspects: Vec<StoreId>,
    /// The reply to the primary, or the command that produces it. After a refusal, the primary retries.
    pub decision: Answer<Decision>,
}

/// Maximum number of blocked chunks recorded per round of repairs. Writers report the others again.
const BLOCKED_CHUNKS_MAX: usize = 64;

/// The chunks whose writers wait, because a replica is down and too few others are live.
#[derive(Clone, Debug, Default)]
pub(super) struct BlockedChunks(BTreeSet<ChunkHandle>);

impl BlockedChunks {
    fn add(&mut self, handle: ChunkHandle) {
        if self.0.len() < BLOCKED_CHUNKS_MAX {
            self.0.insert(handle);
        }
    }

    /// Takes the chunks that were added since the last call.
    pub(super) fn take(&mut self) -> BTreeSet<ChunkHandle> {
        std::mem::take(&mut self.0)
    }
}

impl Leadership {
    /// Judges a primary's report. The primary itself may be the faulty one, and leave the chunk.
    pub fn judge(&mut self, now: Time, state: &Metadata, report: &ReplicaReport) -> Judgement {
        let storage = state.storage();
        let ReplicaReport { reporter, handle, epoch, .. } = *report;
        let config = match storage.config(handle) {
            Ok(config) if (config.epoch, config.primary, config.code()) == (epoch, reporter, None) => config,
            _ => {
                let decision = storage.config_for_store(handle).map(Decision::Answer);
                return Judgement { new_suspects: vec![], decision };
            }
        };

        let leases = &self.leases;
        let confirmed = self.confirmed_silence(now, state, report, &config.members);
        let liveness = |store| match leases.liveness(now, state, store) {
            StoreLiveness::Live | StoreLiveness::Late if confirmed == Some(store) => {
                StoreLiveness::Unreachable
            }
            liveness => liveness,
        };
        let verdict = self.suspicions.judge(now, state, report, &config.members, liveness);

        let decision = match verdict.remove {
            remove if remove.is_empty() => {
                Err(Refusal::new(Code::Busy, "the suspected store has a valid lease; try again"))
            }
            remove => self.propose_removal(state, handle, epoch, remove),
        };
        Judgement { new_suspects: verdict.suspect, decision }
    }

    /// Removes a primary that a client has reported, if the leader misses its heartbeats, too.
    /// `on_primary_report` adds the rules for a live one.
    ///
    /// # Errors
    /// The chunk does not exist, is lost, or is frozen.
    pub fn on_silent_primary(
        &mut self,
        now: Time,
        state: &Metadata,
        handle: ChunkHandle,
        epoch: Epoch,
    ) -> Answer<Decision> {
        let config = state.storage().config_unless_lost(handle)?;
        let is_gone = self.leases.liveness(now, state, config.primary) == StoreLiveness::Unreachable;
        if config.epoch != epoch || !is_gone {
            return Ok(Decision::Answer(StoreReply::Config(config)));
        }
        self.propose_removal(state, handle, epoch, vec![config.primary])
    }

    /// Refuses at once if the chunk is frozen. Whoever waits for it repeats its report, and each would be a log
    /// entry without effect.
    fn propose_removal(
        &mut self,
        state: &Metadata,
        handle: ChunkHandle,
        epoch: Epoch,
        remove: Vec<StoreId>,
    ) -> Answer<Decision> {
        let may_remove = state.storage().may_remove_replicas(state.step(), handle, &remove);
        may_remove.inspect_err(|_| self.blocked_chunks.add(handle))?;
        Ok(Decision::Propose(Command::Reconfigure { handle, epoch, remove, primary: None }))
    }

    /// Handles a corrupt replica, reported by its own store (`by_itself`) or by an audit. The replica is
    /// removed only if enough other replicas are live. A store's own report must also have lasted longer than
    /// a dead store could seem live. With too few other replicas, but at least one, a new replica is added
    /// first. `corrupt` contains all stores that report this chunk as corrupt.
    ///
    /// # Errors
    /// The replica stays for now.
    pub fn on_corruption(
        &mut self,
        now: Time,
        state: &Metadata,
        report: CorruptionReport,
        corrupt: &BTreeSet<StoreId>,
    ) -> Answer<Decision> {
        let storage = state.storage();
        let CorruptionReport { store, handle, epoch, is_self_reported: by_itself } = report;
        if handle.is_strip() {
            return self.on_damaged_strip(state, store, handle);
        }

        let config = storage.config(handle)?;
        if config.epoch != epoch {
            return storage.config_for_store(handle).map(Decision::Answer);
        }
        if config.code().is_some() {
            let position =
                config.members.iter().position(|member| *member == store).ok_or(Code::NoSuchStore)?;
            return self.on_damaged_strip(state, store, handle.strip(position));
        }

        let is_live = |id: &StoreId| self.leases.liveness(now, state, *id) == StoreLiveness::Live;
        let live: Vec<StoreId> =
            config.members.iter().copied().filter(|m| *m != store && is_live(m)).collect();
        // If all replicas are corrupt, the reported one may have the only good copy of some bytes.
        let sound: Vec<StoreId> = live.iter().copied().filter(|id| !corrupt.contains(id)).collect();
        let want = storage.chunk(handle).map_or(0, |chunk| chunk.replication as usize);
        let is_enough = live.len() >= MIN_REPLICAS.min(want);
        require(!sound.is_empty() && (is_enough || by_itself), Code::Frozen, handle)?;
        require(!by_itself || self.suspicions.is_corruption_confirmed(now, store), Code::Busy, handle)?;

        if is_enough {
            return Ok(Decision::Propose(Command::Condemn { handle, epoch, store }));
        }
        replace_corrupt(state, handle, store, &sound).map(Decision::Propose)
    }
}

/// The next step in replacing a corrupt replica that the chunk cannot spare. New replicas copy the primary,
/// so first one of the live and intact replicas in `sound` becomes the primary. Then the corrupt replica is
/// marked for the planner.
fn replace_corrupt(
    state: &Metadata,
    handle: ChunkHandle,
    corrupt: StoreId,
    sound: &[StoreId],
) -> Answer<Command> {
    let storage = state.storage();
    let chunk = storage.chunks().find(handle)?;
    let epoch = chunk.epoch;
    let members = storage.chunks().holders(chunk).replicas();
    require(state.has(Feature::FrozenChunkRepair), Code::Frozen, handle)?;
    if chunk.primary == corrupt {
        return Ok(Command::Reconfigure { handle, epoch, remove: vec![], primary: sound.first().copied() });
    }
    // A new replica cannot join while an existing one is down.
    let can_be_copied = sound.contains(&chunk.primary) && members.iter().all(|m| storage.stores().is_up(*m));
    let has_target =
        || Planner::new(state, &StoreView::of(state, BTreeSet::new())).can_replace(handle, corrupt);
    require(
        can_be_copied && storage.may_move_from(state.step(), handle, chunk, corrupt) && has_target(),
        Code::Frozen,
        handle,
    )?;
    Ok(Command::Move { handle, epoch, from: corrupt })
}
