//! The chunkserver: the I/O layer around `chunkserver_core::Node`. Each store ("shard") has a thread and an
//! io_uring of its own. The control thread talks to the masters with ordinary tokio. Decisions about the
//! protocol are made in the core.

pub mod config;
mod control;
pub mod directory;
mod io;
pub mod parent;
mod service;
mod shard;

pub use chunkserver_core::{strips_of, wrong_strips};
pub use directory as dir;
pub use directory::credential;
pub use io::engine::check_ring;
pub use service::run;

/// Time since the host was started, in nanoseconds. This clock also runs while the host is suspended.
pub fn now() -> common::Time {
    let mut ts = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    #[expect(unsafe_code, reason = "the only way to the boot-time clock")]
    // SAFETY: `ts` is a valid timespec for the call to fill in.
    let done = unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, &mut ts) };
    assert_eq!(done, 0, "every Linux since 2.6.39 has CLOCK_BOOTTIME");
    common::Time(ts.tv_sec as u64 * 1_000_000_000 + ts.tv_nsec as u64)
}
