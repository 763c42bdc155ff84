//! Replaces a leader whose process has died sooner than one that is only silent.
//!
//! A follower grants no vote before the leader's lease has ended, `ELECTION_MS_MAX` after it last heard of
//! the leader. Raft begins an election an election timeout after that, so that a leader that is only slow has
//! time to be heard of again. When a process ends, for whatever reason, its connections end as well. A
//! follower that sees this asks for votes as soon as leases can have ended. This is no proof that the leader
//! is dead, and only makes the request earlier: if a majority still hears of the leader, leases have not
//! ended, and the request changes nothing.

use super::{Raft, Vote};
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::vote::RaftLeaderId;
use std::time::Duration;

/// Added to the length of the lease, since clocks may run at slightly different rates.
const CLOCK_DRIFT_MARGIN: Duration = Duration::from_millis(10);
/// Delay between the followers' candidacies: the first may lack entries, and simultaneous candidates split
/// the vote.
const CANDIDATE_STAGGER: Duration = Duration::from_millis(40);

/// Schedules an election after the connection from the leader with this vote has closed.
pub async fn connection_ended(raft: &Raft, vote: Vote) {
    let lease = Duration::from_millis(raft.config().election_timeout_max);
    let Some(rank) = successor_rank(raft, &vote) else { return };
    tokio::time::sleep(lease + CLOCK_DRIFT_MARGIN + CANDIDATE_STAGGER * rank).await;
    if self::successor_rank(raft, &vote).is_some() {
        // This fails only if Raft has stopped.
        let _ = raft.trigger().elect(true).await;
    }
}

/// The position of this master among the possible successors of a leader, if it still follows that leader.
fn successor_rank(raft: &Raft, vote: &Vote) -> Option<u32> {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let follows = metrics.state == ServerState::Follower && metrics.vote == *vote;
    let leader = *vote.leader_id.node_id();
    let mut successors = metrics.membership_config.membership().voter_ids().filter(|id| *id != leader);
    successors.position(|id| id == metrics.id).filter(|_| follows).map(|rank| rank as u32)
}
