//! Saves the kernel's cached inodes and names in the journal, and restores them.

use super::{Inode, InodeClass, InodeTable, KernelInodes};
use crate::journal::{CompactRecords, InheritedRecords, RecordId, RecordKind};
use crate::kernel::attr::{dot_attr, nanos, time_of_nanos};
use client::boot_time;
use client::file_view::{FileView, StoredView};
use common::{FileId, Time};
use fuser::{FileAttr, FileType, INodeNo};
use std::sync::atomic::Ordering;

/// The flags of a record. The lowest two bits are the class.
const CLASS_MASK: u64 = 3;
const HAS_VIEW: u64 = 4;
const HAS_PAGES: u64 = 8;
/// Stored instead of a mode if there are no set-id bits to clear.
const NO_MODE: u64 = u64::MAX;

/// A journal record stores an inode's type as an index into this list.
const INODE_TYPES: [FileType; 6] = [
    FileType::Directory,
    FileType::Symlink,
    FileType::NamedPipe,
    FileType::Socket,
    FileType::CharDevice,
    FileType::BlockDevice,
];

fn attr_words(id: FileId, attr: &FileAttr) -> [u64; 7] {
    let kind = INODE_TYPES.iter().position(|kind| *kind == attr.kind).expect("it is no regular file") as u64;
    let what = kind << 48 | u64::from(attr.perm) << 32 | u64::from(attr.rdev);
    let owner = u64::from(attr.uid) << 32 | u64::from(attr.gid);
    let [atime, mtime, ctime] = [attr.atime, attr.mtime, attr.ctime].map(|at| nanos(at) as u64);
    [id.0, what, owner, attr.size, atime, mtime, ctime]
}

impl Inode {
    pub(super) fn new(records: &mut CompactRecords, id: FileId) -> Inode {
        Inode::from_record(id, records.add(RecordKind::Inode, &[id.0, 0, 0, 0, NO_MODE, 0], &[]))
    }

    fn from_record(id: FileId, record: RecordId) -> Inode {
        let view = StoredView::default();
        Inode { id, record, lookups: 0, view, name: None, class: None, acl_bits: 0, rare: None }
    }

    fn resumed(records: &CompactRecords, record: RecordId, now: Time) -> Inode {
        let [id, lookups, flags, length, mode, acls] = records.words(record);
        let class = [InodeClass::Regular, InodeClass::Directory, InodeClass::Other]
            .into_iter()
            .find(|class| *class as u64 == flags & CLASS_MASK);
        let mut inode =
            Inode { lookups, class, acl_bits: acls as u32, ..Inode::from_record(FileId(id), record) };
        if flags & HAS_VIEW != 0 {
            inode.view.set(FileView::resumed(now, length, flags & HAS_PAGES != 0));
        }
        if let Ok(mode) = u32::try_from(mode) {
            inode.update_rare(|rare| rare.cleared_mode = Some(mode));
        }
        inode
    }

    /// The last attributes of a non-regular inode. The masters drop such an inode on deletion, even if it is
    /// open.
    pub(super) fn last_attr(&self, records: &CompactRecords) -> Option<FileAttr> {
        let [id, what, owner, size, atime, mtime, ctime] = records.words(self.attr()?);
        let [atime, mtime, ctime] = [atime, mtime, ctime].map(|ns| time_of_nanos(ns as i64));
        Some(FileAttr {
            kind: INODE_TYPES[(what >> 48) as usize],
            perm: (what >> 32) as u16,
            rdev: what as u32,
            uid: (owner >> 32) as u32,
            gid: owner as u32,
            size,
            atime,
            mtime,
            ctime,
            ..dot_attr(INodeNo(id))
        })
    }

    pub(super) fn set_attr(&mut self, records: &mut CompactRecords, attr: &FileAttr) {
        let words = attr_words(self.id, attr);
        match self.attr() {
            Some(record) => {
                words.iter().enumerate().for_each(|(at, word)| records.set_word(record, at, *word))
            }
            None => {
                self.update_rare(|rare| rare.attr = Some(records.add(RecordKind::Attributes, &words, &[])))
            }
        }
    }

    /// Calls `action` with the view, and saves that. A missing view is created if `new_length` is given.
    pub(super) fn update_view<T>(
        &mut self,
        records: &CompactRecords,
        new_length: Option<u64>,
        action: impl FnOnce(&mut FileView) -> T,
    ) -> Option<T> {
        let update = |view: &mut FileView| {
            let result = action(view);
            // Store the length first: after a crash, `HAS_VIEW` marks it as valid.
            records.set_word(self.record, 3, view.visible_length());
            let flags = if view.has_pages() { HAS_VIEW | HAS_PAGES } else { HAS_VIEW };
            records.set_word(self.record, 2, flags | self.class.map_or(0, |class| class as u64));
            result
        };
        match new_length {
            Some(length) => Some(self.view.update_or_new(length, update)),
            None => self.view.update(update),
        }
    }

    /// Saves all but the view.
    pub(super) fn save(&self, records: &CompactRecords) {
        let view_flags = records.word(self.record, 2) & (HAS_VIEW | HAS_PAGES);
        records.set_word(self.record, 2, view_flags | self.class.map_or(0, |class| class as u64));
        records.set_word(self.record, 4, self.cleared_mode().map_or(NO_MODE, u64::from));
        records.set_word(self.record, 5, self.acl_bits.into());
        records.set_word(self.record, 1, self.lookups);
    }

    /// Deletes an inode without names from the journal. Remove its row next.
    pub(super) fn remove_records(&self, records: &mut CompactRecords) {
        std::iter::once(self.record).chain(self.attr()).for_each(|record| records.remove(record));
    }
}

impl InodeTable {
    fn inherit(&mut self, inherited: &mut InheritedRecords) {
        let inodes = self.records.inherit(inherited, RecordKind::Inode);
        let now = boot_time();
        self.inodes.reserve(inodes.len());
        for record in inodes {
            let inode = Inode::resumed(&self.records, record, now);
            self.inodes.get_or_insert_with(inode.id, || inode);
        }
        for record in self.records.inherit(inherited, RecordKind::Attributes) {
            match self.inodes.get_mut(FileId(self.records.word(record, 0))) {
                Some(inode) => inode.update_rare(|rare| rare.attr = Some(record)),
                None => self.records.remove(record),
            }
        }
        let names = self.records.inherit(inherited, RecordKind::Name);
        self.names.reserve(&self.records, names.len());
        names.for_each(|name| self.insert_name(name));
        let is_unnamed = |inode: &&Inode| inode.class == Some(InodeClass::Regular) && inode.name.is_none();
        self.unnamed_files = self.inodes.iter().filter(is_unnamed).map(|inode| inode.id).collect();
    }
}

impl KernelInodes {
    /// Restores the previous worker's inodes and names. `handles` yields the file of each open handle, and
    /// whether the handle is writable.
    pub fn resume(&self, inherited: &mut InheritedRecords, handles: impl Iterator<Item = (FileId, bool)>) {
        let mut table = self.table();
        table.inherit(inherited);
        let set_id_files = table.inodes.iter().filter_map(Inode::cleared_mode).count();
        self.set_id_files.store(set_id_files, Ordering::Release);
        let unanswered: Vec<_> =
            table.inodes.iter().filter(|inode| inode.lookups == 0).map(|inode| inode.id).collect();
        drop(table);
        for (id, is_writer) in handles {
            // The length 0 is used only if the file has no view. Then the kernel never got this handle, which
            // will be closed.
            self.add_handle(id, 0);
            if is_writer {
                self.with_view(id, FileView::add_writer);
            }
        }
        unanswered.into_iter().for_each(|id| self.forget(id, 0));
    }
}
