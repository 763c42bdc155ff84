//! Renewal of a store's lease: how the leading master answers a heartbeat.

use super::{AccessListVersion, Leadership};
use crate::{Answer, Command, Metadata, require};
use common::fence::{EnforcedFences, Fence};
use common::limits::{DISK_HUNG_MS, REMOVALS_MAX, SESSION_MS, WHOLE_TABLE_STORES_MAX};
use common::wire::chunk_master::store_table::{TableCursor, TableUpdate};
use common::wire::chunk_master::{Renewal, StoreHeartbeat, StoreRequest, TruncationCursor};
use common::wire::strips::JobPart;
use common::{ChunkHandle, Code, SessionId, StoreId, Time};

/// A store's heartbeat. Stores of earlier builds leave out what follows `beat`.
#[derive(Clone, Debug)]
pub struct Heartbeat {
    /// The fields that all builds send.
    pub beat: StoreHeartbeat,
    /// The store's position in the list of recent truncations.
    pub truncation_cursor: TruncationCursor,
    /// The access list that the store enforces.
    pub access: Option<AccessListVersion>,
    pub supports_strips: bool,
    pub fences: Option<EnforcedFences>,
    /// How much the store has of the store table. Without this, it gets the whole table after each change.
    pub table: Option<TableCursor>,
}

/// A renewed lease, with what the store has to know before it uses it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RenewedLease {
    pub renewal: Renewal,
    /// The store's new position in the list of recent truncations.
    pub truncation_cursor: TruncationCursor,
    /// Truncated chunks of which the store has a replica, or was the primary. `None` means that it may be any
    /// of them.
    pub truncated: Option<Vec<ChunkHandle>>,
    /// The store's tasks in erasure coding jobs.
    pub jobs: Vec<JobPart>,
    /// The fences that the store does not enforce yet.
    pub fences: Vec<Fence>,
    /// What the store lacks of the store table, if it has sent a cursor.
    pub table: Option<TableUpdate>,
}

/// The store that sends its next heartbeat only after the answer to this request, and its lease.
pub fn waiting_store(request: &StoreRequest) -> Option<(StoreId, SessionId)> {
    match *request {
        StoreRequest::Heartbeat(ref beat)
        | StoreRequest::HeartbeatSince { ref beat, .. }
        | StoreRequest::HeartbeatAccess { ref beat, .. } => Some((beat.store, beat.session)),
        // A store whose disk hangs for longer lets its lease end.
        StoreRequest::Late { store, session, ms } if ms <= DISK_HUNG_MS => Some((store, session)),
        _ => None,
    }
}

impl Heartbeat {
    /// Refuses a store of an earlier build in a cluster that has grown too large for it while it was down.
    /// `StoreLeases::may_add_store` stops the growth at half that size. But stores that register at once, or
    /// just after an election, can pass it, and that must not cost all earlier stores their leases.
    pub fn check_build(&self, state: &Metadata) -> Answer<()> {
        let most = 2 * WHOLE_TABLE_STORES_MAX;
        let why = format_args!("the cluster has more than {most} stores; upgrade this chunkserver");
        require(self.table.is_some() || state.storage().stores().len() <= most, Code::UnknownVersion, why)
    }

    /// The command that logs the removals confirmed by this heartbeat. It must be applied before the reply,
    /// which would otherwise repeat them.
    pub fn removal_confirmation(&self) -> Option<Command> {
        let StoreHeartbeat { store, session, ref confirmed, .. } = self.beat;
        (!confirmed.is_empty()).then(|| Command::Confirmed { store, session, removals: confirmed.clone() })
    }
}

impl Leadership {
    /// Renews a store's lease, or returns `None` if the lease has ended. A quorum must have confirmed this
    /// master's leadership after `received`.
    ///
    /// The state must not change during the call. A removal that is applied later is missing from the reply,
    /// so it must see this heartbeat and wait for the renewed lease to expire.
    pub fn renew_lease(
        &mut self,
        state: &Metadata,
        received: Time,
        heartbeat: &Heartbeat,
    ) -> Option<RenewedLease> {
        let storage = state.storage();
        let StoreHeartbeat { store, session, table, .. } = heartbeat.beat;
        if self.leases.is_ending(store, session)
            || !self.leases.on_store_contact(state, store, session, received)
        {
            return None;
        }
        self.leases.record_reported_state(heartbeat);

        let (removals, are_all) = storage.removals_for(store, REMOVALS_MAX);
        let (heard, truncated) =
            state.caches().truncations_for(store, self.term, heartbeat.truncation_cursor);
        let renewal = Renewal {
            // The lease is extended only by the reply that carries the last removals.
            session_ms: if are_all { SESSION_MS } else { 0 },
            removals,
            repairs: storage.repairs_for(store),
            table: storage.table_version(),
            stores: (heartbeat.table.is_none() && storage.table_version() != table)
                .then(|| storage.store_table()),
            snapshot: state.history().last_snapshot(),
            next_chunk: storage.next_chunk(),
        };

        let jobs = if heartbeat.supports_strips { storage.tasks_of(store) } else { vec![] };
        let fences = heartbeat
            .fences
            .iter()
            .flat_map(|own| state.sharing().locks().fences().after(own.last_number))
            .collect();
        let table = heartbeat.table.and_then(|cursor| storage.store_table_since(cursor));
        Some(RenewedLease { renewal, truncation_cursor: heard, truncated, jobs, fences, table })
    }
}
