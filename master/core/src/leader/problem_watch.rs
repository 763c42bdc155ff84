//! Turns the reports on the cluster's health into events: when a problem begins, and when it ends.

use super::health::HealthCheck;
use super::health::findings::{Finding, Findings};
use crate::Metadata;
use crate::state::journal::events::ProblemKey;
use common::ChunkHandle;
use common::frozen_text::FrozenText;
use common::problem::{EventWording, ProblemCode, Subject};
use common::wire::health::events::{EventKind, EventNote};
use common::wire::health::{PROBLEM_ITEMS_MAX, Severity};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, Default)]
struct ProblemSet {
    /// The note for the beginning of each problem.
    problems: BTreeMap<ProblemKey, (Severity, EventNote)>,
    /// The codes of which the report has not named all objects.
    incomplete_codes: BTreeSet<ProblemCode>,
}

impl ProblemSet {
    /// The lack of servers is no event while the cluster has never had a chunk.
    fn of(report: &Findings, state: &Metadata) -> ProblemSet {
        let is_new = state.storage().next_chunk() <= ChunkHandle(1);
        let mut found = ProblemSet::default();
        for problem in report.problems.iter().filter(|problem| !is_new || !problem.code.is_of_installation())
        {
            found.add(problem);
        }

        let severity =
            report.problems.iter().filter(|problem| problem.code.is_symptom_of(ProblemCode::HostDown));
        found.add(&Finding {
            code: ProblemCode::HostDown,
            severity: severity.map(|problem| problem.severity).max().unwrap_or(Severity::Warning),
            items: report.down_hosts.iter().take(PROBLEM_ITEMS_MAX).cloned().collect(),
            count: report.down_hosts.len() as u64,
            ms: 0,
            remedy: String::new(),
        });

        // Reports omit under-replicated chunks while their repair progresses, but the event log has them.
        let lacking = report.chunks.iter().filter(|(want, live, _)| live < want);
        let count: u64 = lacking.map(|(.., chunks)| chunks).sum();
        if count > 0 {
            found.add(&Finding {
                code: ProblemCode::ReplicasMissing,
                severity: Severity::Warning,
                items: vec![],
                count,
                ms: 0,
                remedy: String::new(),
            });
        }
        found
    }

    fn add(&mut self, problem: &Finding) {
        let what = match (problem.code.event_wording(), problem.count) {
            (EventWording::PerItem(predicate), _) => return self.add_each_item(problem, predicate),
            (EventWording::ChunksHave(what), 1) => format!("1 chunk has {what}"),
            (EventWording::ChunksHave(what), count) => format!("{count} chunks have {what}"),
            (EventWording::Whole(sentence), _) => sentence.to_owned(),
        };
        let items: Vec<&str> = problem.items.iter().map(|item| item.text.as_str()).collect();
        let text = if items.is_empty() { what } else { format!("{what}: {}", items.join(", ")) };
        self.add_note(problem, None, &text);
    }

    fn add_each_item(&mut self, problem: &Finding, predicate: &str) {
        for item in &problem.items {
            self.add_note(problem, item.subject, &format!("{}{predicate}", item.text));
        }

        let named = problem.items.len() as u64;
        if problem.count > named {
            self.incomplete_codes.insert(problem.code);
            let text = format!("{} have this problem, and only {named} are named", problem.count);
            self.add_note(problem, None, &text);
        }
    }

    fn add_note(&mut self, problem: &Finding, subject: Option<Subject>, text: &str) {
        let object = subject.map_or(String::new(), |subject| subject.to_string());
        let note =
            EventNote::new(EventKind::ProblemBegan(problem.severity), problem.code.name(), &object, text);
        self.problems.insert(ProblemKey::of(&note), (problem.severity, note));
    }

    fn rules_out(&self, key: &ProblemKey) -> bool {
        let may_be_unnamed = key.known_code().is_some_and(|code| self.incomplete_codes.contains(&code));
        !self.problems.contains_key(key) && !may_be_unnamed
    }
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
    pub fn on_report(&mut self, report: &Findings, state: &Metadata) -> Vec<EventNote> {
        let now = ProblemSet::of(report, state);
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
                notes.push(end_note(&key, self.seen_problems.contains(&key), state));
            }
        }

        // One tenant can fill many quotas, or cause many overloads. Masters of every build evict the events of
        // one actor together, so with an actor these cannot push others out.
        let is_of_tenant = |code| matches!(code, ProblemCode::QuotaFull | ProblemCode::Overloaded);
        for note in notes.iter_mut().filter(|note| note.problem_code().is_some_and(is_of_tenant)) {
            note.actor = Subject::AllMasters.to_string();
        }

        self.seen_problems.extend(now.problems.keys().cloned());
        self.seen_problems.retain(|key| self.open_problems.contains_key(key));
        self.last_report = Some(now);
        notes
    }
}

/// The event for the end of a problem. A new leader that never saw the problem only says so, and does not
/// claim that it is over. Quotas are an exception, since every leader knows their usage.
fn end_note(key: &ProblemKey, was_seen: bool, state: &Metadata) -> EventNote {
    let ProblemKey { code, object } = key;
    let of = object_phrase(key, state);
    let is_over = was_seen || key.known_code().is_some_and(ProblemCode::is_about_quota);
    let text = match (key.known_code(), is_over) {
        (Some(ProblemCode::ReplicasMissing), _) => "all chunks have their live replicas again".into(),
        (_, true) => format!("health no longer reports {code}{of}"),
        (_, false) => format!("{} {code}{of}", FrozenText::UnseenProblem),
    };
    EventNote::new(EventKind::ProblemEnded, code, object, &text)
}

/// The words after the code of a problem that has ended, which say what had it. If the state has no name for
/// that, as for a deleted directory, they quote the problem's beginning.
fn object_phrase(key: &ProblemKey, state: &Metadata) -> String {
    let subject = Subject::parse(&key.object);
    if let Some(name) = subject.and_then(|subject| HealthCheck::new(state).name_of_subject(subject)) {
        return format!(" for {name}");
    }

    let beginning = state.journal().events().after(0).map(|event| &event.note).rfind(|note| {
        matches!(note.kind, EventKind::ProblemBegan(_)) && note.code == key.code && note.object == key.object
    });
    match (beginning, subject) {
        (Some(note), _) => format!(", which began with: {}", note.text),
        (None, Some(Subject::Directory(id))) => format!(" for a directory ({id})"),
        (None, _) if key.object.is_empty() => String::new(),
        (None, _) => format!(" for {}", key.object),
    }
}
