//! The difference between two versions of a directory's tree. Streams of `cairn send` contain `Change` and
//! its parts, so their encoding and order are also a format on disk (`mirror/STREAM.md`).

use super::FileKind;
use crate::FileId;
use crate::wire::objects::ContentTag;
use bincode::{Decode, Encode};

/// Maximum length of the path of a change. Programs on mounts can make paths longer than `PATH_BYTES_MAX`.
pub const CHANGE_PATH_BYTES_MAX: usize = 64 * 1024;

/// A version of a directory's tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum TreeVersion {
    /// Nothing, not even the directory itself.
    Empty,
    /// The directory's snapshot with this number.
    Snapshot(u64),
    /// The present tree.
    Live,
}

impl From<Option<u64>> for TreeVersion {
    fn from(snapshot: Option<u64>) -> TreeVersion {
        snapshot.map_or(TreeVersion::Empty, TreeVersion::Snapshot)
    }
}

/// Asks for the changes that turn `base` into `goal`. Either can be the older one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct DifferenceQuery {
    pub directory: FileId,
    pub base: TreeVersion,
    pub goal: TreeVersion,
}

/// Successive changes. A page is empty if the leader is still searching.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct DifferencePage {
    pub items: Vec<Difference>,
    pub is_last: bool,
}

/// A change, with what only its own cluster can use.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Difference {
    pub change: Change,
    /// The inode, without the number of a snapshot.
    pub file: FileId,
    /// Whether the file's last chunk was open in the goal. Then the length in `change` can be too short.
    pub is_open: bool,
    /// For `Step::Detach`: the path at which the name is attached.
    pub destination: Vec<u8>,
}

/// One step on the way from the base to the goal.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Change {
    /// The names below the directory, separated by `/`. Empty for the directory itself.
    pub path: Vec<u8>,
    pub step: Step,
}

/// What happens at a path. The first three steps have paths of the base, and come before all others, which
/// have paths of the goal. Both trees are walked depth first, in byte order of their names.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Step {
    /// A file becomes shorter. This comes early, so that quotas suffice for the files that grow.
    Shrink { length: u64 },
    /// A name goes. A directory comes after its entries.
    Remove { is_directory: bool },
    /// An inode is put aside under a number, until it gets another name. A directory comes after its entries.
    Detach { slot: u64, keeps_name: bool },
    /// The inode that was put aside under this number gets the name.
    Attach { slot: u64 },
    /// A new directory. Its attributes follow its entries.
    MakeDirectory,
    /// Another name for a new inode that has an earlier path already.
    Link { existing: Vec<u8> },
    /// The state of an inode that is new or has changed. A directory comes after its entries. The top
    /// directory is always the last change, unless the goal is `TreeVersion::Empty`.
    Inode(Box<InodeChange>),
}

impl Step {
    /// Whether the path is one of the base.
    pub fn is_in_base(&self) -> bool {
        matches!(self, Step::Shrink { .. } | Step::Remove { .. } | Step::Detach { .. })
    }
}

/// An inode of the goal. A directory that was moved, or whose entries have changed, can have no flag set.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct InodeChange {
    pub kind: FileKind,
    /// Whether the base lacks the inode.
    pub is_new: bool,
    pub has_new_attributes: bool,
    /// Whether the file was written to, truncated or extended. Its bytes may be the same nevertheless.
    pub has_new_data: bool,
    /// The length of a file.
    pub length: u64,
    /// The target of a symlink.
    pub target: Vec<u8>,
    /// The number of a device.
    pub device: u32,
    pub attributes: InodeAttributes,
}

/// All attributes that a copy of an inode can have, too.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct InodeAttributes {
    pub mode: u16,
    pub uid: u32,
    pub gid: u32,
    pub atime_ns: i64,
    pub mtime_ns: i64,
    /// Extended attributes, sorted by name. They include access control lists and the metadata of objects.
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    /// The ETag and checksum of an object.
    pub tag: Option<ContentTag>,
    /// For a directory that a put of an object has made: whether it has a key of its own.
    pub has_key: Option<bool>,
}
