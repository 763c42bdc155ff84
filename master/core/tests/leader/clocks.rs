//! The time on which masters with different clocks agree.

use common::Time;
use master_core::leader::{AgreedClock, ClockDoubt};

const S: i64 = 1_000_000_000;
const WRONG_S: i64 = 60 * 24 * 3600;

fn at(second: i64) -> Time {
    Time((second * S) as u64)
}

/// What a right clock shows in this second of a test.
fn wall(second: i64) -> i64 {
    (1_800_000_000 + second) * S
}

/// A round in which the first masters answer, with clocks that are so many seconds ahead.
fn round(clock: &mut AgreedClock, second: i64, voters: u64, ahead_s: &[i64]) {
    clock.begin_round(at(second), (1..=voters).collect());
    for (master, ahead_s) in (1..).zip(ahead_s) {
        clock.on_reading(at(second), master, wall(second + ahead_s));
    }
    clock.end_round(at(second), false);
}

#[test]
fn a_master_uses_its_own_clock_only_while_that_is_close_to_the_majority() {
    let mut clock = AgreedClock::default();
    round(&mut clock, 0, 3, &[2, 0, 0]);
    assert_eq!(clock.confirmed_ns(at(1), wall(3)), Some(wall(3)));
    for own_ns in [wall(WRONG_S), wall(-WRONG_S), i64::MIN, i64::MAX] {
        assert_eq!(clock.confirmed_ns(at(1), own_ns), Some(wall(1)), "it has jumped since the round");
    }
}

#[test]
fn without_a_majority_the_agreed_time_goes_on_but_deletes_nothing() {
    let mut clock = AgreedClock::default();
    round(&mut clock, 0, 3, &[WRONG_S, 0, 0]);
    round(&mut clock, 11, 3, &[WRONG_S]);
    assert_eq!((clock.confirmed_ns(at(11), wall(11)), clock.doubt(at(11))), (None, None));
    round(&mut clock, 12, 3, &[WRONG_S, 0]);
    assert_eq!(clock.doubt(at(13)), Some((ClockDoubt::Disputed, 1000)));
    assert_eq!(clock.wall_ns(at(13), wall(WRONG_S)), wall(13));
    round(&mut clock, 14, 3, &[0, 0]);
    assert_eq!(clock.confirmed_ns(at(14), wall(14)), Some(wall(14)), "two of three suffice");
}

#[test]
fn a_master_that_has_seen_no_agreement_stamps_by_the_latest_clock() {
    let mut clock = AgreedClock::default();
    round(&mut clock, 0, 3, &[-WRONG_S]);
    assert!(!clock.is_set());
    round(&mut clock, 1, 3, &[-WRONG_S, 0]);
    assert_eq!(clock.wall_ns(at(1), wall(-WRONG_S)), wall(1));
    assert_eq!(clock.confirmed_ns(at(1), wall(-WRONG_S)), None);
}

#[test]
fn late_answers_and_masters_without_a_vote_confirm_nothing() {
    let mut clock = AgreedClock::default();
    clock.begin_round(at(0), [1, 2, 3].into());
    for (second, master) in [(0, 1), (0, 4), (4, 2)] {
        clock.on_reading(at(second), master, wall(second));
    }
    clock.end_round(at(4), true);
    assert!(!clock.is_set(), "one lost answer leaves the time to a minority");
    clock.end_round(at(14), true);
    assert!(clock.is_set(), "the log must go on");
    assert_eq!(clock.confirmed_ns(at(14), wall(14)), None);
}

#[test]
fn a_slow_answer_does_not_set_the_time_back() {
    let mut clock = AgreedClock::default();
    round(&mut clock, 0, 3, &[WRONG_S, 0, 0]);
    clock.begin_round(at(1), [1, 2, 3].into());
    for master in [2, 3] {
        clock.on_reading(at(2), master, wall(2) - S / 2);
    }
    assert_eq!(clock.wall_ns(at(2), wall(WRONG_S)), wall(2));
}

#[test]
fn nothing_is_deleted_for_an_hour_after_all_clocks_have_jumped() {
    for (voters, jump_s) in [(1, WRONG_S), (1, -WRONG_S), (3, WRONG_S)] {
        let mut clock = AgreedClock::default();
        round(&mut clock, 0, voters, &[0; 3]);
        for (second, is_paused) in [(1, true), (3600, true), (3601, false)] {
            round(&mut clock, second, voters, &[jump_s; 3]);
            let now = at(second);
            let own_ns = wall(second + jump_s);
            assert_eq!(clock.wall_ns(now, own_ns), if is_paused { own_ns.max(wall(second)) } else { own_ns });
            assert_eq!(clock.confirmed_ns(now, own_ns).is_none(), is_paused);
            assert_eq!(matches!(clock.doubt(now), Some((ClockDoubt::Jumped, _))), is_paused);
        }
    }
}
