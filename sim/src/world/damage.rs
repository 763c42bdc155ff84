//! Simulates silent corruption on disks. No reader may get corrupt data, and the replica must be replaced.

use super::World;
use super::parts::server::Server;
use super::parts::servers::{Servers, store_index};
use bytes::Bytes;
use chunkserver_core::io::FileRef;
use chunkserver_core::store::alloc::Blocks;
use common::limits::BLOCK_BYTES;
use common::{ChunkHandle, Span, StoreId, Time};
use rand::RngExt;
use std::collections::{BTreeMap, BTreeSet};

/// Stores report a corrupt copy every 500 ms. After this long without a report, the copy was replaced.
const REPORT_EXPIRY: Span = Span::from_ms(5000);

/// When stores last reported their copies of a chunk as corrupt, as the leading master remembers it.
#[derive(Default)]
pub(super) struct CorruptCopies(BTreeMap<(ChunkHandle, StoreId), Time>);

impl CorruptCopies {
    pub fn on_report(&mut self, now: Time, handle: ChunkHandle, store: StoreId) {
        self.0.insert((handle, store), now);
    }

    /// The stores that report their copies of a chunk as corrupt now.
    pub fn reporting_stores(&self, now: Time, handle: ChunkHandle) -> BTreeSet<StoreId> {
        let of_chunk = self.0.range((handle, StoreId(0))..=(handle, StoreId(u32::MAX)));
        of_chunk.filter(|(_, at)| now.since(**at) < REPORT_EXPIRY).map(|((_, store), _)| *store).collect()
    }
}

/// A block with a flipped bit. `bytes` is its corrupt content.
struct DamagedBlock {
    store: usize,
    handle: ChunkHandle,
    segment: u32,
    offset: u64,
    bytes: Bytes,
    /// How often the store has reported this copy. The corruption mark is durable by the second report.
    reports: u32,
}

/// All blocks that a run has damaged.
#[derive(Default)]
pub(super) struct Damages {
    all: Vec<DamagedBlock>,
}

impl Damages {
    /// A store reports its copy of a chunk as corrupt.
    pub fn on_reported(&mut self, handle: ChunkHandle, store: StoreId) {
        let store = store_index(store);
        let of_copy = self.all.iter_mut().filter(|d| (d.handle, d.store) == (handle, store));
        of_copy.for_each(|damage| damage.reports += 1);
    }

    /// Checks that a rejoining replica reuses no block that its store has reported as corrupt.
    pub fn check_new_replica(&self, servers: &Servers, handle: ChunkHandle, store: StoreId) {
        let store = store_index(store);
        let Server { node: Some(node), disk, .. } = &servers[store] else { return };
        let blocks = node.blocks_of(handle);
        let is_used = |damage: &&DamagedBlock| {
            let number = (damage.offset / BLOCK_BYTES as u64) as u32;
            let refers =
                |b: &Blocks| b.segment == damage.segment && (b.block..b.block + b.count).contains(&number);
            let now = disk.read(FileRef::Extents(damage.segment), damage.offset, BLOCK_BYTES as u32);
            blocks.iter().any(refers) && now == damage.bytes
        };
        let reported = self.all.iter().filter(|d| (d.handle, d.store) == (handle, store) && d.reports > 1);
        let used = reported.filter(is_used).count();
        assert_eq!(used, 0, "{handle}: a copy that was reported as corrupt is the start of a new replica");
    }
}

impl World {
    /// Flips a bit of a chunk's data, possibly in an old copy, but always on the same store.
    pub(super) fn damage(&mut self, chunk: usize) {
        let handle = self.handles[chunk];
        let store = chunk % self.servers.len();
        let blocks = self.servers[store].node.as_ref().map(|node| node.blocks_of(handle)).unwrap_or_default();
        if blocks.is_empty() {
            return;
        }
        let run = blocks[self.rng.random_range(0..blocks.len())];
        let block = u64::from(run.block + self.rng.random_range(0..run.count));
        let bit = self.rng.random_range(0..8);
        self.trace.push(format!("{} damage {handle} on {store}: {run:?}, {block}", self.now.0));
        let segment = run.segment;
        let offset = block * BLOCK_BYTES as u64;
        let disk = &mut self.servers[store].disk;
        disk.flip_bit(FileRef::Extents(segment), offset, bit);
        let bytes = disk.read(FileRef::Extents(segment), offset, BLOCK_BYTES as u32);
        self.damages.all.push(DamagedBlock { store, handle, segment, offset, bytes, reports: 0 });
    }
}
