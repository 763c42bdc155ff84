//! The in-memory part of the Raft log: the latest entries, and an index of the segments that hold older ones.
//!
//! The state machine and nearly up-to-date followers need the latest entries. The older ones are read
//! from disk for followers that are far behind.

use super::{LogId, RaftEntry, Vote};
use openraft::storage::LogState;
use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;

/// Entries in this many last segments stay in memory, and all that are not committed.
pub(super) const SEGMENTS_IN_MEMORY: usize = 2;
/// For each new entry, at most this many old ones leave memory, so that no write waits for a whole segment of
/// them.
const EVICTIONS_PER_ENTRY: usize = 4;

/// The index range and size of a segment.
#[derive(Clone, Copy, Debug)]
struct SegmentInfo {
    sequence: u64,
    /// The lowest and highest index of the segment's entries that are still in the log; `last < first` if
    /// none is.
    first: u64,
    last: u64,
    /// Written bytes.
    bytes: u64,
}

/// The log's vote, positions, latest entries and segment index.
#[derive(Default)]
pub(super) struct LogCache {
    pub vote: Option<Vote>,
    pub committed: Option<LogId>,
    pub purged: Option<LogId>,
    entries: BTreeMap<u64, (RaftEntry, usize)>,
    segments: VecDeque<SegmentInfo>,
}

pub(super) enum Location {
    /// The entry and all later ones are in memory, or the entry does not exist.
    Memory,
    /// The entries from the requested one up to `until` (exclusive) are in this segment.
    Segment { sequence: u64, until: u64 },
}

impl LogCache {
    pub fn insert(&mut self, entry: RaftEntry, bytes: usize) {
        self.entries.insert(entry.log_id.index, (entry, bytes));
    }

    /// Removes the entries from this index on.
    pub fn truncate(&mut self, first: u64) {
        self.entries.split_off(&first);
    }

    /// Removes the entries up to this one.
    pub fn purge(&mut self, upto: LogId) {
        while self.entries.first_key_value().is_some_and(|(index, _)| *index <= upto.index) {
            self.entries.pop_first();
        }
        self.purged = Some(upto);
    }

    /// The state of the log, as openraft needs it.
    pub fn state(&self) -> LogState<super::TypeConfig> {
        let last = self.entries.last_key_value().map(|(_, (entry, _))| entry.log_id);
        LogState { last_purged_log_id: self.purged, last_log_id: last.or(self.purged) }
    }

    /// The entries of `[start, end)` that are in memory, up to `bytes_max`, but at least one.
    pub fn in_memory(&self, start: u64, end: u64, bytes_max: usize) -> Vec<RaftEntry> {
        take_entries(&self.entries, start, end, bytes_max)
    }

    pub fn count(&self) -> usize {
        self.entries.len()
    }

    /// All entries in memory, with their lengths in bytes.
    pub fn into_entries(self) -> BTreeMap<u64, (RaftEntry, usize)> {
        self.entries
    }

    pub fn segment_count(&self) -> usize {
        self.segments.len()
    }

    pub fn begin_segment(&mut self, sequence: u64) {
        self.segments.push_back(SegmentInfo { sequence, first: u64::MAX, last: 0, bytes: 0 });
    }

    /// The last segment is written up to this offset.
    pub fn set_written_bytes(&mut self, bytes: u64) {
        if let Some(last) = self.segments.back_mut() {
            last.bytes = bytes;
        }
    }

    /// Records that these entries are durable in the last segment.
    pub fn record_durable(&mut self, entries: RangeInclusive<u64>) {
        if let Some(last) = self.segments.back_mut() {
            last.first = last.first.min(*entries.start());
            last.last = last.last.max(*entries.end());
        }
    }

    /// Records a durable truncation from index `first` on, so that no two segments claim the same entry.
    pub fn record_truncation(&mut self, first: u64) {
        for info in &mut self.segments {
            info.last = info.last.min(first.saturating_sub(1));
        }
    }

    /// Removes the oldest segment, unless it is the only one or has entries that are not purged. Returns its
    /// number.
    pub fn pop_purged_segment(&mut self, purged: u64) -> Option<u64> {
        let oldest = self.segments.front().filter(|info| info.last <= purged)?.sequence;
        (self.segments.len() > 1).then(|| self.segments.pop_front())?;
        Some(oldest)
    }

    /// Evicts entries of older segments, in proportion to the number `added`. The last committed entry and
    /// all later ones stay, since a truncation can make any of them the end of the log.
    pub fn evict(&mut self, added: usize) {
        let Some(at) = self.segments.len().checked_sub(SEGMENTS_IN_MEMORY + 1) else { return };
        let old = self.segments.range(..=at).map(|info| info.last).max().unwrap_or(0);
        let old = old.min(self.committed.map_or(0, |id| id.index.saturating_sub(1)));
        for _ in 0..added.saturating_mul(EVICTIONS_PER_ENTRY) {
            match self.entries.first_key_value() {
                Some((index, _)) if *index <= old => self.entries.pop_first(),
                _ => return,
            };
        }
    }

    pub fn locate(&self, index: u64) -> Location {
        if self.entries.first_key_value().is_none_or(|(first, _)| *first <= index) {
            return Location::Memory;
        }
        // The last segment is being written, and would look damaged to a reader. Its entries are in memory.
        let mut complete = self.segments.range(..self.segments.len().saturating_sub(1));
        let info = complete.find(|info| info.first <= info.last && index <= info.last);
        info.map_or(Location::Memory, |info| Location::Segment {
            sequence: info.sequence,
            until: info.last + 1,
        })
    }

    /// The index of the first entry, which may be purged already.
    pub fn first_index(&self) -> Option<u64> {
        self.segments.iter().filter(|info| info.first <= info.last).map(|info| info.first).min()
    }

    /// Whether all entries from the last committed one on are in memory, although not all segments were
    /// decoded.
    pub fn has_uncommitted_tail(&self) -> bool {
        let needed = self.committed.max(self.purged).map_or(0, |id| id.index);
        let first = self.entries.first_key_value().map_or(u64::MAX, |(first, _)| *first);
        let purged = self.purged.map_or(0, |id| id.index + 1);
        self.segments
            .iter()
            .all(|info| info.first > info.last || info.last < purged || first <= needed.max(purged))
    }

    /// The bytes of all segments with entries after this index.
    pub fn bytes_after(&self, index: u64) -> u64 {
        self.segments.iter().filter(|info| info.last > index).map(|info| info.bytes).sum()
    }

    /// The last entry that is followed by at least this many bytes of the log, counted in whole segments.
    pub fn purge_point(&self, bytes: u64) -> Option<u64> {
        let mut follow = 0;
        for info in self.segments.iter().rev() {
            if follow >= bytes && info.first <= info.last {
                return Some(info.last);
            }
            follow += info.bytes;
        }
        None
    }
}

/// The entries of `[start, end)`, up to `bytes_max`, but at least one.
pub(super) fn take_entries(
    entries: &BTreeMap<u64, (RaftEntry, usize)>,
    start: u64,
    end: u64,
    bytes_max: usize,
) -> Vec<RaftEntry> {
    let mut bytes = 0;
    let mut taken = vec![];
    for (_, (entry, len)) in entries.range(start..end.max(start)) {
        bytes += len;
        if bytes > bytes_max && !taken.is_empty() {
            break;
        }
        taken.push(entry.clone());
    }
    taken
}

#[cfg(test)]
mod tests {
    use super::*;
    use openraft::entry::RaftEntry as _;
    use openraft::vote::RaftLeaderId;

    #[test]
    fn the_segment_that_is_being_written_is_never_read() {
        let leader = openraft::impls::leader_id_std::LeaderId::new(1, 1);
        let mut cache = LogCache::default();
        cache.begin_segment(1);
        cache.insert(RaftEntry::new_blank(LogId::new(leader.to_committed(), 5)), 1);
        cache.record_durable(5..=5);
        assert!(matches!(cache.locate(4), Location::Memory));
        cache.begin_segment(2);
        assert!(matches!(cache.locate(4), Location::Segment { sequence: 1, until: 6 }));
    }
}
