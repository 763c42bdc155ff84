//! Identifiers. Each has a type of its own, so that they cannot be confused.

use bincode::{Decode, Encode};
use std::fmt;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident($inner:ty), $prefix:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
        pub struct $name(pub $inner);
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{}"), self.0)
            }
        }
    };
}

id!(
    /// The inode number of a file, directory or symlink; never reused.
    FileId(u64),
    "f"
);
id!(
    /// A store: one data directory of a chunkserver. Never reused.
    StoreId(u32),
    "s"
);
id!(
    /// A chunkserver: the process that serves one or more stores.
    ServerId(u32),
    "cs"
);
id!(
    /// A member of the Raft group of masters.
    MasterId(u64),
    "m"
);
id!(
    /// The certificate of a client. Never reused. `ClientId` numbers a client's requests instead.
    ClientNumber(u32),
    "client"
);
id!(
    /// A store's lease ("session"). Each registration of the store begins a new one.
    SessionId(u64),
    "n"
);
id!(
    /// Sequence number: the position of a write in the order of its chunk. The first is 1.
    Serial(u64),
    "#"
);

impl Serial {
    /// Above every sequence number in use: at a million writes a second a chunk reaches it after 100,000
    /// years.
    pub const MAX: Serial = Serial(1 << 62);

    pub fn next(self) -> Serial {
        Serial(self.0 + 1)
    }
}

impl SessionId {
    const NUMBER_BITS: u32 = 48;

    /// The first lease that the masters grant in this generation.
    pub fn first(generation: u16) -> SessionId {
        SessionId((generation as u64) << Self::NUMBER_BITS | 1)
    }

    /// The generation: how often the masters' state had been recovered when this lease was granted.
    pub fn generation(self) -> u16 {
        (self.0 >> Self::NUMBER_BITS) as u16
    }
}

impl FileId {
    pub const ROOT: FileId = FileId(1);
    /// Width of the inode number. The higher bits hold the number of the snapshot in which the file is seen,
    /// or 0.
    const INODE_BITS: u32 = 40;
    /// The highest number that a snapshot can have.
    pub const SNAPSHOT_MAX: u64 = u64::MAX >> Self::INODE_BITS;

    /// The id of the file as it was in this snapshot.
    pub fn in_snapshot(self, snapshot: u64) -> FileId {
        FileId(snapshot << Self::INODE_BITS | self.0)
    }

    /// Whether the file is seen in a snapshot, where it cannot be changed.
    pub fn is_in_snapshot(self) -> bool {
        self.snapshot_and_file().0 != 0
    }

    /// The number of the snapshot in which the file is seen (0 for none), and the file's own id.
    pub fn snapshot_and_file(self) -> (u64, FileId) {
        (self.0 >> Self::INODE_BITS, FileId(self.0 & ((1 << Self::INODE_BITS) - 1)))
    }
}

/// The id of a cluster: 64 random bits, which `cairn up` or an administrator writes into the configuration of
/// all masters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct ClusterId(pub u64);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// A chunk, or a strip of a coded one: 5 bits for the strip, 11 for the cell (Raft group, always 0 today) and
/// a counter of 48 bits. 0 stands for a hole, which is not stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct ChunkHandle(pub u64);

impl ChunkHandle {
    /// A range of a file that reads as zeros and has no chunk.
    pub const HOLE: ChunkHandle = ChunkHandle(0);
    const COUNTER_BITS: u32 = 48;
    /// Width of a chunk's handle. The higher bits hold the position of a strip plus one, or 0.
    const CHUNK_BITS: u32 = 59;

    pub fn new(cell: u16, counter: u64) -> Self {
        assert!(counter < 1 << Self::COUNTER_BITS, "chunk counter exhausted");
        ChunkHandle((cell as u64) << Self::COUNTER_BITS | counter)
    }

    /// The counter within the cell.
    pub fn counter(self) -> u64 {
        self.0 & ((1 << Self::COUNTER_BITS) - 1)
    }

    /// The strip of this chunk at a position, counted from 0. Strips come after all chunks.
    pub fn strip(self, position: usize) -> ChunkHandle {
        ChunkHandle((position as u64 + 1) << Self::CHUNK_BITS | self.chunk().0)
    }

    /// All strips that this chunk can have.
    pub fn strips(self) -> impl Iterator<Item = ChunkHandle> {
        (0..crate::erasure::STRIPS_MAX).map(move |position| self.strip(position))
    }

    /// The position of a strip. `None` for a chunk.
    pub fn position(self) -> Option<usize> {
        ((self.0 >> Self::CHUNK_BITS) as usize).checked_sub(1)
    }

    pub fn is_strip(self) -> bool {
        self.position().is_some()
    }

    /// The chunk of a strip, or the chunk itself.
    pub fn chunk(self) -> ChunkHandle {
        ChunkHandle(self.0 & ((1 << Self::CHUNK_BITS) - 1))
    }
}

impl fmt::Display for ChunkHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ch_{:05}", self.chunk().0)?;
        self.position().map_or(Ok(()), |position| write!(f, "/{position}"))
    }
}

/// Number of a chunk's configuration: the generation in the upper 16 bits, a counter in the others. Every
/// change of the replicas or of the primary increases it, so later configurations have higher epochs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct Epoch(pub u64);

impl Epoch {
    const NUMBER_BITS: u32 = 48;
    /// Higher than every epoch in use: the tombstone of a deleted chunk.
    pub const DELETED: Epoch = Epoch(u64::MAX);

    /// The first epoch of a chunk in this generation.
    pub fn first(generation: u16) -> Self {
        Epoch((generation as u64) << Self::NUMBER_BITS | 1)
    }

    /// The generation: how often the masters' state had been recovered.
    pub fn generation(self) -> u16 {
        (self.0 >> Self::NUMBER_BITS) as u16
    }

    pub fn next(self) -> Self {
        assert!(self.number() < (1 << Self::NUMBER_BITS) - 1, "epochs exhausted");
        Epoch(self.0 + 1)
    }

    /// The counter within the generation.
    pub fn number(self) -> u64 {
        self.0 & ((1 << Self::NUMBER_BITS) - 1)
    }
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 >> Self::NUMBER_BITS {
            0 => write!(f, "e{}", self.number()),
            generation => write!(f, "e{generation}.{}", self.number()),
        }
    }
}

/// An instance of the client library: 128 random bits, never reused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct ClientId(pub u128);

impl fmt::Display for ClientId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "c{:08x}", (self.0 >> 96) as u32)
    }
}

/// Identifies a mutating request, for deduplication. Retries use the same id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct RequestId {
    pub client: ClientId,
    /// Increases by one with each new request of the client; starts at 1.
    pub seq: u64,
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.client, self.seq)
    }
}
