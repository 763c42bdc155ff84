//! All machines of the cluster, each a `Server`. Plans and events name a store by its index, messages by its
//! id. `Servers` answers what concerns several stores, or a store that may not exist.

use super::server::Server;
use crate::world::events::Event;
use crate::world::plan::Options;
use crate::world::register;
use chunkserver_core::io::{FileRef, Input};
use common::limits::BLOCK_BYTES;
use common::wire::chunk_master::Register;
use common::{ChunkHandle, StoreId};
use master_core::recovery::StoreSurvey;
use std::ops::{Index, IndexMut};

pub(in crate::world) fn store_index(id: StoreId) -> usize {
    id.0 as usize - 1
}

pub(in crate::world) struct Servers {
    all: Vec<Server>,
    /// Says which stores are disks of the same server.
    options: Options,
}

impl Servers {
    pub fn new(options: Options) -> Servers {
        Servers { all: vec![], options }
    }

    pub fn add(&mut self, server: Server) {
        self.all.push(server);
    }

    pub fn len(&self) -> usize {
        self.all.len()
    }

    pub fn iter(&self) -> std::slice::Iter<'_, Server> {
        self.all.iter()
    }

    pub fn server_of(&self, id: StoreId) -> usize {
        self.options.server_of(store_index(id))
    }

    /// The registration request of a store, with the id and rack of its server.
    pub fn registration(&self, n: usize, store: Option<StoreId>) -> Register {
        let Register { server_uuid, rack, .. } = register(self.options.server_of(n), None, 0);
        Register { server_uuid, rack, ..register(n, store, self.all[n].incarnation) }
    }

    /// Whether a store has failed permanently. Also true for the nonexistent store that a recovery assigns to
    /// chunks without any replica.
    pub fn is_lost(&self, id: StoreId) -> bool {
        self.all.get(store_index(id)).is_none_or(|server| server.lost)
    }

    /// The current incarnation of a store, or 0 for a nonexistent store, whose events are ignored.
    pub fn incarnation(&self, n: usize) -> u64 {
        self.all.get(n).map_or(0, |server| server.incarnation)
    }

    /// The event that delivers an input to the current process of a store.
    pub fn input_event(&self, store: usize, input: Input) -> Event {
        Event::StoreInput { store, incarnation: self.incarnation(store), input: Box::new(input) }
    }

    /// Whether no strip of a chunk is on a lost store, or no spare store is left to rebuild it on.
    pub fn has_all_strips(&self, stores: &[StoreId]) -> bool {
        let has_strip = |id| {
            stores.iter().any(|store| !self.is_lost(*store) && self.server_of(*store) == self.server_of(id))
        };
        let has_spare = self.all.iter().any(|server| !server.lost && !has_strip(server.id));
        !has_spare || !stores.iter().any(|store| self.is_lost(*store))
    }

    /// The bytes of a strip on the disk of a store, or `None` if the store is lost.
    pub fn strip_on(&self, store: StoreId, strip: ChunkHandle) -> Option<Vec<u8>> {
        let server = self.all.get(store_index(store))?;
        let read = server.node.as_ref()?.blocks_of(strip).into_iter().map(|blocks| {
            let offset = u64::from(blocks.block) * BLOCK_BYTES as u64;
            server.disk.read(FileRef::Extents(blocks.segment), offset, blocks.count * BLOCK_BYTES as u32)
        });
        Some(read.collect::<Vec<_>>().concat())
    }

    /// Collects the replicas and strips of all surviving stores.
    pub fn survey(&self) -> StoreSurvey {
        let mut survey = StoreSurvey::default();
        for (n, server) in self.all.iter().enumerate() {
            let Some(node) = &server.node else { continue };
            survey.add_store(server.id, self.registration(n, Some(server.id)), None);
            node.chunks_after(ChunkHandle::HOLE).for_each(|copy| survey.add_copy(server.id, copy));
            for strip in node.strips_after(ChunkHandle::HOLE) {
                let removal = strip.removal(node.tombstone(strip.strip));
                survey.add_strip(server.id, strip);
                removal.into_iter().for_each(|removal| survey.add_strip_removal(server.id, removal));
            }
        }
        survey
    }
}

impl Index<usize> for Servers {
    type Output = Server;

    fn index(&self, n: usize) -> &Server {
        &self.all[n]
    }
}

impl IndexMut<usize> for Servers {
    fn index_mut(&mut self, n: usize) -> &mut Server {
        &mut self.all[n]
    }
}
