//! Sixteen copies and a writer on a link that carries one fragment at a time, in the order of their arrival.

use super::*;

const FRAGMENT: u64 = PIECE_BYTES_MAX as u64;
const LENGTH: u32 = 64 << 20;
const RATES_MBIT: [u64; 5] = [10, 50, 100, 1000, 25_000];

/// Of 1,000 fragments that the link could carry, returns how many each copy gets, and how many the writer.
/// That offers one in `writes_every`, and keeps at most 16 on their way. The first `silent` copies get no
/// answers.
fn carried(mbit: u64, writes_every: u64, silent: u64) -> ([u64; 16], u64) {
    let mut share = LinkShare::default();
    let mut link = VecDeque::new();
    let mut ready: Vec<Pull> = (0..16).map(|n| Pull::Copy(ChunkHandle(n))).collect();
    let mut copied = [0; 16];
    let mut written = 0;
    let mut now = Time(0);
    for slot in 1..=1000u64 {
        let mut sent: Vec<Pull> =
            ready.drain(..).filter(|pull| share.take_turn(now, *pull, LENGTH)).collect();
        sent.extend(std::iter::from_fn(|| share.next_turn(now)));
        link.extend(sent.into_iter().filter(|pull| *pull >= Pull::Copy(ChunkHandle(silent))).map(Some));
        if slot.is_multiple_of(writes_every) && link.iter().filter(|pull| pull.is_none()).count() < 16 {
            link.push_back(None);
        }

        now = now + Span(FRAGMENT * 8000 / mbit);
        match link.pop_front() {
            Some(Some(pull @ (Pull::Copy(handle) | Pull::Build(handle)))) => {
                share.on_pulled(now, pull, FRAGMENT);
                copied[handle.0 as usize] += 1;
                ready.push(pull);
            }
            Some(None) => {
                share.on_written(now, FRAGMENT);
                written += 1;
            }
            None => {}
        }
    }
    (copied, written)
}

#[test]
fn copies_get_a_small_share_beside_a_busy_writer() {
    for mbit in RATES_MBIT {
        let (copied, written) = carried(mbit, 1, 0);
        assert!(copied.iter().sum::<u64>() >= 100 && written >= 750, "{mbit}: {copied:?}, {written}");
    }
}

#[test]
fn copies_get_what_writers_leave() {
    for mbit in RATES_MBIT {
        assert_eq!(carried(mbit, u64::MAX, 0).0.iter().sum::<u64>(), 1000, "{mbit}");
        let (copied, written) = carried(mbit, 20, 0);
        assert!(copied.iter().sum::<u64>() >= 850 && written >= 49, "{mbit}: {copied:?}, {written}");
    }
}

#[test]
fn on_a_slow_link_few_copies_get_most_turns_and_all_get_some() {
    let (mut copied, _) = carried(50, u64::MAX, 0);
    copied.sort_unstable();
    assert!(copied[14] + copied[15] > 750 && copied[0] > 4, "{copied:?}");
}

#[test]
fn silent_sources_do_not_keep_the_window() {
    assert!(carried(100, u64::MAX, 8).0.iter().sum::<u64>() > 900);
}

#[test]
fn the_oldest_copy_goes_first_unless_another_is_much_shorter() {
    let mut share = LinkShare::default();
    let pull = |n| Pull::Copy(ChunkHandle(n));
    let at = |ms| Time(0) + Span::from_ms(ms);
    assert!((7..10).all(|n| share.take_turn(at(0), pull(n), LENGTH)));
    share.on_pulled(at(100), pull(9), FRAGMENT);
    for (n, length) in [(1, LENGTH), (9, LENGTH), (2, 1 << 20)] {
        assert!(!share.take_turn(at(100), pull(n), length));
    }

    share.remove(pull(7));
    share.remove(pull(8));
    assert_eq!(std::iter::from_fn(|| share.next_turn(at(100))).collect::<Vec<_>>(), [pull(2), pull(9)]);
}

#[test]
fn neither_a_link_that_was_slow_nor_small_chunks_keep_a_copy_resting() {
    for (answer_ms, small_chunks) in [(2000, 0), (20, 1000)] {
        let mut share = LinkShare::default();
        let copy = Pull::Copy(ChunkHandle(0));
        let now = Time(0) + Span::from_ms(answer_ms);
        assert!(share.take_turn(Time(0), copy, LENGTH));
        share.on_pulled(now, copy, FRAGMENT);
        (1..=small_chunks).for_each(|n| share.on_pulled(now, Pull::Copy(ChunkHandle(n)), FRAGMENT));
        share.on_written(now, 4 * FRAGMENT);
        assert!(!share.take_turn(now, copy, LENGTH));

        let end = Time(0) + REST_MAX;
        share.on_written(end, FRAGMENT / 2);
        assert_eq!(share.next_turn(end), Some(copy), "{answer_ms} ms, {small_chunks} small chunks");
    }
}

/// What sixteen copies of `length` bytes fetch in 20 s from sources that answer within 1 ms.
fn fetched_bytes(share: &mut LinkShare, now: &mut Time, length: u32) -> u64 {
    let mut ready: Vec<Pull> = (0..16).map(|n| Pull::Copy(ChunkHandle(n))).collect();
    ready.iter().for_each(|pull| share.remove(*pull));
    let answer_bytes = FRAGMENT.min(length.into());
    let mut fetched = 0;
    for _ in 0..20_000 {
        ready.retain(|pull| share.take_turn(*now, *pull, length));
        ready.extend(std::iter::from_fn(|| share.next_turn(*now)));
        *now = *now + Span::from_ms(1);
        ready.iter().for_each(|pull| share.on_pulled(*now, *pull, answer_bytes));
        fetched += ready.len() as u64 * answer_bytes;
    }
    fetched
}

#[test]
fn a_cap_is_met_within_a_tenth_until_it_is_removed() {
    let mut share = LinkShare::default();
    let mut now = Time(0);
    for (mib, length) in [(1, LENGTH), (100, LENGTH), (1000, LENGTH), (10, 64 << 10)] {
        share.set_cap(Some(mib << 20));
        let percent = fetched_bytes(&mut share, &mut now, length) * 100 / (20 * (mib << 20));
        assert!((90..=110).contains(&percent), "{mib} MiB/s: {percent} %");
    }
    share.set_cap(None);
    assert!(fetched_bytes(&mut share, &mut now, LENGTH) > 20 * (2000 << 20));
}
