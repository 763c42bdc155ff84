//! Requests of clients: names, layouts, and configurations of chunks.

use super::caches::ForCache;
use super::delegations::returns_directories;
use super::{Rpc, admin};
use crate::leader::{NotServing, wall_ns};
use common::limits::SESSION_MS;
use common::wire::chunk_master::{DETAILS_RULES, StoreReply};
use common::wire::client_master::{
    CONDITION_RULES, MasterChange, MasterReply, MasterRequest, Mutation, Remaining, SnapshotInfo,
};
use common::{ChunkHandle, Code, Epoch, PeerIdentity, Refusal, RequestId};
use master_core::leader::WantedRange;
use master_core::{
    Answerer, Asker, Command, Decision, Description, Limits, Metadata, Reply, describe_mutation,
};
use std::time::{Duration, Instant};

/// How often to check whether all stores know of a snapshot.
const LOOK_AGAIN: Duration = Duration::from_millis(10);

pub(super) fn not_serving(not_here: NotServing) -> MasterReply {
    MasterReply::Refused { code: not_here.code, about: String::new(), leader: not_here.leader }
}

/// Space in a full log that is not for clients, in bytes.
const LOG_KEPT_BYTES: u64 = 2 * 1024 * 1024;
/// A proposed change is carried out within this time, or never.
const SETTLED: Duration = Duration::from_secs(4);
/// Space that stores have freed is counted after this time at the latest.
const ROOM_TOLD: Duration = Duration::from_secs(2);

/// The result of a change of a chunk's replicas, as a reply to a client.
fn for_client(reply: StoreReply) -> MasterReply {
    match reply {
        StoreReply::Config(config) => MasterReply::Config(config),
        StoreReply::Refused { refusal, leader } => {
            MasterReply::Refused { code: refusal.code, about: refusal.about, leader }
        }
        other => unreachable!("it is answered with a configuration, not {other:?}"),
    }
}

pub(super) fn refusal(refusal: Refusal) -> MasterReply {
    MasterReply::Refused { code: refusal.code, about: refusal.about, leader: None }
}

impl Rpc {
    /// With a full disk, only changes that do not make the state larger are carried out, as long as the log
    /// has space for them. Others are refused, unless they were carried out before. The last part of the log
    /// is for the cluster itself: leases, and replicas of chunks.
    async fn refuse_if_disk_is_full(&self, request: RequestId, grows: bool) -> Option<MasterReply> {
        // A follower does not refuse here, but names the leader later.
        self.leader.leading_term()?;
        let short_for = self.master.disk_space.short_for()?;
        if !grows && self.master.disk_space.log_left() >= LOG_KEPT_BYTES {
            return None;
        }
        // An earlier attempt of this client may still be carried out. Then it must not hear that the change
        // was refused.
        if short_for.min(self.leader.led_for()) < SETTLED {
            return Some(MasterReply::refused(
                Code::Unavailable,
                "the disk is full; another master may lead",
            ));
        }
        if let Err(elsewhere) = self.leader.ensure_linearizable().await {
            return Some(not_serving(elsewhere));
        }
        let is_answered = self.leader.state().is_answered(request);
        (!is_answered).then(|| MasterReply::refused(Code::MasterFull, format!("master {}", self.master.id)))
    }

    /// Answers a client. `by` is set if it is limited to a directory, `asker` tells which delegations are its own, and `cache`
    /// is set for a mount that caches names.
    pub(super) async fn client(
        &self,
        caller: &PeerIdentity,
        by: Option<Limits>,
        (asker, cache): (Asker, Option<&mut ForCache>),
        (request, answerer): (MasterRequest, Answerer),
    ) -> MasterReply {
        match request {
            MasterRequest::Mutate { request, lowest, mutation } => {
                self.mutate(caller, (by, cache), request, lowest, mutation).await
            }
            MasterRequest::Quotas { .. } => {
                self.query_clone(move |s, _| s.answer(by.as_ref(), request)).await
            }
            _ if answerer == Answerer::Names => self.look_up(caller, by, (asker, cache), request).await,
            _ if answerer == Answerer::State => self.query(|s| s.answer(by.as_ref(), request)).await,
            MasterRequest::SpaceExpected => {
                *self.leader.space_requested.lock().expect("never poisoned") = Some(Instant::now());
                let took = *self.leader.reclaimable_space_seen.lock().expect("never poisoned");
                let comes = took.is_some_and(|took| took.elapsed() < ROOM_TOLD);
                self.query(|s| match comes || s.has_reclaimable_space() {
                    true => Ok(MasterReply::Done),
                    false => Err(Code::DiskFull.into()),
                })
                .await
            }
            MasterRequest::Time => {
                self.query(|state| match state.rules() >= CONDITION_RULES {
                    true => Ok(MasterReply::Time(wall_ns())),
                    false => Err(Refusal::new(Code::UnknownVersion, "not all masters know it yet")),
                })
                .await
            }
            MasterRequest::Health => self.health().await,
            MasterRequest::HealthReport => self.limited_health_report(by.is_some()).await,
            MasterRequest::Figures { after_ms, limit } => {
                self.query(|state| {
                    let is_listed = |store| state.store(store).is_some();
                    let figures = self.master.histories.after(after_ms, limit, Instant::now(), is_listed);
                    Ok(MasterReply::Figures(figures))
                })
                .await
            }
            MasterRequest::Scrubs => {
                self.query(|state| {
                    let has_lease = |id| state.stores().session_of(id).is_some();
                    Ok(MasterReply::Scrubs(self.master.histories.scrubs(Instant::now(), has_lease)))
                })
                .await
            }
            MasterRequest::PrimarySilent { handle, epoch } => self.primary_silent(handle, epoch).await,
            MasterRequest::Repairs => {
                let (items, count) = self.leader.repairs.lock().expect("never poisoned").clone();
                self.query(|_| Ok(MasterReply::Repairs { items, count })).await
            }
            MasterRequest::Drains => self.query_clone(admin::drains).await,
            MasterRequest::Maintenance => self.query_clone(admin::maintenance).await,
            MasterRequest::Explain { handle } => self.explain(handle).await,
            MasterRequest::Condemn { handle, epoch, store } => {
                for_client(self.condemn((store, handle), epoch, false).await.unwrap_or_else(|reply| reply))
            }
            MasterRequest::Remaining { store } => self.remaining(store).await,
            // Clients of earlier versions know only this reply.
            MasterRequest::Loss { store } => match self.remaining(store).await {
                MasterReply::Remaining(Remaining { mut loss, unreadable, .. }) => {
                    loss.single += unreadable;
                    MasterReply::Lost(loss)
                }
                refused => refused,
            },
            MasterRequest::Recalls { holder } => self.recalls(holder).await,
            MasterRequest::DelegationRecalls { holder } => self.delegation_recalls(holder).await,
            MasterRequest::As { .. } | MasterRequest::Cached(_) => {
                MasterReply::refused(Code::Unexpected, "a request within a request")
            }
            MasterRequest::LockConflict { range, .. } if range.first > range.last => {
                MasterReply::refused(Code::BadArgument, "a range ends before it begins")
            }
            MasterRequest::LockConflict { holder, of, range, patient } => {
                self.wait_for_range(of, WantedRange { holder, range, patient }).await
            }
            MasterRequest::Backup { id, from } => self.backup(id, from).await,
            MasterRequest::Status => MasterReply::Status(self.master.status().await),
            MasterRequest::AddMaster { id, addr } => {
                self.change_masters_as_released(MasterChange::Add { id, addr }).await
            }
            MasterRequest::RemoveMaster { id } => {
                self.change_masters_as_released(MasterChange::Remove { id }).await
            }
            MasterRequest::TransferLeader { id } => {
                self.change_masters_as_released(MasterChange::Lead { id }).await
            }
            MasterRequest::Identify => MasterReply::Identity(self.master.identity()),
            MasterRequest::Version => MasterReply::Version(common::VERSION.into()),
            MasterRequest::SlowRequests => MasterReply::SlowRequests(self.slow.list()),
            MasterRequest::HasSpace => match self.master.disk_space.is_short() {
                false => MasterReply::Done,
                true => MasterReply::refused(Code::MasterFull, format!("master {}", self.master.id)),
            },
            MasterRequest::ChangeMasters { change, force } => self.change_masters(change, force).await,
            _ => MasterReply::refused(Code::Unexpected, "this master has no code for the request"),
        }
    }

    /// Carries out a change. That of a limited client is judged once more when the log entry is applied, because
    /// a rename may come before it.
    async fn mutate(
        &self,
        caller: &PeerIdentity,
        (by, cache): (Option<Limits>, Option<&mut ForCache>),
        request: RequestId,
        lowest: u64,
        mutation: Mutation,
    ) -> MasterReply {
        let Description { flaw, rules, grows, .. } = describe_mutation(&mutation);
        if let Some(flaw) = flaw {
            return refusal(flaw);
        }
        if let Some(refused) = self.before_known(rules).await {
            return refused;
        }
        if let Some(refused) = self.before_forgetting(request, &mutation).await {
            return refused;
        }
        if let Some(refused) = self.before_lock(&mutation).await {
            return refused;
        }
        if let Some(refused) = self.refuse_if_disk_is_full(request, grows).await {
            return refused;
        }
        let lock = self.lock_in(&mutation);
        let holder = returns_directories(&mutation);
        let command = |mutation| match by {
            None => Command::Mutate { request, lowest, mutation },
            Some(Limits { client, .. }) => Command::MutateFor { client, request, lowest, mutation },
        };
        match self.propose_without_conflict(caller, cache, request, mutation, command).await {
            Ok(Reply::Client(MasterReply::Snapshots(taken))) => {
                self.wait_until_snapshot_is_known(taken).await
            }
            Ok(Reply::Client(reply)) => {
                self.after_lock(lock, &reply);
                holder.into_iter().for_each(|holder| self.delegations.on_returned(holder));
                reply
            }
            Ok(Reply::Store(_)) => unreachable!("a mutation has a client's answer"),
            Err(e) => not_serving(e),
        }
    }

    /// Refuses a change that not all masters can read in their log. Only the leader knows that: a new master
    /// has an empty state, and the client would take its refusal for final while the leader carries out the
    /// change.
    pub(super) async fn before_known(&self, rules: u16) -> Option<MasterReply> {
        let is_known = || self.leader.state().rules() >= rules;
        if is_known() {
            return None;
        }
        if let Err(elsewhere) = self.leader.ensure_linearizable().await {
            return Some(not_serving(elsewhere));
        }
        (!is_known()).then(|| MasterReply::refused(Code::UnknownVersion, "not all masters know it yet"))
    }

    /// Refuses to remove a store from the list that is still needed, unless this request has already done it.
    async fn before_forgetting(&self, request: RequestId, mutation: &Mutation) -> Option<MasterReply> {
        let Mutation::Forget { store } = mutation else { return None };
        let may = self.query(|state| {
            if state.rules() < DETAILS_RULES {
                return Err(Refusal::new(Code::UnknownVersion, "not all masters know it yet"));
            }
            if !state.is_answered(request) {
                state.may_forget(*store)?;
            }
            Ok(MasterReply::Done)
        });
        Some(may.await).filter(|reply| *reply != MasterReply::Done)
    }

    /// Reads the state, linearizably.
    pub(super) async fn query(
        &self,
        read: impl FnOnce(&Metadata) -> Result<MasterReply, Refusal>,
    ) -> MasterReply {
        match self.leader.ensure_linearizable().await {
            Ok(()) => read(&self.leader.state()).unwrap_or_else(refusal),
            Err(e) => not_serving(e),
        }
    }

    /// A snapshot is complete when every store knows of it: writes that a primary accepts from then on come
    /// after it. A store that does not answer loses its lease, and learns of the snapshot with the next one.
    async fn wait_until_snapshot_is_known(&self, taken: Vec<SnapshotInfo>) -> MasterReply {
        let number = taken.iter().map(|s| s.number).max().unwrap_or(0);
        let began = Instant::now();
        loop {
            if let Err(e) = self.leader.ensure_linearizable().await {
                return not_serving(e);
            }
            if self.leader.decide(|leadership, state, _| leadership.leases.all_know_snapshot(state, number)) {
                return MasterReply::Snapshots(taken);
            }
            if began.elapsed() > Duration::from_millis(2 * SESSION_MS) {
                // The client repeats the request, and continues to wait.
                return MasterReply::refused(Code::Unavailable, "not all stores know of the snapshot yet");
            }
            tokio::time::sleep(LOOK_AGAIN).await;
        }
    }

    /// A client cannot reach a primary. If that is dead or has been silent, another replica becomes the
    /// primary.
    async fn primary_silent(&self, handle: ChunkHandle, epoch: Epoch) -> MasterReply {
        let term = self.leader.begin_if_new();
        if let Err(e) = self.leader.ensure_linearizable().await {
            return not_serving(e);
        }
        let decided = self
            .leader
            .decide(|leadership, state, now| leadership.on_silent_primary(now, state, handle, epoch));
        let command = match decided {
            Ok(Decision::Propose(command)) => command,
            Ok(Decision::Answer(reply)) => return for_client(reply),
            Ok(Decision::Count) => unreachable!("this leader has just decided it"),
            Err(refused) => return refusal(refused),
        };
        tracing::debug!(%handle, %epoch, "a client cannot reach a primary, which is silent here too");
        match self.leader.propose(command, term).await {
            Ok(Reply::Store(reply)) => for_client(reply),
            Ok(other) => unreachable!("a reconfiguration has a store's reply, not {other:?}"),
            Err(e) => not_serving(e),
        }
    }
}
