//! Records in the journal whether write-behind has unsent changes. A crash of the worker loses them, and the
//! next worker then refuses further changes: programs would assume that the lost ones had been applied.

use crate::journal::{InheritedRecords, Journal, Record, RecordKind};
use crate::pending::sender::WriteBehindSender;
use client::write_behind::WriteBehind;
use parking_lot::MutexGuard;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

#[derive(Default)]
pub struct JournaledCore {
    state: WriteBehind,
    /// Set while this worker serves.
    record: Option<Record>,
}

/// Locks the write-behind state. Dropping the guard updates the dirty mark in the journal.
pub struct CoreGuard<'a> {
    core: MutexGuard<'a, JournaledCore>,
    is_lost: &'a AtomicBool,
}

impl CoreGuard<'_> {
    pub(super) fn lock(sender: &WriteBehindSender) -> CoreGuard<'_> {
        CoreGuard { core: sender.core.lock(), is_lost: &sender.has_lost_changes }
    }
}

impl Deref for CoreGuard<'_> {
    type Target = WriteBehind;

    fn deref(&self) -> &WriteBehind {
        &self.core.state
    }
}

impl DerefMut for CoreGuard<'_> {
    fn deref_mut(&mut self) -> &mut WriteBehind {
        &mut self.core.state
    }
}

impl Drop for CoreGuard<'_> {
    fn drop(&mut self) {
        let has_unsent = self.is_lost.load(Ordering::Acquire) || !self.is_sent(self.last_change());
        self.core.record.iter().for_each(|record| record.set_word(0, has_unsent.into()));
    }
}

impl WriteBehindSender {
    pub fn resume(&self, journal: &Arc<Journal>, inherited: &mut InheritedRecords) {
        let mut guard = self.core();
        let (record, [has_unsent], _) = inherited
            .take(RecordKind::DelayedChanges)
            .next()
            .unwrap_or_else(|| (journal.add(RecordKind::DelayedChanges, &[0], &[]), [0], vec![]));
        guard.core.record = Some(record);
        if has_unsent != 0 {
            self.has_lost_changes.store(true, Ordering::Release);
            tracing::error!(mount = %self.mount_name, "delayed changes are lost, because a worker has ended before it had sent them: unmount, mount again, and repeat the last changes");
        }
    }

    /// Ends the delegations when all changes of programs are sent or lost.
    pub async fn hand_over(&self) {
        if self.check_not_lost().is_ok() {
            // Remove the dirty mark: from here on only reserved files are returned, so a crash loses no data.
            self.core().core.record = None;
            let _ = self.shut_down().await;
        }
    }
}
