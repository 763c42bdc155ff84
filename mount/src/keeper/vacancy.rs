//! The time in which no worker serves a mount.

use std::time::{Duration, Instant};

/// The pause after a worker that could not take over. What has made it fail, such as a full disk of the masters, needs time.
const START_AGAIN_AFTER: Duration = Duration::from_secs(1);

pub struct Vacancy {
    since: Instant,
    /// Whether the last worker has handed the mount over.
    is_planned: bool,
    /// When and why the last attempt to fill it has failed.
    failure: Option<(Instant, String)>,
}

/// What the keeper has to do about a vacancy.
pub enum Due {
    Nothing,
    /// Fail the calls that wait, as a worker would whose masters are silent. A restart must not cost the mount.
    RefuseCalls,
    /// End the mount, for this reason.
    End(String),
}

impl Vacancy {
    pub fn new(is_planned: bool) -> Vacancy {
        Vacancy { since: Instant::now(), is_planned, failure: None }
    }

    /// A worker could not take over. Returns whether its reason differs from that of the last one.
    pub fn on_failure(&mut self, why: &str) -> bool {
        self.failure.replace((Instant::now(), why.into())).is_none_or(|(_, last)| last != why)
    }

    pub fn may_start_worker(&self) -> bool {
        self.failure.as_ref().is_none_or(|(at, _)| at.elapsed() >= START_AGAIN_AFTER)
    }

    /// `wait` is how long programs may wait.
    pub fn due(&mut self, wait: Duration) -> Due {
        if self.since.elapsed() <= wait {
            return Due::Nothing;
        }
        if self.is_planned {
            self.since = Instant::now();
            return Due::RefuseCalls;
        }
        let cause = self.failure.as_ref().map(|(_, why)| format!(": {why}")).unwrap_or_default();
        Due::End(format!("its worker has ended, and no other has reached the masters in time{cause}"))
    }
}
