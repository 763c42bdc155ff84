//! A leading master whose clock is wrong by two months.

use crate::certificates::clocks::with_clock;
use crate::faults::health::problems;
use crate::faults::masters::leader_of;
use crate::support::cairn;
use crate::support::test_cluster::TestCluster;
use crate::support::wait::until;
use client::objects::{Content, Put};
use common::Code;
use common::wire::objects::lifecycle::{Expiration, LifecycleRule, SECONDS_PER_DAY};
use ops::cluster::Spec;
use std::time::UNIX_EPOCH;

const DAY_NS: i64 = SECONDS_PER_DAY * 1_000_000_000;

/// Sets the time of day of a process `$DAYS` ahead.
const CLOCK: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <time.h>

int clock_gettime(clockid_t clock, struct timespec *now) {
    static int (*original)(clockid_t, struct timespec *);
    if (!original) original = (int (*)(clockid_t, struct timespec *))dlsym(RTLD_NEXT, "clock_gettime");
    int result = original(clock, now);
    if (clock == CLOCK_REALTIME) now->tv_sec += atoll(getenv("DAYS")) * 86400;
    return result;
}
"#;

fn now_ns() -> i64 {
    UNIX_EPOCH.elapsed().unwrap().as_nanos() as i64
}

/// Puts an object into `/b`, and checks the time that it gets.
fn put(c: &TestCluster, key: &str) {
    let bucket = c.client.bucket(b"/b");
    let info = c.runtime.block_on(bucket.put(key.as_bytes(), Content::Empty, Put::default())).unwrap();
    assert_eq!((info.mtime_ns - now_ns()) / DAY_NS, 0, "the time of {key} is wrong by days");
}

/// Waits until the leader has applied a rule of 30 days to `/b`, and has followed the schedules.
fn wait_for_tasks(c: &TestCluster, new_directory: &str) {
    put(c, "old");
    c.runtime.block_on(c.client.set_attr(b"/b/old", None, Some(now_ns() - 40 * DAY_NS))).unwrap();
    let expiration = Some(Expiration::AfterDays(30));
    let rule = LifecycleRule { is_enabled: true, expiration, ..Default::default() };
    c.runtime.block_on(c.client.bucket(b"/b").set_lifecycle(vec![rule])).unwrap();
    schedule(c, new_directory);
    until("the old object stays", || {
        c.runtime.block_on(c.client.lookup(b"/b/old")).is_err_and(|e| e.code() == Some(Code::NotFound))
    });
}

/// Makes a directory with a schedule, and returns the path of its first snapshot. The schedule keeps two,
/// since a week may begin during the test.
fn schedule(c: &TestCluster, directory: &str) -> String {
    c.ok(&["mkdir", directory]);
    c.ok(&["snapshot", "schedule", directory, "--weekly", "2"]);
    let snapshots = format!("{directory}/.snapshot");
    let list = || c.runtime.block_on(c.client.list(snapshots.as_bytes())).unwrap_or_default();
    until("no snapshot is taken", || !list().is_empty());
    format!("{snapshots}/{}", list()[0].name.escape_ascii())
}

#[test]
fn a_leader_with_a_wrong_clock_stamps_and_deletes_by_the_time_of_the_others() {
    let dir = tempfile::tempdir().unwrap();
    let days_file = dir.path().join("days");
    std::fs::write(&days_file, "0").unwrap();
    let lines = format!(
        "case \"$*\" in */m3/*) ;; *) exec {:?} \"$@\" ;; esac\nexport DAYS=\"$(cat {days_file:?})\"",
        cairn()
    );
    let mut c = TestCluster::start_by(&with_clock(dir.path(), CLOCK, &lines), Spec::small(3, 1));
    c.ok(&["admin", "policy", "/", "--replication", "1"]);
    let mut kept = vec![schedule(&c, "/b"), "/b/first".into()];
    put(&c, "first");
    for days in ["60", "-60"] {
        c.cluster.stop_server("m3").unwrap();
        std::fs::write(&days_file, days).unwrap();
        c.cluster.start("m3").unwrap();
        for leader in [3, 1] {
            let id = leader.to_string();
            until("the master does not take over", || {
                c.cairn(&["admin", "master", "transfer", &id]);
                leader_of(&c.runtime, &c.client) == leader
            });
            let key = format!("by-m{leader}-at{days}");
            put(&c, &key);
            kept.push(format!("/b/{key}"));
            wait_for_tasks(&c, &format!("/{key}"));
            for path in &kept {
                c.ok(&["stat", path]);
            }
            problems(&c, |found| found.contains_key("CLOCKS_DIFFER"));
        }
    }
}
