//! The names that the kernel has for its inodes, as far as this mount's answers tell. The kernel drops names without
//! saying so, so some of these may be gone already.

use crate::kernel::EntryName;
use common::FileId;
use fuser::{FileAttr, FileType};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Bound;
use std::sync::{Arc, Mutex, MutexGuard};

/// An inode stays until the kernel has forgotten it.
#[derive(Default)]
pub struct KnownNames(Mutex<State>);

#[derive(Default)]
struct State {
    names: HashMap<Arc<EntryName>, u64>,
    inodes: BTreeMap<u64, Inode>,
    /// Regular files that the kernel keeps although it has no name for them.
    unnamed: BTreeSet<u64>,
}

#[derive(Default)]
struct Inode {
    names: Vec<Arc<EntryName>>,
    /// The last attributes, unless it is a regular file.
    attr: Option<Box<FileAttr>>,
}

impl State {
    fn add(&mut self, place: &EntryName, id: u64) {
        if self.names.get(place) == Some(&id) {
            return;
        }
        self.remove(place);
        let Some(inode) = self.inodes.get_mut(&id) else { return };
        if inode.attr.as_ref().is_some_and(|attr| attr.kind == FileType::Directory) {
            // The kernel moves a directory that it finds under another name.
            inode.names.drain(..).for_each(|old| _ = self.names.remove(&old));
        }
        let place = Arc::new(place.clone());
        inode.names.push(place.clone());
        self.names.insert(place, id);
        self.unnamed.remove(&id);
    }

    fn remove(&mut self, place: &EntryName) -> Option<u64> {
        let (place, id) = self.names.remove_entry(place)?;
        let inode = self.inodes.get_mut(&id).expect("names go with their inode");
        inode.names.retain(|name| !Arc::ptr_eq(name, &place));
        if inode.names.is_empty() && inode.attr.is_none() {
            self.unnamed.insert(id);
        }
        Some(id)
    }
}

impl KnownNames {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("never poisoned")
    }

    /// The kernel gets a name, and the attributes of its inode.
    pub fn tell(&self, place: &EntryName, id: FileId, attr: &FileAttr) {
        let mut state = self.state();
        let last = (attr.kind != FileType::RegularFile).then(|| Box::new(*attr));
        state.inodes.entry(id.0).or_default().attr = last;
        state.add(place, id.0);
    }

    /// The kernel gets attributes without a name.
    pub fn tell_attr(&self, id: FileId, attr: &FileAttr) {
        if attr.kind != FileType::RegularFile
            && let Some(inode) = self.state().inodes.get_mut(&id.0)
        {
            inode.attr = Some(Box::new(*attr));
        }
    }

    /// The kernel drops a name.
    pub fn remove(&self, place: &EntryName) {
        self.state().remove(place);
    }

    /// The kernel moves a name onto another one, or exchanges the two.
    pub fn rename(&self, old: &EntryName, new: &EntryName, exchanges: bool) {
        let mut state = self.state();
        let (moved, other) = (state.remove(old), state.remove(new));
        moved.into_iter().for_each(|id| state.add(new, id));
        other.filter(|_| exchanges).into_iter().for_each(|id| state.add(old, id));
    }

    /// Removes an inode unless the kernel still knows it. An answer that overtakes this call must not be lost, so
    /// `is_known` is called under the lock.
    pub fn forget(&self, id: FileId, is_known: impl FnOnce() -> bool) {
        let mut state = self.state();
        if !is_known()
            && let Some(inode) = state.inodes.remove(&id.0)
        {
            inode.names.iter().for_each(|name| _ = state.names.remove(name));
            state.unnamed.remove(&id.0);
        }
    }

    /// The names of an inode.
    pub fn of(&self, id: FileId) -> Vec<EntryName> {
        let state = self.state();
        state.inodes.get(&id.0).iter().flat_map(|inode| &inode.names).map(|name| (**name).clone()).collect()
    }

    /// The last attributes of an inode that is no regular file.
    pub fn last_attr(&self, id: FileId) -> Option<FileAttr> {
        self.state().inodes.get(&id.0)?.attr.as_deref().copied()
    }

    /// The regular files that the kernel keeps without a name.
    pub fn unnamed_files(&self) -> Vec<FileId> {
        self.state().unnamed.iter().copied().map(FileId).collect()
    }

    /// Up to `limit` regular files with a name, in the order of their numbers and after this one.
    pub fn named_files(&self, after: FileId, limit: usize) -> Vec<FileId> {
        let state = self.state();
        let rest = state.inodes.range((Bound::Excluded(after.0), Bound::Unbounded));
        let files = rest.filter(|(_, inode)| inode.attr.is_none() && !inode.names.is_empty());
        files.take(limit).map(|(id, _)| FileId(*id)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::attr::dot_attr;
    use fuser::INodeNo;

    fn place(directory: u64, name: &str) -> EntryName {
        (FileId(directory), name.into())
    }

    fn file(id: u64) -> FileAttr {
        FileAttr { kind: FileType::RegularFile, ..dot_attr(INodeNo(id)) }
    }

    #[test]
    fn a_file_is_unnamed_from_the_loss_of_its_last_name_until_it_is_forgotten() {
        let known = KnownNames::default();
        for (name, id) in [("a", 7), ("b", 7), ("new", 8), ("other", 9)] {
            known.tell(&place(1, name), FileId(id), &file(id));
        }
        known.remove(&place(1, "a"));
        known.rename(&place(1, "new"), &place(1, "other"), true);
        assert_eq!(known.unnamed_files(), []);
        assert_eq!(known.of(FileId(9)), [place(1, "new")]);
        known.rename(&place(1, "other"), &place(1, "b"), false);
        known.tell(&place(1, "new"), FileId(10), &file(10));
        assert_eq!(known.unnamed_files(), [FileId(7), FileId(9)]);
        assert_eq!(known.named_files(FileId(0), 9), [FileId(8), FileId(10)]);
        assert_eq!(known.named_files(FileId(8), 9), [FileId(10)]);
        known.forget(FileId(7), || true);
        assert_eq!(known.unnamed_files().len(), 2);
        (7..=10).for_each(|id| known.forget(FileId(id), || false));
        let state = known.state();
        assert!(state.names.is_empty() && state.inodes.is_empty() && state.unnamed.is_empty());
    }

    #[test]
    fn a_directory_has_one_name() {
        let (known, id) = (KnownNames::default(), FileId(7));
        known.tell(&place(1, "d"), id, &dot_attr(INodeNo(7)));
        known.tell(&place(2, "d"), id, &dot_attr(INodeNo(7)));
        assert_eq!(known.of(id), [place(2, "d")]);
        known.remove(&place(2, "d"));
        assert_eq!((known.of(id), known.unnamed_files()), (vec![], vec![]));
        assert!(known.last_attr(id).is_some());
    }
}
