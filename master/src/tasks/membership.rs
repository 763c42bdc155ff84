//! Keeps the group's records of its masters up to date: their data directories, and their addresses after all
//! masters have moved. Reads their clocks for `WallClock`, and warns about those that differ. The same
//! probes tell `GroupWatch` which masters run, and whether one of them leads a majority.

use crate::leader::wall_clock::uncorrected_ns;
use crate::raft::peers::identity_mismatch;
use crate::raft::{RaftNode, members};
use crate::server::Master;
use common::wire::client_master::{MasterIdentity, MasterReply, MasterRequest};
use common::{Code, Feature};
use common_net::{Conn, NetError};
use futures::future::join_all;
use master_core::members::{OwnAddressWatch, Responder, excess_clock_skew_s};
use openraft::ChangeMembers;
use openraft::async_runtime::watch::WatchReceiver;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// How often the other masters are asked, and how long each may take.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The states of the masters are compared once in this many rounds.
const ROUNDS_PER_DIGEST_CHECK: u64 = 10;
/// How long masters that have joined have to become voters. After that, the leader tries again.
const PROMOTE_TIMEOUT: Duration = Duration::from_secs(10);

/// The problems that were logged last, so that each is logged once.
#[derive(Default)]
struct LoggedProblems {
    skewed_clocks: BTreeSet<u64>,
    id_conflict: bool,
}

pub async fn watch(master: Arc<Master>) {
    let mut conns: BTreeMap<u64, Conn> = BTreeMap::new();
    let mut logged = LoggedProblems::default();
    let mut own_address = OwnAddressWatch::default();
    let mut round = 0u64;
    let raft = &master.leader.raft;
    let clock = &master.leader.clock;

    loop {
        let is_urgent = clock.wait_for_round(POLL_INTERVAL).await;
        round += 1;
        let voters = raft.metrics().borrow_watched().membership_config.membership().voter_ids().collect();
        clock.begin_round(master.id, voters);

        let members = members(raft);
        for (id, node) in &members {
            master.peers.record(*id, node);
        }
        conns.retain(|id, conn| {
            let is_at = |addr| members.get(id).is_some_and(|node| node.addr == addr);
            !conn.is_closed() && master.peers.may_use(*id, conn) && is_at(conn.addr())
        });

        let others = members.keys().filter(|id| **id != master.id);
        let requests = others.map(|id| {
            let conn = conns.get(id).cloned();
            let peers = &master.peers;
            async move {
                let (conn, found) = match conn {
                    Some(conn) => (conn.clone(), conn.identify(POLL_INTERVAL).await.ok()?),
                    None => peers.dial(*id, POLL_INTERVAL).await.ok()?,
                };
                // Masters of early builds do not tell their time. Their clusters have no rules that delete by it.
                clock.on_reading(*id, if found.wall_ns == 0 { uncorrected_ns() } else { found.wall_ns });
                Some((*id, conn, found))
            }
        });
        let answers: Vec<_> = join_all(requests).await.into_iter().flatten().collect();
        clock.end_round(is_urgent);

        master.leader.group.on_probes(answers.iter().map(|(id, ..)| *id).collect());
        for (id, conn, found) in &answers {
            if found.leader == Some(*id) {
                super::outages::check_leader(&master, conn).await;
            }
        }
        check_own_id(&master, answers.iter().map(|(_, _, found)| found), &mut logged.id_conflict);

        if master.leader.leading_term().is_some() {
            compare_clocks(&master, answers.iter().map(|(_, _, found)| found), &mut logged.skewed_clocks);
            find_full_disks(&master, answers.iter().map(|(id, conn, _)| (*id, conn.clone()))).await;
            if complete_change(&master).await {
                update_member_records(&master, &answers, &mut own_address).await;
                promote(&master).await;
            }
            if round.is_multiple_of(ROUNDS_PER_DIGEST_CHECK) {
                super::digests::compare(&master, answers.iter().map(|(id, conn, _)| (*id, conn.clone())))
                    .await;
            }
        }

        conns.extend(answers.into_iter().map(|(id, conn, _)| (id, conn)));
    }
}

/// Logs an error if the other masters know a different master by this one's id.
fn check_own_id<'a>(master: &Master, others: impl Iterator<Item = &'a MasterIdentity>, logged: &mut bool) {
    let own = master.identity();
    let refused = others
        // A master that has not caught up may know an earlier master with this id.
        .filter(|other| other.leader.is_none_or(|leader| leader == other.id))
        .find_map(|other| {
            let known = other.members.iter().find(|known| known.id == own.id)?;
            identity_mismatch(own.id, known.directory, &own)
        });
    if let Some(why) = refused.as_ref().filter(|_| !*logged) {
        tracing::error!(%why, "the other masters refuse this master");
    }
    *logged = refused.is_some();
}

fn compare_clocks<'a>(
    master: &Master,
    others: impl Iterator<Item = &'a MasterIdentity>,
    logged: &mut BTreeSet<u64>,
) {
    for other in others.filter(|other| other.wall_ns > 0) {
        let ahead_s = excess_clock_skew_s(master.identity().wall_ns, other.wall_ns);
        master.leader.observations.on_clock(other.id, ahead_s);
        match ahead_s {
            Some(seconds) if logged.insert(other.id) => tracing::warn!(
                master = other.id,
                seconds,
                leader = master.id,
                "the clock of this master differs from the leader's by this many seconds; files get the time on which most masters agree. Set both clocks"
            ),
            Some(_) => {}
            None => {
                logged.remove(&other.id);
            }
        }
    }
}

/// Asks the other masters whether their disks have space.
async fn find_full_disks(master: &Master, others: impl Iterator<Item = (u64, Conn)>) {
    let requests = others.map(|(id, conn)| async move {
        let answer = conn.call::<_, MasterReply>(&MasterRequest::HasSpace, 0, vec![], POLL_INTERVAL).await;
        matches!(answer, Ok((MasterReply::Refused { code: Code::MasterFull, .. }, _))).then_some(id)
    });
    let own = master.disk_space.is_low().then_some(master.id);
    let full = join_all(requests).await.into_iter().flatten().chain(own).collect();
    let needed = master.leader.members().map(|members| members.lacking_space(&full)).unwrap_or_default();
    master.leader.observations.on_full_disks(full, needed);
}

/// Completes a membership change that an earlier leader left in joint consensus, where each decision also
/// needs a quorum of the old group. Returns whether no such change remains.
async fn complete_change(master: &Master) -> bool {
    let Ok(_turn) = master.membership_lock.try_lock() else { return false };
    let raft = &master.leader.raft;
    let groups = raft.metrics().borrow_watched().membership_config.membership().get_joint_config().len();
    if groups < 2 {
        return true;
    }
    let change = raft.change_membership(ChangeMembers::AddVoterIds(BTreeSet::new()), false);
    let done = matches!(tokio::time::timeout(PROMOTE_TIMEOUT, change).await, Ok(Ok(_)));
    if done {
        tracing::info!("a change of the masters that another leader had begun is complete");
    }
    done
}

/// Promotes masters that have joined with a token to voters.
async fn promote(master: &Master) {
    let Ok(_turn) = master.membership_lock.try_lock() else { return };
    let mut joined: std::collections::BTreeSet<u64> =
        master.leader.state().access().masters().map(|(id, _)| id).collect();
    joined.retain(|id| !master.leader.is_in_maintenance(*id));
    let ready = master.leader.members().map(|members| members.to_promote(&joined)).unwrap_or_default();
    if ready.is_empty() {
        return;
    }
    let change = master.leader.raft.change_membership(ChangeMembers::AddVoterIds(ready.clone()), true);
    if let Ok(Ok(_)) = tokio::time::timeout(PROMOTE_TIMEOUT, change).await {
        tracing::info!(masters = ?ready, "masters that have joined vote from now on");
    }
}

/// Writes changes to the log: directories that are not recorded yet, and new addresses at which members
/// answer.
async fn update_member_records(
    master: &Master,
    answers: &[(u64, Conn, MasterIdentity)],
    own_address: &mut OwnAddressWatch,
) {
    let Ok(_turn) = master.membership_lock.try_lock() else { return };
    let members = members(&master.leader.raft);
    let knows = master.leader.state().has(Feature::MasterDirectories);
    let own = master.identity();

    let mut changed = BTreeMap::new();
    let mut compare = |id: u64, addr: &str, directory: Option<u128>| {
        let Some(old) = members.get(&id) else { return };
        let new = RaftNode { addr: addr.into(), directory: old.directory.or(directory.filter(|_| knows)) };
        if new != *old {
            changed.insert(id, new);
        }
    };

    for (id, conn, found) in answers {
        // The member was found through the configuration, and says itself that it listens there.
        let moved = Some(conn.addr()).filter(|addr| *addr == found.listen);
        if let Some(addr) = moved.or(members.get(id).map(|node| node.addr.as_str())) {
            compare(*id, addr, found.directory);
        }
    }

    if let Some(node) = members.get(&master.id) {
        // The recorded address may be another name for the one that this master listens on.
        let reached = if node.addr == own.listen {
            Responder::Itself
        } else {
            match master.peers.identify(&node.addr, POLL_INTERVAL).await {
                Ok((_, found)) if found.id == own.id && found.directory == own.directory => Responder::Itself,
                Ok(_) => Responder::Another,
                Err(NetError::Refused { refusal, .. }) if refusal.code == Code::WrongCluster => {
                    Responder::Another
                }
                Err(_) => Responder::Nobody,
            }
        };
        let addr = if own_address.has_moved(reached) { &own.listen } else { &node.addr };
        compare(master.id, addr, own.directory);
    }

    if changed.is_empty() {
        return;
    }
    for (id, node) in &changed {
        let old = &members[id].addr;
        if *old != node.addr {
            tracing::info!(master = id, %old, new = %node.addr, "the group records the new address of a master");
        }
    }

    // Without a majority nothing is decided, and the next round tries again.
    let change = master.leader.raft.change_membership(ChangeMembers::SetNodes(changed), true);
    let _ = tokio::time::timeout(POLL_INTERVAL, change).await;
}
