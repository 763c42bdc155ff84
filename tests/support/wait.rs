//! Waits for a condition.

use crate::HANG;
use std::time::{Duration, Instant};

/// Waits until a condition holds. `what` describes the fault if it never does.
#[track_caller]
pub fn until(what: &str, mut is_done: impl FnMut() -> bool) {
    within(HANG, || if is_done() { Ok(()) } else { Err(what.into()) });
}

/// Repeats a look at something until it returns a value. Its error describes what it has found instead.
#[track_caller]
pub fn within<T>(limit: Duration, mut look: impl FnMut() -> Result<T, String>) -> T {
    let end = Instant::now() + limit;
    loop {
        match look() {
            Ok(value) => return value,
            Err(found) => assert!(Instant::now() < end, "after {limit:?}: {found}"),
        }
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// The result of a look that only has to find a condition true.
pub fn ensure(is_so: bool, found: impl FnOnce() -> String) -> Result<(), String> {
    if is_so { Ok(()) } else { Err(found()) }
}
