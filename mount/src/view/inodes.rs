//! The inodes that the kernel knows, or will know when an answer reaches it, and what it knows of each.
//!
//! - **Names**, as sent in this mount's replies. The kernel evicts names silently, so some of
//!   these may be gone already.
//! - **Set-id bits.** With `FUSE_HANDLE_KILLPRIV_V2`, the mount has to remove them when a file is written,
//!   truncated or given to another owner. In return, the kernel does not ask for the file's capabilities
//!   before each write. If another machine has set such a bit while the file was open here, it can stay.
//! - **Access control lists.** The kernel asks for one each time that it checks the permissions of anybody
//!   but the owner, and hardly any inode has one. So the mount answers from the attributes that it has sent.
//!
//! The kernel keeps all of this when the worker ends, so it is in the journal, too.

mod records;

use crate::journal::{Journal, Record, RecordKind};
use crate::kernel::EntryName;
use client::file_view::FileView;
use client::{Attr, FileKind};
use common::FileId;
use common::wire::client_master::{ACL_XATTRS, DESCRIBED, OVERWRITING};
use fuser::{FileAttr, FileType};
use parking_lot::{Mutex, MutexGuard};
use records::LastAttr;
use std::collections::{BTreeSet, HashMap};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Serializes the notifications that show the kernel remote changes of one file.
pub type RefreshLock = Arc<tokio::sync::Mutex<()>>;

/// An inode stays until the kernel has forgotten it, and has released its handles.
pub struct KernelInodes {
    table: Mutex<InodeTable>,
    /// Number of inodes with set-id bits to clear. Usually 0, which lets writes skip the lock.
    set_id_files: AtomicUsize,
}

struct InodeTable {
    journal: Arc<Journal>,
    inodes: HashMap<FileId, Inode>,
    names: HashMap<Arc<EntryName>, (FileId, Record)>,
    /// The regular files with at least one cached name, and those with none.
    named_files: BTreeSet<FileId>,
    unnamed_files: BTreeSet<FileId>,
}

struct Inode {
    /// The journal's copy of this inode. Call `save` after each change.
    record: Record,
    /// The FUSE lookup count: replies with this inode that the kernel has not yet released by `forget`.
    lookups: u64,
    view: Option<Box<FileView>>,
    /// Set while the file is open.
    refresh_lock: Option<RefreshLock>,
    names: Vec<Arc<EntryName>>,
    /// `None` until the inode's first name is recorded.
    class: Option<InodeClass>,
    /// The attributes last sent to the kernel. Not kept for regular files.
    attr: Option<LastAttr>,
    /// The mode without set-id bits, if there are any to remove.
    cleared_mode: Option<u32>,
    /// A bit for each of `ACL_XATTRS` that the inode has, as in `Attr::device`.
    acl_bits: u32,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum InodeClass {
    Regular = 1,
    Directory = 2,
    Other = 3,
}

/// The mode without the set-id bits that an unprivileged write or `chown` clears; `None` if unchanged.
/// Without group execute permission, the set-group-ID bit stays: it then marks mandatory locking.
fn cleared_mode(mode: u32) -> Option<u32> {
    let group = if mode & libc::S_IXGRP != 0 { libc::S_ISGID } else { 0 };
    let left = mode & !(libc::S_ISUID | group);
    (left != mode).then_some(left)
}

fn acl_bit(name: &[u8]) -> u32 {
    ACL_XATTRS.iter().position(|known| *known == name).map_or(0, |at| 1 << at)
}

impl InodeTable {
    fn inode(&mut self, id: FileId) -> &mut Inode {
        self.inodes.entry(id).or_insert_with(|| Inode::new(&self.journal, id))
    }

    fn add_name(&mut self, place: &EntryName, id: FileId) {
        if self.names.get(place).is_none_or(|(known, _)| *known != id) {
            self.remove_name(place);
            self.insert_name(place, id, self.journal.add(RecordKind::Name, &[place.0.0, id.0], &place.1));
        }
    }

    fn insert_name(&mut self, place: &EntryName, id: FileId, record: Record) {
        let Some(inode) = self.inodes.get_mut(&id) else { return };
        if inode.class == Some(InodeClass::Regular) {
            self.unnamed_files.remove(&id);
            self.named_files.insert(id);
        } else if inode.class == Some(InodeClass::Directory) {
            // The kernel moves a directory that it finds under another name.
            inode.names.drain(..).for_each(|old| _ = self.names.remove(&old));
        }
        let place = Arc::new(place.clone());
        inode.names.push(place.clone());
        self.names.insert(place, (id, record));
    }

    fn remove_name(&mut self, place: &EntryName) -> Option<FileId> {
        let (place, (id, _)) = self.names.remove_entry(place)?;
        let inode = self.inodes.get_mut(&id).expect("names go with their inode");
        inode.names.retain(|name| !Arc::ptr_eq(name, &place));
        if inode.names.is_empty() && self.named_files.remove(&id) {
            self.unnamed_files.insert(id);
        }
        Some(id)
    }
}

impl KernelInodes {
    pub fn new(journal: Arc<Journal>) -> KernelInodes {
        let (inodes, names) = (HashMap::new(), HashMap::new());
        let table = InodeTable {
            journal,
            inodes,
            names,
            named_files: BTreeSet::new(),
            unnamed_files: BTreeSet::new(),
        };
        KernelInodes { table: Mutex::new(table), set_id_files: AtomicUsize::new(0) }
    }

    /// Changes an inode, if the kernel knows it.
    fn update_inode<T>(&self, id: FileId, action: impl FnOnce(&mut Inode) -> T) -> Option<T> {
        let mut table = self.table();
        let inode = table.inodes.get_mut(&id)?;
        let changed = action(inode);
        inode.save();
        Some(changed)
    }

    fn table(&self) -> MutexGuard<'_, InodeTable> {
        self.table.lock()
    }

    /// Increments the lookup count. Call this before sending a reply with the inode.
    pub fn count_lookup(&self, id: FileId) {
        let mut table = self.table();
        let inode = table.inode(id);
        inode.lookups += 1;
        inode.save();
    }

    /// Decrements the lookup count, as for the kernel's `forget` request.
    pub fn forget(&self, id: FileId, lookups: u64) {
        self.release(id, |inode| inode.lookups = inode.lookups.saturating_sub(lookups));
    }

    /// Whether the kernel has this inode cached, or a reply with it is in flight.
    pub fn contains(&self, id: FileId) -> bool {
        self.table().inodes.get(&id).is_some_and(|inode| inode.lookups > 0)
    }

    /// Calls `action` with the file's `FileView`, if the kernel knows the file.
    pub fn with_view<T>(&self, id: FileId, action: impl FnOnce(&mut FileView) -> T) -> Option<T> {
        self.update_inode(id, |inode| inode.view.as_deref_mut().map(action))?
    }

    /// Like `view`, but creates a missing view with this length. Call `count_lookup` first.
    pub fn with_view_or_new<T>(
        &self,
        id: FileId,
        length: u64,
        action: impl FnOnce(&mut FileView) -> T,
    ) -> Option<T> {
        self.update_inode(id, |inode| {
            action(inode.view.get_or_insert_with(|| Box::new(FileView::new(length))))
        })
    }

    /// Counts a new handle. `length` is the initial length of a file that was just created.
    pub fn add_handle(&self, id: FileId, length: u64) {
        let mut table = self.table();
        let inode = table.inode(id);
        inode.view.get_or_insert_with(|| Box::new(FileView::new(length))).add_handle();
        inode.refresh_lock.get_or_insert_default();
        inode.save();
    }

    pub fn remove_handle(&self, id: FileId, is_writer: bool) {
        self.release(id, |inode| inode.view.iter_mut().for_each(|view| view.remove_handle(is_writer)));
    }

    pub fn refresh_lock(&self, id: FileId) -> Option<RefreshLock> {
        self.table().inodes.get(&id)?.refresh_lock.clone()
    }

    /// Lets `action` release a lookup or a handle, then removes the state that is no longer referenced.
    fn release(&self, id: FileId, action: impl FnOnce(&mut Inode)) {
        let table = &mut *self.table();
        let Some(inode) = table.inodes.get_mut(&id) else { return };
        action(inode);
        inode.save();
        if inode.lookups == 0 {
            inode.names.drain(..).for_each(|name| _ = table.names.remove(&name));
            table.named_files.remove(&id);
            table.unnamed_files.remove(&id);
        }
        if inode.view.as_ref().is_some_and(|view| view.is_open()) {
            return;
        }
        // Keep a refresh lock that a task still holds: the next handle must use the same lock.
        inode.refresh_lock.take_if(|refresh_lock| Arc::strong_count(refresh_lock) == 1);
        if inode.lookups == 0 {
            self.set_mode(inode, 0);
            table.inodes.remove(&id);
        }
    }

    /// Records a name and attributes that are sent to the kernel. Call `count_lookup` first.
    pub fn record_name(&self, place: &EntryName, id: FileId, attr: &FileAttr) {
        let table = &mut *self.table();
        let Some(inode) = table.inodes.get_mut(&id) else { return };
        if attr.kind != FileType::RegularFile {
            inode.set_attr(&table.journal, id, attr);
        }
        inode.class = Some(match attr.kind {
            FileType::RegularFile => InodeClass::Regular,
            FileType::Directory => InodeClass::Directory,
            _ => InodeClass::Other,
        });
        inode.save();
        table.add_name(place, id);
    }

    /// Records attributes that are sent to the kernel without a name.
    pub fn record_attr(&self, id: FileId, attr: &FileAttr) {
        let has_attr =
            |inode: &&mut Inode| matches!(inode.class, Some(InodeClass::Directory | InodeClass::Other));
        let table = &mut *self.table();
        if let Some(inode) = table.inodes.get_mut(&id).filter(has_attr) {
            inode.set_attr(&table.journal, id, attr);
        }
    }

    pub fn remove_name(&self, place: &EntryName) {
        self.table().remove_name(place);
    }

    /// Records that the kernel moves a name onto another one, or exchanges the two.
    pub fn rename(&self, old: &EntryName, new: &EntryName, exchanges: bool) {
        let mut table = self.table();
        let (moved, other) = (table.remove_name(old), table.remove_name(new));
        moved.into_iter().for_each(|id| table.add_name(new, id));
        other.filter(|_| exchanges).into_iter().for_each(|id| table.add_name(old, id));
    }

    pub fn names_of(&self, id: FileId) -> Vec<EntryName> {
        self.table()
            .inodes
            .get(&id)
            .iter()
            .flat_map(|inode| &inode.names)
            .map(|name| (**name).clone())
            .collect()
    }

    /// A known parent directory of an inode. `None` if the inode is a directory.
    pub fn directory_of_file(&self, id: FileId) -> Option<FileId> {
        let table = self.table();
        let inode = table.inodes.get(&id).filter(|inode| inode.class != Some(InodeClass::Directory))?;
        inode.names.iter().map(|name| name.0).min()
    }

    /// The last attributes of an inode that is no regular file.
    pub fn last_attr(&self, id: FileId) -> Option<FileAttr> {
        self.table().inodes.get(&id)?.attr.as_ref().map(LastAttr::get)
    }

    /// The regular files that the kernel keeps without a name.
    pub fn unnamed_files(&self) -> Vec<FileId> {
        self.table().unnamed_files.iter().copied().collect()
    }

    /// Up to `limit` named regular files with ids above `after`, in ascending order.
    pub fn named_files(&self, after: FileId, limit: usize) -> Vec<FileId> {
        self.table()
            .named_files
            .range((Bound::Excluded(after), Bound::Unbounded))
            .take(limit)
            .copied()
            .collect()
    }

    /// Records the mode that is sent to the kernel, and which access control lists the inode has.
    pub fn record_permissions(&self, attr: &Attr) {
        let mut table = self.table();
        let Some(inode) = table.inodes.get_mut(&attr.file) else { return };
        if attr.kind != FileKind::Directory {
            self.set_mode(inode, attr.mode);
        }
        let acls = attr.device & !(OVERWRITING | DESCRIBED);
        if acls == 0 || matches!(attr.kind, FileKind::File | FileKind::Directory) {
            inode.acl_bits = acls;
        }
        inode.save();
    }

    /// Records a mode that the mount has set on its own, as when it clears set-id bits.
    pub fn record_mode(&self, id: FileId, mode: u32) {
        self.update_inode(id, |inode| self.set_mode(inode, mode));
    }

    fn set_mode(&self, inode: &mut Inode, mode: u32) {
        match (std::mem::replace(&mut inode.cleared_mode, cleared_mode(mode)), inode.cleared_mode) {
            (None, Some(_)) => _ = self.set_id_files.fetch_add(1, Ordering::Release),
            (Some(_), None) => _ = self.set_id_files.fetch_sub(1, Ordering::Release),
            _ => {}
        }
    }

    /// The mode that remains after the set-id bits are removed; none if there is nothing to remove.
    pub fn mode_without_set_ids(&self, id: FileId) -> Option<u32> {
        let may_have_any = self.set_id_files.load(Ordering::Acquire) > 0;
        may_have_any.then(|| self.table().inodes.get(&id)?.cleared_mode)?
    }

    /// Records a new access control list at once: the kernel can request it before it gets new attributes.
    pub fn record_xattr(&self, id: FileId, name: &[u8]) {
        self.update_inode(id, |inode| inode.acl_bits |= acl_bit(name));
    }

    /// Whether `name` is the extended attribute of an access control list that the inode lacks.
    pub fn lacks_acl(&self, id: FileId, name: &[u8]) -> bool {
        let bit = acl_bit(name);
        bit != 0 && self.table().inodes.get(&id).is_none_or(|inode| inode.acl_bits & bit == 0)
    }
}

#[cfg(test)]
mod tests;
