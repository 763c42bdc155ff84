//! Stores that are declared lost. The masters cannot know that a store will never return, so an administrator
//! has to say so. Its chunks then continue with their remaining replicas, even with a single one, because
//! each replica of an epoch has every acknowledged write. A chunk without any remaining replica is lost.

use crate::Chunk;
use crate::state::storage::Storage;
use common::limits::MIN_REPLICAS;
use common::{ChunkHandle, Mutant};

impl Storage {
    /// Whether all replicas of a chunk, or too many of its strips, are on stores that are declared lost.
    pub fn is_lost(&self, handle: ChunkHandle) -> bool {
        let holders = self.chunks.get(&handle).map(|chunk| self.chunks.holders(chunk));
        holders.is_some_and(|holders| holders.redundancy(|m| !self.is_declared_lost(m)) == 0)
    }

    /// The minimum number of live replicas that must remain when others leave a chunk. It is below the usual
    /// number only if the other stores are declared lost.
    pub(crate) fn live_replicas_min(&self, chunk: &Chunk) -> usize {
        if Mutant::NoFloor.on() {
            return 1;
        }
        let members = self.chunks.holders(chunk).replicas();
        let remaining = members.iter().filter(|m| !self.is_declared_lost(**m)).count();
        MIN_REPLICAS.min(chunk.replication as usize).min(remaining.max(1))
    }
}
