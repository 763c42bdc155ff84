//! Remembers the configurations that the masters have sent in place of outdated ones. A layout is not renewed
//! when a chunk moves, so each read would otherwise be refused, and ask the masters again.
//!
//! An answer serves only readers of the snapshot for which it was requested. A fork raises the epoch of the
//! live chunk, and only the refusal of the old epoch keeps later writes from the readers of the snapshot.

use crate::recent::Recent;
use common::ChunkHandle;
use common::wire::ChunkConfig;

/// This many full chunks hold 2 TiB.
const CONFIGS_KEPT: usize = 32_768;

/// The newest answer for each chunk and snapshot. Snapshot 0 is the live file.
#[derive(Debug, Default)]
pub struct NewestConfigs(Recent<(ChunkHandle, u64), ChunkConfig, CONFIGS_KEPT>);

/// Compares two answers about the chunk `asked`. A fork has epochs of its own, and replaces the chunk for good,
/// unless the masters are recovered from a backup.
fn is_newer(asked: ChunkHandle, config: &ChunkConfig, than: &ChunkConfig) -> bool {
    let rank = |config: &ChunkConfig| (config.epoch.generation(), config.handle != asked, config.epoch);
    rank(config) > rank(than)
}

impl NewestConfigs {
    /// Records an answer of the masters. Answers may arrive in any order.
    pub fn record(&mut self, asked: ChunkHandle, snapshot: u64, answer: ChunkConfig) {
        if self.0.get((asked, snapshot)).is_none_or(|kept| !is_newer(asked, kept, &answer)) {
            self.0.insert((asked, snapshot), answer);
        }
    }

    /// The configuration that has replaced `known`. Its sealed length may have been truncated since.
    fn newer_than(&mut self, known: &ChunkConfig, snapshot: u64) -> Option<ChunkConfig> {
        let newer = self.successor(known, snapshot)?;
        // A fork can move, too.
        self.successor(&newer, snapshot).or(Some(newer))
    }

    /// Like `newer_than`, for a read up to `end`. Only the masters can say what has become of a range behind
    /// the sealed length. The result keeps the known length, since a truncation does not shorten strips.
    pub fn for_read(&mut self, known: &ChunkConfig, snapshot: u64, end: u64) -> Option<ChunkConfig> {
        let newer = self.newer_than(known, snapshot)?;
        let has_range = newer.sealed.is_none_or(|sealed| end <= sealed);
        has_range.then_some(ChunkConfig { sealed: known.sealed.or(newer.sealed), ..newer })
    }

    fn successor(&mut self, known: &ChunkConfig, snapshot: u64) -> Option<ChunkConfig> {
        let kept: &ChunkConfig = self.0.get((known.handle, snapshot))?;
        is_newer(known.handle, kept, known).then(|| kept.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::{Epoch, StoreId};

    const CHUNK: ChunkHandle = ChunkHandle(7);
    const FORK: ChunkHandle = ChunkHandle(8);

    fn config(handle: ChunkHandle, epoch: u64) -> ChunkConfig {
        let primary = StoreId(1);
        ChunkConfig {
            handle,
            epoch: Epoch(epoch),
            primary,
            members: vec![primary],
            sealed: Some(100),
            wait_ms: 0,
        }
    }

    #[test]
    fn only_a_later_epoch_replaces_a_configuration() {
        let mut configs = NewestConfigs::default();
        configs.record(CHUNK, 0, config(CHUNK, 4));
        configs.record(CHUNK, 0, config(CHUNK, 3));
        let found = [2, 4, 5].map(|epoch| configs.newer_than(&config(CHUNK, epoch), 0));
        assert_eq!(found, [Some(config(CHUNK, 4)), None, None]);
    }

    #[test]
    fn a_fork_serves_only_its_snapshot_and_is_followed_when_it_moves() {
        let mut configs = NewestConfigs::default();
        configs.record(CHUNK, 0, config(CHUNK, 4));
        configs.record(CHUNK, 1, config(FORK, 1));
        configs.record(CHUNK, 1, config(CHUNK, 3));
        configs.record(FORK, 1, config(FORK, 2));
        let found = [0, 1, 2].map(|snapshot| configs.newer_than(&config(CHUNK, 2), snapshot));
        assert_eq!(found, [Some(config(CHUNK, 4)), Some(config(FORK, 2)), None]);

        let recovered = config(CHUNK, Epoch::first(1).0);
        assert_eq!(configs.newer_than(&recovered, 1), None);
    }

    #[test]
    fn a_truncated_range_is_left_to_the_masters() {
        let mut configs = NewestConfigs::default();
        configs.record(CHUNK, 0, ChunkConfig { sealed: Some(50), ..config(CHUNK, 3) });
        let found = [50, 51].map(|end| configs.for_read(&config(CHUNK, 2), 0, end));
        assert_eq!(found, [Some(config(CHUNK, 3)), None]);
    }
}
