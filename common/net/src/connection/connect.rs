//! Connects to a host name that can have several addresses.

use futures::stream::{FuturesUnordered, StreamExt};
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;
use tokio::net::TcpSocket;

/// If an address has not answered for this time, the next one is tried in parallel (RFC 8305, section 5).
const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(100);

/// Connects to the first address of `addrs` that answers. On the same host, it uses a unix socket.
pub async fn connect(addrs: Vec<SocketAddr>) -> io::Result<TcpStream> {
    connect_first(addrs.into_iter(), crate::connection::local_socket::connect).await
}

/// Connects to the first of `addrs` that answers by TCP.
pub async fn connect_by_tcp(addrs: Vec<SocketAddr>) -> io::Result<TcpStream> {
    connect_first(addrs.into_iter(), |_| None).await
}

async fn connect_first(
    addrs: impl Iterator<Item = SocketAddr>,
    connect_locally: impl Fn(SocketAddr) -> Option<TcpStream>,
) -> io::Result<TcpStream> {
    let mut addrs = addrs.peekable();
    let mut last = io::Error::other("the name has no address");
    let mut tries = FuturesUnordered::new();
    loop {
        if let Some(addr) = addrs.next() {
            if let Some(stream) = connect_locally(addr) {
                return Ok(stream);
            }
            tries.push(connect_to(addr));
        }
        if tries.is_empty() {
            return Err(last);
        }
        tokio::select! {
            Some(tried) = tries.next() => match tried {
                Ok(stream) => return Ok(stream),
                Err(error) => last = error,
            },
            _ = tokio::time::sleep(NEXT_ADDRESS_DELAY), if addrs.peek().is_some() => {}
        }
    }
}

async fn connect_to(addr: SocketAddr) -> io::Result<TcpStream> {
    let socket: TcpStream = crate::socket(addr)?.into();
    socket.set_nonblocking(true)?;
    TcpSocket::from_std_stream(socket).connect(addr).await?.into_std()
}

#[cfg(test)]
mod tests {
    use super::*;
    use socket2::{Domain, Socket, Type};
    use std::net::TcpListener;

    /// An address that does not answer: its queue of connections is full, so the kernel drops new ones. The
    /// returned sockets keep the queue full.
    fn silent() -> (SocketAddr, Vec<Socket>) {
        let listener = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
        let any: SocketAddr = ([127, 0, 0, 1], 0).into();
        listener.bind(&any.into()).expect("a port");
        listener.listen(0).expect("it listens");
        let addr = listener.local_addr().expect("an address").as_socket().expect("an IP address");
        let mut held = vec![listener];
        for _ in 0..4 {
            let caller = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
            caller.set_nonblocking(true).expect("it can be");
            // The connection attempt continues in the background.
            let _ = caller.connect(&addr.into());
            held.push(caller);
        }
        (addr, held)
    }

    #[tokio::test]
    async fn a_silent_address_does_not_hide_those_after_it() {
        let (silent, _held) = silent();
        let good = TcpListener::bind("127.0.0.1:0").expect("a port");
        let addr = good.local_addr().expect("an address");
        let connected = tokio::time::timeout(Duration::from_secs(10), connect_by_tcp(vec![silent, addr]));
        let stream = connected.await.expect("the second is tried").expect("it answers");
        assert_eq!(stream.peer_addr().expect("it is connected"), addr);
    }

    #[tokio::test]
    async fn an_address_that_refuses_is_followed_by_the_next_and_the_last_error_is_returned() {
        let refuses = || TcpListener::bind("127.0.0.1:0").and_then(|port| port.local_addr()).expect("a port");
        let good = TcpListener::bind("127.0.0.1:0").expect("a port");
        let addr = good.local_addr().expect("an address");
        assert!(connect_by_tcp(vec![refuses(), addr]).await.is_ok());
        let error = connect_by_tcp(vec![refuses(), refuses()]).await.expect_err("both refuse");
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
    }
}
