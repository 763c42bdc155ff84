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
//! | Any other | `deleted` | No, but the trash of a quota is limited (`reclaim.rs`) |
//!
//! Only the charges and the reports are stored. The sums follow from them and from the tree: `settle_ledger`
//! books again whatever an entry of the log has touched.

pub(crate) mod books;
pub(crate) mod reclaim;

use super::Namespace;
use super::quota::credit::Destination;
use crate::state::Step;
use crate::tree::inode::NO_PARENT;
use crate::tree::totals::Totals;
use books::{Account, BookedUsage, CompactTotals, Ledger, PendingPut, QuotaCharge};
use common::{Feature, FileId};
use std::collections::BTreeSet;

impl Namespace {
    /// The directories whose quotas apply to an inode, or to what is in it, the nearest first.
    pub(super) fn quotas_above(&self, id: FileId) -> impl Iterator<Item = FileId> {
        self.tree.upwards(id).flat_map(|at| {
            let charged = self.ledger.charge(at).map_or(&[][..], |charge| &charge.quotas);
            Some(at).filter(|at| self.quotas.contains_key(at)).into_iter().chain(charged.iter().copied())
        })
    }

    /// The quotas to which a new charge in this directory goes. Empty before `Feature::Ledger`.
    pub(crate) fn quotas_to_charge(&self, step: Step, directory: FileId) -> Box<[FileId]> {
        if step.has(Feature::Ledger) && !self.quotas.is_empty() {
            self.quotas_above(directory).collect()
        } else {
            Box::default()
        }
    }

    /// Charges an inode that has no name to the quotas of this directory.
    pub(crate) fn charge_to_quotas(&mut self, step: Step, id: FileId, directory: FileId) {
        let quotas = self.quotas_to_charge(step, directory);
        self.ledger.add(id, QuotaCharge { quotas, put: None });
    }

    /// Charges the file of a put, which will have at least `announced` bytes.
    pub(crate) fn charge_put(&mut self, step: Step, file: FileId, destination: Destination, announced: u64) {
        let quotas = self.quotas_to_charge(step, destination.directory());
        self.ledger.add(
            file,
            QuotaCharge {
                quotas,
                put: Some(Box::new(PendingPut { destination, announced_bytes: announced })),
            },
        );
    }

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

    /// Brings the sums up to date with what was changed since the last call.
    pub(crate) fn settle_ledger(&mut self, step: Step) {
        let mut touched: BTreeSet<FileId> = self.ledger.take_dirty();
        let resized_tops = self.tree.take_resized_orphans();
        if self.ledger.is_empty() {
            return;
        }

        let changed = self.tree.changed_inodes().iter().map(|(id, _)| *id).chain(resized_tops);
        touched.extend(changed.filter(|id| self.ledger.charge(*id).is_some()));
        while let Some(top) = touched.pop_first() {
            // An open file can leave its deleted tree, when the tree is purged or through another hard link.
            for (file, at_ns) in self.ledger.reports_in(top).collect::<Vec<_>>() {
                let now = self.tree.inodes().contains_key(&file).then(|| self.tree.top_ancestor(file));
                if now != Some(top) {
                    self.ledger.drop_report(top, file);
                    now.into_iter().for_each(|now| self.ledger.report_open(now, file, at_ns));
                }
            }

            if self.tree.inodes().get(&top).is_some_and(|inode| inode.parent == NO_PARENT) {
                self.ledger.set_booking(top, self.compute_booking(step, top))
            } else {
                self.ledger.remove(top)
            }
            touched.extend(self.ledger.take_dirty());
        }
    }

    /// Computes an unnamed inode's contribution to the sums of its quotas.
    fn compute_booking(&self, step: Step, top: FileId) -> BookedUsage {
        let whole = self.quota_cost(step, top);
        if self.unnamed.is_upload(top) {
            let put = self.ledger.charge(top).and_then(|charge| charge.put.as_ref());
            let bytes = whole.bytes.max(put.map_or(0, |put| put.announced_bytes).into());
            let rest = CompactTotals::of(Totals { entries: 0, bytes });
            let is_silent = self.unnamed.is_put(top) && self.ledger.reports_in(top).next().is_none();
            let account = if is_silent { Account::SilentPut } else { Account::ActivePut };
            return BookedUsage { account, other_files: rest, ..BookedUsage::default() };
        }
        let open = self
            .ledger
            .reports_in(top)
            .fold(Totals::NOTHING, |sum, (file, _)| sum + self.quota_cost(step, file));
        let entry = self.trash.last_trashed(top).and_then(|at| self.trash.quota_of((at, top)));
        BookedUsage {
            account: entry.map_or(Account::Deleted, Account::TrashOfQuota),
            open_files: CompactTotals::of(open),
            other_files: CompactTotals::of(whole - open),
            attribute_bytes: self.tree.attribute_bytes(top),
        }
    }

    /// Panics if the sums differ from those that a master computes from a Raft snapshot.
    pub(crate) fn check_ledger(&self, step: Step) {
        let mut rebuilt = self.clone();
        rebuilt.ledger = Ledger::default();
        self.ledger.charges().for_each(|(id, charge)| rebuilt.ledger.add(id, charge.clone()));
        self.ledger
            .open_reports()
            .iter()
            .for_each(|((top, file), at_ns)| rebuilt.ledger.report_open(*top, *file, *at_ns));
        rebuilt.settle_ledger(step);
        assert_eq!(self.ledger, rebuilt.ledger, "the ledger is not settled");
    }
}
