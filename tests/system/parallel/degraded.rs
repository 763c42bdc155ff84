//! Streams that decode at the client while stores of a coded chunk are down.

use crate::support::cairn;
use crate::support::coded::{MIB, code};
use crate::support::files::seeded;
use crate::support::test_cluster::TestCluster;
use crate::support::wait::until;
use client::{Client, Config};
use common::wire::ChunkConfig;
use futures::{StreamExt, TryStreamExt};
use ops::cluster::{Security, Spec};
use ops::erasure;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeSet;
use std::process::Command;

const FILE: &str = "/archive/f";

/// A client that is limited to `/archive`.
fn limited_client(c: &TestCluster) -> Client {
    let home = tempfile::tempdir().unwrap();
    let mut command = Command::new(cairn());
    command.current_dir(&home).arg("--cluster").arg(c.cluster.dir());
    let out = command.args(["admin", "client", "add", "own", "--path", "/archive"]).output().unwrap();
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    let file = client::read_client_file(&home.path().join("own.toml")).unwrap();
    c.runtime.block_on(Client::connect(Config::of_file(&file).unwrap())).unwrap()
}

#[test]
fn a_degraded_stream_decodes_at_the_client_until_its_chunk_changes() {
    let seed: u64 = std::env::var("SEED").map_or_else(|_| rand::random(), |seed| seed.parse().unwrap());
    println!("SEED={seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut c = TestCluster::start_by(&cairn(), erasure::spec(1));

    // The first chunk is truncated, and so has longer strips than its length suggests. A short one follows.
    let mut data = seeded(rng.random_range(5 * MIB..6 * MIB), seed);
    let coded = data.len() - rng.random_range(20_000..MIB / 10);
    let chunks = c.runtime.block_on(async {
        c.client.write(FILE, &data).await.unwrap();
        let chunks = code(&c.client, FILE).await;
        c.client.truncate(FILE.as_bytes(), coded as u64).await.unwrap();
        c.client.appender(FILE.as_bytes()).await.unwrap().append(b"more").await.unwrap();
        c.client.admin().take_snapshot(b"/archive", b"s").await.unwrap();
        chunks
    });
    assert_eq!(chunks.len(), 1);
    data.truncate(coded);
    data.extend_from_slice(b"more");

    let limited = limited_client(&c);
    let servers = erasure::servers(&c.cluster, &chunks[0]).unwrap();
    let down: BTreeSet<usize> = [rng.random_range(0..4), rng.random_range(0..6)].into();
    for position in &down {
        c.cluster.kill(&servers[*position]).unwrap();
    }
    // The first reads show a client which stores are missing.
    for (client, path) in [(&c.client, FILE), (&c.client, "/archive/.snapshot/s/f"), (&limited, FILE)] {
        until(&format!("the client does not decode {path}"), || {
            let before = client.bytes_decoded_here();
            assert!(c.runtime.block_on(client.read(path)).unwrap() == data, "{path} without {down:?}");
            client.bytes_decoded_here() - before == coded as u64
        });
    }

    let mut paused = None;
    until("no stream begins to decode", || {
        let before = limited.bytes_decoded_here();
        paused = Some(c.runtime.block_on(async {
            let mut rest = limited.open(FILE.as_bytes()).await.unwrap().stream(0, u64::MAX).boxed();
            (rest.try_next().await.unwrap().unwrap(), rest)
        }));
        limited.bytes_decoded_here() > before
    });
    let (first, rest) = paused.unwrap();
    for position in &down {
        c.cluster.start(&servers[*position]).unwrap();
    }
    c.runtime.block_on(async {
        c.cluster.wait_until_healthy().await.unwrap();
        c.client.admin().delete_snapshot(b"/archive", b"s").await.unwrap();
        // The stream has not requested all of the chunk yet, so it gets its end from the stores.
        data[coded - 3..coded].copy_from_slice(b"new");
        c.client.write_at(FILE.as_bytes(), coded as u64 - 3, b"new").await.unwrap();
        let is_done = |config: &ChunkConfig| config.code().is_some() || config.handle != chunks[0].handle;
        erasure::wait_for_chunks(&c.client, FILE.as_bytes(), is_done).await.unwrap();
        let rest = rest.try_collect::<Vec<_>>().await.unwrap().concat();
        assert!([&first[..], &rest[..]].concat() == data, "without {down:?}");
    });
}

/// Without certificates, only the greeting tells the stores apart. So it is with two disks of one server, too.
#[test]
fn a_client_with_old_addresses_does_not_take_one_strip_for_another() {
    let mut c = TestCluster::start_by(&cairn(), Spec { security: Security::Open, ..erasure::spec(1) });
    let data = seeded(5 * MIB, 1);
    let chunk = c.runtime.block_on(async {
        c.client.write(FILE, &data).await.unwrap();
        code(&c.client, FILE).await.remove(0)
    });
    let servers = erasure::servers(&c.cluster, &chunk).unwrap();
    let stores_in_order = |c: &TestCluster| {
        let stores = c.runtime.block_on(c.client.admin().stores()).unwrap();
        [0, 1, 2].map(|at| stores.iter().find(|info| info.store == chunk.members[at]).unwrap().clone())
    };
    c.cluster.kill(&servers[0]).unwrap();
    until("the killed store is up", || !stores_in_order(&c)[0].up);

    // This client learns the addresses, but has no connection whose end would make it ask again.
    let config = Config { reads_here: false, ..c.cluster.client_config().unwrap() };
    let client = c.runtime.block_on(Client::connect(config)).unwrap();
    let file = c.runtime.block_on(client.open(FILE.as_bytes())).unwrap();

    let before = stores_in_order(&c);
    [1, 2].into_iter().for_each(|at| c.cluster.stop_server(&servers[at]).unwrap());
    for (at, other) in [(1, 2), (2, 1)] {
        c.cluster.configure(&servers[at], "port", &before[other].addr.port().to_string()).unwrap();
        c.cluster.start(&servers[at]).unwrap();
    }
    until("the ports are not swapped", || {
        let now = stores_in_order(&c);
        [(1, 2), (2, 1)].into_iter().all(|(at, other)| now[at].up && now[at].addr == before[other].addr)
    });

    until("the client does not decode", || {
        let read = c.runtime.block_on(file.stream(0, u64::MAX).try_collect::<Vec<_>>()).unwrap();
        assert!(read.concat() == data, "the client returns wrong data");
        client.bytes_decoded_here() > 0
    });
}
