//! The client's copy of the masters' store table. After a failure, all clients ask for the addresses of
//! stores at once, so in a large cluster they ask only for the changes.

use super::{Masters, unpack};
use crate::support::error::if_supported;
use crate::{Error, Result};
use common::wire::StoreInfo;
use common::wire::chunk_master::store_table::StoreTable;
use common::wire::client_master::{MasterReply, MasterRequest};
use std::sync::{Arc, Mutex};

/// A table with up to this many stores is fetched whole. That costs little, and all masters support it.
const SMALL_TABLE_STORES_MAX: usize = 64;

/// Both methods pass each new table to `on_change`, one at a time and in the order in which they take effect.
#[derive(Default)]
pub(crate) struct StoreTableCopy {
    table: Mutex<StoreTable>,
}

impl StoreTableCopy {
    /// Fetches all stores, with their present capacity and use.
    pub async fn fetch(
        &self,
        masters: &Arc<Masters>,
        on_change: impl Fn(&[StoreInfo]),
    ) -> Result<Vec<StoreInfo>> {
        let MasterReply::Stores { version, stores } = masters.ask(MasterRequest::Stores).await? else {
            return Err(Error::Unexpected("stores"));
        };
        let mut table = self.table.lock().expect("never poisoned");
        *table = StoreTable::whole(version, stores.clone());
        on_change(&stores);
        Ok(stores)
    }

    /// Brings the addresses, racks and servers of the stores up to date.
    pub async fn refresh(&self, masters: &Arc<Masters>, on_change: impl Fn(&[StoreInfo])) -> Result<()> {
        loop {
            let (cursor, count) = {
                let table = self.table.lock().expect("never poisoned");
                (table.cursor(), table.stores().len())
            };
            if count <= SMALL_TABLE_STORES_MAX {
                break;
            }

            let Some(reply) = if_supported(masters.ask(MasterRequest::StoresSince(cursor)).await)? else {
                break;
            };
            let update: Result<_> = unpack!(reply, StoresSince, "stores");
            let Some(update) = update? else { return Ok(()) };

            let mut table = self.table.lock().expect("never poisoned");
            // If another task has changed the table meanwhile, the update does not fit it.
            if table.cursor() == cursor {
                let has_more = update.has_more;
                table.apply(update);
                on_change(&table.stores().cloned().collect::<Vec<_>>());
                if !has_more {
                    return Ok(());
                }
            }
        }

        self.fetch(masters, on_change).await.map(|_| ())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::support::fakes;
    use crate::{Client, Config};
    use common::wire::chunk_master::store_table::{TableCursor, TableUpdate};
    use common::{ClusterId, Code, PeerIdentity, StoreId, wire};
    use common_net::{Frame, Handler, Reply, ReplyFuture, serve};

    /// A master with 100 stores, of which the first has moved in version 2 of the table.
    struct Fake {
        knows_changes: bool,
    }

    fn store(id: u32, port: u16) -> StoreInfo {
        let MasterReply::Stores { mut stores, .. } = fakes::stores(([127, 0, 0, 1], port).into()) else {
            unreachable!("the fake answer is a table")
        };
        StoreInfo { store: StoreId(id), ..stores.remove(0) }
    }

    impl Handler for Fake {
        type State = ();

        fn connected(&self, _: &PeerIdentity) {}

        fn handle(&self, _: &mut (), frame: Frame) -> ReplyFuture {
            let reply = match wire::decode(&frame.body).unwrap() {
                MasterRequest::Stores => {
                    MasterReply::Stores { version: 1, stores: (1..=100).map(|id| store(id, 1)).collect() }
                }
                MasterRequest::StoresSince(since) if self.knows_changes => {
                    let stores = vec![store(1, 2)];
                    let cursor = TableCursor { version: 2, next_page: None };
                    let update =
                        TableUpdate { stores, forgotten: vec![], page: None, cursor, has_more: false };
                    MasterReply::StoresSince((since != cursor).then_some(update))
                }
                _ => MasterReply::refused(Code::BadBody, ""),
            };
            Box::pin(async { Reply::new(reply, vec![]) })
        }
    }

    #[tokio::test]
    async fn a_large_table_is_refreshed_by_changes_unless_the_masters_are_of_an_earlier_build() {
        for (knows_changes, expected) in [(true, vec![1, 2]), (false, vec![1, 1, 1])] {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let masters = vec![listener.local_addr().unwrap().to_string()];
            tokio::spawn(serve(listener, ClusterId(5), Arc::new(Fake { knows_changes })));
            let client = Client::connect(Config { cluster: Some(ClusterId(5)), ..Config::new(masters) })
                .await
                .unwrap();
            let copy = StoreTableCopy::default();
            let ports = Mutex::new(vec![]);
            let on_change = |stores: &[StoreInfo]| {
                assert_eq!(stores.len(), 100);
                ports.lock().unwrap().push(stores[0].addr.port());
            };
            for _ in 0..3 {
                copy.refresh(&client.inner.masters, on_change).await.unwrap();
            }
            assert_eq!(*ports.lock().unwrap(), expected);
        }
    }
}
