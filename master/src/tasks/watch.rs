//! Monitoring by the leader: keeps the latest health report for metrics, records changes of health as events,
//! and records the load of each minute.

use super::minutes::MinuteRecorder;
use crate::server::Master;
use common::Principal;
use common::wire::health::events::{EventKind, EventNote, LEADER_EVENT};
use master_core::findings::Findings;
use master_core::leader::ProblemWatch;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The shortest and the longest pause between two reports.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// The pause is this multiple of a report's cost, clamped to `PAUSE_MIN..=PAUSE_MAX`.
const REPORT_PAUSE_FACTOR: u32 = 50;
/// How often a follower checks whether it has become the leader.
const FOLLOWER_PAUSE: Duration = Duration::from_millis(200);

/// Spaces the reports by their cost, which is the shortest of their recent durations. The others include waits
/// for followers and for a busy host. A long pause after each of those would hide short outages.
#[derive(Default)]
struct ReportPace {
    recent: [Duration; 16],
}

impl ReportPace {
    fn pause_after(&mut self, duration: Duration) -> Duration {
        self.recent.rotate_right(1);
        self.recent[0] = duration;
        let cost = self.recent.into_iter().fold(duration, Duration::min);
        (cost * REPORT_PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX)
    }
}

pub async fn run(master: Arc<Master>) {
    loop {
        *master.last_health.lock() = None;
        tokio::time::sleep(FOLLOWER_PAUSE).await;
        // After `ensure_linearizable`, the state has all events that earlier leaders recorded.
        if let Some(term) = master.leader.leading_term()
            && master.leader.ensure_linearizable().await.is_ok()
        {
            monitor_term(&master, term).await;
        }
    }
}

async fn monitor_term(master: &Master, term: u64) {
    let mut problems = ProblemWatch::default();
    let mut pace = ReportPace::default();
    let mut minutes = MinuteRecorder::new(master, term);
    let mut was_kept = None;

    while master.leader.leading_term() == Some(term) {
        // A term can begin under a state machine version that keeps no events.
        if was_kept.is_none_or(|was_kept: bool| !was_kept && master.keeps_events()) {
            was_kept = Some(master.keeps_events());
            master.record_event(new_leader_note(master, term), Some(term)).await;
        }

        // The wait for late heartbeats is no cost of the report. Without a quorum there is no report.
        let is_known = master.live_stores().await.is_ok();
        let began = Instant::now();
        let report = if is_known { master.health_findings().await.ok() } else { None };
        let pause = pace.pause_after(began.elapsed());
        *master.last_health.lock() = report.clone().map(Findings::into_report);

        if let Some(report) = report {
            if master.keeps_events() {
                problems.set_open_problems(master.leader.state().journal().events().open_problems());
            }
            // The search for names must not hold the lock that changes wait for.
            let state = master.leader.state().clone();
            let notes = problems.on_report(&report, &state);
            drop(state);

            for note in master.leader.observations.mark_planned(&master.leader, notes) {
                master.record_event(note, Some(term)).await;
            }
            minutes.on_report(master, &report).await;
        }
        tokio::time::sleep(pause).await;
    }
}

fn new_leader_note(master: &Master, term: u64) -> EventNote {
    let state = master.leader.state();
    let own = Principal::Master(master.id).to_string();
    let last = state
        .journal()
        .events()
        .after(0)
        .rfind(|event| event.note.code == LEADER_EVENT)
        .map(|event| &event.note.object);
    let how = match last {
        Some(last) if *last == own => " again".into(),
        Some(last) => format!(" in place of {last}"),
        None => String::new(),
    };
    EventNote::new(
        EventKind::Cluster,
        LEADER_EVENT,
        &own,
        &format!("{own} was elected leader{how}, in term {term}"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_reports_that_are_always_slow_become_rare() {
        let mut pace = ReportPace::default();
        let mut pause_after = |ms| pace.pause_after(Duration::from_millis(ms));
        assert!([2, 200, 300, 90].repeat(10).into_iter().all(|ms| pause_after(ms) == PAUSE_MIN));
        assert_eq!([60; 16].map(pause_after)[15], Duration::from_secs(3));
    }
}
