//! Hosts whose clocks are wrong by centuries. Certificates, tokens and the end of a client's time do not
//! depend on these clocks.

use crate::faults::masters::leader_of;
use crate::support::cairn;
use crate::support::test_cluster::TestCluster;
use crate::support::wait::until;
use ops::cluster::Spec;
use std::path::Path;
use std::process::Command;

/// Replaces the clock of a process by one that begins in the year `$YEAR`.
const CLOCK: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <time.h>

int clock_gettime(clockid_t clock, struct timespec *now) {
    static int (*original)(clockid_t, struct timespec *);
    if (!original) original = (int (*)(clockid_t, struct timespec *))dlsym(RTLD_NEXT, "clock_gettime");
    if (clock != CLOCK_REALTIME) return original(clock, now);
    int result = original(CLOCK_MONOTONIC, now);
    now->tv_sec += (atoll(getenv("YEAR")) - 1970) * 31556952;
    return result;
}
"#;

/// The program with another clock, whose source is in C. First it runs these lines of a shell script, which
/// set the variables of the clock. The arguments of the program name the server's directory.
pub fn with_clock(dir: &Path, clock: &str, lines: &str) -> std::path::PathBuf {
    let [source, library, script] = ["clock.c", "clock.so", "cairn"].map(|name| dir.join(name));
    std::fs::write(&source, clock).unwrap();
    let compiled =
        Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]).arg("-ldl").status();
    assert!(compiled.unwrap().success());
    let text = format!("#!/bin/sh\n{lines}\nexport LD_PRELOAD={library:?}\nexec {:?} \"$@\"\n", cairn());
    // A file cannot be run while it is open for writing, and children of other tests get copies of what this
    // process has open. So another process writes it.
    let draft = script.with_extension("sh");
    std::fs::write(&draft, text).unwrap();
    assert!(Command::new("install").args([&draft, &script]).status().unwrap().success());
    script
}

#[test]
fn wrong_clocks_lock_out_no_member() {
    let dir = tempfile::tempdir().unwrap();
    let years = "case \"$*\" in */m1/*|*/cs2/*) YEAR=1970 ;; */m2/*|*/cs1/*) YEAR=9998 ;; *) : \"${YEAR:=2026}\" ;; esac\nexport YEAR";
    let mut c = TestCluster::start_by(&with_clock(dir.path(), CLOCK, years), Spec::small(3, 2));
    let home = c.cluster.dir().to_owned();
    let log = std::fs::read_to_string(home.join("m1/log.txt")).unwrap();
    assert!(log.contains("1970-01-"), "the clock is not replaced: {log}");
    let guest = home.join("guest.toml");
    let add = Command::new(cairn())
        .current_dir(&home)
        .arg("--cluster")
        .arg(&home)
        .args(["admin", "client", "add", "guest", "--days", "1"])
        .output()
        .unwrap();
    assert!(add.status.success(), "{}", String::from_utf8_lossy(&add.stderr));
    c.ok(&["put", guest.to_str().unwrap(), "/file"]);
    let expected = std::fs::read(&guest).unwrap();

    // Each new leader has another clock.
    for _ in 0..2 {
        for year in ["1970", "9998"] {
            let mut command = Command::new(dir.path().join("cairn"));
            command.env("YEAR", year).arg("--cluster").arg(&guest).args(["cat", "/file"]);
            let out = command.output().unwrap();
            assert!(out.stdout == expected, "{year}: {}", String::from_utf8_lossy(&out.stderr));
        }
        let leader = leader_of(&c.runtime, &c.client);
        c.cluster.kill(&format!("m{leader}")).unwrap();
        until("no other master leads", || {
            let status = c.runtime.block_on(c.client.admin().status());
            status.is_ok_and(|status| status.leader.is_some_and(|now| now != leader))
        });
        c.cluster.start(&format!("m{leader}")).unwrap();
        c.client = c.runtime.block_on(c.cluster.wait_until_healthy()).unwrap();
    }
    let out = Command::new(cairn()).arg("--cluster").arg(&guest).args(["cat", "/file"]).output().unwrap();
    assert!(out.stdout == expected, "{}", String::from_utf8_lossy(&out.stderr));
    until("an administrator is warned", || {
        String::from_utf8_lossy(&c.cairn(&["admin", "health"]).stdout).contains("warning CLOCKS_DIFFER for ")
    });
}
