//! The health of a cluster: its problems, and what an administrator does about them.

pub mod events;
pub mod outlook;
pub mod stops;

use crate::problem::{ItemContent, ProblemCode};
use bincode::{Decode, Encode};

/// Maximum number of affected items that a problem names.
pub const PROBLEM_ITEMS_MAX: usize = 10;

/// The first words of the event with which a leader closes a problem that only its predecessor has seen. Such
/// a problem may still exist. Stored events have no other mark for this, so the words must stay.
pub const UNSEEN_PROBLEM_TEXT: &str = "the new leader does not see";

/// How serious a problem is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum Severity {
    /// Data is safe, and clients can read and write, but something needs attention.
    Warning,
    /// Data is lost or at risk, or clients cannot read or write.
    Critical,
}

impl Severity {
    /// The severity as text: `warning` or `critical`.
    pub fn text(self) -> &'static str {
        match self {
            Severity::Warning => "warning",
            Severity::Critical => "critical",
        }
    }
}

/// A problem of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Problem {
    /// The kind of problem, for example `ONE_REPLICA`. It is text, so that a client can show kinds that only
    /// later builds know.
    pub code: String,
    /// How serious the problem is.
    pub severity: Severity,
    /// The first affected items as users know them: servers, stores, paths or chunks; at most
    /// `PROBLEM_ITEMS_MAX`.
    pub items: Vec<String>,
    /// The number of affected items.
    pub count: u64,
    /// For how long the leader has seen the problem, in milliseconds.
    pub ms: u64,
    /// The remedy for an administrator: one or two sentences, with the command.
    pub remedy: String,
}

impl Problem {
    /// The kind of problem. `None` if only later builds know it.
    pub fn known_code(&self) -> Option<ProblemCode> {
        ProblemCode::from_name(&self.code)
    }

    /// Whether the problem is of this kind.
    pub fn is(&self, code: ProblemCode) -> bool {
        self.code == code.name()
    }

    /// Whether `items` is known to contain no file names.
    pub fn names_no_files(&self) -> bool {
        // Codes that begin like this are about servers, also in later builds.
        let of_servers =
            ["STORE_", "DISK_", "MASTER", "RACK", "SPACE_", "SERVERS_", "SCRUB_", "CLOCKS_", "VERSIONS_"];
        match self.known_code() {
            Some(code) => code.item_content() == ItemContent::NoPaths,
            None => of_servers.iter().any(|start| self.code.starts_with(start)),
        }
    }
}

/// The leader's answer to `MasterRequest::HealthReport`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct HealthReport {
    /// All problems, critical ones first.
    pub problems: Vec<Problem>,
    /// A histogram of chunks, with rows of (configured replicas, live replicas, number of chunks).
    pub chunks: Vec<(u8, u8, u64)>,
    /// Bytes that clients can still store, with all replicas on different servers.
    pub usable_free: u64,
}

/// One failure, such as that of a host, and the problems that it causes.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Incident {
    /// What has failed: `node1 is down`.
    pub title: String,
    /// The positions of its problems in [`HealthReport::problems`]. A problem has at most one incident.
    pub problems: Vec<u32>,
    /// What to do, in place of the remedies of those problems.
    pub remedy: String,
}

/// The leader's answer to `MasterRequest::Incidents`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct IncidentReport {
    /// The problems, each with a remedy of its own.
    pub health: HealthReport,
    /// The failures that explain some of them.
    pub incidents: Vec<Incident>,
}

impl IncidentReport {
    /// The problems that an incident causes.
    pub fn effects_of<'a>(&'a self, incident: &'a Incident) -> impl Iterator<Item = &'a Problem> {
        incident.problems.iter().filter_map(|at| self.health.problems.get(*at as usize))
    }

    /// The problems of this severity that belong to no incident. Critical ones are shown above the incidents.
    pub fn other_problems(&self, severity: Severity) -> impl Iterator<Item = &Problem> {
        let is_effect = |at: &u32| self.incidents.iter().any(|incident| incident.problems.contains(at));
        (0..)
            .zip(&self.health.problems)
            .filter(move |(at, _)| !is_effect(at))
            .map(|(_, problem)| problem)
            .filter(move |problem| problem.severity == severity)
    }
}
