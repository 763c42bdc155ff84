//! `Handles` owns the open files, each shared by all handles of its inode, their prefetched data, their
//! unreported errors, and the changes that killed programs have left. It changes no names, and imports only
//! `kernel` and `journal`.

pub(crate) mod early_reads;
pub(crate) mod losses;
mod records;
pub(crate) mod small_files;
pub(crate) mod unfinished;
pub(crate) mod unsaved;

use crate::journal::{Journal, Record, RecordKind};
use crate::kernel::{Errno, Outcome};
use client::{Client, ExactStat, KnownErrors, OpenFile, Unsaved};
use common::FileId;
use early_reads::{EarlyReads, FirstRead};
use fuser::FileHandle;
use losses::WriteLosses;
use parking_lot::{Mutex, MutexGuard};
use small_files::SmallFiles;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, AtomicUsize, Ordering};
use std::time::Instant;
use unfinished::UnfinishedChanges;
use unsaved::DirtyMark;

/// Bound of `Handles::data_predictor`: the prediction flips after this many new files contradict it.
const DATA_PREDICTOR_MAX: i32 = 4;

pub struct Handles {
    journal: Arc<Journal>,
    files: Mutex<HashMap<FileId, OpenInode>>,
    /// Number of handles that have lost data or a lock. Usually 0, which lets `check_not_lost` skip the
    /// mutex.
    lost_handles: AtomicUsize,
    losses: WriteLosses,
    unfinished: Arc<UnfinishedChanges>,
    early_reads: EarlyReads,
    small_files: SmallFiles,
    /// Saturating counter: goes up for each new file that got data, and down for each that stayed empty.
    data_predictor: AtomicI32,
}

struct Handle {
    record: Record,
    /// The write errors that this handle has already reported, or that predate it.
    known_errors: KnownErrors,
    /// Set if the handle has lost data or a lock. All further calls fail: a write would leave a hole, or run
    /// without the lock.
    loss: Option<LossKind>,
    /// Whether a descriptor of this handle was closed with an error. If it was the last descriptor, the
    /// kernel is about to release the handle.
    is_closing: bool,
}

/// Why a handle fails.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum LossKind {
    /// The handle has lost a lock, or has only read data that is lost. Other programs can still use the file.
    Lock = 1,
    Data = 2,
    /// The handle was opened while a program that had lost data was still using the file.
    OpenedAfterLoss = 3,
}

/// The handles of a file that fail because of lost data.
#[derive(Clone, Copy)]
pub struct LostHandles {
    /// Whether one of these handles was open when the data was lost.
    pub any_predates_loss: bool,
    /// Whether all these handles are being closed, and may be released in a moment.
    pub are_closing: bool,
}

impl Handle {
    /// Marks the handle as failed, and updates `count`, the number of failed handles.
    fn mark_lost(&mut self, what: LossKind, count: &AtomicUsize) {
        if self.loss.is_none() {
            count.fetch_add(1, Ordering::Release);
        }
        if self.loss < Some(what) {
            self.loss = Some(what);
            self.record.set_word(2, what as u64);
        }
    }
}

struct OpenInode {
    file: Arc<OpenFile>,
    handles: HashMap<u64, Handle>,
    dirty_mark: Arc<DirtyMark>,
    /// Whether the mount itself needs the file.
    is_pinned: bool,
    /// Whether the file was created by opening its first handle.
    is_new: bool,
    /// Whether to seal the last chunk after the last close, because a program has created or emptied the
    /// file.
    must_seal: bool,
    /// Whether the file has had an `O_RDWR` handle, which allows writes through `mmap`.
    can_be_mapped: bool,
    rights_request: Option<RightsRequest>,
}

/// The last request for the mode and owner of an open file that no lease covers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum RightsRequest {
    Answered {
        at: Instant,
        owner: u32,
    },
    /// The masters have not answered in time.
    Overdue,
}

impl OpenInode {
    fn new(journal: &Arc<Journal>, file: OpenFile, is_new: bool) -> OpenInode {
        OpenInode {
            dirty_mark: DirtyMark::new(journal.clone(), file.file()),
            file: Arc::new(file),
            handles: HashMap::new(),
            is_pinned: false,
            is_new,
            must_seal: false,
            can_be_mapped: false,
            rights_request: None,
        }
    }

    fn add_handle(&mut self, handle: FileHandle, record: Record) -> &mut Handle {
        self.can_be_mapped |= access_mode(handle) == libc::O_RDWR;
        let added = Handle { record, known_errors: KnownErrors::default(), loss: None, is_closing: false };
        self.handles.entry(handle.0).insert_entry(added).into_mut()
    }

    fn seal_if_needed(&self) {
        if self.must_seal {
            self.file.seal_later();
        }
    }
}

pub fn is_writer(handle: FileHandle) -> bool {
    access_mode(handle) != libc::O_RDONLY
}

fn access_mode(handle: FileHandle) -> i32 {
    handle.0 as i32 & libc::O_ACCMODE
}

/// The handle that a request opens. Its lowest two bits are the access mode. The kernel never reuses a
/// request id, so no worker gives the same handle out twice.
pub fn new_handle(request: u64, flags: i32) -> FileHandle {
    FileHandle(4 * request + (flags & libc::O_ACCMODE) as u64)
}

impl Handles {
    pub fn new(journal: Arc<Journal>) -> Arc<Handles> {
        Arc::new(Handles {
            losses: WriteLosses::new(journal.clone()),
            unfinished: Arc::default(),
            journal,
            files: Mutex::default(),
            lost_handles: AtomicUsize::new(0),
            early_reads: EarlyReads::default(),
            small_files: SmallFiles::default(),
            data_predictor: AtomicI32::new(0),
        })
    }

    fn table(&self) -> MutexGuard<'_, HashMap<FileId, OpenInode>> {
        self.files.lock()
    }

    pub fn mark_lock_lost(&self, file: FileId, is_lost: impl Fn(u64) -> bool) {
        self.mark_lost(file, LossKind::Lock, is_lost);
    }

    /// Makes the selected handles of a file fail for the given reason.
    pub fn mark_lost(&self, file: FileId, what: LossKind, is_lost: impl Fn(u64) -> bool) {
        for (number, handle) in self.table().get_mut(&file).into_iter().flat_map(|open| &mut open.handles) {
            if is_lost(*number) {
                handle.mark_lost(what, &self.lost_handles);
            }
        }
    }

    /// Whether a file has a handle that has lost data or a lock.
    pub fn has_lost_handle(&self, file: FileId) -> bool {
        let has_any = |open: &OpenInode| open.handles.values().any(|handle| handle.loss.is_some());
        self.lost_handles.load(Ordering::Acquire) > 0 && self.table().get(&file).is_some_and(has_any)
    }

    pub fn with_lost_data(&self, file: FileId) -> Option<LostHandles> {
        if self.lost_handles.load(Ordering::Acquire) == 0 {
            return None;
        }
        let table = self.table();
        let handles = table.get(&file)?.handles.values();
        let lost: Vec<&Handle> = handles.filter(|handle| handle.loss >= Some(LossKind::Data)).collect();
        (!lost.is_empty()).then(|| LostHandles {
            any_predates_loss: lost.iter().any(|handle| handle.loss == Some(LossKind::Data)),
            are_closing: lost.iter().all(|handle| handle.is_closing),
        })
    }

    /// Records that `close` has returned an error for a descriptor of this handle.
    pub fn on_close_failed(&self, file: FileId, handle: u64) {
        if let Some(handle) = self.table().get_mut(&file).and_then(|open| open.handles.get_mut(&handle)) {
            handle.is_closing = true;
        }
    }

    pub fn losses(&self) -> &WriteLosses {
        &self.losses
    }

    pub fn unfinished(&self) -> &Arc<UnfinishedChanges> {
        &self.unfinished
    }

    /// Returns `EIO` if the handle has lost data or a lock.
    pub fn check_not_lost(&self, file: FileId, handle: u64) -> Outcome<()> {
        let is_lost = || self.with_handle(file, handle, |handle| handle.loss.is_some()) == Some(true);
        if self.lost_handles.load(Ordering::Acquire) > 0 && is_lost() { Err(Errno::EIO) } else { Ok(()) }
    }

    fn with_handle<T>(&self, file: FileId, handle: u64, how: impl FnOnce(&Handle) -> T) -> Option<T> {
        self.table().get(&file)?.handles.get(&handle).map(how)
    }

    /// Whether a handle is open. The kernel can release it twice, if a worker has ended before its answer.
    pub fn contains(&self, file: FileId, handle: u64) -> bool {
        self.with_handle(file, handle, |_| ()).is_some()
    }

    /// The file of a handle. This looks at all open files.
    pub fn file_of(&self, handle: u64) -> Option<FileId> {
        self.table().iter().find(|(_, open)| open.handles.contains_key(&handle)).map(|(file, _)| *file)
    }

    /// An open file, and the journal's mark of its unflushed changes.
    pub fn file_and_mark(&self, file: FileId) -> Option<(Arc<OpenFile>, Arc<DirtyMark>)> {
        self.table().get(&file).map(|open| (open.file.clone(), open.dirty_mark.clone()))
    }

    /// The files that the journal marks as having unflushed changes.
    pub fn unsaved_files(&self) -> Vec<FileId> {
        // Release the table before locking a mark: `DirtyMark::lower_mark` holds the mark's lock during a
        // callback that may need the table.
        let marks: Vec<_> =
            self.table().iter().map(|(file, open)| (*file, open.dirty_mark.clone())).collect();
        marks.into_iter().filter(|(_, mark)| mark.get() != Unsaved::Nothing).map(|(file, _)| file).collect()
    }

    pub fn early_reads(&self) -> &EarlyReads {
        &self.early_reads
    }

    pub fn small_files(&self) -> &SmallFiles {
        &self.small_files
    }

    /// Adds a handle. If the file was already open, returns its `OpenFile`, which may be older than `seen`.
    pub fn open(
        &self,
        client: &Client,
        seen: &ExactStat,
        handle: FileHandle,
        is_new: bool,
        early: Option<FirstRead>,
    ) -> Option<Arc<OpenFile>> {
        let mut files = self.table();
        let open = if is_new { OpenFile::made } else { OpenFile::new };
        let fresh = || OpenInode::new(&self.journal, open(client, seen), is_new);
        let open = files.entry(seen.attr.file).or_insert_with(fresh);

        let words = [seen.attr.file.0, handle.0, 0, seen.attr.chunk_bytes, 0];
        open.add_handle(handle, self.journal.add(RecordKind::Handle, &words, &[]));
        self.losses.on_opened(seen.attr.file, handle.0);
        if is_writer(handle) {
            client.seals().cancel_seal(seen.attr.file);
            self.small_files.forget(seen.attr.file);
        }

        let was_open = open.handles.len() > 1 || open.is_pinned;
        self.early_reads.replace(&seen.attr, early.filter(|_| open.handles.len() == 1));
        was_open.then(|| open.file.clone())
    }

    /// The write errors that a handle need not report any more.
    pub fn known_errors(&self, file: FileId, handle: u64) -> KnownErrors {
        self.with_handle(file, handle, |handle| handle.known_errors).unwrap_or_default()
    }

    /// Marks all write errors so far as seen by a handle, which is new or has just returned an error.
    pub fn mark_errors_known(&self, file: FileId, handle: u64) {
        if let Some(open) = self.table().get_mut(&file)
            && let Some(handle) = open.handles.get_mut(&handle)
        {
            handle.known_errors = open.file.known_errors();
        }
    }

    /// Sets whether the last chunk of an open file is sealed after its last close.
    pub fn set_must_seal(&self, file: FileId, must_seal: bool) {
        if let Some(open) = self.table().get_mut(&file) {
            open.must_seal = must_seal;
        }
    }

    /// Keeps a file open until `unpin`, also when no program uses it any more.
    pub fn pin(&self, file: FileId) {
        if let Some(open) = self.table().get_mut(&file) {
            open.is_pinned = true;
        }
    }

    /// Undoes `pin`, and closes the file if it has no handles.
    pub fn unpin(&self, file: FileId) {
        let mut files = self.table();
        if let Some(open) = files.get_mut(&file) {
            open.is_pinned = false;
            if open.handles.is_empty() {
                files.remove(&file).inspect(OpenInode::seal_if_needed);
            }
        }
    }

    pub fn has_handles(&self, file: FileId) -> bool {
        self.table().get(&file).is_some_and(|open| !open.handles.is_empty())
    }

    /// Whether programs have written to a file that is open here.
    pub fn is_written(&self, file: FileId) -> bool {
        self.table().get(&file).is_some_and(|open| open.file.has_bytes())
    }

    /// Whether programs may be changing a file through a mapping.
    pub fn can_be_mapped(&self, file: FileId) -> bool {
        self.table().get(&file).is_some_and(|open| open.can_be_mapped)
    }

    pub fn set_rights_request(&self, file: FileId, request: Option<RightsRequest>) {
        if let Some(open) = self.table().get_mut(&file) {
            open.rights_request = request;
        }
    }

    pub fn rights_request(&self, file: FileId) -> Option<RightsRequest> {
        self.table().get(&file)?.rights_request
    }

    pub fn on_emptied(&self, file: FileId) {
        let handles: Vec<u64> =
            self.table().get(&file).iter().flat_map(|open| open.handles.keys().copied()).collect();
        self.losses().on_emptied(file, &handles);
    }

    /// Predicts whether a new file will soon get data, as most of the last ones did.
    pub fn expects_data(&self) -> bool {
        self.data_predictor.load(Ordering::Relaxed) > 0
    }

    pub fn get(&self, file: FileId) -> Option<Arc<OpenFile>> {
        self.table().get(&file).map(|open| open.file.clone())
    }

    /// Like `get`, for a request that needs an open file.
    pub fn open_file(&self, file: FileId) -> Outcome<Arc<OpenFile>> {
        self.get(file).ok_or(Errno::EBADF)
    }

    /// The file, if it has been open since a program here created it.
    pub fn get_if_new(&self, file: FileId) -> Option<Arc<OpenFile>> {
        let files = self.table();
        files.get(&file).filter(|open| open.is_new).map(|open| open.file.clone())
    }

    /// Removes a handle, and with the last one the file.
    pub fn close(&self, file: FileId, handle: u64) {
        let mut files = self.table();
        let Some(open) = files.get_mut(&file) else { return };
        self.losses.on_closed(handle);
        if open.handles.keys().eq([&handle])
            && let Some(error) = open.file.untold_error(open.file.known_errors())
        {
            self.losses.add(file, error.into());
        }

        if open.handles.remove(&handle).is_some_and(|handle| handle.loss.is_some()) {
            self.lost_handles.fetch_sub(1, Ordering::Release);
        }
        if !open.handles.is_empty() {
            return;
        }

        self.early_reads.forget(file);
        if open.is_new {
            let step = if open.file.has_bytes() { 1 } else { -1 };
            let data_votes = self.data_predictor.load(Ordering::Relaxed) + step;
            self.data_predictor
                .store(data_votes.clamp(-DATA_PREDICTOR_MAX, DATA_PREDICTOR_MAX), Ordering::Relaxed);
        }
        if !open.is_pinned {
            files.remove(&file).inspect(OpenInode::seal_if_needed);
        }
    }

    pub fn files(&self) -> Vec<FileId> {
        self.table().keys().copied().collect()
    }
}
