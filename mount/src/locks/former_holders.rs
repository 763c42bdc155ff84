//! The processes that have lost a lock, and have not closed its descriptor yet. They may believe that the lock
//! still protects other files, as that of a database protects its journal.

use crate::handles::Handles;
use crate::journal::{InheritedRecords, Journal, Record, RecordKind};
use crate::kernel::CallingProcess;
use common::FileId;
use std::collections::BTreeMap;
use std::sync::Arc;

/// For each process, the file and the handle of each lost lock.
#[derive(Default)]
pub(super) struct FormerHolders(BTreeMap<u32, BTreeMap<(FileId, u64), Record>>);

impl FormerHolders {
    pub fn resume(&mut self, inherited: &mut InheritedRecords, handles: &Handles) {
        for (record, [file, handle, pid], _) in inherited.take(RecordKind::LostLock) {
            if handles.contains(FileId(file), handle) {
                self.0.entry(pid as u32).or_default().insert((FileId(file), handle), record);
            }
        }
    }

    pub fn add(&mut self, journal: &Arc<Journal>, pid: u32, file: FileId, handle: u64) {
        let record = journal.add(RecordKind::LostLock, &[file.0, handle, pid.into()], &[]);
        self.0.entry(pid).or_default().insert((file, handle), record);
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, thread: CallingProcess) -> bool {
        self.0.keys().any(|pid| thread.belongs_to(*pid))
    }

    /// Records that a thread has closed a descriptor of this handle; with `None`, that all of them are closed.
    pub fn on_closed(&mut self, file: FileId, handle: u64, by: Option<CallingProcess>) {
        self.0.retain(|pid, locks| {
            if locks.contains_key(&(file, handle)) && by.is_none_or(|thread| thread.belongs_to(*pid)) {
                locks.remove(&(file, handle));
            }
            !locks.is_empty()
        });
    }
}
