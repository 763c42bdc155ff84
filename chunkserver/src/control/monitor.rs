//! Keeps the last report of each store, and exports these reports as metrics by HTTP. The control thread
//! requests them before each heartbeat anyway, so a scrape costs the stores nothing.

use crate::directory::last_scrub::RECORD_EVERY;
use crate::io::disk::Engine;
use crate::now;
use crate::shard::ShardReport;
use crate::shard::counters::DISK_OPS;
use chunkserver_core::io::ScrubCursor;
use common::metrics::*;
use common::wire::figures::{DiskTimes, StoreFigures};
use common::wire::slow::SlowRequest;
use common::{SessionId, StoreId, Time};
use common_net::http::{self, Routes};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

/// A store, as far as the control thread knows.
#[derive(Clone, Copy, Default)]
struct StoreView {
    id: Option<StoreId>,
    /// The store's last lease.
    session: SessionId,
    /// When the store's lease expires.
    leased_until: Time,
    /// Number of times that the store has lost its lease.
    leases_lost: u64,
    /// Whether the store's directory could not be opened, or its disk has failed.
    has_failed: bool,
    /// Bytes that the store may use.
    capacity: u64,
    report: Option<ShardReport>,
    last_scrub: Option<SystemTime>,
    /// The time of a scrub that is recorded in the store's directory.
    saved_last_scrub: Option<SystemTime>,
    /// When the scrub's cursor was last saved, or first asked for.
    cursor_saved_at: Option<Instant>,
    slow_requests_sent: u64,
}

/// The stores of a chunkserver, in the order of its configuration.
pub struct Monitor(Mutex<Vec<StoreView>>);

impl Monitor {
    /// A monitor for this many stores, none of which is open yet.
    pub fn new(stores: usize) -> Monitor {
        Monitor(Mutex::new(vec![StoreView::default(); stores]))
    }

    fn update_store(&self, store: usize, change: impl FnOnce(&mut StoreView)) {
        change(&mut self.0.lock()[store]);
    }

    /// Records that a store was opened, and when its last complete scrub ended.
    pub fn on_opened(&self, store: usize, scrubbed: SystemTime) {
        self.update_store(store, |view| {
            view.last_scrub = Some(scrubbed);
            view.saved_last_scrub = Some(scrubbed);
            // Discard the old report, since the counters restart from 0.
            view.report = None;
        });
    }

    /// The time of the last complete scrub, if it is due to be saved in the store's directory.
    pub fn scrub_to_record(&self, store: usize) -> Option<SystemTime> {
        let view = &mut self.0.lock()[store];
        let recorded = view.saved_last_scrub?;
        let scrubbed = view.last_scrub?;
        let is_due = scrubbed.duration_since(recorded).is_ok_and(|later| later >= RECORD_EVERY);
        is_due.then(|| *view.saved_last_scrub.insert(scrubbed))
    }

    /// The cursor of the scrub, if it is due to be saved in the store's directory.
    pub fn scrub_cursor_to_record(&self, store: usize) -> Option<ScrubCursor> {
        let view = &mut self.0.lock()[store];
        if view.cursor_saved_at.get_or_insert_with(Instant::now).elapsed() < RECORD_EVERY {
            return None;
        }
        view.cursor_saved_at = Some(Instant::now());
        Some(view.report?.stats.scrub_cursor)
    }

    /// The masters have registered a store under this id, and given it this lease.
    pub fn on_registered(&self, store: usize, id: StoreId, session: SessionId) {
        self.update_store(store, |view| {
            view.id = Some(id);
            view.session = session;
            view.has_failed = false;
        });
    }

    /// The id and the last lease of a store that has registered.
    pub fn last_lease(&self, store: usize) -> Option<(StoreId, SessionId)> {
        let view = self.0.lock()[store];
        Some((view.id?, view.session))
    }

    /// When the lease of a store expires.
    pub fn leased_until(&self, store: usize) -> Time {
        self.0.lock()[store].leased_until
    }

    /// The masters have renewed the lease of a store until this time.
    pub fn on_renewed(&self, store: usize, until: Time) {
        // A renewal that only brings instructions does not extend the lease.
        self.update_store(store, |view| view.leased_until = view.leased_until.max(until));
    }

    /// The lease of a store has ended, and the store registers again.
    pub fn on_lease_lost(&self, store: usize) {
        self.update_store(store, |view| {
            view.leased_until = Time(0);
            view.leases_lost += 1;
        });
    }

    /// A store has failed. It is opened again later.
    pub fn on_failed(&self, store: usize) {
        self.update_store(store, |view| {
            view.leased_until = Time(0);
            view.has_failed = true;
        });
    }

    /// Saves a store's latest report, and the time if it shows another completed scrub.
    pub fn on_report(&self, store: usize, report: ShardReport, capacity: u64) {
        self.update_store(store, |view| {
            let scrubs = view.report.map_or(0, |last| last.stats.scrubs);
            if report.stats.scrubs > scrubs {
                view.last_scrub = Some(SystemTime::now());
            }
            view.report = Some(report);
            view.capacity = capacity;
        });
    }

    /// The load of a store, once it has reported. Its scrub should read all data in this many seconds.
    pub fn load_figures(&self, store: usize, scrub_period_s: u64) -> Option<StoreFigures> {
        let view = self.0.lock()[store];
        let since = view.last_scrub.and_then(|at| at.elapsed().ok()).unwrap_or_default();
        let scrubbed_ms = since.as_millis() as u64;
        let scrub_period_ms = scrub_period_s.saturating_mul(1000);
        view.report.map(|report| StoreFigures { scrubbed_ms, scrub_period_ms, ..figures(&report) })
    }

    /// How much of the scrub's present pass is done, in thousandths, once the store has reported.
    pub fn scrub_per_mille(&self, store: usize) -> Option<u16> {
        self.0.lock()[store].report.map(|report| report.stats.scrub_per_mille)
    }

    /// How busy the disk of a store has been, once the store has reported.
    pub fn disk_times(&self, store: usize) -> Option<DiskTimes> {
        self.0.lock()[store].report.map(|report| report.stats.disk_times)
    }

    /// The requests that took long and that no earlier call has returned.
    pub fn slow_requests(&self, store: usize) -> Vec<SlowRequest> {
        let mut stores = self.0.lock();
        let view = &mut stores[store];
        let slow = view.report.map(|report| report.counters.slow);
        slow.map_or(vec![], |slow| slow.added_since(&mut view.slow_requests_sent, view.id))
    }

    fn stores(&self) -> Vec<StoreView> {
        self.0.lock().clone()
    }

    /// Checks that every store with a working disk has a lease.
    ///
    /// # Errors
    /// The text names those that do not.
    fn check_ready(&self) -> Result<(), String> {
        let stores = self.stores();
        let now = now();
        if stores.iter().all(|store| store.has_failed) {
            return Err("no store has a working disk".into());
        }
        let waits = |(_, store): &(usize, &StoreView)| !store.has_failed && store.leased_until <= now;
        let name = |(n, store): (usize, &StoreView)| match store.id {
            Some(id) => id.to_string(),
            None => format!("data directory {}", n + 1),
        };
        let waiting: Vec<String> = stores.iter().enumerate().filter(waits).map(name).collect();
        if waiting.is_empty() { Ok(()) } else { Err(format!("without a lease: {}", waiting.join(", "))) }
    }

    fn export(&self, page: &mut Page) {
        let now = now();
        for store in self.stores() {
            // Before its first registration, a store has no id to label its metrics with.
            let (Some(id), Some(report)) = (store.id, store.report) else { continue };
            let id = id.to_string();
            page.add(&STORE_IN_SESSION, &[&id], u8::from(store.leased_until > now));
            page.add(&STORE_SESSIONS_LOST, &[&id], store.leases_lost);
            page.add(&STORE_CAPACITY, &[&id], store.capacity);
            if let Some(at) = store.last_scrub.and_then(|at| at.duration_since(UNIX_EPOCH).ok()) {
                page.add(&STORE_SCRUB_TIME, &[&id], at.as_secs());
            }
            export(page, &id, &report);
        }
    }
}

fn export(page: &mut Page, id: &str, report: &ShardReport) {
    let ShardReport { stats, counters, .. } = report;
    let engine = match report.engine {
        Engine::Uring => "uring",
        Engine::Threads => "threads",
    };
    page.add(&STORE_ENGINE, &[id, engine], 1);
    page.add(&STORE_USED, &[id], stats.used_bytes);
    page.add(&STORE_CHUNKS, &[id], stats.chunks);
    page.add(&STORE_CONNECTIONS, &[id], report.connections);
    page.add(&STORE_LANES, &[id], report.lanes.count);
    page.add(&STORE_LANE_CONNECTIONS, &[id], report.lanes.connections);
    page.add(&STORE_LANE_MOVES, &[id], report.lanes.moves);
    page.add(&STORE_STAGED, &[id], stats.staged_bytes);
    page.add(&STORE_READS, &[id], counters.read_times.count());
    page.add(&STORE_READ_BYTES, &[id], counters.read_bytes);
    page.add(&STORE_WRITES, &[id, "primary"], stats.writes_as_primary);
    page.add(&STORE_WRITES, &[id, "secondary"], stats.writes_as_secondary);
    page.add(&STORE_WRITTEN, &[id], stats.written_bytes);
    page.add_histogram(&STORE_READ_TIME, &[id], &counters.read_times);
    page.add_histogram(&STORE_WRITE_TIME, &[id], &counters.write_times);
    for (op, times) in DISK_OPS.into_iter().zip(&counters.disk_times) {
        page.add_histogram(&STORE_DISK_TIME, &[id, op], times);
    }
    page.add(&STORE_DISK_BUSY, &[id], stats.disk_times.busy_us as f64 / 1e6);
    page.add(&STORE_DISK_QUEUED, &[id], stats.disk_times.queued_us as f64 / 1e6);
    page.add_histogram(&STORE_BATCH, &[id], &stats.batch_sizes);
    page.add(&STORE_DISK_OLDEST, &[id], report.health.stalled_ms as f64 / 1e3);
    page.add(&STORE_DISK_ERRORS, &[id], counters.disk_errors);
    page.add(&STORE_SLOW_REPLICAS, &[id], counters.slow_replica_reports);
    page.add(&STORE_LOG, &[id], stats.log_bytes);
    page.add(&STORE_CORRUPT, &[id], stats.corrupt_reads);
    page.add(&STORE_SCRUBBED, &[id], stats.scrubbed_bytes);
    for (direction, bytes) in [("in", stats.copied_bytes), ("out", counters.copied_out_bytes)] {
        page.add(&STORE_COPIED, &[id, direction], bytes);
    }
    for (reason, bytes) in
        [("defragmentation", stats.defragmented_bytes), ("compaction", stats.compacted_bytes)]
    {
        page.add(&STORE_MOVED, &[id, reason], bytes);
    }
    page.add(&STORE_STRANDED, &[id], stats.stranded_bytes);
    page.add(&STORE_COPIES, &[id], stats.incoming_copies);
    for (code, n) in counters.refusals.iter() {
        page.add(&STORE_REFUSALS, &[id, code.name()], n);
    }
}

/// Extracts the load figures from a shard's report.
fn figures(report: &ShardReport) -> StoreFigures {
    let ShardReport { stats, counters, .. } = report;
    StoreFigures {
        reads: counters.read_times.count(),
        read_bytes: counters.read_bytes,
        writes: stats.writes_as_primary + stats.writes_as_secondary,
        written_bytes: stats.written_bytes,
        read_us: counters.read_times.counts,
        write_us: counters.write_times.counts,
        disk_oldest_ms: report.health.stalled_ms,
        copied_bytes: stats.copied_bytes,
        corrupt: stats.corrupt_reads,
        ..StoreFigures::default()
    }
}

pub fn routes(monitor: Arc<Monitor>) -> Routes {
    Arc::new(move |request| {
        let answer = http::answer(request, || monitor.check_ready(), |page| monitor.export(page));
        answer.unwrap_or_else(http::not_found)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::Span;

    #[test]
    fn the_time_of_a_scrub_is_recorded_rarely() {
        let monitor = Monitor::new(1);
        let opened = SystemTime::now() - RECORD_EVERY * 3;
        assert_eq!(monitor.scrub_to_record(0), None);
        monitor.on_opened(0, opened);
        assert_eq!(monitor.scrub_to_record(0), None);
        let scrubbed = |after| monitor.update_store(0, |view| view.last_scrub = Some(opened + after));
        scrubbed(RECORD_EVERY / 2);
        assert_eq!(monitor.scrub_to_record(0), None);
        scrubbed(RECORD_EVERY);
        assert_eq!(monitor.scrub_to_record(0), Some(opened + RECORD_EVERY));
        assert_eq!(monitor.scrub_to_record(0), None);
    }

    #[test]
    fn it_is_ready_when_each_store_serves_whose_disk_works() {
        let monitor = Monitor::new(2);
        let later = now() + Span::from_ms(60_000);
        assert_eq!(monitor.check_ready().unwrap_err(), "without a lease: data directory 1, data directory 2");
        monitor.on_registered(0, StoreId(7), SessionId(1));
        monitor.on_renewed(0, later);
        monitor.on_registered(1, StoreId(8), SessionId(1));
        assert_eq!(monitor.check_ready().unwrap_err(), "without a lease: s8");
        monitor.on_failed(1);
        assert_eq!(monitor.check_ready(), Ok(()), "its disk has failed");
        monitor.on_lease_lost(0);
        assert_eq!(monitor.check_ready().unwrap_err(), "without a lease: s7");
        monitor.on_failed(0);
        assert_eq!(monitor.check_ready().unwrap_err(), "no store has a working disk");
    }
}
