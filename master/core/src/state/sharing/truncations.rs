//! Recent truncations. A client that truncates a file informs the primaries of the chunks itself. If it dies
//! before that, they learn of the truncation when they renew their leases. So do the other replicas, which
//! then free the blocks behind the new end.

use super::Sharing;
use crate::Storage;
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
pub(crate) struct Truncation {
    pub handle: ChunkHandle,
    pub primary: StoreId,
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
    pub(crate) fn since(&self, number: u64) -> Option<impl Iterator<Item = Truncation> + '_> {
        let more = usize::try_from(self.total_count.checked_sub(number)?).ok()?;
        let known = self.latest.len().checked_sub(more)?;
        Some(self.latest.iter().skip(known).copied())
    }

    pub(crate) fn total_count(&self) -> u64 {
        self.total_count
    }
}

impl Sharing {
    /// Remembers that a file uses less of a chunk than before, or is about to release it.
    pub(crate) fn record_truncation(&mut self, storage: &Storage, handle: ChunkHandle) {
        let primary = storage.chunks()[&handle].primary;
        self.recent_truncations.push(Truncation { handle, primary });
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
