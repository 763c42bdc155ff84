//! A leader hands over when it is told to stop, and when its disk hangs or is full. With a hung disk, each
//! commit would need both followers, and unwritten entries would fill the leader's memory. With a full disk,
//! another master may still have space. It also hands over when it cannot accept connections, since no new
//! client reaches it.

use crate::leader::{HandoverError, Leader};
use crate::raft::disk_space::DiskSpace;
use crate::raft::disk_watchdog::DiskWatchdog;
use common::limits::HANDOVER_MS;
use openraft::async_runtime::watch::WatchReceiver;
use std::sync::Arc;
use std::time::{Duration, Instant};

const TICK: Duration = Duration::from_millis(50);
/// A successor's latency must be below `HANDOVER_MS / LATENCY_DIVISOR`: a handover is useless if all disks
/// are slow.
const LATENCY_DIVISOR: u32 = 4;
/// How often a master looks how much space other programs have left, and whether it has descriptors.
const RESOURCES_TICK: Duration = Duration::from_secs(1);
/// A leader hands over when it has failed to accept connections for this time.
const ACCEPT_FAILURES_MAX: Duration = Duration::from_secs(5);
/// A master without space or descriptors that becomes leader again does not hand over for this time.
const OFFER_COOLDOWN: Duration = Duration::from_secs(60);
/// How long a leader that stops waits for its successor.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_millis(1000);

/// Watches the disk of the log forever, and acts while this master is the leader.
pub async fn watch_disk_stalls(leader: Arc<Leader>, watchdog: Arc<DiskWatchdog>, time_scale: u64) {
    let late = Duration::from_millis(HANDOVER_MS * time_scale);
    loop {
        tokio::time::sleep(TICK).await;
        let stands = watchdog.stalled_for();
        let now = Instant::now();
        // If nobody accepts the offer, there is an election: a leader that has offered leadership does not
        // prevent one.
        if stands < late || leader.leading_term().is_none() {
            continue;
        }

        let fastest = leader.followers.fastest(now);
        let Some((to, answers)) = fastest.filter(|(_, answers)| *answers < late / LATENCY_DIVISOR) else {
            continue;
        };
        match leader.offer_leadership(to).await {
            Ok(()) => {}
            Err(HandoverError::Refused(_)) => continue,
            Err(HandoverError::Stopped(_)) => return,
        }
        tracing::warn!(?stands, to, ?answers, "Raft log writes are stalled; transferring leadership");
    }
}

/// Watches the free space and descriptors. While either is lacking, offers leadership to another master. That
/// master may lack them too, so the offer is not repeated for a while.
pub async fn watch_resources(leader: Arc<Leader>, disk_space: Arc<DiskSpace>) {
    let mut offered: Option<Instant> = None;
    loop {
        tokio::time::sleep(RESOURCES_TICK).await;
        let space = disk_space.clone();
        if common_net::task::spawn_blocking(move || space.balance()).await.is_err() {
            return;
        }
        let Some((why, short_for)) = shortage(&leader, &disk_space) else { continue };
        let may_offer = offered.is_none_or(|at| at.elapsed() >= OFFER_COOLDOWN);
        if leader.leading_term().is_none() || !may_offer {
            continue;
        }
        let Some((to, _)) = leader.followers.fastest(Instant::now()) else { continue };
        match leader.offer_leadership(to).await {
            Ok(()) => offered = Some(Instant::now()),
            Err(HandoverError::Refused(_)) => continue,
            Err(HandoverError::Stopped(_)) => return,
        }
        tracing::warn!(?short_for, to, "{why}; transferring leadership");
    }
}

/// A reason to hand over, and how long it has lasted.
///
/// A master without descriptors needs new connections for offers and votes. So it cannot deliver its offer: its
/// heartbeats end, and the others hold an election. It cannot win that or a later one, and may be unable to vote
/// in them. If the others are no majority, it therefore stays, and serves the callers that it has.
fn shortage(leader: &Leader, disk_space: &DiskSpace) -> Option<(&'static str, Duration)> {
    let Some(short_for) = common_net::accept_failures::short_for() else {
        return disk_space.low_for().map(|low_for| ("the disk is full", low_for));
    };
    (short_for >= ACCEPT_FAILURES_MAX && can_others_elect(leader))
        .then_some(("this master cannot accept connections", short_for))
}

/// Whether the masters that could take over are a majority without this one.
fn can_others_elect(leader: &Leader) -> bool {
    let Some(members) = leader.members() else { return false };
    let membership = leader.raft.metrics().borrow_watched().membership_config.clone();
    membership.membership().get_joint_config().iter().all(|voters| {
        voters.iter().filter(|id| members.can_take_over(**id).is_ok()).count() > voters.len() / 2
    })
}

/// Lets a leader that stops hand over first, so that nobody waits for an election.
pub async fn step_down(leader: &Leader) {
    if leader.leading_term().is_none() {
        return;
    }
    let metrics = leader.raft.metrics().borrow_watched().clone();
    let mut others = metrics.membership_config.membership().voter_ids().filter(|v| *v != metrics.id);
    let fastest = leader.followers.fastest(Instant::now()).map(|(to, _)| to);
    if let Some(to) = fastest.or_else(|| others.next())
        && leader.offer_leadership(to).await.is_ok()
    {
        let gone = async {
            while leader.raft.is_leader() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let _ = tokio::time::timeout(SUCCESSOR_TIMEOUT, gone).await;
    }
}
