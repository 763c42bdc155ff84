//! Changes of metadata that clients request from the masters.

use super::client_master::backups::BackupChange;
use super::client_master::differences::InodeAttributes;
use super::client_master::snapshots::SnapshotChange;
use super::conditions::Conditional;
use super::delegation::DelegationRequest;
use super::objects::lifecycle::{LifecycleForm, SetLifecycle};
use super::objects::{DeleteObjects, PutObject};
use super::path::PathBytes;
use super::reply_types::{FileKind, Quota};
use crate::limits::{NAME_BYTES_MAX, REPLICATION_MAX};
use crate::{ChunkHandle, ClientId, FileId, LockRange, LockRanges, Lockable, ServerId, StoreId};
use bincode::{Decode, Encode};

/// A change of metadata.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Mutation {
    Mkdir {
        path: PathBytes,
        /// Also create missing parents, and accept an existing directory.
        parents: bool,
        mode: u32,
        owner: Owner,
    },
    /// Creates or opens a file.
    Create {
        path: PathBytes,
        /// Permission bits of a new file.
        mode: u32,
        /// Owner of a new file.
        owner: Owner,
        /// Refuse if the file exists.
        exclusive: bool,
        /// Create missing parent directories.
        parents: bool,
        /// Also add the first chunk, if the file has none.
        chunk: bool,
        /// Rack or host of the client. The masters prefer a primary there.
        near: String,
    },
    /// Creates a file without a name. `Publish` gives it one when its data is written.
    CreateUnnamed {
        /// The directory whose policy applies.
        like: PathBytes,
        /// Also add the first chunk.
        chunk: bool,
        /// Rack or host of the client.
        near: String,
    },
    /// Gives an unnamed file its name, and replaces a file with the same name.
    Publish {
        file: FileId,
        path: PathBytes,
        /// Length of the file. The last chunk is sealed accordingly.
        length: u64,
        /// Permission bits, and `KEEP_ATTRIBUTES` if the client wants that.
        mode: u32,
        owner: Owner,
        /// Modification time, nanoseconds since 1970.
        mtime_ns: i64,
        /// Create missing parent directories.
        parents: bool,
    },
    /// Adds a chunk at the end of a file. If the file already has a chunk at `index`, the answer contains
    /// that one.
    AddChunk {
        file: FileId,
        /// Index of the new chunk.
        index: u32,
        /// Final length of the previous chunk, as the writer knows it.
        declare: Option<u64>,
        /// Rack or host of the client.
        near: String,
    },
    /// Adds a range of zeros at the end of a file.
    AddHole {
        file: FileId,
        /// Index of the hole.
        index: u32,
        /// Length in bytes.
        length: u64,
    },
    /// Reports the length of a file's open last chunk.
    ReportLength {
        handle: ChunkHandle,
        /// Length in bytes.
        length: u64,
    },
    SetAttr {
        path: PathBytes,
        mode: Option<u32>,
        /// Time of the last access.
        atime: SetTime,
        /// Time of the last modification.
        mtime: SetTime,
        uid: Option<u32>,
        gid: Option<u32>,
    },
    /// Renames a file or directory, atomically.
    Rename {
        from: PathBytes,
        to: PathBytes,
        /// Whether a file (or an empty directory) at `to` is replaced.
        replace: bool,
    },
    /// Moves a file or directory into the trash.
    Unlink {
        path: PathBytes,
        /// Whether a directory that is not empty is removed with its content.
        recursive: bool,
        /// The type of inode that may be removed. The request fails if the path leads to another one.
        only: ExpectedKind,
    },
    /// Restores the newest entry of the trash that had this path.
    Undelete {
        /// The path before it was deleted.
        path: PathBytes,
        /// The path under which it is restored.
        to: PathBytes,
    },
    /// Shortens a file, or extends it with zeros. Its last chunk must be sealed. The answer contains the
    /// file's attributes.
    Truncate {
        file: FileId,
        /// New length in bytes.
        length: u64,
    },
    Symlink {
        path: PathBytes,
        /// The path that the symlink contains.
        target: Vec<u8>,
        /// Create missing parent directories, and replace a file with this path.
        parents: bool,
        owner: Owner,
    },
    /// Sets the policy of a directory.
    SetPolicy {
        /// The directory.
        path: PathBytes,
        policy: Policy,
    },
    /// Deletes entries of the trash for good.
    EmptyTrash {
        /// Only entries that were deleted before this log time, in nanoseconds.
        before_ns: u64,
    },
    /// Ends the client, which will send no further requests.
    EndClient,
    /// Starts or ends the drain of a server: all its replicas move to others, and it gets no new ones.
    Drain {
        server: ServerId,
        /// `true` starts the drain, `false` ends it.
        on: bool,
    },
    /// Starts or ends maintenance of a server: its chunks do not get other replicas until it ends.
    Maintain {
        server: ServerId,
        /// Length in milliseconds; 0 ends the maintenance.
        ms: u64,
    },
    /// Sets the quota of a directory, including everything below it. An empty quota removes the limits.
    SetQuota {
        /// The directory.
        path: PathBytes,
        quota: Quota,
    },
    /// Declares a store lost, which must be out of service. Its chunks go on without it, and it is never
    /// accepted again.
    DeclareLost { store: StoreId },
    /// Takes a snapshot of a directory's tree.
    Snapshot {
        /// The directory.
        path: PathBytes,
        /// The snapshot's name. Its files are visible below `path/.snapshot/name`.
        name: Vec<u8>,
    },
    DeleteSnapshot {
        /// The directory.
        path: PathBytes,
        name: Vec<u8>,
    },
    /// Gives a file, symlink or special file another name.
    Link {
        /// An existing path of the file.
        from: PathBytes,
        to: PathBytes,
    },
    /// Exchanges two paths atomically.
    Exchange { a: PathBytes, b: PathBytes },
    /// Creates a named pipe, socket or device.
    MakeSpecial {
        path: PathBytes,
        kind: FileKind,
        /// Device number, as the kernel encodes it.
        device: u32,
        mode: u32,
        owner: Owner,
    },
    /// Sets or removes an extended attribute.
    SetXattr {
        path: PathBytes,
        name: Vec<u8>,
        /// `None` removes the attribute.
        value: Option<Vec<u8>>,
        /// `Some(true)`: refuse if the attribute does not exist; `Some(false)`: refuse if it does.
        there: Option<bool>,
    },
    /// Replaces the part of a hole around an offset with a chunk, so that it can be written to.
    FillHole {
        file: FileId,
        /// An offset in the hole. If there is a chunk by now, the answer contains that one.
        offset: u64,
        /// Rack or host of the client.
        near: String,
    },
    /// Reports lengths and times of files that were written to.
    ReportWrites {
        /// The files, at most `REPORT_FILES_MAX`. Deleted ones are ignored.
        files: Vec<WriteReport>,
    },
    /// Extends the life of files that are open, but have no name any more.
    KeepOrphans {
        /// The files, at most `ORPHANS_MAX`. Those with a name and those that are deleted are ignored.
        files: Vec<FileId>,
    },
    /// Registers a client for lock delegations, under an id that was never used before. The registration
    /// lasts until the masters have not received `Recalls` for `LOCK_LEASE_MS`.
    BeginLocks {
        /// The client's id for locks.
        holder: ClientId,
        /// Description for administrators; at most 255 bytes.
        name: String,
    },
    /// Requests the delegation of a range. It is refused with `Locked` if another client uses a conflicting
    /// lock, and with `Recalled` if that client may be able to return it.
    Claim {
        holder: ClientId,
        /// The file and the kind of lock.
        of: Lockable,
        range: LockRange,
        /// Whether the request queues behind earlier waiters (`MasterRequest::LockConflict`).
        patient: bool,
    },
    /// Returns a part of the client's lock delegations in a file.
    Unclaim {
        holder: ClientId,
        /// The file and the kind of lock.
        of: Lockable,
        /// The ranges that the client keeps: at most `CLAIM_RANGES_MAX`, and only ranges that it has.
        keep: LockRanges,
        /// Whether the delegation was recalled for another client. If so, each client gets only the range
        /// that it requests for a while.
        recalled: bool,
    },
    /// Returns all lock delegations of a client, and ends its registration.
    EndLocks { holder: ClientId },
    /// Begins a clone: the next chunk of a file shall be a fork of another chunk. The masters choose its
    /// handle and answer with `Clone`. Then the client asks the replicas to make the fork
    /// (`ClientChunk::Fork`), and `EndClone` adds it to the file.
    BeginClone {
        /// The chunk to fork.
        of: ChunkHandle,
        /// If it is not 0: fork the chunk as it was when this snapshot was taken.
        snapshot: u64,
        file: FileId,
        /// Length of the file, which is where the new chunk begins. The last chunk must be sealed.
        at: u64,
    },
    /// Ends a clone: adds the fork to the file, or aborts the clone.
    EndClone {
        /// The new chunk that the fork creates.
        to: ChunkHandle,
        /// Length of the fork in bytes, as its primary reported it; `None` aborts the clone.
        length: Option<u64>,
    },
    /// Removes all data of a file, sealed or not. The answer is `AttrAndChunk`. Refused with
    /// `WrongChunkIndex` if:
    /// - the last chunk is not `only`;
    /// - the last chunk is open and a snapshot needs it;
    /// - the file has several chunks, and ends with a hole or the state machine version is below 11.
    Empty {
        file: FileId,
        /// The file's last chunk, as the client knows it.
        only: Option<ChunkHandle>,
        /// Also add a new chunk, because the client will write to the file.
        chunk: bool,
        /// Rack or host of the client.
        near: String,
    },
    /// Changes names on behalf of an unprivileged user. In a directory with the sticky bit it is refused with
    /// `NotYours` if it would remove a name of another user's file, unless the user owns the directory.
    ByUser { user: u32, change: NameChange },
    /// Turns chunks of a file into holes. Chunks that do not belong to the file any more, and open ones, are
    /// skipped. Masters accept it with `Feature::Punch` (`Status::rules`).
    Punch {
        file: FileId,
        /// The chunks, at most `PUNCH_CHUNKS_MAX`.
        chunks: Vec<ChunkHandle>,
    },
    /// Removes a store that will never return from the list of stores. It is refused while the store has a
    /// lease, or if a chunk names it. Masters accept it with `Feature::StoreDetails`.
    Forget { store: StoreId },
    /// Like `Rename` with `replace`, but the replaced file goes into the trash. Masters accept it with
    /// `Feature::Replace`.
    Replace { from: PathBytes, to: PathBytes },
    /// Delegations of directories, and changes by their holder. Masters accept it with
    /// `Feature::Delegations`.
    Delegation(DelegationRequest),
    /// Makes a file at least this long, with zeros at its end. Unlike `Truncate`, it never removes what
    /// others have appended. If the file is too short, its last chunk must be sealed. The answer contains the
    /// file's last part. Masters accept it with `Feature::Extend`.
    Extend {
        file: FileId,
        /// The minimum length of the file afterwards, in bytes.
        length: u64,
    },
    /// Announces repeated overwrites of a file, each of which other clients must see at once. For
    /// `OVERWRITING_MS` after this, the file's attributes have `OVERWRITING`, so the client need not report
    /// each write. Deleted files are ignored. Masters accept it with `Feature::Overwriting`.
    Overwriting {
        file: FileId,
        /// Time of the last write, as in `WriteReport`.
        mtime_ns: Option<i64>,
    },
    /// Creates or replaces an object. Masters accept it with `Feature::Objects`.
    PutObject(Box<PutObject>),
    /// Deletes objects. Masters accept it with `Feature::Objects`.
    DeleteObjects(DeleteObjects),
    /// A client is about to write to a file whose attributes have `DESCRIBED`. The file loses its content tag
    /// and its attributes as an object, and gets the times of a write. Deleted files are ignored. Masters
    /// accept it with `Feature::BeginWrite`.
    BeginWrite {
        file: FileId,
        /// Time of the write, in nanoseconds since 1970.
        mtime_ns: i64,
    },
    /// Another change, which is refused unless a condition holds. Masters accept it with
    /// `Feature::Conditions`.
    Conditional(Conditional),
    /// Accepts the present size of the cluster, so that its health has no warning about it. Masters accept it
    /// with `Feature::AcceptSize`.
    AcceptSize {
        /// The number of masters that vote. `None` enables the warning again.
        voters: Option<u32>,
    },
    /// Sets whether the files below a directory are coded. Masters accept it with `Feature::Erasure`.
    SetErasure {
        /// The directory.
        path: Vec<u8>,
        /// With `None`, the directory inherits its parent's policy.
        policy: Option<super::erasure::ErasurePolicy>,
    },
    /// Makes the stores refuse the writes of a worker that has crashed. The answer comes when all stores with
    /// a lease enforce the fence. Masters accept it with `Feature::Fences`.
    Fence {
        /// The highest client id to fence; see `common::fence`.
        last: ClientId,
    },
    /// Fences a holder of locks. The answer comes when its locks are released. Masters accept it with
    /// `Feature::Fences`.
    Evict { holder: ClientId },
    /// Like `CreateUnnamed`, for a writer that renews the file with `KeepOrphans` until it has a name.
    /// Masters accept it with `Feature::Ledger`.
    BeginPut {
        /// The path that the file is to get.
        path: PathBytes,
        /// The file's minimum final length, or 0. It is charged to the quotas at once, and the request fails
        /// if it does not fit.
        length: u64,
        /// Also add the first chunk.
        chunk: bool,
        /// Rack or host of the client.
        near: String,
    },
    /// Sets where the files below a directory go when they are cold. Masters accept it with `Feature::Tiers`.
    SetColdPolicy {
        /// The directory.
        path: PathBytes,
        /// With `None`, the directory inherits its parent's policy.
        policy: Option<super::space::ColdPolicy>,
    },
    /// Gives files the replication and the label that their directories have now. Masters accept it with
    /// `Feature::Tiers`.
    AdoptPolicy {
        /// The files, at most `ADOPTING_FILES_MAX`. Those without a name are left out.
        files: Vec<FileId>,
        /// Index of the first chunk to update in each file. One request updates up to `ADOPTED_CHUNKS_MAX`
        /// chunks per file.
        first: u32,
    },
    /// Starts or ends the maintenance of a master, during which the others do not count on it. Masters accept
    /// it with `Feature::MasterMaintenance`.
    MaintainMaster {
        id: u64,
        /// Length in milliseconds; 0 ends the maintenance.
        ms: u64,
    },
    /// Changes the holds, the schedule or the mirrors of a directory. Masters accept it with
    /// `Feature::Mirrors`.
    ManageSnapshots { path: PathBytes, change: Box<SnapshotChange> },
    /// Sets all attributes of an inode exactly as they are given. It is refused with `Busy` while the file has
    /// `OVERWRITING`, and with `WrongChunkIndex` if a file with an open chunk would get a tag. Masters accept
    /// it with `Feature::Mirrors`.
    RestoreAttributes {
        path: PathBytes,
        attributes: Box<InodeAttributes>,
        /// Whether the inode keeps its other extended attributes, because one request cannot carry all.
        adds_xattrs: bool,
    },
    /// Masters accept it with `Feature::Lifecycles`.
    SetLifecycle(SetLifecycle),
    /// Changes settings of a directory in this order: all, or none. Masters accept it with
    /// `Feature::AtomicPolicies`.
    SetPolicies { path: PathBytes, settings: Vec<super::space::PolicySetting> },
    /// Like `SetLifecycle`, and keeps how the rules were written. Masters accept it with
    /// `Feature::LifecycleForms`.
    SetLifecycleWithForm(SetLifecycle, Box<LifecycleForm>),
    /// Begins or ends the drain of a single store. Needs `Feature::StoreDrains`.
    DrainStore { store: StoreId, on: bool },
    /// Gives a client that was silent its claims back, except in files that others have claimed since.
    /// `MasterRequest::Claims` then tells which are left, and under which id. It is refused with `Busy` while
    /// the client's earlier writes can still take effect, and with `ClientEnded` if nothing is left. Needs
    /// `Feature::LapsedClaims`.
    ReclaimLocks { holder: ClientId },
    /// Records a backup or its schedule. Needs `Feature::BackupRecords`.
    Backups(BackupChange),
}

/// A change that can remove a name of another user's file.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum NameChange {
    /// Like `Mutation::Rename`.
    Rename {
        from: PathBytes,
        to: PathBytes,
        /// Whether a file (or an empty directory) at `to` is replaced.
        replace: bool,
    },
    /// Like `Mutation::Unlink` of a single name.
    Unlink {
        path: PathBytes,
        /// The type of inode that may be removed. The request fails if the path leads to another one.
        only: ExpectedKind,
    },
    /// Like `Mutation::Exchange`.
    Exchange { a: PathBytes, b: PathBytes },
}

/// Maximum number of files in one `KeepOrphans` or `Orphans`.
pub const ORPHANS_MAX: usize = 1000;

pub const PUNCH_RULES: u16 = crate::Feature::Punch.version();

pub const REPLACE_RULES: u16 = crate::Feature::Replace.version();

pub const EXTEND_RULES: u16 = crate::Feature::Extend.version();

pub const OVERWRITING_RULES: u16 = crate::Feature::Overwriting.version();

/// How long a client may overwrite a file after it has sent `Overwriting`, in milliseconds.
pub const OVERWRITING_MS: u64 = 2_000;

/// A bit of `Attr::device` of a file: its data can change without a change of its times. Other clients must
/// therefore not trust their cached data.
pub const OVERWRITING: u32 = 1 << 2;

/// A bit of `Attr::device` of a file: it has a content tag, or attributes as an object. They describe its
/// present data, so a writer sends `BeginWrite` first.
pub const DESCRIBED: u32 = 1 << 3;

pub const DESCRIBED_RULES: u16 = crate::Feature::BeginWrite.version();

pub const SIZE_RULES: u16 = crate::Feature::AcceptSize.version();

/// A bit of the mode in `Publish`: if there is a file with this name, the new one gets its owner, mode, all
/// names, and the attributes that do not describe its data. Masters ignore the bit before state machine
/// version 8.
pub const KEEP_ATTRIBUTES: u32 = 1 << 31;

pub const ACL_RULES: u16 = crate::Feature::Acls.version();

/// The extended attributes with the access control list of an inode, and with the one that new inodes in a
/// directory inherit.
pub const ACL_XATTRS: [&[u8]; 2] = [b"system.posix_acl_access", b"system.posix_acl_default"];

/// Maximum number of chunks in one `Punch`.
pub const PUNCH_CHUNKS_MAX: usize = 1000;

/// Maximum number of files in one `ReportWrites`.
pub const REPORT_FILES_MAX: usize = 1000;

/// Length and time of a file that was written to.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct WriteReport {
    pub file: FileId,
    /// The file's open last chunk, and that chunk's length in bytes.
    pub open: Option<(ChunkHandle, u64)>,
    /// Time of the last write, in nanoseconds since 1970. `None` if the modification time was set since then.
    pub mtime_ns: Option<i64>,
}

/// Owner of an inode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Owner {
    /// The user.
    pub uid: u32,
    /// The group. In a directory with the set-group-ID bit, the directory's group is used instead.
    pub gid: u32,
}

/// How `SetAttr` changes a timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum SetTime {
    /// Leave the timestamp unchanged.
    Keep,
    /// The time of the masters' clock.
    Now,
    /// This time, in nanoseconds since 1970.
    At(i64),
}

/// The type of inode that an `Unlink` may remove.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ExpectedKind {
    Anything,
    /// Anything but a directory.
    NoDirectory,
    Directory,
}

/// How the files of a directory are stored. `None` fields are inherited from the parent directory.
///
/// Logs and released programs fix these fields, so a new setting needs a type and a mutation of its own.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct Policy {
    /// Replicas of a chunk, 1-5.
    pub replication: Option<u8>,
    /// Maximum size of a chunk: a multiple of 1 MiB, at most 64 MiB. A smaller limit can be exceeded by one
    /// record per appending client.
    pub chunk_bytes: Option<u64>,
    /// Acknowledge writes before they are on disk. Not implemented: `true` is refused.
    pub memory: Option<bool>,
    /// Only servers whose rack has this prefix.
    pub label: Option<String>,
    /// Whether deleted files go into the trash.
    pub trash: Option<bool>,
}

impl Policy {
    /// This policy, with the fields of `other` where it has `None`.
    pub fn or(self, other: &Policy) -> Policy {
        Policy {
            replication: self.replication.or(other.replication),
            chunk_bytes: self.chunk_bytes.or(other.chunk_bytes),
            memory: self.memory.or(other.memory),
            label: self.label.or_else(|| other.label.clone()),
            trash: self.trash.or(other.trash),
        }
    }

    /// An error message if a field has an unsupported value.
    pub fn invalid(&self) -> Option<&'static str> {
        if self.replication.is_some_and(|r| r == 0 || r > REPLICATION_MAX) {
            return Some("replication must be 1-5");
        }
        let unit = crate::limits::CHUNK_BYTES_UNIT;
        let bad = |b: u64| b == 0 || b > crate::limits::CHUNK_BYTES_MAX || !b.is_multiple_of(unit);
        if self.chunk_bytes.is_some_and(bad) {
            return Some("chunk size must be a multiple of 1 MiB, at most 64 MiB");
        }
        if self.label.as_ref().is_some_and(|l| l.len() > NAME_BYTES_MAX) {
            return Some("label is longer than 255 bytes");
        }
        if self.memory == Some(true) {
            return Some("durability \"memory\" is not offered by this version");
        }
        None
    }
}
