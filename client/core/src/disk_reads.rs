//! Queues a client's direct reads of one local disk, and decides when that disk has stalled. Time in the queue
//! never counts, so a busy disk keeps its reads.

use common::{Span, Time};
use std::collections::VecDeque;

/// A disk has stalled if it has reads, and completes none for this time.
const QUIET_MAX: Span = Span::from_ms(100);
/// A disk has also stalled if it completes only later reads for this time. They may come from the page cache.
const OVERTAKEN_MAX: Span = Span::from_ms(1000);

/// Identifies a read that has begun.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadNumber(u64);

/// The reads that wait for a thread, and those that are at the disk.
pub struct DiskReads<R> {
    waiting: VecDeque<R>,
    /// The oldest comes first.
    running: VecDeque<(ReadNumber, R)>,
    begun: u64,
    quiet_since: Time,
    /// Since when the first of `running` is the first.
    oldest_since: Time,
    /// Whether all of `running` were given up. Nothing waits then.
    is_stalled: bool,
}

impl<R> Default for DiskReads<R> {
    fn default() -> Self {
        DiskReads {
            waiting: VecDeque::new(),
            running: VecDeque::new(),
            begun: 0,
            quiet_since: Time(0),
            oldest_since: Time(0),
            is_stalled: false,
        }
    }
}

impl<R: Clone> DiskReads<R> {
    /// Whether the disk still has reads that were given up.
    pub fn is_stalled(&self) -> bool {
        self.is_stalled
    }

    /// The number of reads that wait or run.
    pub fn count(&self) -> usize {
        self.waiting.len() + self.running.len()
    }

    /// Queues a read, or returns it if the disk has stalled.
    pub fn add(&mut self, read: R) -> Result<(), R> {
        if self.is_stalled {
            return Err(read);
        }
        self.waiting.push_back(read);
        Ok(())
    }

    /// The next read for a thread that has none.
    pub fn begin(&mut self, now: Time) -> Option<(ReadNumber, R)> {
        let read = self.waiting.pop_front()?;
        if self.running.is_empty() {
            self.quiet_since = now;
            self.oldest_since = now;
        }
        self.begun += 1;
        self.running.push_back((ReadNumber(self.begun), read));
        self.running.back().cloned()
    }

    /// Records the end of a read, also of one that was given up.
    pub fn end(&mut self, now: Time, number: ReadNumber) {
        let index = self.running.iter().position(|read| read.0 == number).expect("a read ends once");
        self.running.remove(index);
        self.quiet_since = now;
        if index == 0 {
            self.oldest_since = now;
        }
        self.is_stalled &= !self.running.is_empty();
    }

    /// The earliest time at which the disk can stall, whatever begins or ends until then.
    pub fn next_check(&self, now: Time) -> Time {
        if self.is_stalled || self.running.is_empty() {
            return now + QUIET_MAX;
        }
        (self.quiet_since + QUIET_MAX).min(self.oldest_since + OVERTAKEN_MAX)
    }

    /// The reads to give up: all of them if the disk has just stalled, and otherwise none.
    pub fn check(&mut self, now: Time) -> Vec<R> {
        if now < self.next_check(now) {
            return vec![];
        }
        self.is_stalled = true;
        self.running.iter().map(|read| read.1.clone()).chain(self.waiting.drain(..)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Time {
        Time(0) + Span::from_ms(ms)
    }

    fn queue_of(count: u64) -> DiskReads<u64> {
        let mut reads = DiskReads::default();
        (0..count).for_each(|read| reads.add(read).unwrap());
        reads
    }

    #[test]
    fn a_busy_disk_keeps_its_reads_however_long_they_take() {
        let mut reads = queue_of(100);
        let running: Vec<_> = (0..50).map(|_| reads.begin(at(5000)).unwrap()).collect();
        for (number, read) in running {
            let now = at(5000 + 99 * (read + 1));
            assert!(reads.check(now).is_empty());
            reads.end(now, number);
        }
    }

    #[test]
    fn a_quiet_disk_loses_all_reads_and_gets_none_until_it_has_completed_them() {
        let mut reads = queue_of(3);
        let running = [0, 90].map(|ms| reads.begin(at(ms)).unwrap().0);
        assert_eq!(reads.check(at(100)), [0, 1, 2]);
        for number in running {
            assert!(reads.check(at(9000)).is_empty());
            assert_eq!(reads.add(3), Err(3));
            reads.end(at(9000), number);
        }
        assert_eq!(reads.add(3), Ok(()));
    }

    #[test]
    fn reads_from_the_cache_do_not_hide_one_that_hangs() {
        let mut reads = queue_of(20);
        reads.begin(at(0));
        for now in (50..1000).step_by(50).map(at) {
            assert!(reads.check(now).is_empty());
            let (number, _) = reads.begin(now).unwrap();
            reads.end(now, number);
        }
        assert_eq!(reads.check(at(1000)), [0]);
    }
}
