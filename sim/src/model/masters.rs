//! The masters: the real state machine, and the entries that a leader writes for it. The leader's own code
//! makes each entry that does not depend on its timers.

use super::hashed::hash_of;
use chunkserver_core::io::{MasterQuery, QueryKind};
use common::limits::{REMOVALS_MAX, SESSION_MS};
use common::wire::ChunkConfig;
use common::wire::chunk_master::{RepairInstruction, ReplicaRemoval};
use common::{ChunkHandle, Code, Refusal, SessionId, StoreId, Time};
use master_core::leader::Repairs;
use master_core::planner::{Flaw, Step};
use master_core::{Answer, Command, Decision, LogCommand, Metadata, Reply};
use std::rc::Rc;

/// The only chunk.
pub const CHUNK: ChunkHandle = ChunkHandle(1);
/// Number of replicas that the chunk wants.
pub const REPLICAS: usize = 3;

#[derive(Clone, Default)]
pub struct Masters {
    pub state: Metadata,
    config: Option<ChunkConfig>,
    pub copies: CopyHistory,
    /// Hash of the part of the metadata that can differ between states.
    pub hash: u64,
    /// Hash of the chunk's configuration.
    pub config_hash: u64,
    /// Hash of all entries so far, which determine all of the metadata.
    pub log_hash: u64,
}

/// What copies of the chunk have achieved so far.
#[derive(Clone, Copy, Debug, Default)]
pub struct CopyHistory {
    /// Number of attempts, which determines the number of the next one.
    attempts: u8,
    pub has_added: bool,
    pub has_replaced: bool,
}

/// What the answer to a heartbeat tells a store to do.
#[derive(PartialEq)]
pub struct Instructions {
    pub removals: Vec<ReplicaRemoval>,
    pub repairs: Vec<RepairInstruction>,
}

impl Instructions {
    pub fn is_empty(&self) -> bool {
        self.removals.is_empty() && self.repairs.is_empty()
    }
}

impl Masters {
    /// The masters after one more entry, and their reply.
    pub fn apply(&self, now: Time, command: Command) -> (Rc<Masters>, Reply) {
        let entry = LogCommand { log_time_ns: now.0, wall_ns: 0, salt: 0, command };
        let mut next = self.clone();
        let reply = next.state.apply(&entry);
        next.state.check();
        next.config = next.state.storage().config(CHUNK).ok();

        match entry.command {
            Command::Copy { .. } => next.copies.attempts += 1,
            Command::Join { .. } => {
                let before = &self.config().members;
                let after = next.config().members.clone();
                next.copies.has_added |= after.len() > before.len();
                next.copies.has_replaced |= before.iter().any(|store| !after.contains(store));
            }
            _ => {}
        }

        let state = &next.state;
        let moves: Vec<_> = state.storage().moving_chunks().collect();
        let changes = (state.storage().repair(CHUNK), moves, state.storage().removals(), next.copies);
        next.hash =
            hash_of(&(state.storage().chunk(CHUNK), &next.config, changes, state.storage().store_table()));
        next.config_hash = hash_of(&next.config);
        next.log_hash = hash_of(&(self.log_hash, entry));
        (Rc::new(next), reply)
    }

    pub fn config(&self) -> &ChunkConfig {
        self.config.as_ref().expect("the chunk has been created")
    }

    pub fn session(&self, store: StoreId) -> Option<SessionId> {
        self.state.storage().store(store)?.session()
    }

    pub fn instructions(&self, store: StoreId) -> Instructions {
        let (removals, _) = self.state.storage().removals_for(store, REMOVALS_MAX);
        Instructions { removals, repairs: self.state.storage().repairs_for(store) }
    }

    /// How long a new primary waits for removed replicas. Their leases do not expire here, but they learn of
    /// the removal before any time passes.
    pub fn removal_wait_ms(&self) -> u64 {
        if self.state.storage().removals().unconfirmed_stores(CHUNK).is_empty() { 0 } else { SESSION_MS }
    }

    /// The entry with which the planner begins this copy, if it is possible now.
    pub fn begin_copy(&self, target: StoreId, replaces: Option<StoreId>) -> Option<Command> {
        let flaw = match replaces {
            Some(_) => Flaw::Unbalanced,
            None => Flaw::Missing { live: self.config().members.len() as u8 },
        };
        Step::Copy { target, replaces }.command(&self.state, CHUNK, flaw).ok()
    }

    /// The entry with which the leader ends a copy whose source or target is down.
    pub fn end_copy(&self, now: Time) -> Option<Command> {
        self.state.storage().repair(CHUNK)?;
        Repairs::default().end_late_attempts(now, &self.state).pop()
    }

    /// The entry with which the leader removes a replica that is down.
    pub fn remove(&self, store: StoreId) -> Command {
        Command::Reconfigure { handle: CHUNK, epoch: self.config().epoch, remove: vec![store], primary: None }
    }

    pub fn decide(&self, store: StoreId, query: MasterQuery) -> Answer<Decision> {
        let config = self.config();
        match query.kind {
            QueryKind::Confirm
            | QueryKind::Takeover { .. }
            | QueryKind::Join { .. }
            | QueryKind::Seal { .. } => {
                let session = self.session(store).expect("a store that asks has a lease");
                self.state.contents().decide(&query.request(store, session))
            }
            QueryKind::Silent { epoch, .. } if config.epoch != epoch || config.primary != store => {
                self.state.storage().config_for_store(CHUNK).map(Decision::Answer)
            }
            QueryKind::Silent { suspect, .. } if self.session(suspect).is_some() => {
                Err(Refusal::new(Code::Busy, "it is alive"))
            }
            QueryKind::Silent { suspect, .. } => Ok(Decision::Propose(self.remove(suspect))),
            QueryKind::Slow { .. } => panic!("{store} reports a slow replica, although no time passes"),
            QueryKind::Fork { .. } | QueryKind::Forked { .. } => {
                panic!("{store} asks for a fork, and there is no snapshot")
            }
            QueryKind::Switch { .. }
            | QueryKind::Job { .. }
            | QueryKind::ConfirmCoded
            | QueryKind::Uncode { .. }
            | QueryKind::StripMissing => panic!("{store} asks about strips, and there are none"),
            QueryKind::ListCopies | QueryKind::ReplicaMissing { .. } => {
                panic!("{store} takes an inventory unasked")
            }
            QueryKind::Overwritten => panic!("{store} reports an overwrite, although clients only append"),
            QueryKind::Corrupt { .. } => panic!("{store} reports corrupt data, although there is none"),
        }
    }
}
