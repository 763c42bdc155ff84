//! The second tier of tests with real processes: faults, root, durations, and the ways that data takes. Run
//! it as root on a machine that does nothing else, by `cargo test --test system`.
//!
//! One test runs at a time, so its time limits can be tight. If one fails, find the cause; do not widen the
//! limit.

mod certificates;
mod coded;
mod faults;
mod hosts;
mod mount;
#[path = "../support/mod.rs"]
#[expect(dead_code, reason = "each program uses a part of it")]
mod support;
mod tools;

use std::time::Duration;

/// The time limit of waits that name no other one.
const HANG: Duration = Duration::from_secs(30);

/// How many tests may run a cluster at the same time.
fn clusters_max() -> usize {
    1
}
