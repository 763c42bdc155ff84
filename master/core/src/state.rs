//! The six owners of the state. Their fields are private to their folders.
//!
//! A method of an owner changes only that owner. It gets the `Step`, and any other owner that it reads, as
//! arguments. An owner lends a component for changes only if that keeps its own indexes, and never a plain
//! map.

pub(crate) mod access;
pub(crate) mod history;
pub(crate) mod journal;
pub(crate) mod namespace;
pub(crate) mod parts;
pub(crate) mod sharing;
pub(crate) mod storage;

use common::{Feature, Rules};

/// The circumstances under which an entry is applied, or the state is read.
#[derive(Clone, Copy, Debug, Default)]
pub struct Step {
    /// The state machine version in effect. It is 0, which means the same as 1, until the masters of a new
    /// cluster have agreed on one.
    pub(crate) rules: Rules,
    /// The log's time in nanoseconds. Only the stamps of entries advance it.
    pub(crate) clock_ns: u64,
    /// Increases when a cluster is recovered from one master or a backup.
    pub(crate) generation: u16,
    /// Whether the change that is being applied must delete nothing for good. False between entries.
    pub(crate) keeps_history: bool,
    /// Whether the change that is being applied is a step of a rollback, which quotas have judged as a whole.
    /// False between entries.
    pub(crate) passes_quotas: bool,
}

impl Step {
    /// Whether the state machine version in effect has a feature.
    pub(crate) fn has(self, feature: Feature) -> bool {
        self.rules.has(feature)
    }

    /// The log's time after `ms` more milliseconds.
    fn log_time_after(self, ms: Option<u64>) -> Option<u64> {
        ms.map(|ms| self.clock_ns.saturating_add(ms.saturating_mul(1_000_000)))
    }
}
