//! The first tier of tests with real processes, which `cargo test` runs. They are one program, since each
//! test program links all crates.
//!
//! A test belongs here if it needs no root, causes no fault, and asserts only what holds however slow the
//! machine is: bytes, names, errors and output. All others belong to `system`.

mod commands;
mod library;
mod mount;
#[path = "../support/mod.rs"]
#[expect(dead_code, reason = "each program uses a part of it")]
mod support;

use std::time::Duration;

/// A condition that does not hold after this time never will. No test here measures speed.
const HANG: Duration = Duration::from_secs(120);

/// How many tests may run a cluster of their own at the same time, beside the shared one.
fn clusters_max() -> usize {
    std::thread::available_parallelism().map_or(1, |cores| cores.get())
}

/// How often a test repeats something: a tenth of `all`, or with `ROUNDS=all`, as in the second tier, all of
/// it.
fn rounds(all: usize) -> usize {
    if std::env::var("ROUNDS").is_ok_and(|rounds| rounds == "all") { all } else { all.div_ceil(10) }
}
