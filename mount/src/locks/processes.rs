//! The processes that rely on a lock: they hold one, or have lost one and may not know it. A lock can stand for
//! other files, as that of a database stands for its journal.

use super::lease::Tenure;
use crate::handles::Handles;
use crate::journal::{InheritedRecords, Journal, Record, RecordKind};
use crate::kernel::CallingProcess;
use client::boot_time;
use common::{FileId, Time};
use std::collections::HashMap;
use std::sync::{Arc, Weak};

/// A process relies on a claim for as long as its token exists.
pub(super) type HolderToken = Arc<Tenure>;

#[derive(Default)]
pub(super) struct LockingProcesses {
    /// With the time of the process's last lock.
    holders: HashMap<u32, (Vec<Weak<Tenure>>, Time)>,
    lost: HashMap<u32, LostLocks>,
}

#[derive(Default)]
struct LostLocks {
    /// A lock can outlive its process, so one that began after this time only has the same id.
    locked_at: Time,
    /// By the file and the handle.
    records: HashMap<(FileId, u64), Record>,
}

impl LockingProcesses {
    pub fn resume(&mut self, inherited: &mut InheritedRecords, handles: &Handles) {
        for (record, [file, handle, pid], _) in inherited.take(RecordKind::LostLock) {
            if handles.contains(FileId(file), handle) {
                self.add_lost(pid as u32, FileId(file), handle, record);
            }
        }
    }

    /// Records a new lock, which takes the place of those that the process has lost in this file.
    pub fn on_locked(&mut self, pid: u32, file: FileId, claim: &Tenure) -> HolderToken {
        self.forget_lost(Some(pid), |of, _| of == file);
        let (tokens, locked_at) = self.holders.entry(pid).or_default();
        *locked_at = boot_time();
        if tokens.len() == tokens.capacity() {
            tokens.retain(|token| token.strong_count() > 0);
            // The room for as many more keeps these passes rare.
            tokens.reserve(tokens.len());
        }
        let token = Arc::new(claim.clone());
        tokens.push(Arc::downgrade(&token));
        token
    }

    pub fn on_lost(&mut self, journal: &Arc<Journal>, pid: u32, file: FileId, handle: u64) {
        let record = journal.add(RecordKind::LostLock, &[file.0, handle, pid.into()], &[]);
        self.add_lost(pid, file, handle, record);
    }

    fn add_lost(&mut self, pid: u32, file: FileId, handle: u64, record: Record) {
        let lost = self.lost.entry(pid).or_default();
        lost.locked_at = self.holders.get(&pid).map_or_else(boot_time, |(_, locked_at)| *locked_at);
        lost.records.insert((file, handle), record);
    }

    /// Records that a process has closed a descriptor of this handle; with `None`, that all of them are closed.
    pub fn on_closed(&mut self, handle: u64, by: Option<u32>) {
        self.forget_lost(by, |_, through| through == handle);
    }

    fn forget_lost(&mut self, by: Option<u32>, is_over: impl Fn(FileId, u64) -> bool) {
        self.lost.retain(|pid, locks| {
            if by.is_none_or(|by| by == *pid) {
                locks.records.retain(|(file, handle), _| !is_over(*file, *handle));
            }
            !locks.records.is_empty()
        });
    }

    pub fn forget_idle(&mut self) {
        self.holders.retain(|_, (tokens, _)| tokens.iter().any(|token| token.strong_count() > 0));
    }

    /// The claims in which a process holds locks.
    pub fn claims_of(&self, pid: u32) -> impl Iterator<Item = Tenure> {
        let tokens = self.holders.get(&pid).into_iter().flat_map(|(tokens, _)| tokens);
        tokens.filter_map(Weak::upgrade).map(Arc::unwrap_or_clone)
    }

    /// Whether a process that waits for a reply has lost a lock.
    pub fn has_lost_lock(&self, pid: u32) -> bool {
        let is_locker =
            |lost: &LostLocks| CallingProcess(pid).started_at().is_none_or(|at| at <= lost.locked_at);
        self.lost.get(&pid).is_some_and(is_locker)
    }

    pub fn has_losses(&self) -> bool {
        !self.lost.is_empty()
    }

    pub fn is_empty(&self) -> bool {
        self.holders.is_empty() && self.lost.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_process_with_the_same_id_has_lost_nothing() {
        let me = std::process::id();
        let mut processes = LockingProcesses::default();
        let _token = processes.on_locked(me, FileId(7), &Tenure::default());
        processes.on_lost(&Journal::empty(), me, FileId(7), 1);
        assert!(processes.has_lost_lock(me));

        processes.holders.get_mut(&me).unwrap().1 = Time(0);
        processes.on_lost(&Journal::empty(), me, FileId(7), 1);
        assert!(!processes.has_lost_lock(me));
    }
}
