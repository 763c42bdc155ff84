//! Inodes: files with their chunks, directories, symlinks and special files.

use bincode::{Decode, Encode};
use common::limits::PATH_BYTES_MAX;
use common::wire::client_master::{FileKind, Owner};
use common::{ChunkHandle, FileId};
use std::collections::BTreeSet;

/// The parent of an inode that has no name.
pub(crate) const NO_PARENT: FileId = FileId(0);

/// A bit of `Inode::mode` that is no permission: the access time was set, and equals the modification time.
/// So the inode needs no `RareAttrs`.
const ATIME_IS_MTIME: u16 = 0o10000;

/// The bits of `Inode::mode` for `Origin::Put` and `Origin::DirectoryKey`.
const ORIGIN_PUT: u16 = 0o20000;
const ORIGIN_KEY: u16 = 0o40000;

/// Whether an inode was created through the object interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// Created or changed through the file interface.
    FileApi,
    /// Created by a put, and neither renamed nor given other attributes since. Such a directory is implicit:
    /// only object requests have changed its entries, and it is removed with the last one.
    Put,
    /// A directory that was put as a key with `/` at its end, and stays until that key is deleted.
    DirectoryKey,
}

// Masters keep all inodes in memory.
const _: () = assert!(size_of::<Inode>() == 64);

/// A file, directory, symlink or special file.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Inode {
    /// Permission bits, `ATIME_IS_MTIME`, and the `Origin`.
    mode: u16,
    /// Whether the last chunk of the file is not sealed. The file's length is then as last reported.
    pub(crate) has_open_chunk: bool,
    pub uid: u32,
    pub gid: u32,
    /// Number of the policy that a file was created with; 0 for other inodes.
    pub(crate) policy: u32,
    /// Modification time, nanoseconds since 1970.
    pub mtime_ns: i64,
    /// Time of the last change of contents or attributes, nanoseconds since 1970.
    pub(crate) ctime_ns: i64,
    /// The owning directory, whose quota counts the inode. If several directories name it, one of them.
    /// `NO_PARENT` without a name.
    pub(crate) parent: FileId,
    pub body: Body,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Body {
    File(FileBody),
    /// A directory. Its entries are in `Tree::dentries`.
    Directory {
        entries: u64,
        /// Number of entries that are directories.
        directories: u64,
    },
    Symlink {
        target: Box<[u8]>,
    },
    /// A device, FIFO or socket. It has no contents: the kernel of the machine that opens it implements it.
    Special {
        kind: FileKind,
        /// The device number, in the kernel's encoding.
        device: u32,
    },
}

/// Attributes that few inodes have. They are stored apart, so that the others need no memory for them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct RareAttrs {
    /// The access time, nanoseconds since 1970, if it was set and `ATIME_IS_MTIME` does not stand for it.
    pub atime_ns: Option<i64>,
    /// For an inode with several names: the directories that name it, and how often.
    pub links_by_dir: Vec<(FileId, u32)>,
    /// Extended attributes, sorted by name.
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

impl RareAttrs {
    pub fn count_link(&mut self, parent: FileId, by: i32) {
        match self.links_by_dir.iter().position(|(at, _)| *at == parent) {
            None => self.links_by_dir.push((parent, by as u32)),
            Some(at) => {
                let count = &mut self.links_by_dir[at].1;
                *count = count.checked_add_signed(by).expect("names are counted");
                if *count == 0 {
                    self.links_by_dir.remove(at);
                }
            }
        }
    }

    pub fn set_xattr(&mut self, name: &[u8], value: Option<&[u8]>) {
        self.xattrs.retain(|(known, _)| known != name);
        if let Some(value) = value {
            let at = self.xattrs.partition_point(|(known, _)| &known[..] < name);
            self.xattrs.insert(at, (name.to_vec(), value.to_vec()));
        }
    }

    /// Total bytes of the names and values of all extended attributes.
    pub fn xattr_bytes(&self) -> usize {
        self.xattrs.iter().map(|(name, value)| name.len() + value.len()).sum()
    }
}

/// The chunks of a file.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct FileBody {
    parts: Parts,
}

/// Most files have one chunk. It is stored in place, without an allocation of its own.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
enum Parts {
    None,
    One(FilePart),
    Many(Box<PartList>),
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
struct PartList {
    parts: Vec<FilePart>,
    length: u64,
}

/// One chunk of a file, or a hole.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct FilePart {
    pub handle: ChunkHandle,
    pub length: u64,
}

impl FileBody {
    /// The chunks and holes, in order.
    pub fn parts(&self) -> &[FilePart] {
        match &self.parts {
            Parts::None => &[],
            Parts::One(part) => std::slice::from_ref(part),
            Parts::Many(many) => &many.parts,
        }
    }

    pub fn length(&self) -> u64 {
        match &self.parts {
            Parts::None => 0,
            Parts::One(part) => part.length,
            Parts::Many(many) => many.length,
        }
    }

    fn set_length(&mut self, handle: ChunkHandle, length: u64) {
        match &mut self.parts {
            Parts::One(part) if part.handle == handle => part.length = length,
            Parts::None | Parts::One(_) => {}
            Parts::Many(many) => {
                // Search from the end, since the last chunk changes most often.
                if let Some(part) = many.parts.iter_mut().rev().find(|p| p.handle == handle) {
                    many.length = many.length - part.length + length;
                    part.length = length;
                }
            }
        }
    }

    pub(crate) fn push(&mut self, handle: ChunkHandle, length: u64) {
        let part = FilePart { handle, length };
        match &mut self.parts {
            Parts::None => self.parts = Parts::One(part),
            Parts::One(first) => {
                let length = first.length + length;
                self.parts = Parts::Many(Box::new(PartList { parts: vec![*first, part], length }));
            }
            Parts::Many(many) => {
                many.parts.push(part);
                many.length += length;
            }
        }
    }

    /// Replaces a part of the hole at `index` by a chunk of `length` bytes. `from` is its offset within the
    /// hole.
    pub(crate) fn fill_hole(&mut self, index: usize, handle: ChunkHandle, from: u64, length: u64) {
        let mut parts = self.parts().to_vec();
        let hole = parts[index];
        let hole_of = |length| FilePart { handle: ChunkHandle::HOLE, length };
        let pieces = [hole_of(from), FilePart { handle, length }, hole_of(hole.length - from - length)];
        parts.splice(index..=index, pieces.into_iter().filter(|p| p.length > 0));
        self.set_parts(parts);
    }

    /// Turns these chunks into holes, and merges adjacent holes: mounts estimate the disk use of a file by
    /// its number of parts.
    pub(crate) fn punch(&mut self, gone: &BTreeSet<ChunkHandle>) {
        let mut parts: Vec<FilePart> = vec![];
        for part in self.parts() {
            let handle = if gone.contains(&part.handle) { ChunkHandle::HOLE } else { part.handle };
            match parts.last_mut() {
                _ if handle == ChunkHandle::HOLE && part.length == 0 => {}
                Some(hole) if [hole.handle, handle] == [ChunkHandle::HOLE; 2] => hole.length += part.length,
                _ => parts.push(FilePart { handle, ..*part }),
            }
        }
        self.set_parts(parts);
    }

    /// Keeps the first `count` parts. With `last`, the last of them gets that length.
    pub(crate) fn truncate_parts(&mut self, count: usize, last: Option<u64>) {
        let mut parts = self.parts()[..count].to_vec();
        if let (Some(part), Some(length)) = (parts.last_mut(), last) {
            part.length = length;
        }
        self.set_parts(parts);
    }

    fn set_parts(&mut self, parts: Vec<FilePart>) {
        self.parts = match parts[..] {
            [] => Parts::None,
            [one] => Parts::One(one),
            _ => {
                let length = parts.iter().map(|p| p.length).sum();
                Parts::Many(Box::new(PartList { parts, length }))
            }
        };
    }

    pub(crate) fn check(&self) {
        assert_eq!(self.length(), self.parts().iter().map(|p| p.length).sum::<u64>());
        assert!(!matches!(&self.parts, Parts::Many(many) if many.parts.len() < 2));
    }
}

pub(crate) fn is_symlink_target(target: &[u8]) -> bool {
    !target.is_empty() && target.len() <= PATH_BYTES_MAX && !target.contains(&0)
}

impl Inode {
    pub(crate) fn directory(mode: u16, now: i64) -> Inode {
        Inode { mode, ..Inode::of(Body::Directory { entries: 0, directories: 0 }, now) }
    }

    pub(crate) fn file(mode: u16, now: i64, policy: u32) -> Inode {
        Inode { mode, policy, ..Inode::of(Body::File(FileBody { parts: Parts::None }), now) }
    }

    pub(crate) fn symlink(target: &[u8], now: i64) -> Inode {
        Inode { mode: 0o777, ..Inode::of(Body::Symlink { target: target.into() }, now) }
    }

    pub(crate) fn special(mode: u16, now: i64, kind: FileKind, device: u32) -> Inode {
        Inode { mode, ..Inode::of(Body::Special { kind, device }, now) }
    }

    fn of(body: Body, now: i64) -> Inode {
        Inode {
            mode: 0,
            has_open_chunk: false,
            uid: 0,
            gid: 0,
            policy: 0,
            mtime_ns: now,
            ctime_ns: now,
            parent: NO_PARENT,
            body,
        }
    }

    /// Permission bits.
    pub fn mode(&self) -> u16 {
        self.mode & 0o7777
    }

    pub(crate) fn set_mode(&mut self, mode: u16) {
        self.mode = self.mode & !0o7777 | mode & 0o7777;
    }

    pub(crate) fn origin(&self) -> Origin {
        match self.mode & (ORIGIN_PUT | ORIGIN_KEY) {
            0 => Origin::FileApi,
            ORIGIN_PUT => Origin::Put,
            _ => Origin::DirectoryKey,
        }
    }

    pub(crate) fn set_origin(&mut self, origin: Origin) {
        let bits = match origin {
            Origin::FileApi => 0,
            Origin::Put => ORIGIN_PUT,
            Origin::DirectoryKey => ORIGIN_KEY,
        };
        self.mode = self.mode & !(ORIGIN_PUT | ORIGIN_KEY) | bits;
    }

    /// After a change of the inode's name, attributes or entries: sets the change time, and ends
    /// `Origin::Put`.
    pub(crate) fn on_change(&mut self, now: i64) {
        self.ctime_ns = now;
        self.mode &= !ORIGIN_PUT;
    }

    /// Whether the access time was set, and equals the modification time.
    pub(crate) fn atime_is_mtime(&self) -> bool {
        self.mode & ATIME_IS_MTIME != 0
    }

    pub(crate) fn set_atime_is_mtime(&mut self, agree: bool) {
        self.mode = self.mode & !ATIME_IS_MTIME | if agree { ATIME_IS_MTIME } else { 0 };
    }

    /// Sets the owner. In a directory with the set-group-ID bit the inode gets the directory's group, and a
    /// new directory the bit as well.
    pub(crate) fn with_owner(mut self, owner: Owner, parent: &Inode) -> Inode {
        const SET_GROUP_ID: u16 = 0o2000;
        self.uid = owner.uid;
        self.gid = owner.gid;
        if parent.mode & SET_GROUP_ID != 0 {
            self.gid = parent.gid;
            if matches!(self.body, Body::Directory { .. }) {
                self.mode |= SET_GROUP_ID;
            }
        }
        self
    }

    /// Adds a chunk or hole at the end.
    pub(crate) fn push(&mut self, handle: ChunkHandle, length: u64) {
        self.has_open_chunk = handle != ChunkHandle::HOLE;
        self.file_mut().push(handle, length);
    }

    /// Updates the length of a chunk, which is final if the chunk is sealed.
    pub(crate) fn set_length(&mut self, handle: ChunkHandle, length: u64, sealed: bool) {
        let file = self.file_mut();
        file.set_length(handle, length);
        let last = file.parts().last().is_some_and(|p| p.handle == handle);
        self.has_open_chunk &= !(sealed && last);
    }

    pub(crate) fn file_mut(&mut self) -> &mut FileBody {
        match &mut self.body {
            Body::File(file) => file,
            _ => panic!("a chunk belongs to an inode that is no file"),
        }
    }
}
