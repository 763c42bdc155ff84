//! Options of sockets, set before they are connected.

use socket2::{Domain, Protocol, SockRef, Socket, TcpKeepalive, Type};
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

/// In order of preference. BBR, a common default, paces by timers and fills only half of a fast local link.
const CONGESTION_ALGORITHMS: [&[u8]; 2] = [b"cubic", b"reno"];

/// Idle time before the first TCP keepalive probe.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(30);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVE_PROBES: u32 = 3;
/// A connection is closed when the other side has acknowledged no data for this time, since its host or
/// network is gone. Linux applies this to keepalive probes, too, instead of their number. Data counts as
/// unacknowledged while the receiver's buffer is full, so a busy disk must not take that long.
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(60);

/// Sets the options of a socket that will connect or listen. Accepted connections inherit them.
///
/// The minimum retransmission timeout stays at 200 ms. A lower `TCP_RTO_MIN_US` (Linux 6.15) would help small
/// messages, but cause spurious retransmissions of bulk data on a full link. A listener does not know which
/// of the two a connection will carry.
pub fn tune(socket: SockRef<'_>) -> io::Result<()> {
    socket.set_tcp_nodelay(true)?;
    // Keep the default if the system lacks or forbids both algorithms.
    let _ = CONGESTION_ALGORITHMS.iter().any(|name| socket.set_tcp_congestion(name).is_ok());
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE_IDLE)
        .with_interval(KEEPALIVE_INTERVAL)
        .with_retries(KEEPALIVE_PROBES);
    socket.set_tcp_keepalive(&keepalive)?;
    socket.set_tcp_user_timeout(Some(TCP_USER_TIMEOUT))
}

/// A socket for a connection to this address.
pub fn socket(addr: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(addr), Type::STREAM, Some(Protocol::TCP))?;
    tune(SockRef::from(&socket))?;
    Ok(socket)
}

/// Listens on an address. The error says what is wrong with the address.
pub fn listen(addr: SocketAddr) -> io::Result<TcpListener> {
    let listener = TcpListener::bind(addr).map_err(|error| {
        let why = match error.kind() {
            io::ErrorKind::AddrInUse => "another program listens there: the port is in use",
            io::ErrorKind::AddrNotAvailable => {
                "this host does not have that address (`ip address` lists those it has)"
            }
            _ => return error,
        };
        io::Error::new(error.kind(), why)
    })?;
    tune(SockRef::from(&listener))?;
    Ok(listener)
}

/// The number of this process's time namespace. Processes in the same one agree on clocks that count from
/// boot. 0 if the kernel has no time namespaces.
pub fn time_namespace() -> u64 {
    namespace("time")
}

/// The number of this process's namespace of one kind; 0 if it is unknown.
pub(crate) fn namespace(kind: &str) -> u64 {
    use std::os::unix::fs::MetadataExt;
    std::fs::metadata(format!("/proc/self/ns/{kind}")).map_or(0, |namespace| namespace.ino())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_ends_of_a_connection_notice_that_the_other_machine_is_gone() {
        let listener = listen(([127, 0, 0, 1], 0).into()).expect("a port");
        let caller = socket(listener.local_addr().expect("an address")).expect("a socket");
        caller.connect(&listener.local_addr().expect("an address").into()).expect("it answers");
        let (accepted, _) = listener.accept().expect("somebody came");
        for end in [SockRef::from(&caller), SockRef::from(&accepted)] {
            assert!(end.keepalive().expect("it is known"));
            assert_eq!(end.tcp_keepalive_time().expect("it is known"), KEEPALIVE_IDLE);
            assert_eq!(end.tcp_keepalive_interval().expect("it is known"), KEEPALIVE_INTERVAL);
            assert_eq!(end.tcp_keepalive_retries().expect("it is known"), KEEPALIVE_PROBES);
            assert_eq!(end.tcp_user_timeout().expect("it is known"), Some(TCP_USER_TIMEOUT));
            assert!(
                TCP_USER_TIMEOUT >= KEEPALIVE_IDLE + KEEPALIVE_INTERVAL * KEEPALIVE_PROBES,
                "one lost probe ends an idle connection"
            );
        }
    }
}
