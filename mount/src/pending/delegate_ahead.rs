//! Predicts which directories programs will change next. A program that deletes a tree changes one directory
//! after another. If the mount requested their delegations one by one, the program would wait for each.

use client::Attr;
use client::write_behind::EARLY_ENTRIES_MAX;
use common::FileId;
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// Delegation requests within this time of each other count as one burst.
const BURST_GAP_MAX: Duration = Duration::from_secs(1);
/// Maximum number of remembered directories. With more, all are forgotten.
const SEEN_DIRECTORIES_MAX: usize = 4096;

/// Tracks recent delegation requests to predict the next ones.
#[derive(Default)]
pub struct DelegationPredictor {
    burst_length: u32,
    last_request_at: Option<Instant>,
    /// Directories that the kernel has found.
    seen_dirs: HashMap<FileId, SeenDirectory>,
}

struct SeenDirectory {
    parent: FileId,
    entry_count: u64,
}

/// The delegations to prefetch after the one that a program needs.
#[derive(Debug, PartialEq, Eq)]
pub struct PrefetchPlan {
    pub directory_count: usize,
    /// The parent directory, unless it is large. Candidates lie in it, or below the needed directory.
    pub parent: Option<FileId>,
}

impl DelegationPredictor {
    pub fn record_directory(&mut self, directory: &Attr, parent: FileId) {
        if self.seen_dirs.len() >= SEEN_DIRECTORIES_MAX {
            self.seen_dirs.clear();
        }
        self.seen_dirs.insert(directory.file, SeenDirectory { parent, entry_count: directory.count });
    }

    /// Called when a program needs an undelegated directory. Returns the delegations to prefetch, whose
    /// number grows with the length of the burst.
    pub fn plan_prefetch(&mut self, directory: FileId, now: Instant) -> Option<PrefetchPlan> {
        let goes_on = self.last_request_at.is_some_and(|last| now.duration_since(last) < BURST_GAP_MAX);
        self.burst_length = if goes_on { self.burst_length + 1 } else { 0 };
        self.last_request_at = Some(now);
        let parent = self.seen_dirs.get(&directory).map(|seen| seen.parent);
        let is_small =
            |parent: &FileId| self.seen_dirs.get(parent).is_some_and(|p| p.entry_count <= EARLY_ENTRIES_MAX);
        let left = 4usize.pow(self.burst_length.min(3));
        (self.burst_length > 0)
            .then(|| PrefetchPlan { directory_count: left, parent: parent.filter(is_small) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::attr::ATTR;

    #[test]
    fn more_directories_are_requested_the_more_were_needed_just_before() {
        let mut early = DelegationPredictor::default();
        let now = Instant::now();
        let [root, large, parent, directory] = [1, 2, 3, 4].map(FileId);
        early.record_directory(&Attr { file: large, count: EARLY_ENTRIES_MAX + 1, ..ATTR }, root);
        early.record_directory(&Attr { file: parent, count: EARLY_ENTRIES_MAX, ..ATTR }, large);
        early.record_directory(&Attr { file: directory, ..ATTR }, parent);

        let others = |left, parent| Some(PrefetchPlan { directory_count: left, parent });
        assert_eq!(early.plan_prefetch(directory, now), None);
        assert_eq!(early.plan_prefetch(directory, now + BURST_GAP_MAX / 2), others(4, Some(parent)));
        assert_eq!(early.plan_prefetch(parent, now + BURST_GAP_MAX), others(16, None));
        assert_eq!(early.plan_prefetch(directory, now + BURST_GAP_MAX), others(64, Some(parent)));
        assert_eq!(early.plan_prefetch(directory, now + BURST_GAP_MAX), others(64, Some(parent)));
        assert_eq!(early.plan_prefetch(directory, now + 3 * BURST_GAP_MAX), None, "that is another task");
    }
}
