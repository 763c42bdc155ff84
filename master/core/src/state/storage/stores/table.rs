//! The store table as clients and chunkservers get it: whole, or as the changes since their version.

use super::StoreRecord;
use crate::state::storage::Storage;
use common::StoreId;
use common::wire::StoreInfo;
use common::wire::chunk_master::store_table::{TableCursor, TableUpdate, UPDATE_STORES_MAX};
use imbl::OrdMap;
use std::collections::BTreeSet;

/// The number of changes that are remembered. A receiver that is further behind gets all pages again.
const CHANGES_MAX: usize = 4096;

/// The store that each of the last versions of the table has changed. The versions have no gaps, and end with
/// the present one. This is not in the Raft snapshot, but followers keep it, too, so a new leader has it.
#[derive(Clone, Debug, Default)]
pub(super) struct TableChanges {
    by_version: OrdMap<u64, StoreId>,
}

impl TableChanges {
    pub fn record(&mut self, version: u64, store: StoreId) {
        self.by_version.insert(version, store);
        if self.by_version.len() > CHANGES_MAX {
            self.by_version.remove(&(version - CHANGES_MAX as u64));
        }
    }

    /// Whether all changes from `version` to `present` are remembered.
    fn reach_back_to(&self, version: u64, present: u64) -> bool {
        (present - self.by_version.len() as u64..=present).contains(&version)
    }
}

impl Storage {
    pub fn table_version(&self) -> u64 {
        self.stores.tables.version
    }

    /// The whole store table.
    pub fn store_table(&self) -> Vec<StoreInfo> {
        self.stores.all().map(|(id, store)| self.store_info(id, store)).collect()
    }

    /// The next update for a receiver with this cursor, or `None` if its table is current. The changes come
    /// first, and a page fills the rest of the update.
    pub fn store_table_since(&self, mut cursor: TableCursor) -> Option<TableUpdate> {
        let changes = &self.stores.changes;
        let present = self.table_version();
        let current = TableCursor { version: present, next_page: None };
        if cursor == current {
            return None;
        }
        if !changes.reach_back_to(cursor.version, present) {
            cursor = TableCursor { version: present, next_page: Some(StoreId(0)) };
        }

        let mut changed = BTreeSet::new();
        // Half of the update is left for the page, so that constant changes cannot hold it up.
        for (version, store) in changes.by_version.range(cursor.version + 1..).take(UPDATE_STORES_MAX / 2) {
            changed.insert(*store);
            cursor.version = *version;
        }

        let mut stores = vec![];
        let mut forgotten = vec![];
        for id in &changed {
            match self.store(*id) {
                Some(store) => stores.push(self.store_info(*id, store)),
                None => forgotten.push(*id),
            }
        }

        let page = cursor.next_page;
        if let Some(first) = page {
            let mut rest = self.stores.range(first..);
            let listed = rest.by_ref().take(UPDATE_STORES_MAX - changed.len());
            stores.extend(listed.map(|(id, store)| self.store_info(*id, store)));
            cursor.next_page = rest.next().map(|(id, _)| *id);
        }
        Some(TableUpdate { stores, forgotten, page, cursor, has_more: cursor != current })
    }

    fn store_info(&self, id: StoreId, store: &StoreRecord) -> StoreInfo {
        StoreInfo {
            store: id,
            server: store.server,
            rack: store.register.rack.clone(),
            addr: store.register.addr,
            up: store.session().is_some(),
            capacity: store.register.capacity,
            used: store.register.used,
            doubted: store.suspected,
            given_up: self.is_declared_lost(id),
        }
    }
}
