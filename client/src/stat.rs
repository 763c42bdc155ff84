//! What lookups and listings return: attributes, with as much as is known of the chunks and the length.

use crate::{Error, Result};
use client_core::Layout;
use client_core::names::CachedInode;
use common::Serial;
use common::wire::client_master::{Attr, ChunkInfo, Entry, EntryPlus, FileKind, MasterReply, OVERWRITING};

/// What the masters know of a path.
#[derive(Clone, Debug)]
pub struct CachedStat {
    /// The attributes. The length of an open file may be out of date.
    pub attr: Attr,
    /// For a file: its last chunk, if that is open or the only one.
    pub(crate) chunk: Option<ChunkInfo>,
    /// The length that the primary of an open last chunk has reported since the lookup.
    pub(crate) reported_length: Option<ReportedLength>,
    /// The log time at which the masters read the attributes; 0 unless the client has a name cache.
    pub(crate) read_ns: u64,
}

impl CachedStat {
    pub(crate) fn new(attr: Attr, chunk: Option<ChunkInfo>) -> CachedStat {
        CachedStat { attr, chunk, reported_length: None, read_ns: 0 }
    }

    /// The content of `MasterReply::AttrAndChunk`.
    pub(crate) fn of_reply(reply: MasterReply, action: &'static str) -> Result<CachedStat> {
        let MasterReply::AttrAndChunk { attr, chunk } = reply else { return Err(Error::Unexpected(action)) };
        Ok(CachedStat::new(attr, chunk))
    }

    /// Whether a later answer has the same length and last sequence number as the primary has reported.
    #[doc(hidden)]
    pub fn agrees(&self, seen: &ExactStat) -> bool {
        self.reported_length.is_some_and(|l| (l.length, l.serial) == (seen.attr.length, seen.serial))
    }

    /// Whether the length must still be requested from the primary of an open last chunk.
    pub fn lacks_length(&self) -> bool {
        let is_open = self.chunk.as_ref().is_some_and(|chunk| chunk.config.sealed.is_none());
        is_open && self.reported_length.is_none()
    }

    /// Converts the lookup of a file that was just created or emptied, whose length is therefore exact.
    pub(crate) fn into_exact_empty(self) -> ExactStat {
        let layout = Some(Layout::new(self.chunk.into_iter().collect(), 0));
        ExactStat { layout, ..ExactStat::from(self.attr) }
    }
}

impl From<Attr> for CachedStat {
    fn from(attr: Attr) -> CachedStat {
        CachedStat::new(attr, None)
    }
}

impl From<CachedInode> for CachedStat {
    fn from(CachedInode { attr, chunk, lacks_xattrs: _, read_ns }: CachedInode) -> CachedStat {
        CachedStat { attr, chunk, reported_length: None, read_ns }
    }
}

/// The length and last sequence number of a chunk, according to its primary.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReportedLength {
    pub length: u64,
    pub serial: Serial,
}

/// An entry of a directory.
#[derive(Clone, Debug)]
pub struct DirEntry {
    /// The name within the directory.
    pub name: Vec<u8>,
    /// The entry's attributes, as the masters know them.
    pub known: CachedStat,
    /// Whether the entry may have extended attributes.
    pub may_have_xattrs: bool,
}

impl From<EntryPlus> for DirEntry {
    fn from(EntryPlus { name, attr, chunk, has_xattrs }: EntryPlus) -> DirEntry {
        DirEntry { name, known: CachedStat::new(attr, chunk), may_have_xattrs: has_xattrs }
    }
}

impl From<Entry> for DirEntry {
    fn from(Entry { name, attr }: Entry) -> DirEntry {
        DirEntry { name, known: CachedStat::from(attr), may_have_xattrs: true }
    }
}

impl From<DirEntry> for Entry {
    fn from(DirEntry { name, known, .. }: DirEntry) -> Entry {
        Entry { name, attr: known.attr }
    }
}

/// The state of a path at one moment.
#[derive(Clone, Debug)]
pub struct ExactStat {
    /// The attributes, with the exact length.
    pub attr: Attr,
    /// Sequence number of the open last chunk, which changes with each write to it; 0 if there is none.
    pub serial: Serial,
    /// Modification and change time as the masters know them, in nanoseconds since 1970. `attr` can contain
    /// the time of a later write by this client.
    pub reported_times: (i64, i64),
    /// The log time at which the masters read the attributes; 0 unless the client has a name cache.
    pub read_ns: u64,
    pub(crate) layout: Option<Layout>,
}

impl From<Attr> for ExactStat {
    fn from(attr: Attr) -> ExactStat {
        let reported_times = (attr.mtime_ns, attr.ctime_ns);
        let serial = Serial(0);
        ExactStat { reported_times, attr, serial, read_ns: 0, layout: None }
    }
}

impl ExactStat {
    /// The mtime and ctime as a version of the data. `None` while unreported overwrites are possible.
    pub fn version(&self) -> Option<(i64, i64)> {
        let overwriting = self.attr.kind == FileKind::File && self.attr.device & OVERWRITING != 0;
        (!overwriting).then_some(self.reported_times)
    }

    /// The state of a new file without data, and with this chunk.
    #[doc(hidden)]
    pub fn of_new(attr: Attr, chunk: Option<ChunkInfo>) -> ExactStat {
        CachedStat::new(attr, chunk).into_exact_empty()
    }
}
