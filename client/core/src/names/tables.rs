//! The storage of the name cache: the entries of each directory, the attributes of inodes, and the log times
//! before which replies are too stale to cache.

use super::ListingPage;
use crate::write_behind::Page;
use common::wire::client_master::{Attr, ChunkInfo, EntryPlus, FileKind, OVERWRITING};
use common::{ChunkHandle, FileId, Mutant, Time};
use std::collections::BTreeMap;
use std::ops::Bound;

/// With more names or inodes than this (about 50 MB), the cache is cleared.
const CACHE_ENTRIES_MAX: usize = 200_000;
/// The size of the cache is checked after this many insertions.
const SIZE_CHECK_INTERVAL: usize = 1024;
/// Maximum size of `CacheTables::change_times`. On overflow, its latest time is assumed for all names and
/// inodes.
const CHANGE_TIMES_MAX: usize = 4096;

/// An inode as the masters have reported it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CachedInode {
    /// The attributes. The length of a file whose last chunk is open may be out of date.
    pub attr: Attr,
    /// For a file: its last chunk, if that is open or the only one.
    pub chunk: Option<ChunkInfo>,
    /// Whether the inode is known to have no extended attributes. Only listings report this.
    pub lacks_xattrs: bool,
    /// The log time at which the masters read the inode.
    pub read_ns: u64,
}

impl CachedInode {
    pub fn from_listing(entry: EntryPlus, read_ns: u64) -> CachedInode {
        let EntryPlus { name: _, attr, chunk, has_xattrs } = entry;
        CachedInode { attr, chunk, lacks_xattrs: !has_xattrs, read_ns }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NameLookup {
    Found(FileId),
    Absent,
    /// A cache miss: the masters have to look the name up.
    Unknown,
}

#[derive(Debug)]
pub(super) struct Directory {
    /// The lease attempt (`CachedNames::lease_attempt`) under which the directory is registered with the
    /// masters.
    pub lease_attempt: u64,
    /// The generation of this table. Cached attributes are valid only while they carry the same generation.
    generation: u64,
    names: BTreeMap<Vec<u8>, NameLookup>,
    /// How far the directory was listed. In that range, a name without an entry does not exist.
    listed: Option<ListedRange>,
    /// The number of cache misses since the directory was last listed.
    misses: usize,
    pub last_used: Time,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum ListedRange {
    UpTo(Vec<u8>),
    All,
}

impl Directory {
    fn is_listed(&self, name: &[u8]) -> bool {
        match &self.listed {
            None => false,
            Some(ListedRange::UpTo(last)) => name <= &last[..],
            Some(ListedRange::All) => true,
        }
    }

    fn look_up(&self, name: &[u8]) -> NameLookup {
        match self.names.get(name) {
            Some(entry) => *entry,
            None if self.is_listed(name) => NameLookup::Absent,
            None => NameLookup::Unknown,
        }
    }

    fn set(&mut self, name: &[u8], entry: NameLookup) {
        // Store no entry if `look_up` gives the same result without it.
        let is_default =
            if self.is_listed(name) { entry == NameLookup::Absent } else { entry == NameLookup::Unknown };
        if is_default { _ = self.names.remove(name) } else { _ = self.names.insert(name.to_vec(), entry) }
    }
}

#[derive(Debug)]
struct InodeEntry {
    /// The registered directory with which the attributes are cached, and the generation of its table.
    directory: FileId,
    generation: u64,
    inode: CachedInode,
    /// When the cached link count expires.
    expiry: Time,
}

/// The cached directories and inodes. The caller checks that the lease is valid.
#[derive(Debug, Default)]
pub(super) struct CacheTables {
    pub directories: BTreeMap<FileId, Directory>,
    /// The values are boxed, since ascending ids leave the nodes of a B-tree half empty.
    inodes: BTreeMap<FileId, Box<InodeEntry>>,
    last_generation: u64,
    /// For each changed name or inode, the earliest log time at which a reply includes the change.
    change_times: BTreeMap<(FileId, Option<Vec<u8>>), u64>,
    /// The log time assumed for names and inodes that are missing from `change_times`.
    default_change_ns: u64,
    added_since_check: usize,
}

impl CacheTables {
    // --- answers ---------------------------------------------------------------------------------

    /// Looks a name up, if the directory is registered under this lease attempt.
    pub fn look_up(&mut self, now: Time, attempt: u64, directory: FileId, name: &[u8]) -> NameLookup {
        match self.directories.get_mut(&directory).filter(|known| known.lease_attempt == attempt) {
            Some(known) => {
                known.last_used = now;
                known.look_up(name)
            }
            None => NameLookup::Unknown,
        }
    }

    /// A cached inode, the directory with which it is cached, and its expiry time.
    pub fn inode(&mut self, now: Time, attempt: u64, inode: FileId) -> Option<(&CachedInode, FileId, Time)> {
        let node = self.inodes.get(&inode).filter(|node| now < node.expiry)?;
        let home = self.directories.get_mut(&node.directory)?;
        if home.lease_attempt != attempt || home.generation != node.generation {
            return None;
        }
        home.last_used = now;
        Some((&node.inode, node.directory, node.expiry))
    }

    pub fn is_listed(&self, directory: FileId) -> bool {
        self.directories.get(&directory).is_some_and(|known| known.listed == Some(ListedRange::All))
    }

    /// Up to `limit` names that follow `after`, and whether there are more. `None` unless all are cached.
    pub fn names_after(
        &self,
        attempt: u64,
        directory: FileId,
        after: &[u8],
        limit: usize,
    ) -> Option<Page<FileId>> {
        let known = self.directories.get(&directory)?;
        if known.lease_attempt != attempt || known.listed != Some(ListedRange::All) {
            return None;
        }
        let mut page = vec![];
        for (name, entry) in known.names.range::<[u8], _>((Bound::Excluded(after), Bound::Unbounded)) {
            match entry {
                NameLookup::Unknown if !Mutant::ListedWithoutDropped.on() => return None,
                NameLookup::Found(_) if page.len() == limit => return Some((page, true)),
                NameLookup::Found(inode) => page.push((name.clone(), *inode)),
                NameLookup::Absent | NameLookup::Unknown => {}
            }
        }
        Some((page, false))
    }

    pub fn inodes_in(&self, directory: FileId) -> Vec<FileId> {
        let names = self.directories.get(&directory).into_iter().flat_map(|known| known.names.values());
        names.filter_map(|entry| if let NameLookup::Found(id) = entry { Some(*id) } else { None }).collect()
    }

    /// Counts a cache miss. Returns the number of misses since the directory was last listed.
    pub fn count_miss(&mut self, directory: FileId) -> usize {
        self.directories.get_mut(&directory).map_or(0, |known| {
            known.misses += 1;
            known.misses
        })
    }

    // --- additions -------------------------------------------------------------------------------

    /// The table of a directory that is registered under this attempt.
    fn directory(&mut self, now: Time, attempt: u64, directory: FileId) -> &mut Directory {
        if self.directories.get(&directory).is_some_and(|known| known.lease_attempt != attempt) {
            // The table dates from an earlier lease, and may have missed invalidations.
            self.directories.remove(&directory);
        }
        self.directories.entry(directory).or_insert_with(|| {
            self.last_generation += 1;
            let names = BTreeMap::new();
            let listed = None;
            Directory {
                lease_attempt: attempt,
                generation: self.last_generation,
                names,
                listed,
                misses: 0,
                last_used: now,
            }
        })
    }

    /// Whether an answer that was read at this log time contains the last change.
    fn is_fresh(&self, directory: FileId, name: Option<&[u8]>, read_ns: u64) -> bool {
        let changed = self.change_times.get(&(directory, name.map(<[u8]>::to_vec)));
        Mutant::LateAnswerKept.on() || read_ns >= changed.copied().unwrap_or(self.default_change_ns)
    }

    pub fn add_name(
        &mut self,
        now: Time,
        attempt: u64,
        directory: FileId,
        name: &[u8],
        inode: Option<FileId>,
        read_ns: u64,
    ) {
        if self.is_fresh(directory, Some(name), read_ns) {
            let entry = inode.map_or(NameLookup::Absent, NameLookup::Found);
            self.directory(now, attempt, directory).set(name, entry);
            self.enforce_size_limit(1);
        }
    }

    pub fn add_inode(&mut self, now: Time, attempt: u64, home: FileId, known: CachedInode, until: Time) {
        let inode = known.attr.file;
        let is_newer = self.inodes.get(&inode).is_none_or(|node| node.inode.read_ns <= known.read_ns);
        if is_newer && self.is_fresh(inode, None, known.read_ns) {
            let generation = self.directory(now, attempt, home).generation;
            self.inodes.insert(
                inode,
                Box::new(InodeEntry { directory: home, generation, inode: known, expiry: until }),
            );
            self.enforce_size_limit(1);
        }
    }

    /// Caches a page of a listing. The attributes of files with several links expire at `linked_until`.
    pub fn add_page(
        &mut self,
        now: Time,
        attempt: u64,
        directory: FileId,
        page: ListingPage,
        linked_until: Time,
    ) {
        let ListingPage { after, entries, has_more, read_ns, may_cache: may } = page;
        if !may.name {
            return;
        }

        let last = entries.last().map(|(name, _)| name.clone());
        let end = match (has_more, last) {
            (false, _) => Bound::Unbounded,
            (true, Some(last)) => Bound::Included(last),
            (true, None) => return,
        };
        let first = if after.is_empty() { Bound::Unbounded } else { Bound::Excluded(after.to_vec()) };
        let range = (first, end.clone());

        // Names that have changed since the page was read keep their current state in the cache.
        let changed = self.change_times.range((directory, Some(vec![]))..(FileId(directory.0 + 1), None));
        let changed = changed.filter(|((_, name), at)| **at > read_ns && name.is_some());
        let changed: Vec<Vec<u8>> = changed.filter_map(|((_, name), _)| name.clone()).collect();
        if self.default_change_ns > read_ns {
            return;
        }

        let known = self.directory(now, attempt, directory);
        known.misses = 0;
        let before: Vec<(Vec<u8>, NameLookup)> =
            changed.iter().map(|name| (name.clone(), known.look_up(name))).collect();
        let old: Vec<Vec<u8>> = known.names.range(range).map(|(name, _)| name.clone()).collect();
        old.iter().for_each(|name| _ = known.names.remove(name));

        let is_contiguous = after.is_empty() || known.is_listed(after);
        match end {
            Bound::Unbounded if is_contiguous => known.listed = Some(ListedRange::All),
            Bound::Included(last) if is_contiguous && !known.is_listed(&last) => {
                known.listed = Some(ListedRange::UpTo(last))
            }
            _ => {}
        }

        let found = entries.iter().map(|(name, inode)| (name.clone(), NameLookup::Found(inode.attr.file)));
        known.names.extend(found);
        before.into_iter().for_each(|(name, entry)| known.set(&name, entry));

        // A file that is being overwritten in place changes its data without changing its attributes.
        let is_steady = |attr: &Attr| attr.kind != FileKind::File || attr.device & OVERWRITING == 0;
        let has_home = |attr: &Attr| attr.kind != FileKind::Directory && is_steady(attr);
        for (_, known) in entries.iter().filter(|(_, known)| has_home(&known.attr)) {
            if let Some(home) = may.attr {
                let until = if known.attr.links > 1 { linked_until } else { Time::NEVER };
                self.add_inode(now, attempt, home, known.clone(), until);
            }
        }
        self.enforce_size_limit(entries.len());
    }

    fn enforce_size_limit(&mut self, added: usize) {
        self.added_since_check += added;
        if self.added_since_check >= SIZE_CHECK_INTERVAL {
            self.added_since_check = 0;
            let names: usize = self.directories.values().map(|known| known.names.len()).sum();
            if names.max(self.inodes.len()) > CACHE_ENTRIES_MAX {
                self.forget_names();
            }
        }
    }

    // --- changes ---------------------------------------------------------------------------------

    /// Invalidates a `name`, or else the attributes of `at`. Replies read before `from_ns` are stale.
    pub fn invalidate(&mut self, at: FileId, name: Option<&[u8]>, from_ns: u64) {
        match name {
            Some(name) => {
                if let Some(known) = self.directories.get_mut(&at) {
                    known.set(name, NameLookup::Unknown);
                }
            }
            None => _ = self.inodes.remove(&at),
        }
        if self.change_times.len() >= CHANGE_TIMES_MAX {
            self.default_change_ns =
                self.change_times.values().copied().max().unwrap_or(0).max(self.default_change_ns);
            self.change_times.clear();
        }
        let last = self.change_times.entry((at, name.map(<[u8]>::to_vec))).or_insert(self.default_change_ns);
        *last = from_ns.max(*last);
    }

    /// Records the seal of a file's last chunk. Any later change of the file invalidates the entry first.
    pub fn on_sealed(&mut self, file: FileId, handle: ChunkHandle, length: u64) {
        let Some(CachedInode { attr, chunk, .. }) = self.inodes.get_mut(&file).map(|node| &mut node.inode)
        else {
            return;
        };
        if let Some(last) = chunk.as_mut().filter(|_| attr.open == Some(handle)) {
            last.config.sealed = Some(length);
            last.length = length;
            attr.open = None;
            attr.length = last.start + length;
            chunk.take_if(|_| attr.count > 1);
        }
    }

    /// Forgets a directory, and the attributes that belong to it.
    pub fn forget(&mut self, inode: FileId) {
        self.directories.remove(&inode);
        self.inodes.remove(&inode);
    }

    /// Evicts all entries of a hot directory except its subdirectories, which path resolution needs.
    pub fn keep_subdirectories(&mut self, directory: FileId) {
        let Some(known) = self.directories.get_mut(&directory) else { return };
        self.last_generation += 1;
        known.generation = self.last_generation;
        known.listed = None;
        let is_directory = |inode: &FileId| {
            self.inodes.get(inode).is_some_and(|node| node.inode.attr.kind == FileKind::Directory)
        };
        known.names.retain(|_, entry| matches!(entry, NameLookup::Found(inode) if is_directory(inode)));
    }

    /// Forgets all names and inodes. The directories stay registered.
    pub fn forget_names(&mut self) {
        self.inodes.clear();
        for known in self.directories.values_mut() {
            known.names.clear();
            known.listed = None;
            known.misses = 0;
        }
    }

    /// Clears everything, even the log times of changes: the masters may have been restored from a backup.
    pub fn forget_all(&mut self) {
        *self = CacheTables { last_generation: self.last_generation, ..CacheTables::default() };
    }
}
