//! Background tasks. They get `Master`, and never see a request. This file has the leader's main loop: it
//! ends expired leases, starts repairs, writes disk usage to the log, and deletes what has expired.

mod conversion;
pub(crate) mod digests;
pub(crate) mod handover;
pub(crate) mod join_group;
pub(crate) mod lifecycle;
pub(crate) mod membership;
mod minutes;
pub(crate) mod outages;
pub(crate) mod overload;
pub(crate) mod reclaim;
pub(crate) mod repair;
pub(crate) mod schedules;
pub(crate) mod version_upgrade;
pub(crate) mod watch;

use crate::leader::Leader;
use crate::server::{DiskUsage, Master, StoreSpace};
use common::limits::{CHUNK_BYTES_MAX, CLIENT_ANSWERS_MS, ORPHAN_UNEXTENDED_FULL_MS, has_space};
use common::wire::health::events::{EventKind, EventNote};
use common::{Principal, SessionId, StoreId, Time};
use master_core::leader::{Conversions, EvictionStep, Repairs};
use master_core::{AccessCommand, Command, ExpiryCutoffs, Metadata, orphan_cutoff_ns, report_cutoff_ns};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often leases are checked.
const TICK: Duration = Duration::from_millis(50);
/// How often disk usage is written to the log, unless a store has become full.
const USAGE_INTERVAL: Duration = Duration::from_secs(2);
/// Replaces `USAGE_INTERVAL` while some disks are almost full, since writers may be waiting for space.
const CROWDED_USAGE_INTERVAL: Duration = Duration::from_millis(500);
/// How often expired trash, uploads, orphans and clients are deleted.
const EXPIRE_EVERY: Duration = Duration::from_millis(500);
/// Maximum number of inodes that one log entry deletes.
const EXPIRE_INODES_MAX: u32 = 512;
/// A client that waits for space repeats its request several times within this period.
const SPACE_REQUEST_TTL: Duration = Duration::from_secs(1);
/// A file that has no name yet, and that nobody writes to, is deleted after this time.
const UPLOAD_EXPIRY_MS: u64 = 3600 * 1000;
/// Maximum number of expired client certificates that are removed in one round.
const EXPIRED_CLIENTS_MAX: usize = 64;

/// Runs forever, and acts while this master is the leader.
pub async fn run(master: Arc<Master>) {
    let leader = &master.leader;
    let mut used = Instant::now();
    let mut reported = BTreeMap::new();
    let mut crowded = false;
    let mut expired = Instant::now();
    let mut repairs = Repairs::default();
    let mut conversions = Conversions::default();
    let mut lapsed = BTreeSet::new();
    let mut are_holders_ending = false;

    loop {
        tokio::time::sleep(TICK).await;
        // If this thread has stood still, heartbeats wait in its sockets. They are read before silence is judged.
        let heard_until = leader.now();
        tokio::task::yield_now().await;
        let Some(term) = leader.begin_term_if_new() else {
            (repairs, conversions) = Default::default();
            reported.clear();
            if expired.elapsed() > EXPIRE_EVERY {
                expired = Instant::now();
                // Followers observe too, so that a new leader knows how long stores have been down.
                leader.observations.update(leader);
            }
            continue;
        };

        if leader.leads_majority() {
            let now_ns = leader.log_time_ns();
            leader.decide(|leadership, _, _| leadership.expiry.on_quorum(now_ns));
        }
        end_expired_leases(leader, term, heard_until, &mut lapsed).await;

        let news = leader.decide(|leadership, state, now| leadership.take_store_observations(now, state));
        repairs.on_store_observations(&news);
        repair::run_round(&mut repairs, leader, term).await;
        conversion::run_round(&mut conversions, news, leader, term).await;

        reported.extend(master.usage.take());
        let every = if crowded { CROWDED_USAGE_INTERVAL } else { USAGE_INTERVAL };
        if used.elapsed() > every || has_filled_up(leader, &reported) {
            used = Instant::now();
            propose_usage(leader, std::mem::take(&mut reported)).await;
            crowded = leader.state().storage().stores().excess_bytes() > 0;
        }

        let is_due = expired.elapsed() > EXPIRE_EVERY;
        // Once a holder is being ended, continue at every tick: programs may be waiting for its locks.
        if is_due || are_holders_ending {
            are_holders_ending = end_lock_holders(&master, term).await;
        }
        if is_due {
            expired = Instant::now();
            leader.observations.update(leader);
            expire(leader).await;
            remove_expired_clients(&master, term).await;
            add_secrets(leader, term).await;
            leader.end_suspicions().await;
        }
    }
}

/// Leases that are ended at once. A rack has hundreds of stores, which get new chunks until their leases end.
const ENDED_LEASES_MAX: usize = 256;

/// Ends expired leases. `logged` prevents repeated warnings while there is no quorum to end them.
async fn end_expired_leases(
    leader: &Leader,
    term: u64,
    heard_until: Time,
    logged: &mut BTreeSet<(StoreId, SessionId)>,
) {
    let lapsed = leader.decide(|leadership, state, _| leadership.leases.expired(heard_until, state));
    logged.retain(|session| lapsed.contains(session));
    for (store, session) in lapsed.iter().filter(|lease| logged.insert(**lease)) {
        tracing::warn!(%store, %session, "the lease of a store has expired");
    }
    for batch in lapsed.chunks(ENDED_LEASES_MAX) {
        let end = |&(store, session)| leader.propose(Command::StoreDown { store, session }, Some(term));
        // Without a majority nothing is decided, and the next tick tries again.
        futures::future::join_all(batch.iter().map(end)).await;
    }
}

/// Removes clients whose certificates have expired, which also takes them off the stores' access lists.
async fn remove_expired_clients(master: &Arc<Master>, term: u64) {
    let leader = &master.leader;
    let now = leader.log_time_ns();
    let expired = leader.state().access().expired_clients(now, EXPIRED_CLIENTS_MAX);
    for id in expired {
        let name = leader.state().access().name_of(Principal::Client(id));
        let command = Command::Access(AccessCommand::Remove { who: Principal::Client(id) });
        // Without a majority nothing is decided, and the next round tries again.
        if leader.propose(command, Some(term)).await.is_ok() {
            let text = format!("the time of the client {name} is over");
            master.record_in_background(EventNote::new(EventKind::Access, "MEMBER_REMOVED", &name, &text));
        }
    }
}

/// Adds secrets for capabilities as long as they are needed.
async fn add_secrets(leader: &Leader, term: u64) {
    loop {
        // `log_time_ns` locks the state, so call it first: a nested read lock could deadlock behind a waiting
        // writer.
        let now = leader.log_time_ns();
        if !leader.state().access().needs_secret(now) {
            return;
        }
        // Without a majority nothing is decided, and the next round tries again.
        if leader.add_secret(Some(term)).await.is_err() {
            return;
        }
    }
}

/// Fences silent clients, and releases the locks of fenced ones. Returns whether there were any.
async fn end_lock_holders(master: &Master, term: u64) -> bool {
    let leader = &master.leader;
    let ending = leader.holders_to_end(master.gate.renewals_delay());
    for &(holder, step) in &ending {
        // Without a majority nothing is decided, and the next round tries again.
        match step {
            EvictionStep::Fence if leader.propose(Command::Fence { holder }, Some(term)).await.is_ok() => {
                tracing::warn!(%holder, "a client was silent for too long: the stores will refuse its writes");
            }
            EvictionStep::Release if leader.end_locks(holder, Some(term)).await.is_ok() => {
                tracing::warn!(%holder, "the locks of a silent or evicted client are released");
            }
            _ => {}
        }
    }
    !ending.is_empty()
}

/// A store's disk usage according to the replicated state.
fn recorded_space(state: &Metadata, id: StoreId) -> Option<StoreSpace> {
    state
        .storage()
        .store(id)
        .map(|store| StoreSpace { capacity: store.register.capacity, used: store.register.used })
}

async fn propose_usage(leader: &Leader, mut reported: DiskUsage) {
    {
        let state = leader.state();
        reported.retain(|id, space| recorded_space(&state, *id).is_some_and(|known| known != *space));
    }
    if !reported.is_empty() {
        let stores = reported.into_iter().map(|(id, space)| (id, space.capacity, space.used)).collect();
        let _ = leader.propose(Command::Usage { stores }, None).await;
    }
}

/// Whether a store has reported that it is full, but still gets new chunks. Writes to them would be refused.
fn has_filled_up(leader: &Leader, reported: &DiskUsage) -> bool {
    let state = leader.state();
    reported
        .iter()
        .any(|(id, space)| recorded_space(&state, *id).is_some_and(|known| fills_up(known, *space)))
}

/// Whether a store has space for a chunk according to the state, but has none according to its report.
fn fills_up(known: StoreSpace, reported: StoreSpace) -> bool {
    let takes_chunks = |StoreSpace { capacity, used }| has_space(capacity, used, CHUNK_BYTES_MAX);
    takes_chunks(known) && !takes_chunks(reported)
}

/// The log time against which expiry is measured. Locks the state.
fn expiry_ns(leader: &Leader) -> u64 {
    let now_ns = leader.log_time_ns();
    leader.decide(|leadership, _, _| leadership.expiry.time_ns(now_ns))
}

/// For files deleted before this log time, mounts have had time to report them as still open. Locks the
/// state.
fn orphans_known_ns(leader: &Leader) -> u64 {
    report_cutoff_ns(expiry_ns(leader), leader.led_for().as_millis() as u64)
}

async fn expire(leader: &Leader) {
    // Clients could not report their files while there was no leader, or while the last one had no majority.
    let leads_long = leader.led_for() > Duration::from_millis(ORPHAN_UNEXTENDED_FULL_MS);
    let wanted = *leader.space_requested_at.lock();
    let is_space_needed = leads_long && wanted.is_some_and(|at| at.elapsed() < SPACE_REQUEST_TTL);
    let now_ns = expiry_ns(leader);
    let claimed_ns = orphans_known_ns(leader);

    loop {
        let before = {
            let state = leader.state();
            let ago = |ms: u64| now_ns.saturating_sub(ms * 1_000_000);
            let before = ExpiryCutoffs {
                trash_ns: state.namespace().trash_cutoff_ns(now_ns, claimed_ns),
                uploads_ns: if leads_long { ago(UPLOAD_EXPIRY_MS) } else { 0 },
                orphans_ns: if leads_long { orphan_cutoff_ns(now_ns, is_space_needed) } else { 0 },
                clients_ns: ago(CLIENT_ANSWERS_MS),
            };
            if !state.has_expired(&before) {
                return;
            }
            before
        };
        if leader.propose(Command::Expire { before, budget: EXPIRE_INODES_MAX }, None).await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_store_that_has_just_become_full_is_reported_early() {
        let [empty, half, full] =
            [0, 100, 290].map(|mib| StoreSpace { capacity: 300 << 20, used: mib << 20 });
        assert!(fills_up(empty, full) && fills_up(half, full));
        assert!(!fills_up(empty, half), "it has space");
        assert!(!fills_up(full, full) && !fills_up(full, half), "this is known already, or not urgent");
    }
}
