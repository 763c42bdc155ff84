//! What the chunks must contain. Writers tell the `Oracle` of each `AckedWrite`, and of each write whose
//! outcome they will never learn. Readers and checks compare what the stores serve with these writes.

use crate::world::PendingWrite;
use bytes::Bytes;
use common::{ChunkHandle, ClientId, Time};
use std::collections::BTreeMap;
use std::ops::Range;

#[derive(Clone, Debug)]
pub(in crate::world) struct AckedWrite {
    pub writer_index: usize,
    /// The client id under which the write was sent.
    pub id: ClientId,
    pub handle: ChunkHandle,
    /// First byte in the chunk.
    pub offset: u64,
    pub data: Bytes,
    /// The write's sequence number in its chunk.
    pub serial: u64,
    /// Time of the first attempt.
    pub begun_at: Time,
    /// Time of the acknowledgement.
    pub acked_at: Time,
    /// The last snapshot that the client knew when it began the write.
    pub known_snapshot: u64,
}

impl AckedWrite {
    /// The offset in the chunk just past this write.
    pub fn end(&self) -> u64 {
        self.offset + self.data.len() as u64
    }

    /// Applies this write to a model of the chunk.
    fn apply_to(&self, model: &mut Vec<u8>) {
        model.resize(model.len().max(self.end() as usize), 0);
        model[self.offset as usize..self.end() as usize].copy_from_slice(&self.data);
    }
}

/// The first and the last sequence number at which a chunk had a certain content.
#[derive(Clone, Copy)]
pub(in crate::world) struct MatchingSerials {
    pub first: u64,
    pub last: u64,
}

#[derive(Default)]
pub(in crate::world) struct Oracle {
    acked: Vec<AckedWrite>,
    /// Writes with unknown outcome to chunks that were truncated away.
    abandoned: Vec<(ChunkHandle, Range<usize>)>,
}

impl Oracle {
    pub fn on_acked(&mut self, write: AckedWrite) {
        self.acked.push(write);
    }

    pub fn on_abandoned(&mut self, handle: ChunkHandle, write: &PendingWrite) {
        self.abandoned.push((handle, self.range_of(handle, write)));
    }

    /// All acknowledged writes, in the order of their acknowledgements.
    pub fn acked(&self) -> &[AckedWrite] {
        &self.acked
    }

    /// Takes the acknowledged writes away until `restore_acked`, so that readers find nothing to read.
    pub fn hide_acked(&mut self) -> Vec<AckedWrite> {
        std::mem::take(&mut self.acked)
    }

    pub fn restore_acked(&mut self, acked: Vec<AckedWrite>) {
        self.acked = acked;
    }

    pub fn abandoned_ranges(&self, handle: ChunkHandle) -> impl Iterator<Item = Range<usize>> {
        self.abandoned.iter().filter(move |(of, _)| *of == handle).map(|(_, range)| range.clone())
    }

    /// The acknowledged writes of a chunk, in the order of their sequence numbers.
    pub fn acked_in(&self, handle: ChunkHandle) -> Vec<AckedWrite> {
        let mut acked: Vec<_> = self.acked.iter().filter(|a| a.handle == handle).cloned().collect();
        acked.sort_by_key(|a| a.serial);
        acked
    }

    /// The bytes that an unanswered write may change.
    pub fn range_of(&self, handle: ChunkHandle, write: &PendingWrite) -> Range<usize> {
        match write.offset {
            Some(offset) => offset as usize..offset as usize + write.data.len(),
            // An append can land anywhere after the data that was acknowledged before the append began.
            None => self.end_of_acked(handle, write.begun_at)..usize::MAX,
        }
    }

    fn end_of_acked(&self, handle: ChunkHandle, then: Time) -> usize {
        let before = self.acked.iter().filter(|a| a.handle == handle && a.acked_at < then);
        before.map(|a| a.end() as usize).max().unwrap_or(0)
    }

    /// Replays the acknowledged writes, and returns the first and last sequence number at which the chunk's
    /// content equals `bytes` outside the `unknown` ranges. `None` if it never does.
    pub fn serials_matching(
        &self,
        handle: ChunkHandle,
        bytes: &[u8],
        left: u64,
        unknown: &[Range<usize>],
    ) -> Option<MatchingSerials> {
        let longest = unknown.iter().map(|range| range.end).max().unwrap_or(0);
        let is_so = |model: &[u8]| {
            let fits = match left {
                u64::MAX => (model.len()..=model.len().max(longest)).contains(&bytes.len()),
                _ => bytes.len() as u64 == left && model.len().max(longest) >= bytes.len(),
            };
            let known = |at: &usize| !unknown.iter().any(|range| range.contains(at));
            let same = |at: usize| bytes[at] == model.get(at).copied().unwrap_or(0);
            fits && (0..bytes.len()).all(|at| same(at) || !known(&at))
        };

        let mut model: Vec<u8> = vec![];
        let mut found = is_so(&model).then_some(MatchingSerials { first: 0, last: 0 });
        for a in self.acked_in(handle) {
            a.apply_to(&mut model);
            if is_so(&model) {
                let first = found.map_or(a.serial, |serials| serials.first);
                found = Some(MatchingSerials { first, last: a.serial });
            }
        }
        found
    }

    /// Checks that the first `left` bytes of a chunk are the result of exactly its acknowledged writes.
    pub fn check_content(&self, handle: ChunkHandle, served: &[u8], left: u64, is_appended: bool) {
        let acked = self.acked_in(handle);
        for pair in acked.windows(2) {
            assert!(pair[0].serial < pair[1].serial, "two writes have serial {}", pair[0].serial);
        }

        if is_appended {
            let mut ends: BTreeMap<u64, u64> = BTreeMap::new();
            for a in acked.iter().filter(|a| a.offset < left) {
                let end = left.min(a.offset + a.data.len() as u64);
                let offset = a.offset as usize;
                let len = (end - a.offset) as usize;
                assert!(
                    served.get(offset..offset + len) == Some(&a.data[..len]),
                    "an acknowledged record at {} is not there",
                    a.offset
                );
                assert!(ends.insert(a.offset, end).is_none(), "two records at {}", a.offset);
            }

            let mut at = 0;
            for (start, end) in &ends {
                assert_eq!(*start, at, "an unacknowledged record lies at {at}");
                at = *end;
            }
            assert_eq!(served.len() as u64, at, "an unacknowledged record lies at the end");
        } else {
            let mut model: Vec<u8> = vec![];
            acked.iter().for_each(|a| a.apply_to(&mut model));
            model.truncate(left as usize);
            assert!(model == served, "the bytes are not those of the acknowledged writes");
        }
    }
}
