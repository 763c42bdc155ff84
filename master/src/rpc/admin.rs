//! Administrative queries: health, drains, and details of chunks and stores.

use super::denied::RpcResult;
use super::reader::StateReader;
use crate::leader::Leader;
use crate::server::Master;
use common::wire::client_master::{Health, MasterReply, Remaining};
use common::wire::erasure::ErasureReport;
use common::wire::health::IncidentReport;
use common::wire::health::outlook::Absence;
use common::{ChunkHandle, Code, Refusal, StoreId};
use master_core::leader::Outlook;
use master_core::planner::{Planner, StoreView};
use master_core::{Answer, HealthCheck, Metadata, erasure_report};
use std::sync::Arc;

/// Builds reports from the replicated state and the leader's observations.
pub(super) struct Reports {
    master: Arc<Master>,
    leader: Arc<Leader>,
    reader: StateReader,
}

impl Reports {
    pub(super) fn new(master: &Arc<Master>) -> Reports {
        Reports { master: master.clone(), leader: master.leader.clone(), reader: StateReader::new(master) }
    }

    /// Everything that is known about a chunk.
    pub(super) async fn explain_chunk(&self, handle: ChunkHandle) -> RpcResult {
        let mut report =
            self.reader.slow_query(move |state, _| state.contents().explain_chunk(handle)).await?;
        match report.config.code() {
            None => report.config.wait_ms = self.reader.lease_wait_ms(handle),
            Some(_) => {
                // A damaged strip is rebuilt on its own store. An audit needs that target before the job is
                // in the log.
                let observations = &self.leader.observations;
                let mut strips = report.config.members.iter().zip(handle.strips());
                let damaged = strips.find(|(id, strip)| observations.corrupt_copies_of(*strip).contains(id));
                report.target = damaged.map(|(id, _)| *id).or(report.target);
            }
        }
        let (repairs, _) = &*self.leader.repairs.lock();
        let pending = repairs.iter().find(|repair| repair.item.handle == handle);
        report.lacking = pending.map(|repair| (repair.item.ms, repair.item.why.clone()));
        Ok(MasterReply::Explained(report))
    }

    /// The erasure policy of a path, with totals of coded chunks and of chunks that wait for conversion.
    pub(super) async fn erasure_report(&self, path: &[u8]) -> RpcResult {
        let report = self.reader.query(|state| erasure_report(state.contents(), path)).await?;
        let waiting = self.leader.awaiting_conversion.lock().clone();
        Ok(MasterReply::Erasure(ErasureReport { waiting, ..report }))
    }

    /// Space, repairs and clients of the last day.
    pub(super) async fn trends(&self) -> RpcResult {
        let wall_ns = self.master.leader.wall_ns();
        self.reader.query(|state| Ok(MasterReply::Trends(state.journal().trends().day_before(wall_ns)))).await
    }

    /// The reports of a chunkserver's stores.
    pub(super) async fn figures_of(&self, server: common::ServerId) -> RpcResult {
        let stores = self.reader.query(|state| Ok(state.storage().store_table())).await?;
        let own = stores.iter().filter(|store| store.server == server).map(|store| store.store);
        let own: Vec<_> = own.collect();
        Ok(MasterReply::Figures(self.master.load_histories.of_stores(&own, std::time::Instant::now())))
    }

    /// The clients that are connected, with their names.
    pub(super) async fn clients(&self) -> RpcResult {
        let mut clients = self.master.callers.clients(std::time::Instant::now());
        self.reader
            .query(|state| {
                for client in &mut clients {
                    client.name = client.who.map_or(String::new(), |who| state.access().name_of(who));
                }
                Ok(MasterReply::Clients(clients))
            })
            .await
    }

    /// The consequences of declaring a store lost.
    pub(super) async fn remaining_without(&self, store: StoreId) -> RpcResult<Remaining> {
        self.reader.slow_query(move |state, _| Outlook::of_leases(state).remaining_without(store)).await
    }

    /// Counts chunks by their live replicas.
    pub(super) async fn health(&self) -> RpcResult {
        let (state, live) = self.master.live_stores().await?;
        let able =
            self.leader.decide(|leadership, state, _| leadership.leases.stores_supporting_strips(state));
        let expected = state
            .storage()
            .all_stores()
            .map(|(id, _)| id)
            .filter(|id| !state.storage().is_declared_lost(*id));
        Ok(MasterReply::Health(Health {
            replicas: state.storage().replica_counts(|id| live.contains(&id)),
            lost: HealthCheck::new(&state).lost_chunks(),
            down: expected.filter(|id| !live.contains(id)).collect(),
            crowded: Planner::new(&state, &StoreView::of(&state, able)).crowded_chunks(),
        }))
    }

    /// The problems of the cluster. A client that is limited to a directory does not learn the names of files
    /// elsewhere, or of disks.
    pub(super) async fn incidents(&self, is_limited: bool) -> RpcResult<IncidentReport> {
        let mut report = self.master.health_findings().await?.into_incident_report();
        if is_limited {
            report.health.problems.iter_mut().for_each(|problem| problem.items.clear());
            report.incidents.clear();
        }
        Ok(report)
    }

    /// What holds without these parts, or else without each disk, host and rack.
    pub(super) async fn what_if(&self, absence: Option<Absence>) -> RpcResult {
        let (state, live) = self.master.live_stores().await?;
        let members = self.leader.members().ok_or(Refusal::from(Code::NotLeader))?;
        for id in absence.iter().flat_map(|absence| &absence.masters) {
            members.get(*id).map_err(|why| Refusal::new(Code::BadArgument, why))?;
        }
        let view = self.leader.observations.view(&self.leader, &state, &live, members.all);
        let impacts = common_net::off_thread(move || {
            let outlook = Outlook::new(&state, &view);
            absence.map_or_else(
                || Ok(outlook.without_each_part(&view)),
                |absence| Ok(vec![outlook.without(&absence)?]),
            )
        });
        let impacts: Answer<_> = impacts.await.map_err(|_| Refusal::from(Code::Unavailable))?;
        Ok(MasterReply::WhatIf(impacts?))
    }
}

/// The chunks that are left on stores with a drain of their own.
pub(super) fn store_drains(state: &Metadata, _now_ns: u64) -> Answer<MasterReply> {
    Ok(MasterReply::StoreDrains(Outlook::of_leases(state).store_drains()))
}

/// The chunks that are left on drained servers.
pub(super) fn drains(state: &Metadata, _now_ns: u64) -> Answer<MasterReply> {
    Ok(MasterReply::Drains(Outlook::of_leases(state).server_drains()))
}
