//! Streams and mirrors between real clusters. These tests belong to the second tier, since they kill
//! processes: run them by `cargo test --test mirror`. They assert no durations.

mod backups;
mod changes;
mod listing;
mod restores;
mod roles;
mod rounds;
mod streams;
#[path = "../support/mod.rs"]
#[expect(dead_code, reason = "each program uses a part of it")]
mod support;

use std::process::Output;
use std::time::Duration;

/// A condition that does not hold after this time never will.
const HANG: Duration = Duration::from_secs(120);

/// How many tests may run clusters at the same time.
fn clusters_max() -> usize {
    2
}

/// All that a command has printed.
fn printed(out: &Output) -> String {
    support::without_waits(&[&out.stdout[..], &out.stderr].concat())
}

/// Runs a command line whose words have no spaces, and returns its standard output.
#[track_caller]
fn run(c: &support::test_cluster::TestCluster, line: &str) -> String {
    String::from_utf8(c.done(c.scratch(), &line.split(' ').collect::<Vec<_>>())).unwrap()
}

/// Such a command line must fail, with a message that contains `why`.
#[track_caller]
fn refused(c: &support::test_cluster::TestCluster, line: &str, why: &str) {
    c.refused(c.scratch(), &line.split(' ').collect::<Vec<_>>(), why);
}
