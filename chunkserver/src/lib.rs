//! The chunkserver: the I/O layer around `chunkserver_core::Node`. Each store ("shard") has a thread and an
//! io_uring of its own. The control thread talks to the masters with ordinary tokio. Decisions about the
//! protocol are made in the core.

mod buf;
mod callers;
mod callers_file;
pub mod config;
mod control;
mod counters;
pub mod credential;
mod details;
pub mod dir;
mod disk;
mod enrolment;
mod files;
mod heartbeat;
mod known_files;
mod last_scrub;
mod links;
mod load;
mod local;
mod master_state_file;
mod monitor;
mod moved_disk;
mod net;
pub mod parent;
#[cfg(test)]
mod port_test;
mod position;
mod renewal;
#[cfg(test)]
mod renewal_test;
mod ring;
mod sealed;
mod service;
mod shard;
mod share;
mod slow;
mod sock;
#[cfg(test)]
mod sock_test;

pub use service::run;
pub use shard::check_ring;

/// Time since the host was started, in nanoseconds. This clock also runs while the host is suspended.
pub fn now() -> common::Time {
    let mut ts = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    #[expect(unsafe_code, reason = "the only way to the boot-time clock")]
    // SAFETY: `ts` is a valid timespec for the call to fill in.
    let done = unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, &mut ts) };
    assert_eq!(done, 0, "every Linux since 2.6.39 has CLOCK_BOOTTIME");
    common::Time(ts.tv_sec as u64 * 1_000_000_000 + ts.tv_nsec as u64)
}
