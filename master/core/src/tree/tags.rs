//! The content tags of a tree. Listings need one for each key, so they are kept apart from extended
//! attributes, which would take several times as much memory.

use crate::tree::packed::{PackedBlock, PackedMap};
use common::FileId;
use common::wire::objects::{ContentTag, Crc};
use std::sync::Arc;

/// Digests of the data of files.
#[derive(Clone, Debug)]
pub(crate) struct Tags(PackedMap<FileId, PackedTag>);

/// A `ContentTag` with less padding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PackedTag {
    md5: [u8; 16],
    crc: u64,
    kind: CrcKind,
    parts: u16,
}

const _: () = assert!(size_of::<PackedTag>() == 32);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CrcKind {
    Crc32,
    Crc32c,
    Crc64Nvme,
}

impl PackedTag {
    pub fn of(ContentTag { md5, parts, crc }: ContentTag) -> PackedTag {
        let (kind, crc) = match crc {
            Crc::Crc32(crc) => (CrcKind::Crc32, crc.into()),
            Crc::Crc32c(crc) => (CrcKind::Crc32c, crc.into()),
            Crc::Crc64Nvme(crc) => (CrcKind::Crc64Nvme, crc),
        };
        PackedTag { md5, crc, kind, parts }
    }

    pub fn unpack(&self) -> ContentTag {
        let crc = match self.kind {
            CrcKind::Crc32 => Crc::Crc32(self.crc as u32),
            CrcKind::Crc32c => Crc::Crc32c(self.crc as u32),
            CrcKind::Crc64Nvme => Crc::Crc64Nvme(self.crc),
        };
        ContentTag { md5: self.md5, parts: self.parts, crc }
    }
}

impl Tags {
    pub fn new(tags: PackedMap<FileId, PackedTag>) -> Tags {
        Tags(tags)
    }

    pub fn blocks(&self) -> impl Iterator<Item = &Arc<PackedBlock<PackedTag>>> {
        self.0.blocks()
    }

    pub fn get(&self, id: FileId) -> Option<ContentTag> {
        self.0.get(&id).map(PackedTag::unpack)
    }

    pub fn set(&mut self, id: FileId, tag: Option<ContentTag>) {
        self.0.set(id, tag.map(PackedTag::of));
    }

    pub fn iter(&self) -> impl Iterator<Item = (FileId, ContentTag)> {
        self.0.iter().map(|(id, tag)| (id, tag.unpack()))
    }

    /// The changes that turn `other` into `self`.
    pub fn diff_from<'a>(&'a self, other: &'a Tags) -> impl Iterator<Item = (FileId, Option<ContentTag>)> {
        self.0.diff_from(&other.0).map(|(id, tag)| (id, tag.map(PackedTag::unpack)))
    }
}
