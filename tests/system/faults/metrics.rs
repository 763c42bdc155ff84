//! Tests that all processes export the metrics of the table, and say whether they are ready.

use crate::faults::corruption::damage_data;
use crate::faults::masters::{free_addr, leader_of};
use crate::support::mounted_cluster::MountedCluster;
use crate::support::needs::{Need, require};
use crate::support::wait::until;
use common::metrics::{CLIENT_HEDGED_READS, Kind, METRICS};
use common::wire::Caller;
use common::{ChunkHandle, ClusterId, StoreId};
use common_net::Conn;
use ops::cluster::{Spec, signal};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

/// These stay as they are, or need a fault that other tests (`rare_health_problems`, `stores`) or drills
/// (`disk-slow`) inject, or change only for a moment. Those of erasure coding need more servers
/// (`erasure_reports`), and those of compaction a full disk (`full_disks`). `parallel::lanes` has lanes.
/// Waits need an overload (`slow_links`).
const NOT_MOVED: [&str; 25] = [
    "cairn_store_lanes",
    "cairn_store_lane_connections",
    "cairn_store_lane_moves_total",
    "cairn_cluster_coded_chunks",
    "cairn_cluster_coded_bytes",
    "cairn_cluster_coded_stored_bytes",
    "cairn_cluster_coded_saved_bytes",
    "cairn_cluster_coding_jobs_active",
    "cairn_cluster_coding_waiting_bytes",
    "cairn_master_snapshot_timestamp_seconds",
    "cairn_master_damaged_snapshots_total",
    "cairn_build_info",
    "cairn_store_engine_info",
    "process_max_fds",
    "cairn_log_lines_lost_total",
    "cairn_store_disk_errors_total",
    "cairn_store_slow_replicas_total",
    "cairn_store_capacity_bytes",
    "cairn_store_disk_oldest_seconds",
    "cairn_store_staged_bytes",
    "cairn_store_moved_bytes_total",
    "cairn_store_stranded_bytes",
    "cairn_cluster_wait_seconds",
    "cairn_cluster_overloaded",
    "cairn_store_disk_queued_seconds_total",
];
/// Time limit for all others to move, on a busy machine.
const LIMIT: Duration = Duration::from_secs(120);

/// The status and the body of a response.
pub fn get(addr: &str, path: &str) -> Option<(u16, String)> {
    let mut stream = TcpStream::connect(addr).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(10))).ok()?;
    stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: {addr}\r\n\r\n").as_bytes()).ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).ok()?;
    let (head, body) = response.split_once("\r\n\r\n")?;
    Some((head.split(' ').nth(1)?.parse().ok()?, body.to_owned()))
}

fn status(addr: &str, path: &str) -> Option<u16> {
    get(addr, path).map(|(status, _)| status)
}

/// The values of all scrapes so far.
#[derive(Default)]
struct Scrapes {
    /// The last value of each series, by the address of its process.
    values: BTreeMap<(String, String), f64>,
    exported: BTreeSet<&'static str>,
    /// Metrics of which a series has changed.
    moved: BTreeSet<&'static str>,
}

impl Scrapes {
    fn add(&mut self, addr: &str) {
        // The process may just be starting.
        let Some((200, page)) = get(addr, "/metrics") else { return };
        assert!(!page.contains("secret-tenant"), "{addr} shows a path");
        let is_first = !self.values.keys().any(|(known, _)| known == addr);
        for line in page.lines().filter(|line| !line.starts_with('#')) {
            let (series, value) = line.rsplit_once(' ').unwrap();
            let name = series.split('{').next().unwrap();
            let is_it = |kind: Kind, of: &str| match kind {
                Kind::Histogram => matches!(name.strip_prefix(of), Some("_bucket" | "_sum" | "_count")),
                Kind::Gauge | Kind::Counter => name == of,
            };
            let metric = METRICS.iter().find(|metric| is_it(metric.kind, metric.name));
            let metric = metric.unwrap_or_else(|| panic!("{name} is not in the table"));
            let value: f64 = value.parse().unwrap_or_else(|_| panic!("{line}"));
            self.exported.insert(metric.name);
            let has_moved = match self.values.insert((addr.into(), series.into()), value) {
                Some(before) => before != value,
                // A new leader begins with the numbers of the last one.
                None => !is_first && value != 0.0 && !name.starts_with("cairn_cluster_"),
            };
            if has_moved {
                self.moved.insert(metric.name);
            }
        }
    }

    /// The metrics that no process has exported, or that should have changed and have not.
    fn missing(&self) -> Vec<&'static str> {
        let is_well = |name: &&str| {
            if NOT_MOVED.contains(name) { self.exported.contains(name) } else { self.moved.contains(name) }
        };
        // This cluster has no S3 gateway and no Kubernetes driver; see `s3_gateway.rs` and
        // `ops/kubernetes/acceptance`.
        let names = METRICS
            .iter()
            .map(|metric| metric.name)
            .filter(|name| !["cairn_s3_", "cairn_csi_"].iter().any(|other| name.starts_with(other)));
        names.filter(|name| !is_well(name)).collect()
    }
}

/// The addresses at which the servers have their metrics.
fn servers(c: &MountedCluster) -> Vec<String> {
    let http = |name: &String| {
        if name.starts_with('m') {
            c.cluster.master_config(name).unwrap().http
        } else {
            c.cluster.chunkserver_config(name).unwrap().http
        }
    };
    c.cluster.names().unwrap().iter().map(|name| http(name).expect("each server has a port")).collect()
}

fn run(c: &MountedCluster, args: &[&str]) {
    let mut command = std::process::Command::new(crate::support::cairn());
    assert!(command.arg("--cluster").arg(c.cluster.dir()).args(args).status().unwrap().success());
}

/// Adds files to a directory, and lowers its quota so far that it refuses the next entry.
fn exceed_quota(c: &MountedCluster, n: u64) {
    let limit = |entries| {
        let quota = client::Quota { entries, bytes: Some((1 << 30) + n) };
        c.runtime.block_on(c.client.admin().set_quota(b"/secret-tenant", quota)).unwrap();
    };
    std::fs::create_dir_all(c.at("secret-tenant")).unwrap();
    limit(None);
    for name in ["a", "b"] {
        std::fs::write(c.at(&format!("secret-tenant/{name}{n}")), "data").unwrap();
    }
    limit(Some(1 + n % 2));
    assert!(std::fs::create_dir(c.at("secret-tenant/refused")).is_err());
}

/// Uses the cluster in all ways that count.
fn load(c: &MountedCluster, n: usize) {
    let file = c.at(&format!("f{n}"));
    std::fs::write(&file, vec![7; 300_000]).unwrap();
    std::fs::File::open(&file).unwrap().sync_all().unwrap();
    assert_eq!(std::fs::read(&file).unwrap().len(), 300_000);
    c.runtime.block_on(async {
        assert!(c.client.lookup(b"/missing").await.is_err());
        let attr = c.client.lookup(format!("/f{n}").as_bytes()).await.unwrap();
        let config = c.client.layout(attr.file).await.unwrap().chunks()[0].config.clone();
        for store in &config.members {
            // The replica may be leaving this store.
            let _ = c.client.admin().read_replica(&config, *store, 0, 4096).await;
        }
        let missing = common::wire::ChunkConfig { handle: ChunkHandle(1 << 40), ..config.clone() };
        assert!(c.client.admin().read_replica(&missing, config.primary, 0, 4096).await.is_err());
    });
    if n % 2 == 1 {
        std::fs::remove_file(&file).unwrap();
    }
}

#[test]
fn all_processes_export_the_metrics_of_the_table_and_each_moves() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let mut spec = Spec::small(3, 4);
    spec.chunkserver_extra += "scrub_period_s = 2\n";
    let mount = free_addr();
    let mut c = MountedCluster::of(&spec, &["--http", &mount, "--no-local-reads"]);
    let mut all = servers(&c);
    all.push(mount.clone());
    for addr in &all {
        until("a process is not ready", || status(addr, "/readyz") == Some(200));
        assert_eq!(status(addr, "/healthz"), Some(200));
    }
    let mut scrapes = Scrapes::default();
    all.iter().for_each(|addr| scrapes.add(addr));
    run(&c, &["mkdir", "/source"]);
    run(&c, &["mirror", "/source", "/copy"]);
    run(&c, &["admin", "backup", c.cluster.dir().join("backup").to_str().unwrap()]);
    load(&c, 0);
    all.iter().for_each(|addr| scrapes.add(addr));

    // Without a majority of the masters, the other processes live, but cannot do their work.
    let leader = leader_of(&c.runtime, &c.client);
    let gone = [leader, leader % 3 + 1].map(|id| format!("m{id}"));
    gone.iter().for_each(|name| c.cluster.kill(name).unwrap());
    let gone_at = gone.each_ref().map(|name| c.cluster.master_config(name).unwrap().http.unwrap());
    for addr in all.iter().filter(|addr| !gone_at.contains(addr)) {
        until("a process is still ready", || status(addr, "/readyz") == Some(503));
        assert_eq!(status(addr, "/healthz"), Some(200));
        scrapes.add(addr);
    }
    // The last leader is still down, so another one leads.
    c.cluster.start(&gone[1]).unwrap();
    until("the mount is not ready again", || status(&mount, "/readyz") == Some(200));
    all.iter().filter(|addr| **addr != gone_at[0]).for_each(|addr| scrapes.add(addr));
    // The master that is down lacks these entries.
    load(&c, 2);
    all.iter().for_each(|addr| scrapes.add(addr));
    c.cluster.start(&gone[0]).unwrap();

    let config = |path: &str| {
        let file = c.runtime.block_on(c.client.lookup(path.as_bytes())).unwrap().file;
        c.runtime.block_on(c.client.layout(file)).unwrap().chunks()[0].config.clone()
    };
    let server = |store: StoreId| {
        let stores = c.runtime.block_on(c.client.admin().stores()).unwrap();
        stores.iter().find(|found| found.store == store).unwrap().server
    };
    let all_up = || c.runtime.block_on(c.client.admin().stores()).unwrap().iter().all(|store| store.up);
    until("a store does not return", all_up);
    let bytes = vec![5; 3_000_000];
    c.runtime.block_on(c.client.create_with(b"/written", &bytes)).unwrap();
    // A put seals its chunk. Otherwise the mount would wait for the primary to tell the length.
    let local = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&local, &bytes).unwrap();
    run(&c, &["put", local.path().to_str().unwrap(), "/read"]);
    assert!(config("/read").sealed.is_some());
    let worker_of = |store: StoreId| c.cluster.worker_pid(&server(store).to_string()).unwrap();

    // All replicas are stopped, so the mount asks a second one, whichever it has chosen first.
    let replicas: Vec<u32> = config("/read").members.iter().copied().map(worker_of).collect();
    replicas.iter().for_each(|worker| signal(*worker, "STOP").unwrap());
    let path = c.at("read");
    let reader = std::thread::spawn(move || std::fs::read(path).unwrap());
    until("the read is not hedged", || {
        scrapes.add(&mount);
        scrapes.moved.contains(CLIENT_HEDGED_READS.name)
    });
    replicas.iter().for_each(|worker| signal(*worker, "CONT").unwrap());
    assert!(reader.join().unwrap() == bytes);
    until("a replica does not return", all_up);

    // The masters end the lease of a store that is stopped, and the mount writes again.
    let written = std::fs::File::options().write(true).open(c.at("written")).unwrap();
    let worker = worker_of(config("/written").primary);
    signal(worker, "STOP").unwrap();
    written.write_all_at(&[6; 4096], 0).unwrap();
    written.sync_all().unwrap();
    until("the store keeps its lease", || !all_up());
    signal(worker, "CONT").unwrap();
    until("the store does not return", all_up);
    // The next step can restart this store, and its counters with it.
    all.iter().for_each(|addr| scrapes.add(addr));

    // The scrub finds damaged data.
    let damaged = server(config("/read").primary).to_string();
    c.cluster.stop_server(&damaged).unwrap();
    damage_data(&c.cluster.dir().join(&damaged).join("data"));
    c.cluster.start(&damaged).unwrap();

    // A caller without a certificate, while certificates are replaced.
    c.runtime.block_on(c.client.admin().require_certificates(false)).unwrap();
    let file = c.cluster.client_file().unwrap();
    let id = ClusterId(u64::from_str_radix(&file.cluster, 16).unwrap());
    let mut plain = None;
    until("the master demands a certificate", || {
        plain = c.runtime.block_on(Conn::dial(&file.masters[0], Caller::Client, id, LIMIT)).ok();
        plain.is_some()
    });
    c.runtime.block_on(c.client.admin().rotate_authority()).unwrap();

    let drained = server(config("/f0").primary);
    let end = Instant::now() + LIMIT;
    for n in 3.. {
        // Replicas are copied elsewhere, again and again: some metrics only show copies in progress.
        if n % 16 == 3 {
            c.runtime.block_on(c.client.admin().drain(drained, n % 32 == 3)).unwrap();
        }
        load(&c, n);
        exceed_quota(&c, n as u64);
        all.iter().for_each(|addr| scrapes.add(addr));
        if scrapes.missing().is_empty() {
            drop(plain);
            break;
        }
        assert!(Instant::now() < end, "these are missing, or do not move: {:?}", scrapes.missing());
    }
}
