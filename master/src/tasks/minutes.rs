//! Records each minute of the cluster in the masters' state: load, used space, repairs and the busiest clients.

use crate::server::Master;
use common::Feature;
use common::load::Load;
use common::wire::figures::FIGURES_MS;
use common::wire::figures::trends::MinuteTrend;
use master_core::Command;
use master_core::findings::Findings;
use std::time::Instant;

/// Collects the present minute during one term.
pub(super) struct MinuteRecorder {
    term: u64,
    term_began: Instant,
    /// When the counts for the next record began.
    minute_began: Instant,
    /// The most under-replicated chunks in a report since the last record.
    under_replicated: u64,
}

impl MinuteRecorder {
    pub(super) fn new(master: &Master, term: u64) -> MinuteRecorder {
        // What clients did before this term belongs to no minute of it.
        master.callers.take_tally();
        let now = Instant::now();
        MinuteRecorder { term, term_began: now, minute_began: now, under_replicated: 0 }
    }

    pub(super) async fn on_report(&mut self, master: &Master, report: &Findings) {
        let short = report.chunks.iter().filter(|(wanted, live, _)| live < wanted);
        let count: u64 = short.map(|(.., chunks)| chunks).sum();
        self.under_replicated = self.under_replicated.max(count);

        for command in [due_load(master), self.due_trend(master)].into_iter().flatten() {
            if master.leader.propose(command, Some(self.term)).await.is_err() {
                // Without a majority nothing is decided, and the next report tries again.
                return;
            }
        }
    }

    fn due_trend(&mut self, master: &Master) -> Option<Command> {
        let wall_ns = master.leader.wall_ns();
        if master.leader.state().journal().trends().has_minute(wall_ns) {
            return None;
        }

        // The counts also begin again if they cannot be recorded, so that no record covers many minutes.
        let tally = master.callers.take_tally();
        let under_replicated = std::mem::take(&mut self.under_replicated);
        let minute = self.minute_began..Instant::now();
        self.minute_began = minute.end;
        if !master.keeps_events() || !master.leader.state().has(Feature::Trends) {
            return None;
        }

        let copied_bytes = master.load_histories.copied_bytes(minute, self.term_began);
        let state = master.leader.state();
        let stores = state.storage().store_table();
        let used = stores.iter().filter(|store| !store.given_up).map(|store| store.used);
        let used_bytes = used.fold(0, u64::saturating_add);
        let clients = tally.busiest(|who| state.access().name_of(who));
        Some(Command::Trend(MinuteTrend { used_bytes, copied_bytes, under_replicated, clients }))
    }
}

fn due_load(master: &Master) -> Option<Command> {
    let wall_ns = master.leader.wall_ns();
    if !master.keeps_events() || master.leader.state().journal().load_history().has_minute(wall_ns) {
        return None;
    }
    last_minute(master).map(|load| Command::Load(load.minute_totals()))
}

/// The load of all stores that still report.
fn last_minute(master: &Master) -> Option<Load> {
    let is_listed = |store| master.leader.state().storage().store(store).is_some();
    let mut histories = master.load_histories.last_minute(Instant::now(), is_listed);
    histories.retain(|history| history.samples.first().is_some_and(|(age_ms, _)| *age_ms <= 3 * FIGURES_MS));
    Load::of_all(&histories)
}
