//! Computes which chunks would be at risk if one chunkserver stopped, and whether repairs or returning
//! servers can change that.

use super::{BlockReason, Plan, Planner};
use crate::ChunkStores;
use crate::state::storage::chunks::index::ReplicaSetKey;
use common::limits::MIN_REPLICAS;
use common::{Code, ServerId, StoreId};
use std::collections::BTreeSet;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct StopImpact {
    /// Number of chunks with a replica or strip on the server.
    pub chunks: u64,
    /// The number of chunks that would have too few live replicas or strips.
    pub chunks_at_risk: u64,
    /// Whether waiting for other servers to return, or for a repair, would reduce the risk.
    pub is_avoidable: bool,
    pub awaited_servers: BTreeSet<ServerId>,
}

impl Planner<'_> {
    /// The effect of stopping `server`. `is_reliable` selects the stores that will be live meanwhile. The
    /// server itself counts as up: its stores may lack their leases only briefly, as after an election. The
    /// cost is linear in the number of replica sets.
    pub(crate) fn impact_of_stopping(
        self,
        server: ServerId,
        is_reliable: impl Fn(StoreId) -> bool,
    ) -> StopImpact {
        let Planner { state, stores } = self;
        let is_own = |id: StoreId| stores[id].server == server;
        let stays = |id: StoreId| !is_own(id) && is_reliable(id);
        let servers_of = |is_meant: &dyn Fn(StoreId) -> bool| -> BTreeSet<ServerId> {
            state
                .storage()
                .stores()
                .in_use()
                .filter(|(id, _)| is_meant(*id))
                .map(|(_, store)| store.server)
                .collect()
        };
        let others = servers_of(&|id| !is_own(id));
        let staying = servers_of(&stays);
        let takes_new_chunks = state.storage().stores().in_use().any(|(id, _)| is_own(id));

        let mut impact = StopImpact::default();
        if takes_new_chunks && staying.len() < MIN_REPLICAS.min(others.len()) {
            impact.awaited_servers = &others - &staying;
        }

        for (set, chunks) in state.storage().chunks().index().counts() {
            let holders = state.storage().chunks().holders_of(set);
            let Some(own) = holders.stores().iter().find(|id| is_own(**id)) else { continue };
            impact.chunks += chunks;

            let left = holders.redundancy(stays);
            if left >= MIN_REPLICAS.min(holders.full_redundancy()) {
                continue;
            }
            impact.chunks_at_risk += chunks;

            let at_best = match holders {
                ChunkStores::Replicas { want, .. } => {
                    others.len().min(want - usize::from(!stores[*own].is_drained))
                }
                ChunkStores::Strips { .. } => holders.redundancy(|id| !is_own(id)),
            };
            let may_return = |id: StoreId| !is_own(id) && !stores[id].is_lost;
            let can_get_more = || staying != others || self.can_be_repaired(set);
            if left < holders.redundancy(may_return)
                || !impact.is_avoidable && left < at_best && can_get_more()
            {
                impact.is_avoidable = true;
                let away = holders.stores().iter().filter(|id| may_return(**id) && !stays(**id));
                impact.awaited_servers.extend(away.map(|id| stores[*id].server));
            }
        }
        impact
    }

    /// False if the chunks of a set are lost, or no store has space for them.
    fn can_be_repaired(self, set: ReplicaSetKey) -> bool {
        use BlockReason::{FewStrips, NoRack, NoServerForStrip, NoSpace, Refused};
        !matches!(
            self.first_chunk_of(set).map(|first| self.plan(first, 0)),
            Some(Plan::Blocked(
                _,
                FewStrips | NoServerForStrip | NoSpace | NoRack | Refused(Code::NoServers | Code::Lost)
            ))
        )
    }
}
