//! The tables of the ledger: the charges, the reports of open files, and their sums for each quota.

use crate::state::namespace::quota::credit::Destination;
use crate::tree::totals::Totals;
use bincode::{Decode, Encode};
use common::FileId;
use imbl::{OrdMap, OrdSet};
use std::collections::BTreeSet;

const FILE_ID_MAX: FileId = FileId(u64::MAX);

/// The quotas to which an inode without a name is charged.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct QuotaCharge {
    /// The directories that had a quota, the nearest first. They stay the same if directories are moved or
    /// deleted.
    pub quotas: Box<[FileId]>,
    pub put: Option<Box<PendingPut>>,
}

/// The destination and announced length of an unfinished put.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct PendingPut {
    pub destination: Destination,
    /// The length that the writer announced. Quotas count at least this much for the file.
    pub announced_bytes: u64,
}

/// A compact `Totals` with 64-bit bytes. Only trees of sparse files can saturate it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CompactTotals {
    entries: u64,
    bytes: u64,
}

impl CompactTotals {
    pub fn of(totals: Totals) -> CompactTotals {
        CompactTotals { entries: totals.entries, bytes: totals.bytes.try_into().unwrap_or(u64::MAX) }
    }

    pub fn totals(self) -> Totals {
        Totals { entries: self.entries, bytes: self.bytes.into() }
    }
}

/// Why an inode has no name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Account {
    ActivePut,
    /// A put whose writer has stopped renewing it. The program may have died, or only be paused.
    SilentPut,
    /// The inode is in the trash of the directory with this quota.
    TrashOfQuota(FileId),
    /// The inode cannot be restored, and waits for its deletion.
    #[default]
    Deleted,
}

/// The amounts that one unnamed inode contributes to its quotas' sums.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct BookedUsage {
    pub account: Account,
    pub open_files: CompactTotals,
    /// Everything that is not reported as open.
    pub other_files: CompactTotals,
    /// The bytes of `open_files` and `other_files` that are extended attributes.
    pub attribute_bytes: u64,
}

impl BookedUsage {
    /// The bytes that count towards quotas if this is an active put, otherwise 0.
    pub fn unfinished_bytes(&self) -> u128 {
        if self.account == Account::ActivePut { self.other_files.totals().bytes } else { 0 }
    }
}

/// The totals of the unnamed and deleted inodes that are charged to one quota.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct QuotaSums {
    /// Active puts. Only their bytes count: a put becomes an entry when it gets its name.
    pub active_puts: Totals,
    pub silent_puts: Totals,
    pub open_files: Totals,
    pub deleted: Totals,
    /// The trash for which this is the nearest quota.
    pub own_trash: Totals,
    /// The extended attributes of all that is deleted, open or not.
    pub deleted_attributes: Totals,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Ledger {
    charges: OrdMap<FileId, (QuotaCharge, BookedUsage)>,
    /// The log time at which each file was last reported as open or being put. The key is the charged inode
    /// (the file or the top of its deleted tree) and the file.
    open_reports: OrdMap<(FileId, FileId), u64>,
    reports_by_time: OrdSet<(u64, FileId, FileId)>,
    /// The files of puts, by quota.
    puts: OrdSet<(FileId, FileId)>,
    sums: OrdMap<FileId, QuotaSums>,
    /// The charges whose bookings must be recomputed at the end of the current log entry.
    dirty_charges: BTreeSet<FileId>,
    /// Whether changes are being applied that no quota may refuse. It is false between log entries.
    waives_limits: bool,
}

impl Ledger {
    pub fn is_empty(&self) -> bool {
        self.charges.is_empty()
    }

    pub fn charges(&self) -> impl Iterator<Item = (FileId, &QuotaCharge)> {
        self.charges.iter().map(|(id, (charge, _))| (*id, charge))
    }

    pub fn charge(&self, id: FileId) -> Option<&QuotaCharge> {
        self.charges.get(&id).map(|(charge, _)| charge)
    }

    pub fn booking(&self, id: FileId) -> BookedUsage {
        self.charges.get(&id).map(|(_, booking)| *booking).unwrap_or_default()
    }

    pub fn sums(&self, quota: FileId) -> QuotaSums {
        self.sums.get(&quota).copied().unwrap_or_default()
    }

    /// The files of the puts that are charged to a quota.
    pub fn puts_of(&self, quota: FileId) -> impl Iterator<Item = (FileId, &PendingPut)> {
        let files = self.puts.range((quota, FileId(0))..=(quota, FILE_ID_MAX));
        files.filter_map(|(_, file)| Some((*file, self.charge(*file)?.put.as_deref()?)))
    }

    /// Adds a charge, unless it names no quota.
    pub fn add(&mut self, id: FileId, charge: QuotaCharge) {
        self.remove(id);
        if charge.quotas.is_empty() {
            return;
        }
        if charge.put.is_some() {
            self.puts.extend(charge.quotas.iter().map(|quota| (*quota, id)));
        }
        self.charges.insert(id, (charge, BookedUsage::default()));
        self.dirty_charges.insert(id);
    }

    pub fn remove(&mut self, id: FileId) {
        if self.charges.contains_key(&id) {
            self.set_booking(id, BookedUsage::default());
            self.reports_in(id)
                .collect::<Vec<_>>()
                .into_iter()
                .for_each(|(file, _)| self.drop_report(id, file));
            self.forget_put(id);
            self.charges.remove(&id);
            self.dirty_charges.remove(&id);
        }
    }

    /// Ends the announced length and the quota credit of an aborted put.
    pub fn forget_put(&mut self, file: FileId) {
        let Some(charge) = self.charge(file).filter(|charge| charge.put.is_some()) else { return };
        for quota in charge.quotas.clone() {
            self.puts.remove(&(quota, file));
        }
        self.charges.get_mut(&file).expect("just seen").0.put = None;
        self.dirty_charges.insert(file);
    }

    /// Replaces what a charge adds to the sums.
    pub fn set_booking(&mut self, id: FileId, new: BookedUsage) {
        let Some((charge, old)) = self.charges.get(&id).filter(|(_, old)| *old != new).cloned() else {
            return;
        };
        self.apply_to_sums(&charge.quotas, old, |sum, amount| sum - amount);
        self.apply_to_sums(&charge.quotas, new, |sum, amount| sum + amount);
        self.charges.insert(id, (charge, new));
    }

    fn apply_to_sums(
        &mut self,
        quotas: &[FileId],
        booking: BookedUsage,
        apply: fn(Totals, Totals) -> Totals,
    ) {
        let mut change = |quota: FileId, sum: fn(&mut QuotaSums) -> &mut Totals, amount: Totals| {
            if amount == Totals::NOTHING {
                return;
            }
            let mut sums = self.sums.remove(&quota).unwrap_or_default();
            *sum(&mut sums) = apply(*sum(&mut sums), amount);
            if sums != QuotaSums::default() {
                self.sums.insert(quota, sums);
            }
        };

        for quota in quotas.iter().copied() {
            match booking.account {
                Account::ActivePut => {
                    change(quota, |sums| &mut sums.active_puts, booking.other_files.totals())
                }
                Account::SilentPut => {
                    change(quota, |sums| &mut sums.silent_puts, booking.other_files.totals())
                }
                _ => change(quota, |sums| &mut sums.deleted, booking.other_files.totals()),
            }
            change(quota, |sums| &mut sums.open_files, booking.open_files.totals());
            change(quota, |sums| &mut sums.deleted_attributes, Totals::of_bytes(booking.attribute_bytes));
        }

        if let Account::TrashOfQuota(quota) = booking.account {
            change(quota, |sums| &mut sums.own_trash, booking.other_files.totals());
        }
    }

    /// Marks an inode's charge, if it has one, for recomputation.
    pub fn mark_dirty(&mut self, id: FileId) {
        if self.charges.contains_key(&id) {
            self.dirty_charges.insert(id);
        }
    }

    pub(super) fn take_dirty(&mut self) -> BTreeSet<FileId> {
        std::mem::take(&mut self.dirty_charges)
    }

    pub fn open_reports(&self) -> &OrdMap<(FileId, FileId), u64> {
        &self.open_reports
    }

    /// The open files that a charge covers, with the times of their reports.
    pub fn reports_in(&self, top: FileId) -> impl Iterator<Item = (FileId, u64)> {
        self.open_reports
            .range((top, FileId(0))..=(top, FILE_ID_MAX))
            .map(|((_, file), at_ns)| (*file, *at_ns))
    }

    /// Records that a file is open, if the inode at the top of its tree has a charge.
    pub fn report_open(&mut self, top: FileId, file: FileId, at_ns: u64) {
        if self.charges.contains_key(&top) {
            self.drop_report(top, file);
            self.open_reports.insert((top, file), at_ns);
            self.reports_by_time.insert((at_ns, top, file));
            self.dirty_charges.insert(top);
        }
    }

    pub(super) fn drop_report(&mut self, top: FileId, file: FileId) {
        if let Some(at_ns) = self.open_reports.remove(&(top, file)) {
            self.reports_by_time.remove(&(at_ns, top, file));
            self.mark_dirty(top);
        }
    }

    /// The oldest report, if it is from before this log time: the charged inode, and the file.
    pub(super) fn report_before(&self, ns: u64) -> Option<(FileId, FileId)> {
        self.reports_by_time.get_min().filter(|(at_ns, ..)| *at_ns < ns).map(|(_, top, file)| (*top, *file))
    }

    pub fn waives_limits(&self) -> bool {
        self.waives_limits
    }

    pub fn waive_limits(&mut self, waives: bool) {
        self.waives_limits = waives;
    }
}
