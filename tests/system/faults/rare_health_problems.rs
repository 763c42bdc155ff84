//! Tests of the health problems that appear only after a rare fault, such as a slow disk, or after minutes.

use crate::certificates::clocks::with_clock;
use crate::faults::health::{problems, reported};
use crate::support::cairn;
use crate::support::needs::{Need, require};
use crate::support::test_cluster::TestCluster;
use crate::support::wait::until;
use common::limits::DEAD_MS;
use common::wire::StoreInfo;
use ops::cluster::Spec;
use ops_drills::drill::{FileSystem, LoopDisk};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs::{File, Permissions};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

/// Advances the monotonic clock of a process by the number of seconds in the file `$AHEAD`.
const CLOCK: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <time.h>

static int (*original)(clockid_t, struct timespec *);
static volatile long long *ahead;

__attribute__((constructor)) static void begin(void) {
    original = (int (*)(clockid_t, struct timespec *))dlsym(RTLD_NEXT, "clock_gettime");
    void *mapped = mmap(NULL, sizeof *ahead, PROT_READ, MAP_SHARED, open(getenv("AHEAD"), O_RDONLY), 0);
    if (mapped == MAP_FAILED) abort();
    ahead = mapped;
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    if (!original) begin();
    int result = original(clock, now);
    if (clock == CLOCK_MONOTONIC) now->tv_sec += *ahead;
    return result;
}
"#;

/// The number of seconds by which the clock of the master `m1` is ahead. All leases end when it is advanced,
/// and the stores get new ones.
struct Ahead(File, i64);

impl Ahead {
    /// The program with this clock. These lines of a shell script run first for servers without it.
    fn new(dir: &Path, others: &str) -> (Ahead, PathBuf) {
        let path = dir.join("ahead");
        std::fs::write(&path, [0; 8]).unwrap();
        let ahead = Ahead(File::options().write(true).open(&path).unwrap(), 0);
        let lines = format!(
            "case \"$*\" in */m1/*) ;; {others} *) exec {:?} \"$@\" ;; esac\nexport AHEAD={path:?}",
            cairn()
        );
        (ahead, with_clock(dir, CLOCK, &lines))
    }

    fn advance(&mut self, seconds: i64) {
        self.1 += seconds;
        self.0.write_all_at(&self.1.to_ne_bytes(), 0).unwrap();
    }
}

fn stores(c: &TestCluster) -> Vec<StoreInfo> {
    c.runtime.block_on(c.client.admin().stores()).unwrap()
}

/// The sum of a metric of all stores.
fn sum_of(c: &TestCluster, metric: &str) -> f64 {
    let servers = ["cs1", "cs2", "cs3"].map(|name| c.cluster.chunkserver_config(name).unwrap().http.unwrap());
    let pages = servers.map(|addr| crate::faults::metrics::get(&addr, "/metrics").unwrap().1);
    let lines = pages.iter().flat_map(|page| page.lines()).filter(|line| line.starts_with(metric));
    lines.map(|line| line.rsplit_once(' ').unwrap().1.parse::<f64>().unwrap()).sum()
}

/// Writes as soon as enough stores have leases.
fn append(c: &TestCluster, path: &str) {
    until("nothing can be written", || c.cairn(&["append", path, "one"]).status.success());
}

fn starts(problem: &Value, remedy: &str) {
    assert!(problem["remedy"].as_str().unwrap().starts_with(remedy), "{problem}");
}

#[test]
fn problems_that_last_are_reported_until_their_cause_has_ended() {
    let dir = tempfile::tempdir().unwrap();
    // Declared before the cluster, so that it is dropped after it.
    let disk = require(&[Need::LoopDisks])
        .then(|| LoopDisk::new(&dir.path().join("disk"), 4 << 30, FileSystem::Ext4).unwrap());
    let (mut ahead, program) = Ahead::new(dir.path(), "");
    let mut c = TestCluster::start_prepared(&program, Spec::small(1, 3), |cluster| {
        disk.iter().for_each(|disk| disk.move_data_here(cluster, "cs3").unwrap());
    });
    c.ok(&["admin", "accept-size"]);
    let third = c.cluster.store("cs3").unwrap().unwrap();
    let is = |c: &TestCluster, state: fn(&StoreInfo) -> bool| {
        stores(c).iter().any(|store| store.store == third && state(store))
    };
    let all_up = |c: &TestCluster| stores(c).iter().all(|store| store.up);

    if let Some(disk) = &disk {
        // The disk stalls again and again, for a moment each.
        let mut found = BTreeMap::new();
        for round in 0..20 {
            append(&c, "/file");
            until("a store does not return", || all_up(&c));
            let frozen = disk.freeze().unwrap();
            append(&c, &format!("/{round}"));
            until("the store of the stalled disk stays in service", || is(&c, |store| !store.up));
            assert!(sum_of(&c, "cairn_store_disk_oldest_seconds") > 0.0);
            drop(frozen);
            until("the store does not return", || is(&c, |store| store.up));
            found = reported(&c);
            if found.contains_key("DISK_SLOW") {
                break;
            }
            ahead.advance(20);
        }
        starts(&found["DISK_SLOW"], "Check the disk and the network of the server.");
        until("the disk still counts as slow", || {
            ahead.advance(31);
            until("a store does not return", || all_up(&c));
            reported(&c).is_empty()
        });
        disk.unplug().unwrap();
        until("the server does not end without a disk", || {
            append(&c, "/pulled");
            c.cluster.take_exited().is_some()
        });
    } else {
        c.cluster.kill("cs3").unwrap();
        append(&c, "/killed");
    }
    ahead.advance(DEAD_MS as i64 / 1000 + 1);
    until("no chunk waits for a replica", || c.runtime.block_on(c.client.admin().repairs()).unwrap().1 > 0);
    ahead.advance(15 * 60);
    problems(&c, |found| found.contains_key("REPAIR_STALLED"));
    // The master may have noticed only now that the store is down.
    ahead.advance(61);
    let down = if disk.is_some() { "DISK_FAILED" } else { "STORE_DOWN" };
    let found = problems(&c, |found| {
        let waits =
            "Their repair waits: too few chunkservers are up and have space for a chunk. Start the servers";
        let is_stalled = |found: &Value| found["remedy"].as_str().unwrap().starts_with(waits);
        found.len() == 2 && found.get("REPAIR_STALLED").is_some_and(is_stalled)
    });
    assert!(found.contains_key(down), "{found:?}");
    disk.iter().for_each(|disk| disk.remount().unwrap());
    c.cluster.start("cs3").unwrap();
    problems(&c, BTreeMap::is_empty);

    // A store that was down for three weeks has not been scrubbed meanwhile. The scrub pauses after each
    // chunk, so the problem lasts for some seconds.
    (0..8).for_each(|n| append(&c, &format!("/chunk{n}")));
    c.cluster.stop_server("cs1").unwrap();
    let scrubbed = File::options().write(true).open(c.cluster.dir().join("cs1/data/scrubbed")).unwrap();
    scrubbed.set_modified(SystemTime::now() - Duration::from_secs(22 * 24 * 3600)).unwrap();
    c.cluster.start("cs1").unwrap();
    let found = problems(&c, |found| found.contains_key("SCRUB_LATE"));
    starts(&found["SCRUB_LATE"], "These stores have not checked all their data in time.");
    problems(&c, BTreeMap::is_empty);
}

/// Makes a copy of the program that has another version number, of the same length.
fn copy_as_version(version: &str, program: &Path) {
    let numbers = format!("s/{}/{version}/g", common::VERSION.replace('.', "[.]"));
    let file = File::create(program).unwrap();
    file.set_permissions(Permissions::from_mode(0o755)).unwrap();
    let mut sed = Command::new("sed");
    assert!(sed.env("LC_ALL", "C").arg(numbers).arg(cairn()).stdout(file).status().unwrap().success());
}

#[test]
fn an_upgrade_that_is_not_completed_is_reported_after_a_day() {
    const NEW: &str = concat!("9.9.9+", env!("CAIRN_COMMIT"));
    let dir = tempfile::tempdir().unwrap();
    let new = dir.path().join("new");
    copy_as_version("9.9.9", &new);
    let (mut ahead, program) = Ahead::new(dir.path(), &format!("*/cs3/*) exec {new:?} \"$@\" ;;"));
    let mut c = TestCluster::start_by(&program, Spec::small(1, 3));
    c.ok(&["admin", "accept-size"]);
    until("the masters do not know the version", || {
        let details = c.runtime.block_on(c.client.admin().store_details()).unwrap();
        details.iter().filter(|(_, details)| details.version == NEW).count() == 1
    });
    problems(&c, BTreeMap::is_empty);
    // At the first time, the master may not have noticed yet that the versions differ. It looks every five
    // seconds.
    let is_reported = (0..5).any(|_| {
        ahead.advance(24 * 3600 + 1);
        until("a store does not return", || stores(&c).iter().all(|store| store.up));
        let end = Instant::now() + Duration::from_secs(12);
        std::iter::repeat_with(|| reported(&c).contains_key("VERSIONS_MIXED"))
            .take_while(|_| Instant::now() < end)
            .any(|is_reported| is_reported)
    });
    assert!(is_reported, "the mixed versions are not reported");
    let found = reported(&c);
    let problem = &found["VERSIONS_MIXED"];
    starts(problem, &format!("Most chunkservers have version {}", common::VERSION));
    assert!(problem["items"][0].as_str().unwrap().ends_with(&format!(": {NEW}")), "{problem}");
    c.cluster.stop_server("cs3").unwrap();
    std::fs::remove_file(&new).unwrap();
    std::os::unix::fs::symlink(cairn(), &new).unwrap();
    c.cluster.start("cs3").unwrap();
    problems(&c, BTreeMap::is_empty);
}

/// Flips a bit wherever a process has this number in its memory.
fn damage(pid: u32, number: u64) {
    let memory = File::options().read(true).write(true).open(format!("/proc/{pid}/mem")).unwrap();
    let maps = std::fs::read_to_string(format!("/proc/{pid}/maps")).unwrap();
    let mut part = vec![0; 1 << 20];
    for line in maps.lines().filter(|line| line.contains(" rw-p ")) {
        let (from, rest) = line.split_once('-').unwrap();
        let [mut at, end] =
            [from, rest.split(' ').next().unwrap()].map(|n| u64::from_str_radix(n, 16).unwrap());
        while at < end {
            let len = part.len().min((end - at) as usize);
            // Some ranges belong to devices, or have been freed since.
            let Ok(len @ 1..) = memory.read_at(&mut part[..len], at) else { break };
            let words = part[..len].as_chunks::<8>().0.iter().enumerate();
            for (n, _) in words.filter(|(_, word)| **word == number.to_ne_bytes()) {
                memory.write_all_at(&(number ^ 4).to_ne_bytes(), at + 8 * n as u64).unwrap();
            }
            at += len as u64;
        }
    }
}

/// The name of a master that does not lead.
pub fn follower(c: &TestCluster) -> String {
    let mut leader = None;
    until("no master leads", || {
        leader = c.runtime.block_on(c.client.admin().status()).unwrap().leader;
        leader.is_some()
    });
    format!("m{}", leader.unwrap() % 3 + 1)
}

#[test]
fn a_master_with_damaged_memory_is_reported_until_it_is_removed() {
    let c = TestCluster::start(3, 1);
    c.ok(&["admin", "policy", "/", "--replication", "1"]);
    // The masters keep a digest after each 256 changes.
    let make = (0..300).map(async |n| c.client.mkdir(format!("/{n}").as_bytes(), false, 0o755).await);
    c.runtime.block_on(futures::future::try_join_all(make)).unwrap();
    let leader = || c.runtime.block_on(c.client.admin().status()).unwrap();
    let name = follower(&c);
    let addr = c.cluster.master_config(&name).unwrap().listen;
    until("the digest is not damaged", || {
        let digest = leader().digest;
        damage(c.cluster.pid(&name).unwrap(), digest.1);
        let other = c.runtime.block_on(c.client.admin().status_of(&addr)).unwrap().digest;
        other.0 == digest.0 && other.1 != digest.1
    });
    let found = problems(&c, |found| found.contains_key("MASTERS_DIFFER"));
    let problem = &found["MASTERS_DIFFER"];
    starts(problem, "Take a backup with `cairn admin backup FILE`. Then remove this master");
    assert!(problem["items"][0].as_str().unwrap().starts_with(&format!("{name} at ")), "{problem}");
    c.ok(&["admin", "backup", c.cluster.dir().join("backup").to_str().unwrap()]);
    c.ok(&["admin", "master", "remove", &name[1..]]);
    problems(&c, |found| found.keys().eq(["MASTERS_FEW"]));
}
