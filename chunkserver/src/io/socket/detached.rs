//! Moves a connection to another thread.

use super::{RawSocket, Sock};
use crate::io::disk::Engine;
use crate::io::tls::TlsSession;
use std::cell::RefCell;
use std::io;
use std::net::TcpStream;
use std::rc::Rc;

/// A connection that belongs to no thread, with all that TLS has received and not yet returned. Dropping it
/// closes the connection.
pub struct DetachedSock {
    stream: TcpStream,
    tls: Option<TlsSession>,
}

impl Sock {
    /// Takes the connection from this thread.
    ///
    /// # Errors
    /// A clone, a `CloseTimer` or an operation on the ring still uses the connection, which is then closed.
    pub fn detach(self) -> io::Result<DetachedSock> {
        let in_use = |io: RawSocket| {
            io.close();
            io::Error::other("a connection cannot move to another thread while it is in use")
        };
        let stream = match self.io {
            RawSocket::Ring(stream) => Rc::try_unwrap(stream).map_err(RawSocket::Ring).map_err(in_use)?,
            RawSocket::Tokio(stream) => {
                Rc::try_unwrap(stream).map_err(RawSocket::Tokio).map_err(in_use)?.into_std()?
            }
        };
        Ok(DetachedSock { stream, tls: self.tls.take() })
    }
}

impl DetachedSock {
    /// Continues the connection on this thread, which must run `engine`.
    pub fn attach(self, engine: Engine) -> io::Result<Sock> {
        Ok(Sock { io: RawSocket::new(self.stream, engine)?, tls: Rc::new(RefCell::new(self.tls)) })
    }
}
