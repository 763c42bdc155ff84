//! Messages between chunkservers and masters.

pub mod condition;
pub mod store_table;

use super::access::AccessList;
use super::figures::{DiskTimes, StoreFigures};
use super::frame::Kind;
use super::slow::SlowRequest;
use super::strips::{CodedConfig, JobPart, JobReport, RememberedCluster, ReportedStrip};
use super::{ChunkConfig, FromMaster, Late, Message, StoreInfo};
use crate::fence::{EnforcedFences, Fence};
use crate::limits::{NAME_BYTES_MAX, TEXT_BYTES_MAX};
use crate::{ChunkHandle, ClientNumber, Epoch, Refusal, Serial, ServerId, SessionId, StoreId};
use bincode::{Decode, Encode};
use condition::{FaultRecord, StoreCondition};
use std::net::SocketAddr;
use store_table::{TableCursor, TableUpdate};

/// A store's request for a lease.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Register {
    /// The id from an earlier registration, if any.
    pub store: Option<StoreId>,
    /// 128 random bits, chosen when the data directory was created.
    pub uuid: u128,
    /// 128 random bits of the chunkserver, the same for all its stores.
    pub server_uuid: u128,
    /// Increases with each start of the process on this directory.
    pub incarnation: u64,
    /// Id of the host's current boot.
    pub boot_id: u128,
    /// Device and inode number of the directory.
    pub dev_ino: (u64, u64),
    /// The rack, which is the failure domain.
    pub rack: String,
    /// Address of the store's data port.
    pub addr: SocketAddr,
    /// Total bytes that the store may use.
    pub capacity: u64,
    /// Bytes in use.
    pub used: u64,
}

/// Location and version of a store, for administrators.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct StoreDetails {
    /// The machine's host name.
    pub host: String,
    /// The data directory on that host.
    pub dir: String,
    /// The device that contains the directory; empty if it is unknown.
    pub disk: String,
    /// The chunkserver's version.
    pub version: String,
}

pub const DETAILS_RULES: u16 = crate::Feature::StoreDetails.version();

impl StoreDetails {
    /// Whether a text is longer than the masters accept.
    pub fn is_too_long(&self) -> bool {
        let short = [&self.host, &self.disk, &self.version];
        self.dir.len() > TEXT_BYTES_MAX || short.iter().any(|text| text.len() > NAME_BYTES_MAX)
    }
}

/// The part of a heartbeat that concerns one store.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct StoreHeartbeat {
    pub store: StoreId,
    pub session: SessionId,
    /// Total bytes that the store may use.
    pub capacity: u64,
    /// Bytes in use.
    pub used: u64,
    /// The removals that the store has made durable.
    pub confirmed: Vec<ReplicaRemoval>,
    /// The version of the store table that this store has.
    pub table: u64,
    /// Number of the latest snapshot that the store knows of.
    pub snapshot: u64,
}

/// Optional trailing fields of a heartbeat, which earlier builds do not send.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct HeartbeatExtras {
    /// Whether the store's build supports erasure coding. Only such stores get coding jobs.
    pub knows_strips: bool,
    /// The fences that the store enforces, and how much it has of the store table. `None` if its build does
    /// not support fences, or needs the whole table after each change.
    pub fences_and_table: Late<(Option<EnforcedFences>, Late<Option<TableCursor>>)>,
}

/// Optional trailing fields of a heartbeat reply, which earlier builds do not receive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct RenewalExtras {
    /// The store's tasks in all erasure coding jobs, if it supports them.
    pub jobs: Vec<JobPart>,
    /// The fences that the store does not enforce yet, if it supports fences; and what it lacks of the store
    /// table, if it has sent a cursor.
    pub fences_and_table: Late<(Vec<Fence>, Late<Option<TableUpdate>>)>,
}

/// Notifies a store that it was removed from a chunk. Sent with the renewal of its lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct ReplicaRemoval {
    pub handle: ChunkHandle,
    /// From this epoch on the store is no replica of the chunk. `Epoch::DELETED` means that the chunk is
    /// deleted.
    pub epoch: Epoch,
    /// Whether the store shall delete its copy. Always set if the chunk is deleted.
    pub discard: bool,
}

/// The masters want a store to become a replica of a chunk. The store copies the chunk from its primary,
/// which then asks the masters to add it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RepairInstruction {
    /// The present configuration of the chunk, without the store.
    pub config: ChunkConfig,
    /// Number of the attempt, which is never reused.
    pub attempt: u64,
}

/// An entry of the masters' log. If two logs both contain it, they are equal up to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct LogEntry {
    pub index: u64,
    /// A random number that the leader assigned to the entry.
    pub salt: u64,
}

impl LogEntry {
    /// An entry that no log has. A store asks for it to tell the masters that their state is outdated, if it
    /// has noticed that by something other than their log.
    pub const IN_NO_LOG: LogEntry = LogEntry { index: 1 << 62, salt: 0 };
}

/// A store's copy of a chunk, as it is reported to masters that are being recovered.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ReportedChunk {
    /// The last configuration of which the store knows.
    pub config: ChunkConfig,
    /// Whether the store is no replica any more, or not yet.
    pub removed: bool,
    /// Length of the committed data in bytes.
    pub length: u64,
}

/// A replica or strip that a store has according to the masters.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ListedCopy {
    /// A replica of the chunk with this configuration.
    Replica(ChunkConfig),
    /// A strip of a coded chunk.
    Strip {
        strip: ChunkHandle,
        /// The present epoch of its chunk.
        epoch: Epoch,
        /// The epoch of the conversion to strips, which identifies their `Label`.
        label: Epoch,
    },
}

/// A page of the replicas and strips that a store has according to the masters.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct CopyList {
    /// The copies, by increasing handle of their chunks.
    pub copies: Vec<ListedCopy>,
    /// The chunk after which the next page begins. `None` if this is the last page.
    pub next: Option<ChunkHandle>,
}

/// A store's position in the leader's list of chunk truncations. Each new leader restarts the count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct TruncationCursor {
    /// The term of the leading master.
    pub term: u64,
    /// The number of truncations.
    pub number: u64,
}

/// A renewed lease. It counts from the moment when the heartbeat was *sent*.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Renewal {
    /// Length of the lease in milliseconds.
    pub session_ms: u64,
    /// Removals that the store must carry out durably before it extends its lease.
    pub removals: Vec<ReplicaRemoval>,
    /// Chunks of which the store shall become a replica, including those that it is copying already.
    pub repairs: Vec<RepairInstruction>,
    /// The masters' version of the store table.
    pub table: u64,
    /// The whole store table, if the store's version differs and it has sent no cursor.
    pub stores: Option<Vec<StoreInfo>>,
    /// The last snapshot that was taken. All later writes come after it.
    pub snapshot: u64,
    /// New chunks will get this handle or a later one.
    pub next_chunk: ChunkHandle,
}

/// Chunkserver to master.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[expect(clippy::large_enum_variant, reason = "a store has only a few requests under way")]
pub enum StoreRequest {
    /// Requests a lease.
    Register(Register),
    /// Renews a lease.
    Heartbeat(StoreHeartbeat),
    /// The parent of a chunkserver has seen its worker exit: the process of this store is dead.
    Exited {
        /// The store's uuid.
        uuid: u128,
        /// The incarnation that is dead.
        incarnation: u64,
    },
    /// A store takes itself out of service because its disk has failed or is slow.
    OutOfService { store: StoreId, session: SessionId },
    /// Asks for the current configuration of a chunk, before the store serves it.
    Confirm { store: StoreId, session: SessionId, handle: ChunkHandle },
    /// The primary has restarted and asks for a new epoch of the chunk.
    Takeover {
        /// The sender, which is the chunk's primary.
        store: StoreId,
        handle: ChunkHandle,
        /// The chunk's epoch as the primary knows it.
        epoch: Epoch,
    },
    /// The primary reports replicas that do not answer.
    Silent {
        /// The sender, which is the chunk's primary.
        store: StoreId,
        handle: ChunkHandle,
        epoch: Epoch,
        /// The unresponsive replicas.
        suspects: Vec<StoreId>,
    },
    /// The primary has stopped to admit writes, and reports the final length of the chunk.
    Seal {
        /// The sender, which is the chunk's primary.
        store: StoreId,
        handle: ChunkHandle,
        epoch: Epoch,
        /// Length in bytes.
        length: u64,
        /// Last sequence number.
        serial: Serial,
    },
    /// A store reports that its own copy does not match its checksums. The masters remove it and add a new
    /// replica.
    Corrupt { store: StoreId, handle: ChunkHandle, epoch: Epoch },
    /// The primary has paused writes, and the joining replica has every write that was ever acknowledged. The
    /// primary asks for a new epoch with this replica.
    Join {
        /// The sender, which is the chunk's primary.
        store: StoreId,
        handle: ChunkHandle,
        epoch: Epoch,
        /// The joining replica.
        replica: StoreId,
        /// Number of the attempt.
        attempt: u64,
    },
    /// The primary is about to write to a chunk, and asks whether a snapshot needs its present content.
    Fork {
        /// The sender, which is the chunk's primary.
        store: StoreId,
        handle: ChunkHandle,
        epoch: Epoch,
    },
    /// The primary reports a replica that answers, but slows writes down.
    Slow {
        /// The sender, which is the chunk's primary.
        store: StoreId,
        handle: ChunkHandle,
        epoch: Epoch,
        /// The slow replica, possibly the primary itself.
        suspect: StoreId,
    },
    /// All replicas have the fork durably, and nothing was written in the meantime.
    Forked {
        /// The sender, which is the chunk's primary.
        store: StoreId,
        handle: ChunkHandle,
        epoch: Epoch,
        /// The new chunk that the fork creates.
        to: ChunkHandle,
        /// Length of the fork in bytes.
        length: u64,
    },
    /// Renews a lease, and asks which chunks were truncated since the last heartbeat.
    HeartbeatSince { beat: StoreHeartbeat, heard: TruncationCursor, late: Late<HeartbeatExtras> },
    /// The disk of a store is slow. With the answer `Done` the store goes out of service until its disk works
    /// again. It is refused if the disks of too many other stores are slow, too.
    Late {
        store: StoreId,
        session: SessionId,
        /// Age of the oldest unfinished disk operation, in milliseconds.
        ms: u64,
    },
    /// The chunks of a store, by increasing handle. This answers `StoreReply::RequestChunks`.
    ReportChunks {
        /// The store's uuid.
        uuid: u128,
        /// The chunks that follow the one named in `RequestChunks`.
        chunks: Vec<ReportedChunk>,
        /// Whether this is the last page.
        last: bool,
    },
    /// Location and version of a store, sent once after each start of its process. Masters accept it with
    /// `Feature::StoreDetails`.
    Details {
        /// The store's uuid.
        uuid: u128,
        /// The incarnation of the store.
        incarnation: u64,
        details: StoreDetails,
    },
    /// Asks whether the masters' log still contains the last entry that a store has seen, and which
    /// entry is the last one now. Masters answer it with `Feature::StoreDetails`.
    CheckLog {
        store: StoreId,
        /// `None` if the store has not seen an entry yet.
        last_known: Option<LogEntry>,
    },
    /// Like `HeartbeatSince`, and also requests the `AccessList`. Sent by chunkservers with a certificate;
    /// all masters that support certificates accept it.
    HeartbeatAccess {
        beat: StoreHeartbeat,
        heard: TruncationCursor,
        /// The version of the `AccessList` that the store has; 0 for none.
        access: u64,
        /// The latest format of the access list that the store enforces (`ACCESS_LIST_FORM`).
        knows: u16,
        late: Late<HeartbeatExtras>,
    },
    /// A part of the latest list of callers that a chunkserver has received. It sends all parts of the list
    /// before its first `ReportChunks`: members that were removed before a recovery shall stay removed.
    ReportAccess {
        /// The uuid of any store of the chunkserver.
        uuid: u128,
        /// The version of the list.
        version: u64,
        /// Clients in the list, at most `REPORTED_MEMBERS_MAX`.
        clients: Vec<ClientNumber>,
        /// Removed chunkservers, at most `REPORTED_MEMBERS_MAX`.
        removed: Vec<ServerId>,
        /// Whether this is the last page.
        last: bool,
    },
    /// The load of a store, sent every `FIGURES_MS`. Masters of earlier versions answer `BadBody`.
    Figures {
        store: StoreId,
        session: SessionId,
        figures: StoreFigures,
        /// How much of the scrub's present pass is done, in thousandths, and how busy the disk is.
        scrub_and_disk: Late<(Option<u16>, Late<Option<DiskTimes>>)>,
    },
    /// Reads and writes that took long. Each is reported once. Masters of earlier versions answer `BadBody`.
    SlowRequests { store: StoreId, requests: Vec<SlowRequest> },
    /// Asks before each `Register` which position of its log a store has last reported. Masters of earlier
    /// versions answer `BadBody`.
    AskPosition {
        /// The store's uuid.
        uuid: u128,
    },
    /// Reports how far the log of a store is durable. The masters record that from state machine version 10
    /// on. Before, they answer `UnknownVersion` or `BadBody`.
    RecordPosition {
        store: StoreId,
        session: SessionId,
        /// Everything that the store has acknowledged is before this position of its log.
        position: u64,
    },
    /// Like `Exited`, but also identifies the directory, so that a copy with the same incarnation keeps its
    /// lease. Masters of earlier versions answer `BadBody`.
    ExitedFrom {
        /// The store's uuid.
        uuid: u128,
        /// The incarnation that is dead.
        incarnation: u64,
        /// As in `Register`.
        boot_id: u128,
        /// As in `Register`.
        dev_ino: (u64, u64),
    },
    /// Reports the outcome of a store's task in an erasure coding job.
    Job {
        store: StoreId,
        handle: ChunkHandle,
        /// The epoch from the `JobPart`, which identifies the job.
        epoch: Epoch,
        report: JobReport,
    },
    /// The primary of a coded chunk requests its conversion back to replicas, because a client wants to
    /// write.
    Uncode {
        /// The sender, which is the chunk's primary.
        store: StoreId,
        handle: ChunkHandle,
        epoch: Epoch,
    },
    /// Like `ReportChunks`, for the strips, which follow all chunks. An earlier build would take them for
    /// whole chunks.
    ReportStrips {
        /// The store's uuid.
        uuid: u128,
        /// The strips that follow the handle named in `RequestChunks`.
        strips: Vec<ReportedStrip>,
        cluster: RememberedCluster,
        /// Whether this is the last page.
        last: bool,
        /// The reported strips that the masters have removed from their chunks, each with the epoch of its
        /// removal.
        removals: Late<Vec<ReplicaRemoval>>,
    },
    /// The primary has committed writes to a sealed chunk that their client may not report. The masters
    /// change the file's times with `Feature::Overwritten`. Masters of earlier builds answer `BadBody`.
    Overwritten {
        /// The sender, which is the chunk's primary.
        store: StoreId,
        handle: ChunkHandle,
    },
    /// Asks which replicas and strips the store should have. Masters of earlier builds answer `BadBody`.
    ListCopies {
        store: StoreId,
        /// The list begins after this chunk; `HOLE` comes before all others.
        after: ChunkHandle,
    },
    /// The label of a store, sent once under each lease. Masters accept it with `Feature::Tiers`.
    Label {
        store: StoreId,
        /// Empty if the store has no label.
        label: String,
    },
    /// Why a store is out of service, and its saved faults. This needs no lease. Masters of earlier
    /// builds answer `BadBody`.
    Condition { store: StoreId, condition: StoreCondition },
    /// Asks where the store with this uuid has last run. A chunkserver does so before it registers any store, if its
    /// disks name different servers. Earlier builds refuse it with `BadBody`.
    FindStore { uuid: u128 },
}

pub const OVERWRITTEN_RULES: u16 = crate::Feature::Overwritten.version();

/// Master to chunkserver.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum StoreReply {
    /// The store has a new lease.
    Registered {
        store: StoreId,
        server: ServerId,
        session: SessionId,
        /// New chunks will get this handle or a later one.
        next_chunk: ChunkHandle,
    },
    /// The lease is renewed.
    Renewed(Renewal),
    /// The lease has ended; the store must register again.
    Lapsed,
    /// Whether the primary must fork a chunk before it writes to it.
    Fork {
        /// The configuration of the fork, or `None` if none is needed. The fork's length is not known yet.
        to: Option<ChunkConfig>,
        /// The answer holds for all snapshots up to this one.
        snapshot: u64,
    },
    Config(ChunkConfig),
    /// The request was carried out.
    Done,
    Refused {
        refusal: Refusal,
        /// Address of the leader, if another master leads.
        leader: Option<String>,
    },
    /// The lease is renewed, and files may have been truncated.
    RenewedSince {
        renewal: Renewal,
        /// The cursor for the store's next heartbeat.
        heard: TruncationCursor,
        /// Truncated chunks of which the store has a replica, or was the primary. `None` means that any chunk
        /// may have been truncated.
        truncated: Option<Vec<ChunkHandle>>,
        late: Late<RenewalExtras>,
    },
    /// The masters are being recovered and grant no leases yet. They ask which chunks the store has after
    /// this one. `None` means that the store has reported all.
    RequestChunks {
        /// The last chunk received so far; `HOLE` starts from the beginning.
        after: Option<ChunkHandle>,
    },
    /// Answer to `CheckLog`.
    LogChecked {
        /// Whether the masters lack the entry that the store has seen. Then acknowledged changes are
        /// lost.
        is_entry_missing: bool,
        /// The last applied entry, if there was one since the leading master started.
        last: Option<LogEntry>,
    },
    /// Answer to `HeartbeatAccess`.
    RenewedAccess {
        renewal: Renewal,
        /// The cursor for the store's next heartbeat.
        heard: TruncationCursor,
        /// Truncated chunks, as in `RenewedSince`.
        truncated: Option<Vec<ChunkHandle>>,
        /// Which callers the store serves from now on, if the store's version of the list differs.
        access: Option<AccessList>,
        late: Late<RenewalExtras>,
    },
    /// Answer to `AskPosition`: the recorded position, or 0 if there is none.
    Position(u64),
    /// Takes the place of `Config` for a coded chunk.
    Coded(CodedConfig),
    Copies(CopyList),
    /// Answer to `Condition`: the faults that the store keeps from now on, in place of its earlier list.
    Faults(Vec<FaultRecord>),
    StoreFound {
        /// The address of the store's last registration.
        addr: SocketAddr,
        /// The address of one of its server's stores that has a lease.
        server_live_at: Option<SocketAddr>,
    },
}

impl Message for StoreRequest {
    const KIND: Kind = Kind::StoreRequest;
    super::compile_codec_here!();
}
impl Message for StoreReply {
    const KIND: Kind = Kind::StoreReply;
    super::compile_codec_here!();
}
impl FromMaster for StoreReply {
    fn not_leader(&self) -> Option<(Refusal, Option<&str>)> {
        match self {
            StoreReply::Refused { refusal, leader } if refusal.code.is_of_no_leader() => {
                Some((refusal.clone(), leader.as_deref()))
            }
            _ => None,
        }
    }
}
