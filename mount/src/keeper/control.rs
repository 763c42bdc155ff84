//! The socket by which `cairn mount --restart` reaches a keeper. Only root and the mount's owner are served.
//!
//! The socket has an abstract name, so no file is left behind. Any user can bind such a name, so it ends in
//! an unpredictable suffix. The command finds the name in `/proc/net/unix`, checks the listener's uid, and
//! sends `RESTART_REQUEST`. The keeper answers `DONE_REPLY` with the executable's path, or `FAILED_REPLY`
//! with the reason.

use crate::kernel;
use nix::sys::socket::{UnixCredentials, getsockopt, sockopt};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::{self, Read, Write};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::path::Path;
use std::time::Duration;

const RESTART_REQUEST: u8 = b'R';
const DONE_REPLY: u8 = b'+';
const FAILED_REPLY: u8 = b'-';
/// How long a keeper waits for the request of a command that has connected.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause after an error of the socket, such as a lack of descriptors.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Timeout for the keeper's reply. Only a keeper that a signal has stopped takes longer.
const REPLY_TIMEOUT: Duration = Duration::from_secs(90);
const ANSWER_BYTES_MAX: u64 = 8192;

/// The credentials of the peer process (`SO_PEERCRED`). The kernel reports pid 0 for a peer outside this PID
/// namespace. rustix requires a pid above 0, so this uses nix.
fn peer_credentials(stream: &UnixStream) -> io::Result<UnixCredentials> {
    Ok(getsockopt(stream, sockopt::PeerCredentials)?)
}

fn socket_name_prefix(device: &str) -> String {
    format!("cairn-mount/{device}/")
}

/// A command that waits for the result of a restart.
pub struct RestartClient(UnixStream);

impl RestartClient {
    pub fn answer(mut self, outcome: Result<String, String>) {
        let answer = outcome.map_or_else(
            |why| [&[FAILED_REPLY], why.as_bytes()].concat(),
            |program| [&[DONE_REPLY], program.as_bytes()].concat(),
        );
        // The command may have been interrupted.
        let _ = self.0.write_all(&answer);
    }
}

/// Listens for restart requests to the mount with this device number, until the process exits.
pub fn listen(device: &str, on_restart: impl Fn(RestartClient) + Send + 'static) -> io::Result<()> {
    let name = format!("{}{:x}", socket_name_prefix(device), client::boot_time().0);
    let listener = UnixListener::bind_addr(&SocketAddr::from_abstract_name(name)?)?;

    let is_restart_request = |stream: &mut UnixStream| -> io::Result<bool> {
        let user = peer_credentials(stream)?.uid();
        let mut request = [0];
        if user != 0 && user != rustix::process::geteuid().as_raw() {
            return Ok(false);
        }
        stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
        stream.read_exact(&mut request).map(|()| request == [RESTART_REQUEST])
    };

    let serve = move || {
        for stream in listener.incoming() {
            match stream {
                Ok(mut stream) => {
                    if is_restart_request(&mut stream).unwrap_or(false) {
                        on_restart(RestartClient(stream));
                    }
                }
                Err(_) => std::thread::sleep(RETRY_DELAY),
            }
        }
    };
    std::thread::Builder::new().name("control".into()).spawn(serve).map(drop)
}

pub struct KeeperConnection(UnixStream);

impl KeeperConnection {
    /// Connects to the keeper of the mount at an absolute path without links.
    ///
    /// # Errors
    /// No cluster is mounted there, the mount has no keeper, or it belongs to another user.
    pub fn open(point: &Path) -> io::Result<KeeperConnection> {
        let entry = kernel::fuse_mount_at(point)?;
        let entry = entry.filter(|entry| ["fuse", "fuse.cairn"].contains(&&*entry.fs_type));
        let entry = entry.ok_or_else(|| io::Error::other("no cluster is mounted there"))?;
        let user = rustix::process::geteuid();
        if !user.is_root() && entry.owner_uid != Some(user.as_raw()) {
            return Err(io::Error::other(
                "another user has mounted it; only that user and root can restart it",
            ));
        }

        let sockets = std::fs::read("/proc/net/unix")?;
        let prefix = socket_name_prefix(&entry.device);
        let sockets = String::from_utf8_lossy(&sockets);
        let names = sockets.lines().filter_map(|line| line.split_once(" @")).map(|(_, name)| name);
        let names: BTreeSet<&str> = names.filter(|name| name.starts_with(&prefix)).collect();

        let is_owners = |stream: &UnixStream| {
            peer_credentials(stream).is_ok_and(|peer| Some(peer.uid()) == entry.owner_uid)
        };
        let keeper = names.into_iter().rev().filter_map(|name| connect(name).ok()).find(is_owners);
        keeper.map(KeeperConnection).ok_or_else(|| {
            io::Error::other(
                "its process is of an earlier build, has ended, or is in another network namespace: unmount and mount again",
            )
        })
    }

    pub fn command_line(&self) -> io::Result<Vec<OsString>> {
        let line = std::fs::read(format!("/proc/{}/cmdline", peer_credentials(&self.0)?.pid()))?;
        let words = line.strip_suffix(&[0]).unwrap_or(&line).split(|byte| *byte == 0);
        Ok(words.map(|word| OsString::from_vec(word.into())).collect())
    }

    /// Returns when a new worker serves the mount, with the path of its program.
    ///
    /// # Errors
    /// The keeper's reason why the restart has failed.
    pub fn restart(mut self) -> io::Result<String> {
        self.0.set_read_timeout(Some(REPLY_TIMEOUT))?;
        let mut answer = vec![];
        let exchanged = self
            .0
            .write_all(&[RESTART_REQUEST])
            .and_then(|()| self.0.take(ANSWER_BYTES_MAX).read_to_end(&mut answer));
        if exchanged.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
            return Err(io::Error::other(format!(
                "its keeper has not answered for {} s",
                REPLY_TIMEOUT.as_secs()
            )));
        }
        let (code, text) = answer.split_first().ok_or_else(|| io::Error::other("the mount has ended"))?;
        // Strip control characters: root's terminal shows this text, and any user's keeper can have sent it.
        let text = String::from_utf8_lossy(text).replace(char::is_control, " ");
        if *code == DONE_REPLY { Ok(text) } else { Err(io::Error::other(text)) }
    }
}

/// Connects without blocking, in case the listener never accepts.
fn connect(name: &str) -> io::Result<UnixStream> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    rustix::net::connect(&socket, &SocketAddrUnix::new_abstract_name(name.as_bytes())?)?;
    let stream = UnixStream::from(socket);
    stream.set_nonblocking(false).map(|()| stream)
}
