//! Saves the kernel's cached inodes and names in the journal, and restores them.

use super::{Inode, InodeClass, KernelInodes};
use crate::journal::{InheritedRecords, Journal, Record, RecordKind};
use crate::kernel::attr::{dot_attr, nanos, time_of_nanos};
use client::boot_time;
use client::file_view::FileView;
use common::FileId;
use fuser::{FileAttr, FileType, INodeNo};
use std::sync::Arc;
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

/// The last attributes of a non-regular inode. The masters drop such an inode on deletion, even if it is
/// open.
pub(super) struct LastAttr {
    record: Record,
    words: Box<[u64; 7]>,
}

impl LastAttr {
    fn words_of(id: FileId, attr: &FileAttr) -> [u64; 7] {
        let kind =
            INODE_TYPES.iter().position(|kind| *kind == attr.kind).expect("it is no regular file") as u64;
        let what = kind << 48 | u64::from(attr.perm) << 32 | u64::from(attr.rdev);
        let owner = u64::from(attr.uid) << 32 | u64::from(attr.gid);
        let [atime, mtime, ctime] = [attr.atime, attr.mtime, attr.ctime].map(|at| nanos(at) as u64);
        [id.0, what, owner, attr.size, atime, mtime, ctime]
    }

    pub(super) fn get(&self) -> FileAttr {
        let [id, what, owner, size, atime, mtime, ctime] = *self.words;
        let [atime, mtime, ctime] = [atime, mtime, ctime].map(|ns| time_of_nanos(ns as i64));
        FileAttr {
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
        }
    }
}

impl Inode {
    pub(super) fn set_attr(&mut self, journal: &Arc<Journal>, id: FileId, attr: &FileAttr) {
        let words = LastAttr::words_of(id, attr);
        match &mut self.attr {
            Some(last) => {
                words.iter().enumerate().for_each(|(at, word)| last.record.set_word(at, *word));
                *last.words = words;
            }
            None => {
                let record = journal.add(RecordKind::Attributes, &words, &[]);
                self.attr = Some(LastAttr { record, words: Box::new(words) });
            }
        }
    }

    pub(super) fn new(journal: &Arc<Journal>, id: FileId) -> Inode {
        Inode::from_record(journal.add(RecordKind::Inode, &[id.0, 0, 0, 0, NO_MODE, 0], &[]))
    }

    fn from_record(record: Record) -> Inode {
        let (view, refresh_lock, class, attr, cleared_mode) = (None, None, None, None, None);
        Inode {
            record,
            lookups: 0,
            view,
            refresh_lock,
            names: vec![],
            class,
            attr,
            cleared_mode,
            acl_bits: 0,
        }
    }

    pub(super) fn save(&self) {
        let mut flags = self.class.map_or(0, |class| class as u64);
        if let Some(view) = &self.view {
            // Store the length first: after a crash, `HAS_VIEW` marks it as valid.
            self.record.set_word(3, view.visible_length());
            flags |= if view.has_pages() { HAS_VIEW | HAS_PAGES } else { HAS_VIEW };
        }
        self.record.set_word(2, flags);
        self.record.set_word(4, self.cleared_mode.map_or(NO_MODE, u64::from));
        self.record.set_word(5, self.acl_bits.into());
        self.record.set_word(1, self.lookups);
    }
}

impl KernelInodes {
    /// Restores the previous worker's inodes and names. `handles` yields the file of each open handle, and
    /// whether the handle is writable.
    pub fn resume(&self, inherited: &mut InheritedRecords, handles: impl Iterator<Item = (FileId, bool)>) {
        let (mut table, now, mut unanswered) = (self.table(), boot_time(), vec![]);
        for (record, [id, lookups, flags, length, mode, acls], _) in inherited.take(RecordKind::Inode) {
            let id = FileId(id);
            let class = [InodeClass::Regular, InodeClass::Directory, InodeClass::Other]
                .into_iter()
                .find(|class| *class as u64 == flags & CLASS_MASK);
            let view = (flags & HAS_VIEW != 0)
                .then(|| Box::new(FileView::resumed(now, length, flags & HAS_PAGES != 0)));
            let cleared_mode = u32::try_from(mode).ok();
            self.set_id_files.fetch_add(cleared_mode.iter().len(), Ordering::Release);
            table.inodes.insert(
                id,
                Inode {
                    lookups,
                    view,
                    class,
                    cleared_mode,
                    acl_bits: acls as u32,
                    ..Inode::from_record(record)
                },
            );
            if lookups == 0 {
                unanswered.push(id);
            }
        }
        for (record, words, _) in inherited.take::<7>(RecordKind::Attributes) {
            if let Some(inode) = table.inodes.get_mut(&FileId(words[0])) {
                inode.attr = Some(LastAttr { record, words: Box::new(words) });
            }
        }
        for (record, [directory, id], name) in inherited.take(RecordKind::Name) {
            table.insert_name(&(FileId(directory), name), FileId(id), record);
        }
        let is_unnamed = |inode: &Inode| inode.class == Some(InodeClass::Regular) && inode.names.is_empty();
        table.unnamed_files =
            table.inodes.iter().filter(|(_, inode)| is_unnamed(inode)).map(|(id, _)| *id).collect();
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
