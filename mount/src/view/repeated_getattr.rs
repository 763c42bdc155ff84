//! Attributes for which the kernel asks twice within one system call: if it may not keep those of a lookup or a creation, it
//! asks again to check permissions, or to answer `stat`. A call may see what was there after it began, so the first answer
//! is right for all of it.

use crate::kernel::attr::KernelAttr;
use common::FileId;
use std::collections::HashMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// The second request comes sooner. Some calls need none, so a later one can belong to the thread's next call.
const ONE_CALL: Duration = Duration::from_millis(1);
/// Maximum number of remembered threads. With more, all are forgotten.
const THREADS_MAX: usize = 1024;
/// Times of changes are kept in this many buckets, by file id modulo this number.
const BUCKETS: usize = 64;

/// The last answer to each thread, if the kernel may not keep it.
#[derive(Default)]
pub struct RepeatedGetattr(Mutex<Answers>);

#[derive(Default)]
struct Answers {
    threads: HashMap<u32, (KernelAttr, Instant)>,
    changed: HashMap<usize, Instant>,
}

fn bucket(file: FileId) -> usize {
    file.0 as usize % BUCKETS
}

impl RepeatedGetattr {
    /// A thread is about to get these attributes, for which it asked at this time.
    pub fn record(&self, (thread, asked): (u32, Instant), stat: KernelAttr) {
        // All programs of another PID namespace have the number 0.
        if thread == 0 {
            return;
        }
        let mut answers = self.0.lock().expect("never poisoned");
        if answers.changed.get(&bucket(stat.attr.file)).is_some_and(|changed| *changed >= asked) {
            // The kernel ignores them if they are older than a change by another thread, but would take them for the answer to
            // a later question.
            return;
        }
        if answers.threads.len() >= THREADS_MAX {
            answers.threads.clear();
        }
        answers.threads.insert(thread, (stat, Instant::now()));
    }

    /// A program has changed a file.
    pub fn forget(&self, file: FileId) {
        let mut answers = self.0.lock().expect("never poisoned");
        answers.threads.retain(|_, (stat, _)| stat.attr.file != file);
        answers.changed.insert(bucket(file), Instant::now());
    }

    /// The next request of a thread. If it is for the same attributes, returns them.
    pub fn next(&self, thread: u32, wanted: Option<FileId>) -> Option<KernelAttr> {
        let threads = &mut self.0.lock().expect("never poisoned").threads;
        let (stat, at) = if threads.is_empty() { None } else { threads.remove(&thread) }?;
        (wanted == Some(stat.attr.file) && at.elapsed() < ONE_CALL).then_some(stat)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::attr::ATTR;

    #[test]
    fn answers_from_before_a_change_are_not_repeated() {
        let (repeated_getattr, stat) = (RepeatedGetattr::default(), KernelAttr::exact(ATTR, 1));
        let asked = Instant::now();
        repeated_getattr.record((7, asked), stat.clone());
        repeated_getattr.forget(ATTR.file);
        assert!(repeated_getattr.next(7, Some(ATTR.file)).is_none(), "another thread has changed the file");
        repeated_getattr.record((7, asked), stat.clone());
        assert!(repeated_getattr.next(7, Some(ATTR.file)).is_none(), "the answer was late");
        let start = Instant::now();
        while Instant::now() == start {}
        repeated_getattr.record((7, Instant::now()), stat);
        assert!(repeated_getattr.next(7, Some(FileId(ATTR.file.0 + 1))).is_none(), "another file");
    }
}
