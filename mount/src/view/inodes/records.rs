//! The inodes and names that the kernel knows, in the journal.

use super::{Class, Inode, KernelInodes};
use crate::journal::{Inherited, Journal, Kind, Record};
use client::boot_time;
use client::file_view::FileView;
use common::FileId;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The flags of a record. The lowest two bits are the class.
const CLASS: u64 = 3;
const HAS_VIEW: u64 = 4;
const HAS_PAGES: u64 = 8;
/// In place of a mode: there are no set-id bits to remove.
const NO_MODE: u64 = u64::MAX;

impl Inode {
    pub(super) fn new(journal: &Arc<Journal>, id: FileId) -> Inode {
        Inode::with(journal.add(Kind::Inode, &[id.0, 0, 0, 0, NO_MODE, 0], &[]))
    }

    fn with(record: Record) -> Inode {
        let (view, turn, class, attr, cleared_mode) = (None, None, None, None, None);
        Inode { record, answers: 0, view, turn, names: vec![], class, attr, cleared_mode, acls: 0 }
    }

    pub(super) fn save(&self) {
        let mut flags = self.class.map_or(0, |class| class as u64);
        if let Some(view) = &self.view {
            // The length comes first, since the flag makes it count.
            self.record.set(3, view.visible_length());
            flags |= if view.has_pages() { HAS_VIEW | HAS_PAGES } else { HAS_VIEW };
        }
        self.record.set(2, flags);
        self.record.set(4, self.cleared_mode.map_or(NO_MODE, u64::from));
        self.record.set(5, self.acls.into());
        self.record.set(1, self.answers);
    }
}

impl KernelInodes {
    /// Continues with what the last worker has told the kernel, and with its handles. Each has whether it can write.
    pub fn resume(&self, inherited: &mut Inherited, handles: impl Iterator<Item = (FileId, bool)>) {
        let (mut table, now, mut unanswered) = (self.table(), boot_time(), vec![]);
        for (record, [id, answers, flags, length, mode, acls], _) in inherited.take(Kind::Inode) {
            let id = FileId(id);
            let class = [Class::Regular, Class::Directory, Class::Other]
                .into_iter()
                .find(|class| *class as u64 == flags & CLASS);
            let view = (flags & HAS_VIEW != 0)
                .then(|| Box::new(FileView::resumed(now, length, flags & HAS_PAGES != 0)));
            let cleared_mode = u32::try_from(mode).ok();
            self.set_id_files.fetch_add(cleared_mode.iter().len(), Ordering::Release);
            table.inodes.insert(
                id,
                Inode { answers, view, class, cleared_mode, acls: acls as u32, ..Inode::with(record) },
            );
            if answers == 0 {
                unanswered.push(id);
            }
        }
        for (record, [directory, id], name) in inherited.take(Kind::Name) {
            table.insert_name(&(FileId(directory), name), FileId(id), record);
        }
        let is_unnamed = |inode: &Inode| inode.class == Some(Class::Regular) && inode.names.is_empty();
        table.unnamed =
            table.inodes.iter().filter(|(_, inode)| is_unnamed(inode)).map(|(id, _)| *id).collect();
        drop(table);
        for (id, is_writer) in handles {
            // Without a view, the kernel has not got the handle yet, and it will be closed.
            self.add_handle(id, 0);
            if is_writer {
                self.view(id, FileView::add_writer);
            }
        }
        unanswered.into_iter().for_each(|id| self.forget(id, 0));
    }
}
