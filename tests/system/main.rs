//! The second tier of tests with real processes: faults, root, durations, and the ways that data takes. Run
//! it as root, by `cargo nextest run --test system`.
//!
//! Each test has a process and namespaces of its own. Most run side by side; `.config/nextest.toml` lists
//! those that need a quiet machine. If a test fails, find the cause; do not widen its limit.

mod certificates;
mod coded;
mod dashboard;
mod faults;
mod hosts;
mod mount;
mod parallel;
mod sick;
#[path = "../support/mod.rs"]
#[expect(dead_code, reason = "each program uses a part of it")]
mod support;
mod tools;

use std::time::Duration;

/// The time limit of waits that name no other one.
const HANG: Duration = Duration::from_secs(30);

/// How many tests of this process may run a cluster at the same time.
fn clusters_max() -> usize {
    require_isolation();
    1
}

/// Tests change the network, and stall mounts whose files the programs of other tests would inherit.
fn require_isolation() {
    let is_isolated = std::env::var_os("CAIRN_OWN_NETWORK").is_some();
    assert!(is_isolated, "this test needs namespaces of its own: run `cargo nextest run --test system`");
}
