//! Dispatches the requests of clients. `on_client_request` unwraps, authorizes and audits each one, and
//! passes it to its handler. Requests that are a single query or decision of the leader are answered here.

use super::caches::{self, CacheContext};
use super::capabilities::with_capabilities;
use super::denied::{Denied, RpcResult, deny, refusal};
use super::mutations::Change;
use super::reader::UNSUPPORTED;
use super::slow::RequestTimes;
use super::{Rpc, admin};
use crate::certificates::enable;
use crate::server::callers::PeerConn;
use common::wire::chunk_master::StoreReply;
use common::wire::client_master::{MasterChange, MasterReply, MasterRequest, Remaining};
use common::{ChunkHandle, Code, Epoch, Feature, PeerIdentity, Principal};
use master_core::leader::{PrimaryFailure, PrimaryReport, Reporter, WantedRange};
use master_core::{
    Answerer, ClientScope, Decision, Description, Metadata, Need, Reply, Requester, describe,
    largest_entries, paths_of_directories, require, survey_policies,
};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Space that stores have freed is counted after this time at the latest.
const SPACE_REPORT_DELAY: Duration = Duration::from_secs(2);
/// The inodes, links and chunks that one page of a survey examines.
const SURVEY_STEPS_MAX: usize = 65_536;

/// The authorized sender of a client request.
pub(super) struct Caller<'a> {
    pub identity: &'a PeerIdentity,
    /// Set if the client is limited to a directory.
    pub limits: Option<ClientScope>,
    /// Identifies the directory delegations that are the client's own, which a lookup need not recall.
    pub asker: Requester,
    /// Set for a mount that caches names.
    pub cache: Option<&'a mut CacheContext>,
}

/// The result of a change of a chunk's replicas, as a reply to a client.
fn for_client(reply: StoreReply) -> MasterReply {
    match reply {
        StoreReply::Config(config) => MasterReply::Config(config),
        StoreReply::Coded(config) => MasterReply::Config(config.for_clients()),
        StoreReply::Refused { refusal, leader } => {
            MasterReply::Refused { code: refusal.code, about: refusal.about, leader }
        }
        other => unreachable!("it is answered with a configuration, not {other:?}"),
    }
}

/// Whether the caller is the master `id`.
fn is_master(caller: &PeerIdentity, id: u64) -> bool {
    matches!(caller, PeerIdentity::Member { who: Principal::Master(own), .. } if *own == id)
}

impl Rpc {
    /// Authorizes a client's request and dispatches it.
    pub(super) async fn on_client_request(
        &self,
        connected: &PeerConn,
        request: MasterRequest,
        steps: &mut RequestTimes,
    ) -> MasterReply {
        let caller = connected.peer.identity;
        if let Some(reply) = enable::answer(&self.master, &self.rollout, &caller, &request).await {
            return reply;
        }

        let mut cache = None;
        let (asker, request) = match request {
            MasterRequest::Cached(request) => match caches::inner_request(&request) {
                Ok(inner) => {
                    cache = Some(CacheContext::new(&request));
                    (request.holder.map_or(Requester::Other, Requester::Holder), inner)
                }
                Err(code) => return MasterReply::refused(code, "a request within a request"),
            },
            MasterRequest::As { holder, request } => match common::wire::decode::<MasterRequest>(&request) {
                Ok(request) if request.is_about_names() => (Requester::Holder(holder), request),
                Ok(_) => return MasterReply::refused(Code::Unexpected, "a request that is not about names"),
                Err(code) => return MasterReply::refused(code, "a request within a request"),
            },
            request => (Requester::Other, request),
        };

        let Description { needed_right: need, answerer, rules_min: rules, is_event, .. } = describe(&request);
        let authorized = self.authorizer.authorize(&caller, need).await;
        let judged = authorized.and_then(|limits| {
            limits.iter().try_for_each(|limits| self.authorizer.check_limits(limits, &request))?;
            Ok(limits)
        });
        let limits = match judged {
            Ok(limits) => limits,
            Err(denied) => {
                if let Denied::Refused(why) = &denied {
                    self.auditor.on_refusal(connected, Some(&request), why);
                }
                return denied.into();
            }
        };
        if let Err(refused) = self.authorizer.refuse_excess_client_ids(&caller, &request) {
            return refusal(refused);
        }
        steps.permitted();

        // `mutate` checks the version itself, after validating the mutation.
        if answerer != Answerer::Log
            && let Err(denied) = self.reader.require_version(rules).await
        {
            return denied.into();
        }
        let event = if is_event {
            Box::pin(self.auditor.begin_event(connected, &request)).await.map(Box::new)
        } else {
            None
        };

        // Only these replies are authorized against the state that they were read from. A retried mutation
        // gets a stored reply, and `PrimarySilent` may wait for a new primary: by then the chunk may be
        // outside the client's directory.
        let is_authorized_with_reply = matches!(answerer, Answerer::StateAfterRecall | Answerer::State);
        let client = Caller { identity: &caller, limits, asker, cache: cache.as_mut() };
        let reply = match request {
            MasterRequest::Access(request) => self.access.on_access_request(&caller, request).await,
            MasterRequest::Caps(request) => Box::pin(self.caps.on_cap_request(&caller, request)).await,
            MasterRequest::ChangeMasters { change: MasterChange::Add { id, addr }, .. }
                if is_master(&caller, id) =>
            {
                self.group.add_joined_master(id, addr).await
            }
            MasterRequest::Stop { who, wish } => Box::pin(self.stops.stop(connected, who, wish)).await,
            MasterRequest::Cache(request) => self.caches.on_cache_request(limits.as_ref(), request).await,
            MasterRequest::PrimarySilent { handle, epoch } => {
                let may_write = self.authorizer.authorize(&caller, Need::Write).await.is_ok();
                let failure = PrimaryFailure::Silent { may_write };
                Box::pin(self.on_primary_report(connected, handle, epoch, failure)).await
            }
            MasterRequest::PrimaryUnreachable { handle, epoch, to } => {
                let may_write = self.authorizer.authorize(&caller, Need::Write).await.is_ok();
                let failure = PrimaryFailure::Unreachable { to, may_write };
                Box::pin(self.on_primary_report(connected, handle, epoch, failure)).await
            }
            MasterRequest::Activity(activity) => {
                // The empty query redirects the client to the leader, which collects the activity reports.
                let done = self.reader.query(|_| Ok(MasterReply::Done)).await;
                done.inspect(|_| connected.on_activity(activity, Instant::now()))
            }
            MasterRequest::Mutate { request, lowest, mutation } => {
                let change = Change { request, lowest, mutation, event: event.as_deref() };
                self.mutations.mutate(client, change).await
            }
            request => self.serve_client(client, request, answerer).await,
        };
        let reply = reply.unwrap_or_else(MasterReply::from);

        if let Some(event) = event {
            Box::pin(self.auditor.end_event(connected, *event, &reply)).await;
        }
        let reply = match limits {
            Some(limits) => with_capabilities(&self.leader.state(), &limits, is_authorized_with_reply, reply),
            None => reply,
        };
        match cache {
            Some(cache) => cache.wrap(reply),
            None => reply,
        }
    }

    /// Handles a client's request other than `Mutate`.
    async fn serve_client(
        &self,
        caller: Caller<'_>,
        request: MasterRequest,
        answerer: Answerer,
    ) -> RpcResult {
        let limits = caller.limits;
        match request {
            MasterRequest::Quotas { .. }
            | MasterRequest::Schedules { .. }
            | MasterRequest::RoomToRollBack { .. } => {
                self.reader.slow_query(move |s, _| s.answer(limits.as_ref(), request)).await
            }
            MasterRequest::Accounts { after, limit } => {
                let page = move |state: &Metadata, now_ns| {
                    Ok(state.trees().accounts(limits.as_ref(), after, limit, now_ns))
                };
                self.reader.slow_query(page).await.map(MasterReply::Accounts)
            }
            _ if answerer == Answerer::StateAfterRecall => self.names.look_up(caller, request).await,
            _ if answerer == Answerer::State => {
                self.reader.query(|s| s.answer(limits.as_ref(), request)).await
            }
            MasterRequest::SpaceExpected => {
                *self.leader.space_requested_at.lock() = Some(Instant::now());
                let took = *self.leader.reclaimable_space_seen.lock();
                let comes = took.is_some_and(|took| took.elapsed() < SPACE_REPORT_DELAY);
                let useless_ns = self.leader.trash_searched_ns.load(Ordering::Relaxed);
                let check = |state: &Metadata| {
                    require(
                        comes || state.contents().has_reclaimable_space_after(useless_ns),
                        Code::DiskFull,
                        "",
                    )
                };
                self.reader.query(check).await.map(|()| MasterReply::Done)
            }
            MasterRequest::Time => {
                self.reader
                    .query(|state| require(state.has(Feature::Conditions), Code::UnknownVersion, UNSUPPORTED))
                    .await?;
                self.leader.clock.wait_for_comparison().await;
                Ok(MasterReply::Time(self.leader.wall_ns()))
            }
            MasterRequest::Health => self.reports.health().await,
            MasterRequest::HealthReport => {
                Ok(MasterReply::HealthReport(self.reports.incidents(limits.is_some()).await?.health))
            }
            MasterRequest::Incidents => {
                self.reports.incidents(limits.is_some()).await.map(MasterReply::Incidents)
            }
            MasterRequest::WhatIf(absence) => self.reports.what_if(absence).await,
            MasterRequest::Figures { after_ms, limit } => {
                self.reader
                    .query(|state| {
                        let is_listed = |store| state.storage().store(store).is_some();
                        let figures =
                            self.master.load_histories.older_than(after_ms, limit, Instant::now(), is_listed);
                        Ok(MasterReply::Figures(figures))
                    })
                    .await
            }
            MasterRequest::Events(query) => self.auditor.events(caller.identity, limits, query).await,
            MasterRequest::Minutes => {
                let wall_ns = self.leader.wall_ns();
                self.reader
                    .query(|state| {
                        Ok(MasterReply::Minutes(state.journal().load_history().day_before(wall_ns)))
                    })
                    .await
            }
            MasterRequest::Trends => self.reports.trends().await,
            MasterRequest::FiguresOf { server } => self.reports.figures_of(server).await,
            MasterRequest::Clients => self.reports.clients().await,
            MasterRequest::Largest { path, limit } => {
                self.reader
                    .slow_query(move |state, _| {
                        largest_entries(state.trees(), &path, limit).map(MasterReply::Largest)
                    })
                    .await
            }
            MasterRequest::Survey(ref survey) => {
                if let Some(refusal) = self.names.recall_for(caller.asker, &request).await? {
                    return Ok(refusal);
                }
                let survey = survey.clone();
                let wall_ns = self.leader.wall_ns();
                self.reader
                    .slow_query(move |state, _| {
                        survey_policies(state.contents(), &survey, wall_ns, SURVEY_STEPS_MAX)
                    })
                    .await
                    .map(MasterReply::Survey)
            }
            MasterRequest::Paths { directories } => {
                self.reader
                    .slow_query(|state, _| {
                        Ok(MasterReply::Paths(paths_of_directories(state.trees(), directories)))
                    })
                    .await
            }
            MasterRequest::Scrubs => {
                self.reader
                    .query(|state| {
                        let has_lease = |id| state.storage().stores().session_of(id).is_some();
                        Ok(MasterReply::Scrubs(self.master.load_histories.scrubs(Instant::now(), has_lease)))
                    })
                    .await
            }
            MasterRequest::Repairs => {
                let (repairs, count) = self.leader.repairs.lock().clone();
                let items = repairs.into_iter().map(|repair| repair.item).collect();
                self.reader.query(|_| Ok(MasterReply::Repairs { items, count })).await
            }
            MasterRequest::Erasure { path } => self.reports.erasure_report(&path).await,
            MasterRequest::StoreDrains => self.reader.slow_query(admin::store_drains).await,
            MasterRequest::Drains => self.reader.slow_query(admin::drains).await,
            MasterRequest::Maintenance => self.stops.maintenance().await,
            MasterRequest::Stops => self.stops.stops().await,
            MasterRequest::Explain { handle } => self.reports.explain_chunk(handle).await,
            MasterRequest::Condemn { handle, epoch, store } => Ok(for_client(
                self.stores
                    .replace_corrupt_replica(store, handle, epoch, false)
                    .await
                    .unwrap_or_else(|reply| reply),
            )),
            MasterRequest::Remaining { store } => {
                self.reports.remaining_without(store).await.map(MasterReply::Remaining)
            }
            // Clients of earlier versions know only this reply.
            MasterRequest::Loss { store } => {
                let Remaining { mut loss, unreadable, .. } = self.reports.remaining_without(store).await?;
                loss.single += unreadable;
                Ok(MasterReply::Lost(loss))
            }
            MasterRequest::Recalls { holder } => self.locks.recalls(holder).await,
            MasterRequest::DelegationRecalls { holder } => self.names.delegation_recalls(holder).await,
            MasterRequest::As { .. } | MasterRequest::Cached(_) => {
                deny(Code::Unexpected, "a request within a request")
            }
            MasterRequest::LockConflict { range, .. } if range.first > range.last => {
                deny(Code::BadArgument, "a range ends before it begins")
            }
            MasterRequest::LockConflict { holder, of, range, patient } => {
                self.locks.wait_for_range(of, WantedRange { holder, range, is_blocking: patient }).await
            }
            MasterRequest::Backup { id, from } => self.backups.backup(id, from).await,
            MasterRequest::BackupStatus => self.backups.status().await,
            MasterRequest::Differences { query, id, after } => {
                self.differences.differences(limits, query, id, after).await
            }
            MasterRequest::SnapshotsOf { directory } => {
                let cluster = self.master.cluster;
                let wall_ns = self.leader.wall_ns();
                let found = self
                    .reader
                    .query(|state| state.trees().snapshots_of(limits.as_ref(), cluster, directory, wall_ns))
                    .await;
                Ok(MasterReply::SnapshotsOf(Box::new(found?)))
            }
            MasterRequest::Mirrors => {
                let wall_ns = self.leader.wall_ns();
                self.reader
                    .slow_query(move |state, _| {
                        Ok(MasterReply::Mirrors(state.trees().mirrors(limits.as_ref(), wall_ns)))
                    })
                    .await
            }
            MasterRequest::Status => Ok(MasterReply::Status(self.master.status().await)),
            MasterRequest::AddMaster { id, addr } => {
                self.group.change_masters_for_old_client(MasterChange::Add { id, addr }).await
            }
            MasterRequest::RemoveMaster { id } => {
                self.group.change_masters_for_old_client(MasterChange::Remove { id }).await
            }
            MasterRequest::TransferLeader { id } => {
                self.group.change_masters_for_old_client(MasterChange::Lead { id }).await
            }
            MasterRequest::Identify => Ok(MasterReply::Identity(self.master.identity())),
            MasterRequest::Vitals => Ok(MasterReply::Vitals(self.leader.vitals(limits.is_some()))),
            MasterRequest::Version => Ok(MasterReply::Version(common::version().into())),
            MasterRequest::SlowRequests => Ok(MasterReply::SlowRequests(self.slow.list())),
            MasterRequest::HasSpace => {
                if self.master.disk_space.is_low() {
                    deny(Code::MasterFull, format!("master {}", self.master.id))
                } else {
                    Ok(MasterReply::Done)
                }
            }
            MasterRequest::ChangeMasters { change, force } => self.group.change_masters(change, force).await,
            _ => deny(Code::Unexpected, "this master has no code for the request"),
        }
    }

    /// Carries out the leader's decision about a primary that a client cannot reach.
    async fn on_primary_report(
        &self,
        caller: &PeerConn,
        handle: ChunkHandle,
        epoch: Epoch,
        failure: PrimaryFailure,
    ) -> RpcResult {
        let principal = match caller.peer.identity {
            PeerIdentity::Member { who, .. } => Some(who),
            PeerIdentity::Open | PeerIdentity::Stranger => None,
        };
        let report =
            PrimaryReport { reporter: Reporter { principal, host: caller.host() }, handle, epoch, failure };

        let term = self.leader.begin_term_if_new();
        self.leader.ensure_linearizable().await?;
        let decided =
            self.leader.decide(|leadership, state, now| leadership.on_primary_report(now, state, &report));
        let command = match decided? {
            Decision::Propose(command) => command,
            Decision::Answer(reply) => return Ok(for_client(reply)),
            Decision::NeedsLeader => unreachable!("this leader has just decided it"),
        };
        tracing::debug!(?report, ?command, "replacing a primary that a client cannot reach");
        match self.leader.propose(command, term).await? {
            Reply::Store(reply) => Ok(for_client(reply)),
            other => unreachable!("a reconfiguration has a store's reply, not {other:?}"),
        }
    }
}
