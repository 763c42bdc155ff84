//! The interface of a node: every event that it can receive (`Input`), and every action that it can request
//! (`Output`).

use crate::server::renewal::{HeartbeatAnswer, Renewed};
use bytes::Bytes;
use common::limits::DRIFT_PERCENT;
use common::wire::ChunkConfig;
use common::wire::chunk_chunk::{Peer, WriteOp};
use common::wire::chunk_master::{CopyList, StoreReply, StoreRequest};
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::wire::local::ValidityUpdate;
use common::wire::strips::{CodedConfig, JobReport};
use common::{ChunkHandle, Code, Epoch, Refusal, RequestId, Serial, SessionId, Span, StoreId, Time};
use std::collections::BTreeSet;
use std::num::NonZeroU32;

/// Number of a client's connection. The I/O layer assigns it.
pub type ConnId = u64;

/// How one store, or several together, use the link into their server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkUse {
    /// The stores with copies or builds that wait for data.
    pub pulling_stores: u32,
    /// The data that has arrived for them, and for the writes of clients.
    pub pulled_bytes: u64,
    pub written_bytes: u64,
}

/// An event for the node.
#[derive(Clone, Debug, PartialEq)]
pub enum Input {
    /// A request of a client. The I/O layer has verified the payload's checksums.
    Client {
        conn: ConnId,
        /// Number of the request on this connection.
        request: u64,
        /// The chunk's epoch, as the client knows it.
        epoch: Epoch,
        /// Number of the latest snapshot that the client knows of.
        snapshot: u64,
        msg: ClientChunk,
        data: Bytes,
    },
    /// A message from another store. The I/O layer has verified the payload's checksums.
    Peer {
        from: StoreId,
        /// Number of the latest snapshot that the sender knows of.
        snapshot: u64,
        msg: Peer,
        data: Bytes,
    },
    /// The connection to a store broke and was made again. Messages in flight may be lost.
    PeerReset { peer: StoreId },
    /// The connection to a store broke, and connecting again failed.
    PeerUnreachable { peer: StoreId },
    /// A connection to a store has a backlog that moves (`server::backlog`).
    PeerBacklog {
        peer: StoreId,
        is_bulk: bool,
        /// What was sent at this time or later may still be on its way.
        oldest: Time,
    },
    /// The store holds writes for which it has no room, and sends notices of progress (`node/flow.rs`). Until
    /// then it does neither, like a store of an earlier build.
    BeginFlowControl,
    /// What the host's link has lately carried for all its programs, in the busier direction.
    HostTraffic { bytes_per_s: u64 },
    /// How the other stores of the server use its link. The bytes are those since the last such event. The node
    /// needs it only while it pulls.
    Siblings(LinkUse),
    /// The rate at which copies and builds may fetch data from now on; `None` is no limit.
    BackgroundCap { bytes_per_s: Option<u64> },
    /// The complete set of stores that are declared lost. They never return.
    StoresLost(BTreeSet<StoreId>),
    /// The masters' response to a `MasterQuery`.
    MasterAnswer {
        handle: ChunkHandle,
        number: NonZeroU32,
        /// The chunk's configuration, or a refusal.
        answer: Result<ChunkConfig, Refusal>,
    },
    /// The masters' response to a `MasterQuery`: the chunk is coded.
    ChunkCoded {
        /// The chunk, or the strip that the request named.
        handle: ChunkHandle,
        number: NonZeroU32,
        config: CodedConfig,
    },
    /// The masters' response to `QueryKind::ConfirmCoded` or `QueryKind::Uncode`.
    StillCoded {
        handle: ChunkHandle,
        number: NonZeroU32,
        /// The chunk's configuration, or a refusal. `StaleEpoch` means that the chunk has replicas.
        answer: Result<CodedConfig, Refusal>,
    },
    /// The masters' response to `QueryKind::Overwritten`.
    OverwritesReported {
        handle: ChunkHandle,
        /// False if the report must be retried. Masters too old to know the report count as done.
        is_done: bool,
    },
    /// The masters have registered the store, and given it a lease, which the code calls a session. The
    /// store serves when they have renewed it for the first time.
    Registered {
        session: SessionId,
        /// The next chunk that the masters create will have this handle or a higher one.
        next_chunk: ChunkHandle,
    },
    /// The masters have answered a heartbeat. `Output::Renewed` follows when the answer has taken effect.
    HeartbeatAnswered(HeartbeatAnswer),
    /// The store's disk stalls, and the masters agree that the store ends its lease. `Output::SessionOver`
    /// follows.
    EndSession,
    /// The masters have ended the lease of a store whose disk stalls. The store refuses everything that waits
    /// for it, so that others continue without it, until it gets a new lease.
    SelfFenced,
    /// The masters' response to `QueryKind::Fork`.
    ForkAnswer {
        handle: ChunkHandle,
        number: NonZeroU32,
        /// The epoch that the request named.
        epoch: Epoch,
        /// The copy to make for a snapshot. `None` means that no snapshot needs the chunk as it is.
        to: Option<ChunkConfig>,
        /// The response holds for snapshots up to this number.
        snapshot: u64,
    },
    /// The masters have refused a fork, because no file has the chunk any more. Snapshots can still have it.
    ChunkWithoutFile { handle: ChunkHandle, number: NonZeroU32 },
    /// The store compares its replicas and strips with the masters' list: as soon as it has a lease, and then
    /// once in each period of the scrub.
    BeginInventories,
    /// The masters' response to `QueryKind::ListCopies`.
    CopiesListed {
        /// The chunk that the request named.
        after: ChunkHandle,
        /// The page, or why there is none. `BadBody` means that the masters are of an earlier build.
        list: Result<CopyList, Code>,
    },
    /// A file of the store was deleted, replaced or truncated, as this text says. The store fails as if its
    /// disk had.
    FileLost(String),
    /// The store finds out whether its disk seeks, now and from time to time. Until then it counts as fast.
    BeginProbes,
    /// From now on, `Node::stages` tells what each step has reached. That changes no output.
    RecordStages,
    /// Replaces the guess of the disk's kind until probes say otherwise. For simulations.
    AssumeDisk(DiskProfile),
    /// The scrub continues where that of an earlier process was.
    ResumeScrub(ScrubCursor),
    /// A connection has ended, so nobody waits for its reads any more.
    ConnClosed(ConnId),
    /// A disk operation is complete.
    Disk(DiskDone),
    /// Like `Disk`, for a read of which the I/O layer has computed the checksum of each block. The node then
    /// only compares them with the stored ones.
    DiskWithCrcs(DiskDone, Vec<u32>),
    /// The process is about to stop. A checkpoint now makes the next start quick.
    Checkpoint {
        /// Whether the checkpoint defragments. Otherwise it ends soon.
        defragments: bool,
    },
    /// Trims truncated chunks at once, and forces a round of compaction. For simulations, which are too short
    /// and have too little data to trigger either.
    Compact,
    /// The free space of the file system has changed. Other programs may use it, too.
    DiskHasSpace {
        /// Number of further extent segments that fit into the store's share.
        segments: u32,
    },
    /// The time of `deadline()` has come. An extra `Wake` does no harm.
    Wake,
}

/// Actions that a node requests. Their order does not matter, except that each `Validity` must be carried
/// out before the other outputs of the same step.
#[derive(Clone, Debug, PartialEq)]
pub enum Output {
    /// Updates the validity table, which clients on this host read. Updates are carried out in order.
    Validity(ValidityUpdate),
    Reply {
        conn: ConnId,
        /// Number of the request on this connection.
        request: u64,
        msg: ClientChunkReply,
        data: Vec<Bytes>,
    },
    Peer {
        to: StoreId,
        msg: Peer,
        data: Vec<Bytes>,
    },
    /// A `ClientChunkReply::Working` for a client.
    Working {
        conn: ConnId,
        requests: Vec<u64>,
    },
    /// A request of this connection is no longer held, so `Node::is_backed_up` may have changed.
    ReadOn(ConnId),
    /// A request to the masters. `MasterQuery::answer` turns the response into an input.
    Master(MasterQuery),
    /// The answer to a heartbeat has taken effect.
    Renewed(Renewed),
    /// The store serves nothing under this lease any more. Only now may the masters end it, too.
    SessionOver(SessionId),
    /// A disk operation. `Input::Disk` reports its result.
    Disk(DiskOp),
    /// A write or flush has failed, so the store is out of service.
    Failed(String),
}

/// A stage of a chunk or write that the outputs do not show, for the debug log of the I/O layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The store has created its replica, which is still empty.
    Created { handle: ChunkHandle, epoch: Epoch, primary: StoreId },
    /// This store, the primary, has given the write its sequence number.
    Sequenced(NumberedWrite),
    /// The write and its data are on this store's disk.
    Durable(NumberedWrite),
    /// This store, the primary, has learned that the write is durable at all replicas.
    Committed(NumberedWrite),
}

/// A client's write, with its place in the order of its chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NumberedWrite {
    pub request: RequestId,
    pub handle: ChunkHandle,
    pub serial: Serial,
}

impl NumberedWrite {
    pub(crate) fn of(handle: ChunkHandle, op: &WriteOp) -> NumberedWrite {
        NumberedWrite { request: op.request, handle, serial: op.serial }
    }
}

/// How far a pass of the scrub has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScrubCursor {
    /// All chunks before this one have been read.
    pub chunk: ChunkHandle,
    /// The steps so far, from which the progress is estimated.
    pub steps: u64,
    /// Newer chunks than this one are left to the next pass. `None` if that is not decided yet.
    pub newest: Option<ChunkHandle>,
}

/// A request to the masters about a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MasterQuery {
    pub handle: ChunkHandle,
    /// The response repeats this number. If the chunk is removed and created again, the new one uses another
    /// number, so that it ignores late responses.
    pub number: NonZeroU32,
    pub kind: QueryKind,
}

impl MasterQuery {
    /// Translates the query into a message of this store, under this lease.
    pub fn request(self, store: StoreId, session: SessionId) -> StoreRequest {
        let handle = self.handle;
        match self.kind {
            QueryKind::Confirm | QueryKind::ConfirmCoded => StoreRequest::Confirm { store, session, handle },
            QueryKind::Takeover { epoch } => StoreRequest::Takeover { store, handle, epoch },
            QueryKind::Silent { epoch, suspect } => {
                StoreRequest::Silent { store, handle, epoch, suspects: vec![suspect] }
            }
            QueryKind::Corrupt { epoch } | QueryKind::ReplicaMissing { epoch } => {
                StoreRequest::Corrupt { store, handle, epoch }
            }
            QueryKind::ListCopies => StoreRequest::ListCopies { store, after: handle },
            QueryKind::Join { epoch, replica, attempt } => {
                StoreRequest::Join { store, handle, epoch, replica, attempt }
            }
            QueryKind::Switch { epoch, length } => {
                StoreRequest::Job { store, handle, epoch, report: JobReport::Switch { length } }
            }
            QueryKind::Job { epoch, report } => StoreRequest::Job { store, handle, epoch, report },
            QueryKind::Uncode { epoch } => StoreRequest::Uncode { store, handle, epoch },
            QueryKind::Overwritten => StoreRequest::Overwritten { store, handle },
            QueryKind::StripMissing => StoreRequest::Corrupt { store, handle, epoch: Epoch(0) },
            QueryKind::Slow { epoch, suspect } => StoreRequest::Slow { store, handle, epoch, suspect },
            QueryKind::Fork { epoch } => StoreRequest::Fork { store, handle, epoch },
            QueryKind::Forked { epoch, to, length } => {
                StoreRequest::Forked { store, handle, epoch, to, length }
            }
            QueryKind::Seal { epoch, length, serial } => {
                StoreRequest::Seal { store, handle, epoch, length, serial }
            }
        }
    }

    /// Translates the masters' response, which came this long after the request was sent.
    pub fn answer(self, reply: StoreReply, took: Span) -> Input {
        let MasterQuery { handle, number, kind } = self;
        let answer = match (reply, kind) {
            (_, QueryKind::Job { .. } | QueryKind::StripMissing | QueryKind::ReplicaMissing { .. }) => {
                return Input::Wake;
            }
            (reply, QueryKind::ListCopies) => {
                let list = match reply {
                    StoreReply::Copies(list) => Ok(list),
                    StoreReply::Refused { refusal, .. } => Err(refusal.code),
                    _ => Err(Code::Unexpected),
                };
                return Input::CopiesListed { after: handle, list };
            }
            (reply, QueryKind::Overwritten) => {
                return Input::OverwritesReported { handle, is_done: reply == StoreReply::Done };
            }
            (reply, QueryKind::ConfirmCoded | QueryKind::Uncode { .. }) => {
                let answer = match reply {
                    StoreReply::Coded(config) => Ok(config),
                    StoreReply::Refused { refusal, .. } => Err(refusal),
                    _ => Err(Refusal::new(Code::StaleEpoch, handle)),
                };
                return Input::StillCoded { handle, number, answer };
            }
            (StoreReply::Coded(config), _) => return Input::ChunkCoded { handle, number, config },
            (StoreReply::Fork { to, snapshot }, QueryKind::Fork { epoch }) => {
                return Input::ForkAnswer { handle, number, epoch, to, snapshot };
            }
            (StoreReply::Refused { refusal, .. }, QueryKind::Fork { .. } | QueryKind::Forked { .. })
                if refusal.code == Code::NoSuchChunk =>
            {
                return Input::ChunkWithoutFile { handle, number };
            }
            (StoreReply::Config(mut config), _) => {
                // `wait_ms` is the time for which removed replicas may still serve the chunk. Counting it
                // from the response's arrival is safe. Add the possible clock drift during the request.
                config.wait_ms += took.0 / 1_000_000 * DRIFT_PERCENT / 100;
                Ok(config)
            }
            (StoreReply::Refused { refusal, .. }, _) => Err(refusal),
            (other, _) => Err(Refusal::new(Code::Unexpected, format!("{other:?}"))),
        };
        Input::MasterAnswer { handle, number, answer }
    }

    /// The input for the node if the masters run an older build that does not know the request.
    pub fn unsupported(self) -> Input {
        match self.kind {
            QueryKind::Overwritten => self.answer(StoreReply::Done, Span(0)),
            QueryKind::ListCopies => Input::CopiesListed { after: self.handle, list: Err(Code::BadBody) },
            _ => self.unanswered(),
        }
    }

    /// The input for the node if the masters did not respond.
    pub fn unanswered(self) -> Input {
        self.answer(StoreReply::Refused { refusal: Code::Unavailable.into(), leader: None }, Span(0))
    }
}

/// Requests to the masters about a chunk. They are made by its primary, except for `Confirm`, `Corrupt`,
/// `Job`, `StripMissing`, `ReplicaMissing` and `ListCopies`, which any store makes. Unless noted, `epoch` is
/// the chunk's epoch as the store knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueryKind {
    /// Requests the chunk's configuration, and confirmation that this store may serve it.
    Confirm,
    /// The primary does not know what the other replicas hold, and needs a new epoch for a takeover.
    Takeover { epoch: Epoch },
    /// A replica does not answer.
    Silent { epoch: Epoch, suspect: StoreId },
    /// A replica answers, but slows down writes.
    Slow {
        epoch: Epoch,
        /// The replica, which can be the primary itself.
        suspect: StoreId,
    },
    /// The primary admits no more writes, so the chunk can be sealed at this length.
    Seal {
        epoch: Epoch,
        length: u64,
        /// Sequence number of the last write.
        serial: Serial,
    },
    /// The copy on this store does not match its checksums. Another one must replace it.
    Corrupt { epoch: Epoch },
    /// The primary has paused writes, and the joining replica has all data. The masters can start an epoch
    /// with it.
    Join {
        epoch: Epoch,
        replica: StoreId,
        /// The masters' number for this repair attempt.
        attempt: u64,
    },
    /// The primary is about to admit the first write since a snapshot. Does the snapshot need the chunk as it
    /// is?
    Fork { epoch: Epoch },
    /// All replicas have made the copy for a snapshot, and nothing was written in the meantime.
    Forked { epoch: Epoch, to: ChunkHandle, length: u64 },
    /// The primary has paused writes, and the strips contain all of them. The masters can switch to the
    /// strips.
    Switch {
        /// The epoch of the conversion.
        epoch: Epoch,
        /// The chunk's length according to the strips' label, in bytes.
        length: u32,
    },
    /// Reports the result of this store's part of an erasure-coding job. The response is ignored: the next
    /// lease renewal shows whether the report arrived.
    Job {
        /// The epoch in which the masters assigned the job.
        epoch: Epoch,
        report: JobReport,
    },
    /// Like `Confirm`, from the primary of a coded chunk.
    ConfirmCoded,
    /// A client wants to write to a coded chunk, which needs replicas for that.
    Uncode { epoch: Epoch },
    /// This store lacks the strip with this handle. The response is ignored.
    StripMissing,
    /// The primary has committed writes to a sealed chunk that their client may not report.
    Overwritten,
    /// Requests the replicas and strips that this store should have, of the chunks after this one.
    ListCopies,
    /// This store lacks committed writes of the chunk, or all of it. The response is ignored.
    ReplicaMissing {
        /// The epoch in which the masters have listed the replica.
        epoch: Epoch,
    },
}

/// A file in the store's directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum FileRef {
    /// A segment of the log, by its slot in the ring.
    Log(u32),
    Extents(u32),
    /// One of the two checkpoint files.
    Checkpoint(u32),
}

/// Identifies a disk operation until it is complete.
pub type Token = u64;

#[derive(Clone, Debug, PartialEq)]
pub struct DiskOp {
    /// Identifies the operation in `DiskDone`.
    pub token: Token,
    pub file: FileRef,
    pub kind: DiskKind,
}

#[derive(Clone, Debug, PartialEq)]
pub enum DiskKind {
    /// Reads. Bytes beyond the end of the file are zeros.
    Read {
        /// Offset of the first byte, a multiple of the block size.
        offset: u64,
        /// Number of bytes, a multiple of the block size.
        len: u32,
    },
    /// Like `Read` if all of the range is in the page cache. Otherwise it returns nothing, and leaves the
    /// disk alone.
    ReadCached { offset: u64, len: u32 },
    /// Like `Read`, but neither uses nor fills the page cache.
    ReadDirect { offset: u64, len: u32 },
    /// Brings a range into the page cache, and returns nothing when it is there.
    Prefetch { offset: u64, len: u32 },
    /// Reads the block at this offset directly, and then the next one. Returns encoded `ProbeTimes`.
    Probe { offset: u64 },
    /// Writes whole blocks. Zeros fill the last one.
    Write {
        /// Offset of the first byte, a multiple of the block size.
        offset: u64,
        data: Bytes,
        /// Whether this write must be durable when it is complete. That says nothing about earlier writes.
        durable: bool,
    },
    /// Makes all completed writes to this file durable.
    Sync,
    /// Creates a file with allocated space, durably and including its directory entry. It reads as zeros.
    Allocate { len: u64 },
    /// Truncates the file to 0 bytes, which frees its space. This need not be durable, since the file
    /// contains no data.
    Release,
}

#[derive(Clone, Debug, PartialEq)]
pub struct DiskDone {
    pub token: Token,
    /// The data of a read, nothing for other operations, or the error.
    pub result: Result<Bytes, String>,
}

/// The kind of a disk. A wrong guess costs speed, and under load perhaps a lease, but no data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DiskProfile {
    #[default]
    Fast,
    /// A jump to another place takes milliseconds.
    Seeking,
}

/// How long the two reads of a probe took. The I/O layer measures that, since the node's own clock would
/// include the wait for the store's thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProbeTimes {
    pub distant: Span,
    pub adjacent: Span,
}

impl ProbeTimes {
    pub fn encode(self) -> Bytes {
        [self.distant.0.to_le_bytes(), self.adjacent.0.to_le_bytes()].concat().into()
    }

    pub fn decode(bytes: &[u8]) -> Option<ProbeTimes> {
        let distant = Span(u64::from_le_bytes(*bytes.first_chunk()?));
        let adjacent = Span(u64::from_le_bytes(*bytes.last_chunk()?));
        Some(ProbeTimes { distant, adjacent })
    }
}

/// Collects the outputs of a step.
pub type Outbox = Vec<Output>;
