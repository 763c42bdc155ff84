//! Recent truncations. A client that truncates a file informs the primaries of the chunks itself. If it dies
//! before that, they learn of the truncation when they renew their leases. So do the other replicas, which
//! then free the blocks behind the new end.

use crate::Metadata;
use common::wire::chunk_master::TruncationCursor;
use common::{ChunkHandle, StoreId};
use imbl::Vector;

/// Limit for remembered truncations: more than the masters' log takes between two renewals.
const TRUNCATIONS_MAX: usize = 16_384;

/// The latest truncations that this master has applied. They are not part of the Raft snapshot, and may
/// differ between masters.
#[derive(Clone, Debug, Default)]
pub struct RecentTruncations {
    total_count: u64,
    /// The latest truncations, oldest first.
    latest: Vector<Truncation>,
}

/// A chunk that was shortened or released by its file, and its primary at that time.
#[derive(Clone, Copy, Debug)]
struct Truncation {
    handle: ChunkHandle,
    primary: StoreId,
}

impl RecentTruncations {
    fn push(&mut self, truncation: Truncation) {
        self.total_count += 1;
        self.latest.push_back(truncation);
        if self.latest.len() > TRUNCATIONS_MAX {
            self.latest.pop_front();
        }
    }

    /// The truncations after the first `number` ones. `None` if not all of them are remembered.
    fn since(&self, number: u64) -> Option<impl Iterator<Item = Truncation> + '_> {
        let more = usize::try_from(self.total_count.checked_sub(number)?).ok()?;
        let known = self.latest.len().checked_sub(more)?;
        Some(self.latest.iter().skip(known).copied())
    }
}

impl Metadata {
    /// Remembers that a file uses less of a chunk than before, or is about to release it.
    pub(crate) fn record_truncation(&mut self, handle: ChunkHandle) {
        let primary = self.chunks[&handle].primary;
        self.recent_truncations.push(Truncation { handle, primary });
    }

    /// For a lease renewal: the store's new cursor, and its chunks that were truncated since `cursor`. The
    /// list is `None` if unknown, as for a cursor from another leader.
    pub fn truncations_for(
        &self,
        store: StoreId,
        term: u64,
        cursor: TruncationCursor,
    ) -> (TruncationCursor, Option<Vec<ChunkHandle>>) {
        let since = if cursor.term == term { self.recent_truncations.since(cursor.number) } else { None };
        let affects_store = |truncation: &Truncation| match self.chunk(truncation.handle) {
            Some(chunk) => chunk.primary == store || self.chunks.holders(chunk).replicas().contains(&store),
            None => truncation.primary == store,
        };
        let handles = since.map(|truncations| {
            truncations.filter(affects_store).map(|truncation| truncation.handle).collect()
        });
        (TruncationCursor { term, number: self.recent_truncations.total_count }, handles)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncations_that_are_no_longer_remembered_are_reported_as_unknown() {
        let mut recent = RecentTruncations::default();
        let since = |truncations: &RecentTruncations, number| {
            truncations
                .since(number)
                .map(|truncations| truncations.map(|truncation| truncation.handle.0).collect::<Vec<_>>())
        };
        assert_eq!(since(&recent, 0), Some(vec![]));
        assert_eq!(since(&recent, 1), None, "a number from another leader");
        let number = TRUNCATIONS_MAX as u64 + 2;
        (0..number).for_each(|n| recent.push(Truncation { handle: ChunkHandle(n), primary: StoreId(1) }));
        assert_eq!(since(&recent, number), Some(vec![]));
        assert_eq!(since(&recent, number - 2), Some(vec![number - 2, number - 1]));
        assert_eq!(since(&recent, 2).map(|all| all.len()), Some(TRUNCATIONS_MAX));
        assert_eq!(since(&recent, 1), None);
    }
}
