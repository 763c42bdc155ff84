use super::*;
use common::{ChunkHandle, Epoch, ServerId, StoreId};
use std::collections::VecDeque;

const MIB: u64 = 1 << 20;

/// A put with a window of 16 blocks, whose writes are acknowledged in order.
#[derive(Clone, Copy)]
struct Setup {
    shape: PutShape,
    stores: u32,
    free_bytes: u64,
    block_ms: u64,
    read_ms: u64,
    puts: usize,
}

const SHAPE: PutShape = PutShape { block_bytes: MIB, chunk_bytes: 64 * MIB, start: 0, length: 512 * MIB };
const HARD_DISKS: Setup =
    Setup { shape: SHAPE, stores: 12, free_bytes: 1 << 34, block_ms: 10, read_ms: 0, puts: 1 };

struct Outcome {
    median_busy_chunks: usize,
    /// How often a block did not follow the one before it.
    jumps: usize,
}

fn config(number: u32, stores: u32) -> ChunkConfig {
    let members: Vec<_> = (0..3).map(|n| StoreId((3 * number + n) % stores)).collect();
    let handle = ChunkHandle(number.into());
    ChunkConfig { handle, epoch: Epoch(1), primary: members[0], members, sealed: None, wait_ms: 0 }
}

fn empty_store(capacity: u64) -> StoreInfo {
    StoreInfo {
        store: StoreId(1),
        server: ServerId(1),
        rack: String::new(),
        addr: ([127, 0, 0, 1], 1).into(),
        up: true,
        capacity,
        used: 0,
        doubted: false,
        given_up: false,
    }
}

/// Runs a put, and checks that it writes each block once, at its place.
fn run(setup: Setup) -> Outcome {
    let shape = setup.shape;
    let mut now = Time(0);
    let mut put = ParallelPut::new(shape, config(0, setup.stores), now);
    put.set_puts_of_client(setup.puts);
    put.on_stores(&[empty_store(setup.free_bytes)]);
    let mut ahead = VecDeque::new();
    let mut in_flight = VecDeque::new();
    let mut positions = vec![];
    let mut busy = vec![];
    while !put.is_sent() {
        let missing = 4 - ahead.len();
        ahead.extend(std::iter::from_fn(|| put.next_block(now)).take(missing));
        if put.begin_adding(now) {
            put.on_added(config(put.last_added as u32 + 1, setup.stores));
        }
        if in_flight.len() < 16 && put.can_send(ahead[0]) {
            let block = ahead.pop_front().unwrap();
            let to = put.on_sent(block, Span::from_ms(setup.read_ms));
            assert_eq!(to.handle.0 * shape.chunk_bytes + block.offset, shape.start + block.position);
            assert!(to.sealed.is_none() || block.chunk < put.last_added);
            assert!(block.offset > 0 || to.sealed.is_none(), "the first write cannot create its chunk");
            positions.push(block.position);
            in_flight.push_back(to);
            busy.push(put.busy_chunks());
        } else {
            now = now + Span::from_ms(setup.block_ms);
            put.on_written(&in_flight.pop_front().expect("the put waits for nothing"));
        }
        assert!(put.filling().count() <= CHUNKS_MAX && put.chunks.len() <= 24);
    }

    let jumps = positions.windows(2).filter(|pair| pair[0] + MIB != pair[1]).count();
    positions.sort_unstable();
    assert!(positions.into_iter().eq((0..shape.length).step_by(MIB as usize)));
    busy.sort_unstable();
    Outcome { median_busy_chunks: busy[busy.len() / 2], jumps }
}

#[test]
fn each_block_is_written_once_wherever_the_put_begins_and_ends() {
    for chunk in [1, 2, 7, 24] {
        for start in [0, chunk - 1] {
            for length in (1..130).step_by(5) {
                let shape =
                    PutShape { chunk_bytes: chunk * MIB, start: start * MIB, length: length * MIB, ..SHAPE };
                run(Setup { shape, ..HARD_DISKS });
            }
        }
    }
}

#[test]
fn four_chains_are_busy_on_other_stores_or_on_fast_ones() {
    assert_eq!(run(HARD_DISKS).median_busy_chunks, 4);
    assert_eq!(run(Setup { stores: 3, block_ms: 1, ..HARD_DISKS }).median_busy_chunks, 4);
}

#[test]
fn hard_disks_that_have_all_chunks_get_them_almost_in_order() {
    assert!(run(Setup { stores: 3, ..HARD_DISKS }).jumps <= 3 * 8);
}

#[test]
fn a_slow_link_a_busy_source_other_puts_and_a_lack_of_space_keep_the_order() {
    assert_eq!(run(Setup { block_ms: 85, ..HARD_DISKS }).jumps, 0);
    assert_eq!(run(Setup { read_ms: 6, ..HARD_DISKS }).jumps, 0);
    assert_eq!(run(Setup { puts: 16, ..HARD_DISKS }).jumps, 0);
    assert_eq!(run(Setup { free_bytes: 500 * MIB, ..HARD_DISKS }).jumps, 0);
}

#[test]
fn a_write_that_its_declaration_has_overtaken_is_repeated_once() {
    let open = config(1, 3);
    let declared = config_after_refusal(&open, Code::Sealed, MIB).unwrap();
    assert_eq!(config_after_refusal(&declared, Code::Sealed, MIB), None);
    assert_eq!(config_after_refusal(&open, Code::DiskFull, MIB), None);
}
