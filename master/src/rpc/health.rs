//! Reports on the health of the cluster: the state knows which stores have the replicas of a chunk, and the
//! leader which stores are live.

use super::Rpc;
use crate::leader::NotServing;
use common::wire::client_master::{Health, MasterReply};
use common::wire::health::HealthReport;
use common::{Code, StoreId};
use master_core::Metadata;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// A store counts as live if it has a lease and was heard of within this time, so it has missed three
/// heartbeats at most.
const HEARD_WITHIN: Duration = Duration::from_millis(900);

impl Rpc {
    /// The state, and the stores that are live. A new leader first listens for as long as a live store may be
    /// silent, because it does not know which stores the last leader has heard of.
    async fn live_stores(&self) -> Result<(Metadata, BTreeSet<StoreId>), NotServing> {
        let mut wait = Some(Duration::ZERO);
        while let Some(rest) = wait {
            tokio::time::sleep(rest).await;
            self.leader.ensure_linearizable().await?;
            wait = HEARD_WITHIN.checked_sub(self.leader.led_for()).filter(|rest| !rest.is_zero());
        }
        let state = self.leader.state.read().expect("never poisoned").clone();
        let is_heard = |id, session| self.leader.silent_for(id, session) <= HEARD_WITHIN;
        let in_session = state.all_stores().filter_map(|(id, store)| Some((id, store.session()?)));
        let live = in_session.filter(|(id, session)| is_heard(*id, *session)).map(|(id, _)| id).collect();
        Ok((state, live))
    }

    /// Counts chunks by their live replicas.
    pub(super) async fn health(&self) -> MasterReply {
        let (state, live) = match self.live_stores().await {
            Ok(found) => found,
            Err(e) => return super::client::not_serving(e),
        };
        let expected = state.all_stores().map(|(id, _)| id).filter(|id| !state.is_declared_lost(*id));
        MasterReply::Health(Health {
            replicas: state.replica_counts(|id| live.contains(&id)),
            lost: state.health().lost_chunks(),
            down: expected.filter(|id| !live.contains(id)).collect(),
            crowded: state.chunks_sharing_a_rack(),
        })
    }

    /// The problems of the cluster. Finding the paths of affected files searches whole directories, so
    /// another thread makes the report.
    ///
    /// # Errors
    /// This master is not the leader, or no majority follows it.
    pub(crate) async fn health_report(&self) -> Result<HealthReport, NotServing> {
        let (state, live) = self.live_stores().await?;
        let scrubs = self.histories.scrubs(Instant::now(), |id| live.contains(&id));
        let scrubs = scrubs.iter().map(|scrub| (scrub.store, (scrub.scrubbed_ms, scrub.period_ms))).collect();
        let mut view = self.leader.observations.view(&self.leader, &state, &live, scrubs);
        for (id, master) in view.masters.iter_mut().filter(|(_, master)| master.silent_ms.is_some()) {
            master.refusal = self.peers.problem_of(*id);
        }
        let report = tokio::task::spawn_blocking(move || state.health().report(&view)).await;
        report.map_err(|_| NotServing { code: Code::Unavailable, leader: None })
    }

    /// The same for a client. One that is limited to a directory does not learn the names of files elsewhere.
    pub(super) async fn limited_health_report(&self, is_limited: bool) -> MasterReply {
        match self.health_report().await {
            Ok(mut report) => {
                if is_limited {
                    report.problems.iter_mut().for_each(|problem| problem.items.clear());
                }
                MasterReply::HealthReport(report)
            }
            Err(e) => super::client::not_serving(e),
        }
    }
}
