//! Connections within one network namespace. They use a unix socket with an abstract name, which costs less
//! CPU than TCP over loopback. The messages are the same. If such a socket cannot be used, the caller
//! connects by TCP.

use common::checksum::crc32c;
use rustix::net::{
    AddressFamily, SocketAddrAny, SocketAddrUnix, SocketFlags, SocketType, getpeername, getsockname, sockopt,
};
use std::io;
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::os::fd::{AsFd, OwnedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net;

/// Size of the send buffer in bytes; the system may allow less. It has space for a few fragments of a write.
/// If it were smaller, the sender would be woken several times for each fragment.
const SEND_BUFFER_BYTES: usize = 1024 * 1024;

/// The abstract name for the server at an address. Like addresses, abstract names belong to a network
/// namespace.
pub(crate) fn abstract_name(addr: SocketAddr) -> String {
    format!("cairn/{addr}")
}

/// Accepts connections from the same network namespace.
pub struct Listener(tokio::net::UnixListener);

impl Listener {
    /// Listens for callers of `addr`, which this process must have bound. If it returns `None`, they connect
    /// by TCP.
    pub fn new(addr: SocketAddr) -> Option<Listener> {
        let listen = || {
            let listener =
                net::UnixListener::bind_addr(&net::SocketAddr::from_abstract_name(abstract_name(addr))?)?;
            listener.set_nonblocking(true)?;
            tokio::net::UnixListener::from_std(listener)
        };
        let warn = |error: &io::Error| tracing::warn!(%error, %addr, "clients on this machine will use TCP");
        listen().inspect_err(warn).ok().map(Listener)
    }

    pub async fn accept(&self) -> io::Result<TcpStream> {
        into_stream(self.0.accept().await?.0.into_std()?.into())
    }
}

/// The next connection. It waits for ever if there is no listener.
pub async fn accept(listener: &Option<Listener>) -> io::Result<TcpStream> {
    match listener {
        Some(listener) => listener.accept().await,
        None => std::future::pending().await,
    }
}

/// The next connection, by TCP or by the unix socket.
pub(crate) async fn accept_any(
    tcp: &tokio::net::TcpListener,
    unix: &Option<Listener>,
) -> io::Result<TcpStream> {
    tokio::select! {
        tcp = tcp.accept() => tcp?.0.into_std(),
        unix = accept(unix) => unix,
    }
}

/// Connects to the server at `addr` if that is in this network namespace. It does not wait.
pub fn connect(addr: SocketAddr) -> Option<TcpStream> {
    // Any user can listen under an abstract name, unlike on a port that the server has bound.
    connect_if(addr, |socket| check_user(socket).is_ok())
}

/// Like `connect`, but accepts a listener of any user. The caller must verify the server's certificate, since
/// the listener may be an impostor or a relay.
pub fn connect_any_user(addr: SocketAddr) -> Option<TcpStream> {
    connect_if(addr, |_| true)
}

fn connect_if(addr: SocketAddr, is_trusted: impl Fn(&TcpStream) -> bool) -> Option<TcpStream> {
    let dial = |addr| dial(addr).ok().filter(&is_trusted);
    dial(addr).or_else(|| {
        // The server may listen on all addresses. `addr` belongs to this host if it can be bound.
        UdpSocket::bind((addr.ip(), 0)).ok()?;
        let any = match addr {
            SocketAddr::V4(_) => SocketAddr::from(([0; 4], addr.port())),
            SocketAddr::V6(_) => SocketAddr::from(([0u16; 8], addr.port())),
        };
        dial(any)
    })
}

fn dial(addr: SocketAddr) -> io::Result<TcpStream> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    rustix::net::connect(&socket, &SocketAddrUnix::new_abstract_name(abstract_name(addr).as_bytes())?)?;
    into_stream(socket)
}

/// Whether a connection uses a unix socket, so that its other end is in this network namespace.
pub fn is_unix_socket(socket: impl AsFd) -> bool {
    sockopt::socket_domain(socket).is_ok_and(|domain| domain == AddressFamily::UNIX)
}

/// The process at the other end of a unix socket: the one that connected or began to listen. 0 if that is in
/// a PID namespace that this process cannot see.
pub fn peer_pid(socket: impl AsFd) -> u32 {
    sockopt::socket_peercred(socket).map_or(0, |peer| peer.pid.as_raw_pid() as u32)
}

/// The number of this process's PID namespace; 0 if it is unknown.
pub fn pid_namespace() -> u64 {
    crate::host::tune::namespace("pid")
}

/// Identifies a server process by its PID, its PID namespace and the name on which it listens; 0 if any is
/// unknown. The name guards against PID reuse: an earlier process with the same PID may have passed its
/// socket on before it exited.
fn process_fingerprint(pid: u32, name: Option<SocketAddrAny>) -> u64 {
    let name = name.and_then(|name| SocketAddrUnix::try_from(name).ok());
    match (pid, pid_namespace() as u32, name.as_ref().and_then(SocketAddrUnix::abstract_name)) {
        (0, ..) | (_, 0, _) | (.., None) => 0,
        (pid, namespace, Some(name)) => u64::from(pid) << 32 | u64::from(namespace ^ crc32c(name)),
    }
}

/// The fingerprint of the process at the other end of a unix socket; 0 for TCP. A caller sends it in the
/// `Header.request` of its `Hello`, and the server echoes it if `is_this_process`. That proves that no relay
/// is between them, so both continue without TLS.
pub fn peer_fingerprint(socket: impl AsFd) -> u64 {
    let process = || process_fingerprint(peer_pid(&socket), getpeername(&socket).ok().flatten());
    if is_unix_socket(&socket) { process() } else { 0 }
}

/// Whether the fingerprint `named` is this process's, which means that the caller is connected directly.
pub fn is_this_process(socket: impl AsFd, named: u64) -> bool {
    named != 0 && named == process_fingerprint(std::process::id(), getsockname(&socket).ok())
}

/// Refuses a unix socket whose other side runs neither as root nor as the user of this process.
pub fn check_user(socket: impl AsFd) -> io::Result<()> {
    let user = sockopt::socket_peercred(socket)?.uid;
    if user.is_root() || user == rustix::process::geteuid() {
        return Ok(());
    }
    Err(io::Error::new(io::ErrorKind::PermissionDenied, "the other side runs as another user"))
}

/// Wraps a unix socket in the type of TCP connections. Reading, writing, polling and shutdown are the same
/// for both.
fn into_stream(socket: OwnedFd) -> io::Result<TcpStream> {
    sockopt::set_socket_send_buffer_size(socket.as_fd(), SEND_BUFFER_BYTES)?;
    Ok(TcpStream::from(socket))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::net::TcpListener;
    use std::time::{Duration, Instant};

    #[tokio::test]
    async fn a_server_on_this_host_is_reached_by_its_address() {
        for ip in ["127.0.0.1", "0.0.0.0"] {
            let port = TcpListener::bind((ip, 0)).expect("a port");
            let addr = port.local_addr().expect("an address");
            let dialled = SocketAddr::from(([127, 0, 0, 1], addr.port()));
            assert!(connect(dialled).is_none(), "nobody listens yet");
            let listener = Listener::new(addr).expect("the name is free");
            assert!(Listener::new(addr).is_none(), "it is taken");
            let mut ours = connect(dialled).expect("it listens");
            let mut theirs = listener.accept().await.expect("a connection");
            assert!(is_unix_socket(&ours) && is_unix_socket(&theirs));
            let process = peer_fingerprint(&ours);
            assert!(is_this_process(&theirs, process));
            assert_eq!(process >> 32, u64::from(std::process::id()), "it names the process");
            ours.write_all(b"hello").expect("there is space");
            let mut heard = [0; 5];
            theirs.read_exact(&mut heard).expect("it is there");
            assert_eq!(&heard, b"hello");
            drop(listener);
            // A program that another test starts inherits the sockets of this process until it executes.
            let deadline = Instant::now() + Duration::from_secs(30);
            while connect(dialled).is_some() {
                assert!(Instant::now() < deadline, "it is gone");
                std::thread::yield_now();
            }
        }
    }

    /// For an address of another host, the caller must not connect to a server that listens on all addresses
    /// of this host.
    #[tokio::test]
    async fn an_address_of_another_host_is_not_local() {
        let any = TcpListener::bind("0.0.0.0:0").expect("a port").local_addr().expect("an address");
        let _listener = Listener::new(any).expect("the name is free");
        assert!(connect(SocketAddr::from(([192, 0, 2, 1], any.port()))).is_none());
    }

    /// Any user can listen under the abstract name of an address. Only a listener of root or of our own user
    /// is trusted.
    #[test]
    #[ignore = "second tier: it needs root"]
    fn another_user_that_listens_is_not_the_server() {
        use std::os::unix::process::CommandExt;
        use std::process::{Command, Stdio};
        assert!(rustix::process::geteuid().is_root(), "only root can start a program as another user");
        const NOBODY: u32 = 65534;
        const SCRIPT: &str = "use Socket; socket(S, AF_UNIX, SOCK_STREAM, 0) or die; \
            bind(S, pack('Sa*', AF_UNIX, qq(\\0$ARGV[0]))) or die; listen(S, 5) or die; syswrite(STDOUT, 'x'); <STDIN>;";
        let port = TcpListener::bind("127.0.0.1:0").expect("a port");
        let addr = port.local_addr().expect("an address");
        for (user, trusted) in [(0, true), (NOBODY, false)] {
            let mut squatter = Command::new("perl");
            squatter.args(["-e", SCRIPT, &abstract_name(addr)]).uid(user).current_dir("/");
            let mut squatter =
                squatter.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("perl is there");
            let told = squatter.stdout.as_mut().expect("a pipe").read_exact(&mut [0]);
            assert!(told.is_ok(), "it does not listen");
            assert_eq!(connect(addr).is_some(), trusted, "user {user}");
            drop(squatter.stdin.take());
            squatter.wait().expect("it ends");
        }
    }
}
