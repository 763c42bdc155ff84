//! A stand-in for the masters: it decides nothing, and answers every query with the configuration that the
//! text gave last.

use chunkserver_core::io::{Input, MasterQuery, QueryKind};
use common::wire::ChunkConfig;
use common::wire::chunk_master::RepairInstruction;
use common::{ChunkHandle, Code, Refusal, StoreId};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub struct Masters {
    pub chunks: BTreeMap<ChunkHandle, ChunkConfig>,
    /// Those of them that are deleted. Clients still have their last configuration.
    pub deleted: BTreeSet<ChunkHandle>,
    /// The last snapshot.
    pub snapshot: u64,
    /// The copy that this snapshot needs of a chunk.
    pub forks: BTreeMap<ChunkHandle, ChunkConfig>,
    /// The chunk of which a store is to become a replica.
    pub repairs: BTreeMap<StoreId, ChunkHandle>,
}

impl Masters {
    /// The copies that a store is to make.
    pub fn repairs_for(&self, id: StoreId) -> Vec<RepairInstruction> {
        let config = self.repairs.get(&id).and_then(|handle| self.chunks.get(handle));
        let config = config.filter(|config| !config.members.contains(&id)).cloned();
        config.map(|config| RepairInstruction { config, attempt: 1 }).into_iter().collect()
    }

    pub fn answer(&self, MasterQuery { handle, number, kind: what }: MasterQuery) -> Input {
        if let QueryKind::Fork { epoch } = what {
            let to = self.forks.get(&handle).cloned();
            return Input::ForkAnswer { handle, number, epoch, to, snapshot: self.snapshot };
        }
        if what == QueryKind::Overwritten {
            return Input::OverwritesReported { handle, is_done: true };
        }
        let config = self.chunks.get(&handle).filter(|_| !self.deleted.contains(&handle)).cloned();
        Input::MasterAnswer { handle, number, answer: config.ok_or(Refusal::new(Code::NoSuchChunk, handle)) }
    }
}
