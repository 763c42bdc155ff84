//! Turns the reports on the cluster's health into events: when a problem begins, and when it ends.

use crate::events::ProblemKey;
use common::wire::health::events::{EventKind, EventNote};
use common::wire::health::{HealthReport, Problem, Severity, UNSEEN_PROBLEM_TEXT};
use std::collections::{BTreeMap, BTreeSet};

/// Event code for under-replicated chunks. The health report omits them while their repair progresses, but
/// the event log records them.
const REPLICAS_MISSING: &str = "REPLICAS_MISSING";

#[derive(Clone, Debug, Default)]
struct ProblemSet {
    /// The note for the beginning of each problem.
    problems: BTreeMap<ProblemKey, (Severity, EventNote)>,
    /// The codes of which the report has not named all objects.
    incomplete_codes: BTreeSet<String>,
}

impl ProblemSet {
    fn of(report: &HealthReport) -> ProblemSet {
        let mut found = ProblemSet::default();
        for problem in &report.problems {
            let Problem { code, severity, items, count, .. } = problem;
            let Some(predicate) = item_suffix(code) else {
                found.add(*severity, code, "", &problem_text(problem));
                continue;
            };
            for item in items {
                let object = match code.as_str() {
                    // Identify the directory by its id, which survives a rename.
                    "QUOTA_LOW" | "MIRROR_LATE" | "TRANSFER_STOPPED" => {
                        item.rsplit_once("): ").and_then(|(directory, _)| directory.rsplit('(').next())
                    }
                    _ => item.split(' ').next(),
                };
                found.add(*severity, code, object.unwrap_or(item), &format!("{item}{predicate}"));
            }
            if *count > items.len() as u64 {
                found.incomplete_codes.insert(code.clone());
                found.add(
                    *severity,
                    code,
                    "",
                    &format!("{count} have this problem, and only {} are named", items.len()),
                );
            }
        }
        let lacking = report.chunks.iter().filter(|(want, live, _)| live < want).map(|(.., chunks)| chunks);
        if let lacking @ 1.. = lacking.sum() {
            found.add(
                Severity::Warning,
                REPLICAS_MISSING,
                "",
                &format!("{} too few live replicas", chunks_have_text(lacking)),
            );
        }
        found
    }

    fn add(&mut self, severity: Severity, code: &str, object: &str, text: &str) {
        let note = EventNote::new(EventKind::ProblemBegan(severity), code, object, text);
        self.problems.insert((note.code.clone(), note.object.clone()), (severity, note));
    }

    fn rules_out(&self, key: &ProblemKey) -> bool {
        !self.problems.contains_key(key) && !self.incomplete_codes.contains(&key.0)
    }
}

/// For problems that get an event per item: the text that follows the item's name.
fn item_suffix(code: &str) -> Option<&'static str> {
    Some(match code {
        "STORE_DOWN" => " is down",
        "DISK_FAILED" => " is out of service because of its disk",
        "DISK_SLOW" => " is slow or unreachable again and again",
        "CORRUPTION" => " has had damaged copies",
        "DISK_ERRORS" => " has had repeated errors of its disk",
        "STORE_NO_DESCRIPTORS" => " is out of service for lack of file descriptors",
        "SERVERS_FLAPPING" => " is down again and again",
        "STORE_UNREACHABLE" => "",
        "SCRUB_LATE" => " has not checked all its data in time",
        "MASTER_DOWN" => " does not answer",
        "MASTER_BEHIND" => " runs, but does not keep up with the log",
        "MASTER_FULL" => " has a full disk",
        "MASTERS_DIFFER" => " has another state than the leader",
        "CLOCKS_DIFFER" | "QUOTA_LOW" | "MIRROR_LATE" | "TRANSFER_STOPPED" => "",
        _ => return None,
    })
}

fn chunks_have_text(count: u64) -> String {
    if count == 1 { "1 chunk has".into() } else { format!("{count} chunks have") }
}

fn problem_text(Problem { code, items, count, .. }: &Problem) -> String {
    let what = match code.as_str() {
        "ONE_REPLICA" => format!("{} a single live replica", chunks_have_text(*count)),
        "DATA_UNAVAILABLE" => format!("{} no live replica", chunks_have_text(*count)),
        "DATA_LOST" => format!("{} lost all replicas", chunks_have_text(*count)),
        "REPAIR_STALLED" => format!("{} waited long for a repair", chunks_have_text(*count)),
        "CORRUPTION_STAYS" => "damaged copies cannot be replaced".into(),
        "REPLICAS_DIFFER" => "replicas have different data".into(),
        "SPACE_FULL" => "no new chunk can be stored".into(),
        "SPACE_LOW" => "little space is left".into(),
        "SERVERS_FEW" => "too few servers are up for new chunks".into(),
        "MASTERS_OUTDATED" => "stores refuse the masters, which lack acknowledged changes".into(),
        "MASTERS_FEW" => "the failure of one master or host would stop the cluster".into(),
        "REPLICAS_FEW" => "the cluster has too few chunkservers".into(),
        "RACKS_FEW" => "replicas have to share racks".into(),
        "RACK_FULL" => "racks are nearly full".into(),
        "RACK_CROWDED" => "racks have too many strips of a chunk".into(),
        "VERSIONS_MIXED" => "chunkservers have different versions".into(),
        "SNAPSHOTS_MANY" => "few more snapshots can be taken".into(),
        "ADDRESS_LOCAL" => "servers have loopback addresses".into(),
        _ => "health reports a problem".into(),
    };
    if items.is_empty() { what } else { format!("{what}: {}", items.join(", ")) }
}

/// Tracks the health problems within one term. A problem begins or ends when two reports in a row agree on
/// that, so a quick restart of a server is no event.
#[derive(Clone, Debug, Default)]
pub struct ProblemWatch {
    last_report: Option<ProblemSet>,
    /// The problems whose beginning is an event already.
    open_problems: BTreeMap<ProblemKey, Severity>,
    /// The open problems that this leader has observed itself.
    seen_problems: BTreeSet<ProblemKey>,
}

impl ProblemWatch {
    /// Adopts the open problems from the replicated state. In versions without events, this is not called,
    /// and the watch uses its own record.
    pub fn set_open_problems(&mut self, open: impl Iterator<Item = (ProblemKey, Severity)>) {
        self.open_problems = open.collect();
    }

    /// The events for the problems that begin or end with this report.
    pub fn on_report(&mut self, report: &HealthReport) -> Vec<EventNote> {
        let now = ProblemSet::of(report);
        let mut notes = vec![];
        if let Some(last) = &self.last_report {
            for (key, (severity, note)) in
                now.problems.iter().filter(|(key, _)| last.problems.contains_key(*key))
            {
                if self.open_problems.get(key).is_none_or(|known| known < severity) {
                    self.open_problems.insert(key.clone(), *severity);
                    notes.push(note.clone());
                }
            }
            // Put the problems of single servers before their cluster-wide consequences.
            common::cold::sort_by_key(&mut notes, |note| note.object.is_empty());
            for (key, _) in
                self.open_problems.extract_if(.., |key, _| now.rules_out(key) && last.rules_out(key))
            {
                notes.push(end_note(&key, self.seen_problems.contains(&key)));
            }
        }
        self.seen_problems.extend(now.problems.keys().cloned());
        self.seen_problems.retain(|key| self.open_problems.contains_key(key));
        self.last_report = Some(now);
        notes
    }
}

/// The event for the end of a problem. A new leader that never saw the problem only says so, and does not
/// claim that it is over.
fn end_note(key: &ProblemKey, was_seen: bool) -> EventNote {
    let (code, object) = key;
    let of = if object.is_empty() { String::new() } else { format!(" for {object}") };
    let text = match (code.as_str(), was_seen) {
        (REPLICAS_MISSING, _) => "all chunks have their live replicas again".into(),
        (_, true) => format!("health no longer reports {code}{of}"),
        (_, false) => format!("{UNSEEN_PROBLEM_TEXT} {code}{of}"),
    };
    EventNote::new(EventKind::ProblemEnded, code, object, &text)
}
