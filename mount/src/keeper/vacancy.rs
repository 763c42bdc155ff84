//! The time in which no worker serves a mount.

use std::time::{Duration, Instant};

/// Retry delay after a worker has failed to take over. The cause, such as a full disk of the masters, needs
/// time to clear.
const RESTART_DELAY: Duration = Duration::from_secs(1);

pub struct WorkerOutage {
    since: Instant,
    /// Whether the last worker has handed the mount over.
    is_planned: bool,
    /// When and why a new worker last failed to take over.
    last_failure: Option<(Instant, String)>,
}

pub enum OutageAction {
    Nothing,
    /// Fail the waiting requests, as a worker does whose masters are unreachable. A planned restart must not
    /// end the mount.
    RefuseCalls,
    EndMount(String),
}

impl WorkerOutage {
    pub fn new(is_planned: bool) -> WorkerOutage {
        WorkerOutage { since: Instant::now(), is_planned, last_failure: None }
    }

    /// Records that a worker has failed to take over. Returns whether the reason differs from the previous
    /// failure's.
    pub fn on_failure(&mut self, why: &str) -> bool {
        self.last_failure.replace((Instant::now(), why.into())).is_none_or(|(_, last)| last != why)
    }

    pub fn may_start_worker(&self) -> bool {
        self.last_failure.as_ref().is_none_or(|(at, _)| at.elapsed() >= RESTART_DELAY)
    }

    /// The action that is due now. `wait` is how long programs may wait for a worker.
    pub fn next_action(&mut self, wait: Duration) -> OutageAction {
        if self.since.elapsed() <= wait {
            return OutageAction::Nothing;
        }
        if self.is_planned {
            self.since = Instant::now();
            return OutageAction::RefuseCalls;
        }
        let cause = self.last_failure.as_ref().map(|(_, why)| format!(": {why}")).unwrap_or_default();
        OutageAction::EndMount(format!(
            "its worker has ended, and no other has reached the masters in time{cause}"
        ))
    }
}
