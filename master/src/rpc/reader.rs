//! Reads the replicated state for the handlers of requests: linearizably, on another thread if that is slow,
//! or repeatedly until the masters or stores have caught up with a change. Nothing here proposes an entry.

use super::denied::{RpcResult, deny};
use crate::leader::Leader;
use crate::server::Master;
use common::limits::SESSION_MS;
use common::wire::client_master::MasterReply;
use common::{ChunkHandle, Code, Feature, Refusal};
use master_core::leader::Leadership;
use master_core::{Answer, Metadata, require};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often to check whether the masters or stores have caught up.
const RECHECK_INTERVAL: Duration = Duration::from_millis(10);

/// Why a request is refused that needs a later state machine version.
pub(super) const UNSUPPORTED: &str = "not all masters know it yet";

/// Reads the leader's state.
pub(super) struct StateReader {
    leader: Arc<Leader>,
}

impl StateReader {
    pub(super) fn new(master: &Master) -> StateReader {
        StateReader { leader: master.leader.clone() }
    }

    /// Reads the state, linearizably.
    pub(super) async fn query<T>(&self, read: impl FnOnce(&Metadata) -> Result<T, Refusal>) -> RpcResult<T> {
        self.leader.ensure_linearizable().await?;
        Ok(read(&self.leader.state())?)
    }

    /// Runs a slow query, such as a scan of all replica sets, on another thread with a copy-on-write clone of
    /// the state. The callback also gets the log's time.
    pub(super) async fn slow_query<T: Send + 'static>(
        &self,
        ask: impl FnOnce(&Metadata, u64) -> Answer<T> + Send + 'static,
    ) -> RpcResult<T> {
        self.leader.ensure_linearizable().await?;
        let now_ns = self.leader.log_time_ns();
        let state = self.leader.state().clone();
        Ok(common_net::off_thread(move || ask(&state, now_ns)).await??)
    }

    /// For how long removed replicas may still serve a chunk, as far as this leader knows.
    pub(super) fn lease_wait_ms(&self, handle: ChunkHandle) -> u64 {
        self.leader.decide(|leadership, state, now| leadership.leases.removal_wait_ms(now, state, handle))
    }

    /// Refuses a request that needs a later state machine version than the cluster's. Only the leader may
    /// refuse: a new master's state is still empty, and the client would take its refusal as final.
    pub(super) async fn require_version(&self, rules: u16) -> RpcResult<()> {
        if self.leader.state().rules() >= rules {
            return Ok(());
        }
        self.query(|state| require(state.rules() >= rules, Code::UnknownVersion, UNSUPPORTED)).await
    }

    /// Waits until a feature of the state machine is in effect. Upgraded masters agree on the latest one
    /// within a moment.
    pub(super) async fn wait_for_feature(&self, feature: Feature) -> Result<(), Refusal> {
        let began = Instant::now();
        while !self.leader.state().has(feature) {
            if began.elapsed() > Duration::from_millis(2 * SESSION_MS) {
                let why = "not all masters know it yet; `cairn admin status` names those that are waited for";
                return Err(Refusal::new(Code::UnknownVersion, why));
            }
            tokio::time::sleep(RECHECK_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits until `is_done` holds, a condition that the stores' heartbeats will fulfil.
    pub(super) async fn wait_for_stores(
        &self,
        why_not: &str,
        is_done: impl Fn(&Leadership, &Metadata) -> bool,
    ) -> RpcResult<()> {
        let began = Instant::now();
        loop {
            self.leader.ensure_linearizable().await?;
            if self.leader.decide(|leadership, state, _| is_done(leadership, state)) {
                return Ok(());
            }
            if began.elapsed() > Duration::from_millis(2 * SESSION_MS) {
                // The client repeats the request, and continues to wait.
                return deny(Code::Unavailable, why_not);
            }
            tokio::time::sleep(RECHECK_INTERVAL).await;
        }
    }

    /// Waits until every store knows of a snapshot, so that all later writes are ordered after it. A silent
    /// store loses its lease, and learns of the snapshot with its next lease.
    pub(super) async fn wait_until_stores_know(&self, snapshot: u64) -> RpcResult<()> {
        let is_known =
            |leadership: &Leadership, state: &Metadata| leadership.leases.all_know_snapshot(state, snapshot);
        self.wait_for_stores("not all stores know of the snapshot yet", is_known).await
    }

    /// Waits until all stores with a lease enforce the current access list. A store that does not answer
    /// loses its lease, and serves nobody until it has the list.
    pub(super) async fn wait_until_stores_know_access(&self) -> RpcResult {
        let version = self.leader.state().access().version();
        let began = Instant::now();
        loop {
            self.leader.ensure_linearizable().await?;
            let lacking = self
                .leader
                .decide(|leadership, state, _| leadership.leases.stores_lacking_access_list(state, version));
            if lacking.is_empty() {
                return Ok(MasterReply::Done);
            }

            if let Some((store, _)) = lacking.iter().find(|(_, is_earlier_build)| *is_earlier_build) {
                let why = format!(
                    "the masters have done it, but {store} goes on as before until its chunkserver is upgraded"
                );
                return deny(Code::UnknownVersion, why);
            }
            if began.elapsed() > Duration::from_millis(2 * SESSION_MS) {
                // The client repeats the request, and continues to wait.
                return deny(Code::Unavailable, format!("{} does not know it yet", lacking[0].0));
            }
            tokio::time::sleep(RECHECK_INTERVAL).await;
        }
    }
}
