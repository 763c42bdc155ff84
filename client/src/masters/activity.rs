//! Tells the leader how much this client reads and writes, and how long it waits for that. The masters do not
//! see it otherwise.

use super::Masters;
use common::Code;
use common::wire::Late;
use common::wire::client_master::{MasterReply, MasterRequest};
use common::wire::figures::clients::{ACTIVITY_REPORT_MS, Activity, IoCounts, Process};
use common_net::Wait;
use std::sync::{Mutex, OnceLock, Weak};
use std::time::{Duration, Instant};

const REPORT_EVERY: Duration = Duration::from_millis(ACTIVITY_REPORT_MS);
/// A client without store traffic still reports this often, so that a new leader learns of it.
const IDLE_REPORT_EVERY: Duration = Duration::from_secs(15);
/// The pause after a leader of an earlier build has not understood a report.
const UNSUPPORTED_PAUSE: Duration = Duration::from_secs(600);
/// A closing client sends a final report only for at least this much I/O. Less is not worth the wait.
const FINAL_REPORT_BYTES_MIN: u64 = 1 << 20;

static PROGRAM_NAME: OnceLock<String> = OnceLock::new();

/// Sets the program name that administrators see for this process's clients, instead of the process name.
/// Only the first call counts, and only before a client is used.
pub fn set_program_name(name: &str) {
    PROGRAM_NAME.get_or_init(|| name.into());
}

fn process_info() -> Process {
    let own_name = || std::fs::read_to_string("/proc/self/comm").unwrap_or_default().trim().into();
    let program = PROGRAM_NAME.get_or_init(own_name).clone();
    let host = common_net::host_name();
    Process { program, pid: std::process::id(), host, build: common::version().into() }
}

/// The values of the counters at the last report.
#[derive(Default)]
pub(super) struct ReportedCounts(Mutex<IoCounts>);

impl ReportedCounts {
    /// Returns the increase since the last report and marks it as reported, if `is_due` accepts it.
    fn take_increase(&self, now: IoCounts, is_due: impl FnOnce(IoCounts) -> bool) -> Option<IoCounts> {
        let mut reported = self.0.lock().expect("never poisoned");
        let new = now.since(*reported);
        is_due(new).then(|| *reported = now).map(|()| new)
    }
}

/// Sends activity reports periodically, until the client is dropped.
pub(super) async fn report_periodically(weak: Weak<Masters>) {
    let mut pause = REPORT_EVERY;
    let mut described = None::<Instant>;
    loop {
        tokio::time::sleep(pause).await;
        let Some(masters) = weak.upgrade() else { return };
        let is_unknown = described.is_none_or(|at| at.elapsed() >= IDLE_REPORT_EVERY);
        let is_due =
            |new: IoCounts| new.store_requests + new.bytes() > 0 || is_unknown && new.master_requests > 0;
        let Some(reply) = masters.report_activity(is_due).await else { continue };
        described = Some(Instant::now());
        let is_unsupported = matches!(reply, MasterReply::Refused { code: Code::BadBody, .. });
        pause = if is_unsupported { UNSUPPORTED_PAUSE } else { REPORT_EVERY };
    }
}

impl Masters {
    /// Sends a report if one is due. An unanswered report is not repeated, since it would be stale.
    async fn report_activity(&self, is_due: impl FnOnce(IoCounts) -> bool) -> Option<MasterReply> {
        let counts = self.reported_counts.take_increase(self.counts.totals(), is_due)?;
        let waits = Late(self.counts.take_waits());
        let request = MasterRequest::Activity(Activity { process: process_info(), counts, waits });
        self.group.ask(&request, Wait::Short, Instant::now() + REPORT_EVERY).await.ok()
    }

    /// Sends a final report. Otherwise, the load of many short-lived programs would never be seen.
    pub(super) async fn report_final_activity(&self) {
        self.report_activity(|new| new.bytes() >= FINAL_REPORT_BYTES_MIN).await;
    }
}
