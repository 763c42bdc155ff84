//! A judge with two partners, whose paces stay the same for a minute.

use super::*;
use common::Code;
use common::wire::chunk_chunk::{DiskWork, Pace};

const OWN: StoreId = StoreId(1);
const NEXT: StoreId = StoreId(2);
const THIRD: StoreId = StoreId(3);
const MB: u64 = 1_000_000;

#[derive(Clone, Copy, Default)]
struct Case {
    own: Pace,
    next: Pace,
    third: Pace,
    is_backed_up: bool,
    is_lagging: bool,
    is_next_of_earlier_build: bool,
    /// The rate at which a test reaches the third store.
    test_rate: u64,
}

#[derive(Debug, Default)]
struct Outcome {
    /// The first store that is found slow, and the round.
    slow: Option<(StoreId, u64)>,
    messages: usize,
    test_bytes: u64,
}

fn run(case: Case) -> Outcome {
    let mut own = OwnPace::default();
    own.on_host_traffic(case.own.link_bytes);
    own.end_round(Time(SECOND.0), case.own.disk, case.own.is_seeking);
    let mut judge = Judge::default();
    let mut outcome = Outcome::default();
    for round in 0..120 {
        let mut now = Time(round * ROUND.0);
        let mut out = vec![];
        (0..5).filter(|_| case.is_backed_up).for_each(|_| judge.on_backlog(NEXT));
        let lagging = case.is_lagging.then_some(NEXT).into_iter().collect();
        judge.end_round(now, OWN, &own, [NEXT, THIRD].into(), lagging, &mut out);
        outcome.slow = outcome.slow.or(judge.slow_stores(now).first().map(|store| (*store, round)));
        while !out.is_empty() {
            let Output::Peer { to, msg, .. } = out.remove(0) else { unreachable!() };
            let answer = match msg {
                Peer::Forward { request, index, piece, .. } => {
                    outcome.test_bytes += u64::from(piece.len);
                    now = now + Span(u64::from(piece.len) * SECOND.0 / case.test_rate);
                    Peer::PieceStaged { request, index, refused: Some(Code::BadArgument) }
                }
                _ if to == THIRD => Peer::Pace(case.third),
                _ if case.is_next_of_earlier_build => {
                    Peer::LastRecord { handle: ChunkHandle::HOLE, nonce: 0, last: None }
                }
                _ => Peer::Pace(case.next),
            };
            outcome.messages += 1;
            judge.on_message(now, to, &answer, &mut out);
        }
    }
    assert!(!case.is_next_of_earlier_build || !judge.may_tell(NEXT, NEXT));
    outcome
}

fn link(link_bytes: u64) -> Pace {
    Pace { link_bytes, ..Pace::default() }
}

/// A disk that has needed this time for so many writes of a quarter of a megabyte, `queued` at a time.
fn disk(writes: u64, busy_ms: u64, queued: u64) -> Pace {
    let busy_ns = Span::from_ms(busy_ms).0;
    let written_bytes = writes * MB / 4;
    let disk =
        DiskWork { busy_ns, waited_ns: busy_ns * queued, writes, written_bytes, ..DiskWork::default() };
    Pace { disk, ..link(written_bytes) }
}

#[test]
fn nothing_is_sent_while_nobody_waits() {
    assert_eq!(run(Case { own: disk(4000, 1000, 8), ..Case::default() }).messages, 0);
}

#[test]
fn a_full_link_is_not_slow_and_its_tests_cost_little() {
    for rate in [5 * MB / 4, 12 * MB, 120 * MB, 3000 * MB] {
        for own in [link(rate), link(rate / 50)] {
            let case = Case { own, next: link(rate), test_rate: rate, ..Case::default() };
            let outcome = run(Case { is_backed_up: true, is_lagging: true, ..case });
            assert!(outcome.slow.is_none() && outcome.test_bytes < 60 * rate / 100, "{rate}: {outcome:?}");
        }
    }
}

#[test]
fn a_slow_link_is_found_unless_it_is_that_of_the_sender() {
    let case = Case { own: link(MB), next: link(MB), is_backed_up: true, ..Case::default() };
    assert_eq!(run(Case { test_rate: 12 * MB, ..case }).slow, Some((NEXT, 3)));
    assert_eq!(run(Case { test_rate: 6 * MB, own: link(12 * MB), ..case }).slow, Some((NEXT, 10)));
    assert_eq!(run(Case { test_rate: MB, ..case }).slow, None);
}

#[test]
fn a_disk_is_slow_only_if_most_others_need_much_less_time_for_its_work() {
    let judged = |own, next, third| run(Case { own, next, third, ..Case::default() }).slow;
    let light = disk(24, 100, 1);
    assert_eq!(judged(disk(24, 1000, 8), light, light), Some((OWN, 3)));
    assert_eq!(judged(disk(24, 1000, 8), light, disk(24, 800, 1)), None, "only one is faster");
    assert_eq!(judged(disk(240, 1000, 100), light, light), None, "it has more to write");

    let mut reading = disk(24, 1000, 8);
    reading.disk.read_bytes = 50 * MB;
    assert_eq!(judged(reading, light, light), None);
    let mut seeking = Pace { is_seeking: true, ..disk(100, 1000, 8) };
    seeking.disk.jumps = 100;
    assert_eq!(judged(seeking, disk(800, 1000, 8), disk(800, 1000, 8)), None);
}

#[test]
fn a_store_that_lags_is_slow_unless_it_has_work_to_show() {
    let light = disk(24, 100, 1);
    let case = Case { own: light, third: light, is_lagging: true, test_rate: 1000 * MB, ..Case::default() };
    assert_eq!(run(Case { next: light, ..case }).slow, Some((NEXT, 3)));
    assert_eq!(run(Case { next: disk(240, 1000, 100), ..case }).slow, None);
    assert_eq!(run(Case { next: link(900 * MB), ..case }).slow, None);
    assert_eq!(run(Case { is_next_of_earlier_build: true, ..case }).slow, Some((NEXT, 10)));
}

#[test]
fn absurd_numbers_of_a_partner_do_no_harm() {
    let most = u64::MAX;
    let work = DiskWork {
        busy_ns: most,
        waited_ns: most,
        writes: most,
        written_bytes: most,
        reads: most,
        read_bytes: most,
        jumps: most,
    };
    let next = Pace { link_bytes: most, disk: work, is_seeking: true };
    let case = Case { own: disk(24, 1000, 8), next, third: next, test_rate: 100 * MB, ..Case::default() };
    run(Case { is_lagging: true, ..case });
}
