//! Shifts the wall clocks of single servers while they run. Linux has no namespace for that clock, so the
//! servers load a small library that replaces `clock_gettime`.

use anyhow::{Context, ensure};
use client::Client;
use ops::cannot_run::CannotRun;
use ops::cluster::Cluster;
use ops::net::run_tool;
use std::path::Path;
use std::time::SystemTime;
use tempfile::NamedTempFile;

const SHIFT_S: u64 = 2 * 24 * 3600;
/// How far the time of a new directory may be from this machine's.
const ERROR_S_MAX: u64 = 60;
const LIBRARY: &str = "shifted-clock.so";
/// A process has the wrong time while a file with its id exists in the directory `SHIFTED_CLOCKS`.
const SOURCE: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *now) {
    static int (*original)(clockid_t, struct timespec *);
    if (!original) original = (int (*)(clockid_t, struct timespec *))dlsym(RTLD_NEXT, "clock_gettime");
    int result = original(clock, now);
    if (result == 0 && clock == CLOCK_REALTIME) {
        int saved = errno;
        char path[4096];
        snprintf(path, sizeof path, "%s/%d", getenv("SHIFTED_CLOCKS"), (int)getpid());
        if (access(path, F_OK) == 0) now->tv_sec += SHIFT_S;
        errno = saved;
    }
    return result;
}
"#;

/// Compiles the library in `home`, and lets the cluster's servers load it when they start.
pub(super) fn install(cluster: &mut Cluster, home: &Path) -> anyhow::Result<()> {
    let library = home.join(LIBRARY);
    let source = library.with_extension("c");
    std::fs::write(&source, format!("#define SHIFT_S {SHIFT_S}{SOURCE}"))
        .with_context(|| format!("write {}", source.display()))?;
    run_tool(
        "cc",
        &["-shared", "-fPIC", "-o", &library.to_string_lossy(), &source.to_string_lossy(), "-ldl"],
    )?;
    cluster.set_variable("LD_PRELOAD", &library);
    cluster.set_variable("SHIFTED_CLOCKS", home);
    Ok(())
}

/// Sets the clock of a server ahead, until the returned file is dropped.
pub(super) fn shift(home: &Path, pid: u32) -> anyhow::Result<NamedTempFile> {
    let path = format!("/proc/{pid}/maps");
    let maps = std::fs::read_to_string(&path).with_context(|| format!("read {path}"))?;
    let remedy = "use a dynamically linked build, and a --dir without spaces that allows programs";
    ensure!(maps.contains(LIBRARY), CannotRun(format!("the servers have not loaded {LIBRARY}; {remedy}")));

    let file = tempfile::Builder::new().prefix(&pid.to_string()).rand_bytes(0).tempfile_in(home);
    file.with_context(|| format!("shift the clock of process {pid}"))
}

/// Checks that a new directory gets the time of most masters, and not that of the leader.
pub(super) async fn check_new_directory(client: &Client) -> anyhow::Result<()> {
    client.mkdir(b"/dated", false, 0o755).await?;
    let made_s = client.lookup(b"/dated").await?.mtime_ns.unsigned_abs() / 1_000_000_000;
    let error_s = made_s.abs_diff(SystemTime::UNIX_EPOCH.elapsed()?.as_secs());
    ensure!(error_s <= ERROR_S_MAX, "the time of a new directory is wrong by {error_s} s");
    Ok(())
}
