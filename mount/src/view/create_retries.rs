//! Tracks whether the kernel would repeat the lookup of a thread whose `create` has found an existing file.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// Two attempts of a thread within this time count as one system call.
const SAME_SYSCALL_WITHIN: Duration = Duration::from_secs(1);
/// Maximum number of remembered threads. With more, all are forgotten.
const TRACKED_THREADS_MAX: usize = 1024;

/// When each thread last got `ESTALE` for trying to create an existing file.
#[derive(Default)]
pub struct CreateRetries(Mutex<HashMap<u32, Instant>>);

impl CreateRetries {
    /// Whether to return `ESTALE` to a thread, so that the kernel repeats its lookup. The kernel retries only
    /// once per system call.
    pub fn gets_estale(&self, thread: u32, now: Instant) -> bool {
        let mut threads = self.0.lock();
        if threads.remove(&thread).is_some_and(|at| now.duration_since(at) < SAME_SYSCALL_WITHIN) {
            return false;
        }
        if threads.len() >= TRACKED_THREADS_MAX {
            threads.clear();
        }
        threads.insert(thread, now);
        true
    }

    /// Forgets a thread's `ESTALE` once it opens the existing file.
    pub fn on_opened(&self, thread: u32) {
        let mut threads = self.0.lock();
        if !threads.is_empty() {
            threads.remove(&thread);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_gets_estale_once_in_a_call() {
        let threads = CreateRetries::default();
        let now = Instant::now();
        assert!(threads.gets_estale(1, now) && threads.gets_estale(2, now));
        assert!(!threads.gets_estale(1, now), "the file was deleted and created again meanwhile");
        assert!(threads.gets_estale(1, now), "that is another call");
        threads.on_opened(1);
        assert!(threads.gets_estale(1, now) && threads.gets_estale(1, now + SAME_SYSCALL_WITHIN));
        (0..2 * TRACKED_THREADS_MAX as u32).for_each(|thread| _ = threads.gets_estale(thread, now));
        assert!(threads.0.lock().len() <= TRACKED_THREADS_MAX);
    }
}
