//! Lists the replicas and strips that a store should have, so that it can find those that it lacks.

use crate::ChunkStores;
use crate::state::storage::Storage;
use common::wire::chunk_master::{CopyList, ListedCopy};
use common::{ChunkHandle, StoreId};
use std::collections::BTreeMap;

/// Maximum number of copies in a page. The store asks other stores about all of them at once.
const PAGE_COPIES_MAX: usize = 256;

impl Storage {
    /// A page of a store's copies after the chunk `after`. Pages are ordered by handle, so that no chunk is
    /// skipped if its replica set changes between pages.
    pub(crate) fn copies_on(&self, store: StoreId, after: ChunkHandle) -> CopyList {
        let index = self.chunks.index();
        let sets = index.counts().map(|(of, _)| of);
        let sets = sets.filter(|of| self.chunks.holders_of(*of).stores().contains(&store));
        // The first chunk of each set that is not listed yet, and the chunks that follow it there.
        let mut heads: BTreeMap<_, _> = sets
            .map(|of| index.chunks_after(of, after))
            .filter_map(|mut rest| Some((rest.next()?, rest)))
            .collect();
        let mut copies = vec![];
        while let Some((handle, mut rest)) = heads.pop_first() {
            heads.extend(rest.next().map(|next| (next, rest)));
            copies.push(self.listed_copy(store, handle));
            if copies.len() == PAGE_COPIES_MAX {
                return CopyList { copies, next: Some(handle) };
            }
        }
        CopyList { copies, next: None }
    }

    fn listed_copy(&self, store: StoreId, handle: ChunkHandle) -> ListedCopy {
        let chunk = &self.chunks[&handle];
        let ChunkStores::Strips { stores, .. } = self.chunks.holders(chunk) else {
            return ListedCopy::Replica(self.config(handle).expect("the index has only chunks that exist"));
        };
        let position = stores.iter().position(|other| *other == store).expect("its set has the store");
        let label = self.chunks.coding(handle).expect("it is coded").label_epoch;
        ListedCopy::Strip { strip: handle.strip(position), epoch: chunk.epoch, label }
    }
}
