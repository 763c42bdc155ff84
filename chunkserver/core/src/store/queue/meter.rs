//! Counts the work of a disk and the time that it takes, so that stores can compare their disks.

use super::{bytes_of, range_of};
use crate::io::{DiskKind, DiskOp, FileRef};
use common::wire::chunk_chunk::DiskWork;
use common::{Span, Time};

/// On a disk that keeps writers waiting, a quicker read has come from the page cache.
const DISK_READ_MIN: Span = Span::from_ms(2);

/// What an operation adds to the counts when it ends.
#[derive(Clone, Copy, Debug)]
pub(super) struct Metered {
    bytes: u64,
    is_write: bool,
    is_jump: bool,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Meter {
    work: DiskWork,
    unfinished_writes: u64,
    counted_until: Time,
    /// Where the last operation ends.
    position: Option<(FileRef, u64)>,
}

fn is_write(op: &DiskOp) -> bool {
    matches!(op.kind, DiskKind::Write { .. } | DiskKind::Sync) && !matches!(op.file, FileRef::Checkpoint(_))
}

impl Meter {
    pub fn on_queued(&mut self, now: Time, op: &DiskOp) {
        self.count_time(now);
        self.unfinished_writes += u64::from(is_write(op));
    }

    pub fn on_start(&mut self, op: &DiskOp) -> Metered {
        let range = range_of(op);
        let is_jump = range.as_ref().is_none_or(|range| self.position != Some((op.file, range.start)));
        self.position = range.map(|range| (op.file, range.end));
        Metered { bytes: bytes_of(op), is_write: is_write(op), is_jump }
    }

    pub fn on_done(&mut self, now: Time, op: Metered, took: Span) {
        if op.is_write {
            self.count_time(now);
            // The write may have been queued before the meter began.
            self.unfinished_writes = self.unfinished_writes.saturating_sub(1);
            self.work.writes += 1;
            self.work.written_bytes += op.bytes;
        } else if took >= DISK_READ_MIN {
            self.work.reads += 1;
            self.work.read_bytes += op.bytes;
        } else {
            return;
        }
        self.work.jumps += u64::from(op.is_jump);
    }

    /// The work since the last call.
    pub fn take(&mut self, now: Time) -> DiskWork {
        self.count_time(now);
        std::mem::take(&mut self.work)
    }

    fn count_time(&mut self, now: Time) {
        let passed = now.since(std::mem::replace(&mut self.counted_until, now)).0;
        self.work.busy_ns += passed * self.unfinished_writes.min(1);
        self.work.waited_ns =
            self.work.waited_ns.saturating_add(passed.saturating_mul(self.unfinished_writes));
    }
}
