//! `Handles` owns the open files, each shared by all handles of its inode, and their first reads. It changes
//! no names, and imports only `kernel`.

pub(crate) mod early_reads;
pub(crate) mod small_files;

use client::{Client, ExactStat, KnownErrors, OpenFile};
use common::FileId;
use early_reads::{EarlyReads, FirstRead};
use fuser::FileHandle;
use small_files::SmallFiles;
use std::collections::HashMap;
use std::sync::atomic::{AtomicI32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

/// Bound of `Handles::data_votes`: after this many new files of the other kind, the prediction changes.
const VOTES_MAX: i32 = 4;

/// All open files.
#[derive(Default)]
pub struct Handles {
    files: Mutex<HashMap<FileId, Open>>,
    /// How many handles of files and directories there have been.
    issued: AtomicU64,
    early_reads: EarlyReads,
    small_files: SmallFiles,
    /// How many more of the last new files got data than stayed empty.
    data_votes: AtomicI32,
}

struct Open {
    file: Arc<OpenFile>,
    handles: usize,
    /// The errors of writes that each handle knows, if there are any.
    known_errors: HashMap<u64, KnownErrors>,
    /// Whether the mount itself needs the file.
    is_pinned: bool,
    /// Whether the first handle created the file.
    is_new: bool,
    /// Whether a program has created or emptied it, and its last chunk has to be sealed when nobody needs it any more.
    must_seal: bool,
    /// Whether it has had a handle that allows changes through a mapping.
    can_be_mapped: bool,
}

impl Open {
    fn end(&self) {
        if self.must_seal {
            self.file.seal_later();
        }
    }
}

/// Whether programs can change data through a handle.
pub fn is_writer(handle: FileHandle) -> bool {
    access_mode(handle) != libc::O_RDONLY
}

fn access_mode(handle: FileHandle) -> i32 {
    handle.0 as i32 & libc::O_ACCMODE
}

impl Handles {
    /// A number for a new handle. Its lowest two bits are the access mode.
    pub fn new_handle(&self, flags: i32) -> FileHandle {
        FileHandle(4 * (self.issued.fetch_add(1, Ordering::Relaxed) + 1) + (flags & libc::O_ACCMODE) as u64)
    }

    pub fn early_reads(&self) -> &EarlyReads {
        &self.early_reads
    }

    pub fn small_files(&self) -> &SmallFiles {
        &self.small_files
    }

    /// Adds a handle of a file, which may have been created just now. If the file was open already, returns
    /// it: it may hold older information than `seen`.
    pub fn open(
        &self,
        client: &Client,
        (seen, handle): (&ExactStat, FileHandle),
        is_new: bool,
        early: Option<FirstRead>,
    ) -> Option<Arc<OpenFile>> {
        let mut files = self.files.lock().expect("never poisoned");
        let open = if is_new { OpenFile::made } else { OpenFile::new };
        let fresh = || Open {
            file: Arc::new(open(client, seen)),
            handles: 0,
            known_errors: HashMap::new(),
            is_pinned: false,
            is_new,
            must_seal: false,
            can_be_mapped: false,
        };
        let open = files.entry(seen.attr.file).or_insert_with(fresh);
        open.handles += 1;
        if is_writer(handle) {
            client.cancel_seal(seen.attr.file);
            self.small_files.forget(seen.attr.file);
        }
        open.can_be_mapped |= access_mode(handle) == libc::O_RDWR;
        let was_open = open.handles > 1 || open.is_pinned;
        self.early_reads.replace(&seen.attr, early.filter(|_| open.handles == 1));
        was_open.then(|| open.file.clone())
    }

    /// The errors of writes that a handle knows.
    pub fn known_errors(&self, file: FileId, handle: u64) -> KnownErrors {
        let files = self.files.lock().expect("never poisoned");
        files.get(&file).and_then(|open| open.known_errors.get(&handle).copied()).unwrap_or_default()
    }

    /// A handle is new, or was told of an error: it knows the errors up to now.
    pub fn mark_errors_known(&self, file: FileId, handle: u64) {
        if let Some(open) = self.files.lock().expect("never poisoned").get_mut(&file) {
            let known = open.file.known_errors();
            if known != KnownErrors::default() {
                open.known_errors.insert(handle, known);
            }
        }
    }

    /// Sets whether the last chunk of an open file is sealed after its last close.
    pub fn set_must_seal(&self, file: FileId, must_seal: bool) {
        if let Some(open) = self.files.lock().expect("never poisoned").get_mut(&file) {
            open.must_seal = must_seal;
        }
    }

    /// Keeps a file open until `unpin`, also when no program uses it any more.
    pub fn pin(&self, file: FileId) {
        if let Some(open) = self.files.lock().expect("never poisoned").get_mut(&file) {
            open.is_pinned = true;
        }
    }

    /// The mount does not need a file any more.
    pub fn unpin(&self, file: FileId) {
        let mut files = self.files.lock().expect("never poisoned");
        if let Some(open) = files.get_mut(&file) {
            open.is_pinned = false;
            if open.handles == 0 {
                files.remove(&file).inspect(Open::end);
            }
        }
    }

    /// Whether a program has a file open.
    pub fn is_used(&self, file: FileId) -> bool {
        self.files.lock().expect("never poisoned").get(&file).is_some_and(|open| open.handles > 0)
    }

    /// Whether programs have written to a file that is open here.
    pub fn is_written(&self, file: FileId) -> bool {
        self.files.lock().expect("never poisoned").get(&file).is_some_and(|open| open.file.has_bytes())
    }

    /// Whether programs may be changing a file through a mapping.
    pub fn can_be_mapped(&self, file: FileId) -> bool {
        self.files.lock().expect("never poisoned").get(&file).is_some_and(|open| open.can_be_mapped)
    }

    /// Predicts whether a new file will soon get data, as most of the last ones did.
    pub fn expects_bytes(&self) -> bool {
        self.data_votes.load(Ordering::Relaxed) > 0
    }

    /// The file, if it is open.
    pub fn get(&self, file: FileId) -> Option<Arc<OpenFile>> {
        self.files.lock().expect("never poisoned").get(&file).map(|open| open.file.clone())
    }

    /// The file, if it has been open since a program here created it.
    pub fn get_new(&self, file: FileId) -> Option<Arc<OpenFile>> {
        let files = self.files.lock().expect("never poisoned");
        files.get(&file).filter(|open| open.is_new).map(|open| open.file.clone())
    }

    /// Removes a handle, and with the last one the file.
    pub fn close(&self, file: FileId, handle: u64) {
        let mut files = self.files.lock().expect("never poisoned");
        let Some(open) = files.get_mut(&file) else { return };
        open.known_errors.remove(&handle);
        open.handles = open.handles.saturating_sub(1);
        if open.handles > 0 {
            return;
        }
        self.early_reads.forget(file);
        if open.is_new {
            let step = if open.file.has_bytes() { 1 } else { -1 };
            let data_votes = self.data_votes.load(Ordering::Relaxed) + step;
            self.data_votes.store(data_votes.clamp(-VOTES_MAX, VOTES_MAX), Ordering::Relaxed);
        }
        if !open.is_pinned {
            files.remove(&file).inspect(Open::end);
        }
    }

    /// All open files.
    pub fn files(&self) -> Vec<FileId> {
        self.files.lock().expect("never poisoned").keys().copied().collect()
    }
}
