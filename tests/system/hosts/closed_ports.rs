//! A firewall closes the data port of a chunkserver, which keeps its lease.

use super::joining::prepare_network;
use crate::support::cairn;
use crate::support::needs::{Need, require};
use common::wire::erasure::ErasurePolicy;
use ops::cluster::{Cluster, Spec};
use ops::erasure::{chunks, wait_until_coded, wait_until_settled};
use ops::net::Net;
use tempfile::TempDir;

/// Three of the four servers get the replicas, so the closed one is among them for some of the files.
const FILES: usize = 8;

#[test]
fn coded_files_are_overwritten_while_no_data_reaches_a_server() {
    overwrite_beside_closed_server(None, 3);
}

#[test]
fn coded_files_get_two_replicas_if_no_data_reaches_the_only_server_for_a_third() {
    overwrite_beside_closed_server(Some("cs3"), 2);
}

/// The closed server is `cs4`. Expects this many replicas afterwards.
fn overwrite_beside_closed_server(killed: Option<&str>, replicas: usize) {
    if !(require(&[Need::Program("nft")]) && prepare_network()) {
        return;
    }
    let dir = TempDir::new().unwrap();
    let spec = Spec { racks: 4, ..Spec::small(1, 4) };
    let net = Net::new(spec.names()).unwrap();
    let mut cluster = Cluster::open_on(&dir.path().join("c"), &spec, &cairn(), Some(net)).unwrap();
    cluster.start_all().unwrap();

    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let client = cluster.wait_until_healthy().await.unwrap();
        let paths = Vec::from_iter((0..FILES).map(|number| format!("/{number}").into_bytes()));
        let mut data = Vec::from_iter((0..2 << 20).map(|at| (at % 251) as u8));
        for path in &paths {
            client.create_with(path, &data).await.unwrap();
        }
        let policy = ErasurePolicy::On { code: "2+2".parse().unwrap(), after_ms: 0 };
        client.admin().set_erasure(b"/", Some(policy)).await.unwrap();
        for path in &paths {
            wait_until_coded(&client, path).await.unwrap();
        }
        client.admin().set_erasure(b"/", None).await.unwrap();
        wait_until_settled(&client).await.unwrap();

        if let Some(name) = killed {
            cluster.kill(name).unwrap();
        }
        let closed = cluster.store("cs4").unwrap().unwrap();
        let stores = client.admin().stores().await.unwrap();
        let port = stores.iter().find(|info| info.store == closed).unwrap().addr.port();
        cluster.net.as_ref().unwrap().drop_incoming("cs4", &format!("tcp dport {port}")).unwrap();

        let writes = paths.iter().map(|path| client.write_at(path, 5, b"changed"));
        futures::future::try_join_all(writes).await.unwrap();
        data[5..12].copy_from_slice(b"changed");
        for path in &paths {
            assert!(client.read(path).await.unwrap() == data);
            let config = chunks(&client, path).await.unwrap().remove(0);
            assert!(config.code().is_none() && !config.members.contains(&closed), "{config:?}");
            assert_eq!(config.members.len(), replicas, "{config:?}");
        }
    });
}
