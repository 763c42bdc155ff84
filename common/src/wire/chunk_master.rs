//! Messages between chunkservers and masters.

use super::access::AccessList;
use super::figures::StoreFigures;
use super::frame::Kind;
use super::slow::SlowRequest;
use super::strips::{CodedConfig, JobPart, JobReport, RememberedCluster, ReportedStrip};
use super::{ChunkConfig, FromMaster, Late, Message, StoreInfo};
use crate::fence::{EnforcedFences, Fence};
use crate::limits::{NAME_BYTES_MAX, TEXT_BYTES_MAX};
use crate::{ChunkHandle, ClientNumber, Epoch, Refusal, Serial, ServerId, SessionId, StoreId};
use bincode::{Decode, Encode};
use std::net::SocketAddr;

/// A store's request for a lease.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Register {
    /// The id that the masters gave it earlier, if any.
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
    /// Bytes that it may use in all.
    pub capacity: u64,
    /// Bytes that it uses.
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

/// The version of `Feature::StoreDetails`.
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
    /// The store.
    pub store: StoreId,
    /// Its lease.
    pub session: SessionId,
    /// Bytes that it may use in all.
    pub capacity: u64,
    /// Bytes that it uses.
    pub used: u64,
    /// Instructions that it has carried out durably.
    pub confirmed: Vec<ReplicaRemoval>,
    /// Its version of the store table.
    pub table: u64,
    /// The last snapshot of which it knows.
    pub snapshot: u64,
}

/// The late fields of a heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct LateBeat {
    /// Whether the store knows strips. Only then does it take part in jobs.
    pub knows_strips: bool,
    /// The fences that the store enforces. `None` if its build knows none.
    pub fences: Late<Option<EnforcedFences>>,
}

/// The late fields of the answer to a heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct LateRenewal {
    /// The store's parts in all jobs, if it knows strips.
    pub jobs: Vec<JobPart>,
    /// The fences after those that the store enforces, if its build knows fences.
    pub fences: Late<Vec<Fence>>,
}

/// An instruction to a store, sent with the renewal of its lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct ReplicaRemoval {
    /// The chunk.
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
    /// Its index.
    pub index: u64,
    /// A random number that the leader gave it.
    pub salt: u64,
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
        /// The strip.
        strip: ChunkHandle,
        /// The present epoch of its chunk.
        epoch: Epoch,
        /// Its label.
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

/// How many truncations of chunks a store has heard of. Each leading master counts from the beginning.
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
    /// Its length in milliseconds.
    pub session_ms: u64,
    /// Instructions that the store must carry out durably before it extends its lease.
    pub removals: Vec<ReplicaRemoval>,
    /// Chunks of which the store shall become a replica, including those that it is copying already.
    pub repairs: Vec<RepairInstruction>,
    /// The masters' version of the store table.
    pub table: u64,
    /// The store table, if the store's version is another one.
    pub stores: Option<Vec<StoreInfo>>,
    /// The last snapshot that was taken. All later writes come after it.
    pub snapshot: u64,
    /// New chunks will get this handle or a later one.
    pub next_chunk: ChunkHandle,
}

/// Chunkserver to master.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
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
    OutOfService {
        /// The store.
        store: StoreId,
        /// Its lease.
        session: SessionId,
    },
    /// Asks for the current configuration of a chunk, before the store serves it.
    Confirm {
        /// The store that asks.
        store: StoreId,
        /// Its lease.
        session: SessionId,
        /// The chunk.
        handle: ChunkHandle,
    },
    /// The primary has restarted and asks for a new epoch of the chunk.
    Takeover {
        /// The primary.
        store: StoreId,
        /// The chunk.
        handle: ChunkHandle,
        /// The epoch that it knows.
        epoch: Epoch,
    },
    /// The primary reports replicas that do not answer.
    Silent {
        /// The primary.
        store: StoreId,
        /// The chunk.
        handle: ChunkHandle,
        /// The epoch.
        epoch: Epoch,
        /// The replicas.
        suspects: Vec<StoreId>,
    },
    /// The primary has stopped to admit writes, and reports the final length of the chunk.
    Seal {
        /// The primary.
        store: StoreId,
        /// The chunk.
        handle: ChunkHandle,
        /// The epoch.
        epoch: Epoch,
        /// Length in bytes.
        length: u64,
        /// Last sequence number.
        serial: Serial,
    },
    /// A store reports that its own copy does not match its checksums. The masters remove it and add a new
    /// replica.
    Corrupt {
        /// The store.
        store: StoreId,
        /// The chunk.
        handle: ChunkHandle,
        /// The epoch.
        epoch: Epoch,
    },
    /// The primary has paused writes, and the joining replica has every write that was ever acknowledged. The
    /// primary asks for a new epoch with this replica.
    Join {
        /// The primary.
        store: StoreId,
        /// The chunk.
        handle: ChunkHandle,
        /// The epoch.
        epoch: Epoch,
        /// The joining replica.
        replica: StoreId,
        /// Number of the attempt.
        attempt: u64,
    },
    /// The primary is about to write to a chunk, and asks whether a snapshot needs its present content.
    Fork {
        /// The primary.
        store: StoreId,
        /// The chunk.
        handle: ChunkHandle,
        /// The epoch.
        epoch: Epoch,
    },
    /// The primary reports a replica that answers, but slows writes down.
    Slow {
        /// The primary.
        store: StoreId,
        /// The chunk.
        handle: ChunkHandle,
        /// The epoch.
        epoch: Epoch,
        /// The replica, possibly the primary itself.
        suspect: StoreId,
    },
    /// All replicas have the fork durably, and nothing was written in the meantime.
    Forked {
        /// The primary.
        store: StoreId,
        /// The chunk.
        handle: ChunkHandle,
        /// The epoch.
        epoch: Epoch,
        /// The fork.
        to: ChunkHandle,
        /// Length of the fork in bytes.
        length: u64,
    },
    /// Renews a lease, and asks which chunks were truncated since the last heartbeat.
    HeartbeatSince {
        /// The same as in `Heartbeat`.
        beat: StoreHeartbeat,
        /// The truncations of which the store has heard.
        heard: TruncationCursor,
        /// What stores of earlier builds leave out.
        late: Late<LateBeat>,
    },
    /// The disk of a store is slow. With the answer `Done` the store goes out of service until its disk works
    /// again. It is refused if the disks of too many others are slow, too.
    Late {
        /// The store.
        store: StoreId,
        /// Its lease.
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
        /// Whether there are no more.
        last: bool,
    },
    /// Location and version of a store, sent once after each start of its process. Masters accept it with
    /// `Feature::StoreDetails`.
    Details {
        /// The store's uuid.
        uuid: u128,
        /// The incarnation of the store.
        incarnation: u64,
        /// Location and version.
        details: StoreDetails,
    },
    /// Asks whether the masters' log still contains the last entry of which a store has heard, and which
    /// entry is the last one now. Masters answer it with `Feature::StoreDetails`.
    CheckLog {
        /// The store.
        store: StoreId,
        /// The entry, if the store has heard of one.
        last_known: Option<LogEntry>,
    },
    /// Like `HeartbeatSince`, and asks which callers the store shall serve. Chunkservers with a certificate
    /// send it: masters that know certificates know this, too.
    HeartbeatAccess {
        /// The same as in `Heartbeat`.
        beat: StoreHeartbeat,
        /// The truncations of which the store has heard.
        heard: TruncationCursor,
        /// The version of the list that the store has; 0 for none.
        access: u64,
        /// The latest form of the list that it enforces (`ACCESS_LIST_FORM`).
        knows: u16,
        /// The same as in `HeartbeatSince`.
        late: Late<LateBeat>,
    },
    /// A part of the latest list of callers that a chunkserver has received. It sends all parts of the list before
    /// its first `ReportChunks`: members that were removed before a recovery shall stay removed.
    ReportAccess {
        /// The uuid of one of its stores.
        uuid: u128,
        /// The version of the list.
        version: u64,
        /// Clients in the list, at most `REPORTED_MEMBERS_MAX`.
        clients: Vec<ClientNumber>,
        /// Removed chunkservers, at most `REPORTED_MEMBERS_MAX`.
        removed: Vec<ServerId>,
        /// Whether there are no more.
        last: bool,
    },
    /// The load of a store, sent every `FIGURES_MS`. Masters of earlier versions answer `BadBody`.
    Figures {
        /// The store.
        store: StoreId,
        /// Its lease.
        session: SessionId,
        /// Its load.
        figures: StoreFigures,
        /// How much of the scrub's present pass is done, in thousandths.
        scrub_per_mille: Late<Option<u16>>,
    },
    /// Reads and writes that took long. Each is reported once. Masters of earlier versions answer `BadBody`.
    SlowRequests {
        /// The store.
        store: StoreId,
        /// The requests.
        requests: Vec<SlowRequest>,
    },
    /// Asks before each `Register` which position of its log a store has last reported. Masters of earlier versions
    /// answer `BadBody`.
    AskPosition {
        /// The store's uuid.
        uuid: u128,
    },
    /// Reports how far the log of a store is durable. The masters record that from state machine version 10 on.
    /// Before, they answer `UnknownVersion` or `BadBody`.
    RecordPosition {
        /// The store.
        store: StoreId,
        /// Its lease.
        session: SessionId,
        /// Everything that the store has acknowledged is before this position of its log.
        position: u64,
    },
    /// Like `Exited`, but it ends no lease of a copy of the directory, which can have the same incarnation. Masters of
    /// earlier versions answer `BadBody`.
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
    /// Reports how a store's part in a job has ended.
    Job {
        /// The store.
        store: StoreId,
        /// The chunk.
        handle: ChunkHandle,
        /// The epoch that the part names.
        epoch: Epoch,
        /// The result.
        report: JobReport,
    },
    /// The primary of a coded chunk asks for replicas, because a client wants to write.
    Uncode {
        /// The primary.
        store: StoreId,
        /// The chunk.
        handle: ChunkHandle,
        /// The epoch.
        epoch: Epoch,
    },
    /// Like `ReportChunks`, for the strips, which follow all chunks. An earlier build would take them for whole chunks.
    ReportStrips {
        /// The store's uuid.
        uuid: u128,
        /// The strips that follow the handle named in `RequestChunks`.
        strips: Vec<ReportedStrip>,
        /// What the store remembers of the cluster.
        cluster: RememberedCluster,
        /// Whether there are no more.
        last: bool,
        /// Those of these strips that the masters have removed from their chunks, and in which epochs.
        removals: Late<Vec<ReplicaRemoval>>,
    },
    /// The primary has committed writes to a sealed chunk that their client may not report. The masters change the file's
    /// times with `Feature::Overwritten`. Masters of earlier builds answer `BadBody`.
    Overwritten {
        /// The primary.
        store: StoreId,
        /// The chunk.
        handle: ChunkHandle,
    },
    /// Asks which replicas and strips the store should have. Masters of earlier builds answer `BadBody`.
    ListCopies {
        /// The store.
        store: StoreId,
        /// The list begins after this chunk; `HOLE` comes before all others.
        after: ChunkHandle,
    },
    /// The label of a store, sent once under each lease. Masters accept it with `Feature::Tiers`.
    Label {
        /// The store.
        store: StoreId,
        /// Its label; empty if it has none.
        label: String,
    },
}

/// The version of `Feature::Overwritten`.
pub const OVERWRITTEN_RULES: u16 = crate::Feature::Overwritten.version();

/// Master to chunkserver.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum StoreReply {
    /// The store has a new lease.
    Registered {
        /// The store's id.
        store: StoreId,
        /// The server's id.
        server: ServerId,
        /// The lease.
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
        /// If so, the configuration of the fork. Its length is not known yet.
        to: Option<ChunkConfig>,
        /// The answer holds for all snapshots up to this one.
        snapshot: u64,
    },
    /// The configuration of a chunk.
    Config(ChunkConfig),
    /// The request was carried out.
    Done,
    /// The request was refused.
    Refused {
        /// The reason.
        refusal: Refusal,
        /// Address of the leader, if another master leads.
        leader: Option<String>,
    },
    /// The lease is renewed, and files may have been truncated.
    RenewedSince {
        /// The same as in `Renewed`.
        renewal: Renewal,
        /// The truncations of which the store has heard after this message.
        heard: TruncationCursor,
        /// Truncated chunks of which the store has a replica, or was the primary. `None` means that it may be any of
        /// them.
        truncated: Option<Vec<ChunkHandle>>,
        /// What stores of earlier builds do not get.
        late: Late<LateRenewal>,
    },
    /// The masters are being recovered and grant no leases yet. They ask which chunks the store has after
    /// this one. `None` means that the store has reported all.
    RequestChunks {
        /// The chunk; `HOLE` comes before all others.
        after: Option<ChunkHandle>,
    },
    /// Answer to `CheckLog`.
    LogChecked {
        /// Whether the masters lack the entry of which the store has heard. Then acknowledged changes are
        /// lost.
        is_entry_missing: bool,
        /// The last applied entry, if there was one since the leading master started.
        last: Option<LogEntry>,
    },
    /// Answer to `HeartbeatAccess`.
    RenewedAccess {
        /// The same as in `Renewed`.
        renewal: Renewal,
        /// The same as in `RenewedSince`.
        heard: TruncationCursor,
        /// The same as in `RenewedSince`.
        truncated: Option<Vec<ChunkHandle>>,
        /// Which callers the store serves from now on, if the store's version of the list is another one.
        access: Option<AccessList>,
        /// The same as in `RenewedSince`.
        late: Late<LateRenewal>,
    },
    /// Answer to `AskPosition`: the recorded position, or 0 if there is none.
    Position(u64),
    /// Takes the place of `Config` for a coded chunk.
    Coded(CodedConfig),
    /// Answer to `ListCopies`.
    Copies(CopyList),
}

impl Message for StoreRequest {
    const KIND: Kind = Kind::StoreRequest;
}
impl Message for StoreReply {
    const KIND: Kind = Kind::StoreReply;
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
