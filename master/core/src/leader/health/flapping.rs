//! Finds servers that are down again and again, each time too briefly for an alert. The outages are read from
//! the replicated events, so every leader finds the same servers.

use super::{Finding, Item, LeaderView, problem_of, sole_id_or};
use crate::Metadata;
use common::problem::{ProblemCode, Subject};
use common::wire::health::Severity;
use common::wire::health::events::{EventKind, EventNote, LEADER_EVENT, MAINTENANCE_EVENT};
use common::{Principal, StoreId};
use std::collections::{BTreeMap, BTreeSet};

/// A server flaps if this many of its outages begin within `WINDOW_MS`.
const OUTAGES_MIN: usize = 3;
const WINDOW_MS: u64 = 3_600_000;
/// The problem lasts for this many milliseconds after the last outage began, so that a check in every tenth
/// minute sees it.
const LASTS_MS: u64 = 30 * 60_000;
/// A new leader records within these times, in milliseconds, which stores and masters were down before its
/// election. Those may have been stopped on purpose, as in a restart of the whole cluster.
const INHERITED_STORE_MS: u64 = 4_000;
const INHERITED_MASTER_MS: u64 = 8_000;
/// Outages that are recorded within this many milliseconds have begun together.
const TOGETHER_MS: u64 = 1_500;

/// The beginning of an unplanned outage.
struct Outage<'a> {
    server: Principal,
    /// The store or the master. Stores count separately, since one outage of a server is an event for each.
    object: &'a str,
    age_ms: u64,
}

/// The servers that flap, and for how many milliseconds they have done so.
pub(super) struct FlappingServers(BTreeMap<Principal, u64>);

impl FlappingServers {
    pub(super) fn find(state: &Metadata, view: &LeaderView) -> FlappingServers {
        let mut series: BTreeMap<(Principal, &str), Vec<u64>> = BTreeMap::new();
        let outages = recent_outages(state, view.wall_ns);
        for together in outages.chunk_by(|a, b| a.age_ms.abs_diff(b.age_ms) <= TOGETHER_MS) {
            if !are_most_chunkservers(together, state) {
                for outage in together {
                    series.entry((outage.server, outage.object)).or_default().push(outage.age_ms);
                }
            }
        }

        let mut servers: BTreeMap<Principal, u64> = BTreeMap::new();
        for ((server, _), ages) in series {
            if let Some(ms) = flapping_ms(&ages) {
                let longest = servers.entry(server).or_default();
                *longest = ms.max(*longest);
            }
        }
        FlappingServers(servers)
    }

    pub(super) fn has_store(&self, store: StoreId, state: &Metadata) -> bool {
        state
            .storage()
            .store(store)
            .is_some_and(|store| self.0.contains_key(&Principal::Server(store.server)))
    }

    pub(super) fn problem(&self, state: &Metadata, view: &LeaderView) -> Option<Finding> {
        // A master that was removed has no address, and is left out.
        let address = |server: Principal| match server {
            Principal::Master(id) => view.masters.get(&id).map(|master| master.addr.clone()),
            Principal::Server(id) => {
                let (_, store) = state.storage().all_stores().find(|(_, store)| store.server == id)?;
                Some(store.register.addr.ip().to_string())
            }
            Principal::Client(_) => None,
        };
        let items = self.0.iter().filter_map(|(server, ms)| {
            let text = format!("{server} at {}", address(*server)?);
            Some((Item::of(Subject::Server(*server), text), *ms))
        });
        let remedy = format!(
            "These servers were down several times within an hour; `cairn admin events` says when. Check their links with `ip -s link`, and their logs for crashes. The warning ends {} min after the last outage, or when you announce the repair with `cairn admin maintenance {}`.",
            LASTS_MS / 60_000,
            sole_id_or(self.0.keys(), "SERVER")
        );
        problem_of(ProblemCode::ServersFlapping, Severity::Warning, items.collect(), remedy)
    }
}

/// The server that is down, if an event is the beginning of its outage.
pub(super) fn server_of_outage(note: &EventNote, state: &Metadata) -> Option<Principal> {
    let EventKind::ProblemBegan(_) = note.kind else { return None };
    match (note.problem_code()?, note.subject()?) {
        (ProblemCode::StoreDown, Subject::Store(store)) if !state.storage().is_declared_lost(store) => {
            Some(Principal::Server(state.storage().store(store)?.server))
        }
        (ProblemCode::MasterDown, Subject::Server(master @ Principal::Master(_))) => Some(master),
        _ => None,
    }
}

/// The unplanned outages that can still matter, the oldest first.
fn recent_outages(state: &Metadata, wall_ns: i64) -> Vec<Outage<'_>> {
    // Events of a clock that was ahead have no age.
    let aged = state.journal().events().after(0).rev().filter_map(|event| {
        Some((&event.note, u64::try_from(wall_ns.saturating_sub(event.wall_ns) / 1_000_000).ok()?))
    });
    let recent: Vec<(&EventNote, u64)> = aged.take_while(|(_, ms)| *ms < WINDOW_MS + LASTS_MS).collect();

    let mut outages: Vec<Outage> = vec![];
    let mut open = BTreeSet::new();
    let mut election_age_ms = u64::MAX;
    for (note, age_ms) in recent.into_iter().rev() {
        let key = (&note.code, &note.object);
        match (note.kind, note.code.as_str()) {
            (EventKind::Cluster, LEADER_EVENT) => election_age_ms = age_ms,
            (EventKind::Change, MAINTENANCE_EVENT) => {
                outages.retain(|old| note.subject() != Some(Subject::Server(old.server)))
            }
            (EventKind::ProblemEnded, _) => _ = open.remove(&key),
            _ => {}
        }
        let Some(server) = server_of_outage(note, state) else { continue };
        // A problem that becomes critical has a second event.
        let is_new = open.insert(key);
        let inherited_ms =
            if matches!(server, Principal::Master(_)) { INHERITED_MASTER_MS } else { INHERITED_STORE_MS };
        if is_new && note.actor.is_empty() && election_age_ms.saturating_sub(age_ms) > inherited_ms {
            outages.push(Outage { server, object: &note.object, age_ms });
        }
    }
    outages
}

/// Whether the leader has lost most chunkservers at once. Then it was probably stalled itself.
fn are_most_chunkservers(together: &[Outage], state: &Metadata) -> bool {
    let servers = together.iter().map(|outage| outage.server);
    let down: BTreeSet<Principal> = servers.filter(|server| matches!(server, Principal::Server(_))).collect();
    down.len() > 1 && 2 * down.len() as u64 > state.contents().servers_in_use()
}

/// For how long outages of these ages, the oldest first, have been a problem. `None` if they are none now.
fn flapping_ms(ages: &[u64]) -> Option<u64> {
    let dense = ages.windows(OUTAGES_MIN).filter(|run| run[0].abs_diff(run[OUTAGES_MIN - 1]) <= WINDOW_MS);
    let reached = dense.map(|run| run[OUTAGES_MIN - 1]);
    if reached.clone().min()? < LASTS_MS { reached.max() } else { None }
}
