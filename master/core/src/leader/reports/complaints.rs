//! Remembers which clients could not reach which stores, for the health report and for moves of primaries.

use common::{Span, StoreId, Time};
use std::collections::BTreeMap;
use std::ops::Range;

/// How long a report is shown. A client has nothing more to report once its primaries have moved.
const COMPLAINT_TTL: Span = Span::from_ms(600_000);
/// How long a move counts as evidence against a store. An older one says nothing about a new failure.
const MOVE_TTL: Span = Span::from_ms(60_000);
/// Maximum number of clients that are named for a store.
const CLIENTS_MAX: usize = 3;
/// Failed requests count as evidence after this time. Clients that probe report sooner, so health can name them.
const FAILING_TIME_MIN: Span = Span::from_ms(5000);
/// A series of failed requests ends after this time without one.
const FAILURE_GAP_MAX: Span = Span::from_ms(60_000);

/// A store that clients could not reach, although it sent heartbeats.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnreachableStore {
    pub store: StoreId,
    /// The clients that have reported it last, the latest first.
    pub clients: Vec<String>,
    pub refused_moves: u64,
    /// The time since the first report.
    pub age_ms: u64,
}

#[derive(Clone, Debug, Default)]
struct Complaint {
    /// From the first to the last report in the latest series of failed requests.
    failures: Option<Range<Time>>,
    began: Time,
    /// Each client with the time of its last report, the latest first.
    clients: Vec<(String, Time)>,
    refused_moves: u64,
    /// When a report last moved a primary away from the store.
    moved_at: Option<Time>,
}

impl Complaint {
    fn recent_clients(&self, now: Time) -> impl Iterator<Item = &String> {
        self.clients.iter().filter(move |(_, at)| now.since(*at) < COMPLAINT_TTL).map(|(name, _)| name)
    }

    fn is_current(&self, now: Time) -> bool {
        self.recent_clients(now).next().is_some()
    }
}

/// The reports of clients, with at most one entry for each store.
#[derive(Clone, Debug, Default)]
pub(in crate::leader) struct Complaints(BTreeMap<StoreId, Complaint>);

impl Complaints {
    pub(super) fn add(&mut self, now: Time, store: StoreId, client: String, is_refused: bool) {
        let complaint = self.0.entry(store).or_default();
        if !complaint.is_current(now) {
            *complaint = Complaint { began: now, ..Complaint::default() };
        }
        complaint.clients.retain(|(name, _)| *name != client);
        complaint.clients.insert(0, (client, now));
        complaint.clients.truncate(CLIENTS_MAX);
        complaint.refused_moves += u64::from(is_refused);
    }

    /// Records a failed request, whose cause is unknown. Returns whether the store seems to be unreachable.
    pub(super) fn add_failed_request(&mut self, now: Time, store: StoreId) -> bool {
        let complaint = self.0.entry(store).or_default();
        let series = complaint.failures.take().filter(|series| now.since(series.end) < FAILURE_GAP_MAX);
        let since = series.map_or(now, |series| series.start);
        complaint.failures = Some(since..now);
        complaint.is_current(now) || now.since(since) >= FAILING_TIME_MIN
    }

    pub(super) fn add_move(&mut self, now: Time, store: StoreId) {
        self.0.entry(store).or_default().moved_at = Some(now);
    }

    pub(super) fn has_recent_move(&self, now: Time, store: StoreId) -> bool {
        let moved_at = self.0.get(&store).and_then(|complaint| complaint.moved_at);
        moved_at.is_some_and(|at| now.since(at) < MOVE_TTL)
    }

    pub(super) fn list(&self, now: Time) -> Vec<UnreachableStore> {
        let current = self.0.iter().filter(|(_, complaint)| complaint.is_current(now));
        current
            .map(|(store, complaint)| UnreachableStore {
                store: *store,
                clients: complaint.recent_clients(now).cloned().collect(),
                refused_moves: complaint.refused_moves,
                age_ms: now.since(complaint.began).ms_up(),
            })
            .collect()
    }
}
