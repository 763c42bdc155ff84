//! What the checks of health find. Codes and subjects are still types here, so `ProblemWatch` can tell the
//! problems apart without reading their texts. `Findings::into_report` prints them for the wire.

use common::problem::{EventWording, ProblemCode, Subject};
use common::wire::health::{HealthReport, Incident, IncidentReport, PROBLEM_ITEMS_MAX, Problem, Severity};

/// One of the things that a problem affects.
#[derive(Clone, Debug)]
pub struct Item {
    /// Identifies the item from one report to the next. Only problems with an event per item need it.
    pub subject: Option<Subject>,
    pub text: String,
}

impl Item {
    pub fn of(subject: Subject, text: String) -> Item {
        Item { subject: Some(subject), text }
    }
}

impl From<String> for Item {
    fn from(text: String) -> Item {
        Item { subject: None, text }
    }
}

/// A problem as the leader knows it. The fields mean the same as in [`Problem`], but there can be more items.
#[derive(Clone, Debug)]
pub struct Finding {
    pub code: ProblemCode,
    pub severity: Severity,
    pub items: Vec<Item>,
    pub count: u64,
    pub ms: u64,
    pub remedy: String,
}

impl Finding {
    fn into_problem(self) -> Problem {
        let Finding { code, severity, items, count, ms, remedy } = self;
        let items = items.into_iter().take(PROBLEM_ITEMS_MAX).map(|item| item.text).collect();
        Problem { code: code.name().into(), severity, items, count, ms, remedy }
    }
}

/// The result of all checks. The fields mean the same as in [`HealthReport`].
#[derive(Clone, Debug, Default)]
pub struct Findings {
    pub problems: Vec<Finding>,
    pub incidents: Vec<Incident>,
    /// The hosts that are down, each under its first server.
    pub down_hosts: Vec<Item>,
    pub chunks: Vec<(u8, u8, u64)>,
    pub usable_free: u64,
}

impl Findings {
    pub fn into_incident_report(mut self) -> IncidentReport {
        IncidentReport { incidents: std::mem::take(&mut self.incidents), health: self.into_report() }
    }

    pub fn into_report(self) -> HealthReport {
        let problems = self.problems.into_iter().map(Finding::into_problem).collect();
        HealthReport { problems, chunks: self.chunks, usable_free: self.usable_free }
    }
}

/// A problem of `count` things that has lasted for `ms` milliseconds. Only the first items are kept.
pub(super) fn problem(
    code: ProblemCode,
    severity: Severity,
    count: u64,
    ms: u64,
    items: Vec<impl Into<Item>>,
    remedy: impl Into<String>,
) -> Finding {
    let items: Vec<Item> = items.into_iter().take(PROBLEM_ITEMS_MAX).map(Into::into).collect();
    if let EventWording::PerItem(_) = code.event_wording() {
        debug_assert!(items.iter().all(|item| item.subject.is_some()), "{code} needs `Item::of`");
    }
    Finding { code, severity, items, count, ms, remedy: remedy.into() }
}

/// A problem of some items, each with its age. `None` if there are no items.
pub(super) fn problem_of(
    code: ProblemCode,
    severity: Severity,
    items: Vec<(Item, u64)>,
    remedy: impl Into<String>,
) -> Option<Finding> {
    let ms = items.iter().map(|(_, ms)| *ms).max()?;
    let count = items.len() as u64;
    let items: Vec<Item> = items.into_iter().map(|(item, _)| item).collect();
    Some(problem(code, severity, count, ms, items, remedy))
}
