//! Reads of committed data, from extents or from memory. Each checksum block is verified.

use super::crc::PageKey;
use super::format::PAGE_CRCS;
use super::index::{Extent, Location};
use bytes::Bytes;
use common::Code;
use common::checksum::crc32c;
use common::limits::BLOCK_BYTES;
use common::wire::Piece;

const BLOCK: u32 = BLOCK_BYTES as u32;

/// Data with its checksums, as it is sent to the reader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadData {
    /// The length and the checksums of each part of `data`.
    pub pieces: Vec<Piece>,
    pub data: Vec<Bytes>,
}

pub type ReadResult = Result<ReadData, Code>;

/// Joins the result of a read into one fragment. If it is one already, it keeps its stored checksums.
pub fn join_pieces(read: ReadData) -> (Piece, Bytes) {
    let ReadData { mut pieces, mut data } = read;
    match (pieces.pop(), data.pop()) {
        (Some(piece), Some(data)) if pieces.is_empty() => (piece, data),
        (_, last) => {
            data.extend(last);
            let whole: Bytes = data.concat().into();
            (Piece::of(&whole), whole)
        }
    }
}

/// What is stored in place of a block of this length whose data is lost: zeros with a checksum that does not
/// match. So every reader takes it for damaged until it is written again.
pub fn lost_block(len: u32) -> (Piece, Bytes) {
    let zeros = Bytes::from(vec![0; len as usize]);
    (Piece { len, crcs: vec![!crc32c(&zeros)] }, zeros)
}

/// Whether `lost_block` has made this block and its checksum.
pub fn is_lost_block(data: &[u8], crc: u32) -> bool {
    crc == !crc32c(data) && data.iter().all(|byte| *byte == 0)
}

/// A part of the range of a read.
#[derive(Clone, Debug)]
pub enum Part {
    /// A gap between extents, which reads as this many zeros.
    Zeros(u32),
    /// An extent, and its data once it has been read from disk.
    Extent(Extent, Option<Bytes>),
}

/// A read that waits for disk operations.
#[derive(Clone, Debug, Default)]
pub struct ReadJob {
    /// The parts of the range, by offset.
    pub parts: Vec<Part>,
    pub pending_ops: usize,
    pub error: Option<Code>,
    /// The checksum pages that stay in memory until the read ends.
    pub pinned_pages: Vec<PageKey>,
    /// The checksums that the I/O layer has computed of the blocks that it read, by the index of their part.
    pub computed_crcs: Vec<(usize, Vec<u32>)>,
}

/// Splits a range into these extents and the gaps between them.
pub fn parts_of(extents: Vec<Extent>, from: u32, to: u32) -> Vec<Part> {
    let mut parts = vec![];
    let mut at = from;
    for e in extents {
        if e.offset > at {
            parts.push(Part::Zeros(e.offset - at));
        }
        at = e.offset + e.len;
        parts.push(Part::Extent(e, None));
    }
    if at < to {
        parts.push(Part::Zeros(to - at));
    }
    parts
}

/// Number of blocks to read for an extent, from the first block of its run on.
pub fn blocks_of(extent: &Extent) -> u32 {
    (extent.run_offset + extent.len).div_ceil(BLOCK)
}

/// The checksum pages of the blocks that a read of this part needs.
pub(super) fn pages_of(part: &Part) -> Vec<PageKey> {
    let Part::Extent(extent, _) = part else { return vec![] };
    let Location::Disk { segment, block } = extent.location else { return vec![] };
    let number = |block: u32| block / PAGE_CRCS as u32;
    (number(block)..=number(block + blocks_of(extent) - 1))
        .map(|page| PageKey { segment, number: page })
        .collect()
}

impl ReadJob {
    /// All parts have been read: verifies them. `crc` returns the checksum of a block.
    pub fn finish(self, mut crc: impl FnMut(u32, u32) -> u32) -> ReadResult {
        if let Some(code) = self.error {
            return Err(code);
        }

        let mut read = PieceCoalescer::default();
        for (index, part) in self.parts.into_iter().enumerate() {
            let (piece, bytes) = match part {
                Part::Zeros(len) => {
                    let zeros = Bytes::from(vec![0; len as usize]);
                    (Piece::of(&zeros), zeros)
                }
                Part::Extent(extent, on_disk) => {
                    let (run, crcs) = run_of(&extent, on_disk, &mut crc);
                    // A read that is repeated block by block has no list for the whole part.
                    let computed =
                        self.computed_crcs.iter().find(|(of, list)| *of == index && list.len() == crcs.len());
                    verify_and_slice(&extent, run, &crcs, computed.map(|(_, list)| list.as_slice()))?
                }
            };
            read.add(piece, bytes);
        }

        read.flush();
        Ok(ReadData { pieces: read.pieces, data: read.data })
    }
}

/// Verified fragments, in order. Neighbours that are smaller than a block are joined into one with new
/// checksums: records can have a single byte each, and the response must fit into a frame.
#[derive(Default)]
struct PieceCoalescer {
    pieces: Vec<Piece>,
    data: Vec<Bytes>,
    small_pieces: Vec<(Piece, Bytes)>,
}

impl PieceCoalescer {
    fn add(&mut self, piece: Piece, bytes: Bytes) {
        if bytes.len() < BLOCK_BYTES {
            return self.small_pieces.push((piece, bytes));
        }
        self.flush();
        self.pieces.push(piece);
        self.data.push(bytes);
    }

    fn flush(&mut self) {
        let small = std::mem::take(&mut self.small_pieces);
        if small.len() < 2 {
            let (pieces, data): (Vec<_>, Vec<_>) = small.into_iter().unzip();
            self.pieces.extend(pieces);
            self.data.extend(data);
            return;
        }
        let bytes: Vec<u8> = small.iter().flat_map(|(_, bytes)| bytes).copied().collect();
        self.pieces.push(Piece::of(&bytes));
        self.data.push(bytes.into());
    }
}

/// The data of an extent's run as far as it is needed, and its checksums.
fn run_of(
    extent: &Extent,
    on_disk: Option<Bytes>,
    crc: &mut impl FnMut(u32, u32) -> u32,
) -> (Bytes, Vec<u32>) {
    match &extent.location {
        Location::Memory(inline) => (inline.data.clone(), inline.crcs.clone()),
        Location::Disk { segment, block } => {
            let data = on_disk.expect("every part was read");
            let blocks = blocks_of(extent);
            let whole = data.slice(..data.len().min(extent.run_len as usize).min((blocks * BLOCK) as usize));
            (whole, (0..blocks).map(|i| crc(*segment, block + i)).collect())
        }
    }
}

/// Verifies the checksum blocks that an extent touches, and extracts its bytes from the run.
fn verify_and_slice(
    extent: &Extent,
    run: Bytes,
    crcs: &[u32],
    computed: Option<&[u32]>,
) -> Result<(Piece, Bytes), Code> {
    let from = extent.run_offset as usize;
    let to = (extent.run_offset + extent.len) as usize;
    let first = from / BLOCK_BYTES;
    let last = to.div_ceil(BLOCK_BYTES);
    if run.len() < to || crcs.len() < last {
        return Err(Code::Corrupt);
    }

    for slice in first..last {
        let bytes = &run[slice * BLOCK_BYTES..((slice + 1) * BLOCK_BYTES).min(run.len())];
        // The stored checksum of a run's last block leaves out the padding.
        let known = computed.filter(|_| bytes.len() == BLOCK_BYTES);
        if known.map_or_else(|| crc32c(bytes), |known| known[slice]) != crcs[slice] {
            return Err(Code::Corrupt);
        }
    }

    let bytes = run.slice(from..to);
    let aligned = from.is_multiple_of(BLOCK_BYTES) && (to.is_multiple_of(BLOCK_BYTES) || to == run.len());
    let piece = if aligned {
        // Keep the stored checksums, so that the data stays protected end to end.
        Piece { len: extent.len, crcs: crcs[first..last].to_vec() }
    } else {
        Piece::of(&bytes)
    };
    Ok((piece, bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksums_of_the_io_layer_reveal_damage_except_in_the_padding() {
        let len = 2 * BLOCK + 100;
        let stored = Piece::of(&vec![7; len as usize]).crcs;
        let read = |damaged: usize| {
            let mut blocks = vec![7_u8; 3 * BLOCK_BYTES];
            blocks[damaged] = 8;
            let location = Location::Disk { segment: 0, block: 0 };
            let last = Default::default();
            let extent = Extent { offset: 0, len, run_offset: 0, run_len: len, location, last };
            let computed_crcs = vec![(1, Piece::of(&blocks).crcs)];
            let parts = vec![Part::Zeros(1), Part::Extent(extent, Some(blocks.into()))];
            let job = ReadJob { parts, computed_crcs, ..ReadJob::default() };
            job.finish(|_, block| stored[block as usize]).err()
        };
        assert_eq!([0, BLOCK_BYTES, len as usize - 1].map(read), [Some(Code::Corrupt); 3]);
        assert_eq!(read(len as usize), None);
    }

    /// A read of many one-byte records fits into a frame, and returns what was written.
    #[test]
    fn small_neighbours_become_one_fragment() {
        let mut read = PieceCoalescer::default();
        let mut wanted = vec![];
        for n in 0..300_000u32 {
            let len = if n % 100_000 == 99_999 { BLOCK_BYTES } else { 1 };
            let bytes = Bytes::from(vec![n as u8; len]);
            wanted.extend_from_slice(&bytes);
            read.add(Piece::of(&bytes), bytes);
        }
        read.flush();
        assert_eq!(read.pieces.len(), 6);
        assert_eq!(read.data.concat(), wanted);
        let mut at = 0;
        for piece in &read.pieces {
            let end = at + piece.len as usize;
            piece.verify(&wanted[at..end]).expect("its checksums are its own");
            at = end;
        }
    }
}
