//! A server that closes each connection at once.

use crate::support::cairn;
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
