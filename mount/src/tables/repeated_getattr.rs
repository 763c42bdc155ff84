//! Attributes for which the kernel asks twice within one system call: if it may not keep those of a lookup or a creation, it
//! asks again to check permissions, or to answer `stat`. A call may see what was there after it began, so the first answer
//! is right for all of it.

use crate::operations::invalidation::Told;
use common::FileId;
use std::collections::HashMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// The second request comes sooner. Some calls need none, so a later one can belong to the thread's next call.
const ONE_CALL: Duration = Duration::from_millis(1);
/// Maximum number of remembered threads. With more, all are forgotten.
const THREADS_MAX: usize = 1024;
/// The last changes are remembered for files together whose numbers have the same rest.
const CHANGES: usize = 64;

/// The last answer to each thread, if the kernel may not keep it.
#[derive(Default)]
pub struct SameCall(Mutex<Answers>);

#[derive(Default)]
struct Answers {
    threads: HashMap<u32, (Told, Instant)>,
    changed: HashMap<usize, Instant>,
}

fn rest(file: FileId) -> usize {
    file.0 as usize % CHANGES
}

impl SameCall {
    /// A thread is about to get these attributes, for which it asked at this time.
    pub fn tell(&self, (thread, asked): (u32, Instant), told: Told) {
        // All programs of another PID namespace have the number 0.
        if thread == 0 {
            return;
        }
        let mut answers = self.0.lock().expect("never poisoned");
        if answers.changed.get(&rest(told.attr.file)).is_some_and(|changed| *changed >= asked) {
            // The kernel ignores them if they are older than a change by another thread, but would take them for the answer to
            // a later question.
            return;
        }
        if answers.threads.len() >= THREADS_MAX {
            answers.threads.clear();
        }
        answers.threads.insert(thread, (told, Instant::now()));
    }

    /// A program has changed a file.
    pub fn forget(&self, file: FileId) {
        let mut answers = self.0.lock().expect("never poisoned");
        answers.threads.retain(|_, (told, _)| told.attr.file != file);
        answers.changed.insert(rest(file), Instant::now());
    }

    /// The next request of a thread. If it is for the same attributes, returns them.
    pub fn next(&self, thread: u32, wanted: Option<FileId>) -> Option<Told> {
        let threads = &mut self.0.lock().expect("never poisoned").threads;
        let (told, at) = if threads.is_empty() { None } else { threads.remove(&thread) }?;
        (wanted == Some(told.attr.file) && at.elapsed() < ONE_CALL).then_some(told)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::attr::ATTR;

    #[test]
    fn answers_from_before_a_change_are_not_repeated() {
        let (same_call, told) = (SameCall::default(), Told::exact(ATTR, 1));
        let asked = Instant::now();
        same_call.tell((7, asked), told.clone());
        same_call.forget(ATTR.file);
        assert!(same_call.next(7, Some(ATTR.file)).is_none(), "another thread has changed the file");
        same_call.tell((7, asked), told.clone());
        assert!(same_call.next(7, Some(ATTR.file)).is_none(), "the answer was late");
        let start = Instant::now();
        while Instant::now() == start {}
        same_call.tell((7, Instant::now()), told);
        assert!(same_call.next(7, Some(FileId(ATTR.file.0 + 1))).is_none(), "another file");
    }
}
