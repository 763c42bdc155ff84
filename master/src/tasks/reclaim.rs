//! Deletes trash and unfinished puts early, where a quota or a crowded store needs their space. `master_core`
//! chooses them.

use super::{EXPIRE_INODES_MAX, orphans_known_ns};
use crate::leader::Leader;
use crate::server::Master;
use common::Feature;
use common::wire::health::events::{EventKind, EventNote, TRASH_RECLAIMED_EVENT};
use futures::future::join_all;
use master_core::{Command, ExpiryCutoffs, ReclaimFinding, ReclaimSearch};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// How often the leader checks whether space has to be reclaimed.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long it takes until the space of deleted trash is counted. More trash is deleted only then.
const SPACE_COUNTED_AFTER: Duration = Duration::from_millis(1700);
/// Pause before continuing a search that has found no trash to delete.
const SEARCH_EVERY: Duration = Duration::from_millis(450);
/// Minimum interval between two events about early deletion.
const EVENT_EVERY: Duration = Duration::from_secs(600);
/// Maximum number of log entries for quotas in one round, so that nearly full stores also get their turn.
const ENTRIES_PER_ROUND_MAX: usize = 20;

/// Runs forever, and acts while this master is the leader.
pub async fn run(master: Arc<Master>) {
    let leader = &master.leader;
    let mut search = ReclaimSearch::default();
    let mut search_at = Instant::now();
    let mut recorded: Option<Instant> = None;

    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(term) = leader.begin_term_if_new() else {
            search = ReclaimSearch::default();
            leader.trash_searched_ns.store(0, Ordering::Relaxed);
            continue;
        };

        if leader
            .state()
            .contents()
            .has_reclaimable_space_after(leader.trash_searched_ns.load(Ordering::Relaxed))
        {
            *leader.reclaimable_space_seen.lock() = Some(Instant::now());
        }
        reclaim_for_quotas(leader, term).await;

        if Instant::now() < search_at {
            continue;
        }
        let Relief { purge, spared_replicas } =
            relief_for_stores(leader, &mut search).await.unwrap_or_default();
        let frees_space = purge.is_some() || !spared_replicas.is_empty();
        if !spared_replicas.is_empty() {
            tracing::info!(
                chunks = spared_replicas.len(),
                "deleted files give up their replicas on full disks"
            );
            // The next round finds those again that have failed.
            join_all(spared_replicas.into_iter().map(|command| leader.propose(command, Some(term)))).await;
        }
        search_at = Instant::now() + if frees_space { SPACE_COUNTED_AFTER } else { SEARCH_EVERY };
        if let Some(command) = purge {
            let stores: Vec<String> =
                leader.state().storage().stores().crowded().map(|(id, _)| id.to_string()).collect();
            tracing::warn!(
                stores = stores.join(" "),
                "disks are nearly full: deleting the oldest files in the trash now"
            );
            // Without a majority nothing is decided, and the next round tries again.
            if leader.propose(command, Some(term)).await.is_ok()
                && recorded.is_none_or(|at| at.elapsed() >= EVENT_EVERY)
            {
                recorded = Some(Instant::now());
                let text = format!(
                    "the masters delete the oldest trash early, because of nearly full stores: {}",
                    stores.join(", ")
                );
                master
                    .record_event(
                        EventNote::new(EventKind::Cluster, TRASH_RECLAIMED_EVENT, "", &text),
                        Some(term),
                    )
                    .await;
            }
        }
    }
}

async fn reclaim_for_quotas(leader: &Leader, term: u64) {
    let claimed_ns = orphans_known_ns(leader);
    for _ in 0..ENTRIES_PER_ROUND_MAX {
        let Some(reclaim) = leader.state().namespace().reclaim_for_quotas(claimed_ns) else { return };
        // Without a majority nothing is decided, and the next round tries again.
        if leader.propose(Command::Reclaim(reclaim), Some(term)).await.is_err() {
            return;
        }
    }
}

/// The commands that free space on nearly full stores.
#[derive(Default)]
struct Relief {
    purge: Option<Command>,
    spared_replicas: Vec<Command>,
}

async fn relief_for_stores(leader: &Leader, search: &mut ReclaimSearch) -> Option<Relief> {
    let claimed_ns = orphans_known_ns(leader);
    let crowded = Some(leader.state())
        .filter(|state| state.storage().stores().excess_bytes() > 0)
        .map(|state| state.clone());
    let Some(state) = crowded else {
        leader.trash_searched_ns.store(0, Ordering::Relaxed);
        return None;
    };

    if !state.has(Feature::Ledger) {
        let trash_ns = master_core::legacy::trash_to_delete_early_v13(
            state.contents(),
            EXPIRE_INODES_MAX as usize,
            claimed_ns,
        )?;
        let before = ExpiryCutoffs { trash_ns, ..Default::default() };
        let purge = Some(Command::Expire { before, budget: EXPIRE_INODES_MAX });
        return Some(Relief { purge, spared_replicas: vec![] });
    }

    let mut taken = std::mem::take(search);
    let round =
        common_net::task::spawn_blocking(move || (taken.run_round(state.contents(), claimed_ns), taken));
    // The round is cancelled only when the master ends.
    let (ReclaimFinding { reclaim, spared_replicas, exhausted_until_ns: useless_until_ns }, searched) =
        round.await.ok()?;
    *search = searched;
    leader.trash_searched_ns.store(useless_until_ns, Ordering::Relaxed);
    Some(Relief { purge: reclaim.map(Command::Reclaim), spared_replicas })
}
