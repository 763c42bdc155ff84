//! Changes of metadata that clients request from the masters.

use super::conditions::Conditional;
use super::delegation::DelegationRequest;
use super::objects::{DeleteObjects, PutObject};
use super::path::PathBytes;
use super::reply_types::{FileKind, Quota};
use crate::limits::{NAME_BYTES_MAX, REPLICATION_MAX};
use crate::{ChunkHandle, ClientId, FileId, LockRange, LockRanges, Lockable, ServerId, StoreId};
use bincode::{Decode, Encode};

/// A change of metadata.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Mutation {
    /// Creates a directory.
    Mkdir {
        /// The path.
        path: PathBytes,
        /// Also create missing parents, and accept an existing directory.
        parents: bool,
        /// Permission bits.
        mode: u32,
        /// Its owner.
        owner: Owner,
    },
    /// Creates or opens a file.
    Create {
        /// The path.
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
        /// The file.
        file: FileId,
        /// Its path.
        path: PathBytes,
        /// Length of the file. The last chunk is sealed accordingly.
        length: u64,
        /// Permission bits, and `KEEP_ATTRIBUTES` if the client wants that.
        mode: u32,
        /// Its owner.
        owner: Owner,
        /// Modification time, nanoseconds since 1970.
        mtime_ns: i64,
        /// Create missing parent directories.
        parents: bool,
    },
    /// Adds a chunk at the end of a file. If the file already has a chunk at `index`, the answer contains
    /// that one.
    AddChunk {
        /// The file.
        file: FileId,
        /// Index of the new chunk.
        index: u32,
        /// Final length of the chunk before it, as the writer knows it.
        declare: Option<u64>,
        /// Rack or host of the client.
        near: String,
    },
    /// Adds a range of zeros at the end of a file.
    AddHole {
        /// The file.
        file: FileId,
        /// Index of the hole.
        index: u32,
        /// Length in bytes.
        length: u64,
    },
    /// Reports the length of a file's open last chunk.
    ReportLength {
        /// The chunk.
        handle: ChunkHandle,
        /// Length in bytes.
        length: u64,
    },
    /// Sets attributes.
    SetAttr {
        /// The path.
        path: PathBytes,
        /// Permission bits.
        mode: Option<u32>,
        /// Time of the last access.
        atime: SetTime,
        /// Time of the last modification.
        mtime: SetTime,
        /// Owner.
        uid: Option<u32>,
        /// Group.
        gid: Option<u32>,
    },
    /// Renames a file or directory, atomically.
    Rename {
        /// Present path.
        from: PathBytes,
        /// New path.
        to: PathBytes,
        /// Whether a file (or an empty directory) at `to` is replaced.
        replace: bool,
    },
    /// Moves a file or directory into the trash.
    Unlink {
        /// The path.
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
        /// The file.
        file: FileId,
        /// New length in bytes.
        length: u64,
    },
    /// Creates a symlink.
    Symlink {
        /// The path.
        path: PathBytes,
        /// The path that the symlink contains.
        target: Vec<u8>,
        /// Create missing parent directories, and replace a file with this path.
        parents: bool,
        /// Its owner.
        owner: Owner,
    },
    /// Sets the policy of a directory.
    SetPolicy {
        /// The directory.
        path: PathBytes,
        /// The policy. `None` fields are inherited from the parent directory.
        policy: Policy,
    },
    /// Deletes entries of the trash for good.
    EmptyTrash {
        /// Only those that were deleted before this log time, in nanoseconds.
        before_ns: u64,
    },
    /// Ends the client, which will send no further requests.
    EndClient,
    /// Starts or ends the drain of a server: all its replicas move to others, and it gets no new ones.
    Drain {
        /// The server.
        server: ServerId,
        /// Whether to start or to end it.
        on: bool,
    },
    /// Starts or ends maintenance of a server: its chunks do not get other replicas until it ends.
    Maintain {
        /// The server.
        server: ServerId,
        /// Length in milliseconds; 0 ends the maintenance.
        ms: u64,
    },
    /// Sets the quota of a directory, including everything below it. An empty quota removes the limits.
    SetQuota {
        /// The directory.
        path: PathBytes,
        /// The limits.
        quota: Quota,
    },
    /// Declares a store lost, which must be out of service. Its chunks go on without it, and it is never
    /// accepted again.
    DeclareLost {
        /// The store.
        store: StoreId,
    },
    /// Takes a snapshot of a directory's tree.
    Snapshot {
        /// The directory.
        path: PathBytes,
        /// The snapshot's name. Its files are visible below `path/.snapshot/name`.
        name: Vec<u8>,
    },
    /// Deletes a snapshot.
    DeleteSnapshot {
        /// The directory.
        path: PathBytes,
        /// The snapshot's name.
        name: Vec<u8>,
    },
    /// Gives a file, symlink or special file another name.
    Link {
        /// One of its present paths.
        from: PathBytes,
        /// The new path.
        to: PathBytes,
    },
    /// Exchanges two paths atomically.
    Exchange {
        /// One path.
        a: PathBytes,
        /// The other path.
        b: PathBytes,
    },
    /// Creates a named pipe, socket or device.
    MakeSpecial {
        /// The path.
        path: PathBytes,
        /// The kind of file.
        kind: FileKind,
        /// Device number, as the kernel encodes it.
        device: u32,
        /// Permission bits.
        mode: u32,
        /// Its owner.
        owner: Owner,
    },
    /// Sets or removes an extended attribute.
    SetXattr {
        /// The path.
        path: PathBytes,
        /// The attribute's name.
        name: Vec<u8>,
        /// Its value; `None` removes the attribute.
        value: Option<Vec<u8>>,
        /// `Some(true)`: refuse if the attribute does not exist; `Some(false)`: refuse if it does.
        there: Option<bool>,
    },
    /// Replaces the part of a hole around an offset with a chunk, so that it can be written to.
    FillHole {
        /// The file.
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
        /// The client.
        holder: ClientId,
        /// The file and the kind of lock.
        of: Lockable,
        /// The range.
        range: LockRange,
        /// Whether the request waits behind those that have waited longer (`MasterRequest::LockConflict`).
        patient: bool,
    },
    /// Returns a part of the client's lock delegations in a file.
    Unclaim {
        /// The client.
        holder: ClientId,
        /// The file and the kind of lock.
        of: Lockable,
        /// The ranges that the client keeps: at most `CLAIM_RANGES_MAX`, and only ranges that it has.
        keep: LockRanges,
        /// Whether another client has asked for it. Then, for a while, each client gets only the range that
        /// it requests.
        recalled: bool,
    },
    /// Returns all lock delegations of a client, and ends its registration.
    EndLocks {
        /// The client.
        holder: ClientId,
    },
    /// Begins a clone: the next chunk of a file shall be a fork of another chunk. The masters choose its
    /// handle and answer with `Clone`. Then the client has the replicas make the fork (`ClientChunk::Fork`),
    /// and `EndClone` adds it to the file.
    BeginClone {
        /// The chunk to fork.
        of: ChunkHandle,
        /// If it is not 0: fork the chunk as it was when this snapshot was taken.
        snapshot: u64,
        /// The file.
        file: FileId,
        /// Length of the file, which is where the new chunk begins. The last chunk must be sealed.
        at: u64,
    },
    /// Ends a clone: adds the fork to the file, or gives it up.
    EndClone {
        /// The fork.
        to: ChunkHandle,
        /// Length of the fork in bytes, as its primary reported it; `None` gives it up.
        length: Option<u64>,
    },
    /// Removes all data of a file, sealed or not, like `Truncate` to length 0. It is refused with `WrongChunkIndex`
    /// if the file has another last chunk than the client knows, or if that is open and a snapshot needs it. So is
    /// a file with several chunks if it ends with a hole, or before state machine version 11. The answer is `AttrAndChunk`.
    Empty {
        /// The file.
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
    ByUser {
        /// The user's id.
        user: u32,
        /// The change.
        change: NameChange,
    },
    /// Turns chunks of a file into holes. Chunks that do not belong to the file any more, and open ones, are
    /// skipped. Masters accept it with `Feature::Punch` (`Status::rules`).
    Punch {
        /// The file.
        file: FileId,
        /// The chunks, at most `PUNCH_CHUNKS_MAX`.
        chunks: Vec<ChunkHandle>,
    },
    /// Removes a store that will never return from the list of stores. It is refused while the store has a
    /// lease, or if a chunk names it. Masters accept it with `Feature::StoreDetails`.
    Forget {
        /// The store.
        store: StoreId,
    },
    /// Like `Rename` with `replace`, but the replaced file goes into the trash. Masters accept it with `Feature::Replace`.
    Replace {
        /// Present path.
        from: PathBytes,
        /// New path.
        to: PathBytes,
    },
    /// Delegations of directories, and changes by their holder. Masters accept it with `Feature::Delegations`.
    Delegation(DelegationRequest),
    /// Makes a file at least this long, with zeros at its end. Unlike `Truncate`, it never removes what
    /// others have appended. If the file is too short, its last chunk must be sealed. The answer contains the
    /// file's last part. Masters accept it with `Feature::Extend`.
    Extend {
        /// The file.
        file: FileId,
        /// Its length in bytes afterwards, unless it is longer already.
        length: u64,
    },
    /// A program overwrites data of a file again and again, and each time others must see that at once. For
    /// `OVERWRITING_MS` after this, the file's attributes have `OVERWRITING`, so the client need not report each
    /// write. Deleted files are ignored. Masters accept it with `Feature::Overwriting`.
    Overwriting {
        /// The file.
        file: FileId,
        /// As in `WriteReport`.
        mtime_ns: Option<i64>,
    },
    /// Gives a key its object. Masters accept it with `Feature::Objects`.
    PutObject(Box<PutObject>),
    /// Deletes objects. Masters accept it from the same version on.
    DeleteObjects(DeleteObjects),
    /// A client is about to write to a file whose attributes have `DESCRIBED`. The file loses its content tag and
    /// its attributes as an object, and gets the times of a write. Deleted files are ignored. Masters accept it
    /// with `Feature::BeginWrite`.
    BeginWrite {
        /// The file.
        file: FileId,
        /// Time of the write, in nanoseconds since 1970.
        mtime_ns: i64,
    },
    /// Another change, which is refused unless a condition holds. Masters accept it with `Feature::Conditions`.
    Conditional(Conditional),
    /// Accepts the present size of the cluster, so that its health has no warning about it. Masters accept it with `Feature::AcceptSize`.
    AcceptSize {
        /// The number of masters that vote. `None` takes the acceptance back.
        voters: Option<u32>,
    },
    /// Sets whether the files below a directory are coded. Masters accept it with `Feature::Erasure`.
    SetErasure {
        /// The directory.
        path: Vec<u8>,
        /// With `None`, it inherits the policy of the directory above.
        policy: Option<super::erasure::ErasurePolicy>,
    },
    /// Makes the stores refuse the writes of a worker that has crashed. The answer comes when all stores with a lease do.
    /// Masters accept it with `Feature::Fences`.
    Fence {
        /// The fence (`common::fence`).
        last: ClientId,
    },
    /// Fences a holder of locks. The answer comes when its locks are released. Masters accept it with the same feature.
    Evict {
        /// The holder.
        holder: ClientId,
    },
    /// Like `CreateUnnamed`, for a writer that renews the file with `KeepOrphans` until it has a name. Masters accept it
    /// with `Feature::Ledger`.
    BeginPut {
        /// The path that the file is to get.
        path: PathBytes,
        /// The length that it will have at least, or 0. Quotas count that from now on, or refuse it.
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
        /// `None`: the directory follows its parent.
        policy: Option<super::space::ColdPolicy>,
    },
    /// Gives files the replication and the label that their directories have now. Masters accept it with `Feature::Tiers`.
    AdoptPolicy {
        /// The files, at most `ADOPTING_FILES_MAX`. Those without a name are left out.
        files: Vec<FileId>,
        /// The index of the first of `ADOPTED_CHUNKS_MAX` chunks that change in each file.
        first: u32,
    },
    /// Starts or ends the maintenance of a master, during which the others do not count on it. Masters accept it with
    /// `Feature::MasterMaintenance`.
    MaintainMaster {
        /// Its id.
        id: u64,
        /// Length in milliseconds; 0 ends the maintenance.
        ms: u64,
    },
}

/// A change that can remove a name of another user's file.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum NameChange {
    /// Like `Mutation::Rename`.
    Rename {
        /// Present path.
        from: PathBytes,
        /// New path.
        to: PathBytes,
        /// Whether a file (or an empty directory) at `to` is replaced.
        replace: bool,
    },
    /// Like `Mutation::Unlink` of a single name.
    Unlink {
        /// The path.
        path: PathBytes,
        /// The type of inode that may be removed. The request fails if the path leads to another one.
        only: ExpectedKind,
    },
    /// Like `Mutation::Exchange`.
    Exchange {
        /// One path.
        a: PathBytes,
        /// The other path.
        b: PathBytes,
    },
}

/// Maximum number of files in one `KeepOrphans` or `Orphans`.
pub const ORPHANS_MAX: usize = 1000;

/// The version of `Feature::Punch`.
pub const PUNCH_RULES: u16 = crate::Feature::Punch.version();

/// The version of `Feature::Replace`.
pub const REPLACE_RULES: u16 = crate::Feature::Replace.version();

/// The version of `Feature::Extend`.
pub const EXTEND_RULES: u16 = crate::Feature::Extend.version();

/// The version of `Feature::Overwriting`.
pub const OVERWRITING_RULES: u16 = crate::Feature::Overwriting.version();

/// How long a client may overwrite a file after it has sent `Overwriting`, in milliseconds.
pub const OVERWRITING_MS: u64 = 2_000;

/// A bit of `Attr::device` of a file: its data can change without a change of its times. So other clients must not take
/// data for current that they have read before.
pub const OVERWRITING: u32 = 1 << 2;

/// A bit of `Attr::device` of a file: it has a content tag, or attributes as an object. They describe its present
/// data, so a writer sends `BeginWrite` first.
pub const DESCRIBED: u32 = 1 << 3;

/// The version of `Feature::BeginWrite`.
pub const DESCRIBED_RULES: u16 = crate::Feature::BeginWrite.version();

/// The version of `Feature::AcceptSize`.
pub const SIZE_RULES: u16 = crate::Feature::AcceptSize.version();

/// A bit of the mode in `Publish`: if there is a file with this name, the new one gets its owner, mode, all names, and
/// the attributes that do not describe its data. Masters ignore the bit before state machine version 8.
pub const KEEP_ATTRIBUTES: u32 = 1 << 31;

/// The version of `Feature::Acls`.
pub const ACL_RULES: u16 = crate::Feature::Acls.version();

/// The extended attributes with the access control list of an inode, and with the one that new inodes in a directory
/// inherit.
pub const ACL_XATTRS: [&[u8]; 2] = [b"system.posix_acl_access", b"system.posix_acl_default"];

/// Maximum number of chunks in one `Punch`.
pub const PUNCH_CHUNKS_MAX: usize = 1000;

/// Maximum number of files in one `ReportWrites`.
pub const REPORT_FILES_MAX: usize = 1000;

/// Length and time of a file that was written to.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct WriteReport {
    /// The file.
    pub file: FileId,
    /// Its open last chunk, and the length of that in bytes.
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

/// A change of a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum SetTime {
    /// Leave it unchanged.
    Keep,
    /// The time of the masters' clock.
    Now,
    /// This time, in nanoseconds since 1970.
    At(i64),
}

/// The type of inode that an `Unlink` may remove.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ExpectedKind {
    /// Anything.
    Anything,
    /// Anything but a directory.
    NoDirectory,
    /// Only a directory.
    Directory,
}

/// How the files of a directory are stored. `None` fields are inherited from the parent directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct Policy {
    /// Replicas of a chunk, 1-5.
    pub replication: Option<u8>,
    /// Maximum size of a chunk: a multiple of 1 MiB, at most 64 MiB. Below that, one record of each client that
    /// appends can exceed it.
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

    /// Why this is no valid policy, if so.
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
