//! Erasure coding, a background task of the leading master: writes to the log what
//! `master_core::leader::Conversions` decides.

use crate::leader::Leader;
use master_core::leader::{Conversions, StoreObservations};

/// Runs one round of conversions. Stops early if a proposal fails.
pub async fn run_round(conversions: &mut Conversions, news: StoreObservations, leader: &Leader, term: u64) {
    conversions.on_store_observations(leader.now(), &leader.state(), news);
    let late = conversions.end_late_jobs(leader.now(), &leader.state());
    for command in late {
        if leader.propose(command, Some(term)).await.is_err() {
            return;
        }
    }
    conversions.search(leader.now(), leader.wall_ns(), &leader.state());
    *leader.awaiting_conversion.lock() = conversions.waiting_chunks();
    loop {
        let next = conversions.next_job(leader.now(), leader.wall_ns(), &leader.state());
        let Some(command) = next else { return };
        if leader.propose(command, Some(term)).await.is_err() {
            return;
        }
    }
}
