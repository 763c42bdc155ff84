//! The inodes that the kernel knows, or will know when an answer reaches it, and what it knows of each.
//!
//! - **Names**, as sent in this mount's replies. The kernel evicts names silently, so some of
//!   these may be gone already.
//! - **Set-id bits.** With `FUSE_HANDLE_KILLPRIV_V2`, the mount has to remove them when a file is written,
//!   truncated or given to another owner. In return, the kernel does not ask for the file's capabilities
//!   before each write.
//! - **Access control lists.** The kernel asks for one each time that it checks the permissions of anybody
//!   but the owner, and hardly any inode has one. So the mount answers from the attributes that it has sent.
//!
//! The kernel keeps all of this when the worker ends, so it is in the journal, too. The kernel can cache
//! millions of inodes, so names and attributes are only there, and the tables refer to their records.

mod file_set;
mod names;
mod records;
mod rows;

use crate::journal::{CompactRecords, Journal, RecordId};
use crate::kernel::EntryName;
use client::file_view::{FileView, StoredView};
use client::{Attr, FileKind};
use common::FileId;
use common::wire::client_master::{ACL_XATTRS, DESCRIBED, OVERWRITING};
use file_set::FileSet;
use fuser::{FileAttr, FileType};
use names::NameIndex;
use parking_lot::{Mutex, MutexGuard};
use rows::InodeRows;
use std::collections::BTreeSet;
use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Set in `Inode::acl_bits` once a list has gone, since the kernel may still have it.
const HAS_HAD_ACL: u32 = 1 << 31;

/// Serializes the notifications that show the kernel remote changes of one file.
pub type RefreshLock = Arc<tokio::sync::Mutex<()>>;

/// An inode stays until the kernel has forgotten it, and has released its handles.
pub struct KernelInodes {
    table: Mutex<InodeTable>,
    /// Number of inodes with set-id bits to clear. Usually 0, which lets writes skip the lock.
    set_id_files: AtomicUsize,
}

struct InodeTable {
    records: CompactRecords,
    inodes: InodeRows,
    names: NameIndex,
    /// The regular files with at least one cached name, and those with none.
    named_files: FileSet,
    unnamed_files: BTreeSet<FileId>,
}

struct Inode {
    id: FileId,
    /// The journal's copy of this inode. Call `save` after each change.
    record: RecordId,
    /// The FUSE lookup count: replies with this inode that the kernel has not yet released by `forget`.
    lookups: u64,
    /// Change it only by `update_view`, which saves it.
    view: StoredView,
    /// The oldest of the inode's names.
    name: Option<RecordId>,
    /// `None` until the inode's first name is recorded.
    class: Option<InodeClass>,
    /// A bit for each of `ACL_XATTRS` that the inode has, as in `Attr::device`, and `HAS_HAD_ACL`.
    acl_bits: u32,
    /// `None` if all of the fields are empty.
    rare: Option<Box<RareFields>>,
}

/// The fields of an inode that are empty for most regular files.
#[derive(Default)]
struct RareFields {
    /// Set while the file is open.
    refresh_lock: Option<RefreshLock>,
    /// The names after `Inode::name`, oldest first.
    further_names: Vec<RecordId>,
    /// The attributes last sent to the kernel. Not kept for regular files.
    attr: Option<RecordId>,
    /// The mode without set-id bits, if there are any to remove.
    cleared_mode: Option<u32>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum InodeClass {
    Regular = 1,
    Directory = 2,
    Other = 3,
}

/// The mode without the set-id bits that an unprivileged write or `chown` clears; `None` if unchanged.
/// Without group execute permission, the set-group-ID bit stays: it then marks mandatory locking.
pub fn cleared_mode(mode: u32) -> Option<u32> {
    let group = if mode & libc::S_IXGRP != 0 { libc::S_ISGID } else { 0 };
    let left = mode & !(libc::S_ISUID | group);
    (left != mode).then_some(left)
}

fn acl_bit(name: &[u8]) -> u32 {
    ACL_XATTRS.iter().position(|known| *known == name).map_or(0, |at| 1 << at)
}

impl Inode {
    fn update_rare<T>(&mut self, action: impl FnOnce(&mut RareFields) -> T) -> T {
        let result = action(self.rare.get_or_insert_default());
        self.rare.take_if(|rare| {
            let RareFields { refresh_lock, further_names, attr, cleared_mode } = &**rare;
            refresh_lock.is_none() && further_names.is_empty() && attr.is_none() && cleared_mode.is_none()
        });
        result
    }

    fn cleared_mode(&self) -> Option<u32> {
        self.rare.as_ref()?.cleared_mode
    }

    fn attr(&self) -> Option<RecordId> {
        self.rare.as_ref()?.attr
    }

    fn names(&self) -> impl Iterator<Item = RecordId> {
        self.name.into_iter().chain(self.rare.iter().flat_map(|rare| rare.further_names.iter().copied()))
    }

    fn add_name(&mut self, name: RecordId) {
        match self.name {
            None => self.name = Some(name),
            Some(_) => self.update_rare(|rare| rare.further_names.push(name)),
        }
    }

    fn remove_name(&mut self, name: RecordId) {
        if self.name == Some(name) {
            let Some(next) = self.names().nth(1) else { return self.name = None };
            self.name = Some(next);
            self.update_rare(|rare| rare.further_names.remove(0));
        } else {
            self.update_rare(|rare| rare.further_names.retain(|other| *other != name));
        }
    }

    fn take_names(&mut self) -> impl Iterator<Item = RecordId> + use<> {
        let further = self.rare.is_some().then(|| self.update_rare(|rare| take(&mut rare.further_names)));
        self.name.take().into_iter().chain(further.unwrap_or_default())
    }
}

impl InodeTable {
    /// Changes an inode, which is added if the kernel does not know it yet.
    fn update_or_new(&mut self, id: FileId, action: impl FnOnce(&mut Inode, &CompactRecords)) {
        let inode = self.inodes.get_or_insert_with(id, || Inode::new(&mut self.records, id));
        action(inode, &self.records);
        inode.save(&self.records);
    }

    fn add_name(&mut self, place: &EntryName, id: FileId) {
        match self.names.find(&self.records, place) {
            Some(known) if names::inode_of(&self.records, known) == id => return,
            Some(known) => _ = self.remove_name_record(known),
            None => {}
        }
        let name = names::new_record(&mut self.records, place, id);
        self.insert_name(name);
    }

    fn insert_name(&mut self, name: RecordId) {
        let id = names::inode_of(&self.records, name);
        let Some(inode) = self.inodes.get_mut(id) else { return self.records.remove(name) };
        if inode.class == Some(InodeClass::Regular) {
            self.unnamed_files.remove(&id);
            self.named_files.insert(id);
        } else if inode.class == Some(InodeClass::Directory) {
            // The kernel moves a directory that it finds under another name.
            inode.take_names().for_each(|old| self.names.remove(&mut self.records, old));
        }
        inode.add_name(name);
        self.names.insert(&self.records, name);
    }

    fn remove_name(&mut self, place: &EntryName) -> Option<FileId> {
        self.names.find(&self.records, place).map(|name| self.remove_name_record(name))
    }

    /// Returns the inode that had the name.
    fn remove_name_record(&mut self, name: RecordId) -> FileId {
        let id = names::inode_of(&self.records, name);
        self.names.remove(&mut self.records, name);
        let inode = self.inodes.get_mut(id).expect("names go with their inode");
        inode.remove_name(name);
        if inode.name.is_none() && self.named_files.remove(id) {
            self.unnamed_files.insert(id);
        }
        id
    }
}

impl KernelInodes {
    pub fn new(journal: Arc<Journal>) -> KernelInodes {
        let table = InodeTable {
            records: CompactRecords::new(journal),
            inodes: InodeRows::default(),
            names: NameIndex::default(),
            named_files: FileSet::default(),
            unnamed_files: BTreeSet::new(),
        };
        KernelInodes { table: Mutex::new(table), set_id_files: AtomicUsize::new(0) }
    }

    /// Changes an inode, if the kernel knows it.
    fn update_inode(&self, id: FileId, action: impl FnOnce(&mut Inode)) {
        let table = &mut *self.table();
        if let Some(inode) = table.inodes.get_mut(id) {
            action(inode);
            inode.save(&table.records);
        }
    }

    fn table(&self) -> MutexGuard<'_, InodeTable> {
        self.table.lock()
    }

    /// Increments the lookup count. Call this before sending a reply with the inode.
    pub fn count_lookup(&self, id: FileId) {
        self.table().update_or_new(id, |inode, _| inode.lookups += 1);
    }

    /// Decrements the lookup count, as for the kernel's `forget` request.
    pub fn forget(&self, id: FileId, lookups: u64) {
        self.release(id, |inode, _| inode.lookups = inode.lookups.saturating_sub(lookups));
    }

    /// Whether the kernel has this inode cached, or a reply with it is in flight.
    pub fn contains(&self, id: FileId) -> bool {
        self.table().inodes.get(id).is_some_and(|inode| inode.lookups > 0)
    }

    /// Calls `action` with the file's `FileView`, if the kernel knows the file.
    pub fn with_view<T>(&self, id: FileId, action: impl FnOnce(&mut FileView) -> T) -> Option<T> {
        let table = &mut *self.table();
        table.inodes.get_mut(id)?.update_view(&table.records, None, action)
    }

    /// Like `with_view`, but creates a missing view with this length. Call `count_lookup` first.
    pub fn with_view_or_new<T>(
        &self,
        id: FileId,
        length: u64,
        action: impl FnOnce(&mut FileView) -> T,
    ) -> Option<T> {
        let table = &mut *self.table();
        table.inodes.get_mut(id)?.update_view(&table.records, Some(length), action)
    }

    /// Counts a new handle. `length` is the initial length of a file that was just created.
    pub fn add_handle(&self, id: FileId, length: u64) {
        self.table().update_or_new(id, |inode, records| {
            inode.update_view(records, Some(length), FileView::add_handle);
            inode.update_rare(|rare| _ = rare.refresh_lock.get_or_insert_default());
        });
    }

    pub fn remove_handle(&self, id: FileId, is_writer: bool) {
        self.release(id, |inode, records| {
            _ = inode.update_view(records, None, |view| view.remove_handle(is_writer))
        });
    }

    pub fn refresh_lock(&self, id: FileId) -> Option<RefreshLock> {
        self.table().inodes.get(id)?.rare.as_ref()?.refresh_lock.clone()
    }

    /// Lets `action` release a lookup or a handle, then removes the state that is no longer referenced.
    fn release(&self, id: FileId, action: impl FnOnce(&mut Inode, &CompactRecords)) {
        let table = &mut *self.table();
        let Some(inode) = table.inodes.get_mut(id) else { return };
        action(inode, &table.records);
        inode.save(&table.records);

        if inode.lookups == 0 {
            inode.take_names().for_each(|name| table.names.remove(&mut table.records, name));
            table.named_files.remove(id);
            table.unnamed_files.remove(&id);
        }

        if inode.view.is_open() {
            return;
        }
        if inode.rare.is_some() {
            // Keep a refresh lock that a task still holds: the next handle must use the same lock.
            inode.update_rare(|rare| rare.refresh_lock.take_if(|lock| Arc::strong_count(lock) == 1));
        }
        if inode.lookups == 0 {
            self.set_mode(inode, 0);
            inode.remove_records(&mut table.records);
            table.inodes.remove(id);
        }
    }

    /// Records a name and attributes that are sent to the kernel. Call `count_lookup` first.
    pub fn record_name(&self, place: &EntryName, id: FileId, attr: &FileAttr) {
        let table = &mut *self.table();
        let Some(inode) = table.inodes.get_mut(id) else { return };
        if attr.kind != FileType::RegularFile {
            inode.set_attr(&mut table.records, attr);
        }
        inode.class = Some(match attr.kind {
            FileType::RegularFile => InodeClass::Regular,
            FileType::Directory => InodeClass::Directory,
            _ => InodeClass::Other,
        });
        inode.save(&table.records);
        table.add_name(place, id);
    }

    /// Records attributes that are sent to the kernel without a name.
    pub fn record_attr(&self, id: FileId, attr: &FileAttr) {
        let has_attr =
            |inode: &&mut Inode| matches!(inode.class, Some(InodeClass::Directory | InodeClass::Other));
        let table = &mut *self.table();
        if let Some(inode) = table.inodes.get_mut(id).filter(has_attr) {
            inode.set_attr(&mut table.records, attr);
        }
    }

    pub fn remove_name(&self, place: &EntryName) {
        self.table().remove_name(place);
    }

    /// Records that the kernel moves a name onto another one, or exchanges the two.
    pub fn rename(&self, old: &EntryName, new: &EntryName, exchanges: bool) {
        let mut table = self.table();
        let moved = table.remove_name(old);
        let other = table.remove_name(new);
        moved.into_iter().for_each(|id| table.add_name(new, id));
        other.filter(|_| exchanges).into_iter().for_each(|id| table.add_name(old, id));
    }

    pub fn inode_named(&self, place: &EntryName) -> Option<FileId> {
        let table = self.table();
        Some(names::inode_of(&table.records, table.names.find(&table.records, place)?))
    }

    pub fn names_of(&self, id: FileId) -> Vec<EntryName> {
        let table = self.table();
        let names = table.inodes.get(id).into_iter().flat_map(Inode::names);
        names.map(|name| names::place_of(&table.records, name)).collect()
    }

    /// A known parent directory of an inode. `None` if the inode is a directory.
    pub fn directory_of_file(&self, id: FileId) -> Option<FileId> {
        let table = self.table();
        let inode = table.inodes.get(id).filter(|inode| inode.class != Some(InodeClass::Directory))?;
        inode.names().map(|name| names::directory_of(&table.records, name)).min()
    }

    /// The last attributes of an inode that is no regular file.
    pub fn last_attr(&self, id: FileId) -> Option<FileAttr> {
        let table = self.table();
        table.inodes.get(id)?.last_attr(&table.records)
    }

    /// The regular files that the kernel keeps without a name.
    pub fn unnamed_files(&self) -> Vec<FileId> {
        self.table().unnamed_files.iter().copied().collect()
    }

    /// Up to `limit` named regular files with ids above `after`, in ascending order.
    pub fn named_files(&self, after: FileId, limit: usize) -> Vec<FileId> {
        self.table().named_files.above(after).take(limit).collect()
    }

    /// Records the mode that is sent to the kernel, and which access control lists the inode has.
    pub fn record_permissions(&self, attr: &Attr) {
        let table = &mut *self.table();
        let Some(inode) = table.inodes.get_mut(attr.file) else { return };
        if attr.kind != FileKind::Directory {
            self.set_mode(inode, attr.mode);
        }
        let acls = attr.device & !(OVERWRITING | DESCRIBED);
        if acls == 0 || matches!(attr.kind, FileKind::File | FileKind::Directory) {
            inode.acl_bits = acls | if inode.acl_bits & !acls == 0 { 0 } else { HAS_HAD_ACL };
        }
        inode.save(&table.records);
    }

    /// Records a mode that the mount has set on its own, as when it clears set-id bits.
    pub fn record_mode(&self, id: FileId, mode: u32) {
        self.update_inode(id, |inode| self.set_mode(inode, mode));
    }

    fn set_mode(&self, inode: &mut Inode, mode: u32) {
        let old = inode.cleared_mode();
        let new = cleared_mode(mode);
        if old != new {
            inode.update_rare(|rare| rare.cleared_mode = new);
        }
        match (old, new) {
            (None, Some(_)) => _ = self.set_id_files.fetch_add(1, Ordering::Release),
            (Some(_), None) => _ = self.set_id_files.fetch_sub(1, Ordering::Release),
            _ => {}
        }
    }

    /// The mode that remains after the set-id bits are removed; none if there is nothing to remove.
    pub fn mode_without_set_ids(&self, id: FileId) -> Option<u32> {
        let may_have_any = self.set_id_files.load(Ordering::Acquire) > 0;
        may_have_any.then(|| self.table().inodes.get(id)?.cleared_mode())?
    }

    /// Records a new access control list at once: the kernel can request it before it gets new attributes.
    pub fn record_xattr(&self, id: FileId, name: &[u8]) {
        self.update_inode(id, |inode| inode.acl_bits |= acl_bit(name));
    }

    /// Whether the kernel may have cached other access control lists than the inode has, before the reply that
    /// was counted last.
    pub fn may_have_old_acl(&self, id: FileId) -> bool {
        self.table().inodes.get(id).is_some_and(|inode| inode.lookups > 1 && inode.acl_bits != 0)
    }

    /// Whether `name` is the extended attribute of an access control list that the inode lacks.
    pub fn lacks_acl(&self, id: FileId, name: &[u8]) -> bool {
        let bit = acl_bit(name);
        bit != 0 && self.table().inodes.get(id).is_none_or(|inode| inode.acl_bits & bit == 0)
    }
}

#[cfg(test)]
mod tests;
