//! Set-user-ID and set-group-ID bits of files that the kernel knows. With `FUSE_HANDLE_KILLPRIV_V2`, the
//! mount has to remove these bits when such a file is written, truncated or given to another owner. In
//! return, the kernel does not ask for the file's capabilities before each write. If another machine has set such a bit
//! while the file was open here, it can stay.

use common::FileId;
use std::collections::HashMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

/// With more files than this, those that the kernel has forgotten are removed.
const CLEANUP_FROM: usize = 4096;

#[derive(Default)]
pub struct SetIds {
    /// Modes of files that the kernel knows, and of some that it has forgotten: a `FORGET` can arrive after a
    /// newer lookup.
    modes: Mutex<HashMap<FileId, KnownMode>>,
    /// The size of `modes`. It is mostly 0, and then requests need not take the lock.
    count: AtomicUsize,
}

struct KnownMode {
    mode: u32,
    is_forgotten: bool,
}

/// The mode of a file after a write by a program without `CAP_FSETID`, or after a change of its owner; none
/// if there is no bit to remove. The set-group-ID bit stays if the group may not execute the file: it once
/// meant mandatory locks.
fn without(mode: u32) -> Option<u32> {
    let group = if mode & libc::S_IXGRP != 0 { libc::S_ISGID } else { 0 };
    let left = mode & !(libc::S_ISUID | group);
    (left != mode).then_some(left)
}

impl SetIds {
    /// Records the mode that the kernel is told of a file that is not a directory.
    pub fn record_mode(&self, file: FileId, mode: u32) {
        if without(mode).is_some() {
            let mut modes = self.modes.lock().expect("never poisoned");
            modes.insert(file, KnownMode { mode, is_forgotten: false });
            self.count.store(modes.len(), Ordering::Release);
        } else if self.count.load(Ordering::Acquire) > 0 {
            let mut modes = self.modes.lock().expect("never poisoned");
            modes.remove(&file);
            self.count.store(modes.len(), Ordering::Release);
        }
    }

    /// The kernel has forgotten a file, unless it has looked it up again meanwhile.
    pub fn forget(&self, file: FileId) {
        if self.count.load(Ordering::Acquire) == 0 {
            return;
        }
        let mut modes = self.modes.lock().expect("never poisoned");
        if let Some(known) = modes.get_mut(&file) {
            known.is_forgotten = true;
        }
        if modes.len() > CLEANUP_FROM {
            modes.retain(|_, known| !known.is_forgotten);
            self.count.store(modes.len(), Ordering::Release);
        }
    }

    /// The mode that remains after the bits are removed; none if there is nothing to remove.
    pub fn mode_without_set_ids(&self, file: FileId) -> Option<u32> {
        if self.count.load(Ordering::Acquire) == 0 {
            return None;
        }
        self.modes.lock().expect("never poisoned").get(&file).and_then(|known| without(known.mode))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_loses_the_bits_that_the_kernel_was_told_last() {
        let (ids, file) = (SetIds::default(), FileId(7));
        assert_eq!(ids.mode_without_set_ids(file), None);
        ids.record_mode(file, 0o6755);
        assert_eq!(
            (ids.mode_without_set_ids(file), ids.mode_without_set_ids(FileId(8))),
            (Some(0o755), None)
        );
        ids.record_mode(file, 0o6745);
        assert_eq!(
            ids.mode_without_set_ids(file),
            Some(0o2745),
            "without group execute, the bit means mandatory locks"
        );
        ids.record_mode(file, 0o2745);
        assert_eq!(ids.mode_without_set_ids(file), None);
    }

    #[test]
    fn a_file_that_was_looked_up_again_before_it_was_let_go_loses_its_bits() {
        let (ids, file) = (SetIds::default(), FileId(7));
        ids.record_mode(file, 0o4755);
        ids.forget(file);
        assert_eq!(ids.mode_without_set_ids(file), Some(0o755));
        for n in 0..=CLEANUP_FROM as u64 {
            ids.record_mode(FileId(100 + n), 0o4755);
        }
        ids.forget(FileId(100));
        assert_eq!(
            (ids.mode_without_set_ids(file), ids.mode_without_set_ids(FileId(101))),
            (None, Some(0o755))
        );
    }
}
