//! Tests that the scrub finds damage in time, while chunks come and go and the store restarts.

use super::*;
use crate::seeds::seeds;

const PERIOD_MS: u64 = 10_000;
/// New chunks come four times as fast as the scrub reads.
const TURNOVER_MS: u64 = 200;
const WAKES_PER_TURNOVER: u64 = 10;
const OLD_CHUNKS: u64 = 4;
const RECENT_CHUNKS: u64 = 6;

fn scrubbing(incarnation: u64) -> StoreConfig {
    StoreConfig { scrub_period_s: PERIOD_MS / 1000, ..config(incarnation) }
}

/// Damages a block of an old chunk at a random time. Returns whether the scrub finds it within two periods.
fn is_damage_found(seed: u64) -> bool {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut one = One::open(scrubbing(1), empty_disk(&scrubbing(1))).expect("an empty store opens");
    let data = bytes(seed, 100_000);
    (1..=OLD_CHUNKS).for_each(|n| one.write(n, None, &data));
    one.checkpoint();

    let period = PERIOD_MS / TURNOVER_MS;
    let damaged_at = rng.random_range(period..2 * period);
    for round in 1..=damaged_at + 2 * period {
        let began = one.now;
        one.write(OLD_CHUNKS + round, None, &data);
        if round > RECENT_CHUNKS {
            one.delete(OLD_CHUNKS + round - RECENT_CHUNKS);
        }
        if round == damaged_at {
            // Not the first chunk, which `One` reads at each start, before it has the cursor.
            let blocks = &one.node.blocks_of(ChunkHandle(rng.random_range(2..=OLD_CHUNKS)))[0];
            one.disk.flip_bit(FileRef::Extents(blocks.segment), u64::from(blocks.block) * 4096, 0);
        }
        for wake in 1..=WAKES_PER_TURNOVER {
            one.now = one.now.max(began + Span::from_ms(wake * TURNOVER_MS / WAKES_PER_TURNOVER));
            one.step(Input::Wake);
            one.settle();
        }

        let stats = one.node.stats();
        if stats.corrupt_reads > 0 {
            assert!(round >= damaged_at, "SEED={seed}: nothing is damaged yet");
            return true;
        }
        if rng.random_bool(0.05) {
            one =
                One { deleted: one.deleted, ..One::open(scrubbing(round + 1), one.disk).expect("it opens") };
            one.step(Input::ResumeScrub(stats.scrub_cursor));
        }
    }
    false
}

#[test]
fn damage_of_old_data_is_found_while_new_data_arrives() {
    for seed in seeds(5) {
        assert!(is_damage_found(seed), "SEED={seed}");
    }
}

#[test]
#[cfg(debug_assertions)]
fn a_pass_without_a_fixed_end_misses_damage() {
    mutant::switch::set(Some(Mutant::EndlessScrub));
    let is_found = is_damage_found(0);
    mutant::switch::set(None);
    assert!(!is_found);
}

#[test]
fn only_an_audit_reads_past_the_cache() {
    for from_disk in [false, true] {
        let mut one = fresh();
        one.write(1, None, &bytes(1, 100_000));
        one.checkpoint();
        let from_disk = common::wire::Late(from_disk);
        let msg = ClientChunk::Read { handle: ChunkHandle(1), offset: 0, len: 8192, stale: false, from_disk };
        one.step(Input::Client {
            conn: 1,
            request: 1,
            epoch: Epoch(0),
            snapshot: 0,
            msg,
            data: Bytes::new(),
        });
        let is_direct = |op: &DiskOp| matches!(op.kind, DiskKind::ReadDirect { len: 8192, .. });
        assert_eq!(one.asks.iter().any(is_direct), from_disk.0);
    }
}

#[test]
fn the_scrub_reads_a_fast_disk_past_the_cache() {
    let mut one = fresh();
    one.write(1, None, &bytes(1, 100_000));
    one.checkpoint();
    let is_read = (0..10).any(|_| {
        one.settle();
        one.now = one.now + Span::from_ms(1000);
        one.step(Input::Wake);
        one.asks.iter().any(|op| matches!(op.kind, DiskKind::ReadDirect { .. }))
    });
    assert!(is_read);
}
