//! Clusters that are started by `cairn up`, as people do it.

use super::cairn;
use std::path::Path;
use std::process::Command;

pub const SMALL: [&str; 3] = ["--masters=1", "--segment-bytes=33554432", "--log-segment-bytes=8388608"];

/// Runs `cairn` in a directory. Whether it succeeded, and its output.
pub fn run(dir: &Path, args: &[&str]) -> (bool, String) {
    let mut command = Command::new(cairn());
    // `cairn up` writes links for the user there.
    command.env_remove("CAIRN_CLUSTER").env("XDG_CONFIG_HOME", dir.join("config"));
    let out = command.current_dir(dir).args(args).output().unwrap();
    (out.status.success(), String::from_utf8([out.stdout, out.stderr].concat()).unwrap())
}

pub fn ok(dir: &Path, args: &[&str]) -> String {
    let (done, said) = run(dir, args);
    assert!(done, "{args:?}: {said}");
    said
}

pub fn up(dir: &Path, cluster: &str, more: &[&str]) -> String {
    ok(dir, &[&["up", "--detach", "--dir", cluster, "--chunkservers=1"], &SMALL[..], more].concat())
}
