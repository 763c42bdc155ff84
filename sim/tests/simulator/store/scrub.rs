//! Tests that the scrub finds damage in time, while chunks come and go and the store restarts.

use super::*;
use crate::seeds::seeds;
use common::checksum::Crc64;
use common::wire::strips::{BuildSource, JobPart, JobRole, Label};

const PERIOD_MS: u64 = 10_000;
/// New chunks come four times as fast as the scrub reads.
const TURNOVER_MS: u64 = 200;
const WAKES_PER_TURNOVER: u64 = 10;
/// The last of these is coded.
const OLD_CHUNKS: u64 = 5;
const CHUNK_BYTES: usize = 25 * 4096;
const RECENT_CHUNKS: u64 = 6;

fn scrubbing(incarnation: u64) -> StoreConfig {
    StoreConfig { scrub_period_s: PERIOD_MS / 1000, ..config(incarnation) }
}

impl One {
    /// Has the store build the first strip of a chunk, and plays the primary for it.
    fn build_strip(&mut self, n: u64, data: &[u8]) -> ChunkHandle {
        let handle = ChunkHandle(n);
        let epoch = Epoch::first(0);
        let primary = StoreId(2);
        let code = ErasureCode::from_number(0x22).expect("two data strips and two of parity");
        let mut crc = Crc64::default();
        crc.add(data);
        let last = (Origin { epoch, incarnation: 1 }, Serial(1));
        let label = Label { code, length: 2 * data.len() as u32, epoch, last, crcs: vec![crc.value(); 4] };

        let stores = [1, 2, 3, 4].map(StoreId).into();
        let role = JobRole::Build {
            position: Some(0),
            stores,
            source: BuildSource::Primary(primary),
            is_urgent: true,
        };
        let mut answer = HeartbeatAnswer::extending(SessionId(1), self.now, u64::MAX, ChunkHandle(0));
        answer.jobs = vec![JobPart { handle, epoch, role }];
        self.step(Input::HeartbeatAnswered(answer));
        for _ in 0..100 {
            self.step(Input::Wake);
            for asked in std::mem::take(&mut self.strip_messages) {
                let (msg, data) = match asked {
                    StripMessage::Read { nonce, offset, len, .. } => {
                        let data = &data[offset as usize..][..len as usize];
                        (StripMessage::Data { nonce, position: 0, piece: Ok(Piece::of(data)) }, data)
                    }
                    // The payload is an empty list of replies.
                    _ => (
                        StripMessage::Label { handle, label: label.clone(), answers: Piece::of(&[0]) },
                        &[0][..],
                    ),
                };
                let data = Bytes::copy_from_slice(data);
                self.step(Input::Peer { from: primary, snapshot: 0, msg: Peer::Strips(msg), data });
            }
            self.settle();
            if !self.node.blocks_of(handle.strip(0)).is_empty() {
                return handle.strip(0);
            }
        }
        panic!("the strip is not built");
    }
}

#[derive(Clone, Copy, Debug)]
enum Victim {
    Replica,
    Strip,
}

/// Damages a random block of old data at a random time. Returns whether the scrub finds it within two periods:
/// the rest of the present pass, and the next one.
fn is_damage_found(seed: u64, victim: Victim) -> bool {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut one = One::open(scrubbing(1), empty_disk(&scrubbing(1))).expect("an empty store opens");
    let data = bytes(seed, CHUNK_BYTES);
    (1..OLD_CHUNKS).for_each(|n| one.write(n, None, &data));
    let strip = one.build_strip(OLD_CHUNKS, &data);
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
            let handle = match victim {
                // Not the first chunk, which `One` reads at each start, before it has the cursor.
                Victim::Replica => ChunkHandle(rng.random_range(2..OLD_CHUNKS)),
                Victim::Strip => strip,
            };
            let blocks = &one.node.blocks_of(handle)[0];
            let block = blocks.block + rng.random_range(0..blocks.count);
            one.disk.flip_bit(FileRef::Extents(blocks.segment), u64::from(block) * 4096, 0);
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
        for victim in [Victim::Replica, Victim::Strip] {
            assert!(is_damage_found(seed, victim), "SEED={seed}: {victim:?}");
        }
    }
}

#[test]
#[cfg(debug_assertions)]
fn a_pass_without_a_fixed_end_misses_damage() {
    mutant::switch::set(Some(Mutant::EndlessScrub));
    let found = [Victim::Replica, Victim::Strip].map(|victim| is_damage_found(0, victim));
    mutant::switch::set(None);
    assert_eq!(found, [false; 2]);
}

#[test]
fn the_scrub_finds_a_damaged_checksum_page_that_is_in_memory() {
    let mut one = One::open(scrubbing(1), empty_disk(&scrubbing(1))).expect("an empty store opens");
    one.write(1, None, &bytes(1, CHUNK_BYTES));
    one.checkpoint();
    let segment = FileRef::Extents(one.node.blocks_of(ChunkHandle(1))[0].segment);
    let is_found_in_a_period = |one: &mut One| {
        for _ in 0..PERIOD_MS / 100 {
            one.now = one.now + Span::from_ms(100);
            one.step(Input::Wake);
            one.settle();
        }
        one.node.stats().corrupt_reads > 0
    };
    assert!(!is_found_in_a_period(&mut one));
    for copy in 0..2 {
        one.disk.flip_bit(segment, copy * 4096 + 100, 0);
    }
    assert!(is_found_in_a_period(&mut one));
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
