//! Caches attributes for the duration of one system call. If a lookup or creation returns a TTL of zero, the
//! kernel sends `getattr` right afterwards, to check permissions or to answer `stat`. The first result was
//! read after the call began, so it is valid for the whole call.

use crate::kernel::attr::KernelAttr;
use common::FileId;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// A `getattr` within this time counts as part of the same system call. A later one may belong to the
/// thread's next call.
const SAME_SYSCALL_WITHIN: Duration = Duration::from_millis(1);
/// Maximum number of remembered threads. With more, all are forgotten.
const TRACKED_THREADS_MAX: usize = 1024;
/// Times of changes are kept in this many buckets, by file id modulo this number.
const CHANGE_TIME_BUCKETS: usize = 64;

/// The attributes last returned to each thread with a TTL of zero.
#[derive(Default)]
pub struct GetattrCache(Mutex<RecentReplies>);

#[derive(Default)]
struct RecentReplies {
    by_thread: HashMap<u32, (KernelAttr, Instant)>,
    changed_at: HashMap<usize, Instant>,
}

fn bucket(file: FileId) -> usize {
    file.0 as usize % CHANGE_TIME_BUCKETS
}

impl GetattrCache {
    /// Remembers the attributes that a thread is about to get, and when it requested them.
    pub fn record(&self, thread: u32, requested_at: Instant, stat: KernelAttr) {
        // Threads of other PID namespaces all have the id 0, and cannot be distinguished.
        if thread == 0 {
            return;
        }
        let mut replies = self.0.lock();
        if replies
            .changed_at
            .get(&bucket(stat.attr.file))
            .is_some_and(|changed_at| *changed_at >= requested_at)
        {
            // These attributes predate another thread's change. The kernel ignores them now, but would accept
            // them as the reply to a later request.
            return;
        }
        if replies.by_thread.len() >= TRACKED_THREADS_MAX {
            replies.by_thread.clear();
        }
        replies.by_thread.insert(thread, (stat, Instant::now()));
    }

    /// Discards the cached attributes of a file that a program has changed.
    pub fn forget(&self, file: FileId) {
        let mut replies = self.0.lock();
        replies.by_thread.retain(|_, (stat, _)| stat.attr.file != file);
        replies.changed_at.insert(bucket(file), Instant::now());
    }

    /// Removes the thread's cached attributes. Returns them if they are recent and belong to the file
    /// `wanted`.
    pub fn take(&self, thread: u32, wanted: Option<FileId>) -> Option<KernelAttr> {
        let threads = &mut self.0.lock().by_thread;
        let (stat, at) = if threads.is_empty() { None } else { threads.remove(&thread) }?;
        (wanted == Some(stat.attr.file) && at.elapsed() < SAME_SYSCALL_WITHIN).then_some(stat)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::attr::ATTR;

    #[test]
    fn answers_from_before_a_change_are_not_repeated() {
        let repeated_getattr = GetattrCache::default();
        let stat = KernelAttr::exact(ATTR, 1);
        let requested_at = Instant::now();

        repeated_getattr.record(7, requested_at, stat.clone());
        repeated_getattr.forget(ATTR.file);
        assert!(repeated_getattr.take(7, Some(ATTR.file)).is_none(), "another thread has changed the file");
        repeated_getattr.record(7, requested_at, stat.clone());
        assert!(repeated_getattr.take(7, Some(ATTR.file)).is_none(), "the answer was late");

        let start = Instant::now();
        while Instant::now() == start {}
        repeated_getattr.record(7, Instant::now(), stat);
        assert!(repeated_getattr.take(7, Some(FileId(ATTR.file.0 + 1))).is_none(), "another file");
    }
}
