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

#[cfg(test)]
mod tests {
    use std::process::Command;

    /// Whether the test of this name has a process of its own, which may open only 64 files. If not, this
    /// runs it in such a process, where it must pass.
    pub fn is_alone_with_few_files(name: &str) -> bool {
        const MARK: &str = "CAIRN_TEST_FEW_FILES";
        if std::env::var_os(MARK).is_some() {
            return true;
        }

        let mut command = Command::new("sh");
        command.args(["-c", "ulimit -n 64; exec \"$0\" --exact \"$1\""]);
        command.arg(std::env::current_exe().unwrap()).arg(name).env(MARK, "1");
        let output = command.output().unwrap();
        let said = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && said.contains("1 passed"), "{said}");
        false
    }
}
