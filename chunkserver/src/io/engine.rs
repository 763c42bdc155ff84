//! Creates the io_uring of a store's thread or of a lane, if the kernel allows it.

use crate::config::EngineChoice;
use crate::io::disk::Engine;
use std::sync::mpsc::Sender;

/// Runs `main` on a new runtime of this thread. Before that, `up` learns the engine, or why there is none.
pub fn run<F: Future<Output = ()>>(
    choice: EngineChoice,
    up: Sender<anyhow::Result<Engine>>,
    main: impl FnOnce(Engine) -> F,
) {
    // The send cannot fail, since the thread that has started this one waits for it.
    let report = |outcome: anyhow::Result<Engine>| drop(up.send(outcome));
    match ring(choice) {
        Ok(Some(ring)) => {
            report(Ok(Engine::Uring));
            ring.block_on(main(Engine::Uring));
            super::ring::close(ring);
        }
        Ok(None) => match tokio::runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => {
                report(Ok(Engine::Threads));
                tokio::task::LocalSet::new().block_on(&runtime, main(Engine::Threads));
            }
            Err(error) => report(Err(anyhow::Error::new(error).context("create the runtime of a thread"))),
        },
        Err(error) => report(Err(error)),
    }
}

/// Creates a ring for this thread. `None` if threads are configured, or if io_uring is unavailable.
pub fn ring(choice: EngineChoice) -> anyhow::Result<Option<tokio_uring::Runtime>> {
    if choice == EngineChoice::Threads {
        return Ok(None);
    }
    let error = match with_single_issuer_fallback(new_ring) {
        Ok(ring) => return Ok(Some(ring)),
        Err(error) => error,
    };
    let remedy = match error.kind() {
        std::io::ErrorKind::OutOfMemory => {
            "it takes 128 KiB of locked memory for each store and lane (`ulimit -l`, LimitMEMLOCK)"
        }
        // Earlier kernels have rings, but refuse `IORING_SETUP_COOP_TASKRUN`.
        std::io::ErrorKind::InvalidInput => "stores need Linux 5.19 or later to use it",
        _ => "the kernel, or a container's filter of system calls, forbids it",
    };
    if choice == EngineChoice::Uring {
        anyhow::bail!("io_uring is not available ({error}): {remedy}; or set engine = \"threads\"");
    }
    tracing::warn!(%error, remedy, "io_uring is unavailable; using threads, which is slower");
    Ok(None)
}

fn new_ring(has_single_issuer: bool) -> std::io::Result<tokio_uring::Runtime> {
    let mut ring = tokio_uring::uring_builder();
    ring.setup_cqsize(4096).setup_coop_taskrun();
    if has_single_issuer {
        ring.setup_single_issuer();
    }
    tokio_uring::Runtime::new(tokio_uring::builder().entries(256).uring_builder(&ring))
}

/// Creates a ring like that of a store, and removes it again.
pub fn check_ring() -> std::io::Result<()> {
    // Use a new thread: the caller may be inside a tokio runtime, where another runtime cannot be dropped.
    let made = std::thread::spawn(|| with_single_issuer_fallback(new_ring).map(drop));
    made.join().unwrap_or_else(|_| Err(std::io::Error::other("the thread that tried it has panicked")))
}

/// Before Linux 6.0, the kernel refuses `IORING_SETUP_SINGLE_ISSUER`, which it does not know. A ring without
/// it costs little more.
fn with_single_issuer_fallback<T>(new: impl Fn(bool) -> std::io::Result<T>) -> std::io::Result<T> {
    match new(true) {
        Err(error) if error.kind() == std::io::ErrorKind::InvalidInput => new(false),
        done => done,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Error, ErrorKind};

    #[test]
    fn an_older_kernel_gets_a_ring_without_single_issuer() {
        let linux_5_19 =
            |single| if single { Err(Error::from_raw_os_error(libc::EINVAL)) } else { Ok("a ring") };
        assert_eq!(with_single_issuer_fallback(linux_5_19).unwrap(), "a ring");
        let forbidden = with_single_issuer_fallback(|_| Err::<(), _>(Error::from_raw_os_error(libc::EPERM)));
        assert_eq!(forbidden.unwrap_err().kind(), ErrorKind::PermissionDenied);
    }
}
