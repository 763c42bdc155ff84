//! Repair, a background task of the leading master: writes to the log what `master_core::leader::Repairs`
//! decides.

use crate::leader::Leader;
use master_core::leader::{NextRepair, Repairs};

/// Runs one round of repairs. Stops early if a proposal fails.
pub async fn run_round(repairs: &mut Repairs, leader: &Leader, term: u64) {
    // `log_time_ns` locks the state, so call it first: a nested read lock could deadlock behind a waiting
    // writer.
    let clock_ns = leader.log_time_ns();
    // Lock the state separately for each slow step, so that writers can run in between.
    let state = || leader.state();
    repairs.set_wall_clock(leader.wall_ns());
    repairs.begin_round(leader.now(), clock_ns, &state());

    let list = repairs.list(leader.now(), &state());
    if let Some(list) = list {
        *leader.repairs.lock() = list;
    }

    let late = repairs.end_late_attempts(leader.now(), &state());
    for command in late {
        if leader.propose(command, Some(term)).await.is_err() {
            return;
        }
    }

    loop {
        let next = repairs.next(leader.now(), &state(), rand::random());
        match next {
            NextRepair::RoundOver => return,
            NextRepair::Skip => {}
            NextRepair::Propose(chunk, command) => match leader.propose(command, Some(term)).await {
                Ok(reply) => repairs.on_reply(leader.now(), chunk, &reply),
                Err(_) => return,
            },
        }
    }
}
