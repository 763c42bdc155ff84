//! Saves the locks in the journal, and restores them. A holder id is not tied to a process, so the next
//! worker keeps using it.

use super::{FileLocks, Lease, LockTable, Lockers, OwnerLocks};
use crate::journal::{InheritedRecords, Journal, Record, RecordKind, words_of};
use common::{ClientId, FileId, LockRange, LockRanges, Lockable, Time};
use std::sync::Arc;

/// The text of a claim's record while no program can have used the claim. Earlier workers write no text.
const UNUSED: &[u8] = b"unused";

pub(super) fn claim_record(journal: &Arc<Journal>, target: Lockable, was_claimed: bool) -> Record {
    journal.add(
        RecordKind::LockClaim,
        &[target.file.0, target.flock.into()],
        if was_claimed { &[] } else { UNUSED },
    )
}

impl FileLocks {
    pub(super) fn set_was_claimed(&mut self, journal: &Arc<Journal>, target: Lockable, was_claimed: bool) {
        if std::mem::replace(&mut self.was_claimed, was_claimed) != was_claimed {
            self._record = claim_record(journal, target, was_claimed);
        }
    }
}

impl OwnerLocks {
    /// Replaces the journal record. If a crash leaves the old and the new record, either is valid: the kernel
    /// resends the request that made the change.
    pub(super) fn save(&mut self, journal: &Arc<Journal>, target: Lockable, owner: u64) {
        let words_of_range =
            |handle: u64, range: &LockRange| [handle, range.first, range.last, range.exclusive.into()];
        let ranges = self
            .ranges
            .iter()
            .flat_map(|(handle, ranges)| ranges.iter().flat_map(|range| words_of_range(*handle, range)));
        let text: Vec<u8> = ranges.flat_map(u64::to_le_bytes).collect();
        let words = [target.file.0, target.flock.into(), owner, self.pid.into()];
        self.record = Some(journal.add(RecordKind::Lock, &words, &text));
    }
}

impl LockTable {
    /// Restores the previous worker's locks, and shrinks each claim to the locked ranges. Returns these
    /// ranges for each file, since the masters may have recorded more.
    pub fn resume(&self, inherited: &mut InheritedRecords) -> Vec<(Lockable, LockRanges)> {
        let mut state = self.state();
        let lockable = |file, flock| Lockable { file: FileId(file), flock: flock != 0 };
        for (record, [low, high, until], _) in inherited.take(RecordKind::Lease) {
            let holder = ClientId(u128::from(high) << 64 | u128::from(low));
            state.lease = Some(Lease::inherit(record, holder, Time(until)));
            self.mark_used();
        }
        for (record, [file, flock], text) in inherited.take(RecordKind::LockClaim) {
            let mut claim = FileLocks::new(record);
            if text != UNUSED {
                // The journal does not say who has used the claim, and the id of a holder may be another process's now.
                claim = FileLocks {
                    was_claimed: true,
                    was_locked_for_writing: true,
                    lockers: Lockers::Any,
                    ..claim
                };
            }
            // A crash can leave two records.
            if state.files.get(&lockable(file, flock)).is_none_or(|other| !other.was_claimed) {
                state.files.insert(lockable(file, flock), claim);
            }
        }

        for (record, [file, flock, owner, pid], text) in inherited.take(RecordKind::Lock) {
            let mut held = OwnerLocks { pid: pid as u32, record: Some(record), ..OwnerLocks::default() };
            for &[handle, first, last, exclusive] in words_of(&text).collect::<Vec<u64>>().as_chunks().0 {
                held.ranges.entry(handle).or_default().lock(LockRange {
                    first,
                    last,
                    exclusive: exclusive != 0,
                });
            }
            let claim = state.file(&self.journal, lockable(file, flock)).tenure.clone();
            held._process = state.processes.on_locked(held.pid, FileId(file), &claim);
            let locks = state.file(&self.journal, lockable(file, flock));
            locks.owners.insert(owner, held);
        }

        if state.lease.is_none() {
            state.lose_lease(&self.journal, &self.handles);
        }
        state.processes.resume(inherited, &self.handles);
        if !state.processes.is_empty() {
            self.mark_used();
        }

        state.files.values_mut().for_each(|file| file.claimed = file.locked_ranges());
        state.files.iter().map(|(target, file)| (*target, file.claimed.clone())).collect()
    }
}
