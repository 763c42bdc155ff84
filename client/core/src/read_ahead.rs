//! Predicts which small files a mount should prefetch. A program that reads two small files of a directory
//! usually reads the rest, too: in name order, like `grep -r`, or in inode order, like `cp -r`.
//!
//! Each prefetch costs credit, and a hit earns twice that cost. So random access wastes only one prefetch per
//! eight opened files.

use common::FileId;
use std::collections::VecDeque;

/// Maximum number of prefetched, unopened files per directory. The window is refilled when half empty.
const PREFETCHED_FILES_MAX: usize = 32;
const DIRECTORIES_MAX: usize = 64;
/// The credit that prefetching one file costs. Opening a file that was not prefetched earns 1.
const PREFETCH_COST: u32 = 8;
const INITIAL_CREDIT: u32 = 64 * PREFETCH_COST;
const CREDIT_MAX: u32 = 256 * PREFETCH_COST;
/// With less credit than this, no new prediction is made, which would require sorting a directory.
const CREDIT_MIN: u32 = 4 * PREFETCH_COST;

#[derive(Debug)]
struct DirectoryScan {
    id: FileId,
    last_opened: FileId,
    predicted: VecDeque<FileId>,
    /// How many files were prefetched, and are not opened yet.
    prefetched: usize,
}

/// The small files that programs have opened lately.
#[derive(Debug)]
pub struct ReadAhead {
    /// Ordered from least to most recently used.
    directories: VecDeque<DirectoryScan>,
    prefetch_credit: u32,
    /// Whether the last opened file was prefetched. If so, a new directory is prefetched at its first open.
    was_prefetch_hit: bool,
}

impl Default for ReadAhead {
    fn default() -> ReadAhead {
        ReadAhead { directories: VecDeque::new(), prefetch_credit: INITIAL_CREDIT, was_prefetch_hit: false }
    }
}

impl ReadAhead {
    /// Handles the opening of a small uncached file. `inodes` returns the directory's
    /// inodes in name order. `read` prefetches a file, and returns `false` if that is useless or impossible.
    pub fn on_open(
        &mut self,
        directory_and_file: (FileId, FileId),
        was_ahead: bool,
        inodes: impl FnOnce() -> Vec<FileId>,
        mut read: impl FnMut(FileId) -> bool,
    ) {
        let (id, file) = directory_and_file;
        let at = self.directories.iter().position(|known| known.id == id);
        let known = at.and_then(|at| self.directories.remove(at));
        let is_scan = std::mem::replace(&mut self.was_prefetch_hit, was_ahead) || known.is_some();
        let mut directory = known.unwrap_or(DirectoryScan {
            id,
            last_opened: file,
            predicted: VecDeque::new(),
            prefetched: 0,
        });

        self.prefetch_credit =
            (self.prefetch_credit + if was_ahead { 2 * PREFETCH_COST } else { 1 }).min(CREDIT_MAX);
        if was_ahead {
            directory.prefetched = directory.prefetched.saturating_sub(1);
        } else if is_scan && self.prefetch_credit >= CREDIT_MIN {
            self.prefetch_credit -= PREFETCH_COST;
            directory.predicted = predict_next_files(inodes(), directory.last_opened, file);
            directory.prefetched = 0;
        }

        if directory.prefetched <= PREFETCHED_FILES_MAX / 2 {
            while directory.prefetched < PREFETCHED_FILES_MAX
                && self.prefetch_credit >= PREFETCH_COST
                && let Some(next) = directory.predicted.pop_front()
            {
                if read(next) {
                    directory.prefetched += 1;
                    self.prefetch_credit -= PREFETCH_COST;
                }
            }
        }

        directory.last_opened = file;
        if self.directories.len() == DIRECTORIES_MAX {
            self.directories.pop_front();
        }
        self.directories.push_back(directory);
    }
}

/// Predicts the next files: the inodes after `file`, wrapping around. Uses name order or inode order,
/// whichever puts `file` closer after `last`.
fn predict_next_files(by_name: Vec<FileId>, last: FileId, file: FileId) -> VecDeque<FileId> {
    let mut by_inode = by_name.clone();
    by_inode.sort_unstable();
    let position = |all: &[FileId], inode| all.iter().position(|other| *other == inode).unwrap_or(0);
    let distance = |all: &[FileId]| position(all, file).wrapping_sub(position(all, last));
    let all = if distance(&by_inode) < distance(&by_name) { by_inode } else { by_name };
    let (before, after) = all.split_at(position(&all, file));
    after.iter().chain(before).copied().filter(|inode| ![last, file].contains(inode)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    /// Opens files of directories with 1,000 files each, whose names are their numbers. Returns how many were
    /// not read ahead, and how many reads were useless.
    fn open_all(files: impl IntoIterator<Item = u64>) -> (usize, usize) {
        let mut predictor = ReadAhead::default();
        let mut ahead = BTreeSet::new();
        let mut seen = BTreeSet::new();
        let mut missed = 0;
        for file in files {
            let first = file / 1000 * 1000;
            let was_ahead = ahead.remove(&file);
            missed += usize::from(!was_ahead);
            seen.insert(file);
            let read = |next: FileId| !seen.contains(&next.0) && ahead.insert(next.0);
            predictor.on_open(
                (FileId(first), FileId(file)),
                was_ahead,
                || by_name(first).map(FileId).collect(),
                read,
            );
        }
        (missed, ahead.len())
    }

    fn by_name(first: u64) -> impl Iterator<Item = u64> {
        let mut all: Vec<u64> = (first..first + 1000).collect();
        all.sort_by_key(|file| (file % 1000).to_string());
        all.into_iter()
    }

    #[test]
    fn a_scan_waits_for_few_files_in_either_order() {
        for (order, files) in [("names", by_name(0).collect::<Vec<_>>()), ("inodes", (0..1000).collect())] {
            let (missed, useless) = open_all(files);
            assert!(missed <= 4 && useless == 0, "{order}: {missed} missed, {useless} useless");
        }
    }

    #[test]
    fn one_file_of_each_directory_causes_no_read() {
        assert_eq!(open_all((0..100).map(|directory| directory * 1000)), (100, 0));
    }

    #[test]
    fn files_at_random_cause_few_useless_reads() {
        let (missed, useless) = open_all((0..4000).map(|n| n % 50 * 1000 + n * 7919 % 997));
        assert!(useless <= 64 + missed / 8 + 2 * (4000 - missed), "{missed} missed, {useless} useless");
        assert!(useless < 1000, "{useless}");
    }
}
