//! Owns `Tree`, the tree of names with its inodes and totals, and `FilePolicies`. It imports no other folder.
//! The maps of a tree share their structure with copies, so copying it takes no time, and a copy never
//! changes.

mod attribute_totals;
mod check;
mod data_times;
mod homes;
pub(crate) mod inode;
mod name;
pub(crate) mod names;
pub(crate) mod packed;
pub(crate) mod policies;
pub(crate) mod tables;
pub(crate) mod tags;
pub(crate) mod totals;
pub(crate) mod uploads;

use crate::{Answer, ROOT};
use attribute_totals::AttributeTotals;
use common::limits::PATH_BYTES_MAX;
use common::wire::client_master::{Policy, SetTime};
use common::wire::path::Route;
use common::{Code, FileId, Refusal};
use data_times::DataTimes;
use imbl::OrdMap;
use inode::{Body, FileBody, FilePart, Inode, NO_PARENT, RareAttrs};
use names::{Dentry, Names};
use packed::PackedMap;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tables::PagedTables;
use tags::Tags;
use totals::Totals;
use uploads::UploadIndex;

/// Directories, and the inodes that they name.
#[derive(Clone, Debug)]
pub(crate) struct Tree {
    inodes: PackedMap<FileId, Inode>,
    dentries: Names,
    policies: OrdMap<FileId, Policy>,
    /// The totals of everything below each directory that is not empty.
    totals: PackedMap<FileId, Totals>,
    /// The bytes of extended attributes below each directory. Complete only in the live tree.
    attribute_totals: AttributeTotals,
    /// The attributes that few inodes have.
    extras: PackedMap<FileId, Arc<RareAttrs>>,
    /// Digests of the data of objects. Any change to a file's data removes its tag.
    tags: Tags,
    /// When the data of files last changed. Complete only in the live tree.
    data_times: DataTimes,
    /// The directories with multipart uploads. Complete only in the live tree.
    uploads: UploadIndex,
    /// Inodes that the current log entry has changed, and whether they got or lost a name.
    changed_inodes: Vec<(FileId, bool)>,
    /// Unnamed inodes whose totals or extended attributes the current log entry has changed.
    resized_orphans: Vec<FileId>,
}

/// The sticky bit: in such a directory, users can remove only what they own.
const STICKY: u16 = 0o1000;

pub(crate) fn refuse<T>(code: Code, path: &[u8]) -> Answer<T> {
    Err(Refusal::new(code, String::from_utf8_lossy(path)))
}

/// Refuses a request about a path or name unless `holds`.
pub(crate) fn require_at(holds: bool, code: Code, path: &[u8]) -> Answer<()> {
    if holds { Ok(()) } else { refuse(code, path) }
}

/// `found`, or a refusal about a path or name that does not exist.
pub(crate) fn or_not_found<T>(found: Option<T>, path: &[u8]) -> Answer<T> {
    found.map_or_else(|| refuse(Code::NotFound, path), Ok)
}

/// Splits a path into its names, or refuses it.
pub(crate) fn route(path: &[u8]) -> Answer<Route<'_>> {
    Route::of(path).or_else(|code| refuse(code, path))
}

/// The result of `Tree::path_from_top` as a whole path, if it begins at the root.
fn absolute_path(top: FileId, path: Vec<u8>) -> Option<Vec<u8>> {
    (top == ROOT).then(|| if path.is_empty() { b"/".to_vec() } else { path })
}

impl Tree {
    /// A tree with an empty root.
    pub fn new() -> Tree {
        let mut tree = Tree::restore(PagedTables::default());
        tree.inodes.insert(ROOT, Inode::directory(0o755, 0));
        tree
    }

    pub fn child(&self, parent: FileId, name: &[u8]) -> Option<FileId> {
        self.dentries.get(parent, name)
    }

    pub fn resolve(&self, path: &[u8]) -> Answer<FileId> {
        let route = route(path)?;
        self.walk(route.from, &route.names, path)
    }

    /// The inode that these names lead to from `from`. `path` is for the refusal.
    pub fn walk(&self, from: FileId, names: &[&[u8]], path: &[u8]) -> Answer<FileId> {
        require_at(self.inodes.contains_key(&from), Code::NoSuchFileId, path)?;
        let mut at = from;
        for name in names {
            let child = self.child(at, name);
            // Only directories have entries, so the parent's type is checked only if the name is missing.
            require_at(child.is_some() || self.is_directory(at), Code::NotADirectory, path)?;
            at = or_not_found(child, path)?;
        }
        Ok(at)
    }

    /// The last inode on a path that exists, after the directory through which the path reaches it.
    pub fn existing_end(&self, path: &[u8]) -> Answer<(Option<FileId>, FileId)> {
        let route = route(path)?;
        let mut above = None;
        let mut at = self.walk(route.from, &[], path)?;
        for name in route.names {
            let Some(child) = self.child(at, name) else { break };
            above = Some(at);
            at = child;
        }
        Ok((above, at))
    }

    pub fn directory_at(&self, path: &[u8]) -> Answer<FileId> {
        let id = self.resolve(path)?;
        if self.is_directory(id) { Ok(id) } else { refuse(Code::NotADirectory, path) }
    }

    /// Refuses to let an unprivileged user remove an entry of a directory with the sticky bit, unless the
    /// user owns the entry or the directory. Without `user`, nothing is refused. `path` is for the refusal.
    pub fn check_sticky_bit(&self, user: Option<u32>, dir: FileId, id: FileId, path: &[u8]) -> Answer<()> {
        let of_dir = &self.inodes[&dir];
        let of_it = &self.inodes[&id];
        let is_sticky = of_dir.mode() & STICKY != 0;
        let may_remove = user.is_none_or(|user| !is_sticky || of_dir.uid == user || of_it.uid == user);
        require_at(may_remove, Code::NotYours, path)
    }

    pub fn refuse_move_into_itself(&self, id: FileId, parent: FileId, path: &[u8]) -> Answer<()> {
        require_at(!self.encloses(id, parent), Code::BadArgument, path)
    }

    pub fn is_directory(&self, id: FileId) -> bool {
        matches!(self.inodes[&id].body, Body::Directory { .. })
    }

    pub fn file(&self, id: FileId) -> Option<&FileBody> {
        match &self.inodes.get(&id)?.body {
            Body::File(file) => Some(file),
            _ => None,
        }
    }

    /// The last chunk or hole of a file, and the offset at which it begins.
    pub fn last_part(&self, file: FileId) -> Option<(FilePart, u64)> {
        let body = self.file(file)?;
        body.parts().last().map(|last| (*last, body.length() - last.length))
    }

    pub fn has_xattrs(&self, id: FileId) -> bool {
        self.extras.get(&id).is_some_and(|extra| !extra.xattrs.is_empty())
    }

    // --- names ---------------------------------------------------------------------------

    /// Adds a name for an inode: its first or another one.
    pub fn link(&mut self, parent: FileId, name: Vec<u8>, child: FileId, now: i64) {
        let before = self.dentries.insert(Dentry { directory: parent, name: &name, child });
        assert!(before.is_none(), "the name was taken");
        self.uploads.on_link(parent, &name);
        self.count_entry(parent, child, 1, now);
        let owning_dir = self.inodes[&child].parent;
        if owning_dir == NO_PARENT {
            self.set_owning_directory(child, parent);
        } else {
            self.keep_data_time(child, now);
            self.change_extra(child, |extra| {
                if extra.links_by_dir.is_empty() {
                    extra.count_link(owning_dir, 1);
                }
                extra.count_link(parent, 1);
            });
        }
        self.change(child, |inode| inode.on_change(now));
        self.changed_inodes.push((child, true));
    }

    /// Removes a name. Returns its inode, and whether that has another name.
    pub fn unlink(&mut self, parent: FileId, name: &[u8], now: i64) -> (FileId, bool) {
        let child = self.dentries.remove(parent, name).expect("the caller looked the name up");
        self.uploads.on_unlink(parent, name);
        self.count_entry(parent, child, -1, now);
        self.keep_data_time(child, now);
        self.change(child, |inode| inode.on_change(now));
        self.changed_inodes.push((child, true));

        if self.link_count(child) == 1 {
            self.set_owning_directory(child, NO_PARENT);
            return (child, false);
        }

        let owning_dir = self.inodes[&child].parent;
        let mut heir = owning_dir;
        self.change_extra(child, |extra| {
            extra.count_link(parent, -1);
            if extra.links_by_dir.iter().all(|(at, _)| *at != owning_dir) {
                heir = extra.links_by_dir[0].0;
            }
            if extra.links_by_dir.iter().map(|(_, count)| *count).sum::<u32>() == 1 {
                extra.links_by_dir.clear();
            }
        });
        if heir != owning_dir {
            self.set_owning_directory(child, heir);
        }
        (child, true)
    }

    pub fn link_count(&self, id: FileId) -> u32 {
        let named = u32::from(self.inodes[&id].parent != NO_PARENT);
        let several =
            self.extras.get(&id).map_or(0, |e| e.links_by_dir.iter().map(|(_, count)| *count).sum());
        several.max(named)
    }

    /// All names of a file, of which the caller knows one. Those in its owning directory come first. For a
    /// file with several names, this searches each directory that has one.
    pub fn names_of(&self, id: FileId, dir: FileId, name: &[u8]) -> Vec<(FileId, Vec<u8>)> {
        let mut counts = self.extras.get(&id).map_or(vec![], |extra| extra.links_by_dir.clone());
        if counts.is_empty() {
            return vec![(dir, name.to_vec())];
        }
        let owning_dir = self.inodes[&id].parent;
        counts.sort_by_key(|(dir, _)| (*dir != owning_dir, *dir));
        let in_dir = |(dir, count): (FileId, u32)| {
            let named = self.entries(dir).filter(move |(child, _)| *child == id).take(count as usize);
            named.map(move |(_, name)| (dir, name.to_vec()))
        };
        counts.into_iter().flat_map(in_dir).collect()
    }

    /// The directories that name an inode.
    pub fn parents(&self, id: FileId) -> Vec<FileId> {
        let owner = self.inodes.get(&id).map(|inode| inode.parent);
        match self.links_by_dir(id) {
            [] => owner.into_iter().filter(|owner| *owner != NO_PARENT).collect(),
            names => names.iter().map(|(parent, _)| *parent).collect(),
        }
    }

    /// Whether a directory can be reached from the root.
    pub fn is_live(&self, directory: FileId) -> bool {
        directory == ROOT || self.ancestors(directory).last() == Some(ROOT)
    }

    /// Makes `parent` the owning directory of an inode; with `NO_PARENT`, it has none.
    fn set_owning_directory(&mut self, id: FileId, parent: FileId) {
        self.move_usage_to(id, parent);
        self.changed_inodes.push((id, false));
    }

    /// Moves an inode's usage to another owning directory, without recording a change for the mounts' caches.
    pub fn move_usage_to(&mut self, id: FileId, parent: FileId) {
        let weight = self.subtree_totals(id);
        let attributes = self.attribute_bytes(id);
        let before = self.inodes[&id].parent;
        if before != NO_PARENT {
            self.update_totals(before, weight, Totals::NOTHING);
            self.update_attribute_totals(before, attributes, 0);
        }
        self.inodes.get_mut(&id).expect("the inode exists").parent = parent;
        if parent != NO_PARENT {
            self.update_totals(parent, Totals::NOTHING, weight);
            self.update_attribute_totals(parent, 0, attributes);
        }
    }

    fn count_entry(&mut self, parent: FileId, child: FileId, by: i64, now: i64) {
        let one_more = if self.is_directory(child) { by } else { 0 };
        self.keep_atime(parent);
        self.change(parent, |inode| {
            let Body::Directory { entries, directories } = &mut inode.body else {
                panic!("{parent} is no directory")
            };
            *entries = entries.checked_add_signed(by).expect("entries are counted");
            *directories = directories.checked_add_signed(one_more).expect("directories are counted");
            inode.mtime_ns = now;
            inode.on_change(now);
        });
    }

    // --- inodes --------------------------------------------------------------------------

    /// Changes an inode, but nothing that the totals count.
    pub fn change(&mut self, id: FileId, how: impl FnOnce(&mut Inode)) {
        how(self.inodes.get_mut(&id).expect("the inode exists"));
        self.changed_inodes.push((id, false));
    }

    pub fn change_extra(&mut self, id: FileId, how: impl FnOnce(&mut RareAttrs)) {
        let mut extra = self.extras.remove(&id).unwrap_or_default();
        let before = extra.xattr_bytes() as u64;
        how(Arc::make_mut(&mut extra));
        let now = extra.xattr_bytes() as u64;
        if *extra != RareAttrs::default() {
            self.extras.insert(id, extra);
        }
        if now != before {
            match self.inodes[&id].parent {
                NO_PARENT => self.note_resized_orphan(&[id]),
                parent => self.update_attribute_totals(parent, before, now),
            }
        }
    }

    /// Stores a changed file, and updates the totals.
    pub fn put_file(&mut self, id: FileId, inode: Inode) {
        self.change_file(id, |old| *old = inode);
    }

    /// Changes the contents of a file in place, which takes no longer for a large file, and updates the
    /// totals.
    pub fn change_file(&mut self, id: FileId, how: impl FnOnce(&mut Inode)) {
        let before = self.subtree_totals(id);
        self.change(id, how);
        self.on_data_changed(id);
        let parent = self.inodes[&id].parent;
        if parent != NO_PARENT {
            self.update_totals(parent, before, self.subtree_totals(id));
        }
    }

    /// Discards a file's content tag and recorded data time.
    pub fn on_data_changed(&mut self, id: FileId) {
        self.tags.set(id, None);
        self.data_times.forget(id);
    }

    /// The contents of a file have changed at `mtime_ns`; `now` becomes the change time.
    pub fn touch(&mut self, id: FileId, mtime_ns: i64, now: i64) {
        self.on_data_changed(id);
        self.keep_atime(id);
        self.change(id, |inode| {
            inode.mtime_ns = mtime_ns;
            inode.ctime_ns = now;
        });
    }

    /// Call this before changing the modification time. An access time that is only implied by
    /// `ATIME_IS_MTIME` is stored explicitly, so that it keeps its value.
    pub fn keep_atime(&mut self, id: FileId) {
        let inode = &self.inodes[&id];
        if inode.atime_is_mtime() {
            let atime_ns = Some(inode.mtime_ns);
            self.change_extra(id, |extra| extra.atime_ns = atime_ns);
            self.change(id, |inode| inode.set_atime_is_mtime(false));
        }
    }

    pub fn set_times(&mut self, id: FileId, atime: SetTime, mtime: SetTime, now: i64) {
        let at = |time| match time {
            SetTime::Keep => None,
            SetTime::Now => Some(now),
            SetTime::At(ns) => Some(ns),
        };
        let atime = at(atime);
        let mtime = at(mtime);

        if let Some(mtime) = mtime {
            // An inode without a stored access time reports its modification time instead. Store the old
            // value, so that the access time does not change.
            let before = self.inodes[&id].mtime_ns;
            self.keep_atime(id);
            if atime.is_none() && before != mtime {
                self.change_extra(id, |extra| extra.atime_ns = extra.atime_ns.or(Some(before)));
            }
            self.change(id, |inode| inode.mtime_ns = mtime);
            // Assume that the data changed: a mount that sets the modification time reports no time for its
            // earlier writes.
            self.on_data_changed(id);
        }

        if let Some(atime) = atime {
            let agree = atime == self.inodes[&id].mtime_ns;
            self.change_extra(id, |extra| extra.atime_ns = (!agree).then_some(atime));
            self.change(id, |inode| inode.set_atime_is_mtime(agree));
        }
    }

    /// The directories above an inode, from the nearest to the root.
    pub fn ancestors(&self, id: FileId) -> impl Iterator<Item = FileId> {
        let up = |at: &FileId| self.inodes.get(at).map(|inode| inode.parent).filter(|at| *at != NO_PARENT);
        std::iter::successors(up(&id), up)
    }

    /// The inode itself, and then the directories above it.
    pub fn upwards(&self, id: FileId) -> impl Iterator<Item = FileId> {
        std::iter::once(id).chain(self.ancestors(id))
    }

    /// The highest ancestor of an inode: the root, or an inode without a name.
    pub fn top_ancestor(&self, id: FileId) -> FileId {
        // In a damaged Raft snapshot, the directories can form a cycle.
        self.ancestors(id).take(self.inodes.len()).last().unwrap_or(id)
    }

    /// Whether an inode is `root`, or its owning directory lies within that.
    pub fn encloses(&self, root: FileId, id: FileId) -> bool {
        self.upwards(id).any(|at| at == root)
    }

    /// The path of an inode in its home, if it has a live name. If renames have made the path longer than
    /// requests may contain, it is `...` and the last names. For each name, this searches a whole directory,
    /// so it is for administrators only, not for the data path.
    pub fn path_of(&self, id: FileId) -> Option<Vec<u8>> {
        let (top, path) = self.path_from_top(id)?;
        absolute_path(top, path)
    }

    /// Like `path_of`, but gives up in large directories. Any tenant can cause events, and must not keep the
    /// leader busy with them.
    pub(crate) fn path_for_event(&self, id: FileId) -> Option<Vec<u8>> {
        const SEARCHED_ENTRIES_MAX: usize = 10_000;

        let left = std::cell::Cell::new(SEARCHED_ENTRIES_MAX);
        let (top, path) = self.path_by_names(id, |parent, child| {
            let mut entries = self.entries(parent).take(left.get()).enumerate();
            let (skipped, (_, name)) = entries.find(|(_, (id, _))| *id == child)?;
            left.set(left.get() - skipped - 1);
            Some(name)
        })?;
        absolute_path(top, path)
    }

    /// The paths of these directories, omitting deleted ones. Each ancestor is scanned only once, however
    /// many of the directories it contains.
    pub fn paths_of(&self, directories: &[FileId]) -> impl Iterator<Item = (FileId, Vec<u8>)> {
        let mut sought: BTreeMap<FileId, BTreeSet<FileId>> = BTreeMap::new();
        for mut at in directories.iter().copied() {
            for parent in self.ancestors(at) {
                if !sought.entry(parent).or_default().insert(at) {
                    break;
                }
                at = parent;
            }
        }
        let mut names = BTreeMap::new();
        for (parent, children) in &sought {
            names.extend(self.entries(*parent).filter(|(id, _)| children.contains(id)).take(children.len()));
        }
        directories.iter().filter_map(move |id| {
            let (top, path) = self.path_by_names(*id, |_, child| names.get(&child).copied())?;
            Some((*id, absolute_path(top, path)?))
        })
    }

    /// The inodes in a directory, and their names.
    pub fn entries(&self, directory: FileId) -> impl Iterator<Item = (FileId, &[u8])> {
        self.dentries.in_directory(directory, &[]).map(|dentry| (dentry.child, dentry.name))
    }

    /// The highest directory above an inode, which is not the root if it was deleted, and the path from
    /// there: empty for that directory itself.
    pub fn path_from_top(&self, id: FileId) -> Option<(FileId, Vec<u8>)> {
        self.path_by_names(id, |parent, child| Some(self.entries(parent).find(|(id, _)| *id == child)?.1))
    }

    /// Like `path_from_top`, where `name_in` finds the name that a directory has for an inode.
    fn path_by_names<'a>(
        &self,
        id: FileId,
        name_in: impl Fn(FileId, FileId) -> Option<&'a [u8]>,
    ) -> Option<(FileId, Vec<u8>)> {
        let mut names: Vec<Vec<u8>> = vec![];
        let mut at = id;
        for parent in self.home(id).into_iter().flat_map(|home| self.upwards(home)) {
            if names.iter().map(|n| n.len() + 1).sum::<usize>() > PATH_BYTES_MAX {
                names.push(b"...".to_vec());
                names.reverse();
                return Some((ROOT, names.join(&b'/')));
            }
            names.push(name_in(parent, at)?.to_vec());
            at = parent;
        }
        names.push(vec![]);
        names.reverse();
        Some((at, names.join(&b'/')))
    }
}
