//! `WriteLosses` owns the errors of data that programs have written, and that never reached the servers. Such
//! an error belongs to its file. It outlives the handles, the kernel's inode and the worker, until an `fsync`
//! has returned it: many a program writes through one descriptor, and syncs through another that it opens
//! later.
//!
//! As on Linux, each handle that is opened before then returns the error once.

pub(crate) mod server;

use crate::journal::{InheritedRecords, Journal, Record, RecordKind};
use crate::kernel::Errno;
use common::FileId;
use parking_lot::Mutex;
use server::ForkingServer;
use std::collections::HashMap;
use std::sync::Arc;

/// Flags in the journal record of a loss.
const MAY_BE_CACHED: u64 = 1;
const IS_REPORTED_FOR_MOUNT: u64 = 2;
const IS_COPY: u64 = 4;

pub struct WriteLosses {
    journal: Arc<Journal>,
    state: Mutex<LossTable>,
}

#[derive(Default)]
struct LossTable {
    files: HashMap<FileId, WriteLoss>,
    /// Handles that were opened after their file lost data, and have not reported the error yet.
    unreported: HashMap<u64, (Errno, Record)>,
}

struct WriteLoss {
    record: Record,
    errno: Errno,
    flags: u64,
    forking_server: Option<ForkingServer>,
}

impl WriteLoss {
    fn add_flags(&mut self, flags: u64) {
        self.flags |= flags;
        self.record.set_word(2, self.flags);
    }

    fn set_server(&mut self, server: Option<ForkingServer>) {
        let [pid, started] = server.map_or([0; 2], ForkingServer::to_words);
        self.record.set_word(4, started);
        self.record.set_word(3, pid);
        self.forking_server = server;
    }
}

/// An error for `fsync` to return. Drop it after the reply: if the worker dies earlier, the next worker must
/// return the same error.
pub struct ErrorReport {
    errno: Errno,
    _handle_record: Option<Record>,
    _file_record: Option<Record>,
}

impl ErrorReport {
    pub fn errno(&self) -> Errno {
        self.errno
    }
}

impl WriteLosses {
    pub(super) fn new(journal: Arc<Journal>) -> WriteLosses {
        WriteLosses { journal, state: Mutex::default() }
    }

    /// Restores the losses that earlier workers have not reported.
    pub(super) fn resume(&self, inherited: &mut InheritedRecords) {
        let mut state = self.state.lock();
        for (record, [file, errno, flags, pid, started], _) in inherited.take(RecordKind::Loss) {
            let server = ForkingServer::from_words([pid, started]);
            state.files.insert(
                FileId(file),
                WriteLoss { record, errno: Errno(errno as i32), flags, forking_server: server },
            );
        }
        for (record, [handle, errno], _) in inherited.take(RecordKind::UnreportedError) {
            state.unreported.insert(handle, (Errno(errno as i32), record));
        }
    }

    pub fn add(&self, file: FileId, errno: Errno) {
        // The sync or close of a killed program can go on after its handle's release, and find the file closed.
        // That is no loss: the release has flushed the file, and saves its own error.
        if errno == Errno::EBADF {
            return;
        }
        let record = self.journal.add(RecordKind::Loss, &[file.0, errno.0 as u64, 0, 0, 0], &[]);
        let mut loss = WriteLoss { record, errno, flags: 0, forking_server: None };
        let mut state = self.state.lock();
        if let Some(earlier) = state.files.get(&file) {
            loss.add_flags(earlier.flags & MAY_BE_CACHED);
            loss.set_server(earlier.forking_server);
        }
        state.files.insert(file, loss);
    }

    /// Saves an error that the open handles of a file still have, too. Whichever returns it first clears this.
    pub fn add_copy(&self, file: FileId, errno: Errno) {
        let is_only = self.state.lock().files.get(&file).is_none_or(|loss| loss.flags & IS_COPY != 0);
        self.add(file, errno);
        if let Some(loss) = self.state.lock().files.get_mut(&file).filter(|_| is_only) {
            loss.add_flags(IS_COPY);
        }
    }

    /// Records that programs may still cache the lost data: they use no locks, so they cannot notice that the
    /// writer has exited.
    pub fn set_may_be_cached(&self, file: FileId) {
        self.state.lock().files.get_mut(&file).into_iter().for_each(|loss| loss.add_flags(MAY_BE_CACHED));
    }

    /// Records that a child of this forking server has exited without seeing the file's write error.
    pub fn set_server(&self, file: FileId, server: ForkingServer) {
        if let Some(loss) =
            self.state.lock().files.get_mut(&file).filter(|loss| loss.flags & MAY_BE_CACHED != 0)
        {
            loss.set_server(Some(server));
        }
    }

    /// Records that the process `pid` has received the file's write error from its own `close`.
    pub fn on_reported_to(&self, file: FileId, pid: u32) {
        let mut state = self.state.lock();
        let Some(loss) = state.files.get_mut(&file) else { return };
        if loss.flags & IS_COPY != 0 {
            state.files.remove(&file);
        } else if loss.forking_server.is_some_and(|server| server.has_pid(pid)) {
            loss.set_server(None);
        }
    }

    /// The forking server that still believes that the file's lost data was written.
    pub fn forking_server(&self, file: FileId) -> Option<ForkingServer> {
        self.state.lock().files.get(&file)?.forking_server
    }

    pub fn files(&self) -> Vec<FileId> {
        self.state.lock().files.keys().copied().collect()
    }

    pub(super) fn on_opened(&self, file: FileId, handle: u64) {
        let mut state = self.state.lock();
        if let Some(errno) = state.files.get(&file).map(|loss| loss.errno) {
            let record = self.journal.add(RecordKind::UnreportedError, &[handle, errno.0 as u64], &[]);
            state.unreported.insert(handle, (errno, record));
        }
    }

    /// Clears the errors of refused writes after a file was truncated to length 0. A loss in a crash (`EIO`)
    /// stays, since programs may have to recover.
    pub(super) fn on_emptied(&self, file: FileId, handles: &[u64]) {
        let mut state = self.state.lock();
        if state.files.get(&file).is_some_and(|loss| loss.errno != Errno::EIO) {
            state.files.remove(&file);
            state.unreported.retain(|handle, (errno, _)| *errno == Errno::EIO || !handles.contains(handle));
        }
    }

    pub(super) fn on_closed(&self, handle: u64) {
        self.state.lock().unreported.remove(&handle);
    }

    /// Takes the error that `fsync` must return for a handle. `failure`, if set, takes precedence over the
    /// stored error.
    pub fn take_error(&self, file: FileId, handle: u64, failure: Option<Errno>) -> Option<ErrorReport> {
        let mut state = self.state.lock();
        let (unreported, record) = state.unreported.remove(&handle).unzip();
        let errno = failure.or(unreported)?;
        let file_record = state.files.remove(&file).map(|loss| loss.record);
        Some(ErrorReport { errno, _handle_record: record, _file_record: file_record })
    }

    /// The error for a sync of the whole mount. Each loss is returned once, and stays pending for the file's
    /// own `fsync`.
    pub fn report_for_mount(&self) -> Option<Errno> {
        let mut errno = None;
        for loss in
            self.state.lock().files.values_mut().filter(|loss| loss.flags & IS_REPORTED_FOR_MOUNT == 0)
        {
            loss.add_flags(IS_REPORTED_FOR_MOUNT);
            errno = Some(loss.errno);
        }
        errno
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after_crash(losses: &WriteLosses) -> WriteLosses {
        let (journal, mut inherited) = losses.journal.after_crash();
        let next = WriteLosses::new(journal);
        next.resume(&mut inherited);
        next
    }

    #[test]
    fn a_close_that_returns_an_error_clears_only_its_copy() {
        let losses = WriteLosses::new(Journal::empty());
        let copied = FileId(7);
        let lost = FileId(8);
        losses.add(lost, Errno::EIO);
        [copied, lost].into_iter().for_each(|file| losses.add_copy(file, Errno::EIO));
        let next = after_crash(&losses);
        [copied, lost].into_iter().for_each(|file| next.on_reported_to(file, 1));
        assert_eq!(next.files(), [lost]);
    }

    #[test]
    fn a_loss_stays_until_the_kernel_has_got_it_for_fsync() {
        let first = WriteLosses::new(Journal::empty());
        let file = FileId(7);
        first.add(file, Errno::EDQUOT);
        let second = after_crash(&first);
        (1..=2).for_each(|handle| second.on_opened(file, handle));
        assert_eq!([second.report_for_mount(), second.report_for_mount()], [Some(Errno::EDQUOT), None]);
        let unanswered = second.take_error(file, 1, None).unwrap();
        assert!(second.take_error(file, 1, None).is_none(), "a handle returns it once");

        let third = after_crash(&second);
        assert_eq!(
            third.take_error(file, 1, None).map(|reported| reported.errno()),
            Some(unanswered.errno())
        );
        let fourth = after_crash(&third);
        fourth.on_opened(file, 3);
        assert_eq!(
            [1, 2, 3].map(|handle| fourth.take_error(file, handle, None).is_some()),
            [false, true, false]
        );
    }
}
