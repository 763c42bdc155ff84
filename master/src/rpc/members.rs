//! Changes the group of masters. Each change is checked first, and undone if it fails.

use super::denied::{Denied, RpcResult, deny};
use super::reader::StateReader;
use crate::leader::{HandoverError, Leader};
use crate::raft::peers::identity_mismatch;
use crate::raft::{RaftNode, TypeConfig, members};
use crate::server::Master;
use common::limits::RAFT_HEARTBEAT_MS;
use common::wire::client_master::{MasterChange, MasterIdentity, MasterReply};
use common::{Code, Feature, Principal, Refusal};
use master_core::leader::Majority;
use master_core::members::Members;
use master_core::{AccessCommand, Command, require};
use openraft::ChangeMembers;
use openraft::errors::{ClientWriteError, RaftError};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A master that answers none of this many heartbeats counts as down.
const MISSED_HEARTBEATS_MAX: u64 = 8;
/// How long a master at a new address has to prove its id.
const IDENTIFY_TIMEOUT: Duration = Duration::from_millis(800);
/// How long a change waits for the one before it. Then it is refused.
const CHANGE_LOCK_TIMEOUT: Duration = Duration::from_secs(3);
/// Longest time of a change after the group has begun it.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a new master has to catch up. It may get a Raft snapshot with a hundred million files.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(600);
/// A new master that does not follow for this long is removed again.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often progress is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

fn refused(why: impl std::fmt::Display) -> Refusal {
    Refusal::new(Code::MastersUnchanged, why)
}

/// Adds, removes and moves masters, and hands over the leadership.
pub(super) struct GroupChanges {
    master: Arc<Master>,
    leader: Arc<Leader>,
    reader: StateReader,
    /// Held from the verdict on a master's stop or removal until that is in the log, so that neither relies on the
    /// master of the other.
    pub(super) departures: tokio::sync::Mutex<()>,
}

impl GroupChanges {
    pub(super) fn new(master: &Arc<Master>) -> GroupChanges {
        GroupChanges {
            master: master.clone(),
            leader: master.leader.clone(),
            reader: StateReader::new(master),
            departures: tokio::sync::Mutex::default(),
        }
    }

    pub(super) async fn change_masters(&self, change: MasterChange, force: bool) -> RpcResult {
        self.leader.ensure_linearizable().await?;
        // Serialize changes, so that each is checked against the result of the last. The leader also holds
        // this lock briefly to record directories and addresses.
        let Ok(_turn) = tokio::time::timeout(CHANGE_LOCK_TIMEOUT, self.master.membership_lock.lock()).await
        else {
            let why = "another change of the masters is under way; `cairn admin status` shows it";
            return deny(Code::MastersUnchanged, why);
        };
        match change {
            MasterChange::Add { id, addr } => self.add_master(id, addr, force).await,
            MasterChange::Remove { id } => self.remove_master(id, force).await,
            MasterChange::Move { id, addr } => self.move_master(id, addr, force).await,
            MasterChange::Lead { id } => self.transfer_leader(id).await,
        }?;
        Ok(MasterReply::Done)
    }

    /// Like `change_masters`, for clients of earlier builds, which cannot decode `MastersUnchanged`.
    pub(super) async fn change_masters_for_old_client(&self, change: MasterChange) -> RpcResult {
        match self.change_masters(change, false).await {
            Err(Denied::Refused(Refusal { code: Code::MastersUnchanged, about })) => {
                deny(Code::BadArgument, about)
            }
            served => served,
        }
    }

    /// Returns the group once all masters have caught up, `is_enough` holds, or a short timeout expires. Only
    /// answers from now on make a master live, since it may have just died.
    pub(super) async fn members_when(
        &self,
        is_enough: impl Fn(&Members) -> bool,
    ) -> Result<Members, Refusal> {
        let began = Instant::now();
        let limit = self.silence_limit();
        loop {
            let members = self.leader.members_within(began.elapsed()).ok_or(Code::NotLeader)?;
            if is_enough(&members) || members.have_caught_up() || began.elapsed() > limit {
                return Ok(members);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn silence_limit(&self) -> Duration {
        Duration::from_millis(MISSED_HEARTBEATS_MAX * RAFT_HEARTBEAT_MS * self.master.time_scale)
    }

    /// The masters whose next answer is worth a wait: those that have not been silent for as long already.
    pub(super) fn awaited_masters(&self) -> Vec<u64> {
        let limit = self.silence_limit();
        let is_new_leader = self.leader.led_for() < limit;
        let all = self.leader.members_within(limit).into_iter().flat_map(|members| members.all);
        all.filter(|(_, member)| is_new_leader || member.live && member.behind_ms.is_none())
            .map(|(id, _)| id)
            .collect()
    }

    /// Waits a moment until a change is allowed.
    async fn wait_until(&self, check: impl Fn(&Members) -> Result<(), String>) -> Result<(), Refusal> {
        check(&self.members_when(|members| check(members).is_ok()).await?).map_err(refused)
    }

    /// Checks that the expected master answers at an address.
    async fn identify(
        &self,
        id: u64,
        addr: &str,
        directory: Option<u128>,
    ) -> Result<MasterIdentity, Refusal> {
        let silent =
            |error| refused(format!("no master of this cluster answers at {addr} ({error}); start it first"));
        let (_, found) = self.master.peers.identify(addr, IDENTIFY_TIMEOUT).await.map_err(silent)?;
        if found.id == id {
            identity_mismatch(id, directory, &found).map_or(Ok(found), |why| Err(refused(why)))
        } else {
            Err(refused(format!("the master at {addr} is {}, not {id}", found.id)))
        }
    }

    async fn change_members(
        &self,
        change: ChangeMembers<u64, RaftNode>,
        retain: bool,
    ) -> Result<(), Refusal> {
        match tokio::time::timeout(CHANGE_TIMEOUT, self.leader.raft.change_membership(change, retain)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => Err(to_refusal(error)),
            Err(_) => Err(Refusal::new(Code::Deadline, "no majority of the masters agrees")),
        }
    }

    async fn add_master(&self, id: u64, addr: String, force: bool) -> Result<(), Refusal> {
        self.wait_until(|members| members.can_add(id, &addr, force)).await?;
        let is_new_voter = self.leader.members().is_some_and(|members| members.is_non_voter(id));
        if is_new_voter && !force && self.leader.is_in_maintenance(id) {
            return Err(refused(format!(
                "master {id} is in maintenance, so it may stop at any moment; end that first"
            )));
        }
        let found = self.identify(id, &addr, None).await?;
        if found.leader == Some(id) {
            return Err(refused(format!(
                "master {id} leads a group of its own: its `initial` must be empty when it is first started. Make its directory anew"
            )));
        }
        let knows = self.leader.state().has(Feature::MasterDirectories);
        let node = RaftNode { addr: addr.clone(), directory: found.directory.filter(|_| knows) };
        self.change_members(ChangeMembers::AddNodes(BTreeMap::from([(id, node)])), true).await?;
        let added = async {
            self.wait_for_catch_up(id, &addr).await?;
            self.change_members(ChangeMembers::AddVoterIds(BTreeSet::from([id])), true).await
        };
        let added = added.await;
        if added.is_err() && self.leader.members().is_some_and(|members| members.is_non_voter(id)) {
            self.change_members(ChangeMembers::RemoveNodes(BTreeSet::from([id])), true).await?;
        }
        added
    }

    /// Adds, at its own request, a master that has joined with a token. It is a non-voter until
    /// `Members::to_promote` picks it.
    pub(super) async fn add_joined_master(&self, id: u64, addr: String) -> RpcResult {
        self.leader.ensure_linearizable().await?;
        let Ok(_turn) = tokio::time::timeout(CHANGE_LOCK_TIMEOUT, self.master.membership_lock.lock()).await
        else {
            return deny(Code::MastersUnchanged, "another change is under way; try again");
        };
        // The master may have been removed while this request waited for the lock.
        let is_admitted = self.leader.state().access().masters().any(|(m, _)| m == id);
        require(is_admitted, Code::CredentialRemoved, format_args!("master {id}"))?;
        // Forcing is safe: a non-voter does not affect the quorum.
        self.wait_until(|members| members.can_add(id, &addr, true)).await?;
        if !members(&self.leader.raft).contains_key(&id) {
            let directory = self.identify(id, &addr, None).await?.directory;
            let node = RaftNode { addr, directory };
            self.change_members(ChangeMembers::AddNodes(BTreeMap::from([(id, node)])), true).await?;
        }
        Ok(MasterReply::Done)
    }

    /// Whether the master at an address has applied the log up to this entry. A master with an earlier build
    /// may have the entry in its log, and stop when it applies it.
    async fn has_applied(&self, addr: &str, index: u64) -> bool {
        let Ok((conn, _)) = self.master.peers.identify(addr, IDENTIFY_TIMEOUT).await else { return false };
        conn.status(IDENTIFY_TIMEOUT).await.is_some_and(|status| status.applied >= index)
    }

    /// Waits until a new member has applied everything that existed when it was added, and can follow the log
    /// entry by entry.
    async fn wait_for_catch_up(&self, id: u64, addr: &str) -> Result<(), Refusal> {
        let began = Instant::now();
        let mut heard = Instant::now();
        let there = self.master.status().await.applied;

        loop {
            let members = self.leader.members().ok_or(Code::NotLeader)?;
            let member =
                members.get(id).map_err(|_| refused(format!("master {id} was removed meanwhile")))?;
            if member.has_caught_up() && self.has_applied(addr, there).await {
                return Ok(());
            }

            if member.live {
                heard = Instant::now();
            }
            if heard.elapsed() > SILENCE_TIMEOUT || began.elapsed() > CATCH_UP_TIMEOUT {
                let lacks = member.lag_entries;
                return Err(refused(format!(
                    "master {id} at {addr} does not catch up: it lacks {lacks} entries"
                )));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn remove_master(&self, id: u64, force: bool) -> Result<(), Refusal> {
        let who = Principal::Master(id);
        // An admitted master may be outside the group: it was not added yet, or this request is a retry of a
        // removal that an earlier leader began.
        let was_admitted = self.leader.state().callers().was_assigned(who);
        if !was_admitted || members(&self.leader.raft).contains_key(&id) {
            self.leave_group(id, force).await?;
        }

        // Revoke the certificate, which would otherwise still grant full access.
        if was_admitted {
            let remove = Command::Access(AccessCommand::Remove { who });
            let removed = self.leader.propose(remove, None).await;
            removed.map_err(|why| {
                Refusal::new(why.code, "the master has left the group, but keeps its certificate")
            })?;
            // A store that does not answer loses its lease.
            self.reader.wait_until_stores_know_access().await.map_err(|denied| match denied {
                Denied::Refused(refusal) => refusal,
                Denied::NotServing(elsewhere) => elsewhere.code.into(),
            })?;
        }
        Ok(())
    }

    async fn leave_group(&self, id: u64, force: bool) -> Result<(), Refusal> {
        let _no_stop = self.departures.lock().await;
        self.wait_until(|members| {
            members.get(id)?;
            let view = self.leader.observations.view_of_masters(&self.leader, members.all.clone());
            Majority::new(self.leader.state().storage().stores(), &view).may_remove(id, force)
        })
        .await?;
        let ids = BTreeSet::from([id]);
        if self.leader.members().is_some_and(|members| members.is_non_voter(id)) {
            self.change_members(ChangeMembers::RemoveNodes(ids), true).await
        } else {
            self.change_members(ChangeMembers::RemoveVoters(ids), false).await
        }
    }

    async fn move_master(&self, id: u64, addr: String, force: bool) -> Result<(), Refusal> {
        self.wait_until(|members| members.can_move(id, &addr)).await?;
        let directory = members(&self.leader.raft).get(&id).and_then(|node| node.directory);
        if !force {
            self.identify(id, &addr, directory).await?;
        }
        let node = RaftNode { addr, directory };
        self.master.peers.record(id, &node);
        self.change_members(ChangeMembers::SetNodes(BTreeMap::from([(id, node)])), true).await
    }

    async fn transfer_leader(&self, id: u64) -> Result<(), Refusal> {
        self.wait_until(|members| members.can_take_over(id)).await?;
        match self.leader.offer_leadership(id).await {
            Ok(()) => Ok(()),
            Err(HandoverError::Refused(why)) => Err(refused(why)),
            Err(HandoverError::Stopped(e)) => Err(Refusal::new(Code::Unavailable, e)),
        }
    }
}

fn to_refusal(error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> Refusal {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => Code::NotLeader.into(),
        other => refused(other),
    }
}
