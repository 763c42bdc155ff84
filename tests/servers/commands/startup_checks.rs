//! Tests of how commands use the limits of the system, and check configurations. They need no cluster.

use crate::HANG;
use crate::support::cairn;
use crate::support::wait::{ensure, within};
use std::process::{Command, Stdio};

#[test]
fn commands_raise_their_limit_of_open_files() {
    let mut command = Command::new("sh");
    command.args(["-c", "ulimit -Sn 100; exec \"$0\" node"]).arg(cairn());
    let mut node = command.stdin(Stdio::piped()).spawn().unwrap();
    let limits = format!("/proc/{}/limits", node.id());
    within(HANG, || {
        // Until then the process is the shell, with the limits of this test.
        let began = std::fs::read_link(format!("/proc/{}/exe", node.id())).unwrap() == cairn();
        let text = std::fs::read_to_string(&limits).unwrap();
        let line = text.lines().find(|line| line.starts_with("Max open files")).unwrap();
        let soft = line.split_whitespace().nth(3).unwrap();
        let hard = line.split_whitespace().nth(4).unwrap();
        ensure(began && soft == hard, || line.into())
    });
    drop(node.stdin.take());
    assert!(node.wait().unwrap().success());
}

/// Earlier builds started with these values, so they are no errors.
#[test]
fn mistakes_in_a_configuration_are_named() {
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("chunkserver.toml");
    std::fs::write(&config, "masters = [\"10,7.0.3:7000\"]\ndata = [\"data\"]\nrack = \"R2 \"\n").unwrap();
    let checked = Command::new(cairn())
        .args(["chunkserver", "--print-config", "--config"])
        .arg(&config)
        .output()
        .unwrap();
    let said = String::from_utf8(checked.stderr).unwrap();
    assert!(checked.status.success(), "{said}");
    for mistake in ["masters: \"10,7.0.3:7000\"", "rack: \"R2 \""] {
        assert!(said.contains(mistake), "{said}");
    }

    // A new cluster does not get such an address.
    std::fs::write(&config, "listen = \"10,7.0.3:7000\"\ndir = \"master\"\n").unwrap();
    let made = Command::new(cairn()).args(["master", "--init", "--config"]).arg(&config).output().unwrap();
    let said = String::from_utf8(made.stderr).unwrap();
    assert!(!made.status.success() && said.contains("listen: \"10,7.0.3:7000\""), "{said}");
    assert!(!dir.path().join("master").exists());
}
