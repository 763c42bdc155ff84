//! Decides in which order a hard disk serves its requests, and when each one ends. The model does no I/O and
//! reads no clock. Its times count from the start of the disk.
//!
//! The disk has one head and no cache. It takes up to `SWEEP_REQUESTS_MAX` of the oldest requests, and serves
//! them in one sweep by ascending offsets. Later ones wait for the next sweep, so none starves. A flush
//! concerns only completed writes, and goes before all waiting requests.

use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::time::Duration;

/// The time in which a byte passes the head: 250 MB/s.
const BYTE_NS: u64 = 4;
/// The time in which a volume transfers a byte: 25 MB/s.
const VOLUME_BYTE_NS: u64 = 40;
/// The time to reach another track. The distance does not count, since a small image stands for a large disk.
const ARM_TIME: Duration = Duration::from_millis(4);
const ROTATION_TIME: Duration = Duration::from_millis(8);
/// The cost of a flush that follows a write.
const FLUSH_TIME: Duration = Duration::from_millis(4);
/// The depth of the queue in a SATA disk.
const SWEEP_REQUESTS_MAX: usize = 32;

/// The work that a disk has begun since its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counters {
    pub reads: u64,
    pub writes: u64,
    pub flushes: u64,
    pub seeks: u64,
    pub read_bytes: u64,
    pub written_bytes: u64,
    pub busy_ns: u64,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Access {
    Read { offset: u64, bytes: u64 },
    Write { offset: u64, bytes: u64 },
    Flush,
}

struct Request<T> {
    access: Access,
    arrived_at: Duration,
    token: T,
}

/// The moving parts and the queue of a disk. The caller recognises its requests by a `T`.
pub(super) struct Mechanics<T> {
    flushes: VecDeque<Request<T>>,
    sweep: VecDeque<Request<T>>,
    waiting: VecDeque<Request<T>>,
    /// The offset of the head at `free_at`, when the last request that has begun ends.
    head: u64,
    free_at: Duration,
    has_unflushed_writes: bool,
    is_hung: bool,
    has_delays: bool,
    is_volume: bool,
    counters: Counters,
}

impl<T> Mechanics<T> {
    pub fn new() -> Self {
        Mechanics {
            flushes: VecDeque::new(),
            sweep: VecDeque::new(),
            waiting: VecDeque::new(),
            head: 0,
            free_at: Duration::ZERO,
            has_unflushed_writes: false,
            is_hung: false,
            has_delays: true,
            is_volume: false,
            counters: Counters::default(),
        }
    }

    pub fn counters(&self) -> Counters {
        self.counters
    }

    /// Makes the disk begin no further request, or lets it go on.
    pub fn set_hung(&mut self, now: Duration, is_hung: bool) {
        self.is_hung = is_hung;
        self.free_at = self.free_at.max(now);
    }

    /// Makes all further requests take no time.
    pub fn remove_delays(&mut self) {
        self.has_delays = false;
    }

    /// From now on, the disk serves reads and writes in their order, and only their bytes take time.
    pub fn become_volume(&mut self) {
        self.is_volume = true;
    }

    pub fn submit(&mut self, now: Duration, access: Access, token: T) {
        let queue = if matches!(access, Access::Flush) { &mut self.flushes } else { &mut self.waiting };
        queue.push_back(Request { access, arrived_at: now, token });
    }

    /// Begins the next request, and returns it with the time of its end. That follows from the end of the
    /// previous request, so a caller that wakes up late does not make the disk slower.
    pub fn begin_next(&mut self) -> Option<(T, Duration)> {
        if self.is_hung {
            return None;
        }
        if self.sweep.is_empty() {
            self.plan_sweep();
        }

        let request = self.flushes.pop_front().or_else(|| self.sweep.pop_front())?;
        let time = self.perform(request.access) * u32::from(self.has_delays);
        self.counters.busy_ns += time.as_nanos() as u64;
        self.free_at = self.free_at.max(request.arrived_at) + time;
        Some((request.token, self.free_at))
    }

    fn plan_sweep(&mut self) {
        let count = self.waiting.len().min(if self.is_volume { 1 } else { SWEEP_REQUESTS_MAX });
        let head = self.head;
        self.sweep.extend(self.waiting.drain(..count));
        self.sweep.make_contiguous().sort_by_key(|request| match request.access {
            Access::Read { offset, .. } | Access::Write { offset, .. } => (offset < head, offset),
            Access::Flush => unreachable!("flushes have their own queue"),
        });
    }

    /// Counts an access, and returns how long it takes.
    fn perform(&mut self, access: Access) -> Duration {
        match access {
            Access::Read { offset, bytes } => {
                self.counters.reads += 1;
                self.counters.read_bytes += bytes;
                self.transfer(offset, bytes)
            }
            Access::Write { offset, bytes } => {
                self.counters.writes += 1;
                self.counters.written_bytes += bytes;
                self.has_unflushed_writes = true;
                self.transfer(offset, bytes)
            }
            Access::Flush => {
                self.counters.flushes += 1;
                if std::mem::take(&mut self.has_unflushed_writes) && !self.is_volume {
                    FLUSH_TIME
                } else {
                    Duration::ZERO
                }
            }
        }
    }

    fn transfer(&mut self, offset: u64, bytes: u64) -> Duration {
        if self.is_volume {
            return Duration::from_nanos(bytes * VOLUME_BYTE_NS);
        }

        // Of n sectors at random angles, the nearest is 1 / (n + 1) of a rotation away on average.
        let choices = (1 + self.sweep.len() + self.waiting.len()).min(SWEEP_REQUESTS_MAX) as u32;
        let seek = ARM_TIME + ROTATION_TIME / (choices + 1);
        let short_gap = offset.checked_sub(self.head).map(passing_time).filter(|gap| *gap < ARM_TIME);

        self.counters.seeks += u64::from(short_gap.is_none());
        self.head = offset + bytes;
        short_gap.unwrap_or(seek) + passing_time(bytes)
    }
}

fn passing_time(bytes: u64) -> Duration {
    Duration::from_nanos(bytes * BYTE_NS)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;

    /// Submits reads of 1 MB, whose tokens are their offsets in MB.
    fn read(disk: &mut Mechanics<u64>, now_ms: u64, offsets: &[u64]) {
        for &at in offsets {
            disk.submit(Duration::from_millis(now_ms), Access::Read { offset: at * MB, bytes: MB }, at);
        }
    }

    /// The tokens of all requests, each with its end in milliseconds.
    fn finish(disk: &mut Mechanics<u64>) -> Vec<(u64, u128)> {
        std::iter::from_fn(|| disk.begin_next()).map(|(token, end)| (token, end.as_millis())).collect()
    }

    #[test]
    fn a_stream_needs_no_seek_even_if_its_requests_arrive_out_of_order() {
        let mut disk = Mechanics::new();
        read(&mut disk, 0, &[1, 0, 2]);
        assert_eq!(finish(&mut disk), [(0, 4), (1, 8), (2, 12)]);
        let expected = Counters { reads: 3, read_bytes: 3 * MB, busy_ns: 12_000_000, ..Counters::default() };
        assert_eq!(disk.counters(), expected);
    }

    #[test]
    fn a_seek_is_shorter_if_the_disk_has_a_choice() {
        let mut disk = Mechanics::new();
        read(&mut disk, 0, &[50]);
        assert_eq!(finish(&mut disk), [(50, 12)]);
        read(&mut disk, 100, &[10, 90, 70]);
        assert_eq!(finish(&mut disk), [(70, 110), (90, 120), (10, 132)]);
        assert_eq!(disk.counters().seeks, 4);
    }

    #[test]
    fn a_stream_does_not_starve_a_distant_request() {
        let mut disk = Mechanics::new();
        read(&mut disk, 0, &[900]);
        read(&mut disk, 0, &Vec::from_iter(0..100));
        assert_eq!(finish(&mut disk)[SWEEP_REQUESTS_MAX - 1].0, 900);
    }

    #[test]
    fn a_flush_takes_time_only_after_a_write() {
        let mut disk = Mechanics::new();
        disk.submit(Duration::ZERO, Access::Write { offset: 0, bytes: MB }, 0);
        assert_eq!(finish(&mut disk), [(0, 4)]);
        disk.submit(Duration::ZERO, Access::Flush, 1);
        disk.submit(Duration::ZERO, Access::Flush, 2);
        assert_eq!(finish(&mut disk), [(1, 8), (2, 8)]);
    }

    #[test]
    fn a_hung_disk_keeps_its_requests_and_does_not_make_up_for_the_time() {
        let mut disk = Mechanics::new();
        disk.set_hung(Duration::ZERO, true);
        read(&mut disk, 0, &[0]);
        assert!(finish(&mut disk).is_empty());
        disk.set_hung(Duration::from_secs(1), false);
        assert_eq!(finish(&mut disk), [(0, 1004)]);
    }
}
