//! Metrics about this process, which all programs export. Their names follow the conventions of Prometheus.

use common::metrics::{
    BUILD_INFO, LOG_LINES_LOST, PROCESS_CPU, PROCESS_MAX_FDS, PROCESS_MEMORY, PROCESS_OPEN_FDS,
    PROCESS_START, Page,
};
use rustix::time::{ClockId, clock_gettime};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// Lines of the log that could not be written. The program that writes the log counts them here.
pub static LOST_LOG_LINES: AtomicU64 = AtomicU64::new(0);

/// The kernel counts the start of a process in units of 1/100 s, whatever its own clock is.
const TICKS_PER_S: f64 = 100.0;

/// Adds the process metrics to `page`, omitting any that the kernel does not provide.
pub fn export(page: &mut Page) {
    page.add(&BUILD_INFO, &[common::version()], 1);
    page.add(&LOG_LINES_LOST, &[], LOST_LOG_LINES.load(Ordering::Relaxed));
    let cpu = clock_gettime(ClockId::ProcessCPUTime);
    page.add(&PROCESS_CPU, &[], cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9);
    if let Some(bytes) = resident_bytes() {
        page.add(&PROCESS_MEMORY, &[], bytes);
    }
    if let Ok(open) = std::fs::read_dir("/proc/self/fd") {
        // Do not count the descriptor that reads this directory.
        page.add(&PROCESS_OPEN_FDS, &[], open.count().saturating_sub(1));
    }
    page.add(&PROCESS_MAX_FDS, &[], crate::host::files::open_max());
    static START: OnceLock<Option<f64>> = OnceLock::new();
    if let Some(start_time) = START.get_or_init(start_time) {
        page.add(&PROCESS_START, &[], start_time);
    }
}

fn resident_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kib: u64 = line.trim().strip_suffix(" kB")?.parse().ok()?;
    Some(kib * 1024)
}

/// When the process was started, in seconds since 1970.
fn start_time() -> Option<f64> {
    let own = std::fs::read_to_string("/proc/self/stat").ok()?;
    // The second field is the name of the program, in parentheses. It can contain anything.
    let ticks: f64 = own.rsplit_once(')')?.1.split_whitespace().nth(19)?.parse().ok()?;
    let system = std::fs::read_to_string("/proc/stat").ok()?;
    let boot: f64 = system.lines().find_map(|line| line.strip_prefix("btime "))?.parse().ok()?;
    Some(boot + ticks / TICKS_PER_S)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::{SystemTime, UNIX_EPOCH};

    #[test]
    fn the_kernel_shows_all_of_them() {
        let mut page = Page::default();
        export(&mut page);
        let text = page.text();
        let value = |name: &str| -> f64 {
            let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
            line.unwrap_or_else(|| panic!("{name} is not in\n{text}")).parse().unwrap()
        };
        assert!(value("process_resident_memory_bytes") > 100_000.0);
        assert!(value("process_open_fds") >= 3.0 && value("process_max_fds") > value("process_open_fds"));
        assert!(value("process_cpu_seconds_total") > 0.0);
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs_f64();
        let age = now - value("process_start_time_seconds");
        assert!((-2.0..3600.0).contains(&age), "{age}");
    }
}
