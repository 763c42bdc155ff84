//! Takes the snapshots that schedules ask for.

use crate::leader::delegation_waits::DelegationRecaller;
use crate::leader::wall_ns;
use crate::server::Master;
use chrono::DateTime;
use master_core::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub async fn run(master: Arc<Master>, delegations: Arc<DelegationRecaller>) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(term) = master.leader.leading_term().filter(|_| !master.disk_space.is_low()) else {
            continue;
        };
        let due = master.leader.state().due_snapshots(wall_ns());
        for (directory, interval) in due {
            if delegations.recall_tree(directory, Instant::now() + CHECK_INTERVAL).await {
                let time = DateTime::from_timestamp_nanos(wall_ns()).format("%Y-%m-%d-%H-%M-%S");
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
