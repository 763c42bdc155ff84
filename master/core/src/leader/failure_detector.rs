//! Decides from failure reports whether the reported store or the reporter is faulty. To a primary with a
//! broken network all secondaries seem silent, while other primaries still reach them. The stores of a
//! server share its network, so they do not confirm each other's reports, and count as one silent partner.
//! Nothing here is replicated: each leader starts from scratch, and callers pass its local time.

use super::ReplicaReport;
use common::limits::{MIN_REPLICAS, SELF_FENCE_MS, SUSPECTED_MS};
use common::{ChunkHandle, ServerId, Span, StoreId, Time};
use std::collections::{BTreeMap, BTreeSet};

/// Reports about a live store are believed when they have continued for this long.
const FAILURE_CONFIRMED_AFTER: Span = Span::from_ms(2000);
/// The shorter confirmation time for reports about a slow or already suspected store. After this time, a
/// primary that alone reports live stores of two servers also counts as faulty itself.
const CONFIRMED_EARLY_AFTER: Span = Span::from_ms(1000);
/// Reports that are not repeated within this time have ended. Primaries repeat them every 100 ms, for several
/// replicas in turn, and those about corrupt copies twice a second.
const REPORT_TIMEOUT: Span = Span::from_ms(1500);
/// A chunk whose report of silence is not repeated within this time has had an answer meanwhile.
const SILENCE_TIMEOUT: Span = Span::from_ms(700);
/// Of the chunks for which one store reports another, so many are followed.
const SILENT_CHUNKS_MAX: usize = 16;
/// Slow means slower than most. So reports of slowness make at most 1/n of the stores suspected, or one.
const SLOW_DIVISOR: usize = 3;
/// A store with a slow disk repeats its report within this time.
const SLOW_DISK_REPORT_TIMEOUT: Span = Span::from_ms(500);
/// A slow store may take itself out of service only if at most 1/n of all stores are down or slow, itself
/// included. A single store always may.
const SELF_FENCED_DIVISOR: usize = 8;
/// How long a store is suspected at first. The period doubles, up to `SUSPICION_DOUBLINGS_MAX` times, if the
/// store fails again within one period after the suspicion has ended.
const SUSPECTED_FOR: Span = Span::from_ms(SUSPECTED_MS);
const SUSPICION_DOUBLINGS_MAX: u32 = 6;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreLiveness {
    /// The store has a lease and a recent heartbeat.
    Live,
    /// The store has a lease, and its heartbeat is late. It may be busy, or dead.
    Late,
    /// The store has no lease, or has been late for too long.
    Unreachable,
    /// The store has no lease, but will probably get one soon.
    AwaitingLease,
}

/// The kind of failure that a primary reports about its secondaries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureKind {
    /// Replicas do not answer.
    Silent,
    /// A replica is so slow that writes wait for it.
    Slow,
}

/// The actions that follow from a failure report.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// Replicas to remove from the chunk. If there are none, the reporter has to ask again.
    pub remove: Vec<StoreId>,
    /// Stores that are suspected from now on.
    pub suspect: Vec<StoreId>,
}

/// The failure reports of all stores, and the stores that are suspected.
#[derive(Clone, Debug, Default)]
pub struct FailureDetector {
    reports: BTreeMap<ReportKey, Reports>,
    suspects: BTreeMap<StoreId, Suspect>,
    /// Stores with slow disks, and when each last reported that.
    slow_disks: BTreeMap<StoreId, Time>,
    /// When reports of slowness about each store were last believed.
    found_slow: BTreeMap<StoreId, Time>,
}

#[derive(Clone, Copy, Debug)]
struct Suspect {
    /// When the store was last found faulty.
    failed_at: Time,
    /// How often the period of suspicion was doubled.
    doublings: u32,
}

impl Suspect {
    fn suspicion_time(&self) -> Span {
        Span(SUSPECTED_FOR.0 << self.doublings)
    }
}

/// The store that reports a fault, and the store that has it. For a corrupt copy, these are the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ReportKey {
    reporter: StoreId,
    suspect: StoreId,
}

/// When a series of reports began, and when the latest one came.
#[derive(Clone, Copy, Debug)]
struct ReportPeriod {
    since: Time,
    last: Time,
}

impl ReportPeriod {
    fn new(now: Time) -> ReportPeriod {
        ReportPeriod { since: now, last: now }
    }

    fn length(self) -> Span {
        self.last.since(self.since)
    }
}

/// The continuing reports of one store about another.
#[derive(Clone, Debug)]
struct Reports {
    period: ReportPeriod,
    silent_chunks: Vec<(ChunkHandle, ReportPeriod)>,
    longest_silence: Span,
}

impl Reports {
    /// Returns the longest time for which a single chunk has been reported. A store that has failed keeps the
    /// same chunk waiting. Lost packets on a full link delay one chunk after another, which must not add up.
    fn on_silence(&mut self, now: Time, handle: ChunkHandle) -> Span {
        self.silent_chunks.retain(|(_, period)| now.since(period.last) < SILENCE_TIMEOUT);
        if let Some((_, period)) = self.silent_chunks.iter_mut().find(|(chunk, _)| *chunk == handle) {
            period.last = now;
            self.longest_silence = self.longest_silence.max(period.length());
        } else if self.silent_chunks.len() < SILENT_CHUNKS_MAX {
            self.silent_chunks.push((handle, ReportPeriod::new(now)));
        }
        self.longest_silence
    }
}

impl FailureDetector {
    /// Records a store's report about another one, or about itself.
    fn record_report(&mut self, now: Time, reporter: StoreId, suspect: StoreId) -> &mut Reports {
        self.reports.retain(|_, reports| now.since(reports.period.last) < REPORT_TIMEOUT);
        let new = Reports { period: ReportPeriod::new(now), silent_chunks: vec![], longest_silence: Span(0) };
        let reports = self.reports.entry(ReportKey { reporter, suspect }).or_insert(new);
        reports.period.last = now;
        reports
    }

    /// Whether reports that this store is slow count, in a cluster of so many stores.
    pub fn may_be_slow(&self, now: Time, store: StoreId, stores: usize) -> bool {
        let suspected = self.suspects.keys().filter(|id| self.is_suspected(now, **id));
        self.is_suspected(now, store) || suspected.count() < (stores / SLOW_DIVISOR).max(1)
    }

    /// Whether a store's reports about another one still continue.
    pub fn is_reporting(&self, now: Time, reporter: StoreId, suspect: StoreId) -> bool {
        self.reports
            .get(&ReportKey { reporter, suspect })
            .is_some_and(|reports| now.since(reports.period.last) < REPORT_TIMEOUT)
    }

    /// Records that a store reports a corrupt copy. Returns whether it has done so for long enough.
    pub fn is_corruption_confirmed(&mut self, now: Time, store: StoreId) -> bool {
        self.record_report(now, store, store).period.length() >= FAILURE_CONFIRMED_AFTER
    }

    /// Judges a primary's report about replicas of a chunk.
    pub fn judge(
        &mut self,
        now: Time,
        report: &ReplicaReport,
        members: &[StoreId],
        liveness: impl Fn(StoreId) -> StoreLiveness,
        server_of: impl Fn(StoreId) -> Option<ServerId>,
    ) -> Verdict {
        let ReplicaReport { reporter, handle, ref suspects, failure: what, .. } = *report;
        let mut verdict = Verdict::default();
        let mut longest = Span(0);
        for member in members.iter().copied().filter(|m| suspects.contains(m)) {
            let reports = self.record_report(now, reporter, member);
            let reported_for = match what {
                FailureKind::Silent => reports.on_silence(now, handle),
                FailureKind::Slow => reports.period.length(),
            };
            longest = longest.max(reported_for);
            // The primary has already watched a slow replica for some time.
            let soon = what == FailureKind::Slow || self.is_suspected(now, member);
            let believed = if soon { CONFIRMED_EARLY_AFTER } else { FAILURE_CONFIRMED_AFTER };
            let gone = match liveness(member) {
                StoreLiveness::Live | StoreLiveness::Late => reported_for > believed,
                StoreLiveness::Unreachable => true,
                StoreLiveness::AwaitingLease => false,
            };
            verdict.remove.extend(gone.then_some(member));
        }

        let live = |id: &StoreId| liveness(*id) == StoreLiveness::Live;
        let alone: Vec<StoreId> =
            self.reported_only_by(reporter, &server_of).into_iter().filter(live).collect();
        let denied = members.iter().any(|m| alone.contains(m));
        let servers = BTreeSet::from_iter(alone.iter().copied().map(&server_of));
        let is_reporter_faulty =
            servers.len() > 1 && longest > CONFIRMED_EARLY_AFTER || self.is_suspected(now, reporter);
        // Enough replicas must remain without the reporter.
        let others = members.iter().filter(|m| **m != reporter && live(m)).count();
        if denied && is_reporter_faulty && others >= MIN_REPLICAS {
            verdict = Verdict { remove: vec![reporter], suspect: vec![reporter] };
        } else if longest > FAILURE_CONFIRMED_AFTER || what == FailureKind::Slow {
            verdict.suspect = verdict.remove.clone();
        }

        for store in &verdict.suspect {
            self.suspect(now, *store);
            if what == FailureKind::Slow && suspects.contains(store) {
                self.found_slow.insert(*store, now);
            }
        }
        verdict
    }

    /// Whether other stores have lately found this one much slower than themselves.
    pub fn is_slow(&self, now: Time, store: StoreId) -> bool {
        self.found_slow.get(&store).is_some_and(|at| now.since(*at) < SUSPECTED_FOR)
    }

    /// Whether a store whose disk operation has taken `late` so far must take itself out of service. It stays
    /// if too many other stores are slow or down. `stores` counts all stores, and `down` those without a
    /// lease.
    pub fn should_self_fence(
        &mut self,
        now: Time,
        store: StoreId,
        late: Span,
        stores: usize,
        down: usize,
    ) -> bool {
        self.slow_disks.retain(|_, last| now.since(*last) < SLOW_DISK_REPORT_TIMEOUT);
        self.slow_disks.insert(store, now);
        let away = down + self.slow_disks.len();
        let others_do_better = away <= (stores / SELF_FENCED_DIVISOR).max(1) && stores - away >= MIN_REPLICAS;
        let self_fence = late >= Span::from_ms(SELF_FENCE_MS) && others_do_better;
        if self_fence {
            self.suspect(now, store);
        }
        self_fence
    }

    fn suspect(&mut self, now: Time, store: StoreId) {
        let suspicion = self.suspects.entry(store).or_insert(Suspect { failed_at: now, doublings: 0 });
        let since = now.since(suspicion.failed_at);
        let length = suspicion.suspicion_time();
        if since > Span(2 * length.0) {
            suspicion.doublings = 0;
        } else if since > length {
            suspicion.doublings = (suspicion.doublings + 1).min(SUSPICION_DOUBLINGS_MAX);
        }
        suspicion.failed_at = now;
    }

    pub fn is_suspected(&self, now: Time, store: StoreId) -> bool {
        self.suspects
            .get(&store)
            .is_some_and(|suspicion| now.since(suspicion.failed_at) < suspicion.suspicion_time())
    }

    /// Whether a store has been suspected for long enough. A suspicion from an earlier term counts from the
    /// first call.
    pub fn is_suspicion_over(&mut self, now: Time, store: StoreId) -> bool {
        let suspicion = self.suspects.entry(store).or_insert(Suspect { failed_at: now, doublings: 0 });
        now.since(suspicion.failed_at) > suspicion.suspicion_time()
    }

    /// The stores that this primary reports at present, and no other server does.
    fn reported_only_by(
        &self,
        reporter: StoreId,
        server_of: impl Fn(StoreId) -> Option<ServerId>,
    ) -> Vec<StoreId> {
        let keys = || self.reports.keys().filter(|key| key.reporter != key.suspect);
        let of_others = keys().filter(|key| server_of(key.reporter) != server_of(reporter));
        let confirmed = BTreeSet::from_iter(of_others.map(|key| key.suspect));
        let own = keys().filter(|key| key.reporter == reporter).map(|key| key.suspect);
        own.filter(|id| !confirmed.contains(id)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: StoreId = StoreId(1);
    const B: StoreId = StoreId(2);
    const C: StoreId = StoreId(3);
    const D: StoreId = StoreId(4);

    impl FailureDetector {
        /// Judges as if each store had a server of its own.
        fn judge_apart(
            &mut self,
            now: Time,
            report: &ReplicaReport,
            members: &[StoreId],
            liveness: impl Fn(StoreId) -> StoreLiveness,
        ) -> Verdict {
            self.judge(now, report, members, liveness, |store| Some(ServerId(store.0)))
        }
    }

    fn report_of(reporter: StoreId, suspects: &[StoreId], failure: FailureKind) -> ReplicaReport {
        let suspects = suspects.to_vec();
        ReplicaReport { reporter, handle: ChunkHandle(1), epoch: common::Epoch(1), suspects, failure }
    }

    /// Reports one of these stores after the other, every 100 ms. Returns the first verdict that removes a
    /// replica, and the time in milliseconds.
    fn report_until_removal(
        suspicion: &mut FailureDetector,
        accused: &[StoreId],
        gone: &[StoreId],
    ) -> Option<(u64, Verdict)> {
        let liveness = |id| if gone.contains(&id) { StoreLiveness::Unreachable } else { StoreLiveness::Live };
        (0..100u64).find_map(|n| {
            let now = Time(Span::from_ms(n * 100).0);
            let of = accused[n as usize % accused.len()];
            let verdict =
                suspicion.judge_apart(now, &report_of(A, &[of], FailureKind::Silent), &[A, B, C], liveness);
            (!verdict.remove.is_empty()).then_some((n * 100, verdict))
        })
    }

    #[test]
    fn a_store_that_is_gone_is_removed_at_once_and_not_suspected() {
        let done = report_until_removal(&mut FailureDetector::default(), &[B], &[B]);
        assert_eq!(done, Some((0, Verdict { remove: vec![B], suspect: vec![] })));
    }

    #[test]
    fn a_live_store_is_removed_after_two_seconds_of_reports() {
        let done = report_until_removal(&mut FailureDetector::default(), &[B], &[]);
        assert_eq!(done, Some((2100, Verdict { remove: vec![B], suspect: vec![B] })));
    }

    #[test]
    fn a_primary_that_alone_reports_several_stores_is_removed_itself() {
        let done = report_until_removal(&mut FailureDetector::default(), &[B, C], &[]);
        assert_eq!(done, Some((1200, Verdict { remove: vec![A], suspect: vec![A] })));
    }

    /// Repeats reports, as pairs of reporter and suspect, and returns the first store that is removed. The server 1
    /// has the stores 10 to 19, and so on. The third replica of each chunk is on the server 9.
    fn first_removal(reports: &[(u32, u32)]) -> u32 {
        let mut detector = FailureDetector::default();
        let rounds =
            (0..100).flat_map(|n| reports.iter().map(move |pair| (Time(Span::from_ms(n * 100).0), pair)));
        let mut removed = rounds.flat_map(|(now, &(reporter, suspect))| {
            let members = [reporter, suspect, 90].map(StoreId);
            let report = report_of(members[0], &members[1..2], FailureKind::Silent);
            detector
                .judge(now, &report, &members, |_| StoreLiveness::Live, |id| Some(ServerId(id.0 / 10)))
                .remove
        });
        removed.next().unwrap().0
    }

    #[test]
    fn the_disks_of_one_server_do_not_outvote_a_healthy_one() {
        assert_eq!(first_removal(&[(10, 21), (10, 22)]), 21, "a firewall closes the ports of the server 2");
        let of_two_disks = [(10, 21), (10, 31), (11, 21), (11, 31)];
        assert_eq!(first_removal(&of_two_disks), 10, "what the server 1 sends is lost");
        let of_two_servers = [(10, 31), (10, 41), (20, 32), (20, 42)];
        assert_eq!(first_removal(&of_two_servers), 10, "reports of other disks confirm nothing");
    }

    #[test]
    fn a_primary_whose_reports_others_confirm_is_not_blamed() {
        let mut suspicion = FailureDetector::default();
        let liveness = |_| StoreLiveness::Live;
        let done = (0..100u64).find_map(|n| {
            let now = Time(Span::from_ms(n * 100).0);
            suspicion.judge_apart(now, &report_of(D, &[B, C], FailureKind::Silent), &[D, B, C], liveness);
            let verdict =
                suspicion.judge_apart(now, &report_of(A, &[B, C], FailureKind::Silent), &[A, B, C], liveness);
            (!verdict.remove.is_empty()).then_some((n * 100, verdict.remove))
        });
        assert_eq!(done, Some((2100, vec![B, C])));
    }

    #[test]
    fn a_store_is_not_removed_for_reports_about_another() {
        let mut suspicion = FailureDetector::default();
        let live = |_| StoreLiveness::Live;
        let mut report = |ms, accused: &[StoreId]| {
            // Another store confirms it, so that the reporter is not blamed.
            suspicion.judge_apart(
                Time(Span::from_ms(ms).0),
                &report_of(D, accused, FailureKind::Silent),
                &[D, B, C],
                live,
            );
            suspicion
                .judge_apart(
                    Time(Span::from_ms(ms).0),
                    &report_of(A, accused, FailureKind::Silent),
                    &[A, B, C],
                    live,
                )
                .remove
        };
        assert!((0..21).all(|n| report(n * 100, &[B]).is_empty()));
        assert_eq!(report(2100, &[B, C]), [B]);
    }

    #[test]
    fn reports_about_dead_stores_and_own_corrupt_copies_do_not_count_against_a_primary() {
        let mut suspicion = FailureDetector::default();
        let liveness = |id| if id == D { StoreLiveness::Unreachable } else { StoreLiveness::Live };
        let done = (0..100u64).find_map(|n| {
            let now = Time(Span::from_ms(n * 100).0);
            suspicion.is_corruption_confirmed(now, A);
            suspicion.judge_apart(now, &report_of(A, &[D], FailureKind::Silent), &[A, C, D], liveness);
            let verdict =
                suspicion.judge_apart(now, &report_of(A, &[B], FailureKind::Silent), &[A, B, C], liveness);
            (!verdict.remove.is_empty()).then_some((n * 100, verdict.remove))
        });
        assert_eq!(done, Some((2100, vec![B])));
    }

    #[test]
    fn a_slow_store_is_removed_sooner_and_suspected_for_longer_each_time() {
        let mut suspicion = FailureDetector::default();
        let mut now = Time(0);
        let mut doubted_for = vec![];
        for _ in 0..3 {
            let began = now;
            let removed = (0..100).find(|_| {
                now = Time(now.0 + Span::from_ms(100).0);
                let slow =
                    suspicion.judge_apart(now, &report_of(A, &[B], FailureKind::Slow), &[A, B, C], |_| {
                        StoreLiveness::Live
                    });
                slow == Verdict { remove: vec![B], suspect: vec![B] }
            });
            assert!(removed.is_some_and(|n| (9..=12).contains(&n)), "{removed:?} after {began:?}");
            let doubted = now;
            while !suspicion.is_suspicion_over(now, B) {
                now = Time(now.0 + Span::from_ms(500).0);
            }
            doubted_for.push(now.since(doubted).0 / 1_000_000_000);
        }
        assert_eq!(doubted_for, [10, 20, 40]);
    }

    #[test]
    fn a_store_leaves_service_only_if_few_others_are_slow_or_down() {
        let mut suspicion = FailureDetector::default();
        let mut late = |of, ms, stores, down| {
            suspicion.should_self_fence(Time(Span::from_ms(ms).0), of, Span::from_ms(ms), stores, down)
        };
        assert!(!late(A, 250, 6, 0), "not yet");
        assert!(late(A, 300, 6, 0));
        assert!(!late(A, 350, 6, 1), "another one is down");
        assert!(!late(A, 350, 2, 0), "too few are left");
        assert!(!late(B, 400, 6, 0) && !late(A, 400, 6, 0), "another one is late, too");
        assert!(late(B, 450, 16, 0), "there are many others");
        assert!(late(B, 950, 6, 0), "the other one is not late any more");
        assert!(suspicion.is_suspected(Time(Span::from_ms(1000).0), A));
    }

    #[test]
    fn reports_with_pauses_start_anew() {
        let mut suspicion = FailureDetector::default();
        for s in 0..30 {
            let verdict = suspicion.judge_apart(
                Time(Span::from_ms(s * 1600).0),
                &report_of(A, &[B], FailureKind::Silent),
                &[A, B, C],
                |_| StoreLiveness::Live,
            );
            assert_eq!(verdict, Verdict::default());
        }
    }

    #[test]
    fn short_silences_do_not_add_up() {
        for (interval_ms, reports_per_chunk) in [(100, 8), (800, u64::MAX)] {
            let mut detector = FailureDetector::default();
            for n in 0..300 {
                let handle = ChunkHandle(1 + n / reports_per_chunk);
                let report = ReplicaReport { handle, ..report_of(A, &[B, C], FailureKind::Silent) };
                let now = Time(Span::from_ms(n * interval_ms).0);
                assert_eq!(
                    detector.judge_apart(now, &report, &[A, B, C], |_| StoreLiveness::Live),
                    Verdict::default()
                );
            }
        }
    }

    #[test]
    fn the_verdict_for_one_chunk_holds_for_the_next() {
        let mut detector = FailureDetector::default();
        let (ms, verdict) = report_until_removal(&mut detector, &[B], &[]).unwrap();
        let report = ReplicaReport { handle: ChunkHandle(2), ..report_of(A, &[B], FailureKind::Silent) };
        let now = Time(Span::from_ms(ms + 1000).0);
        assert_eq!(detector.judge_apart(now, &report, &[A, B, C], |_| StoreLiveness::Live), verdict);
    }

    #[test]
    fn only_a_third_of_the_stores_can_be_slow() {
        let mut detector = FailureDetector::default();
        detector.suspect(Time(0), A);
        assert!(detector.may_be_slow(Time(0), A, 5) && !detector.may_be_slow(Time(0), B, 5));
        assert!(detector.may_be_slow(Time(0), B, 6) && detector.may_be_slow(Time(0) + SUSPECTED_FOR, B, 2));
    }

    #[test]
    fn a_primary_is_not_removed_if_too_few_replicas_remain() {
        let mut suspicion = FailureDetector::default();
        for n in 0..15u64 {
            let now = Time(Span::from_ms(n * 100).0);
            suspicion.judge_apart(now, &report_of(A, &[C], FailureKind::Silent), &[A, C, D], |_| {
                StoreLiveness::Live
            });
            let verdict =
                suspicion.judge_apart(now, &report_of(A, &[B], FailureKind::Silent), &[A, B], |_| {
                    StoreLiveness::Live
                });
            assert_eq!(verdict, Verdict::default());
        }
    }
}
