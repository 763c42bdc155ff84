//! The masters' table of stores, sent as changes and in pages, and the copy that a receiver keeps of it.

use crate::StoreId;
use crate::wire::StoreInfo;
use bincode::{Decode, Encode};
use std::collections::BTreeMap;

/// Maximum number of stores in a `TableUpdate`. With the longest names of racks, they take 330 KB.
pub const UPDATE_STORES_MAX: usize = 1024;

/// How much of the table a receiver has. The default means nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct TableCursor {
    /// The receiver knows of all changes up to this version. The masters' versions begin with 1.
    pub version: u64,
    /// The store with which the next page begins, if the receiver does not have all pages yet.
    pub next_page: Option<StoreId>,
}

/// The next step from a receiver's table towards that of the masters. The capacity and use of a store are
/// those of the moment when it was last sent.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct TableUpdate {
    /// The stores that have changed, and those of the page.
    pub stores: Vec<StoreInfo>,
    /// The stores that the masters have forgotten.
    pub forgotten: Vec<StoreId>,
    /// If this is set, `stores` has all stores from this one up to `cursor.next_page`.
    pub page: Option<StoreId>,
    /// The receiver's cursor after the update.
    pub cursor: TableCursor,
    /// Whether the receiver has to ask again to get the present table.
    pub has_more: bool,
}

/// A receiver's copy of the table.
#[derive(Clone, Debug, Default)]
pub struct StoreTable {
    stores: BTreeMap<StoreId, StoreInfo>,
    cursor: TableCursor,
}

impl StoreTable {
    /// A table that has arrived in one piece.
    pub fn whole(version: u64, stores: Vec<StoreInfo>) -> StoreTable {
        let stores = stores.into_iter().map(|info| (info.store, info)).collect();
        StoreTable { stores, cursor: TableCursor { version, next_page: None } }
    }

    pub fn cursor(&self) -> TableCursor {
        self.cursor
    }

    /// The version of the table, or 0 while pages are missing.
    pub fn version(&self) -> u64 {
        if self.cursor.next_page.is_none() { self.cursor.version } else { 0 }
    }

    /// The stores, by increasing id.
    pub fn stores(&self) -> impl ExactSizeIterator<Item = &StoreInfo> {
        self.stores.values()
    }

    /// Applies the answer to a request with the present `cursor`.
    pub fn apply(&mut self, update: TableUpdate) {
        if let Some(first) = update.page {
            self.stores
                .retain(|id, _| *id < first || update.cursor.next_page.is_some_and(|next| *id >= next));
        }
        update.forgotten.iter().for_each(|id| _ = self.stores.remove(id));
        self.stores.extend(update.stores.into_iter().map(|info| (info.store, info)));
        self.cursor = update.cursor;
    }
}
