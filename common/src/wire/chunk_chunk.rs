//! Messages between stores. None of them is a direct response: an answer is a message of its own.

use super::frame::Kind;
use super::strips::StripMessage;
use super::{ChunkConfig, Message, Piece};
use crate::limits::{CHUNK_ANSWERS_MAX, CHUNK_BYTES_MAX, INLINE_BYTES_MAX, TAIL_MAX, WRITE_BYTES_MAX};
use crate::{ChunkHandle, ClientId, Code, Epoch, RequestId, Serial, StoreId};
use bincode::{Decode, Encode};

/// Where a write got its sequence number: in which epoch, and after which start of the primary's process. The
/// latter distinguishes the writes of a primary that lost an unacknowledged creation and starts over in the
/// same epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct Origin {
    pub epoch: Epoch,
    /// The incarnation of the primary's store.
    pub incarnation: u64,
}

/// A write to a chunk, as it is described in messages, in the log and in memory.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct WriteOp {
    pub origin: Origin,
    pub serial: Serial,
    pub request: RequestId,
    /// The client's lowest request that has not been answered.
    pub lowest: u64,
    /// Byte offset in the chunk.
    pub offset: u64,
    /// Length in bytes.
    pub len: u32,
}

impl WriteOp {
    /// The refusal code if a field is out of range.
    pub fn invalid(&self) -> Option<Code> {
        let len = self.len as u64;
        let bad = !(1..=WRITE_BYTES_MAX as u64).contains(&len)
            || self.offset > CHUNK_BYTES_MAX - len
            || self.serial == Serial(0)
            || self.serial > Serial::MAX;
        bad.then_some(Code::BadArgument)
    }
}

/// The last record of a replica. Takeovers compare replicas by it.
pub type LogPoint = (Origin, Serial);

/// The cached reply to a write, with which a chunk deduplicates retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Answer {
    /// Sequence number of the client's request.
    pub seq: u64,
    /// First byte of the write in the chunk.
    pub offset: u64,
    /// Length in bytes.
    pub len: u32,
    /// The write's sequence number in the chunk.
    pub serial: Serial,
}

/// A chunk's cached replies for one client.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Answers {
    pub client: ClientId,
    /// Requests with lower numbers are refused, because their replies were evicted.
    pub lowest: u64,
    /// Sorted by request number.
    pub answers: Vec<Answer>,
}

/// Store to store.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Peer {
    /// A fragment on its way along the chain; the payload contains the data.
    Forward {
        request: RequestId,
        handle: ChunkHandle,
        /// Index of the fragment in the write.
        index: u16,
        /// Length of the whole write in bytes.
        total: u32,
        /// The stores that get the fragment after this one, in order.
        chain: Vec<StoreId>,
        /// Length and checksums of the fragment.
        piece: Piece,
    },
    /// Back along the chain: whether this store and all after it have staged the fragment.
    PieceStaged {
        request: RequestId,
        /// Index of the fragment.
        index: u16,
        /// The reason, if a store of the chain has not staged the fragment.
        refused: Option<Code>,
    },
    /// Primary to secondary: the next write. If its data is sent inline, the payload contains it.
    Apply {
        handle: ChunkHandle,
        /// The epoch of the primary.
        epoch: Epoch,
        op: WriteOp,
        /// Origin of the previous write. The secondary refuses the message if its last record has another
        /// one.
        after: Origin,
        /// Checksums of the payload, if the bytes are inline.
        inline: Option<Piece>,
        /// Everything up to this sequence number is committed.
        committed: Serial,
        /// The configuration, if the chunk may not exist on the secondary yet.
        create: Option<ChunkConfig>,
    },
    /// Secondary to primary: everything up to this sequence number is durable here.
    Applied {
        handle: ChunkHandle,
        /// The epoch of the Apply.
        epoch: Epoch,
        serial: Serial,
    },
    /// Secondary to primary: an `Apply` is refused.
    ApplyRefused {
        handle: ChunkHandle,
        /// The epoch at the secondary.
        epoch: Epoch,
        /// Last sequence number up to which the secondary has all writes (for `Gap`).
        applied: Serial,
        code: Code,
    },
    /// Primary to secondary: how far the chunk is committed.
    Commit {
        handle: ChunkHandle,
        epoch: Epoch,
        committed: Serial,
        /// Number of the request that this answers, or 0.
        nonce: u64,
    },
    /// Secondary to primary: how far is the chunk committed? The answer is `Commit`. If the primary has not
    /// begun to lead in this epoch, it begins now.
    AskCommit {
        handle: ChunkHandle,
        epoch: Epoch,
        /// Matches the reply to its request.
        nonce: u64,
    },
    /// New primary to another replica: a configuration that the masters have committed.
    NewEpoch { config: ChunkConfig },
    /// Replica to new primary: the epoch is durable here, and these are my uncommitted records.
    Tail {
        handle: ChunkHandle,
        /// The new epoch.
        epoch: Epoch,
        /// The replica knows that everything up to here is committed.
        committed: Serial,
        /// The records after `committed`.
        tail: Vec<LogPoint>,
        /// The last record: of the uncommitted ones, or else the last committed one.
        last: LogPoint,
    },
    /// New primary to another replica: remove all records after this one.
    Adopt {
        handle: ChunkHandle,
        epoch: Epoch,
        /// Sequence number of the last record to keep.
        keep: Serial,
        /// Everything up to here is committed.
        committed: Serial,
    },
    /// Replica to new primary: the records are removed durably.
    Adopted { handle: ChunkHandle, epoch: Epoch },
    /// Requests the data of a record, one fragment at a time.
    Fetch {
        handle: ChunkHandle,
        epoch: Epoch,
        serial: Serial,
        /// Index of the 256 KiB fragment within the record.
        index: u16,
    },
    /// Answer to `Fetch`: the record, and the requested data as the payload.
    Fetched {
        handle: ChunkHandle,
        epoch: Epoch,
        op: WriteOp,
        /// Index of the 256 KiB fragment within the record.
        index: u16,
        /// Checksums of the payload; `None` if the sender does not have the data.
        piece: Option<Piece>,
    },
    /// Joining replica to primary: requests the next committed data.
    Copy {
        copy: CopyId,
        /// Matches the reply to its request.
        nonce: u64,
        /// Copy only what was written after this sequence number.
        since: Serial,
        /// Begin at this byte of the chunk.
        from: u32,
        /// This is the last round: the primary shall pause writes.
        is_last_round: bool,
    },
    /// Primary to joining replica: data of the chunk, as the payload.
    CopyData {
        copy: CopyId,
        /// Number of the request that this answers.
        nonce: u64,
        /// The data and its first byte in the chunk; `None` if there is none from the requested byte on.
        piece: Option<(u32, Piece)>,
        /// The last committed record at the moment when the data was looked up.
        committed: LogPoint,
        /// Length of the chunk in bytes.
        length: u32,
    },
    /// Joining replica to primary, in the last round: requests the chunk's cached replies, in order of the
    /// clients' ids.
    CopyAnswers {
        copy: CopyId,
        /// Matches the reply to its request.
        nonce: u64,
        /// The last client whose replies the joining replica already has.
        after: Option<ClientId>,
    },
    /// Primary to joining replica: cached replies, by client.
    CopiedAnswers {
        copy: CopyId,
        /// Number of the request that this answers.
        nonce: u64,
        /// At most as many clients as `copied_at_once` allows.
        answers: Vec<Answers>,
        /// Whether another page follows.
        more: bool,
    },
    /// Joining replica to primary: everything up to this record is durable here.
    Copied { copy: CopyId, point: LogPoint },
    /// Primary to joining replica: this copy has failed. The masters start another one.
    CopyRefused { copy: CopyId, code: Code },
    /// Primary to secondary: fork the chunk as it is at this record.
    Fork {
        handle: ChunkHandle,
        epoch: Epoch,
        /// The chunk's last record, which is committed.
        point: LogPoint,
        /// Configuration of the fork, which is sealed.
        config: ChunkConfig,
    },
    /// Secondary to primary: the fork is durable.
    Forked { handle: ChunkHandle, epoch: Epoch, to: ChunkHandle },
    /// Answer to an `AskCommit` with `ASK_LAST_RECORD`.
    LastRecord {
        handle: ChunkHandle,
        /// Number of the request that this answers.
        nonce: u64,
        /// The sender's last record, committed or not; `None` if it does not have the chunk.
        last: Option<LogPoint>,
    },
    /// A message about the strips of a coded chunk.
    Strips(StripMessage),
    /// Answer to `ASK_PACE`.
    Pace(Pace),
    /// To a primary that has sent its `Pace`: this store is much slower than the others.
    SlowStore { suspect: StoreId },
}

/// Asks a store for its `Pace`. Earlier builds answer with `LastRecord`, or not at all.
pub const ASK_PACE: Peer = Peer::AskCommit { handle: ChunkHandle::HOLE, epoch: ASK_LAST_RECORD, nonce: 0 };

/// What a store has done in the last second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Pace {
    /// The bytes on the link of its host, in the busier direction.
    pub link_bytes: u64,
    pub disk: DiskWork,
    pub is_seeking: bool,
}

/// What a disk has completed in some period. Flushes count as writes, and hits in the page cache not at all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct DiskWork {
    /// The time in which any write was unfinished.
    pub busy_ns: u64,
    /// The times of all writes together, from when they were queued.
    pub waited_ns: u64,
    pub writes: u64,
    pub written_bytes: u64,
    pub reads: u64,
    pub read_bytes: u64,
    /// The operations that did not begin where the previous one ended.
    pub jumps: u64,
}

/// With this epoch, `AskCommit` asks any replica for its last record. Earlier builds ignore it.
pub const ASK_LAST_RECORD: Epoch = Epoch(0);

/// With this index, `PieceStaged` is only a notice that the write moves along the chain. Earlier builds ignore it.
pub const STILL_STAGING: u16 = u16::MAX;
/// With this epoch, `Applied` is only a notice that the next record waits for a disk that works. Earlier builds
/// ignore it.
pub const STILL_APPLYING: Epoch = Epoch(0);

/// An attempt to add a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct CopyId {
    pub handle: ChunkHandle,
    /// The epoch in which the attempt began.
    pub epoch: Epoch,
    /// Number of the attempt, given by the masters.
    pub attempt: u64,
}

/// Maximum number of clients whose cached replies are sent in one message to a joining replica of an earlier
/// build.
pub const COPY_ANSWERS_MAX: usize = 4;
/// A sentinel for `after` in the first `CopyAnswers`: the joining replica accepts more than
/// `COPY_ANSWERS_MAX` clients per message. No client has this id.
pub const COPY_ANSWERS_MANY: ClientId = ClientId(0);
/// Maximum number of clients and cached replies in one message, counted together. Each takes at most 29 bytes
/// of the frame.
const COPIED_ITEMS_MAX: usize = 2048;

/// How many leading entries of `clients` fit into one `CopiedAnswers` message.
pub fn copied_at_once(clients: &[Answers]) -> usize {
    let sums = clients.iter().scan(0, |sum, of_client| {
        *sum += 1 + of_client.answers.len();
        Some(*sum)
    });
    sums.take_while(|sum| *sum <= COPIED_ITEMS_MAX).count()
}

impl Peer {
    pub fn still_staging(request: RequestId) -> Peer {
        Peer::PieceStaged { request, index: STILL_STAGING, refused: None }
    }

    pub fn still_applying(handle: ChunkHandle) -> Peer {
        Peer::Applied { handle, epoch: STILL_APPLYING, serial: Serial(0) }
    }

    /// Whether the message carries much data. Such messages have a connection of their own, so that the
    /// others do not wait behind them.
    pub fn is_bulk(&self) -> bool {
        match self {
            Peer::Strips(message) => message.piece().is_some(),
            _ => matches!(self, Peer::Forward { .. } | Peer::Fetched { .. } | Peer::CopyData { .. }),
        }
    }

    /// The refusal code if the message is malformed, whatever the receiver's state. The payload is checked
    /// elsewhere.
    pub fn invalid(&self) -> Option<Code> {
        let fits = |serial: &Serial| *serial <= Serial::MAX;
        let good = match self {
            Peer::Apply { op, inline, committed, create, handle, .. } => {
                op.invalid().is_none()
                    && fits(committed)
                    && inline.as_ref().is_none_or(|p| p.len == op.len && p.len as usize <= INLINE_BYTES_MAX)
                    && create.as_ref().is_none_or(|c| c.invalid().is_none() && c.handle == *handle)
            }
            Peer::NewEpoch { config } => config.invalid().is_none(),
            Peer::Tail { committed, tail, last, .. } => {
                // The sequence numbers have no gaps, and `last` is the last of them.
                let serials = (committed.0..).skip(1);
                fits(committed)
                    && tail.len() <= TAIL_MAX
                    && tail.iter().zip(serials).all(|((_, serial), n)| serial.0 == n)
                    && tail.last().map_or(last.1 == *committed, |end| end == last)
            }
            Peer::Adopt { keep, committed, .. } => fits(keep) && committed <= keep,
            Peer::Applied { serial, .. } | Peer::ApplyRefused { applied: serial, .. } => fits(serial),
            Peer::Commit { committed, .. } => fits(committed),
            Peer::Fetch { serial, .. } => fits(serial),
            Peer::Fetched { op, .. } => op.invalid().is_none(),
            Peer::Copy { since, from, .. } => fits(since) && *from as u64 <= CHUNK_BYTES_MAX,
            Peer::CopyData { piece, committed, length, .. } => {
                let within = |(at, piece): &(u32, Piece)| *at as u64 + piece.len as u64 <= *length as u64;
                fits(&committed.1) && *length as u64 <= CHUNK_BYTES_MAX && piece.as_ref().is_none_or(within)
            }
            Peer::CopiedAnswers { answers, .. } => {
                copied_at_once(answers) == answers.len()
                    && answers.iter().all(|a| a.answers.len() <= CHUNK_ANSWERS_MAX)
            }
            Peer::Copied { point, .. } => fits(&point.1),
            Peer::Fork { point, config, .. } => {
                fits(&point.1)
                    && config.invalid().is_none()
                    && config.sealed.is_some_and(|l| l <= CHUNK_BYTES_MAX)
            }
            Peer::Strips(message) => message.is_sound(),
            Peer::Forked { .. } | Peer::LastRecord { .. } | Peer::Pace(_) | Peer::SlowStore { .. } => true,
            Peer::CopyAnswers { .. } | Peer::CopyRefused { .. } => true,
            Peer::Forward { .. }
            | Peer::PieceStaged { .. }
            | Peer::AskCommit { .. }
            | Peer::Adopted { .. } => true,
        };
        (!good).then_some(Code::BadArgument)
    }
}

impl Message for Peer {
    const KIND: Kind = Kind::Peer;
    super::compile_codec_here!();
}
