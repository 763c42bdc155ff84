//! Rates the measurements of `cairn admin doctor`. This module does no I/O.

use crate::support::output::format_bytes;
use common::limits::{CONNS_MAX, DISK_LATE_MS, FULL_PERMILLE};
use common_net::files::conns_max;
use std::io::ErrorKind;
use std::time::Duration;

/// Locked memory that the kernel may count for the io_uring of one store, in bytes.
const IO_URING_BYTES: u64 = 128 * 1024;
/// A disk cannot make a write durable faster than this.
const PLAUSIBLE_FLUSH_MIN: Duration = Duration::from_micros(5);
/// A disk that usually takes longer than this for a small write is a hard disk, or has no power-loss
/// protection.
const SLOW_FLUSH: Duration = Duration::from_millis(5);
/// Space that a master needs at least, in bytes.
const MASTER_FREE_BYTES_MIN: u64 = 1 << 30;
/// Smaller differences between clocks are ignored, in nanoseconds.
const CLOCK_SKEW_NS_MAX: i64 = 1_000_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Nothing needs to be done.
    Ok,
    /// Cairn works, but is slower or less safe than it could be.
    Warning,
    /// A server will not work.
    Error,
}

impl Severity {
    pub fn text(self) -> &'static str {
        match self {
            Severity::Ok => "ok",
            Severity::Warning => "warning",
            Severity::Error => "error",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub level: Severity,
    pub check: &'static str,
    /// The checked directory, address or file; empty for the whole machine.
    pub about: String,
    pub observed: String,
    /// The remedy; empty if nothing needs to be done.
    pub remedy: String,
}

impl Finding {
    /// A finding about the whole machine.
    pub fn new(level: Severity, check: &'static str, found: impl Into<String>, remedy: &str) -> Finding {
        Finding { level, check, about: String::new(), observed: found.into(), remedy: remedy.into() }
    }

    pub fn ok(check: &'static str, found: impl Into<String>) -> Finding {
        Finding::new(Severity::Ok, check, found, "")
    }

    pub fn warning(check: &'static str, found: impl Into<String>, remedy: &str) -> Finding {
        Finding::new(Severity::Warning, check, found, remedy)
    }

    pub fn error(check: &'static str, found: impl Into<String>, remedy: &str) -> Finding {
        Finding::new(Severity::Error, check, found, remedy)
    }

    /// Sets the directory, address or file that the finding refers to.
    pub fn about(self, about: impl ToString) -> Finding {
        Finding { about: about.to_string(), ..self }
    }
}

/// The kind of server that a directory or port belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerRole {
    Master,
    Chunkserver,
}

/// The first two numbers of a kernel's release, such as `6.1.0-30-amd64`.
fn kernel_version(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(str::parse::<u32>);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

pub fn kernel(release: &str) -> Finding {
    let found = format!("Linux {release}");
    match kernel_version(release) {
        None => Finding::warning("kernel", found, "Cairn needs Linux 6.0 or later for full speed"),
        Some(version) if version < (5, 3) => {
            Finding::error("kernel", found, "chunkservers need Linux 5.3 or later: install a newer kernel")
        }
        Some(version) if version < (6, 0) => {
            Finding::warning("kernel", found, "install Linux 6.0 or later: io_uring is faster there")
        }
        Some(_) => Finding::ok("kernel", found),
    }
}

/// Rates io_uring support. `refused` is the error from setting up a ring, if any.
pub fn io_uring(refused: Option<&std::io::Error>) -> Finding {
    let Some(error) = refused else { return Finding::ok("io_uring", "allowed") };
    let remedy = match error.kind() {
        ErrorKind::OutOfMemory => {
            "set LimitMEMLOCK=infinity in the unit of the chunkserver, or raise `ulimit -l`"
        }
        ErrorKind::PermissionDenied => {
            "set `sysctl kernel.io_uring_disabled=0`; in a container, also allow io_uring_setup, io_uring_enter and \
             io_uring_register in its seccomp profile"
        }
        // The kernel has io_uring, but not the setup flags that stores use.
        ErrorKind::InvalidInput => "install Linux 5.19 or later",
        _ => "use a kernel with io_uring (CONFIG_IO_URING)",
    };
    let found = format!("not available ({error}); chunkservers use threads, which are slower");
    Finding::warning("io_uring", found, remedy)
}

/// Rates the file descriptor `limit` for a server with `ports` data ports.
pub fn open_files(limit: u64, ports: u64) -> Finding {
    let conns = conns_max(CONNS_MAX, limit, ports.max(1));
    if conns < CONNS_MAX {
        let found = format!("{limit} open files, enough for {conns} connections to each port");
        let remedy = "set LimitNOFILE=1048576 in the units of the servers, or raise `ulimit -Hn`";
        return Finding::warning("LimitNOFILE", found, remedy);
    }
    Finding::ok("LimitNOFILE", format!("{limit} open files"))
}

/// Rates the `limit` on locked memory, in bytes. `None` means unlimited.
pub fn locked_memory(limit: Option<u64>, stores: u64) -> Finding {
    let needed = stores.max(1) * IO_URING_BYTES;
    match limit {
        None => Finding::ok("LimitMEMLOCK", "unlimited"),
        Some(limit) if limit >= needed => Finding::ok("LimitMEMLOCK", format_bytes(limit)),
        Some(limit) => Finding::warning(
            "LimitMEMLOCK",
            format!("{}, but io_uring may need {}", format_bytes(limit), format_bytes(needed)),
            "set LimitMEMLOCK=infinity in the unit of the chunkserver, or raise `ulimit -l`",
        ),
    }
}

/// Rates a file system by its type (`f_type` of statfs(2)).
pub fn file_system(kind: u64) -> Finding {
    let (level, name, remedy) = match kind {
        0xef53 => (Severity::Ok, "ext4", ""),
        0x5846_5342 => (Severity::Ok, "XFS", ""),
        0x9123_683e => (
            Severity::Warning,
            "btrfs, which is not tested with power failures",
            "use ext4 or XFS, or mount SSDs with `-o ssd`",
        ),
        0x0102_1994 | 0x8584_58f6 => (
            Severity::Error,
            "in memory: a restart of the machine deletes all data",
            "use a directory on a disk",
        ),
        0x794c_7630 => (
            Severity::Error,
            "overlayfs: the data disappears with the container",
            "mount a directory of the host, or a volume, at this path",
        ),
        0x6969 | 0x6573_5546 | 0xff53_4d42 | 0xfe53_4d42 => {
            (Severity::Error, "a network or FUSE file system", "use a local disk with ext4 or XFS")
        }
        _ => (Severity::Warning, "a file system that is not tested", "use ext4 or XFS"),
    };
    Finding::new(level, "file system", name, remedy)
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteTimes {
    sorted: Vec<Duration>,
}

impl WriteTimes {
    pub fn new(mut times: Vec<Duration>) -> WriteTimes {
        times.sort();
        WriteTimes { sorted: times }
    }

    /// The write latency at this percentile.
    fn percentile(&self, percent: usize) -> Duration {
        let rank = (self.sorted.len() * percent).div_ceil(100);
        self.sorted.get(rank.saturating_sub(1)).copied().unwrap_or_default()
    }
}

pub fn write_latency(role: ServerRole, times: &WriteTimes) -> Finding {
    let p50 = times.percentile(50);
    let p99 = times.percentile(99);
    let ms = |time: Duration| time.as_secs_f64() * 1000.0;
    let count = times.sorted.len();
    let found = format!("{count} durable writes of 4 KiB: p50 {:.2} ms, p99 {:.2} ms", ms(p50), ms(p99));
    let (level, remedy) = if count == 0 {
        (Severity::Error, "the disk has completed no write: check it, and its cables")
    } else if p99 > Duration::from_millis(DISK_LATE_MS) {
        (
            Severity::Error,
            "Cairn avoids disks that are this slow: stop other programs that write to it, or replace it",
        )
    } else if p50 < PLAUSIBLE_FLUSH_MIN {
        (
            Severity::Warning,
            "no disk is this fast, so a power failure could delete acknowledged data: look for a layer that ignores \
             flushes",
        )
    } else if role == ServerRole::Master && p50 > SLOW_FLUSH {
        (Severity::Warning, "each change of metadata waits for this disk: use an SSD")
    } else {
        (Severity::Ok, "")
    };
    Finding::new(level, "disk", found, remedy)
}

/// Rates the free space of a file system. Sizes are in bytes.
pub fn free_space(role: ServerRole, free: u64, total: u64) -> Finding {
    let found = format!("{} of {} free", format_bytes(free), format_bytes(total));
    let used_permille = u128::from(total.saturating_sub(free)) * 1000 / u128::from(total.max(1));
    let (level, remedy) = match role {
        ServerRole::Master if free < MASTER_FREE_BYTES_MIN => {
            (Severity::Error, "a master needs at least 1 GiB: make room")
        }
        ServerRole::Chunkserver if used_permille >= u128::from(FULL_PERMILLE) => {
            (Severity::Error, "a store on this disk gets no new data: make room, or use another disk")
        }
        ServerRole::Chunkserver if used_permille >= 800 => {
            (Severity::Warning, "keep 20 % free, so that Cairn can restore replicas after a failure")
        }
        _ => (Severity::Ok, ""),
    };
    Finding::new(level, "space", found, remedy)
}

/// Rates the skew of a master's clock. `before` and `after` are the local times of request and reply, and
/// `theirs` is the master's time in the reply, all in nanoseconds since 1970.
pub fn clock_skew(before: i64, after: i64, theirs: i64) -> Finding {
    let behind = if theirs < before { before - theirs } else { (after - theirs).min(0) };
    if behind.abs() < CLOCK_SKEW_NS_MAX {
        return Finding::ok("clock", "the same as here");
    }
    let seconds = behind.abs() as f64 / 1e9;
    let direction = if behind > 0 { "behind" } else { "ahead of" };
    let found = format!("{seconds:.1} s {direction} this machine's");
    Finding::warning("clock", found, "start an NTP client on both machines; `timedatectl` shows its state")
}

/// Rates the result of connecting to another server.
pub fn remote_port(refused: Option<&std::io::Error>) -> Finding {
    match refused {
        None => Finding::ok("port", "reachable"),
        Some(error) if error.kind() == ErrorKind::ConnectionRefused => Finding::warning(
            "port",
            "the machine answers, but no server listens there",
            "start the server, or correct the address",
        ),
        Some(error) => Finding::error(
            "port",
            format!("not reachable: {error}"),
            "check the address, and open the port in all firewalls on the way",
        ),
    }
}

/// Rates the result of binding the address of a local server.
pub fn listen_port(refused: Option<&std::io::Error>) -> Finding {
    match refused {
        None => Finding::ok("own port", "free"),
        Some(error) if error.kind() == ErrorKind::AddrInUse => {
            Finding::ok("own port", "in use, as it is while the server runs")
        }
        Some(error) if error.kind() == ErrorKind::AddrNotAvailable => Finding::error(
            "own port",
            "this machine does not have that address",
            "use one that `ip address` lists",
        ),
        Some(error) => Finding::error("own port", format!("cannot be used: {error}"), "choose another port"),
    }
}

pub fn large_frames(probe: &client::Probe) -> Finding {
    match probe {
        client::Probe::Arrived => Finding::ok("network", "frames of 256 KiB arrive"),
        client::Probe::Lost(error) => Finding::error(
            "network",
            format!("small messages arrive, but a frame of 256 KiB does not: {error}"),
            "set the same MTU on all machines and switches, and let firewalls pass ICMP",
        ),
        client::Probe::Unreachable(error) => Finding::error(
            "network",
            format!("not reachable: {error}"),
            "start the server, or open its port in all firewalls on the way",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Error;

    /// A level other than `Ok` always comes with a remedy.
    fn level(finding: Finding) -> Severity {
        assert_eq!(finding.level == Severity::Ok, finding.remedy.is_empty(), "{finding:?}");
        finding.level
    }

    fn times(ms: &[u64]) -> WriteTimes {
        WriteTimes::new(ms.iter().map(|ms| Duration::from_millis(*ms)).collect())
    }

    #[test]
    fn old_kernels_are_named() {
        for (release, expected) in [
            ("6.18.0-rc1", Severity::Ok),
            ("6.0", Severity::Ok),
            ("10.1.0", Severity::Ok),
            ("5.19.17-generic", Severity::Warning),
            ("5.2.0", Severity::Error),
            ("4.18.0-553.el8_10.x86_64", Severity::Error),
            ("unknown", Severity::Warning),
        ] {
            assert_eq!(level(kernel(release)), expected, "{release}");
        }
    }

    #[test]
    fn a_refused_ring_has_the_remedy_for_its_reason() {
        assert_eq!(level(io_uring(None)), Severity::Ok);
        let remedy = |errno| {
            let finding = io_uring(Some(&Error::from_raw_os_error(errno)));
            assert_eq!(level(finding.clone()), Severity::Warning);
            finding.remedy
        };
        assert!(remedy(libc::EPERM).contains("io_uring_disabled"));
        assert!(remedy(libc::ENOMEM).contains("LimitMEMLOCK"));
        assert!(remedy(libc::EINVAL).contains("5.19"));
        assert!(remedy(libc::ENOSYS).contains("CONFIG_IO_URING"));
    }

    #[test]
    fn limits_grow_with_the_server() {
        assert_eq!(level(open_files(1024, 1)), Severity::Warning);
        assert_eq!(level(open_files(16_384, 1)), Severity::Ok);
        assert_eq!(level(open_files(16_384, 2)), Severity::Warning);
        assert_eq!(level(locked_memory(None, 100)), Severity::Ok);
        assert_eq!(level(locked_memory(Some(64 << 10), 0)), Severity::Warning);
        assert_eq!(level(locked_memory(Some(8 << 20), 64)), Severity::Ok);
        assert_eq!(level(locked_memory(Some(8 << 20), 65)), Severity::Warning);
    }

    #[test]
    fn data_must_lie_on_a_disk() {
        assert_eq!(level(file_system(0xef53)), Severity::Ok);
        assert_eq!(level(file_system(0x9123_683e)), Severity::Warning);
        assert_eq!(level(file_system(0x0102_1994)), Severity::Error);
        assert_eq!(level(file_system(1)), Severity::Warning);
    }

    #[test]
    fn disks_are_judged_by_their_typical_and_their_slow_writes() {
        let mut fast = vec![1; 199];
        let mut hard_disk = vec![8; 199];
        fast.push(500);
        hard_disk.push(20);
        assert_eq!(
            level(write_latency(ServerRole::Master, &times(&fast))),
            Severity::Ok,
            "one slow write of 200 is no problem"
        );
        assert_eq!(level(write_latency(ServerRole::Master, &times(&hard_disk))), Severity::Warning);
        assert_eq!(level(write_latency(ServerRole::Chunkserver, &times(&hard_disk))), Severity::Ok);
        fast.extend([500, 500]);
        assert_eq!(level(write_latency(ServerRole::Chunkserver, &times(&fast))), Severity::Error);
        assert_eq!(
            level(write_latency(ServerRole::Chunkserver, &times(&[0; 200]))),
            Severity::Warning,
            "flushes are ignored"
        );
        assert_eq!(level(write_latency(ServerRole::Chunkserver, &times(&[]))), Severity::Error);
        let found = write_latency(ServerRole::Chunkserver, &times(&(1..=100).collect::<Vec<_>>())).observed;
        assert_eq!(found, "100 durable writes of 4 KiB: p50 50.00 ms, p99 99.00 ms");
    }

    #[test]
    fn servers_need_space() {
        let gib = 1 << 30;
        assert_eq!(level(free_space(ServerRole::Master, gib - 1, 100 * gib)), Severity::Error);
        assert_eq!(level(free_space(ServerRole::Master, gib, 100 * gib)), Severity::Ok);
        assert_eq!(level(free_space(ServerRole::Chunkserver, 5 * gib, 100 * gib)), Severity::Error);
        assert_eq!(level(free_space(ServerRole::Chunkserver, 20 * gib, 100 * gib)), Severity::Warning);
        assert_eq!(level(free_space(ServerRole::Chunkserver, 21 * gib, 100 * gib)), Severity::Ok);
        assert_eq!(level(free_space(ServerRole::Chunkserver, 0, 0)), Severity::Ok, "the size is unknown");
    }

    #[test]
    fn a_slow_answer_does_not_look_like_a_wrong_clock() {
        let second = 1_000_000_000;
        assert_eq!(level(clock_skew(10 * second, 15 * second, 12 * second)), Severity::Ok);
        assert_eq!(level(clock_skew(10 * second, 10 * second, 10 * second + second / 2)), Severity::Ok);
        let ahead = clock_skew(10 * second, 11 * second, 14 * second);
        let behind = clock_skew(10 * second, 11 * second, 7 * second);
        assert_eq!((level(ahead.clone()), level(behind.clone())), (Severity::Warning, Severity::Warning));
        assert_eq!(ahead.observed, "3.0 s ahead of this machine's");
        assert_eq!(behind.observed, "3.0 s behind this machine's");
    }

    #[test]
    fn a_stopped_server_is_told_from_a_firewall() {
        assert_eq!(level(remote_port(None)), Severity::Ok);
        assert_eq!(level(remote_port(Some(&Error::from(ErrorKind::ConnectionRefused)))), Severity::Warning);
        assert_eq!(level(remote_port(Some(&Error::from(ErrorKind::TimedOut)))), Severity::Error);
        assert_eq!(level(listen_port(None)), Severity::Ok);
        assert_eq!(level(listen_port(Some(&Error::from(ErrorKind::AddrInUse)))), Severity::Ok);
        assert_eq!(level(listen_port(Some(&Error::from(ErrorKind::AddrNotAvailable)))), Severity::Error);
        assert_eq!(level(large_frames(&client::Probe::Arrived)), Severity::Ok);
        assert_eq!(level(large_frames(&client::Probe::Lost("late".into()))), Severity::Error);
    }
}
