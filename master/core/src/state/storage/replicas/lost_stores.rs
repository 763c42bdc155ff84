//! Stores that are declared lost. The masters cannot know that a store will never return, so an administrator
//! has to say so. Its chunks then continue with their remaining replicas, even with a single one, because
//! each replica of an epoch has every acknowledged write. A chunk without any remaining replica is lost.

use crate::state::storage::Storage;
use crate::{Answer, Chunk, require};
use common::limits::MIN_REPLICAS;
use common::{ChunkHandle, Code, Mutant, Refusal, StoreId};

impl Storage {
    /// Checks that a store can be removed from the list.
    ///
    /// # Errors
    /// The store is unknown, has a lease, or is a replica of a chunk.
    pub fn may_forget_store(&self, store: StoreId) -> Answer<()> {
        let about = format_args!("{store} is in service; drain it instead");
        require(self.stores.find(store)?.session().is_none(), Code::StoreInUse, about)?;
        // Count by replica set: the leader answers this between heartbeats, and may have millions of chunks.
        let mut chunks = 0;
        let mut lost = 0;
        for (holders, count) in self.chunks.sets().filter(|(holders, _)| holders.stores().contains(&store)) {
            chunks += count;
            let is_alone = holders.redundancy(|m| m != store && !self.is_declared_lost(m)) == 0;
            lost += if is_alone { count } else { 0 };
        }
        let about = match (chunks, lost) {
            (0, _) => return Ok(()),
            (chunks, 0) => format!(
                "{store} is a member of {chunks} chunks: `admin repair --wait` waits until others have taken its place"
            ),
            (_, lost) => format!(
                "{lost} chunks are on {store} alone: `admin accept-loss {store}` names their files; delete those first"
            ),
        };
        Err(Refusal::new(Code::StoreInUse, about))
    }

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
