//! Decodes a coded chunk at the client, for a stream that reads all of it while a store is missing. Parity
//! strips are read in place of the missing data strips, and no strip is read twice.
//!
//! A *row* is the same range of each strip. The strips before the first missing one are read one after the
//! other, and are due at once. The others are read row by row. Each part is added to the sums from which the
//! missing parts of its row result, so only these sums and the data that is not due yet take memory.
//!
//! Answers carry no label. But all requests name one epoch, a store answers only in exactly that epoch, and an
//! epoch has one label (I12). Nothing is retried: after any failure, the caller drops the `DegradedChunk`, and
//! lets the stores serve the rest.

mod missing_stores;

pub use missing_stores::MissingStores;

use bytes::Bytes;
use common::erasure::Combination;
use common::limits::CHUNK_BYTES_MAX;
use common::wire::ChunkConfig;
use common::wire::client_chunk::ClientChunk;
use common::{Epoch, ErasureCode, Mutant, StoreId};
use std::collections::BTreeMap;
use std::ops::DerefMut;

/// Maximum number of parts that are requested, but not yet added to their sums.
const REQUESTS_MAX: usize = 12;

/// The choice of the strips from which a chunk is decoded.
#[derive(Debug)]
pub struct DecodingPlan {
    config: ChunkConfig,
    code: ErasureCode,
    /// The bytes of the chunk that belong to the file.
    length: u64,
    /// The positions of the `code.data()` strips that are read, in ascending order.
    sources: Vec<usize>,
}

impl DecodingPlan {
    /// `None` if the chunk has replicas, lacks no data strip, or lacks too many strips.
    pub fn new(config: &ChunkConfig, length: u64, is_missing: impl Fn(StoreId) -> bool) -> Option<Self> {
        let code = config.code()?;
        let present = (0..code.strips()).filter(|position| !is_missing(config.members[*position]));
        let sources: Vec<usize> = present.take(code.data()).collect();
        let needs_parity = *sources.get(code.data() - 1)? >= code.data();
        // Stores take the epoch 0 for any epoch.
        (needs_parity && config.epoch != Epoch(0)).then(|| DecodingPlan {
            config: config.clone(),
            code,
            length,
            sources,
        })
    }

    pub fn config(&self) -> &ChunkConfig {
        &self.config
    }

    /// The stores whose strips are read.
    pub fn stores(&self) -> Vec<StoreId> {
        self.sources.iter().map(|position| self.config.members[*position]).collect()
    }

    /// The store to ask for `Stat`. It has parity, so other reads have not shown whether it works.
    pub fn store_for_stat(&self) -> StoreId {
        self.config.members[self.sources[self.sources.len() - 1]]
    }

    /// Begins with the epoch and length that `Stat` has returned. Only this length gives that of the strips,
    /// since a truncation lowers the sealed length. `row_bytes` is a multiple of the block size.
    ///
    /// `None` if the answer does not fit the plan, or if more than a strip is truncated away. So the sums and the
    /// data that is not due yet never exceed the length of the plan.
    pub fn begin<B>(mut self, epoch: Epoch, coded_length: u64, row_bytes: u32) -> Option<DegradedChunk<B>> {
        if epoch != self.config.epoch || !(self.length.max(1)..=CHUNK_BYTES_MAX).contains(&coded_length) {
            return None;
        }
        let strip_bytes = self.code.strip_bytes(coded_length as u32);
        if self.length < u64::from(strip_bytes) * (self.code.data() as u64 - 1) {
            return None;
        }
        if Mutant::EpochsMixed.on() {
            self.config.epoch = Epoch(0);
        }

        let missing = (0..self.code.data()).filter(|position| !self.sources.contains(position));
        let missing = missing.map(|position| MissingStrip {
            position,
            combination: Combination::new(self.code, &self.sources, position),
            sums: BTreeMap::new(),
        });
        Some(DegradedChunk {
            missing: missing.collect(),
            plan: self,
            strip_bytes,
            row_bytes,
            requested: 0,
            added: 0,
            answers: BTreeMap::new(),
            kept: BTreeMap::new(),
            delivered: 0,
        })
    }
}

/// A request for a part of a strip. It must be sent with the epoch of `DegradedChunk::config`.
#[derive(Debug)]
pub struct StripRequest {
    /// Identifies the request in `DegradedChunk::on_data`.
    pub number: usize,
    pub store: StoreId,
    pub message: ClientChunk,
}

/// An answer has another length than was requested.
#[derive(Debug, PartialEq, Eq)]
pub struct WrongLength;

/// What one strip has of one row.
struct Part {
    /// An index of `DecodingPlan::sources`.
    source: usize,
    /// First byte in the strip.
    offset: u32,
    len: u32,
}

struct MissingStrip<B> {
    position: usize,
    combination: Combination,
    /// The incomplete sums, by their offset in the strip.
    sums: BTreeMap<u32, B>,
}

/// A chunk that one stream is decoding. `B` is the buffer of a sum, so that the caller can reuse memory.
pub struct DegradedChunk<B> {
    plan: DecodingPlan,
    /// The missing data strips in ascending order; at least one.
    missing: Vec<MissingStrip<B>>,
    strip_bytes: u32,
    row_bytes: u32,
    /// The number of the next request.
    requested: usize,
    /// The number of the next request whose answer is added to the sums.
    added: usize,
    /// The answers that have overtaken an earlier one, by their number.
    answers: BTreeMap<usize, Bytes>,
    /// Data that waits for the reader, by its offset in the chunk.
    kept: BTreeMap<u64, Bytes>,
    delivered: u64,
}

impl<B: DerefMut<Target = [u8]> + Into<Bytes>> DegradedChunk<B> {
    pub fn config(&self) -> &ChunkConfig {
        &self.plan.config
    }

    /// The number of bytes that `take_data` has returned.
    pub fn delivered(&self) -> u64 {
        self.delivered
    }

    pub fn is_complete(&self) -> bool {
        self.delivered == self.plan.length
    }

    /// The next request, if one is left and the window has room for it.
    pub fn next_request(&mut self) -> Option<StripRequest> {
        let number = self.requested;
        if number == self.rows() * self.plan.sources.len() || number == self.added + REQUESTS_MAX {
            return None;
        }
        self.requested += 1;
        let Part { offset, len, .. } = self.part(number);
        let message = ClientChunk::ReadStrip {
            handle: self.plan.config.handle,
            offset: offset.into(),
            len,
            from_disk: Default::default(),
        };
        Some(StripRequest { number, store: self.store_of(number), message })
    }

    /// The store of the oldest unanswered request.
    pub fn awaited_store(&self) -> StoreId {
        self.store_of(self.added)
    }

    /// Takes the verified answer to a request. Answers may come in any order. `new_buffer` makes a buffer of
    /// the given length, with any content.
    pub fn on_data(
        &mut self,
        number: usize,
        data: Bytes,
        new_buffer: fn(usize) -> B,
    ) -> Result<(), WrongLength> {
        if data.len() != self.part(number).len as usize {
            return Err(WrongLength);
        }
        self.answers.insert(number, data);
        while let Some(data) = self.answers.remove(&self.added) {
            self.add_next_part(data, new_buffer);
        }
        Ok(())
    }

    /// The next bytes of the chunk, if they are there.
    pub fn take_data(&mut self) -> Option<Bytes> {
        let mut data = self.kept.remove(&self.delivered)?;
        data.truncate((self.plan.length - self.delivered) as usize);
        self.delivered += data.len() as u64;
        Some(data)
    }

    fn add_next_part(&mut self, data: Bytes, new_buffer: fn(usize) -> B) {
        let Part { source, offset, .. } = self.part(self.added);
        self.added += 1;
        let mut keep = |position: usize, data: Bytes| {
            let start = position as u64 * u64::from(self.strip_bytes) + u64::from(offset);
            // Truncated data, padding and parity all lie behind the end.
            if start < self.plan.length {
                self.kept.insert(start, data);
            }
        };

        for strip in &mut self.missing {
            let mut sum = strip.sums.remove(&offset).unwrap_or_else(|| new_buffer(data.len()));
            strip.combination.add_part(source, &data, &mut sum);
            if source + 1 == self.plan.sources.len() {
                keep(strip.position, sum.into());
            } else {
                strip.sums.insert(offset, sum);
            }
        }
        keep(self.plan.sources[source], data);
    }

    fn rows(&self) -> usize {
        self.strip_bytes.div_ceil(self.row_bytes) as usize
    }

    fn store_of(&self, number: usize) -> StoreId {
        self.plan.config.members[self.plan.sources[self.part(number).source]]
    }

    /// The part that a request reads. Each row gets its parts in the order of the sources, as its sums need.
    fn part(&self, number: usize) -> Part {
        let before_missing = self.missing[0].position;
        let side_by_side = self.plan.sources.len() - before_missing;
        let (source, row) = match number.checked_sub(before_missing * self.rows()) {
            None => (number / self.rows(), number % self.rows()),
            Some(later) => (before_missing + later % side_by_side, later / side_by_side),
        };
        let offset = row as u32 * self.row_bytes;
        Part { source, offset, len: self.row_bytes.min(self.strip_bytes - offset) }
    }
}

#[cfg(test)]
mod tests;
