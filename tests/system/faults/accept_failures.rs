//! Tests that other chunkservers replace one that cannot accept connections, although it renews its lease.

use client::Client;
use ops::cluster::{Cluster, Spec};
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use std::path::Path;
use std::time::{Duration, Instant};

/// Two leases, and the time that a busy machine needs for the rest.
const WITHIN: Duration = Duration::from_secs(40);

#[tokio::test]
async fn clients_do_not_wait_for_a_server_that_cannot_accept_connections() {
    let dir = tempfile::TempDir::new().unwrap();
    let binary = Path::new(env!("CARGO_BIN_EXE_cairn"));
    let mut cluster = Cluster::open(&dir.path().join("c"), &Spec::small(1, 4), binary).unwrap();
    cluster.start_all().unwrap();
    drop(cluster.wait_until_healthy().await.unwrap());
    let worker = Pid::from_raw(cluster.worker_pid("cs1").unwrap() as i32).unwrap();
    // The server has more files open than this limit, so it can open no others.
    let few = Rlimit { current: Some(1), maximum: Some(1024) };
    prlimit(Some(worker), Resource::Nofile, few).unwrap();
    let began = Instant::now();
    let client = Client::connect(cluster.client_config().unwrap()).await.unwrap();
    for n in 0..40 {
        let path = format!("/{n}").into_bytes();
        client.create_with(&path, &[n; 100_000]).await.unwrap();
        let file = client.open(&path).await.unwrap();
        assert!(file.read_at(0, 100_000).await.unwrap() == [n; 100_000]);
    }
    assert!(began.elapsed() < WITHIN, "{:?}", began.elapsed());
    let all = Rlimit { current: Some(1024), maximum: Some(1024) };
    prlimit(Some(worker), Resource::Nofile, all).unwrap();
    // The server is in use again.
    cluster.wait_until_healthy().await.unwrap();
    cluster.stop_all().unwrap();
}
