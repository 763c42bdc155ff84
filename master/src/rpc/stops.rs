//! Planned stops of servers: asks `Outlook` for its verdict, and writes the maintenance to the log.

use super::denied::{RpcResult, deny};
use super::events::Auditor;
use super::members::GroupChanges;
use crate::leader::Leader;
use crate::server::Master;
use crate::server::callers::PeerConn;
use common::limits::MAINTENANCE_MS_MAX;
use common::wire::client_master::{MaintenanceItem, MasterReply, MasterRequest, Mutation};
use common::wire::health::stops::{StopAction, StopCost, StopVerdict};
use common::{ClientId, Code, Feature, PeerIdentity, Principal, Refusal, RequestId};
use master_core::leader::Outlook;
use master_core::members::{Member, Members};
use master_core::{Answer, Command, Reply};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Mutex;

/// How long an idle client id is reused. The masters forget such an id after an hour.
const CLIENT_ID_TTL: Duration = Duration::from_secs(600);

/// Serializes stop requests, so that each verdict accounts for all earlier stops. Holds the id and time of
/// the last announcement: reusing its client id keeps a server from filling the masters' table of clients.
#[derive(Default)]
struct StopAnnouncer(Mutex<Option<(RequestId, Instant)>>);

/// Judges and announces planned stops, one at a time.
pub(super) struct PlannedStops {
    master: Arc<Master>,
    leader: Arc<Leader>,
    auditor: Arc<Auditor>,
    group: Arc<GroupChanges>,
    announcer: StopAnnouncer,
}

impl PlannedStops {
    pub(super) fn new(master: &Arc<Master>, auditor: Arc<Auditor>, group: Arc<GroupChanges>) -> PlannedStops {
        PlannedStops {
            master: master.clone(),
            leader: master.leader.clone(),
            auditor,
            group,
            announcer: StopAnnouncer::default(),
        }
    }

    /// Runs a query about stops on another thread, since it examines all sets of stores.
    async fn query_stops<T: Send + 'static>(
        &self,
        involves_masters: bool,
        ask: impl FnOnce(&Outlook, &Members) -> Answer<T> + Send + 'static,
    ) -> RpcResult<T> {
        // Wait for silent stores first, or a master could fail unseen during that wait.
        self.master.live_stores().await?;
        let awaited = if involves_masters { self.group.awaited_masters() } else { vec![] };
        let have_answered =
            |now: &Members| awaited.iter().all(|id| now.get(*id).is_ok_and(Member::has_caught_up));
        let masters = self.group.members_when(have_answered).await?;
        let (state, live) = self.master.live_stores().await?;
        let view = self.leader.observations.view(&self.leader, &state, &live, masters.all.clone());
        let answer =
            common_net::task::spawn_blocking(move || ask(&Outlook::new(&state, &view), &masters)).await;
        Ok(answer.map_err(|error| Refusal::new(Code::Unavailable, error))??)
    }

    pub(super) async fn stops(&self) -> RpcResult {
        self.query_stops(true, |outlook, masters| outlook.promised_stops(masters))
            .await
            .map(MasterReply::Stops)
    }

    /// Like `stops`, for clients that know only the maintenance of chunkservers.
    pub(super) async fn maintenance(&self) -> RpcResult {
        let item =
            |StopVerdict { who, maintenance_ms: left_ms, chunks, chunks_at_risk: at_risk, .. }| match who {
                Principal::Server(server) => Some(MaintenanceItem { server, left_ms, chunks, at_risk }),
                Principal::Master(_) | Principal::Client(_) => None,
            };
        let all = self.query_stops(false, |outlook, masters| outlook.promised_stops(masters)).await?;
        Ok(MasterReply::Maintained(all.into_iter().filter_map(item).collect()))
    }

    pub(super) async fn stop(
        &self,
        caller: &PeerConn,
        named: Option<Principal>,
        wish: StopAction,
    ) -> RpcResult {
        let who = match (named, caller.peer.identity, wish) {
            (Some(who), ..) => who,
            (None, _, StopAction::Begin { accepts: StopCost::Avoidable, .. }) => {
                return deny(Code::NoRight, "only an administrator can force a maintenance");
            }
            (
                None,
                PeerIdentity::Member { who: who @ (Principal::Master(_) | Principal::Server(_)), .. },
                _,
            ) => who,
            (None, ..) => {
                return deny(Code::BadArgument, "the caller is no server with a certificate: name one");
            }
        };

        let is_master = matches!(who, Principal::Master(_));
        let _no_removal = if is_master { Some(self.group.departures.lock().await) } else { None };
        let mut last = self.announcer.0.lock().await;
        self.leader.ensure_linearizable().await?;
        // Another leader could allow a stop between the verdict and the entry, so both must be of one term.
        let term = self.leader.begin_term_if_new().ok_or(Refusal::from(Code::NotLeader))?;
        let verdict =
            self.query_stops(is_master, move |outlook, masters| outlook.stop_verdict(masters, who)).await?;
        // A server that sends the request itself is running, whatever the state says. Maintenance of a server
        // that is already down costs nothing: it only defers repairs.
        let is_stopped = named.is_some() && !is_master && !verdict.is_up;
        let verdict = if is_stopped { StopVerdict { cost: StopCost::Nothing, ..verdict } } else { verdict };

        let ms = match wish {
            StopAction::Begin { ms, .. } if ms > MAINTENANCE_MS_MAX => {
                return deny(Code::BadArgument, "maintenance takes at most a week");
            }
            // A stopping server must not shorten a maintenance that an administrator has announced. Its
            // return ends that maintenance too.
            StopAction::Begin { ms, .. } if named.is_none() && verdict.maintenance_ms >= ms => None,
            StopAction::Begin { ms, accepts } => verdict.allows(accepts).then_some(ms),
            StopAction::End => (verdict.maintenance_ms > 0).then_some(0),
            StopAction::Check => None,
        };
        // Until all masters support it, a master's maintenance is not logged, and only the verdict is
        // returned.
        let Some(ms) = ms.filter(|_| !is_master || self.leader.state().has(Feature::MasterMaintenance))
        else {
            return Ok(MasterReply::Stops(vec![verdict]));
        };

        let request = match last.take().filter(|(_, at)| at.elapsed() < CLIENT_ID_TTL) {
            Some((last, _)) => RequestId { seq: last.seq + 1, ..last },
            None => RequestId { client: ClientId(rand::random()), seq: 1 },
        };
        let mutation = match who {
            Principal::Master(id) => Mutation::MaintainMaster { id, ms },
            Principal::Server(server) => Mutation::Maintain { server, ms },
            Principal::Client(_) => unreachable!("a client gets no verdict"),
        };
        let lowest = request.seq;

        // A server's own announcements are not recorded as events, or they could flood the event list.
        let event = match named {
            Some(_) => {
                self.auditor
                    .begin_event(
                        caller,
                        &MasterRequest::Mutate { request, lowest, mutation: mutation.clone() },
                    )
                    .await
            }
            None => None,
        };

        let change = Command::Mutate { request, lowest, mutation };
        let command = if let Some(event) = &event { event.wrap(change) } else { change };
        let Reply::Client(reply) = self.leader.propose(command, Some(term)).await? else {
            unreachable!("a mutation has a client's answer")
        };
        if let Some(event) = event {
            self.auditor.end_event(caller, event, &reply).await;
        }

        if reply != MasterReply::Done {
            return Ok(reply);
        }
        *last = Some((request, Instant::now()));
        tracing::info!(%who, ms, "announced a maintenance, or with 0 ms its end");
        Ok(MasterReply::Stops(vec![StopVerdict { maintenance_ms: ms, ..verdict }]))
    }
}
