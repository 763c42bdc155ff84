//! Requests of clients: names, layouts, and configurations of chunks.

use super::caches::CacheContext;
use super::delegations::returning_holder;
use super::denied::{RpcResult, deny};
use super::events::PendingEvent;
use super::{Rpc, admin};
use crate::server::LOG_RESERVED_BYTES;
use crate::server::callers::PeerConn;
use common::limits::SESSION_MS;
use common::wire::chunk_master::StoreReply;
use common::wire::client_master::{MasterChange, MasterReply, MasterRequest, Mutation, Remaining};
use common::{ChunkHandle, Code, Epoch, Feature, PeerIdentity, Refusal, RequestId};
use master_core::leader::{Leadership, PrimaryFailure, PrimaryReport, Reporter, WantedRange};
use master_core::{
    Answerer, ClientScope, Command, Decision, Description, Metadata, Reply, Requester, describe_mutation,
    largest_entries, paths_of_directories, require, survey_policies,
};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// How often to check whether all stores know of a snapshot or a fence.
const RECHECK_INTERVAL: Duration = Duration::from_millis(10);

/// Why a request is refused that needs a later state machine version.
pub(super) const UNSUPPORTED: &str = "not all masters know it yet";
/// A proposed change is carried out within this time, or never.
const PROPOSAL_SETTLED_AFTER: Duration = Duration::from_secs(4);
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

/// The fields of a `MasterRequest::Mutate`, with its audit event, if any.
pub(super) struct Change<'a> {
    pub request: RequestId,
    pub lowest: u64,
    pub mutation: Mutation,
    pub event: Option<&'a PendingEvent>,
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

impl Rpc {
    /// On a full disk, refuses changes that grow the state. Once only `LOG_RESERVED_BYTES` are left, refuses
    /// all changes, unless the log is about to get space. A retry of an applied change is let through.
    async fn refuse_if_disk_is_full(&self, request: RequestId, grows: bool) -> RpcResult<()> {
        // A follower does not refuse here, but names the leader later.
        let short_for = self.leader.leading_term().and_then(|_| self.master.disk_space.low_for());
        let Some(short_for) = short_for else { return Ok(()) };
        if !grows && self.master.disk_space.log_left() >= LOG_RESERVED_BYTES {
            return Ok(());
        }
        let must_wait = !grows && self.master.disk_space.budget().will_free_segment();
        require(!must_wait, Code::Unavailable, "the disk is full until a Raft snapshot is written")?;
        // An earlier attempt may still be applied, so a final refusal must wait until that is impossible.
        let is_settled = short_for.min(self.leader.led_for()) >= PROPOSAL_SETTLED_AFTER;
        require(is_settled, Code::Unavailable, "the disk is full; another master may lead")?;
        self.leader.ensure_linearizable().await?;
        let is_answered = self.leader.state().is_answered(request);
        Ok(require(is_answered, Code::MasterFull, format_args!("master {}", self.master.id))?)
    }

    /// Handles a client's request other than `Mutate`.
    pub(super) async fn serve_client(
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
                self.slow_query(move |s, _| s.answer(limits.as_ref(), request)).await
            }
            MasterRequest::Accounts { after, limit } => {
                let page =
                    move |state: &Metadata, now_ns| Ok(state.accounts(limits.as_ref(), after, limit, now_ns));
                self.slow_query(page).await.map(MasterReply::Accounts)
            }
            _ if answerer == Answerer::StateAfterRecall => self.look_up(caller, request).await,
            _ if answerer == Answerer::State => self.query(|s| s.answer(limits.as_ref(), request)).await,
            MasterRequest::SpaceExpected => {
                *self.leader.space_requested_at.lock() = Some(Instant::now());
                let took = *self.leader.reclaimable_space_seen.lock();
                let comes = took.is_some_and(|took| took.elapsed() < SPACE_REPORT_DELAY);
                let useless_ns = self.leader.trash_searched_ns.load(Ordering::Relaxed);
                let check = |state: &Metadata| {
                    require(comes || state.has_reclaimable_space_after(useless_ns), Code::DiskFull, "")
                };
                self.query(check).await.map(|()| MasterReply::Done)
            }
            MasterRequest::Time => {
                self.query(|state| {
                    require(state.has(Feature::Conditions), Code::UnknownVersion, UNSUPPORTED)
                })
                .await?;
                self.leader.clock.wait_for_comparison().await;
                Ok(MasterReply::Time(self.leader.wall_ns()))
            }
            MasterRequest::Health => self.health().await,
            MasterRequest::HealthReport => self.limited_health_report(limits.is_some()).await,
            MasterRequest::Figures { after_ms, limit } => {
                self.query(|state| {
                    let is_listed = |store| state.store(store).is_some();
                    let figures =
                        self.master.load_histories.older_than(after_ms, limit, Instant::now(), is_listed);
                    Ok(MasterReply::Figures(figures))
                })
                .await
            }
            MasterRequest::Events(query) => self.events(caller.identity, limits, query).await,
            MasterRequest::Minutes => {
                let wall_ns = self.leader.wall_ns();
                self.query(|state| Ok(MasterReply::Minutes(state.load_history().day_before(wall_ns)))).await
            }
            MasterRequest::Clients => self.clients().await,
            MasterRequest::Largest { path, limit } => {
                self.slow_query(move |state, _| {
                    largest_entries(state, &path, limit).map(MasterReply::Largest)
                })
                .await
            }
            MasterRequest::Survey(ref survey) => {
                if let Some(refusal) = self.recall_for(caller.asker, &request).await? {
                    return Ok(refusal);
                }
                let survey = survey.clone();
                let wall_ns = self.leader.wall_ns();
                self.slow_query(move |state, _| survey_policies(state, &survey, wall_ns, SURVEY_STEPS_MAX))
                    .await
                    .map(MasterReply::Survey)
            }
            MasterRequest::Paths { directories } => {
                self.slow_query(|state, _| Ok(MasterReply::Paths(paths_of_directories(state, directories))))
                    .await
            }
            MasterRequest::Scrubs => {
                self.query(|state| {
                    let has_lease = |id| state.stores().session_of(id).is_some();
                    Ok(MasterReply::Scrubs(self.master.load_histories.scrubs(Instant::now(), has_lease)))
                })
                .await
            }
            MasterRequest::Repairs => {
                let (repairs, count) = self.leader.repairs.lock().clone();
                let items = repairs.into_iter().map(|repair| repair.item).collect();
                self.query(|_| Ok(MasterReply::Repairs { items, count })).await
            }
            MasterRequest::Erasure { path } => self.erasure_report(&path).await,
            MasterRequest::Drains => self.slow_query(admin::drains).await,
            MasterRequest::Maintenance => self.maintenance().await,
            MasterRequest::Stops => self.stops().await,
            MasterRequest::Explain { handle } => self.explain_chunk(handle).await,
            MasterRequest::Condemn { handle, epoch, store } => Ok(for_client(
                self.replace_corrupt_replica(store, handle, epoch, false).await.unwrap_or_else(|reply| reply),
            )),
            MasterRequest::Remaining { store } => {
                self.remaining_without(store).await.map(MasterReply::Remaining)
            }
            // Clients of earlier versions know only this reply.
            MasterRequest::Loss { store } => {
                let Remaining { mut loss, unreadable, .. } = self.remaining_without(store).await?;
                loss.single += unreadable;
                Ok(MasterReply::Lost(loss))
            }
            MasterRequest::Recalls { holder } => self.recalls(holder).await,
            MasterRequest::DelegationRecalls { holder } => self.delegation_recalls(holder).await,
            MasterRequest::As { .. } | MasterRequest::Cached(_) => {
                deny(Code::Unexpected, "a request within a request")
            }
            MasterRequest::LockConflict { range, .. } if range.first > range.last => {
                deny(Code::BadArgument, "a range ends before it begins")
            }
            MasterRequest::LockConflict { holder, of, range, patient } => {
                self.wait_for_range(of, WantedRange { holder, range, is_blocking: patient }).await
            }
            MasterRequest::Backup { id, from } => self.backup(id, from).await,
            MasterRequest::Differences { query, id, after } => {
                self.differences(limits, query, id, after).await
            }
            MasterRequest::SnapshotsOf { directory } => {
                let cluster = self.master.cluster;
                let wall_ns = self.leader.wall_ns();
                let found = self
                    .query(|state| state.snapshots_of(limits.as_ref(), cluster, directory, wall_ns))
                    .await;
                Ok(MasterReply::SnapshotsOf(Box::new(found?)))
            }
            MasterRequest::Mirrors => {
                let wall_ns = self.leader.wall_ns();
                self.slow_query(move |state, _| {
                    Ok(MasterReply::Mirrors(state.mirrors(limits.as_ref(), wall_ns)))
                })
                .await
            }
            MasterRequest::Status => Ok(MasterReply::Status(self.master.status().await)),
            MasterRequest::AddMaster { id, addr } => {
                self.change_masters_for_old_client(MasterChange::Add { id, addr }).await
            }
            MasterRequest::RemoveMaster { id } => {
                self.change_masters_for_old_client(MasterChange::Remove { id }).await
            }
            MasterRequest::TransferLeader { id } => {
                self.change_masters_for_old_client(MasterChange::Lead { id }).await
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
            MasterRequest::ChangeMasters { change, force } => self.change_masters(change, force).await,
            _ => deny(Code::Unexpected, "this master has no code for the request"),
        }
    }

    /// Executes a mutation. A limited client's permissions are checked again when the log entry is applied,
    /// because a rename may precede it.
    pub(super) async fn mutate(&self, caller: Caller<'_>, change: Change<'_>) -> RpcResult {
        let Change { request, lowest, mutation, event } = change;
        let limits = caller.limits;
        let Description { validation_error: flaw, rules_min: rules, grows_state: grows, .. } =
            describe_mutation(&mutation);
        flaw.map_or(Ok(()), Err)?;
        self.require_version(rules).await?;
        self.check_forget_store(request, &mutation).await?;
        self.before_lock(&mutation).await?;
        self.refuse_if_disk_is_full(request, grows).await?;
        let lock = self.lock_change_of(&mutation);
        let holder = returning_holder(&mutation);
        let command = |mutation| {
            let change = match limits {
                None => Command::Mutate { request, lowest, mutation },
                Some(ClientScope { client, .. }) => Command::MutateFor { client, request, lowest, mutation },
            };
            match event {
                Some(event) => event.wrap(change),
                None => change,
            }
        };
        match self.propose_without_conflict(caller, request, mutation, command).await? {
            Reply::Client(MasterReply::Snapshots(taken)) => {
                self.wait_until_stores_know(taken.iter().map(|s| s.number).max().unwrap_or(0)).await?;
                Ok(MasterReply::Snapshots(taken))
            }
            Reply::Client(reply) => {
                self.after_lock(lock, &reply).await?;
                holder.into_iter().for_each(|holder| self.delegations.on_returned(holder));
                Ok(reply)
            }
            Reply::Store(_) => unreachable!("a mutation has a client's answer"),
        }
    }

    /// Refuses a request that needs a later state machine version than the cluster's. Only the leader may
    /// refuse: a new master's state is still empty, and the client would take its refusal as final.
    pub(super) async fn require_version(&self, rules: u16) -> RpcResult<()> {
        if self.leader.state().rules() >= rules {
            return Ok(());
        }
        self.query(|state| require(state.rules() >= rules, Code::UnknownVersion, UNSUPPORTED)).await
    }

    /// Refuses to forget a store that is still needed. A retry of an applied request is let through.
    async fn check_forget_store(&self, request: RequestId, mutation: &Mutation) -> RpcResult<()> {
        let Mutation::Forget { store } = mutation else { return Ok(()) };
        let check = |state: &Metadata| {
            require(state.has(Feature::StoreDetails), Code::UnknownVersion, UNSUPPORTED)?;
            if state.is_answered(request) { Ok(()) } else { state.may_forget_store(*store) }
        };
        self.query(check).await
    }

    /// Reads the state, linearizably.
    pub(super) async fn query<T>(&self, read: impl FnOnce(&Metadata) -> Result<T, Refusal>) -> RpcResult<T> {
        self.leader.ensure_linearizable().await?;
        Ok(read(&self.leader.state())?)
    }

    /// Waits until every store knows of a snapshot, so that all later writes are ordered after it. A silent
    /// store loses its lease, and learns of the snapshot with its next lease.
    pub(super) async fn wait_until_stores_know(&self, snapshot: u64) -> RpcResult<()> {
        let is_known =
            |leadership: &Leadership, state: &Metadata| leadership.leases.all_know_snapshot(state, snapshot);
        self.wait_for_stores("not all stores know of the snapshot yet", is_known).await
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

    /// Carries out the leader's decision about a primary that a client cannot reach.
    pub(super) async fn on_primary_report(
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
