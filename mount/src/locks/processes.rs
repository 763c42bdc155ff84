//! The processes that rely on a lock: they hold one, or have lost one and may not know it. A lock can stand for
//! other files, as that of a database stands for its journal.

use crate::handles::Handles;
use crate::journal::{InheritedRecords, Journal, Record, RecordKind};
use common::FileId;
use std::collections::HashMap;
use std::sync::Arc;

/// A process counts as a holder for as long as one of its tokens exists.
pub(super) type HolderToken = Arc<()>;

#[derive(Default)]
pub(super) struct LockingProcesses {
    holders: HashMap<u32, HolderToken>,
    /// For each process, the file and the handle of each lost lock.
    lost: HashMap<u32, HashMap<(FileId, u64), Record>>,
}

impl LockingProcesses {
    pub fn resume(&mut self, inherited: &mut InheritedRecords, handles: &Handles) {
        for (record, [file, handle, pid], _) in inherited.take(RecordKind::LostLock) {
            if handles.contains(FileId(file), handle) {
                self.lost.entry(pid as u32).or_default().insert((FileId(file), handle), record);
            }
        }
    }

    /// Records a new lock, which takes the place of those that the process has lost in this file.
    pub fn on_locked(&mut self, pid: u32, file: FileId) -> HolderToken {
        self.forget_lost(Some(pid), |of, _| of == file);
        self.holders.entry(pid).or_default().clone()
    }

    pub fn on_lost(&mut self, journal: &Arc<Journal>, pid: u32, file: FileId, handle: u64) {
        let record = journal.add(RecordKind::LostLock, &[file.0, handle, pid.into()], &[]);
        self.lost.entry(pid).or_default().insert((file, handle), record);
    }

    /// Records that a process has closed a descriptor of this handle; with `None`, that all of them are closed.
    pub fn on_closed(&mut self, handle: u64, by: Option<u32>) {
        self.forget_lost(by, |_, through| through == handle);
    }

    fn forget_lost(&mut self, by: Option<u32>, is_over: impl Fn(FileId, u64) -> bool) {
        self.lost.retain(|pid, locks| {
            if by.is_none_or(|by| by == *pid) {
                locks.retain(|(file, handle), _| !is_over(*file, *handle));
            }
            !locks.is_empty()
        });
    }

    pub fn forget_idle(&mut self) {
        self.holders.retain(|_, token| Arc::strong_count(token) > 1);
    }

    pub fn holds_lock(&self, pid: u32) -> bool {
        self.holders.get(&pid).is_some_and(|token| Arc::strong_count(token) > 1)
    }

    pub fn has_lost_lock(&self, pid: u32) -> bool {
        self.lost.contains_key(&pid)
    }

    pub fn has_losses(&self) -> bool {
        !self.lost.is_empty()
    }

    pub fn is_empty(&self) -> bool {
        self.holders.is_empty() && self.lost.is_empty()
    }
}
