//! Ends a command early: after a signal, or when the process that started it has ended.

use crate::process::ProcessStatus;
use rustix::process::{Signal, getpid, getppid, kill_process};
use std::future::poll_fn;
use std::io;
use std::task::Poll;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Waits until this process is asked to end, by Ctrl-C, by `kill`, or because its terminal closes. Signals
/// that were ignored from the start, as with nohup(1), stay ignored. Signals after this call are noticed even
/// if the future is polled later.
pub fn shutdown_signal() -> io::Result<impl Future<Output = SignalKind>> {
    signal_unless_ignored(&[SignalKind::hangup(), SignalKind::interrupt(), SignalKind::terminate()])
}

/// Like `shutdown_signal`, for a cluster or a mount. Handles SIGINT even if it was ignored at the start, as
/// shells do for background jobs.
pub fn service_signal() -> io::Result<impl Future<Output = SignalKind>> {
    signal_unless_ignored(&[SignalKind::hangup()])
}

/// Waits for SIGHUP, SIGINT or SIGTERM. Signals in `ignorable` stay ignored if the process started that way.
fn signal_unless_ignored(ignorable: &[SignalKind]) -> io::Result<impl Future<Output = SignalKind> + use<>> {
    let ignored = ProcessStatus::read("self")?.ignored_signals();
    let mut signals = vec![];
    for kind in [SignalKind::hangup(), SignalKind::interrupt(), SignalKind::terminate()] {
        if ignored & (1 << (kind.as_raw_value() - 1)) == 0 || !ignorable.contains(&kind) {
            signals.push((kind, signal(kind)?));
        }
    }
    Ok(poll_fn(move |cx| {
        let came = signals.iter_mut().find_map(|(kind, all)| all.poll_recv(cx).is_ready().then_some(*kind));
        came.map_or(Poll::Pending, Poll::Ready)
    }))
}

/// Sends SIGTERM to this process when the process that started it ends.
pub fn end_with_parent() -> io::Result<()> {
    let parent = getppid();
    std::thread::Builder::new().name("parent".into()).spawn(move || {
        // When the parent has ended, another process becomes the parent. The kernel's own signal
        // (PR_SET_PDEATHSIG) would come too early, when the parent's thread that started this process ends.
        while getppid() == parent {
            std::thread::sleep(POLL_INTERVAL);
        }
        if let Err(error) = kill_process(getpid(), Signal::TERM) {
            tracing::warn!(%error, "the parent process has ended; continuing");
        }
    })?;
    Ok(())
}
