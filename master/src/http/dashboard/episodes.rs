//! Joins the beginning and the end of each problem, and finds the incidents of a day among the events.

use common::frozen_text::ProblemEnd;
use common::problem::ProblemCode;
use common::wire::health::Severity;
use common::wire::health::events::{Event, EventKind, EventNote};
use std::collections::{BTreeMap, BTreeSet};

pub const MINUTE_NS: i64 = 60_000_000_000;

/// How an episode has ended. Times are in nanoseconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The event has no duration.
    Moment,
    Ongoing,
    Ended(i64),
    /// From this time on, nothing is known of the problem.
    Unknown(i64),
}

/// A single event, or a problem from its beginning to its end.
#[derive(Clone, Debug)]
pub struct Episode {
    pub began_ns: i64,
    /// For a problem, its most serious note.
    pub note: EventNote,
    pub outcome: Outcome,
}

impl Episode {
    /// How serious a problem or an outage was. `None` for other events.
    pub fn severity(&self) -> Option<Severity> {
        match self.note.kind {
            EventKind::ProblemBegan(severity) => Some(severity),
            // An outage of the masters can only be recorded afterwards, as a single event.
            _ => (self.note.problem_code() == Some(ProblemCode::NoMajority)).then_some(Severity::Critical),
        }
    }

    /// Whether a part of the episode lies at or after this time.
    pub fn reaches(&self, since_ns: i64) -> bool {
        match self.outcome {
            Outcome::Moment => self.began_ns >= since_ns,
            Outcome::Ongoing => true,
            Outcome::Ended(at) | Outcome::Unknown(at) => at >= since_ns,
        }
    }
}

/// The episodes of these events. Both lists begin with the oldest.
pub fn episodes_of(events: &[Event]) -> Vec<Episode> {
    let mut episodes: Vec<Episode> = vec![];
    let mut open = BTreeMap::<(&str, &str), usize>::new();
    for Event { wall_ns, note, .. } in events {
        let key = (note.code.as_str(), note.object.as_str());
        let new = |outcome| Episode { began_ns: *wall_ns, note: note.clone(), outcome };
        match (note.kind, open.get(&key).copied()) {
            (EventKind::ProblemBegan(severity), Some(at)) if episodes[at].severity() < Some(severity) => {
                episodes[at].note = note.clone();
            }
            (EventKind::ProblemBegan(_), earlier) => {
                // The masters have evicted the end of the earlier episode.
                if let Some(at) = earlier {
                    episodes[at].outcome = Outcome::Unknown(episodes[at].began_ns);
                }
                open.insert(key, episodes.len());
                episodes.push(new(Outcome::Ongoing));
            }
            (EventKind::ProblemEnded, Some(at)) => {
                let is_unseen = note.problem_end() == Some(ProblemEnd::Unseen);
                episodes[at].outcome =
                    if is_unseen { Outcome::Unknown(*wall_ns) } else { Outcome::Ended(*wall_ns) };
                open.remove(&key);
            }
            _ => episodes.push(new(Outcome::Moment)),
        }
    }
    episodes
}

/// All episodes of one kind of problem.
pub struct Incident<'a> {
    /// The most serious episode; among equals, the latest.
    pub worst: &'a Episode,
    pub count: u64,
}

/// The incidents since a time. A problem that recurs cannot displace the others. A quota that was full does
/// not also count as nearly full.
pub fn incidents(episodes: &[Episode], since_ns: i64) -> Vec<Incident<'_>> {
    let recent =
        || episodes.iter().filter(move |episode| episode.severity().is_some() && episode.reaches(since_ns));
    let full = recent().filter(|episode| episode.note.problem_code() == Some(ProblemCode::QuotaFull));
    let full: BTreeSet<&str> = full.map(|episode| episode.note.object.as_str()).collect();

    let mut by_code = BTreeMap::<&str, Incident>::new();
    for episode in recent() {
        if episode.note.problem_code() == Some(ProblemCode::QuotaLow)
            && full.contains(episode.note.object.as_str())
        {
            continue;
        }
        let incident = by_code.entry(&episode.note.code).or_insert(Incident { worst: episode, count: 0 });
        incident.count += 1;
        if episode.severity() >= incident.worst.severity() {
            incident.worst = episode;
        }
    }

    by_code.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const WARNING: EventKind = EventKind::ProblemBegan(Severity::Warning);

    fn event(wall_ns: i64, kind: EventKind, code: &str) -> Event {
        Event { number: 0, wall_ns, note: EventNote::new(kind, code, "s1", "") }
    }

    #[test]
    fn a_problem_is_one_episode_at_its_worst() {
        let found = episodes_of(&[
            event(1, WARNING, "CORRUPTION"),
            event(2, EventKind::ProblemBegan(Severity::Critical), "CORRUPTION"),
            event(5, EventKind::ProblemEnded, "CORRUPTION"),
            event(7, WARNING, "CORRUPTION"),
        ]);
        let spans: Vec<_> = found.iter().map(|episode| (episode.began_ns, episode.outcome)).collect();
        assert_eq!(spans, [(1, Outcome::Ended(5)), (7, Outcome::Ongoing)]);
        assert_eq!(found[0].severity(), Some(Severity::Critical));
        assert_eq!(incidents(&found, 100)[0].count, 1, "only the ongoing one reaches this far");
    }

    #[test]
    fn a_flapping_store_does_not_bury_an_outage() {
        let mut events =
            vec![event(0, EventKind::Cluster, "NO_MAJORITY"), event(0, EventKind::Cluster, "LEADER")];
        for at in 1..=300 {
            events.extend([WARNING, EventKind::ProblemEnded].map(|kind| event(at, kind, "STORE_DOWN")));
        }
        let episodes = episodes_of(&events);
        let found = incidents(&episodes, 0);
        let counts: Vec<_> = found.iter().map(|one| (one.worst.note.code.as_str(), one.count)).collect();
        assert_eq!(counts, [("NO_MAJORITY", 1), ("STORE_DOWN", 300)]);
    }

    #[test]
    fn a_full_quota_hides_only_its_own_warning() {
        let mut events = [event(1, WARNING, "QUOTA_LOW"), event(2, WARNING, "QUOTA_FULL")];
        assert_eq!(incidents(&episodes_of(&events), 0).len(), 1);
        events[0].note.object = "f9".into();
        assert_eq!(incidents(&episodes_of(&events), 0).len(), 2);
    }
}
