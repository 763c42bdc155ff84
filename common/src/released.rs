//! Names that this crate had in earlier releases. Programs written against them still compile. Messages of
//! `wire` are left out, since only Cairn itself uses them.

use crate::wire::path::{PathBytes, entry_path, inode_path};
use crate::{FileId, LockRange, LockRanges, limits};

#[deprecated = "now called `SELF_FENCE_MS`"]
pub const ASIDE_MS: u64 = limits::SELF_FENCE_MS;
#[deprecated = "now called `WRITE_PAUSE_MS`"]
pub const HALT_MS: u64 = limits::WRITE_PAUSE_MS;
#[deprecated = "now called `STAGED_BYTES_MAX`"]
pub const HELD_BYTES_MAX: usize = limits::STAGED_BYTES_MAX;
#[deprecated = "now called `STAGED_MS`"]
pub const HELD_MS: u64 = limits::STAGED_MS;
#[deprecated = "now called `ORPHAN_MS`"]
pub const NAMELESS_MS: u64 = limits::ORPHAN_MS;
#[deprecated = "now called `REMOVALS_MAX`"]
pub const ORDERS_MAX: usize = limits::REMOVALS_MAX;
#[deprecated = "now called `COPIES_FROM_STORE_MAX`"]
pub const TAUGHT_MAX: usize = limits::COPIES_FROM_STORE_MAX;
#[deprecated = "now called `ORPHAN_UNEXTENDED_MS`"]
pub const UNHELD_MS: u64 = limits::ORPHAN_UNEXTENDED_MS;
#[deprecated = "now called `COPIES_TO_STORE_MAX`"]
pub const LEARNERS_MAX: usize = limits::COPIES_TO_STORE_MAX;
#[deprecated = "now called `REPORTED_CHUNKS_MAX`"]
pub const HELD_MAX: usize = limits::REPORTED_CHUNKS_MAX;
#[deprecated = "now called `LOG_BATCH_BYTES_MAX`"]
pub const LOG_GROUP_BYTES_MAX: usize = limits::LOG_BATCH_BYTES_MAX;
#[deprecated = "now called `COPY_MIN_BYTES_PER_S`"]
pub const COPY_FLOOR_BYTES_PER_S: u64 = limits::COPY_MIN_BYTES_PER_S;

#[deprecated = "now called `has_space`"]
pub const fn has_room(capacity: u64, used: u64, chunk_bytes: u64) -> bool {
    limits::has_space(capacity, used, chunk_bytes)
}

#[deprecated = "now called `inode_path`"]
pub fn at(file: FileId) -> PathBytes {
    inode_path(file)
}

#[deprecated = "now called `entry_path`"]
pub fn name_in(dir: FileId, name: &[u8]) -> PathBytes {
    entry_path(dir, name)
}

impl LockRanges {
    #[deprecated = "now called `lock`"]
    pub fn hold(&mut self, range: LockRange) {
        self.lock(range);
    }

    #[deprecated = "now called `unlock`"]
    pub fn let_go(&mut self, first: u64, last: u64) {
        self.unlock(first, last);
    }
}

impl FileId {
    #[deprecated = "now called `in_snapshot`"]
    pub fn seen_in(self, snapshot: u64) -> FileId {
        self.in_snapshot(snapshot)
    }

    #[deprecated = "now called `snapshot_and_file`"]
    pub fn seen(self) -> (u64, FileId) {
        self.snapshot_and_file()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::client_master::{ExpectedKind, Only};

    #[test]
    #[expect(deprecated, reason = "they are tested")]
    fn former_names_do_the_same() {
        let file = FileId(7);
        assert_eq!(crate::wire::path::at(file), inode_path(file));
        assert_eq!(crate::wire::path::name_in(file, b"x"), entry_path(file, b"x"));
        assert_eq!(Only::Directory, ExpectedKind::Directory);
        assert_eq!(file.seen_in(3).seen(), (3, file));
        assert_eq!(limits::HELD_MS, limits::STAGED_MS);
        assert!(limits::has_room(1 << 30, 0, 1 << 26));
        let range = LockRange { first: 0, last: 9, exclusive: true };
        let mut ranges = LockRanges::default();
        ranges.hold(range);
        ranges.let_go(0, 9);
        assert_eq!(ranges, LockRanges::default());
    }
}
