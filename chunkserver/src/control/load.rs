//! Reports the load of a store to the leading master, which keeps an hour of it for plots.

use crate::control::{Server, ask, fetch_rules};
use crate::directory::{last_scrub, scrub_cursor};
use common::wire::Late;
use common::wire::chunk_master::StoreRequest;
use common::wire::figures::FIGURES_MS;
use common::{Code, Feature, SessionId, StoreId};
use common_net::Unanswered;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const REPORT_INTERVAL: Duration = Duration::from_millis(FIGURES_MS);
/// A report without a response within this time is not repeated: the next one contains the same counters.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause before the masters are asked again for their state machine version.
const VERSION_POLL: Duration = Duration::from_secs(1);
/// Pause after masters of an earlier build have refused a report. They may be upgraded meanwhile.
const UNSUPPORTED_PAUSE: Duration = Duration::from_secs(60);

/// Reports the load of the store at `index` in the configuration during this lease. Also sets
/// `takes_late_fields` again once all masters accept the newer trailing fields (`Late`).
pub async fn report(
    server: &Server,
    index: usize,
    store: StoreId,
    session: SessionId,
    takes_late_fields: &AtomicBool,
) -> ! {
    let mut pause = REPORT_INTERVAL;
    loop {
        let until = Instant::now() + pause;
        // Poll the masters' version often: until heartbeats carry the newer fields, the store gets no fences
        // and no erasure-coding jobs.
        while Instant::now() < until {
            if !takes_late_fields.load(Ordering::Relaxed)
                && let Some(rules) = fetch_rules(&server.masters, Instant::now() + REPORT_TIMEOUT).await
            {
                takes_late_fields.store(rules.has(Feature::LateFields), Ordering::Relaxed);
            }
            tokio::time::sleep_until(until.min(Instant::now() + VERSION_POLL).into()).await;
        }
        pause = REPORT_INTERVAL;
        if let Some(at) = server.monitor.scrub_to_record(index) {
            let dir = server.dirs[index].clone();
            common_net::task::spawn(async move { dir.run(move |path| last_scrub::record(path, at)).await });
        }
        if let Some(cursor) = server.monitor.scrub_cursor_to_record(index) {
            let dir = server.dirs[index].clone();
            common_net::task::spawn(
                async move { dir.run(move |path| scrub_cursor::record(path, cursor)).await },
            );
        }
        let may_send_late = takes_late_fields.load(Ordering::Relaxed);
        let Some(figures) = server.monitor.load_figures(index, server.config.scrub_period_s) else {
            continue;
        };
        let late = (server.monitor.scrub_per_mille(index), Late(server.monitor.disk_times(index)));
        let scrub_and_disk = if may_send_late { Late(late) } else { Late::default() };
        let request = StoreRequest::Figures { store, session, figures, scrub_and_disk };
        let answer = ask(&server.masters, &request, REPORT_TIMEOUT).await;
        if matches!(answer, Err(Unanswered::Refused(refusal)) if refusal.code == Code::BadBody) {
            pause = UNSUPPORTED_PAUSE;
            continue;
        }
        let requests = server.monitor.slow_requests(index);
        if !requests.is_empty() {
            // Best effort: the list of slow requests is only diagnostic.
            let _ =
                ask(&server.masters, &StoreRequest::SlowRequests { store, requests }, REPORT_TIMEOUT).await;
        }
    }
}
