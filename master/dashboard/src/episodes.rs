//! Joins the beginning and the end of each problem, and finds the incidents of a day among the events.

use common::frozen_text::ProblemEnd;
use common::problem::ProblemCode;
use common::wire::health::Severity;
use common::wire::health::events::{Event, EventKind, EventNote, TRASH_RECLAIMED_EVENT};
use std::collections::{BTreeMap, BTreeSet};

pub const MINUTE_NS: i64 = 60_000_000_000;
/// The events of one failure begin within this time of each other.
const SAME_FAILURE_NS: i64 = MINUTE_NS / 2;
/// The problems that have effects, each before those that can be its effect.
const CAUSES: [ProblemCode; 3] = [ProblemCode::HostDown, ProblemCode::DiskFailed, ProblemCode::StoreDown];
/// Only this many of the latest causes are compared with the other episodes.
const CAUSES_MAX: usize = 200;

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
            _ if self.note.code == TRASH_RECLAIMED_EVENT => Some(Severity::Warning),
            // An outage of the masters can only be recorded afterwards, as a single event.
            _ => (self.note.problem_code() == Some(ProblemCode::NoMajority)).then_some(Severity::Critical),
        }
    }

    /// Whether this episode is part of the failure with which `cause` began.
    fn follows_from(&self, cause: &Episode) -> bool {
        let Some((code, of_cause)) = self.note.problem_code().zip(cause.note.problem_code()) else {
            return false;
        };
        let is_simultaneous = self.began_ns.abs_diff(cause.began_ns) <= SAME_FAILURE_NS as u64;
        match of_cause {
            _ if code == of_cause => false,
            _ if code.follows_loss_of_store() => {
                is_simultaneous || self.began_ns > cause.began_ns && cause.reaches(self.began_ns)
            }
            ProblemCode::HostDown => is_simultaneous && code.is_symptom_of(of_cause),
            _ => is_simultaneous && code.is_symptom_of(of_cause) && self.note.object == cause.note.object,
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
    /// The codes of the problems that these episodes have caused.
    pub effects: BTreeSet<&'a str>,
}

/// The incidents since a time. A problem that recurs cannot displace the others. A quota that was full does
/// not also count as nearly full, and the effects of a failure are no incidents of their own.
pub fn incidents(episodes: &[Episode], since_ns: i64) -> Vec<Incident<'_>> {
    let recent =
        || episodes.iter().filter(move |episode| episode.severity().is_some() && episode.reaches(since_ns));
    let full = recent().filter(|episode| episode.note.problem_code() == Some(ProblemCode::QuotaFull));
    let full: BTreeSet<&str> = full.map(|episode| episode.note.object.as_str()).collect();

    let rank_of =
        |episode: &Episode| CAUSES.iter().position(|code| episode.note.problem_code() == Some(*code));
    let mut causes =
        Vec::from_iter(recent().rev().filter(|episode| rank_of(episode).is_some()).take(CAUSES_MAX));
    common::cold::sort_by_key(&mut causes, |episode| rank_of(episode));
    let all_causes = causes.clone();
    causes.retain(|episode| !all_causes.iter().any(|cause| episode.follows_from(cause)));

    let mut effects = BTreeMap::<&str, BTreeSet<&str>>::new();
    let mut by_code = BTreeMap::<&str, Incident>::new();
    for episode in recent() {
        if episode.note.problem_code() == Some(ProblemCode::QuotaLow)
            && full.contains(episode.note.object.as_str())
        {
            continue;
        }
        if let Some(cause) = causes.iter().find(|cause| episode.follows_from(cause)) {
            effects.entry(&cause.note.code).or_default().insert(&episode.note.code);
            continue;
        }
        let new = Incident { worst: episode, count: 0, effects: BTreeSet::new() };
        let incident = by_code.entry(&episode.note.code).or_insert(new);
        incident.count += 1;
        if episode.severity() >= incident.worst.severity() {
            incident.worst = episode;
        }
    }

    let with_effects =
        |(code, incident)| Incident { effects: effects.remove(code).unwrap_or_default(), ..incident };
    by_code.into_iter().map(with_effects).collect()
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
    fn a_failure_is_one_incident_with_its_effects() {
        let ended = |at, code| event(at, EventKind::ProblemEnded, code);
        let mut events = Vec::from(
            ["STORE_DOWN", "MASTER_DOWN", "HOST_DOWN", "REPLICAS_MISSING"]
                .map(|code| event(1, WARNING, code)),
        );
        events.extend(["STORE_DOWN", "HOST_DOWN", "REPLICAS_MISSING"].map(|code| ended(MINUTE_NS, code)));
        events.extend(["CORRUPTION", "DISK_FAILED"].map(|code| event(5 * MINUTE_NS, WARNING, code)));
        events.push(event(9 * MINUTE_NS, WARNING, "SPACE_LOW"));
        events.push(event(9 * MINUTE_NS, EventKind::Cluster, TRASH_RECLAIMED_EVENT));
        let episodes = episodes_of(&events);
        let text = |one: &Incident| {
            format!("{}: {}", one.worst.note.code, Vec::from_iter(one.effects.clone()).join(" "))
        };
        assert_eq!(
            Vec::from_iter(incidents(&episodes, 0).iter().map(text)),
            [
                "DISK_FAILED: CORRUPTION SPACE_LOW",
                "HOST_DOWN: MASTER_DOWN REPLICAS_MISSING STORE_DOWN",
                "TRASH_RECLAIMED: "
            ]
        );
    }

    #[test]
    fn a_full_quota_hides_only_its_own_warning() {
        let mut events = [event(1, WARNING, "QUOTA_LOW"), event(2, WARNING, "QUOTA_FULL")];
        assert_eq!(incidents(&episodes_of(&events), 0).len(), 1);
        events[0].note.object = "f9".into();
        assert_eq!(incidents(&episodes_of(&events), 0).len(), 2);
    }
}
