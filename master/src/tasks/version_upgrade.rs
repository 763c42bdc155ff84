//! Run by the leader: logs the latest state machine version that all masters know. The version takes effect
//! at that entry, so every replay of the log gives the same state.

use crate::server::Master;
use futures::future::join_all;
use master_core::Command;
use master_core::members::common_rules;
use std::sync::Arc;
use std::time::Duration;

/// How often the other masters are asked, and how long each may take.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Replaces `POLL_INTERVAL` as the pause while the requests to a new cluster wait for its version.
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long the leader of a new cluster waits for a master that does not answer. That master may be older,
/// so the cluster then serves without the latest version.
const SILENT_MASTER_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs until the latest version is in effect that this master may use.
pub async fn raise(master: Arc<Master>) {
    let mut logged = None;
    loop {
        let is_awaited = master.first_version.is_pending(&master.leader);
        tokio::time::sleep(if is_awaited { FIRST_POLL_INTERVAL } else { POLL_INTERVAL }).await;
        let hold = master.leader.state().rules();
        if hold >= master.rules_max {
            return;
        }
        let Some(term) = master.leader.leading_term() else { continue };
        let masters = master.status().await.masters;
        let others = masters.iter().filter(|(id, _, _)| *id != master.id);
        let requests =
            others.map(|(id, addr, votes)| async { (*id, *votes, max_version_of(&master, addr).await) });
        // `None` if a voting master does not answer: it may be down for an upgrade.
        let (least, of) = common_rules(master.id, master.rules_max, &join_all(requests).await);
        let number = least.unwrap_or(0).min(master.rules_max);
        if number > hold {
            // Without a majority nothing is decided, and the next round tries again.
            if master.leader.propose(Command::Rules { number }, Some(term)).await.is_ok() {
                tracing::info!(number, "all masters support this version of the rules: it is in effect now");
            }
            continue;
        }

        if least.is_some() || master.leader.led_for() >= SILENT_MASTER_TIMEOUT {
            master.first_version.accept();
        }
        if logged.replace((least, of)) != Some((least, of)) {
            tracing::info!(hold, latest = master.rules_max, master = of, knows = ?least, "a master does not support the latest version of the rules yet");
        }
    }
}

/// The latest state machine version that another master may use.
async fn max_version_of(master: &Master, addr: &str) -> Option<u16> {
    let (conn, _) = master.peers.identify(addr, POLL_INTERVAL).await.ok()?;
    Some(conn.status(POLL_INTERVAL).await?.rules.1)
}
