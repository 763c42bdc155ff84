//! Restores `Storage` from the parts of an encoded state.

use super::Storage;
use super::chunks::attempts::{AttemptTables, RepairAttempts};
use super::chunks::jobs::CodingJobs;
use super::chunks::removals::{RemovalTables, Removals};
use super::chunks::table::{ChunkTables, Chunks};
use super::stores::{StoreTables, Stores};
use crate::state::parts::{Part, StateHeader};

/// The tables of `Storage` before their indexes are built.
pub(crate) struct StorageBuilder {
    stores: StoreTables,
    chunks: ChunkTables,
    removals: RemovalTables,
    repairs: AttemptTables,
    jobs: CodingJobs,
}

impl StorageBuilder {
    pub(crate) fn new(chunks: ChunkTables) -> StorageBuilder {
        StorageBuilder {
            stores: StoreTables {
                next_store: 1,
                next_server: 1,
                next_session: 1,
                version: 1,
                ..Default::default()
            },
            chunks,
            removals: RemovalTables::default(),
            repairs: AttemptTables { next_attempt: 1, ..Default::default() },
            jobs: CodingJobs::default(),
        }
    }

    pub(crate) fn take_head(&mut self, head: &StateHeader) {
        self.stores.version = head.store_table_version;
        self.chunks.next_chunk = head.next_ids.chunk;
        self.stores.next_store = head.next_ids.store;
        self.stores.next_server = head.next_ids.server;
        self.stores.next_session = head.next_ids.session;
        self.chunks.next_set = head.next_ids.replica_set;
    }

    /// Takes the rows of a part, or returns the part if it belongs to another owner.
    pub(crate) fn take_part(&mut self, part: Part) -> Option<Part> {
        match part {
            Part::Chunks(list) => self.chunks.chunks.extend(list),
            Part::StripSets(list) => self.chunks.strip_sets.extend(list),
            Part::Codings(list) => self.chunks.codings.extend(list),
            Part::Jobs(list) => self.jobs.extend(list),
            Part::ReplicaSets(list) => self.chunks.sets.extend(list),
            Part::Stores(list) => self.stores.records.extend(list),
            Part::Servers(list) => self.stores.servers.extend(list),
            Part::UnconfirmedRemovals(list) => self.removals.unconfirmed.extend(list),
            Part::Deletions(list) => self.removals.deletions.extend(list),
            Part::Repairs(list) => self.repairs.repairs.extend(list),
            Part::NextAttempt(next) => self.repairs.next_attempt = next,
            Part::OldCopies(list) => self.removals.old_copies.extend(list),
            Part::DrainingServers(list) => self.stores.draining.extend(list),
            Part::DrainingStores(list) => self.stores.draining_stores.extend(list),
            Part::MovingChunks(list) => self.repairs.moves.extend(list),
            Part::MaintainedServers(list) => self.stores.maintained_servers.extend(list),
            Part::AcceptedSize(size) => self.stores.accepted_size = Some(size),
            Part::LostStores(list) => self.stores.declared_lost.extend(list),
            Part::MaintainedMasters(list) => self.stores.maintained_masters.extend(list),
            Part::StoreLabels(list) => self.stores.labels.extend(list),
            Part::StoreDetails(list) => self.stores.details.extend(list),
            Part::StorePositions(list) => self.stores.log_positions.extend(list),
            other => return Some(other),
        }
        None
    }

    /// Returns `None` if a job or a chunk refers to something that is missing.
    pub(crate) fn finish(self) -> Option<Storage> {
        if !self.jobs.keys().all(|handle| self.chunks.chunks.contains_key(handle)) {
            return None;
        }
        Some(Storage {
            chunks: Chunks::restore(self.chunks)?,
            stores: Stores::restore(self.stores),
            removals: Removals::restore(self.removals),
            repairs: RepairAttempts::restore(self.repairs),
            jobs: self.jobs,
        })
    }
}
