//! Repeats a step of a test if, and only if, the machine has stalled during it.

use common::limits::SELF_FENCE_MS;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The pause between two probes of the watchdog.
const PAUSE: Duration = Duration::from_millis(20);
/// A probe that is this late shows a stall. It is a little less than the shortest timeouts of the servers:
/// those for a disk, and for a leading master.
const STALL: Duration = Duration::from_millis(SELF_FENCE_MS - 50);
const ATTEMPTS: usize = 3;

/// Runs a step in which the product rightly takes another way after a stall, for example since a lease has
/// ended. The step gets the number of the attempt, and returns what has happened instead. Without a stall,
/// that fails the test.
#[track_caller]
pub fn repeat_after_stall(mut step: impl FnMut(usize) -> Result<(), String>) {
    for attempt in 0..ATTEMPTS {
        let (Err(failure), longest) = watch(|| step(attempt)) else { return };
        assert!(longest >= STALL, "{failure}\n(the machine has not stalled: no probe took over {longest:?})");
        println!("after a stall of {longest:?}: {failure}");
    }
    panic!("the machine has stalled in each of {ATTEMPTS} attempts; run this test on a quieter one");
}

/// Runs `work` beside a thread that sleeps and syncs a file in turn, on the disk of the servers. Returns the
/// longest time that the thread has needed for both.
fn watch<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    struct Ends<'a>(&'a AtomicBool);
    impl Drop for Ends<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let file = tempfile::tempfile().unwrap();
    let has_ended = AtomicBool::new(false);
    let mut last = Instant::now();
    std::thread::scope(|scope| {
        let watchdog = scope.spawn(|| {
            let mut longest = Duration::ZERO;
            loop {
                std::thread::sleep(PAUSE);
                file.write_all_at(&[1], 0).and_then(|()| file.sync_data()).unwrap();
                longest = longest.max(std::mem::replace(&mut last, Instant::now()).elapsed());
                if has_ended.load(Ordering::Relaxed) {
                    return longest;
                }
            }
        });
        // The watchdog must also end if `work` panics.
        let ends = Ends(&has_ended);
        let done = work();
        drop(ends);
        (done, watchdog.join().unwrap())
    })
}

#[test]
#[should_panic(expected = "the machine has not stalled")]
fn a_failure_without_a_stall_is_not_repeated() {
    repeat_after_stall(|_| Err("a defect".into()));
}

#[test]
fn a_failure_during_a_stall_is_repeated() {
    repeat_after_stall(|attempt| {
        if attempt > 0 {
            return Ok(());
        }
        let stall = "kill -STOP $PPID; sleep 0.3; kill -CONT $PPID";
        assert!(std::process::Command::new("sh").args(["-c", stall]).status().unwrap().success());
        Err("a lease has ended".into())
    });
}
