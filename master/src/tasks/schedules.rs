//! Takes the snapshots that schedules ask for.

use crate::leader::delegation_waits::DelegationRecaller;
use crate::server::Master;
use chrono::DateTime;
use master_core::Command;
use master_core::leader::snapshots_to_take;
use std::sync::Arc;
use std::time::{Duration, Instant};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub async fn run(master: Arc<Master>, delegations: Arc<DelegationRecaller>) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(term) = master.leader.leading_term().filter(|_| !master.disk_space.is_low()) else {
            continue;
        };
        let Some(wall_ns) = master.leader.clock.confirmed_ns() else { continue };

        let due = snapshots_to_take(&master.leader.state(), wall_ns);
        for (directory, interval) in due {
            if delegations.recall_tree(directory, Instant::now() + CHECK_INTERVAL).await
                && let Some(wall_ns) = master.leader.clock.confirmed_ns()
            {
                let time = DateTime::from_timestamp_nanos(wall_ns).format("%Y-%m-%d-%H-%M-%S");
                let name = format!("{}-{time}", interval.name()).into_bytes();
                // If this fails, the snapshot stays due.
                let _ = master
                    .leader
                    .propose(Command::ScheduledSnapshot { directory, interval, name }, Some(term))
                    .await;
            }
        }
    }
}
