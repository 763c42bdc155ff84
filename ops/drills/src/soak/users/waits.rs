//! Describes a program that waits for long, while it still does. The servers log nothing about most waits.

use super::job::Job;
use std::fs;
use std::io::Write;
use std::path::PathBuf;

/// The end of a trace has its latest operations.
const TRACE_LINES: usize = 3;

/// Appends to `waits.log` what a job's process is doing, and the state of the files that it has open. This can wait
/// for the cluster.
pub(super) fn describe(job: &Job, pid: u32) -> anyhow::Result<()> {
    // The process can end at any time, and only some jobs keep a trace.
    let read = |path: PathBuf| fs::read_to_string(path).unwrap_or_default();
    let call = read(format!("/proc/{pid}/syscall").into());
    let trace = read(job.scratch.join(format!("trace-{}.txt", job.seed)));
    let mut text = format!("/{} waits in the system call {}\n", job.directory, call.trim());
    for line in trace.lines().rev().take(TRACE_LINES) {
        text += &format!("before: {line}\n");
    }

    let mut lines = vec![["admin", "slow"].map(PathBuf::from).to_vec()];
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    for open in descriptors.filter_map(|entry| fs::read_link(entry.path()).ok()) {
        let name = job.mounts.iter().find_map(|mount| open.strip_prefix(mount).ok());
        lines.extend(name.map(|name| vec!["admin".into(), "chunks".into(), PathBuf::from("/").join(name)]));
    }
    for line in lines {
        let done = job.launcher.on(None).args(&line).output()?;
        text += &format!("cairn {line:?}\n{}", String::from_utf8_lossy(&[done.stdout, done.stderr].concat()));
    }
    Ok(job.launcher.open_log("waits")?.write_all(text.as_bytes())?)
}
