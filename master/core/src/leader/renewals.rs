//! Renewal of a store's lease: how the leading master answers a heartbeat.

use super::{KnownAccess, Leadership};
use crate::strips::jobs;
use crate::{Command, Metadata};
use common::fence::{EnforcedFences, Fence};
use common::limits::{REMOVALS_MAX, SESSION_MS};
use common::wire::chunk_master::{Renewal, StoreHeartbeat, TruncationCursor};
use common::wire::strips::JobPart;
use common::{ChunkHandle, Time};

/// A store's heartbeat. Stores of earlier builds leave out what follows `beat`.
#[derive(Clone, Debug)]
pub struct Heartbeat {
    /// What all builds send.
    pub beat: StoreHeartbeat,
    /// The truncations of which the store has heard.
    pub heard: TruncationCursor,
    /// Its list of callers.
    pub access: Option<KnownAccess>,
    /// Whether it knows strips.
    pub knows_strips: bool,
    /// The fences that it enforces.
    pub fences: Option<EnforcedFences>,
}

/// A renewed lease, with what the store has to know before it uses it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Renewed {
    /// The lease.
    pub renewal: Renewal,
    /// The truncations of which the store has heard after this answer.
    pub heard: TruncationCursor,
    /// Truncated chunks of which the store has a replica, or was the primary. `None` means that it may be any of them.
    pub truncated: Option<Vec<ChunkHandle>>,
    /// Its parts in the jobs for coded chunks.
    pub jobs: Vec<JobPart>,
    /// The fences that it does not enforce yet.
    pub fences: Vec<Fence>,
}

impl Heartbeat {
    /// What has to be written to the log before the answer: the store has carried out instructions, which would
    /// otherwise be repeated.
    pub fn confirmation(&self) -> Option<Command> {
        let StoreHeartbeat { store, session, ref confirmed, .. } = self.beat;
        (!confirmed.is_empty()).then(|| Command::Confirmed { store, session, removals: confirmed.clone() })
    }
}

impl Leadership {
    /// Renews a lease, or returns `None` if the store does not have it any more. Before this call, a majority must have
    /// confirmed after `received` that this master leads.
    ///
    /// The state must not change during the call. A removal that is applied later is not in the answer, so it has to
    /// wait until the lease ends that this answer grants: by then, this heartbeat counts.
    pub fn renew(&mut self, state: &Metadata, received: Time, heartbeat: &Heartbeat) -> Option<Renewed> {
        let StoreHeartbeat { store, session, table, .. } = heartbeat.beat;
        if !self.leases.on_heard(state, store, session, received) {
            return None;
        }
        self.leases.on_known(heartbeat);
        let (removals, are_all) = state.removals_for(store, REMOVALS_MAX);
        let (heard, truncated) = state.truncations_for(store, self.term, heartbeat.heard);
        let renewal = Renewal {
            // If more removals follow, this answer does not extend the lease. The next one does.
            session_ms: if are_all { SESSION_MS } else { 0 },
            removals,
            repairs: state.repairs_for(store),
            table: state.table_version(),
            stores: (state.table_version() != table).then(|| state.store_table()),
            snapshot: state.last_snapshot(),
            next_chunk: state.next_chunk(),
        };
        let jobs = if heartbeat.knows_strips { jobs::parts_of(state, store) } else { vec![] };
        let fences = heartbeat.fences.iter().flat_map(|own| state.locks.fences().after(own.number)).collect();
        Some(Renewed { renewal, heard, truncated, jobs, fences })
    }
}
