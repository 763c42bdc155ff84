//! Detects hot directories, which change so often that invalidating all mounts' caches would slow down each
//! change. There, mounts cache only the entries needed to resolve paths.

use common::{FileId, Span, Time};
use std::collections::BTreeMap;

/// The window in which invalidations are counted.
const INVALIDATION_WINDOW: Span = Span::from_ms(1000);
/// When this many directories are tracked, the counters of those that are not hot are discarded.
const DIRECTORIES_MAX: usize = 4096;

/// The directories with recent cache invalidations.
#[derive(Clone, Debug)]
pub(super) struct HotDirectories {
    invalidations_max: u32,
    /// The shortest and the longest time for which a directory is hot.
    hot_time_min: Span,
    hot_time_max: Span,
    directories: BTreeMap<FileId, DirectoryActivity>,
}

#[derive(Clone, Debug, Default)]
struct DirectoryActivity {
    invalidations: u32,
    window_start: Time,
    hot_until: Time,
    /// How long the directory was hot the last time.
    hot_time: Span,
    /// The leases whose mounts have confirmed that the directory is hot, and the time from which their
    /// kernels, too, cache only path entries.
    paths_only_from: BTreeMap<u64, Time>,
}

impl HotDirectories {
    pub fn new(invalidations_max: u32, shortest: Span, longest: Span) -> HotDirectories {
        HotDirectories {
            invalidations_max,
            hot_time_min: shortest,
            hot_time_max: longest,
            directories: BTreeMap::new(),
        }
    }

    pub fn is_hot(&self, directory: FileId, now: Time) -> bool {
        self.directories.get(&directory).is_some_and(|heat| heat.hot_until > now)
    }

    /// Counts invalidations in a directory, and marks it as hot at the threshold.
    pub fn count_invalidations(&mut self, directory: FileId, now: Time, invalidations: u32) {
        if self.directories.len() >= DIRECTORIES_MAX {
            self.directories.retain(|_, heat| heat.hot_until > now);
        }
        let heat = self.directories.entry(directory).or_default();
        if now.since(heat.window_start) > INVALIDATION_WINDOW {
            heat.invalidations = 0;
            heat.window_start = now;
        }
        heat.invalidations = heat.invalidations.saturating_add(invalidations);
        if heat.invalidations >= self.invalidations_max && heat.hot_until <= now {
            let is_again = heat.hot_time > Span::default() && now.since(heat.hot_until) < heat.hot_time;
            heat.hot_time =
                if is_again { Span(heat.hot_time.0 * 2).min(self.hot_time_max) } else { self.hot_time_min };
            heat.hot_until = now + heat.hot_time;
        }
    }

    /// Records that a mount caches only the path entries of a hot directory. Its kernel does so from the time
    /// `from`.
    pub fn on_hot_confirmed(&mut self, directory: FileId, lease: u64, from: Time) {
        if let Some(heat) = self.directories.get_mut(&directory) {
            heat.paths_only_from.entry(lease).or_insert(from);
        }
    }

    /// Records that a mount may cache the whole directory again.
    pub fn on_registered(&mut self, directory: FileId, lease: u64) {
        if let Some(heat) = self.directories.get_mut(&directory) {
            heat.paths_only_from.remove(&lease);
        }
    }

    pub fn caches_only_paths(&self, directory: FileId, lease: u64, now: Time) -> bool {
        let from = self.directories.get(&directory).and_then(|heat| heat.paths_only_from.get(&lease));
        from.is_some_and(|from| *from <= now)
    }
}
