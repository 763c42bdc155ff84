//! The names and attributes in delegated directories.

use super::{DirectoryRecalls, Place};
use common::wire::client_master::{Attr, FileKind, Policy, SNAPSHOT_DIR};
use common::wire::path::{Route, entry_path};
use common::{FileId, Span, Time};
use std::collections::BTreeMap;
use std::ops::Bound;

/// A recall also returns all directories that no program has used for this long.
const DIRECTORY_IDLE_AFTER: Span = Span::from_ms(1000);

/// With more inodes than this, directories that no program uses are returned.
const NODES_SOFT_LIMIT: usize = 200_000;
/// With more inodes than this, directories that programs use are returned, too.
const NODES_HARD_LIMIT: usize = 2 * NODES_SOFT_LIMIT;

/// Maximum number of entries of a directory whose delegation is requested before a program changes it.
pub const EARLY_ENTRIES_MAX: u64 = 256;

/// One page of a listing: entries in the masters' order, and whether more follow.
pub type Page<T> = (Vec<(Vec<u8>, T)>, bool);

#[derive(Debug, Default)]
pub(super) struct DelegatedTables {
    directories: BTreeMap<FileId, Directory>,
    /// The values are boxed, since ascending ids leave the nodes of a B-tree half empty.
    nodes: BTreeMap<FileId, Box<LocalInode>>,
    /// Directories whose delegation is requested, with the time of any recall that overtook the reply.
    requested_dirs: BTreeMap<FileId, Option<Time>>,
    /// The recall times of directories that have no table, because the reply that granted the delegation was
    /// lost, or the directory was removed locally.
    recalled_without_table: BTreeMap<FileId, Time>,
}

#[derive(Debug)]
pub(super) struct Directory {
    /// All names in the directory. A name without an inode must be looked up at the masters.
    entries: BTreeMap<Box<[u8]>, Option<FileId>>,
    pub policy: Policy,
    /// The nearest directory with a quota.
    pub quota_root: Option<FileId>,
    /// Whether the delegation must be returned.
    is_recalled: bool,
    /// When the masters first recalled the directory for another client.
    recalled_at: Option<Time>,
    pub delegated_at: Time,
    last_used: Time,
}

#[derive(Debug)]
pub(super) struct LocalInode {
    /// The parent directory. A delegated directory whose parent is unknown here refers to itself.
    pub directory: FileId,
    pub attr: Attr,
    /// Whether `attr` is certainly current. A file older than the delegation may be open on another client.
    pub is_current: bool,
    /// Whether `attr` is from the masters' listing, and only other clients' writes can have changed it.
    pub matches_listing: bool,
}

pub(super) enum Entry {
    Found(FileId),
    Absent,
    Unknown,
}

impl DelegatedTables {
    pub fn directory(&self, directory: FileId) -> Option<&Directory> {
        self.directories.get(&directory)
    }

    /// Returns the directory and marks it as used, unless it was recalled.
    pub fn use_directory(&mut self, directory: FileId, now: Time) -> Option<&mut Directory> {
        let known = self.directories.get_mut(&directory).filter(|known| !known.is_recalled)?;
        known.last_used = now;
        Some(known)
    }

    /// Registers a delegation request. `false` if the directory is held, requested or being returned.
    pub fn begin_request(&mut self, directory: FileId) -> bool {
        let is_free = !self.directories.contains_key(&directory)
            && !self.recalled_without_table.contains_key(&directory)
            && !self.requested_dirs.contains_key(&directory);
        if is_free {
            self.requested_dirs.insert(directory, None);
        }
        is_free
    }

    pub fn end_request(&mut self, directory: FileId) {
        if let Some(recalled_at) = self.requested_dirs.remove(&directory).flatten() {
            self.recalled_without_table.insert(directory, recalled_at);
        }
    }

    pub fn add_directory(
        &mut self,
        attr: Attr,
        policy: Policy,
        quota: Option<FileId>,
        entries: Vec<(Vec<u8>, Attr)>,
        now: Time,
    ) {
        let directory = attr.file;
        let Some(recalled_at) = self.requested_dirs.remove(&directory) else { return };

        let mut names = BTreeMap::new();
        for (name, attr) in entries {
            names.insert(name.into(), Some(attr.file));
            self.add_node(directory, attr);
        }
        self.directories.insert(
            directory,
            Directory {
                entries: names,
                policy,
                quota_root: quota,
                is_recalled: recalled_at.is_some(),
                recalled_at,
                delegated_at: now,
                last_used: now,
            },
        );

        // The directory may have been renamed locally since the masters replied.
        let known = self.nodes.get(&directory).map(|node| (node.directory, node.attr.ctime_ns));
        let (parent, ctime_ns) = known.unwrap_or((directory, attr.ctime_ns));
        let ctime_ns = ctime_ns.max(attr.ctime_ns);
        self.nodes.insert(directory, Box::new(LocalInode::current(parent, Attr { ctime_ns, ..attr })));
    }

    /// Adds an inode from the masters' listing of a directory.
    fn add_node(&mut self, directory: FileId, attr: Attr) {
        let is_file = attr.kind == FileKind::File;
        let is_held = self.directories.contains_key(&attr.file);
        match self.nodes.get_mut(&attr.file) {
            Some(node) if is_held || node.is_current => node.directory = directory,
            _ => {
                // Another client may have a file open, or work in a directory.
                let is_current = !is_file && attr.kind != FileKind::Directory;
                let is_as_listed = is_file && attr.links == 1;
                self.nodes.insert(
                    attr.file,
                    Box::new(LocalInode { directory, attr, is_current, matches_listing: is_as_listed }),
                );
            }
        }
    }

    /// Adds a locally created directory, which counts as delegated since no other client knows it.
    pub fn add_child_directory(&mut self, parent: FileId, directory: FileId, now: Time) {
        let Directory { policy, quota_root: quota, .. } = &self.directories[&parent];
        let new = Directory {
            entries: BTreeMap::new(),
            policy: policy.clone(),
            quota_root: *quota,
            is_recalled: false,
            recalled_at: None,
            delegated_at: now,
            last_used: now,
        };
        self.directories.insert(directory, new);
    }

    pub fn remove_directory(&mut self, directory: FileId) {
        self.recalled_without_table.remove(&directory);
        let Some(known) = self.directories.remove(&directory) else { return };
        for inode in known.entries.into_values().flatten() {
            if !self.directories.contains_key(&inode) {
                self.nodes.remove(&inode);
            }
        }
        let above = self.nodes.get(&directory).map(|node| node.directory);
        if above.is_some_and(|above| above != directory && self.directories.contains_key(&above)) {
            // The parent stays delegated, and still needs the inode.
            self.forget_attr(directory)
        } else {
            drop(self.nodes.remove(&directory))
        }
    }

    pub fn on_recalls(&mut self, recalls: &DirectoryRecalls, now: Time) {
        let want = |directory: &FileId, recalled_at: &mut Option<Time>| {
            if recalls.all || recalls.directories.contains(directory) {
                recalled_at.get_or_insert(now);
            }
        };
        for (directory, known) in &mut self.directories {
            want(directory, &mut known.recalled_at);
            known.is_recalled |=
                known.recalled_at.is_some() || now.since(known.last_used) > DIRECTORY_IDLE_AFTER;
        }
        self.requested_dirs.iter_mut().for_each(|(directory, recalled_at)| want(directory, recalled_at));
        let is_unknown = |directory: &&FileId| {
            !self.directories.contains_key(directory) && !self.requested_dirs.contains_key(directory)
        };
        for directory in recalls.directories.iter().filter(is_unknown) {
            self.recalled_without_table.entry(*directory).or_insert(now);
        }
    }

    /// The time of the oldest recall that is still outstanding.
    pub fn oldest_recall(&self) -> Option<Time> {
        let known = self.directories.values().filter_map(|known| known.recalled_at);
        known.chain(self.recalled_without_table.values().copied()).min()
    }

    /// Whether another client needs a directory.
    pub fn is_wanted_back(&self, directory: FileId) -> bool {
        self.directories.get(&directory).is_none_or(|known| known.recalled_at.is_some())
    }

    pub fn trim(&mut self, now: Time) {
        if self.nodes.len() > NODES_SOFT_LIMIT {
            self.on_recalls(&DirectoryRecalls::default(), now);
        }
        let is_too_large =
            self.nodes.len() > NODES_HARD_LIMIT && !self.directories.values().any(|d| d.is_recalled);
        if is_too_large && let Some(largest) = self.directories.values_mut().max_by_key(|d| d.entries.len()) {
            largest.is_recalled = true;
        }
    }

    pub fn recalled_dirs(&self) -> impl Iterator<Item = FileId> + '_ {
        let recalled = self.directories.iter().filter(|(_, known)| known.is_recalled);
        recalled.map(|(directory, _)| *directory).chain(self.recalled_without_table.keys().copied())
    }

    pub fn node(&self, inode: FileId) -> Option<&LocalInode> {
        self.nodes.get(&inode).map(Box::as_ref)
    }

    /// Returns an inode for a local change, after which it no longer matches the masters' listing.
    pub fn node_mut(&mut self, inode: FileId) -> Option<&mut LocalInode> {
        let node = self.nodes.get_mut(&inode)?;
        node.matches_listing = false;
        Some(node)
    }

    pub fn remove_node(&mut self, inode: FileId) {
        self.nodes.remove(&inode);
        self.directories.remove(&inode);
    }

    pub fn entry(&self, directory: FileId, name: &[u8]) -> Entry {
        // The snapshot directory exists everywhere, but is in no listing. Invalid names are left to the
        // masters, which give the reason.
        if name == SNAPSHOT_DIR || !is_valid_name(name) {
            return Entry::Unknown;
        }
        match self.directories.get(&directory).map(|known| known.entries.get(name)) {
            Some(Some(Some(inode))) => Entry::Found(*inode),
            Some(None) => Entry::Absent,
            Some(Some(None)) | None => Entry::Unknown,
        }
    }

    /// Up to `limit` names that follow `after` in a delegated directory, and whether there are more. `None`
    /// if any of these names must be looked up at the masters.
    pub fn names_after(&self, directory: FileId, after: &[u8], limit: usize) -> Option<Page<FileId>> {
        let entries = &self.directories.get(&directory)?.entries;
        let mut rest = entries.range::<[u8], _>((Bound::Excluded(after), Bound::Unbounded));
        let names = rest.by_ref().take(limit).map(|(name, inode)| inode.map(|inode| (name.to_vec(), inode)));
        let names = names.collect::<Option<_>>()?;
        Some((names, rest.next().is_some()))
    }

    pub fn directories_below(&self, directories: &[FileId]) -> Vec<FileId> {
        let entries = directories.iter().filter_map(|directory| self.directories.get(directory));
        let inodes = entries.flat_map(|known| known.entries.values().flatten().copied());
        let is_small = |inode: &FileId| {
            let attr = self.nodes.get(inode).map(|node| &node.attr);
            attr.is_some_and(|attr| attr.kind == FileKind::Directory && attr.count <= EARLY_ENTRIES_MAX)
        };
        inodes.filter(is_small).collect()
    }

    /// Whether a delegated directory is empty, if that is known.
    pub fn is_empty(&self, directory: FileId) -> Option<bool> {
        let entries = &self.directories.get(&directory)?.entries;
        if entries.values().any(Option::is_some) { Some(false) } else { entries.is_empty().then_some(true) }
    }

    pub fn add_entry(&mut self, place: &Place, attr: Attr, time_ns: i64) {
        self.update_counts(place.directory, 1, attr.kind == FileKind::Directory, time_ns);
        let known = self.directories.get_mut(&place.directory).expect("it is delegated");
        known.entries.insert(place.name[..].into(), Some(attr.file));
        self.nodes.insert(attr.file, Box::new(LocalInode::current(place.directory, attr)));
    }

    pub fn remove_entry(&mut self, place: &Place, time_ns: i64) {
        let known = self.directories.get_mut(&place.directory).expect("it is delegated");
        let inode = known.entries.remove(&place.name[..]).flatten();
        let is_directory = inode
            .and_then(|inode| self.nodes.get(&inode))
            .is_some_and(|n| n.attr.kind == FileKind::Directory);
        self.update_counts(place.directory, -1, is_directory, time_ns);
    }

    /// Moves an entry, and returns the attributes of its inode.
    pub fn move_entry(&mut self, from: &Place, to: &Place, time_ns: i64) -> Attr {
        let inode = match self.entry(from.directory, &from.name) {
            Entry::Found(inode) => inode,
            Entry::Absent | Entry::Unknown => unreachable!("the caller has looked it up"),
        };
        self.remove_entry(from, time_ns);
        let mut node = self.nodes.remove(&inode).expect("the caller has seen it");
        node.attr.ctime_ns = time_ns;
        let attr = node.attr.clone();
        self.add_entry(to, node.attr, time_ns);
        self.nodes.get_mut(&inode).expect("just added").is_current = node.is_current;
        attr
    }

    /// Updates a directory's entry count, link count and times after an entry was added or removed.
    fn update_counts(&mut self, directory: FileId, by: i64, is_directory: bool, time_ns: i64) {
        let attr = &mut self.nodes.get_mut(&directory).expect("a delegated directory has attributes").attr;
        attr.count = attr.count.saturating_add_signed(by);
        if is_directory {
            attr.links = attr.links.saturating_add_signed(by as i32);
        }
        attr.mtime_ns = time_ns;
        attr.ctime_ns = time_ns;
    }

    pub fn forget_name(&mut self, directory: FileId, name: &[u8]) {
        let Some(known) = self.directories.get_mut(&directory) else { return };
        if let Some(inode) = known.entries.insert(name.into(), None).flatten()
            && !self.directories.contains_key(&inode)
        {
            // Without its entry, the inode would leak when the directory is returned.
            self.nodes.remove(&inode);
        }
        self.forget_attr(directory);
    }

    pub fn on_linked(&mut self, inode: FileId) {
        if let Some(node) = self.node_mut(inode) {
            // Zero means unknown: this mount does not learn when the link count returns to 1.
            node.is_current = false;
            node.attr.links = 0;
        }
    }

    pub fn forget_attr(&mut self, inode: FileId) {
        if let Some(node) = self.node_mut(inode) {
            node.is_current = false;
        }
    }
}

fn is_valid_name(name: &[u8]) -> bool {
    Route::of(&entry_path(FileId::ROOT, name)).is_ok_and(|route| route.names == [name])
}
