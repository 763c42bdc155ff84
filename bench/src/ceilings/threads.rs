//! Reads the CPU time of each thread of a process from `/proc`.

use anyhow::Context;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

struct Thread {
    name: String,
    cpu_ns: u64,
}

/// The threads of a process at one moment.
pub(super) struct Sample {
    pid: u32,
    by_id: BTreeMap<OsString, Thread>,
}

impl Sample {
    pub fn take(pid: u32) -> anyhow::Result<Sample> {
        let mut by_id = BTreeMap::new();
        let tasks = format!("/proc/{pid}/task");
        for entry in std::fs::read_dir(&tasks).with_context(|| format!("list {tasks}"))? {
            let entry = entry?;
            // A thread can end at any time.
            by_id.extend(read_thread(&entry.path()).map(|thread| (entry.file_name(), thread)));
        }
        anyhow::ensure!(!by_id.is_empty(), "{tasks} has no `schedstat`: the kernel needs CONFIG_SCHED_INFO");
        Ok(Sample { pid, by_id })
    }

    /// The microseconds that each thread has used since this sample. Threads that have ended are missing, but
    /// those of io_uring and tokio end only after five idle seconds or more, which is longer than a load.
    pub fn used_us(&self) -> anyhow::Result<Vec<(String, f64)>> {
        Ok(Sample::take(self.pid)?.since(self))
    }

    /// Threads with the same name are numbered, beginning with the busiest.
    fn since(self, earlier: &Sample) -> Vec<(String, f64)> {
        let mut threads = vec![];
        for (id, mut thread) in self.by_id {
            thread.cpu_ns =
                thread.cpu_ns.saturating_sub(earlier.by_id.get(&id).map_or(0, |then| then.cpu_ns));
            threads.push(thread);
        }
        threads.retain(|thread| thread.cpu_ns > 0);
        common::cold::sort_by(&mut threads, |a: &Thread, b: &Thread| b.cpu_ns.cmp(&a.cpu_ns));
        let mut used = vec![];
        for (at, thread) in threads.iter().enumerate() {
            let name = match threads[..at].iter().filter(|other| other.name == thread.name).count() {
                0 => thread.name.clone(),
                busier => format!("{} #{}", thread.name, busier + 1),
            };
            used.push((name, thread.cpu_ns as f64 / 1e3));
        }
        used
    }
}

fn read_thread(dir: &Path) -> Option<Thread> {
    let name = std::fs::read_to_string(dir.join("comm")).ok()?;
    let times = std::fs::read_to_string(dir.join("schedstat")).ok()?;
    // The names of io_uring's workers end with a thread id, which differs between the stores.
    let name = if name.starts_with("iou-wrk") { "iou-wrk" } else { name.trim() };
    Some(Thread { name: name.into(), cpu_ns: times.split(' ').next()?.parse().ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(threads: &[(&str, u64)]) -> Sample {
        let mut by_id = BTreeMap::new();
        for (id, &(name, cpu_ns)) in threads.iter().enumerate() {
            by_id.insert(OsString::from(id.to_string()), Thread { name: name.into(), cpu_ns });
        }
        Sample { pid: 0, by_id }
    }

    #[test]
    fn new_threads_count_in_full_and_idle_ones_not_at_all() {
        let earlier = sample(&[("idle", 5000), ("pool", 9000)]);
        let used = sample(&[("idle", 5000), ("pool", 10_000), ("pool", 3000)]).since(&earlier);
        assert_eq!(used, [("pool".to_string(), 3.0), ("pool #2".to_string(), 1.0)]);
    }
}
