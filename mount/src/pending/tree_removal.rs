//! Detects a program that removes a tree. Such a program changes every directory that it enters, so the mount
//! requests each delegation at once, instead of a lookup and a listing.

use common::FileId;
use std::time::{Duration, Instant};

/// A tree removal counts as over after this time without a removed name.
const IDLE_TIMEOUT: Duration = Duration::from_millis(200);

/// The thread that has last removed a directory.
#[derive(Default)]
pub struct TreeRemoval(Option<RemovingThread>);

struct RemovingThread {
    thread: u32,
    last_removal_at: Instant,
    /// The directory that the thread last looked up.
    entered_dir: Option<FileId>,
}

impl TreeRemoval {
    fn remover(&mut self, now: Instant) -> Option<&mut RemovingThread> {
        self.0.as_mut().filter(|remover| now.duration_since(remover.last_removal_at) < IDLE_TIMEOUT)
    }

    pub fn on_removed(&mut self, thread: u32, is_directory: bool, now: Instant) {
        if is_directory || self.remover(now).is_some_and(|remover| remover.thread == thread) {
            self.0 = Some(RemovingThread { thread, last_removal_at: now, entered_dir: None });
        }
    }

    /// Records a thread's lookup of a directory. Returns whether the thread will probably remove that
    /// directory.
    pub fn predict_on_lookup(&mut self, thread: u32, directory: FileId, now: Instant) -> bool {
        let remover = self.remover(now).filter(|remover| remover.thread == thread);
        remover.map(|remover| remover.entered_dir = Some(directory)).is_some()
    }

    /// Whether a directory is listed only to remove what is in it.
    pub fn is_being_removed(&mut self, directory: FileId, now: Instant) -> bool {
        self.remover(now).is_some_and(|remover| remover.entered_dir == Some(directory))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_thread_that_has_just_removed_a_directory_is_expected_to_remove_the_next() {
        let mut removal = TreeRemoval::default();
        let now = Instant::now();
        let next = FileId(2);
        removal.on_removed(7, false, now);
        assert!(!removal.predict_on_lookup(7, next, now), "that was a file");

        removal.on_removed(7, true, now);
        assert!(
            !removal.predict_on_lookup(8, next, now) && !removal.is_being_removed(next, now),
            "that is another thread"
        );

        removal.on_removed(7, false, now + IDLE_TIMEOUT / 2);
        assert!(removal.predict_on_lookup(7, next, now + IDLE_TIMEOUT));
        assert!(
            removal.is_being_removed(next, now + IDLE_TIMEOUT)
                && !removal.is_being_removed(FileId(3), now + IDLE_TIMEOUT)
        );
        assert!(!removal.predict_on_lookup(7, next, now + 2 * IDLE_TIMEOUT), "it has paused");
    }
}
