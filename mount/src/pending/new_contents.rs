//! Caches the contents of small new files, which copy programs, compilers and version control read back soon.
//! Used only with write-behind, while the directory's delegation keeps other clients out.

use crate::handles::early_reads::PREFETCH_BYTES;
use bytes::Bytes;
use common::FileId;
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};

/// Size limit of the cache. Files that were read are evicted first, then the oldest.
const CACHE_BYTES_MAX: usize = 64 << 20;
const CACHED_FILES_MAX: usize = 32 << 10;

#[derive(Default)]
struct CacheState {
    files: HashMap<FileId, Vec<u8>>,
    /// The eviction queue. It can contain duplicates, and files that are already evicted.
    eviction_queue: VecDeque<FileId>,
    bytes: usize,
}

impl CacheState {
    fn evict(&mut self) {
        while self.bytes > CACHE_BYTES_MAX || self.eviction_queue.len() > CACHED_FILES_MAX {
            let Some(oldest) = self.eviction_queue.pop_front() else { return };
            self.forget(oldest);
        }
    }

    fn forget(&mut self, file: FileId) {
        if let Some(contents) = self.files.remove(&file) {
            self.bytes -= contents.len();
        }
    }
}

/// Caches the complete contents of small new files.
#[derive(Default)]
pub struct NewFileCache(Mutex<CacheState>);

impl NewFileCache {
    /// Starts caching a file that a program has created.
    pub fn on_created(&self, file: FileId) {
        let mut state = self.0.lock();
        state.files.insert(file, vec![]);
        state.eviction_queue.push_back(file);
        state.evict();
    }

    /// Appends a sequential write to the cached contents. Any other write evicts the file.
    pub fn on_written(&self, file: FileId, offset: u64, data: &[u8]) {
        let mut state = self.0.lock();
        let Some(contents) = state.files.get_mut(&file) else { return };
        if offset == contents.len() as u64 && contents.len() + data.len() <= PREFETCH_BYTES as usize {
            contents.extend_from_slice(data);
            state.bytes += data.len();
            state.evict();
        } else {
            state.forget(file);
        }
    }

    /// Evicts a file that was changed other than by a sequential write.
    pub fn forget(&self, file: FileId) {
        self.0.lock().forget(file);
    }

    /// Empties the cache, because other clients may change the files from now on.
    pub fn forget_all(&self) {
        *self.0.lock() = CacheState::default();
    }

    /// The contents of a file that has this length.
    pub fn get(&self, file: FileId, length: u64) -> Option<Bytes> {
        let mut state = self.0.lock();
        let contents = state.files.get(&file).filter(|contents| contents.len() as u64 == length)?;
        let contents = Bytes::copy_from_slice(contents);
        // Evict this file first, since the kernel now caches it. Otherwise the copies of a tree would evict
        // the files that are yet to be copied.
        state.eviction_queue.push_front(file);
        state.evict();
        Some(contents)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_contents_are_known_and_few_of_them() {
        let all = NewFileCache::default();
        let file = FileId(7);
        all.on_written(file, 0, b"an older file");
        assert_eq!(all.get(file, 13), None);

        all.on_created(file);
        all.on_written(file, 0, b"new");
        all.on_written(file, 3, b" file");
        assert_eq!((all.get(file, 8), all.get(file, 9)), (Some(Bytes::from_static(b"new file")), None));
        all.on_written(file, 4, b"F");
        assert_eq!(all.get(file, 8), None);

        for n in 0..2000 {
            all.on_created(FileId(n));
            all.on_written(FileId(n), 0, &[1; 60_000]);
        }
        assert!(all.get(FileId(500), 60_000).is_none() && all.get(FileId(1999), 60_000).is_some());
        let state = all.0.lock();
        assert_eq!(state.bytes, state.files.values().map(Vec::len).sum());
        assert!(state.bytes <= CACHE_BYTES_MAX);
    }

    #[test]
    fn copies_do_not_push_out_files_that_are_yet_to_be_copied() {
        let all = NewFileCache::default();
        let create = |n| {
            all.on_created(FileId(n));
            all.on_written(FileId(n), 0, &[1; 60_000]);
        };
        (0..1000).for_each(create);
        for n in (0..1000).rev() {
            assert!(all.get(FileId(n), 60_000).is_some(), "{n}");
            create(1000 + n);
        }
    }
}
