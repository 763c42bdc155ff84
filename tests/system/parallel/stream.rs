//! Streams that use several connections to each store.

use crate::support::files::seeded;
use crate::support::test_cluster::{TestCluster, connect};
use crate::support::wait::until;
use client::Config;

#[test]
fn a_stream_on_several_connections_keeps_its_order_and_outlasts_a_restart_of_its_store() {
    let mut c = TestCluster::start(1, 3);
    let config = Config { reads_here: false, ..c.cluster.client_config().unwrap() };
    let client = c.runtime.block_on(connect(config));
    client.force_bulk_connections(4);
    let stores = ["cs1", "cs2", "cs3"].map(|name| c.cluster.store(name).unwrap().unwrap());
    let data = seeded(24 << 20, 5);
    let read = || assert!(c.runtime.block_on(client.read("/file")).unwrap() == data, "the data differs");
    let has_all_connections = || {
        read();
        stores.iter().all(|store| client.bulk_connections(*store) == 4)
    };

    // The second pass finds the connections open.
    for _ in 0..2 {
        c.runtime.block_on(client.write("/file", &data)).unwrap();
        until("each store has four connections", has_all_connections);
    }

    c.cluster.kill("cs1").unwrap();
    until("the connections have ended", || client.bulk_connections(stores[0]) == 0);
    read();
    c.cluster.start("cs1").unwrap();
    until("the connections are replaced", has_all_connections);
}
