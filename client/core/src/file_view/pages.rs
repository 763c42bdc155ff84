//! Whether the kernel has pages of a file, and how new they are.

use common::Serial;

/// One state of a file's data. Each change that `fsync` or `close` has confirmed makes another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Version {
    /// Modification time and change time, as the masters have them. Writes that are not reported yet do not count:
    /// others may have written before them, and report that later.
    pub times: (i64, i64),
    /// In bytes.
    pub length: u64,
    /// The last sequence number of an open last chunk.
    pub serial: Serial,
}

/// A page is in the kernel's cache, and locked, before the mount hears of it. So a drop removes the pages of all
/// requests that came before it.
#[derive(Debug, Default)]
pub(super) struct Pages {
    /// How many requests have filled pages, and how many of them came before the last complete drop.
    filled: u64,
    dropped: u64,
    /// The same for the last drop of the page at the end.
    dropped_last: u64,
    /// No page is older than this.
    version: Option<Version>,
}

impl Pages {
    pub fn fill(&mut self) {
        self.filled += 1;
    }

    pub fn has_any(&self) -> bool {
        self.filled > self.dropped
    }

    /// Whether the kernel may have the page with the end of the file.
    pub fn may_have_last(&self) -> bool {
        self.filled > self.dropped.max(self.dropped_last)
    }

    pub fn dropped_last(&mut self, mark: u64) {
        self.dropped_last = self.dropped_last.max(mark);
    }

    /// For `dropped` and `dropped_last`, when a drop begins.
    pub fn mark(&self) -> u64 {
        self.filled
    }

    /// The mark of the last complete drop.
    pub fn dropped_mark(&self) -> u64 {
        self.dropped
    }

    pub fn dropped(&mut self, mark: u64) {
        self.dropped = self.dropped.max(mark);
    }

    /// Whether no page is older than this version. `None` stands for data that changes without a new version.
    pub fn are_of(&self, version: Option<Version>) -> bool {
        version.is_some() && version == self.version
    }

    pub fn set_version(&mut self, version: Option<Version>) {
        self.version = version;
    }

    pub fn forget_version(&mut self) {
        self.version = None;
    }
}
