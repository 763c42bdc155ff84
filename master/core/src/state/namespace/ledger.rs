//! The ledger attributes unnamed and deleted files to quotas. Named files count in the totals of their
//! directories.
//!
//! An inode is *charged* to the quotas that apply to it when it loses its last name, or when a put begins.
//! The charge of a directory covers the tree below it. Without a quota there is no charge, and so no memory
//! for one.
//!
//! | Inode without a name | Account | Counts towards its quotas |
//! |---|---|---|
//! | A put is writing it | `unfinished` | Yes, apart from its credit (`quota/credit.rs`) |
//! | The same, but its writer has stopped renewing it | `silent_puts` | No, but a crowded store deletes it first |
//! | A client has just reported it open | `open` | Yes |
//! | Any other | `deleted` | No, but the trash of a quota is limited (`quota/trash_limits.rs`) |
//!
//! Only the charges and the reports are stored. The sums follow from them and from the tree: `Ledger::settle`
//! books again whatever an entry of the log has touched.

pub(crate) mod books;
pub(crate) mod reclaim;

use super::Namespace;
use super::quota::admission::subtree_cost;
use super::trash::Trash;
use super::unnamed::UnnamedFiles;
use crate::state::Step;
use crate::tree::Tree;
use crate::tree::inode::NO_PARENT;
use crate::tree::totals::Totals;
use books::{Account, BookedUsage, CompactTotals, Ledger};
use common::FileId;
use std::collections::BTreeSet;

impl Namespace {
    /// Extends the life of a file without a name, because its writer has shown that it is alive.
    pub(crate) fn on_writer_seen(&mut self, step: Step, file: FileId) {
        self.unnamed.renew(file, step.clock_ns);
        if self.unnamed.is_put(file) {
            self.ledger.report_open(file, file, step.clock_ns);
        }
    }

    /// Removes the records of an unnamed inode that is about to get a name.
    pub(crate) fn forget_unnamed(&mut self, id: FileId) {
        self.unnamed.remove(id);
        self.orphan_roots.remove(&id);
        self.ledger.remove(id);
    }
}

impl Ledger {
    /// Brings the sums up to date with what was changed since the last call.
    pub(super) fn settle(&mut self, step: Step, tree: &mut Tree, unnamed: &UnnamedFiles, trash: &Trash) {
        let mut touched: BTreeSet<FileId> = self.take_dirty();
        let resized_tops = tree.take_resized_orphans();
        if self.is_empty() {
            return;
        }

        let changed = tree.changed_inodes().iter().map(|(id, _)| *id).chain(resized_tops);
        touched.extend(changed.filter(|id| self.charge(*id).is_some()));
        while let Some(top) = touched.pop_first() {
            // An open file can leave its deleted tree, when the tree is purged or through another hard link.
            for (file, at_ns) in self.reports_in(top).collect::<Vec<_>>() {
                let now = tree.inodes().contains_key(&file).then(|| tree.top_ancestor(file));
                if now != Some(top) {
                    self.drop_report(top, file);
                    now.into_iter().for_each(|now| self.report_open(now, file, at_ns));
                }
            }

            if tree.inodes().get(&top).is_some_and(|inode| inode.parent == NO_PARENT) {
                self.set_booking(top, self.compute_booking(step, tree, unnamed, trash, top))
            } else {
                self.remove(top)
            }
            touched.extend(self.take_dirty());
        }
    }

    /// Computes an unnamed inode's contribution to the sums of its quotas.
    fn compute_booking(
        &self,
        step: Step,
        tree: &Tree,
        unnamed: &UnnamedFiles,
        trash: &Trash,
        top: FileId,
    ) -> BookedUsage {
        let whole = subtree_cost(step, tree, top);
        if unnamed.is_upload(top) {
            let put = self.charge(top).and_then(|charge| charge.put.as_ref());
            let bytes = whole.bytes.max(put.map_or(0, |put| put.announced_bytes).into());
            let rest = CompactTotals::of(Totals { entries: 0, bytes });
            let is_silent = unnamed.is_put(top) && self.reports_in(top).next().is_none();
            let account = if is_silent { Account::SilentPut } else { Account::ActivePut };
            return BookedUsage { account, other_files: rest, ..BookedUsage::default() };
        }
        let open =
            self.reports_in(top).fold(Totals::NOTHING, |sum, (file, _)| sum + subtree_cost(step, tree, file));
        let entry = trash.last_trashed(top).and_then(|at| trash.quota_of((at, top)));
        BookedUsage {
            account: entry.map_or(Account::Deleted, Account::TrashOfQuota),
            open_files: CompactTotals::of(open),
            other_files: CompactTotals::of(whole - open),
            attribute_bytes: tree.attribute_bytes(top),
        }
    }

    /// Panics if the sums differ from those that a master computes from a Raft snapshot.
    pub(super) fn check(&self, step: Step, tree: &Tree, unnamed: &UnnamedFiles, trash: &Trash) {
        let mut rebuilt = Ledger::default();
        self.charges().for_each(|(id, charge)| rebuilt.add(id, charge.clone()));
        self.open_reports().iter().for_each(|((top, file), at_ns)| rebuilt.report_open(*top, *file, *at_ns));
        rebuilt.settle(step, &mut tree.clone(), unnamed, trash);
        assert_eq!(*self, rebuilt, "the ledger is not settled");
    }
}
