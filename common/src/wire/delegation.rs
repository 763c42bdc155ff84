//! Delegations of directories. The client that holds one is the only one that changes names in the directory,
//! and looks them up there. So it can answer its programs itself, and send the changes to the masters later,
//! many in one log entry.

use super::client_master::{Attr, ChunkInfo, Owner, Policy, SetTime};
use crate::{ClientId, FileId};
use bincode::{Decode, Encode};

pub const DELEGATION_RULES: u16 = crate::Feature::Delegations.version();
pub const WIDE_DELEGATION_RULES: u16 = crate::Feature::WideDelegations.version();
/// A bit in the mode of `ChangeKind::Name`: no program writes to the file any more, so its last chunk is
/// sealed at this length. Earlier versions ignore it.
pub const NAME_SEALS: u32 = 1 << 31;
/// Maximum number of changes that a delegation holder has not flushed to the masters.
pub const UNSENT_CHANGES_MAX: usize = 8192;
/// A delegation holder defers no further changes while its unflushed new files have this many bytes.
pub const UNSENT_BYTES_MAX: u64 = 128 << 20;
/// Maximum number of changes in a batch.
pub const BATCH_CHANGES_MAX: usize = 512;
/// Maximum length of the names, symlink targets and numbers in a batch, as `Change::size` estimates it, in
/// bytes.
pub const BATCH_BYTES_MAX: usize = 48 * 1024;
/// Maximum number of inode numbers that one request reserves.
pub const RESERVED_NUMBERS_MAX: u32 = 4096;
/// Maximum number of files that one request reserves.
pub const RESERVED_FILES_MAX: u32 = 256;
/// A directory with more entries than this is not delegated.
pub const DELEGATED_ENTRIES_MAX: u64 = 10_000;
/// Maximum number of directories in one `Return`.
pub const RETURNED_MAX: usize = 4096;
/// How long the holder may rely on its delegations after it has sent the last request that was answered, in
/// milliseconds.
pub const DELEGATION_MS: u64 = 2000;
/// A holder that has been silent for this long loses its delegations when another client needs one, in
/// milliseconds.
pub const DELEGATION_SILENT_MS: u64 = 2100;

const _: () = assert!(DELEGATION_MS * (100 + crate::limits::DRIFT_PERCENT) <= DELEGATION_SILENT_MS * 100);

/// A request of a client with delegations.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum DelegationRequest {
    /// Registers a client for delegations, under an id that was never used before.
    Begin {
        /// The client's id for delegations.
        holder: ClientId,
        /// Description for administrators; at most 255 bytes.
        name: String,
    },
    /// Requests the delegation of a directory. The answer is `DelegationReply::Delegated`.
    Delegate { holder: ClientId, directory: FileId },
    /// Reserves inodes for files that programs will create. The answer is `DelegationReply::Reserved`.
    Reserve {
        holder: ClientId,
        /// How many inode numbers to reserve; at most `RESERVED_NUMBERS_MAX`.
        numbers: u32,
        /// Number of files with a first chunk, at most `RESERVED_FILES_MAX`. Those that get no name within an
        /// hour are deleted.
        files: u32,
        /// The directory whose policy applies to the files.
        like: FileId,
        /// Rack or host of the client. The masters prefer a primary there.
        near: String,
    },
    /// Changes names in delegated directories, in this order, all or none. A repeated batch is carried out
    /// once.
    Batch {
        holder: ClientId,
        /// 1 for the client's first batch, then 1 more for each.
        number: u64,
        /// The changes, at most `BATCH_CHANGES_MAX`.
        changes: Vec<Change>,
    },
    /// Returns delegations.
    Return {
        holder: ClientId,
        /// The directories, at most `RETURNED_MAX`.
        directories: Vec<FileId>,
        /// Whether the directories were recalled for another client. If so, they are not delegated again for
        /// a while.
        recalled: bool,
    },
    /// Returns all delegations, and ends the registration.
    End { holder: ClientId },
    /// Like `Delegate`, but also works under quotas with enough headroom for a holder's maximum of unflushed
    /// changes. The reply is `DelegationReply::DelegatedUnderQuota`. Once the headroom is smaller, batches
    /// are answered with `DelegationReply::Recalls`. Needs `Feature::WideDelegations`.
    DelegateUnderQuota { holder: ClientId, directory: FileId },
}

impl DelegationRequest {
    /// The client that holds the delegations.
    pub fn holder(&self) -> ClientId {
        match self {
            DelegationRequest::Begin { holder, .. }
            | DelegationRequest::Delegate { holder, .. }
            | DelegationRequest::DelegateUnderQuota { holder, .. }
            | DelegationRequest::Reserve { holder, .. }
            | DelegationRequest::Batch { holder, .. }
            | DelegationRequest::Return { holder, .. }
            | DelegationRequest::End { holder } => *holder,
        }
    }
}

/// A name in a directory.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct Place {
    pub directory: FileId,
    pub name: Vec<u8>,
}

/// A change of names or attributes by a client that holds the delegations of all affected directories.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Change {
    /// When the program made the change, in nanoseconds since 1970.
    pub time_ns: i64,
    pub kind: ChangeKind,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ChangeKind {
    /// Creates a directory, a symlink or an empty file. The client gets the delegation of a new directory.
    Make {
        /// A reserved inode number. The holder must use these in increasing order.
        inode: FileId,
        place: Place,
        node: NewNode,
        mode: u32,
        owner: Owner,
    },
    /// Gives a reserved file its name.
    Name {
        file: FileId,
        place: Place,
        /// The length that all replicas have. The file can be longer, if a program is still writing it.
        length: u64,
        mode: u32,
        owner: Owner,
        /// Access time, nanoseconds since 1970.
        atime_ns: i64,
        /// Modification time, nanoseconds since 1970.
        mtime_ns: i64,
        /// Time of the last change of its data or attributes, nanoseconds since 1970.
        ctime_ns: i64,
    },
    SetAttr {
        inode: FileId,
        mode: Option<u32>,
        uid: Option<u32>,
        gid: Option<u32>,
        /// Time of the last access.
        atime: SetTime,
        /// Time of the last modification.
        mtime: SetTime,
    },
    /// Renames, and replaces a file or empty directory with the new name.
    Rename { from: Place, to: Place },
    /// Removes the name of a file or of an empty directory.
    Unlink { place: Place },
    /// Deletes a reserved file that gets no name.
    Discard { file: FileId },
    /// Gives a file another name in the directory that has all its names. It needs
    /// `Feature::WideDelegations`.
    Link { file: FileId, place: Place },
}

/// An object that `ChangeKind::Make` creates.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum NewNode {
    Directory,
    /// An empty file.
    File,
    Symlink {
        /// The path that the symlink contains.
        target: Vec<u8>,
    },
}

impl Change {
    /// The directory entry that this change creates, if any.
    pub fn new_place(&self) -> Option<&Place> {
        match &self.kind {
            ChangeKind::Make { place, .. }
            | ChangeKind::Name { place, .. }
            | ChangeKind::Link { place, .. } => Some(place),
            ChangeKind::Rename { to, .. } => Some(to),
            ChangeKind::SetAttr { .. } | ChangeKind::Unlink { .. } | ChangeKind::Discard { .. } => None,
        }
    }

    /// An upper bound for the length of the encoded change, in bytes.
    pub fn size(&self) -> usize {
        /// Upper bound for all fixed-length fields together, in bytes.
        const FIXED_BYTES_MAX: usize = 96;
        let names = match &self.kind {
            ChangeKind::Make { place, node: NewNode::Symlink { target }, .. } => {
                place.name.len() + target.len()
            }
            ChangeKind::Make { place, .. }
            | ChangeKind::Name { place, .. }
            | ChangeKind::Link { place, .. }
            | ChangeKind::Unlink { place } => place.name.len(),
            ChangeKind::Rename { from, to } => from.name.len() + to.name.len(),
            ChangeKind::SetAttr { .. } | ChangeKind::Discard { .. } => 0,
        };
        FIXED_BYTES_MAX + names
    }
}

/// Answers to a holder of delegations.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum DelegationReply {
    /// The directory is delegated.
    Delegated {
        attr: Attr,
        /// The policy in effect there, with all fields set.
        policy: Policy,
    },
    /// Reserved inodes.
    Reserved {
        /// The first of the consecutive reserved inode numbers.
        first: FileId,
        /// The files, each with its first chunk.
        files: Vec<(FileId, ChunkInfo)>,
        /// Size at which a chunk of these files is full, in bytes.
        chunk_bytes: u64,
    },
    /// The directories that the client has to return.
    Recalls(DirectoryRecalls),
    /// The directory is delegated.
    DelegatedUnderQuota {
        attr: Attr,
        /// The policy in effect there, with all fields set.
        policy: Policy,
        /// The nearest directory with a quota that the client can see. A batch moves names only between
        /// directories for which this is the same.
        quota: Option<FileId>,
    },
}

/// Delegations that other clients need.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct DirectoryRecalls {
    pub directories: Vec<FileId>,
    /// Whether all delegations are recalled, because an operation affects a whole tree.
    pub all: bool,
}

impl DirectoryRecalls {
    /// Whether there is nothing to return.
    pub fn is_empty(&self) -> bool {
        self.directories.is_empty() && !self.all
    }
}

/// The owner and mode of a new inode. In a directory with the set-group-ID bit, it belongs to the group of
/// the directory, and a new directory gets that bit, too.
pub fn owner_in(
    parent_mode: u32,
    parent_gid: u32,
    owner: Owner,
    mode: u32,
    is_directory: bool,
) -> (Owner, u32) {
    const SET_GROUP_ID: u32 = 0o2000;
    if parent_mode & SET_GROUP_ID == 0 {
        return (owner, mode);
    }
    let mode = if is_directory { mode | SET_GROUP_ID } else { mode };
    (Owner { uid: owner.uid, gid: parent_gid }, mode)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RequestId;
    use crate::wire::client_master::{MasterRequest, Mutation};
    use crate::wire::{Message, to_vec};

    #[test]
    fn a_batch_within_the_limits_fits_into_a_request() {
        let max = u64::MAX;
        let place = |len| Place { directory: FileId(max), name: vec![b'x'; len] };
        let owner = Owner { uid: u32::MAX, gid: u32::MAX };
        let make = |target: usize, len: usize| Change {
            time_ns: i64::MAX,
            kind: ChangeKind::Make {
                inode: FileId(max),
                place: place(len),
                node: NewNode::Symlink { target: vec![b'x'; target] },
                mode: u32::MAX,
                owner,
            },
        };
        let set = SetTime::At(i64::MAX);
        let attr = ChangeKind::SetAttr {
            inode: FileId(max),
            mode: Some(u32::MAX),
            uid: Some(u32::MAX),
            gid: Some(u32::MAX),
            atime: set,
            mtime: set,
        };
        let name = ChangeKind::Name {
            file: FileId(max),
            place: place(1),
            length: max,
            mode: u32::MAX,
            owner,
            atime_ns: i64::MIN,
            mtime_ns: i64::MIN,
            ctime_ns: i64::MIN,
        };
        let rename = ChangeKind::Rename { from: place(255), to: place(255) };
        let kinds = [attr, name, rename].map(|kind| Change { time_ns: i64::MIN, kind });
        for change in kinds.into_iter().chain([make(4096, 255), make(1, 1)]) {
            assert!(to_vec(&change).len() <= change.size(), "{change:?}");
            let count = (BATCH_BYTES_MAX / change.size()).min(BATCH_CHANGES_MAX);
            let changes = vec![change; count];
            let batch = DelegationRequest::Batch { holder: ClientId(u128::MAX), number: max, changes };
            let request = RequestId { client: ClientId(u128::MAX), seq: max };
            let mutation = Mutation::Delegation(batch);
            let request = MasterRequest::Mutate { request, lowest: max, mutation };
            assert!(to_vec(&request).len() <= MasterRequest::KIND.body_bytes_max());
        }
    }
}
