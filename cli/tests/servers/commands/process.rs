//! Tests of how commands use signals and limits of the system. They need no cluster.

use crate::HANG;
use crate::support::cairn;
use crate::support::wait::{ensure, within};
use common::ClusterId;
use common::wire::frame::{HEADER_BYTES, Header};
use common::wire::{self, HelloOk};
use std::io::{Read, Write};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Answers the greeting of a client.
fn greet(stream: &mut (impl Read + Write)) -> std::io::Result<()> {
    let mut head = [0; HEADER_BYTES];
    stream.read_exact(&mut head)?;
    stream.read_exact(&mut vec![0; Header::decode(&head).unwrap().body_len as usize])?;
    let greeting = HelloOk { cluster: ClusterId(7), version: 0 };
    stream.write_all(&wire::frame(ClusterId(7), 0, 0, &greeting, 0))
}

/// If a server closes a connection, a write to it must return an error. `SIGPIPE` would end the command or
/// mount.
#[test]
fn a_closed_connection_does_not_end_a_command() {
    const HANG_UPS: usize = 20;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = port.local_addr().unwrap();
    // Over a unix socket, already the first write after a close fails.
    let listener = runtime.block_on(async { common_net::local_socket::Listener::new(addr) }).unwrap();
    let mut command = Command::new(cairn())
        .args(["--cluster", &addr.to_string(), "ls", "/"])
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let deadline = Instant::now() + Duration::from_secs(30);
    let mut hang_ups = 0;
    while hang_ups < HANG_UPS {
        let accepted = runtime.block_on(async {
            tokio::time::timeout(deadline.saturating_duration_since(Instant::now()), listener.accept()).await
        });
        let ended = command.try_wait().unwrap();
        assert!(ended.is_none() && accepted.is_ok(), "the command has ended: {ended:?}");
        let mut stream = accepted.unwrap().unwrap();
        stream.set_nonblocking(false).unwrap();
        // The command gives a connection up if this thread is late.
        hang_ups += usize::from(greet(&mut stream).is_ok());
    }
    command.kill().unwrap();
    command.wait().unwrap();
}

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
        let (soft, hard) = (line.split_whitespace().nth(3).unwrap(), line.split_whitespace().nth(4).unwrap());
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
