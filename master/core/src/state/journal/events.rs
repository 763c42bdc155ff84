//! The history that the masters keep for administrators: the last events, the problems that have begun and
//! not ended, and the load of the last day. Nothing else depends on any of it.
//!
//! The leader composes the text of each event, so a better wording needs no new state machine version.

use crate::small_map::SmallMap;
use crate::{ClientScope, ROOT, page};
use bincode::{Decode, Encode};
use common::FileId;
use common::problem::ProblemCode;
use common::wire::health::Severity;
use common::wire::health::events::{EVENTS_MAX, Event, EventKind, EventNote, EventPage, EventQuery};
use std::ops::Bound;

/// When the event log is full, a source with more than this many events loses its oldest one. Without such a
/// source, the oldest event of all is evicted. So a noisy source displaces at most this many events of other
/// sources.
const EVENTS_PER_SOURCE: usize = 500;
/// Maximum number of events in a reply.
const PAGE_EVENTS_MAX: usize = 1000;

/// Identifies a problem from its beginning to its end. It is stored as text, as in [`EventNote`], because a
/// leader of a later build can record codes that this one does not know.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct ProblemKey {
    pub code: String,
    pub object: String,
}

impl ProblemKey {
    pub(crate) fn of(note: &EventNote) -> ProblemKey {
        ProblemKey { code: note.code.clone(), object: note.object.clone() }
    }

    pub(crate) fn known_code(&self) -> Option<ProblemCode> {
        ProblemCode::from_name(&self.code)
    }
}

/// Groups events for eviction.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct EventSource {
    code: String,
    actor_or_object: String,
}

fn source(note: &EventNote) -> EventSource {
    // `QUOTA_LOW` events count as one source: they have no actor, and one client could cause them for many
    // quotas.
    let has_object = note.actor.is_empty() && note.problem_code() != Some(ProblemCode::QuotaLow);
    let actor_or_object = if has_object { note.object.clone() } else { note.actor.clone() };
    EventSource { code: note.code.clone(), actor_or_object }
}

#[derive(Clone, Debug, Encode, Decode)]
pub(crate) struct RecordedEvent {
    event: Event,
    /// The roots of limited clients that contained the event's object when it was recorded.
    client_roots: Vec<FileId>,
}

/// A problem that has begun, and not ended.
#[derive(Clone, Copy, Debug, Encode, Decode)]
pub(crate) struct OpenProblem {
    severity: Severity,
    /// Log time at which the problem began.
    since_ns: u64,
}

/// The role of a caller that reads events, which decides which ones it may see.
#[derive(Clone, Copy, Debug)]
pub enum EventViewer {
    /// Administrators see everything.
    Administrator,
    /// Other clients see no addresses, and nothing about access. Those that are limited to a directory see
    /// only the changes within it.
    Client(Option<ClientScope>),
}

impl EventViewer {
    fn may_see(self, recorded: &RecordedEvent) -> bool {
        match self {
            EventViewer::Administrator => true,
            _ if matches!(recorded.event.note.kind, EventKind::Access | EventKind::Refusal) => false,
            EventViewer::Client(by) => {
                by.is_none_or(|by| by.root == ROOT || recorded.client_roots.contains(&by.root))
            }
        }
    }

    fn redact(self, event: &Event) -> Event {
        let mut event = event.clone();
        if let EventViewer::Client(_) = self {
            event.note.actor_addr.clear();
        }
        event
    }
}

#[derive(Clone, Debug, Default)]
pub struct Events {
    /// Events by number. The latest one is never removed, so no number is used twice.
    by_number: SmallMap<u64, RecordedEvent>,
    /// Derived from `by_number`.
    by_source: SmallMap<EventSource, SmallMap<u64, ()>>,
    open: SmallMap<ProblemKey, OpenProblem>,
}

impl Events {
    /// The number of the latest event, or 0.
    pub fn last_number(&self) -> u64 {
        self.by_number.get_max().map_or(0, |(number, _)| *number)
    }

    pub fn after(&self, number: u64) -> impl DoubleEndedIterator<Item = &Event> {
        self.recorded_after(number).map(|recorded| &recorded.event)
    }

    fn recorded_after(&self, number: u64) -> impl DoubleEndedIterator<Item = &RecordedEvent> {
        self.by_number.range((Bound::Excluded(number), Bound::Unbounded)).map(|(_, recorded)| recorded)
    }

    pub fn open_problems(&self) -> impl Iterator<Item = (ProblemKey, Severity)> {
        self.open.iter().map(|(key, open)| (key.clone(), open.severity))
    }

    /// The log's time at which the oldest open problem with this code began.
    pub(crate) fn problem_since(&self, code: ProblemCode) -> Option<u64> {
        self.open.iter().filter(|(key, _)| key.code == code.name()).map(|(_, open)| open.since_ns).min()
    }

    pub fn page(&self, viewer: EventViewer, query: EventQuery) -> EventPage {
        let is_asked =
            |recorded: &&RecordedEvent| recorded.event.wall_ns >= query.since_ns && viewer.may_see(recorded);
        let found = |after| self.recorded_after(after).filter(is_asked).map(|recorded| &recorded.event);
        let left_out = query.newest_max.and_then(|last| found(query.after).nth_back(last as usize));
        let shown =
            found(left_out.map_or(query.after, |event| event.number)).map(|event| viewer.redact(event));
        let events = page(shown, PAGE_EVENTS_MAX, common::wire::encoded_len);
        match events.last().map(|last| last.number).filter(|last| found(*last).next().is_some()) {
            Some(until) => EventPage { events, next_after: until, has_more: true },
            None => EventPage { events, next_after: self.last_number(), has_more: false },
        }
    }

    /// Records an event. The beginning and the end of a problem count once, however often leaders propose
    /// them.
    pub(crate) fn add(&mut self, note: &EventNote, roots: Vec<FileId>, wall_ns: i64, clock_ns: u64) {
        let key = ProblemKey::of(note);
        match (note.kind, self.open.get(&key).copied()) {
            (EventKind::ProblemBegan(severity), Some(open)) if severity <= open.severity => return,
            (EventKind::ProblemBegan(severity), open) => {
                self.open.insert(
                    key,
                    OpenProblem { severity, since_ns: open.map_or(clock_ns, |open| open.since_ns) },
                );
            }
            (EventKind::ProblemEnded, None) => return,
            (EventKind::ProblemEnded, Some(_)) => _ = self.open.remove(&key),
            (EventKind::Cluster | EventKind::Change | EventKind::Access | EventKind::Refusal, _) => {}
        }
        let event = Event { number: self.last_number() + 1, wall_ns, note: note.clone() };
        self.put(RecordedEvent { event, client_roots: roots });
        if self.by_number.len() > EVENTS_MAX {
            self.evict_one(&source(note));
        }
    }

    fn evict_one(&mut self, added: &EventSource) {
        let is_large = |numbers: &&SmallMap<u64, ()>| numbers.len() > EVENTS_PER_SOURCE;
        let largest = || self.by_source.values().filter(is_large).max_by_key(|numbers| numbers.len());
        let of_source = self
            .by_source
            .get(added)
            .filter(is_large)
            .or_else(largest)
            .and_then(|numbers| numbers.keys().next());
        let oldest = *of_source.or(self.by_number.keys().next()).expect("there are events");
        let source = source(&self.by_number.remove(&oldest).expect("it was just found").event.note);
        let numbers = self.by_source.get_mut(&source).expect("each event has its source");
        numbers.remove(&oldest);
        if numbers.is_empty() {
            self.by_source.remove(&source);
        }
    }

    pub(crate) fn put(&mut self, recorded: RecordedEvent) {
        let numbers = self.by_source.get_or_insert(source(&recorded.event.note), SmallMap::new());
        numbers.insert(recorded.event.number, ());
        self.by_number.insert(recorded.event.number, recorded);
    }

    pub(crate) fn recorded(&self) -> impl Iterator<Item = RecordedEvent> {
        self.by_number.values().cloned()
    }

    pub(crate) fn open(&self) -> &SmallMap<ProblemKey, OpenProblem> {
        &self.open
    }

    pub(crate) fn restore_problems(&mut self, list: Vec<(ProblemKey, OpenProblem)>) {
        self.open.extend(list);
    }
}
