//! `Storage` owns the stores and the chunks on them. Of a file it knows only the number.
//!
//! `stores` and `chunks` have the tables. `placement` chooses the stores of a new chunk, `replicas` gives a
//! chunk other replicas, and `coding` turns replicas into strips and back. `ops::chunks` has the changes that
//! also concern a file.

mod background;
mod check;
pub(crate) mod chunks;
pub(crate) mod coding;
mod permissions;
pub mod placement;
mod replicas;
pub(crate) mod restore;
pub(crate) mod stores;

use chunks::attempts::RepairAttempts;
use chunks::jobs::CodingJobs;
use chunks::removals::Removals;
use chunks::table::Chunks;
use stores::Stores;

/// Stores, chunks, and the work in progress on their copies.
#[derive(Clone, Debug)]
pub struct Storage {
    stores: Stores,
    chunks: Chunks,
    removals: Removals,
    repairs: RepairAttempts,
    jobs: CodingJobs,
}

impl Storage {
    pub(crate) fn new() -> Storage {
        restore::StorageBuilder::new(chunks::table::ChunkTables::new())
            .finish()
            .expect("empty tables are consistent")
    }

    pub fn stores(&self) -> &Stores {
        &self.stores
    }

    pub(crate) fn stores_mut(&mut self) -> &mut Stores {
        &mut self.stores
    }

    pub(crate) fn chunks(&self) -> &Chunks {
        &self.chunks
    }

    pub(crate) fn chunks_mut(&mut self) -> &mut Chunks {
        &mut self.chunks
    }

    pub fn removals(&self) -> &Removals {
        &self.removals
    }

    pub(crate) fn removals_mut(&mut self) -> &mut Removals {
        &mut self.removals
    }

    pub(crate) fn attempts(&self) -> &RepairAttempts {
        &self.repairs
    }

    pub(crate) fn attempts_mut(&mut self) -> &mut RepairAttempts {
        &mut self.repairs
    }

    pub(crate) fn jobs_mut(&mut self) -> &mut CodingJobs {
        &mut self.jobs
    }

    /// Ends all leases and repairs after a recovery, and skips numbers that lost masters may have assigned.
    pub(crate) fn begin_generation(&mut self, generation: u16, servers: u32, skipped: u64) {
        self.stores.begin_generation(generation, servers, skipped);
        self.stores.keys().for_each(|id| self.removals.confirm_all(*id));
        self.repairs.begin_generation(skipped);
    }
}
