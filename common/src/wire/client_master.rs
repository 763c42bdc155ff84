//! Messages between clients (also administrators' commands) and masters.

pub mod backups;
pub mod caps;
pub mod differences;
pub mod snapshots;

use super::access::{AccessReply, AccessRequest};
use super::cache::{CacheReply, CacheRequest, CachedReply, CachedRequest};
use super::chunk_master::StoreDetails;
use super::chunk_master::store_table::{TableCursor, TableUpdate};
use super::client_chunk::Capability;
use super::delegation::DelegationReply;
use super::figures::clients::{Activity, ClientLoad};
use super::figures::{MinuteLoad, StoreHistory, StoreScrub};
use super::frame::Kind;
use super::health::HealthReport;
use super::health::events::{EventPage, EventQuery};
use super::health::stops::{StopAction, StopVerdict};
use super::objects::{BucketRef, ListObjects, ObjectReply, StatObject};
use super::path::PathBytes;
use super::slow::SlowRequest;
use super::{ChunkConfig, FromMaster, Message, StoreInfo};
use crate::{
    ChunkHandle, ClientId, Code, Epoch, FileId, LockRange, LockRanges, Lockable, Principal, Refusal,
    RequestId, StoreId,
};
use bincode::{Decode, Encode};

pub use super::conditions::*;
pub use super::members::*;
pub use super::mutations::*;
pub use super::reply_types::*;
/// The former name of `ExpectedKind`, for programs that call `Client::remove`.
pub use ExpectedKind as Only;

/// Requests of clients to the leading master.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum MasterRequest {
    /// Changes metadata. A repeated request is carried out only once.
    Mutate {
        request: RequestId,
        /// The client's lowest request that has not been answered.
        lowest: u64,
        mutation: Mutation,
    },
    /// Attributes of a path.
    Stat {
        path: PathBytes,
    },
    /// A page of a directory, in byte order of the names.
    List {
        /// The directory.
        path: PathBytes,
        /// Begin after this name.
        after: Vec<u8>,
        /// Maximum number of entries; at most `LIST_PAGE_MAX`.
        limit: u32,
    },
    /// A page of a file's chunks.
    Layout {
        file: FileId,
        /// Index of the first requested chunk.
        from: u32,
        /// Maximum number of chunks; at most `LAYOUT_PAGE_MAX`.
        limit: u32,
    },
    /// The configuration of a chunk.
    Config {
        handle: ChunkHandle,
        /// If it is not 0: return the chunk that contains the data as it was when this snapshot was taken.
        snapshot: u64,
    },
    /// Reports that the primary of a chunk does not answer.
    PrimarySilent {
        handle: ChunkHandle,
        /// The epoch in which the client tried to reach the primary.
        epoch: Epoch,
    },
    /// All stores.
    Stores,
    /// A page of the trash, oldest entries first.
    Trash {
        /// Begin after this entry (`TrashEntry::key`); `(0, 0)` requests the first page.
        after: (u64, FileId),
        /// Maximum number of entries.
        limit: u32,
    },
    /// The effective policy of a directory or file.
    Policy {
        path: PathBytes,
    },
    /// The state of this master and of the cluster. Any master answers.
    Status,
    /// Adds a master (a learner first, then a voter).
    AddMaster {
        id: u64,
        addr: String,
    },
    RemoveMaster {
        id: u64,
    },
    /// Makes another master the leader.
    TransferLeader {
        id: u64,
    },
    /// Under-replicated chunks: which repairs run, and which wait and why. The leader answers.
    Repairs,
    /// Servers that are being drained, and what is left on them. The leader answers.
    Drains,
    /// Servers in maintenance. The leader answers.
    Maintenance,
    /// Everything that the leader knows of a chunk.
    Explain {
        handle: ChunkHandle,
    },
    /// `cairn admin audit` has found a replica that differs from the others. The masters remove it and add a
    /// new one. The answer is the configuration.
    Condemn {
        handle: ChunkHandle,
        /// The epoch in which the difference was found.
        epoch: Epoch,
        /// The store with this replica.
        store: StoreId,
    },
    /// What would be lost if a store were declared lost. The leader answers.
    Loss {
        store: StoreId,
    },
    /// Usage and quota of a path, including everything below it.
    Usage {
        path: PathBytes,
    },
    /// A page of the snapshots, oldest first.
    Snapshots {
        /// Begin after the snapshot with this number.
        after: u64,
        /// Maximum number of entries; at most `LIST_PAGE_MAX`.
        limit: u32,
    },
    /// The extended attributes of a path.
    Xattrs {
        path: PathBytes,
    },
    /// Asks which of these files have no name (any more).
    Orphans {
        /// The files, at most `ORPHANS_MAX`.
        files: Vec<FileId>,
    },
    /// Lookup with attributes. For a file the answer includes the last chunk, if that is open or the only
    /// one.
    Lookup {
        path: PathBytes,
    },
    /// Asks which lock delegations a client shall return. The answer comes as soon as there is one, or after
    /// `LOCK_WAIT_MS`. The request also renews the client's lock lease.
    Recalls {
        holder: ClientId,
    },
    /// Asks which lock prevents a client from getting a range. The masters recall delegations that may be
    /// unused, and wait up to `LOCK_WAIT_MS` for them. Then they answer `Recalled`, and the client asks
    /// again.
    LockConflict {
        holder: ClientId,
        /// The file and the kind of lock.
        of: Lockable,
        range: LockRange,
        /// Whether to queue (first come, first served) for locks that are in use, too.
        patient: bool,
    },
    /// A page of all lock delegations.
    Locks {
        /// Pagination cursor: the last item of the previous page.
        after: Option<(Lockable, ClientId)>,
        /// Maximum number of entries; a master may return fewer.
        limit: u32,
    },
    /// Like `List`, with the answer of `Lookup` for each entry.
    ListPlus {
        /// The directory.
        path: PathBytes,
        /// Begin after this name.
        after: Vec<u8>,
        /// Maximum number of entries; at most `LIST_PAGE_MAX`.
        limit: u32,
    },
    /// Asks whether full disks will soon have space, because the data of deleted files is still being
    /// removed. The answer is `Done` if so, else a refusal with `DiskFull`.
    SpaceExpected,
    /// Requests a copy of the masters' state, one part at a time. The first request creates the copy from the
    /// state at that moment. Masters answer it with `Feature::Backups`. The leader
    /// answers.
    Backup {
        /// Id of the copy: a random number chosen by the client.
        id: u64,
        /// Number of bytes that the client already has.
        from: u64,
    },
    /// Location and version of stores, a page in order of their ids. Masters answer it with
    /// `Feature::StoreDetails`.
    StoreDetails {
        /// Begin after this store.
        after: StoreId,
        /// Maximum number of entries.
        limit: u32,
    },
    /// Asks a master for its identity, and what it knows of the group of masters. Any master answers, even if
    /// it belongs to no group yet.
    Identify,
    /// Changes the group of masters. The leader answers.
    ChangeMasters {
        change: MasterChange,
        /// Apply the change even if no majority of live masters remains, or if the master at a new address
        /// does not answer.
        force: bool,
    },
    /// How many chunks have how many live replicas. A new leader answers within a second of its election,
    /// when it has heard from the stores.
    Health,
    /// What would be lost if a store were declared lost, counting only the other stores that are live. The
    /// leader answers.
    Remaining {
        store: StoreId,
    },
    /// Total and free space for a directory.
    Space {
        path: PathBytes,
    },
    /// Files that other clients have changed. Masters of earlier versions answer `BadBody`.
    ChangedByOthers {
        client: ClientId,
        /// Report changes after this log time: `ChangedFiles::until_ns` of the last answer, or 0.
        since_ns: u64,
    },
    /// Certificates, join tokens and the rights of clients. Masters accept it with `Feature::Certificates`.
    Access(AccessRequest),
    /// The problems of the cluster, and what to do about them. A limited client gets no names of items. A new
    /// leader answers within a second of its election. Masters of earlier versions answer `BadBody`.
    HealthReport,
    /// The load of all stores within the last hour, or since the leader's election if that is later. Masters
    /// of earlier versions answer `BadBody`.
    Figures {
        /// Only reports that are older than this, in milliseconds. An answer has at most
        /// `FIGURES_SAMPLES_MAX` samples, the latest ones. For the others, ask again with the largest age in
        /// it.
        after_ms: u64,
        /// Maximum number of reports of each store, the latest ones. Two are enough for the present load.
        limit: u32,
    },
    /// The last requests that took long: at the master that answers, and at the stores that have reported to
    /// it. Any master answers. Masters of earlier versions answer `BadBody`.
    SlowRequests,
    /// Asks which delegations of directories a client shall return. The answer comes as soon as there is one,
    /// or after `LOCK_WAIT_MS`. The request also renews the client's delegations.
    DelegationRecalls {
        holder: ClientId,
    },
    /// Wraps a namespace read by a client that holds directory delegations, so that the masters do not recall
    /// the client's own delegations to serve it.
    As {
        holder: ClientId,
        /// The encoded request: one of those that `is_about_names` selects.
        request: Vec<u8>,
    },
    /// Whether the disk of the master that answers has space: `Done`, or `MasterFull`. Masters of earlier
    /// versions answer `BadBody`.
    HasSpace,
    /// A message about the cache of a mount. Masters of earlier versions answer `BadBody`.
    Cache(CacheRequest),
    /// A request from a mount that caches metadata. Any master that has granted a cache lease supports it.
    Cached(CachedRequest),
    /// A page of keys. Masters that do not know `Feature::Objects` answer `BadBody`.
    ListObjects(ListObjects),
    /// The metadata needed to read an object. Masters that do not know `Feature::Objects` answer `BadBody`.
    StatObject(StatObject),
    /// A page of the directories that have a quota, in order of their ids. Masters of earlier versions answer
    /// `BadBody`.
    Quotas {
        /// Begin after this directory; 0 requests the first page.
        after: FileId,
        /// Maximum number of entries; at most `LIST_PAGE_MAX`.
        limit: u32,
    },
    /// The version of the master that answers. Any master answers. Masters of earlier versions answer
    /// `BadBody`.
    Version,
    /// The scrub of each store that has a lease and has reported to the leading master. Masters of earlier
    /// versions answer `BadBody`.
    Scrubs,
    /// Like `ListObjects`, but the answer is `ObjectReply::PagePlus`. Masters of earlier versions answer
    /// `BadBody`.
    ListObjectsPlus(ListObjects),
    /// A page of the directories that have an entry `UPLOADS`, in order of their ids. The answer is
    /// `ObjectReply::Buckets`. Masters of earlier versions answer `BadBody`.
    BucketsWithUploads {
        /// Only directories below this directory, at any depth.
        below: BucketRef,
        /// Begin after this directory; 0 requests the first page.
        after: FileId,
    },
    /// The clock of the leading master, for `Condition::Before`. It is refused with `UnknownVersion` before
    /// `Feature::Conditions`. Masters of earlier versions answer `BadBody`.
    Time,
    /// The erasure policy of a path, and what is coded in the cluster. Masters of earlier versions answer
    /// `BadBody`.
    Erasure {
        path: Vec<u8>,
    },
    /// A page of the space usage by category for each quota, in the order of `Quotas`. Masters of earlier
    /// versions answer `BadBody`.
    Accounts {
        /// Begin after this directory; 0 requests the first page.
        after: FileId,
        /// Maximum number of directories; at most `LIST_PAGE_MAX`.
        limit: u32,
    },
    /// Whether a range of a file could be filled with data now. The answer is `Done`, or a refusal with
    /// `QuotaExceeded` or `DiskFull`. Nothing is reserved. Masters of earlier versions answer `BadBody`.
    RoomFor {
        file: FileId,
        /// The file's length as the client knows it, which can exceed the reported length.
        length: u64,
        /// The offset of the range.
        start: u64,
        /// The end of the range (exclusive).
        end: u64,
    },
    /// The cold policy of a path, and the labels of stores. Masters of earlier versions answer `BadBody`.
    Tiers {
        path: Vec<u8>,
    },
    /// A page of the events that the caller may see. Masters of earlier versions answer this and all that
    /// follow with `BadBody`.
    Events(EventQuery),
    /// The load of the cluster in each minute of the last day.
    Minutes,
    /// A client reports what it reads and writes.
    Activity(Activity),
    /// The clients that are connected to the leader, the busiest first.
    Clients,
    /// The largest entries of a directory that is not in a snapshot.
    Largest {
        /// The directory.
        path: PathBytes,
        /// Maximum number of entries; at most `LIST_PAGE_MAX`.
        limit: u32,
    },
    /// The current paths of directories. The reply omits deleted directories, and paths that exceed its size
    /// limit.
    Paths {
        /// At most `LIST_PAGE_MAX`.
        directories: Vec<FileId>,
    },
    /// Asks whether a master or chunkserver can be stopped safely, and optionally begins or ends its
    /// maintenance. The reply has one `StopVerdict`.
    Stop {
        /// The server, which only an administrator may name. `None` stands for the caller.
        who: Option<Principal>,
        /// Whether only to check, or to begin or end maintenance.
        wish: StopAction,
    },
    /// The verdicts on all masters and chunkservers that are in maintenance.
    Stops,
    /// What the client lacks of the store table. Earlier builds refuse it with `BadBody`.
    StoresSince(TableCursor),
    /// A page of the changes between two versions of a tree. This request and the next two need
    /// `Feature::Mirrors`.
    Differences {
        query: differences::DifferenceQuery,
        /// A random number that the client has chosen for the whole list.
        id: u64,
        /// The number of changes that the client has already.
        after: u64,
    },
    /// The snapshots of one directory, with its schedule and mirrors.
    SnapshotsOf {
        directory: FileId,
    },
    /// The mirrors of all directories.
    Mirrors,
    /// The lifecycle rules of a bucket. The answer is `ObjectReply::Lifecycle`.
    Lifecycle(BucketRef),
    /// A directory at or below `root` that names `file`. Refused with `NoSuchFileId` if there is none.
    Parent {
        root: FileId,
        file: FileId,
    },
    /// A page of the files that `Mutation::AdoptPolicy` would change. Earlier builds refuse it with `BadBody`.
    Survey(Box<super::space::PolicySurvey>),
    /// A page of the directories with a schedule of snapshots. Earlier builds refuse it with `BadBody`.
    Schedules {
        after: FileId,
    },
    /// Checks that the quotas allow a rollback to this snapshot, and that the stores have space for what it
    /// copies. Nothing is reserved. Earlier builds refuse it with `BadBody`.
    RoomToRollBack {
        snapshot: u64,
        copied_bytes: u64,
    },
    /// Reports that the primary of a chunk answers no probes, and asks for another one. The answer is the
    /// chunk's configuration. Earlier builds refuse it with `BadBody`.
    PrimaryUnreachable {
        handle: ChunkHandle,
        /// The epoch in which the client tried to reach the primary.
        epoch: Epoch,
        /// A replica that has just answered the client.
        to: StoreId,
    },
    /// The host of the master that is asked, and its contact with a majority. Every master answers. Earlier
    /// builds refuse it with `BadBody`.
    Vitals,
    /// Like `Lifecycle`, with the answer `ObjectReply::LifecycleWithForm`. Earlier builds refuse it with
    /// `BadBody`.
    LifecycleWithForm(BucketRef),
    /// The stores with a drain of their own. Earlier builds answer `BadBody`.
    StoreDrains,
    /// Used space, repairs and the busiest clients in each minute of the last day. Earlier builds refuse it
    /// with `BadBody`.
    Trends,
    /// The reports of one chunkserver's stores within the last hour. The answer is `Figures`. Earlier builds
    /// refuse it with `BadBody`.
    FiguresOf {
        server: crate::ServerId,
    },
    /// Earlier builds refuse it with `BadBody`.
    Caps(caps::CapRequest),
    /// The present id and the claims of a client that has had this id as a holder of locks. Earlier builds
    /// refuse it with `BadBody`.
    Claims {
        holder: ClientId,
    },
    /// Like `Locks`, for the claims that silent clients can have back. Earlier builds refuse it with `BadBody`.
    LapsedLocks {
        after: Option<(Lockable, ClientId)>,
        limit: u32,
    },
    /// The last backup, and the schedule. Earlier builds refuse it with `BadBody`.
    BackupStatus,
    /// Like `HealthReport`, with the failures that cause the problems. Earlier builds refuse it with `BadBody`.
    Incidents,
    /// What holds without these parts, or else without each disk, host and rack. Earlier builds refuse it with
    /// `BadBody`.
    WhatIf(Option<super::health::outlook::Absence>),
}

impl MasterRequest {
    /// Whether this is a namespace read, whose result may depend on changes that a delegation holder has not
    /// flushed yet.
    pub fn is_about_names(&self) -> bool {
        matches!(
            self,
            MasterRequest::Stat { .. }
                | MasterRequest::Lookup { .. }
                | MasterRequest::List { .. }
                | MasterRequest::ListPlus { .. }
                | MasterRequest::Xattrs { .. }
        )
    }
}

pub const BACKUP_RULES: u16 = crate::Feature::Backups.version();

pub const HEALTH_RULES: u16 = crate::Feature::Health.version();

/// Maximum number of files in an answer to `ChangedByOthers`.
pub const CHANGED_FILES_MAX: usize = 4096;

/// Responses of masters to clients.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum MasterReply {
    /// The request was carried out.
    Done,
    Attr(Attr),
    /// Attributes of a file or of whatever the path leads to, with a chunk if one was requested.
    AttrAndChunk {
        attr: Attr,
        /// The file's last chunk.
        chunk: Option<ChunkInfo>,
    },
    Chunk(ChunkInfo),
    /// A page of a directory.
    Entries {
        entries: Vec<Entry>,
        /// Whether another page follows.
        more: bool,
    },
    /// A page of chunks.
    Layout {
        chunks: Vec<ChunkInfo>,
        /// Total number of chunks of the file.
        count: u32,
    },
    Config(ChunkConfig),
    /// All stores, and the version of the table.
    Stores {
        /// Changes when the table does.
        version: u64,
        stores: Vec<StoreInfo>,
    },
    /// A page of the trash.
    Trash(Vec<TrashEntry>),
    /// The effective policy, with all fields set.
    Policy(Policy),
    /// State of the master that answers.
    Status(Status),
    /// Under-replicated chunks.
    Repairs {
        /// The chunks with the fewest live replicas first, at most `REPAIR_ITEMS_MAX`.
        items: Vec<RepairItem>,
        /// Total number, as far as the leader has searched.
        count: u64,
    },
    Refused {
        code: Code,
        /// The object: a path, a chunk or a store.
        about: String,
        /// Address of the leader, if another master leads.
        leader: Option<String>,
    },
    Drains(Vec<DrainItem>),
    /// Servers in maintenance.
    Maintained(Vec<MaintenanceItem>),
    Explained(ChunkReport),
    Lost(Loss),
    Usage(Usage),
    /// A page of snapshots, or the new one.
    Snapshots(Vec<SnapshotInfo>),
    /// Extended attributes: names and values.
    Xattrs(Vec<(Vec<u8>, Vec<u8>)>),
    /// The requested files that have no name.
    Orphans(Vec<FileId>),
    /// All lock delegations of a client in a file.
    Claimed {
        ranges: LockRanges,
        /// Whether the delegation covers the whole file, because no other client has locks in it.
        wide: bool,
    },
    /// Files in which the client shall return lock delegations.
    Recalls(Vec<Lockable>),
    /// The lock that prevents a client from getting a range.
    LockConflict(Option<LockRange>),
    Locks {
        items: Vec<LockItem>,
        /// Whether another page follows.
        more: bool,
    },
    /// Answer to `BeginClone`.
    Clone {
        /// The chunk to fork.
        of: ChunkConfig,
        /// The new chunk that the fork creates.
        to: ChunkConfig,
    },
    /// A page of a directory, in answer to `ListPlus`.
    EntriesPlus {
        entries: Vec<EntryPlus>,
        /// Whether another page follows.
        more: bool,
    },
    /// The next part of a copy of the masters' state; empty after the last one.
    Backup(Vec<u8>),
    /// Location and version of stores, as far as these have reported them.
    StoreDetails(Vec<(StoreId, StoreDetails)>),
    Identity(MasterIdentity),
    Health(Health),
    Remaining(Remaining),
    Space(Space),
    ChangedByOthers(ChangedFiles),
    Access(AccessReply),
    /// Answer to a client that is limited to a directory, if the answer names chunks.
    Limited {
        /// The answer: an encoded `MasterReply` other than `Limited`. It is not a `Box`, because a message
        /// that is nested many times would exhaust the decoder's stack.
        reply: Vec<u8>,
        /// A capability for each replica of these chunks.
        capabilities: Vec<(ChunkHandle, StoreId, Capability)>,
    },
    HealthReport(HealthReport),
    /// The load of the stores.
    Figures(Vec<StoreHistory>),
    SlowRequests(Vec<SlowRequest>),
    Delegation(DelegationReply),
    Cache(CacheReply),
    /// Answer to `Cached`, unless this master does not lead.
    Cached(CachedReply),
    Object(ObjectReply),
    /// A page of quotas; empty after the last one.
    Quotas(Vec<QuotaItem>),
    /// The version of a master's build, as `cairn --version` prints it.
    Version(String),
    Scrubs(Vec<StoreScrub>),
    /// The time by the clock of the leading master, in nanoseconds since 1970.
    Time(i64),
    /// The state of erasure coding.
    Erasure(super::erasure::ErasureReport),
    /// A page of the space usage by category.
    Accounts(super::space::AccountsPage),
    Tiers(super::space::TierReport),
    /// The files of a `Mutation::AdoptPolicy` that have chunks left to process.
    Unfinished(Vec<FileId>),
    Events(EventPage),
    /// The minutes of which the load is known, each with its age in minutes.
    Minutes(Vec<(u32, MinuteLoad)>),
    /// At most `LISTED_CLIENTS_MAX` clients.
    Clients(Vec<ClientLoad>),
    /// Entries of a directory, the largest first.
    Largest(Vec<super::space::SizedEntry>),
    Paths(Vec<(FileId, PathBytes)>),
    /// Whether each server can be stopped safely.
    Stops(Vec<StopVerdict>),
    /// `None` if the client's store table is current.
    StoresSince(Option<TableUpdate>),
    Differences(differences::DifferencePage),
    SnapshotsOf(Box<snapshots::DirectorySnapshots>),
    Mirrors(Vec<snapshots::MirrorStatus>),
    Parent(FileId),
    Survey(super::space::SurveyPage),
    Schedules(Vec<snapshots::DirectorySchedule>),
    Vitals(MasterVitals),
    StoreDrains(Vec<StoreDrainItem>),
    /// The recorded minutes, each with its age in minutes, the oldest first.
    Trends(Vec<(u32, super::figures::trends::MinuteTrend)>),
    Caps(caps::CapReply),
    Claims {
        holder: ClientId,
        files: Vec<Lockable>,
    },
    BackupStatus(backups::BackupStatus),
    Incidents(super::health::IncidentReport),
    /// Sorted by kind, and then with the worst loss first.
    WhatIf(Vec<super::health::outlook::Impact>),
}

impl MasterReply {
    pub fn refused(code: Code, about: impl std::fmt::Display) -> MasterReply {
        let refusal = crate::Refusal::new(code, about);
        MasterReply::Refused { code, about: refusal.about, leader: None }
    }
}

impl Message for MasterRequest {
    const KIND: Kind = Kind::MasterRequest;
    super::compile_codec_here!();

    /// Unknown trailing fields must not be ignored in mutations, access requests or caps: the master would
    /// log an incomplete change, or grant rights without their restriction.
    fn can_gain_fields(&self) -> bool {
        !matches!(self, MasterRequest::Mutate { .. } | MasterRequest::Access(_) | MasterRequest::Caps(_))
    }
}
impl Message for MasterReply {
    const KIND: Kind = Kind::MasterReply;
    super::compile_codec_here!();
}
impl FromMaster for MasterReply {
    fn not_leader(&self) -> Option<(Refusal, Option<&str>)> {
        match self {
            MasterReply::Refused { code, about, leader } if code.is_of_no_leader() => {
                Some((Refusal { code: *code, about: about.clone() }, leader.as_deref()))
            }
            _ => None,
        }
    }
}
