//! Decides which parts of a changed file are read, and which of those are sent.

use crate::record::{EXTENT_BYTES_MAX, Extent};
use common::ChunkHandle;
use std::ops::Range;

/// The unit in which two versions of a chunk are compared.
const BLOCK_BYTES: usize = 64 * 1024;
/// A copy can punch and fill only whole chunks, but its holes are exact if it writes them anew. The rest of a
/// file is sent again for that, if it has at most this much data that might have stayed.
const RESENT_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// A chunk or a hole of a file.
#[derive(Clone, Debug)]
pub struct Part {
    pub range: Range<u64>,
    pub handle: ChunkHandle,
    /// Whether another file of the cluster can get it by reference.
    pub can_be_shared: bool,
}

impl Part {
    fn is_hole(&self) -> bool {
        self.handle == ChunkHandle::HOLE
    }
}

/// What the sender does for a range of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Sends the data of the goal. The copy has none there.
    Copy,
    /// Reads both versions, and sends the blocks that differ.
    Compare,
    Hole,
    /// Names a whole chunk, which the receiver clones.
    Share,
}

#[derive(Debug, PartialEq, Eq)]
pub struct FilePlan {
    /// The length to which the copy is truncated first. Forks do not change it, so it is the same when a
    /// transfer is resumed.
    pub truncation: Option<u64>,
    spans: Vec<(Range<u64>, Action)>,
}

impl FilePlan {
    pub fn new(base: &[Part], goal: &[Part]) -> FilePlan {
        let length = |parts: &[Part]| parts.last().map_or(0, |part| part.range.end);
        let both = overlaps(base, goal);
        let rest = &both[both.iter().take_while(|(_, old, new)| old.is_hole() == new.is_hole()).count()..];
        let with_data = rest.iter().filter(|(_, old, new)| !old.is_hole() && !new.is_hole());
        let is_cheap = with_data.map(|(range, ..)| range.end - range.start).sum::<u64>() <= RESENT_BYTES_MAX;
        let kept = rest
            .first()
            .filter(|_| is_cheap)
            .map_or(length(base).min(length(goal)), |(range, ..)| range.start);

        let mut plan = FilePlan { truncation: (kept < length(base)).then_some(kept), spans: vec![] };
        for (range, old, new) in both.into_iter().filter(|(range, ..)| range.end <= kept) {
            match (old.is_hole(), new.is_hole()) {
                (true, true) => {}
                (true, false) => plan.add(range, Action::Copy),
                (false, true) => plan.add(range, Action::Hole),
                (false, false) if (old.handle, old.range.start) == (new.handle, new.range.start) => {}
                (false, false) => plan.add(range, Action::Compare),
            }
        }

        for new in goal {
            plan.add(
                new.range.start.max(kept)..new.range.end,
                if new.is_hole() { Action::Hole } else { Action::Copy },
            );
        }
        plan
    }

    /// The plan of a rollback. A clone can only extend a file. So the file is built anew from the first chunk from
    /// which on at least half of the data may differ, unless that would copy a large chunk that may be right.
    pub fn with_clones(base: &[Part], goal: &[Part]) -> FilePlan {
        let mut plan = FilePlan::new(base, goal);
        let old_length = base.last().map_or(0, |part| part.range.end);
        let kept = plan.truncation.unwrap_or(old_length);

        let mut first = goal.len();
        let mut surplus = 0i128;
        for (index, part) in goal.iter().enumerate().rev().filter(|(_, part)| !part.is_hole()) {
            let Range { start, end } = part.range;
            if !part.can_be_shared && start < kept && end - start > RESENT_BYTES_MAX {
                break;
            }
            let next = plan.spans.get(plan.spans.partition_point(|(range, _)| range.end <= start));
            let differs = next.is_some_and(|(range, _)| range.start < end);
            surplus += i128::from(end - start) * if differs { 1 } else { -1 };
            if differs && part.can_be_shared && surplus >= 0 {
                first = index;
            }
        }
        let Some(from) = goal.get(first).map(|part| part.range.start) else { return plan };

        plan.truncation = Some(kept.min(from)).filter(|length| *length < old_length);
        plan.spans.retain(|(range, _)| range.start < from);
        plan.spans.iter_mut().for_each(|(range, _)| range.end = range.end.min(from));

        for part in goal[first..].iter().filter(|part| !part.range.is_empty()) {
            let with_data = if part.can_be_shared { Action::Share } else { Action::Copy };
            plan.spans.push((part.range.clone(), if part.is_hole() { Action::Hole } else { with_data }));
        }
        plan
    }

    fn add(&mut self, range: Range<u64>, action: Action) {
        match self.spans.last_mut() {
            _ if range.is_empty() => {}
            Some((last, same)) if (last.end, *same) == (range.start, action) => last.end = range.end,
            _ => self.spans.push((range, action)),
        }
    }

    /// The ranges from an offset on, with data in pieces that fit into an extent.
    pub fn pieces(self, from: u64) -> impl Iterator<Item = (Range<u64>, Action)> {
        self.spans.into_iter().flat_map(move |(range, action)| {
            let unit =
                if matches!(action, Action::Hole | Action::Share) { u64::MAX } else { EXTENT_BYTES_MAX };
            let piece_at = move |start: u64| {
                (start < range.end).then(|| start..range.end.min(start - start % unit + unit))
            };
            std::iter::successors(piece_at(range.start.max(from)), move |last| piece_at(last.end))
                .map(move |piece| (piece, action))
        })
    }
}

/// The ranges that lie within one part of each version.
fn overlaps<'a>(mut base: &'a [Part], mut goal: &'a [Part]) -> Vec<(Range<u64>, &'a Part, &'a Part)> {
    let mut all = vec![];
    while let ([old, later_old @ ..], [new, later_new @ ..]) = (base, goal) {
        let range = old.range.start.max(new.range.start)..old.range.end.min(new.range.end);
        if !range.is_empty() {
            all.push((range, old, new));
        }
        if old.range.end <= new.range.end { base = later_old } else { goal = later_new }
    }
    all
}

pub fn is_zeros(bytes: &[u8]) -> bool {
    static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
    bytes.chunks(BLOCK_BYTES).all(|block| block == &ZEROS[..block.len()])
}

/// The extents for a piece at an offset. With `old`, they are the blocks that differ from it.
pub fn extents_of(offset: u64, new: Vec<u8>, old: Option<&[u8]>) -> Vec<Extent> {
    let is_sent = |(index, block): (usize, &[u8])| match old {
        Some(old) => old.chunks(BLOCK_BYTES).nth(index) != Some(block),
        None => block.len() < BLOCK_BYTES || !is_zeros(block),
    };
    let sent: Vec<bool> = new.chunks(BLOCK_BYTES).enumerate().map(is_sent).collect();
    if !sent.contains(&false) {
        return vec![Extent::Data { offset, bytes: new }];
    }

    let mut extents = vec![];
    let mut start = 0;
    for run in sent.chunk_by(|a, b| a == b) {
        let offset = offset + start as u64;
        let end = new.len().min(start + run.len() * BLOCK_BYTES);
        if run[0] {
            extents.push(Extent::Data { offset, bytes: new[start..end].to_vec() });
        } else if old.is_none() {
            extents.push(Extent::Zeros { offset, length: (end - start) as u64 });
        }
        start = end;
    }
    extents
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// The parts of a file, from handles and lengths in MiB. Handle 0 is a hole, and those from 100 on cannot be shared.
    fn file(parts: &[(u64, u64)]) -> Vec<Part> {
        let next = |end: &mut u64, (handle, mib): &(u64, u64)| {
            *end += mib * MIB;
            Some(Part {
                range: *end - mib * MIB..*end,
                handle: ChunkHandle(*handle),
                can_be_shared: *handle < 100,
            })
        };
        parts.iter().scan(0, next).collect()
    }

    #[test]
    fn only_forked_and_new_chunks_are_read() {
        let plan = FilePlan::new(
            &file(&[(1, 64), (9, 2), (3, 1)]),
            &file(&[(1, 64), (2, 2), (3, 1), (0, 90), (4, 1)]),
        );
        assert_eq!(plan.truncation, None);
        let pieces: Vec<_> =
            plan.pieces(65 * MIB).map(|(at, action)| (at.start / MIB, at.end / MIB, action)).collect();
        assert_eq!(pieces, [(65, 66, Action::Compare), (67, 157, Action::Hole), (157, 158, Action::Copy)]);
    }

    #[test]
    fn a_rollback_clones_what_is_missing_or_mostly_rewritten_and_patches_the_rest() {
        use Action::{Compare, Copy, Hole, Share};
        let plan = |base: &[_], goal: &[_]| {
            let FilePlan { truncation, spans } = FilePlan::with_clones(&file(base), &file(goal));
            (
                truncation.map(|at| at / MIB),
                Vec::from_iter(spans.into_iter().map(|(at, how)| (at.start / MIB, how))),
            )
        };
        assert_eq!(plan(&[], &[(1, 8), (0, 8), (100, 8)]), (None, vec![(0, Share), (8, Hole), (16, Copy)]));
        let goal = [(1, 8), (2, 8), (3, 8)];
        assert_eq!(plan(&[(1, 8), (9, 8), (3, 8)], &goal), (Some(8), vec![(8, Share), (16, Share)]));
        assert_eq!(plan(&[(9, 8), (2, 8), (3, 8)], &goal), (None, vec![(0, Compare)]));
        assert_eq!(plan(&[(9, 8), (100, 8)], &[(1, 8), (100, 8)]), (None, vec![(0, Compare)]));
        assert_eq!(plan(&goal, &goal), (None, vec![]));
    }

    #[test]
    fn a_new_hole_is_written_anew_only_if_little_follows() {
        let plan =
            |rest| FilePlan::new(&file(&[(1, 1), (2, 1), (3, rest)]), &file(&[(1, 1), (0, 1), (3, rest)]));
        let hole = (MIB..2 * MIB, Action::Hole);
        assert_eq!(
            plan(4),
            FilePlan { truncation: Some(MIB), spans: vec![hole.clone(), (2 * MIB..6 * MIB, Action::Copy)] }
        );
        assert_eq!(plan(5), FilePlan { truncation: None, spans: vec![hole] });
    }
}
