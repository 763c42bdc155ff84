//! The stores of a chunk, as a type that makes callers distinguish replicas from erasure-coded strips.

use common::{ErasureCode, StoreId};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChunkStores<'a> {
    /// Each store has the whole chunk.
    Replicas {
        /// In chain order.
        stores: &'a [StoreId],
        /// The configured number of replicas.
        want: usize,
    },
    /// Each store has one strip. The list is never shortened or reordered.
    Strips {
        /// Indexed by strip position.
        stores: &'a [StoreId],
        code: ErasureCode,
    },
}

impl<'a> ChunkStores<'a> {
    /// The stores, whether they have replicas or strips.
    pub fn stores(self) -> &'a [StoreId] {
        let (ChunkStores::Replicas { stores, .. } | ChunkStores::Strips { stores, .. }) = self;
        stores
    }

    /// The stores that have the whole chunk: none if it is coded.
    pub fn replicas(self) -> &'a [StoreId] {
        if let ChunkStores::Replicas { stores, .. } = self { stores } else { &[] }
    }

    /// Whether the chunk has as many stores as it should, whatever their state.
    pub fn is_complete(self) -> bool {
        !matches!(self, ChunkStores::Replicas { stores, want } if stores.len() != want)
    }

    /// How many losses among the live stores make the chunk unreadable. For replicas that is their number, so
    /// `4+2` with all its strips counts like three replicas.
    pub fn redundancy(self, is_live: impl Fn(StoreId) -> bool) -> usize {
        let live = self.stores().iter().filter(|store| is_live(**store)).count();
        match self {
            ChunkStores::Replicas { .. } => live,
            ChunkStores::Strips { code, .. } => (live + 1).saturating_sub(code.data()),
        }
    }

    /// The value of `live` for a fully redundant chunk.
    pub fn full_redundancy(self) -> usize {
        match self {
            ChunkStores::Replicas { want, .. } => want,
            ChunkStores::Strips { code, .. } => code.parity() + 1,
        }
    }
}
