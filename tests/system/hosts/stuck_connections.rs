//! After an outage of the network, TCP leaves the old connections silent for a long time, while new ones work.

use super::joining::prepare_network;
use crate::support::cairn;
use crate::support::needs::{Need, require};
use crate::support::wait::{ensure, until, within};
use ops::cluster::{Cluster, Spec};
use ops::erasure::chunks;
use ops::net::Net;
use std::collections::BTreeSet;
use std::time::Duration;
use tempfile::TempDir;

/// The kernel gives a connection up after 60 s. A store that was silent is suspected for 10 s, or for 20 s more.
const BEFORE_THE_KERNEL: Duration = Duration::from_secs(55);

/// The ports of those who are connected to this port, in the network of a process.
fn callers(pid: u32, port: u16) -> BTreeSet<String> {
    let table = std::fs::read_to_string(format!("/proc/{pid}/net/tcp")).unwrap();
    let port_of = |addr: &str| u16::from_str_radix(addr.split_once(':').unwrap().1, 16).unwrap();
    let rows = table.lines().skip(1).map(|row| Vec::from_iter(row.split_whitespace()));
    rows.filter(|row| port_of(row[1]) == port).map(|row| port_of(row[2]).to_string()).collect()
}

#[test]
fn stores_replace_connections_that_are_stuck_while_new_ones_work() {
    if !(require(&[Need::Program("nft")]) && prepare_network()) {
        return;
    }
    let dir = TempDir::new().unwrap();
    let spec = Spec::small(1, 3);
    let net = Net::new(spec.names()).unwrap();
    let mut cluster = Cluster::open_on(&dir.path().join("c"), &spec, &cairn(), Some(net)).unwrap();
    cluster.start_all().unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let client = runtime.block_on(cluster.wait_until_healthy()).unwrap();

    let paths = Vec::from_iter((0..8).map(|number| format!("/{number}").into_bytes()));
    let data = vec![7; 300_000];
    paths.iter().for_each(|path| runtime.block_on(client.create_with(path, &data)).map(drop).unwrap());
    let writes_reach_all_replicas = || {
        runtime.block_on(async {
            let mut are_whole = true;
            for path in &paths {
                client.write_at(path, 0, &data).await.unwrap();
                are_whole &=
                    chunks(&client, path).await.unwrap().iter().all(|chunk| chunk.members.len() == 3);
            }
            are_whole
        })
    };
    until("the healthy cluster lacks replicas", writes_reach_all_replicas);

    let store = cluster.store("cs3").unwrap().unwrap();
    let stores = runtime.block_on(client.admin().stores()).unwrap();
    let port = stores.iter().find(|info| info.store == store).unwrap().addr.port();
    let old = Vec::from_iter(callers(cluster.worker_pid("cs3").unwrap(), port)).join(", ");
    let net = cluster.net.as_ref().unwrap();
    net.drop_incoming("cs3", &format!("tcp dport {port} tcp sport {{ {old} }}")).unwrap();

    within(BEFORE_THE_KERNEL, || ensure(writes_reach_all_replicas(), || "chunks lack replicas".into()));
    let log = |name: &str| std::fs::read_to_string(cluster.dir().join(name).join("log.txt")).unwrap();
    assert!((log("cs1") + &log("cs2")).contains("a connection is stuck"));
}
