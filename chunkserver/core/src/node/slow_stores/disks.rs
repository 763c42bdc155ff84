//! Compares disks by the time that they need for equal work.

use super::SLOW_FACTOR;
use common::Span;
use common::wire::chunk_chunk::Pace;

/// A disk that has writes for less of each second does not explain why its store lags.
const BUSY_MIN: Span = Span::from_ms(400);
/// Nobody suffers from a disk whose writes take less than this on average.
const WRITE_TIME_MIN: Span = Span::from_ms(20);
/// What a healthy disk that seeks may need for a jump.
const SEEK_TIME: Span = Span::from_ms(5);

fn write_time(pace: &Pace) -> Span {
    Span(pace.disk.waited_ns / pace.disk.writes.max(1))
}

pub(super) fn is_busy(pace: &Pace) -> bool {
    pace.disk.busy_ns >= BUSY_MIN.0
}

pub(super) fn keeps_writers_waiting(pace: &Pace) -> bool {
    is_busy(pace) && write_time(pace) >= WRITE_TIME_MIN
}

/// Whether a disk is much slower than most of those others that have written anything.
pub(super) fn is_slow(pace: &Pace, others: impl Iterator<Item = Pace>) -> bool {
    let writing = others.filter(|other| other.disk.writes > 0 && other.disk.written_bytes > 0);
    writing.map(|other| if is_much_slower(pace, &other) { 1 } else { -1 }).sum::<i32>() > 0
}

/// The limit of a disk can be its operations, bytes or seeks, so the disk must be slower by each of
/// these. All its work counts for it. Of the other, only writes count, since no cache makes these quick.
fn is_much_slower(pace: &Pace, other: &Pace) -> bool {
    let disk = pace.disk;
    let time_there =
        |work: u64, done: u64| u128::from(other.disk.busy_ns) * u128::from(work) / u128::from(done);
    let by_ops = time_there(disk.writes.saturating_add(disk.reads), other.disk.writes);
    let by_bytes = time_there(disk.written_bytes.saturating_add(disk.read_bytes), other.disk.written_bytes);
    let seeks = if pace.is_seeking || other.is_seeking { disk.jumps } else { 0 };
    let needed_ns = by_ops.max(by_bytes).max(u128::from(seeks) * u128::from(SEEK_TIME.0));
    needed_ns < u128::from(disk.busy_ns / SLOW_FACTOR) && write_time(pace) > write_time(other)
}
