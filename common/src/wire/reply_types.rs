//! Types that occur in the masters' responses.

use super::ChunkConfig;
use super::mutations::OVERWRITING;
use super::path::PathBytes;
use crate::{ChunkHandle, ClientId, Feature, FileId, LockRanges, Lockable, Rules, ServerId, StoreId};
use bincode::{Decode, Encode};

/// The type of an inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum FileKind {
    /// A regular file.
    File,
    /// A directory.
    Directory,
    /// A symbolic link.
    Symlink,
    /// A named pipe.
    Fifo,
    /// A socket.
    Socket,
    /// A character device.
    CharacterDevice,
    /// A block device.
    BlockDevice,
}

/// Attributes of an inode.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Attr {
    /// The inode.
    pub file: FileId,
    /// The type of the inode.
    pub kind: FileKind,
    /// Permission bits.
    pub mode: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Modification time, nanoseconds since 1970.
    pub mtime_ns: i64,
    /// Length in bytes. If the last chunk is open, this includes only what was last reported of it.
    pub length: u64,
    /// Number of chunks of a file, or of entries of a directory.
    pub count: u64,
    /// The open last chunk, if any. Only its primary knows the exact length.
    pub open: Option<ChunkHandle>,
    /// Target of a symlink.
    pub target: Vec<u8>,
    /// Size in bytes at which a chunk of this file is full. Near the limit of a quota it applies to the last
    /// chunk only, and need not be a multiple of `CHUNK_BYTES_UNIT`.
    pub chunk_bytes: u64,
    /// Access time if it was ever set, else the modification time; nanoseconds since 1970.
    pub atime_ns: i64,
    /// Time of the last change of data or attributes, in nanoseconds since 1970.
    pub ctime_ns: i64,
    /// Number of names. For a directory: 2, and 1 more for each directory in it.
    pub links: u32,
    /// Device number of a device file. For a file or directory: a bit for each of `ACL_XATTRS` that it has,
    /// `OVERWRITING` and `DESCRIBED`. On the wire, a file can have more: see `Attr::shift_if_overwritten`.
    pub device: u32,
}

impl Attr {
    /// Shifts the modification time of a file that is being overwritten, by 1 to 2 ms and differently for
    /// each `number`. Mounts of builds 7d5ff7c and fc406fe do not know `OVERWRITING`, and keep their pages
    /// while that time stays the same.
    pub fn shift_if_overwritten(&mut self, number: impl FnOnce() -> u32) {
        if self.kind == FileKind::File && self.device & OVERWRITING != 0 {
            let shift_ns = MTIME_SHIFT_NS_MIN + number() % MTIME_SHIFT_NS_MIN;
            self.mtime_ns = self.mtime_ns.wrapping_add(shift_ns.into());
            self.device |= shift_ns << MTIME_SHIFT_BIT;
        }
    }

    /// Undoes `shift_if_overwritten`. Other attributes stay as they are.
    pub fn unshift(&mut self) {
        if self.kind == FileKind::File {
            self.mtime_ns = self.mtime_ns.wrapping_sub((self.device >> MTIME_SHIFT_BIT).into());
            self.device &= (1 << MTIME_SHIFT_BIT) - 1;
        }
    }
}

/// The minimum shift of a modification time, and also the number of distinct shifts. The masters advance the
/// real time in steps of 1 ns, so it could catch up with a smaller shift.
const MTIME_SHIFT_NS_MIN: u32 = 1 << 20;
/// From this bit on, `Attr::device` of a file contains the shift of its modification time, in nanoseconds.
const MTIME_SHIFT_BIT: u32 = 11;

/// One entry of a listing.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Entry {
    /// The name.
    pub name: Vec<u8>,
    /// The attributes of the inode.
    pub attr: Attr,
}

/// An entry of a directory with the result of its lookup.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct EntryPlus {
    pub name: Vec<u8>,
    pub attr: Attr,
    /// For a file: its last chunk, if that is open or the only one.
    pub chunk: Option<ChunkInfo>,
    /// Whether the inode has extended attributes.
    pub has_xattrs: bool,
}

/// One chunk of a file.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ChunkInfo {
    /// Index of the chunk in the file.
    pub index: u32,
    /// Length in bytes: exact if the chunk is sealed, else as last reported.
    pub length: u64,
    /// For a hole, the configuration has no replicas.
    pub config: ChunkConfig,
    /// Offset of the chunk in the file, in bytes.
    pub start: u64,
}

/// An entry of the trash.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct TrashEntry {
    /// The file.
    pub file: FileId,
    /// The file's path before its deletion.
    pub path: PathBytes,
    /// Time of deletion, in nanoseconds since 1970.
    pub deleted_ns: i64,
    /// Time of deletion by the clock of the masters' log, which never goes back; in nanoseconds.
    pub log_ns: u64,
}

impl TrashEntry {
    /// The entry's sort key in the trash.
    pub fn key(&self) -> (u64, FileId) {
        (self.log_ns, self.file)
    }
}

/// State of the cluster as one master knows it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Status {
    /// The master that answers.
    pub id: u64,
    /// The leading master, if it is known.
    pub leader: Option<u64>,
    /// The Raft term.
    pub term: u64,
    /// Index of the last entry that was applied.
    pub applied: u64,
    /// Index of the last entry in the log.
    pub last_log: u64,
    /// Index of the last Raft snapshot.
    pub snapshot: u64,
    /// All masters: id, address, and whether it votes.
    pub masters: Vec<(u64, String, bool)>,
    /// Number of files, directories and symlinks.
    pub files: u64,
    /// Number of chunks.
    pub chunks: u64,
    /// Number of chunks with fewer live replicas than configured, according to the log.
    pub degraded: u64,
    /// Number of stores that are not declared lost, and how many of them are up.
    pub stores: (u64, u64),
    /// Digest at a fixed log index, for comparison with other masters: (index, digest).
    pub digest: (u64, u64),
    /// The state machine version in use, and the latest that this master supports.
    pub rules: (u16, u16),
}

impl Status {
    /// Whether the state machine version in effect has a feature. Then all masters know it.
    pub fn has(&self, feature: Feature) -> bool {
        Rules(self.rules.0).has(feature)
    }

    /// Whether the build of this master knows a feature.
    pub fn knows(&self, feature: Feature) -> bool {
        Rules(self.rules.1).has(feature)
    }
}

/// How many chunks have how many live replicas, as the leader knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Health {
    /// Numbers of chunks, those with the fewest live replicas first.
    pub replicas: Vec<ReplicaCount>,
    /// Number of chunks whose stores are all declared lost. Their data is lost.
    pub lost: u64,
    /// Stores that are not live, without those that are declared lost.
    pub down: Vec<StoreId>,
    /// Number of chunks with too many replicas or strips in one rack, although another rack has space for
    /// one.
    pub crowded: u64,
}

/// Number of chunks with the same configured and the same live number of replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ReplicaCount {
    /// Configured number of replicas.
    pub want: u8,
    /// Number of replicas on live stores.
    pub live: u8,
    /// Number of chunks.
    pub chunks: u64,
}

impl Health {
    /// Number of chunks with fewer live replicas than configured.
    pub fn lacking(&self) -> u64 {
        self.replicas.iter().filter(|c| c.live < c.want).map(|c| c.chunks).sum()
    }
}

/// The lock delegations of one client in a file.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct LockItem {
    /// The file and the kind of lock.
    pub of: Lockable,
    /// Path of the file; `None` if it has no name (any more).
    pub path: Option<PathBytes>,
    /// The client.
    pub holder: ClientId,
    /// The client's description of itself.
    pub name: String,
    /// The ranges.
    pub ranges: LockRanges,
    /// Whether the whole file was delegated only because no other client wanted locks in it. Such a
    /// delegation may be unused.
    pub wide: bool,
}

/// A server that is being drained.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct DrainItem {
    /// The server.
    pub server: ServerId,
    /// Number of chunks with a replica on this server.
    pub chunks: u64,
    /// Number of outdated copies whose deletion the server has not confirmed.
    pub copies: u64,
}

/// A single store that is being drained.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct StoreDrainItem {
    /// The store.
    pub store: StoreId,
    /// Number of chunks that have a replica or strip on this store, or are getting one.
    pub chunks: u64,
    /// Number of outdated copies whose deletion the store has not confirmed.
    pub copies: u64,
}

/// An under-replicated chunk.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RepairItem {
    /// The chunk.
    pub handle: ChunkHandle,
    /// Number of live replicas.
    pub live: u8,
    /// Configured number of replicas.
    pub want: u8,
    /// The joining replica, if any.
    pub target: Option<StoreId>,
    /// How long the leader has known that the chunk is under-replicated, in milliseconds.
    pub ms: u64,
    /// Why the repair is blocked; empty if it is not.
    pub why: String,
}

/// A server in maintenance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct MaintenanceItem {
    /// The server.
    pub server: ServerId,
    /// Remaining time in milliseconds. 0 if it is over, and the server counts like any other again.
    pub left_ms: u64,
    /// Number of chunks with a replica on this server.
    pub chunks: u64,
    /// Number of chunks that would be unwritable or unreadable without this server.
    pub at_risk: u64,
}

/// Everything that the leader knows of a chunk.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ChunkReport {
    /// The chunk's current configuration. `wait_ms` is the time for which removed replicas may still serve
    /// reads.
    pub config: ChunkConfig,
    /// Configured number of replicas.
    pub want: u8,
    /// Length in bytes, as far as the masters know.
    pub length: u64,
    /// The file to which the chunk belongs, or belonged.
    pub file: FileId,
    /// Path of that file; `None` if it has no name (any more).
    pub path: Option<PathBytes>,
    /// If only snapshots need the chunk: the number of the latest such snapshot.
    pub kept: Option<u64>,
    /// If the chunk is a fork: the original chunk, and the last snapshot for which it was made.
    pub fork_of: Option<(ChunkHandle, u64)>,
    /// The chunk's forks, and the last snapshot for which each was made.
    pub forks: Vec<(ChunkHandle, u64)>,
    /// Replicas that will be removed, because their server is being drained or the chunk is being moved.
    pub leaving: Vec<StoreId>,
    /// The joining replica, if any.
    pub target: Option<StoreId>,
    /// Stores with an outdated copy.
    pub old: Vec<StoreId>,
    /// Removed replicas that have not confirmed the removal yet.
    pub unconfirmed: Vec<StoreId>,
    /// How long the leader has known that the chunk is under-replicated, in milliseconds, and what its repair
    /// waits for.
    pub lacking: Option<(u64, String)>,
}

/// Limits for a directory, including everything below it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Quota {
    /// Maximum number of files, directories and symlinks.
    pub entries: Option<u64>,
    /// Maximum number of bytes in files, including holes, extended attributes, open deleted files and
    /// unfinished puts. A file can exceed it by what still fits into its last chunk, which is small near the
    /// limit.
    pub bytes: Option<u64>,
}

/// Usage and quota of a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Usage {
    /// Number of files, directories and symlinks below a directory; 1 for anything else.
    pub entries: u64,
    /// Number of bytes in files, including holes.
    pub bytes: u64,
    /// The limits of this directory itself.
    pub quota: Quota,
}

/// A directory that has a quota.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct QuotaItem {
    /// The directory.
    pub directory: FileId,
    /// The directory's current path.
    pub path: PathBytes,
    /// The directory's usage and limits.
    pub usage: Usage,
}

/// What would be lost if a store were declared lost.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Loss {
    /// Whether the store is in service. Then it cannot be declared lost.
    pub up: bool,
    /// Number of chunks with a replica on this store.
    pub chunks: u64,
    /// Number of the store's chunks that have only one other replica.
    pub single: u64,
    /// Number of the store's chunks that have no other replica. Their data would be lost.
    pub lost: u64,
    /// Some of the lost chunks, at most `LOSS_ITEMS_MAX`.
    pub items: Vec<LossItem>,
}

/// What would be lost if a store were declared lost, counting only stores that are live now.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Remaining {
    /// As for `MasterRequest::Loss`, but `single` counts chunks with one other live replica.
    pub loss: Loss,
    /// Number of chunks without another live replica, some of whose stores may still return.
    pub unreadable: u64,
    /// The stores that are down and have other replicas of the affected chunks.
    pub down: Vec<StoreId>,
}

/// Space for the files of a directory, with their replicas and within its quotas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Space {
    /// Total size in bytes.
    pub total: u64,
    /// Free space in bytes.
    pub free: u64,
}

/// Maximum number of lost chunks in one answer.
pub const LOSS_ITEMS_MAX: usize = 100;

/// A chunk that is lost.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct LossItem {
    pub handle: ChunkHandle,
    /// Path of its file; `None` if that has no name (any more).
    pub path: Option<PathBytes>,
    /// Length in bytes, as far as the masters know.
    pub length: u64,
}

/// The name in a directory under which its snapshots are visible. Listings omit it.
pub const SNAPSHOT_DIR: &[u8] = b".snapshot";

/// A snapshot of a directory's tree.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct SnapshotInfo {
    /// Number of the snapshot; later ones have higher numbers.
    pub number: u64,
    /// Present path of the directory.
    pub path: PathBytes,
    /// Name of the snapshot.
    pub name: Vec<u8>,
    /// Time at which the snapshot was taken, in nanoseconds since 1970.
    pub taken_ns: i64,
    /// Number of chunks that only snapshots need, and for which this is the latest such snapshot.
    pub chunks: u64,
    /// Size of these chunks in bytes.
    pub bytes: u64,
}

/// Files and directories that other clients have changed.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ChangedFiles {
    /// Log time up to which changes are included.
    pub until_ns: u64,
    /// Each file, and whether one of its names was created or removed. `None` if the masters do not know, or
    /// if there are too many: then any file may have changed.
    pub files: Option<Vec<(FileId, bool)>>,
}

/// Maximum number of chunks in one answer about repairs.
pub const REPAIR_ITEMS_MAX: usize = 1000;
