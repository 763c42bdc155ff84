//! Runs the races of `tests/suites/mount/locked_files/races.py` on two mounts, with fixed seeds.

use crate::support::mounted_cluster::Two;
use crate::support::needs::{Need, require};
use std::process::Command;

pub fn race(name: &str, seeds: usize, args: &[&str]) {
    if !require(&[Need::Fuse, Need::Program("python3")]) {
        return;
    }
    let two = Two::new(args);
    for seed in 0..seeds {
        let mut python = Command::new("python3");
        python.args([
            "-B",
            concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/suites/mount/locked_files/races.py"),
            name,
        ]);
        let output =
            python.args([seed.to_string(), "12".into()]).arg(two.a("")).arg(two.b("")).output().unwrap();
        let said = [output.stdout, output.stderr].concat();
        assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&said));
    }
}
