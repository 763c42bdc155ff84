//! The contents of a stream. Their encoding is a promise (`mirror/STREAM.md`).

use bincode::{Decode, Encode};
use common::checksum::Crc64;
use common::units::printable;
use common::wire::client_master::differences::Change;
use common::wire::client_master::snapshots::{SiteId, SnapshotId, StreamPosition};
use std::ops::Range;

/// Maximum length of `Extent::Data` and `Extent::Zeros`.
pub const EXTENT_BYTES_MAX: u64 = 1024 * 1024;

/// What a stream says of itself before its first record.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Header {
    pub source: SiteId,
    /// The snapshot that the receiver must have, or `None` for an empty directory.
    pub base: Option<SnapshotId>,
    /// The name of the base, for messages.
    pub base_name: Vec<u8>,
    pub goal: SnapshotId,
    pub goal_name: Vec<u8>,
    /// When the goal was taken, in nanoseconds since 1970.
    pub taken_ns: i64,
    /// The stream has all changes, but no extents before this position.
    pub position: StreamPosition,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Record {
    Change(Change),
    /// A part of the file of the last change.
    Extent(Extent),
}

/// New contents of a file. Extents come in the order of their offsets.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Extent {
    /// The old contents end here. This can only be the first extent.
    Truncate {
        length: u64,
    },
    Data {
        offset: u64,
        bytes: Vec<u8>,
    },
    /// Zeros that are no hole, where the file has no old data.
    Zeros {
        offset: u64,
        length: u64,
    },
    Hole {
        offset: u64,
        length: u64,
    },
    /// A whole chunk of the file in the snapshot to which a directory is rolled back. No stream has this.
    Shared {
        offset: u64,
        length: u64,
    },
}

impl Extent {
    /// The bytes that the extent sets. A truncation sets none, and comes before all.
    pub fn range(&self) -> Range<u64> {
        match self {
            Extent::Truncate { .. } => 0..0,
            Extent::Data { offset, bytes } => *offset..offset.saturating_add(bytes.len() as u64),
            Extent::Zeros { offset, length }
            | Extent::Hole { offset, length }
            | Extent::Shared { offset, length } => *offset..offset.saturating_add(*length),
        }
    }

    pub fn data_len(&self) -> usize {
        if let Extent::Data { bytes, .. } = self { bytes.len() } else { 0 }
    }
}

/// Where an interrupted transfer continues. Its text is the token of `cairn send --resume`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ResumePoint {
    pub base: Option<SnapshotId>,
    pub goal: SnapshotId,
    pub position: StreamPosition,
}

impl std::fmt::Display for ResumePoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let StreamPosition { changes, offset, digest } = self.position;
        write!(f, "{:x}-{}-{changes:x}-{offset:x}-{digest:x}", self.base.map_or(0, |base| base.0), self.goal)
    }
}

impl std::str::FromStr for ResumePoint {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<ResumePoint, Self::Err> {
        const WRONG: &str = "this is not what `cairn receive --position` prints";
        let numbers: Result<Vec<u128>, _> =
            text.split('-').map(|part| u128::from_str_radix(part, 16)).collect();
        let Ok(&[base, goal, changes, offset, digest]) = numbers.as_deref() else { return Err(WRONG) };
        let [Ok(changes), Ok(offset), Ok(digest)] = [changes, offset, digest].map(u64::try_from) else {
            return Err(WRONG);
        };
        let position = StreamPosition { changes, offset, digest };
        Ok(ResumePoint { base: (base != 0).then_some(SnapshotId(base)), goal: SnapshotId(goal), position })
    }
}

/// The CRC-64 of a value's encoding.
pub fn digest(value: &impl Encode) -> u64 {
    let mut crc = Crc64::default();
    crc.add(&common::wire::to_vec(value));
    crc.value()
}

/// The path of a change, for a message.
pub fn shown(path: &[u8]) -> String {
    const SHOWN_BYTES_MAX: usize = 500;
    match path.len() {
        0 => ".".into(),
        1..=SHOWN_BYTES_MAX => printable(path),
        len => format!("...{}", printable(&path[len - SHOWN_BYTES_MAX..])),
    }
}
