//! The number of replicas that a chunk wants, and how many of them it has had.

use crate::Chunk;
use crate::state::Step;
use crate::state::storage::Storage;
use crate::state::storage::chunks::table::Coding;
use common::ChunkHandle;

impl Storage {
    /// The number of replicas that a chunk wants. A coded chunk gets them when it is converted back.
    pub(crate) fn wished_replicas(&self, handle: ChunkHandle) -> u8 {
        self.chunks.coding(handle).map_or(self.chunks[&handle].replication, |coding| coding.replicas)
    }

    /// How many of its wanted replicas a chunk has ever had. Unlike a wish, a lost one is never given up.
    pub(crate) fn attained_replicas(&self, handle: ChunkHandle) -> u8 {
        self.chunks[&handle].attained.of(self.wished_replicas(handle)) as u8
    }

    pub(crate) fn set_wished_replicas(&mut self, step: Step, handle: ChunkHandle, replicas: u8) {
        let mut chunk = self.chunks[&handle].clone();
        chunk.attained = chunk.attained.with_wanted(step.rules, self.wished_replicas(handle), replicas);
        match chunk.code().zip(self.chunks.coding(handle)) {
            Some((code, coding)) => {
                let stores = self.chunks.holders(&chunk).stores().to_vec();
                self.chunks.put_coded(handle, chunk, code, stores, Coding { replicas, ..coding });
            }
            None if chunk.replication != replicas => {
                self.chunks.put(handle, Chunk { replication: replicas, ..chunk });
                self.discard_old_copies(step, handle);
            }
            None => {}
        }
    }
}
