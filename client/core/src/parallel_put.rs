//! Decides in which order a put writes the blocks of a source that can seek, and when it adds chunks.
//!
//! The masters add a chunk only when the length of the one before is declared. So a put that fills several
//! chunks at once declares lengths whose data is still missing. Only a file without a name may do that, since
//! readers would see zeros. The order changes nothing about the bytes in flight, which one window limits.

use common::limits::{RUN_BYTES, WRITE_BYTES_MAX, has_space};
use common::wire::{ChunkConfig, StoreInfo};
use common::{Code, Mutant, Span, Time};
use std::collections::BTreeMap;

/// The puts of a client together fill this many chunks at once, and each of them at least one.
const CHUNKS_MAX: usize = 4;
const RUN_BLOCKS_MAX: u64 = RUN_BYTES / WRITE_BYTES_MAX as u64;
/// A put stays with one chunk until it has measured this many writes.
const MEASURED_BLOCKS_MIN: u64 = 4;
/// A put that needs longer for a block (17 MB/s) is limited by its link, for which more chains would compete.
const SLOW_LINK_BLOCK_TIME: Span = Span::from_ms(60);
/// No hard disk transfers a block in this time (350 MB/s).
const SOLID_STATE_BLOCK_TIME: Span = Span::from_ms(3);
/// The free space of the stores is checked once for this many chunks.
const SPACE_CHECK_CHUNKS: u64 = 16;

/// What a put has to write. All sizes are multiples of `block_bytes`.
#[derive(Clone, Copy, Debug)]
pub struct PutShape {
    pub block_bytes: u64,
    pub chunk_bytes: u64,
    /// The bytes that the file's last chunk has already. That chunk is not full.
    pub start: u64,
    /// The bytes to add, at least one block.
    pub length: u64,
}

/// The data of one write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Block {
    chunk: u64,
    /// First byte in its chunk.
    pub offset: u64,
    /// First byte among those that the put adds.
    pub position: u64,
}

/// The progress of one chunk in bytes: `written <= sent <= planned <= length`.
#[derive(Debug, Default)]
struct Chunk {
    /// `None` until the masters have added the chunk. Its blocks can be read before that.
    config: Option<ChunkConfig>,
    start: u64,
    length: u64,
    planned: u64,
    sent: u64,
    written: u64,
}

/// The speeds of a put and of its source.
#[derive(Debug)]
struct Pace {
    began: Time,
    sent_blocks: u64,
    written_blocks: u64,
    reading_ns: u64,
}

impl Pace {
    fn is_faster_than(&self, block_time: Span, now: Time) -> bool {
        self.written_blocks >= MEASURED_BLOCKS_MIN
            && now.since(self.began).0 / self.written_blocks < block_time.0
    }

    /// Whether the source may be a hard disk that has no time left for seeks.
    fn is_source_busy(&self, now: Time) -> bool {
        self.reading_ns > self.sent_blocks * SOLID_STATE_BLOCK_TIME.0
            && self.reading_ns > now.since(self.began).0 / 2
    }
}

/// The state of one put. The caller sends the blocks in the order of `next_block`, and bounds how many it holds.
#[derive(Debug)]
pub struct ParallelPut {
    shape: PutShape,
    /// The unfinished chunks and the last added one. The chunk in which the put began has number 0.
    chunks: BTreeMap<u64, Chunk>,
    last_added: u64,
    is_adding: bool,
    /// The chunk of the latest block, and how many more blocks follow there.
    run_chunk: u64,
    run_blocks_left: u64,
    pace: Pace,
    puts_of_client: usize,
    is_space_short: bool,
}

impl ParallelPut {
    /// Begins in the file's last chunk, to which no write may be in flight.
    pub fn new(shape: PutShape, last_chunk: ChunkConfig, now: Time) -> ParallelPut {
        assert!(shape.start < shape.chunk_bytes && shape.length > 0, "{shape:?}");
        let sizes = [shape.chunk_bytes, shape.start, shape.length];
        assert!(sizes.iter().all(|bytes| bytes.is_multiple_of(shape.block_bytes)), "{shape:?}");
        let mut put = ParallelPut {
            shape,
            chunks: BTreeMap::new(),
            last_added: 0,
            is_adding: false,
            run_chunk: 0,
            run_blocks_left: 0,
            pace: Pace { began: now, sent_blocks: 0, written_blocks: 0, reading_ns: 0 },
            puts_of_client: 1,
            is_space_short: false,
        };
        put.chunk_mut(0).config = Some(last_chunk);
        put
    }

    fn chunk_mut(&mut self, number: u64) -> &mut Chunk {
        let shape = self.shape;
        self.chunks.entry(number).or_insert_with(|| {
            let start = if number == 0 { shape.start } else { 0 };
            let end = (shape.start + shape.length - number * shape.chunk_bytes).min(shape.chunk_bytes);
            Chunk { start, length: end - start, ..Chunk::default() }
        })
    }

    fn final_chunk(&self) -> u64 {
        (self.shape.start + self.shape.length - 1) / self.shape.chunk_bytes
    }

    /// The chunks that exist, and have blocks that `next_block` has yet to return.
    fn filling(&self) -> impl Iterator<Item = (&u64, &Chunk)> {
        self.chunks.iter().filter(|(_, chunk)| chunk.config.is_some() && chunk.planned < chunk.length)
    }

    /// Sets the number of files that the client is writing, including this one.
    pub fn set_puts_of_client(&mut self, puts: usize) {
        self.puts_of_client = puts.clamp(1, CHUNKS_MAX);
    }

    fn chunks_max(&self, now: Time) -> usize {
        let can_gain = self.pace.is_faster_than(SLOW_LINK_BLOCK_TIME, now) && !self.pace.is_source_busy(now);
        if can_gain && !self.is_space_short { CHUNKS_MAX / self.puts_of_client } else { 1 }
    }

    /// Whether one store has all chunks that are being filled. Its disk gets every byte in any order.
    fn has_common_store(&self) -> bool {
        let chains = || self.filling().filter_map(|(_, chunk)| chunk.config.as_ref());
        let Some(first) = chains().next() else { return false };
        first.members.iter().any(|store| chains().all(|chain| chain.members.contains(store)))
    }

    /// The next block to read from the source, or `None` after the last one.
    pub fn next_block(&mut self, now: Time) -> Option<Block> {
        let has_more = self.chunks.get(&self.run_chunk).is_some_and(|chunk| chunk.planned < chunk.length);
        if self.run_blocks_left == 0 || !has_more {
            self.run_chunk = self.parallel_choice(now).or_else(|| self.sequential_choice())?;
            // Runs are as long as they can be while the window holds one for each chunk.
            let in_flight = self.pace.sent_blocks - self.pace.written_blocks;
            self.run_blocks_left = (in_flight / CHUNKS_MAX as u64).clamp(1, RUN_BLOCKS_MAX);
        }
        self.run_blocks_left -= 1;

        let shape = self.shape;
        let number = self.run_chunk;
        let chunk = self.chunk_mut(number);
        let offset = chunk.start + chunk.planned;
        chunk.planned += shape.block_bytes;
        Some(Block { chunk: number, offset, position: number * shape.chunk_bytes + offset - shape.start })
    }

    fn parallel_choice(&self, now: Time) -> Option<u64> {
        let allowed = self.filling().take(self.chunks_max(now));
        // A hard disk with all the chunks would only seek between them. Each still gets its first run, without
        // which the next one, perhaps on other stores, cannot be added.
        let takes_turns = !self.has_common_store() || self.pace.is_faster_than(SOLID_STATE_BLOCK_TIME, now);
        let candidates = allowed.filter(|(_, chunk)| takes_turns || chunk.planned == 0);
        // The shortest queue goes first, so a slow chain gets less. Equal ones are served round-robin.
        let chosen = candidates
            .min_by_key(|(number, chunk)| (chunk.planned - chunk.written, **number <= self.run_chunk));
        chosen.map(|(number, _)| *number)
    }

    fn sequential_choice(&self) -> Option<u64> {
        if let Some((number, _)) = self.chunks.iter().find(|(_, chunk)| chunk.planned < chunk.length) {
            return Some(*number);
        }
        let (last, _) = self.chunks.last_key_value()?;
        (*last < self.final_chunk()).then_some(*last + 1)
    }

    /// Whether the caller must now add a chunk, and declare the last one as full.
    pub fn begin_adding(&mut self, now: Time) -> bool {
        if self.is_adding || self.last_added == self.final_chunk() {
            return false;
        }
        let is_wanted = self.filling().count() < self.chunks_max(now);
        let last = self.chunk_mut(self.last_added);
        // Waiting for an acknowledgement instead would let a whole window pass before each further chunk.
        let is_due = last.sent == last.length || is_wanted && last.sent > 0;
        if is_due && Mutant::DeclaredIsFinished.on() {
            last.length = last.planned;
        }
        self.is_adding = is_due;
        is_due
    }

    pub fn on_added(&mut self, config: ChunkConfig) {
        assert!(std::mem::take(&mut self.is_adding), "no chunk was requested");
        self.last_added += 1;
        self.chunk_mut(self.last_added).config = Some(config);
        self.chunks.retain(|_, chunk| chunk.written < chunk.length);
    }

    /// Whether the caller should fetch the list for `on_stores` while it adds the next chunk.
    pub fn needs_stores(&self) -> bool {
        self.last_added.is_multiple_of(SPACE_CHECK_CHUNKS) && self.last_added + 1 < self.final_chunk()
    }

    /// Stays with one chunk if a store may become full before the next check. The masters place a chunk by
    /// the space in use, so they would promise the last space of a store to several empty chunks.
    pub fn on_stores(&mut self, stores: &[StoreInfo]) {
        let bytes = self.shape.length.min(SPACE_CHECK_CHUNKS * self.shape.chunk_bytes);
        self.is_space_short = stores.iter().any(|store| {
            let fits = |used| has_space(store.capacity, used, self.shape.chunk_bytes);
            store.up && fits(store.used) && !fits(store.used.saturating_add(bytes))
        });
    }

    /// Whether the chunk of a block exists.
    pub fn can_send(&self, block: Block) -> bool {
        block.chunk <= self.last_added
    }

    /// Records that a block is sent, and how long the source took for it. Returns where it goes.
    pub fn on_sent(&mut self, block: Block, read_time: Span) -> ChunkConfig {
        self.pace.sent_blocks += 1;
        self.pace.reading_ns += read_time.0;
        let PutShape { block_bytes, chunk_bytes, .. } = self.shape;
        let is_declared = block.chunk < self.last_added;
        let chunk = self.chunk_mut(block.chunk);
        chunk.sent += block_bytes;
        // Only a write that takes its chunk for open creates the replicas without a request to the masters.
        let sealed = (is_declared && chunk.written > 0).then_some(chunk_bytes);
        ChunkConfig { sealed, ..chunk.config.clone().expect("the caller has asked `can_send`") }
    }

    /// Records that a block was acknowledged under this configuration.
    pub fn on_written(&mut self, config: &ChunkConfig) {
        self.pace.written_blocks += 1;
        for chunk in self.chunks.values_mut() {
            let Some(known) = chunk.config.as_mut().filter(|known| known.handle == config.handle) else {
                continue;
            };
            chunk.written += self.shape.block_bytes;
            if known.epoch < config.epoch {
                known.clone_from(config);
            }
        }
    }

    /// The number of chunks with a write in flight.
    pub fn busy_chunks(&self) -> usize {
        self.chunks.values().filter(|chunk| chunk.written < chunk.sent).count()
    }

    /// Whether all blocks are sent. The file may get its name when they are also acknowledged.
    pub fn is_sent(&self) -> bool {
        self.last_added == self.final_chunk() && self.chunks.values().all(|chunk| chunk.sent == chunk.length)
    }
}

/// The configuration under which a put repeats a refused write, if its own declaration has overtaken that write.
/// A primary that has learned the final length refuses writers that take the chunk for open.
pub fn config_after_refusal(tried: &ChunkConfig, code: Code, chunk_bytes: u64) -> Option<ChunkConfig> {
    let is_overtaken = code == Code::Sealed && tried.sealed.is_none();
    is_overtaken.then(|| ChunkConfig { sealed: Some(chunk_bytes), ..tried.clone() })
}

#[cfg(test)]
mod tests;
