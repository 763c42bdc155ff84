//! Requests of administrators: status, drains, maintenance, quotas, and details of chunks and stores.

use super::Rpc;
use common::wire::client_master::{DrainItem, MaintenanceItem, MasterReply, MasterRequest, Status};
use common::{ChunkHandle, Code, ServerId, StoreId};
use master_core::Limits;
use openraft::async_runtime::watch::WatchReceiver;
use std::collections::BTreeSet;

impl Rpc {
    /// The chunks that are left on drained servers. This examines all replica sets, so it uses a clone of
    /// the state, which takes no time to make, and another thread.
    pub(super) async fn drains(&self) -> MasterReply {
        if let Err(e) = self.leader.ensure_linearizable().await {
            return super::client::not_serving(e);
        }
        let state = self.leader.state.read().expect("never poisoned").clone();
        let count = move || {
            let item = |server| {
                let (chunks, copies) = state.left_on(server);
                DrainItem { server, chunks, copies }
            };
            state.draining().map(item).collect()
        };
        match tokio::task::spawn_blocking(count).await {
            Ok(items) => MasterReply::Drains(items),
            Err(e) => MasterReply::refused(Code::Unavailable, e),
        }
    }

    /// The servers in maintenance, and the chunks that would be at risk without each.
    pub(super) async fn maintenance(&self) -> MasterReply {
        if let Err(e) = self.leader.ensure_linearizable().await {
            return super::client::not_serving(e);
        }
        let (now, state) =
            (self.leader.stamp_ns(), self.leader.state.read().expect("never poisoned").clone());
        let count = move || {
            let item = |(server, until_ns): (ServerId, u64)| {
                let (chunks, at_risk) = state.at_risk_without(server, now);
                MaintenanceItem { server, left_ms: until_ns.saturating_sub(now) / 1_000_000, chunks, at_risk }
            };
            state.stores().maintained(now).map(item).collect()
        };
        match tokio::task::spawn_blocking(count).await {
            Ok(items) => MasterReply::Maintained(items),
            Err(e) => MasterReply::refused(Code::Unavailable, e),
        }
    }

    /// Everything that is known about a chunk. Finding the path of its file searches whole directories, so
    /// another thread does it.
    pub(super) async fn explain(&self, handle: ChunkHandle) -> MasterReply {
        if let Err(e) = self.leader.ensure_linearizable().await {
            return super::client::not_serving(e);
        }
        let state = self.leader.state.read().expect("never poisoned").clone();
        let mut story = match tokio::task::spawn_blocking(move || state.explain(handle)).await {
            Ok(Ok(story)) => story,
            Ok(Err(refusal)) => return MasterReply::refused(refusal.code, refusal.about),
            Err(e) => return MasterReply::refused(Code::Unavailable, e),
        };
        story.config.wait_ms = self.wait_ms(handle);
        let (items, _) = &*self.leader.repairs.lock().expect("never poisoned");
        story.lacking = items.iter().find(|i| i.handle == handle).map(|i| (i.ms, i.why.clone()));
        MasterReply::Explained(story)
    }

    /// The consequences of declaring a store lost. Finding the paths of lost files searches whole directories, so
    /// another thread does it.
    pub(super) async fn remaining(&self, store: StoreId) -> MasterReply {
        if let Err(e) = self.leader.ensure_linearizable().await {
            return super::client::not_serving(e);
        }
        let state = self.leader.state.read().expect("never poisoned").clone();
        match tokio::task::spawn_blocking(move || state.remaining_without(store)).await {
            Ok(Ok(remaining)) => MasterReply::Remaining(remaining),
            Ok(Err(refusal)) => MasterReply::refused(refusal.code, refusal.about),
            Err(e) => MasterReply::refused(Code::Unavailable, e),
        }
    }

    /// A page of the quotas. Finding their paths searches whole directories, so another thread does it.
    pub(super) async fn quotas(&self, by: Option<Limits>, request: MasterRequest) -> MasterReply {
        if let Err(e) = self.leader.ensure_linearizable().await {
            return super::client::not_serving(e);
        }
        let state = self.leader.state.read().expect("never poisoned").clone();
        match tokio::task::spawn_blocking(move || state.answer(by.as_ref(), request)).await {
            Ok(answer) => answer.unwrap_or_else(super::client::refusal),
            Err(e) => MasterReply::refused(Code::Unavailable, e),
        }
    }

    /// The addresses of all masters.
    pub(crate) fn master_addrs(&self) -> Vec<String> {
        let metrics = self.leader.raft.metrics().borrow_watched().clone();
        metrics.membership_config.membership().nodes().map(|(_, node)| node.addr.clone()).collect()
    }

    pub(crate) async fn status(&self) -> Status {
        let metrics = self.leader.raft.metrics().borrow_watched().clone();
        let voters: BTreeSet<u64> = metrics.membership_config.membership().voter_ids().collect();
        let masters = metrics.membership_config.membership().nodes();
        let masters = masters.map(|(id, node)| (*id, node.addr.clone(), voters.contains(id))).collect();
        let state = self.leader.state.read().expect("never poisoned");
        let (files, chunks, degraded) = state.counts();
        let stores = || state.all_stores().filter(|(id, _)| !state.is_declared_lost(*id));
        let up = stores().filter(|(_, s)| s.session().is_some()).count() as u64;
        Status {
            id: self.id,
            leader: self.leader.current_leader(),
            term: metrics.current_term,
            applied: metrics.last_applied.map_or(0, |id| id.index),
            last_log: metrics.last_log_index.unwrap_or(0),
            snapshot: metrics.snapshot.map_or(0, |id| id.index),
            masters,
            files,
            chunks,
            degraded,
            stores: (stores().count() as u64, up),
            digest: state.fixed_digest(),
            rules: (state.rules(), self.rules),
        }
    }
}
