//! Locked ranges of a file, as POSIX defines them for `fcntl` (IEEE Std 1003.1): the ranges of one owner
//! never overlap, and a later lock replaces what the owner had locked of the same range.

use crate::FileId;
use bincode::{Decode, Encode};

/// A file and the kind of its locks. Locks of `flock` and of `fcntl` are independent of each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct Lockable {
    pub file: FileId,
    /// Whether these are locks of `flock`, which always cover the whole file.
    pub flock: bool,
}

/// A range of bytes of a file, and the kind of its lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct LockRange {
    /// The first byte.
    pub first: u64,
    /// The last byte; with `u64::MAX` the range extends to the end, however long the file becomes.
    pub last: u64,
    /// Whether the lock excludes all others. If not, it excludes only exclusive ones.
    pub exclusive: bool,
}

impl LockRange {
    /// An exclusive lock of the whole file.
    pub const ALL: LockRange = LockRange { first: 0, last: u64::MAX, exclusive: true };

    pub fn overlaps(&self, other: &LockRange) -> bool {
        self.first <= other.last && other.first <= self.last
    }

    /// Whether two different owners cannot have these locks at the same time.
    pub fn conflicts(&self, other: &LockRange) -> bool {
        self.overlaps(other) && (self.exclusive || other.exclusive)
    }

    /// The part of the range that is within `other`.
    fn within(&self, other: &LockRange) -> Option<LockRange> {
        let part = LockRange { first: self.first.max(other.first), last: self.last.min(other.last), ..*self };
        self.overlaps(other).then_some(part)
    }
}

/// The locked ranges of one owner: sorted, without overlaps, and with as few ranges as possible.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct LockRanges(Vec<LockRange>);

impl LockRanges {
    /// The ranges, sorted.
    pub fn iter(&self) -> impl Iterator<Item = &LockRange> {
        self.0.iter()
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the ranges are sorted, do not overlap and could not be fewer. Ranges from the network may
    /// break this.
    pub fn is_sound(&self) -> bool {
        let follows = |a: &LockRange, b: &LockRange| {
            if a.exclusive == b.exclusive {
                a.last < b.first && a.last + 1 < b.first
            } else {
                a.last < b.first
            }
        };
        self.0.iter().all(|s| s.first <= s.last) && self.0.windows(2).all(|w| follows(&w[0], &w[1]))
    }

    /// Locks a range, replacing any existing locks within it.
    pub fn lock(&mut self, range: LockRange) {
        self.unlock(range.first, range.last);
        let at = self.0.partition_point(|s| s.first < range.first);
        self.0.insert(at, range);
        self.merge();
    }

    pub fn unlock(&mut self, first: u64, last: u64) {
        let mut left = Vec::with_capacity(self.0.len() + 1);
        for range in &self.0 {
            if range.last < first || range.first > last {
                left.push(*range);
                continue;
            }
            if range.first < first {
                left.push(LockRange { last: first - 1, ..*range });
            }
            if range.last > last {
                left.push(LockRange { first: last + 1, ..*range });
            }
        }
        self.0 = left;
    }

    /// Locks a range, but leaves the exclusive locks in it exclusive.
    pub fn add(&mut self, range: LockRange) {
        let exclusive: Vec<LockRange> =
            self.0.iter().filter(|s| s.exclusive).filter_map(|s| s.within(&range)).collect();
        self.lock(range);
        for range in exclusive {
            self.lock(range);
        }
    }

    /// The first range that prevents another owner from locking `range`.
    pub fn conflict(&self, range: &LockRange) -> Option<LockRange> {
        self.0.iter().find(|s| s.conflicts(range)).copied()
    }

    /// Whether all of `range` is locked, exclusively if `range` is exclusive.
    pub fn covers(&self, range: &LockRange) -> bool {
        let mut next = Some(range.first);
        for held in self.0.iter().filter(|s| s.exclusive || !range.exclusive) {
            if let Some(at) = next.filter(|at| (held.first..=held.last).contains(at)) {
                // `u64::MAX` is the last byte, so there is none after it.
                next = held.last.checked_add(1).filter(|next| *next > at);
            }
            if next.is_none_or(|next| next > range.last) {
                return true;
            }
        }
        false
    }

    /// Whether this covers each range of `other`.
    pub fn cover(&self, other: &LockRanges) -> bool {
        other.iter().all(|range| self.covers(range))
    }

    fn merge(&mut self) {
        self.0.dedup_by(|next, range| {
            let is_one = range.exclusive == next.exclusive && range.last.checked_add(1) == Some(next.first);
            if is_one {
                range.last = next.last;
            }
            is_one
        });
    }
}

impl FromIterator<LockRange> for LockRanges {
    fn from_iter<I: IntoIterator<Item = LockRange>>(all: I) -> LockRanges {
        let mut ranges = LockRanges::default();
        all.into_iter().for_each(|range| ranges.add(range));
        ranges
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Places where the test's 12 bytes begin. The second one ends at the last possible byte.
    const BASES: [u64; 2] = [0, u64::MAX - 11];

    /// Model of the locks: one entry for each byte, `Some(true)` if it is locked exclusively.
    type Bytes = [Option<bool>; 12];

    fn bytes(ranges: &LockRanges, base: u64) -> Bytes {
        std::array::from_fn(|n| {
            let at = base + n as u64;
            ranges.iter().find(|s| s.first <= at && at <= s.last).map(|s| s.exclusive)
        })
    }

    proptest! {
        #[test]
        fn ranges_match_a_model_of_single_bytes(
            base in prop::sample::select(&BASES[..]),
            steps in prop::collection::vec((0..3u8, 0..12u64, 0..12u64, any::<bool>()), 0..40),
            a in 0..12u64, b in 0..12u64, exclusive in any::<bool>(),
        ) {
            let mut ranges: LockRanges = LockRanges::default();
            let mut model: Bytes = [None; 12];
            for (what, a, b, exclusive) in steps {
                let from = a.min(b);
                let to = a.max(b);
                let range = LockRange { first: base + from, last: base + to, exclusive };
                match what {
                    0 => ranges.lock(range),
                    1 => ranges.add(range),
                    _ => ranges.unlock(range.first, range.last),
                }
                for at in &mut model[from as usize..=to as usize] {
                    *at = match what {
                        0 => Some(exclusive),
                        1 => Some(exclusive || *at == Some(true)),
                        _ => None,
                    };
                }
                prop_assert!(ranges.is_sound(), "{:?}", ranges);
                prop_assert_eq!(bytes(&ranges, base), model);
            }
            let from = a.min(b);
            let to = a.max(b);
            let range = LockRange { first: base + from, last: base + to, exclusive };
            let part = &model[from as usize..=to as usize];
            let enough = |at: &Option<bool>| at.is_some_and(|held| held || !exclusive);
            prop_assert_eq!(ranges.covers(&range), part.iter().all(enough));
            let in_the_way = |at: &Option<bool>| at.is_some_and(|held| held || exclusive);
            prop_assert_eq!(ranges.conflict(&range).is_some(), part.iter().any(in_the_way));
        }
    }

    #[test]
    fn ranges_that_no_method_makes_are_not_sound() {
        let range = |first, last, exclusive| LockRange { first, last, exclusive };
        for bad in [
            vec![range(3, 2, true)],
            vec![range(0, 5, true), range(5, 6, false)],
            vec![range(0, 5, true), range(6, 7, true)],
            vec![range(8, 9, true), range(0, 1, true)],
        ] {
            assert!(!LockRanges(bad.clone()).is_sound(), "{bad:?}");
        }
        assert!(LockRanges(vec![range(0, 5, true), range(6, u64::MAX, false)]).is_sound());
    }
}
