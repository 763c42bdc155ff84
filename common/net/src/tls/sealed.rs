//! The two directions of a connection that uses TLS: one decrypts what arrives, the other encrypts what is
//! sent. An idle connection has no buffer here.

use crate::tls::{RECORD_BYTES, Tls, TlsError, sealed_len};
use std::cell::RefCell;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, ReadBuf};

/// The state of TLS, which both directions share.
pub(crate) type SharedTls = Arc<Mutex<Tls>>;

/// Size of a thread's buffer in bytes. It has space for several records.
const BUFFER_BYTES: usize = 64 * 1024;

thread_local! {
    /// Scratch space for ciphertext, shared by all connections on this thread.
    static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; BUFFER_BYTES]);
}

/// An error of a connection. `PermissionDenied` means that one side has refused the other's certificate.
fn to_io_error(error: TlsError) -> io::Error {
    match error {
        TlsError::Refused(why) => io::Error::new(io::ErrorKind::PermissionDenied, why),
        TlsError::Broken(why) => io::Error::new(io::ErrorKind::InvalidData, why),
        TlsError::Needs(_) => io::ErrorKind::InvalidData.into(),
    }
}

/// Decrypts the incoming stream.
pub(crate) struct Decryptor {
    tls: SharedTls,
    /// The beginning of a record whose end has not arrived yet. After the handshake, it can also contain
    /// whole records.
    partial_record: Vec<u8>,
    /// Whether there may be data that can be read without the socket.
    may_have_buffered: bool,
}

impl Decryptor {
    /// `received` holds any bytes that arrived after the handshake.
    pub fn new(tls: SharedTls, received: Vec<u8>) -> Decryptor {
        Decryptor { tls, partial_record: received, may_have_buffered: true }
    }

    /// Whether everything that has arrived was read.
    pub fn is_empty(&self) -> bool {
        self.partial_record.is_empty() && !self.may_have_buffered
    }

    /// Reads from `socket` until there is data.
    pub fn poll_read(
        &mut self,
        mut socket: Pin<&mut impl AsyncRead>,
        cx: &mut Context,
        buf: &mut ReadBuf,
    ) -> Poll<io::Result<()>> {
        BUFFER.with_borrow_mut(|records| {
            let mut filled = self.partial_record.len();
            records[..filled].copy_from_slice(&self.partial_record);
            let done = loop {
                if self.may_have_buffered {
                    let room = buf.initialize_unfilled();
                    let mut tls = self.tls.lock().expect("never poisoned");
                    let opened = tls.open(&mut records[..filled], room).map_err(to_io_error)?;
                    self.may_have_buffered = opened.produced == room.len();
                    records.copy_within(opened.consumed..filled, 0);
                    filled -= opened.consumed;
                    if opened.produced > 0 {
                        buf.advance(opened.produced);
                        break Poll::Ready(Ok(()));
                    }
                }
                let mut arrived = ReadBuf::new(&mut records[filled..]);
                match socket.as_mut().poll_read(cx, &mut arrived) {
                    Poll::Ready(Ok(())) if !arrived.filled().is_empty() => {
                        filled += arrived.filled().len();
                        self.may_have_buffered = true;
                    }
                    // End of stream, an error, or no data yet.
                    done => break done,
                }
            };
            self.partial_record = records[..filled].to_vec();
            done
        })
    }
}

/// Encrypts the outgoing stream. Records must be sent exactly once and in order, so any that the socket does
/// not accept are buffered here.
pub(crate) struct Encryptor {
    tls: SharedTls,
    unsent: Vec<u8>,
    /// Number of bytes of `unsent` that were sent.
    sent: usize,
}

impl Encryptor {
    pub fn new(tls: SharedTls) -> Encryptor {
        Encryptor { tls, unsent: vec![], sent: 0 }
    }

    /// Whether encrypted data waits for space in the socket.
    pub fn has_unsent(&self) -> bool {
        !self.unsent.is_empty()
    }

    /// Sends the buffered records, then encrypts and sends `parts`. Returns the number of bytes encrypted,
    /// even if the socket did not accept all of them. `WouldBlock` means that none were encrypted.
    pub fn write(
        &mut self,
        parts: &[IoSlice],
        send: impl Fn(&[u8]) -> io::Result<usize>,
    ) -> io::Result<usize> {
        while self.has_unsent() {
            self.sent += send(&self.unsent[self.sent..])?;
            if self.sent == self.unsent.len() {
                (self.unsent, self.sent) = (vec![], 0);
            }
        }
        BUFFER.with_borrow_mut(|records| {
            let (mut written, mut sealed) = (0, 0);
            let mut pieces = parts.iter().flat_map(|part| part.chunks(RECORD_BYTES)).peekable();
            while let Some(piece) = pieces.next() {
                sealed += self.seal(piece, records, sealed)?;
                written += piece.len();
                if pieces.peek().is_some_and(|next| sealed + sealed_len(next.len()) <= records.len()) {
                    continue;
                }
                // The next call returns the error, if there is one.
                let taken = send(&records[..sealed]).unwrap_or(0);
                if taken < sealed {
                    self.unsent = records[taken..sealed].to_vec();
                    break;
                }
                sealed = 0;
            }
            Ok(written)
        })
    }

    /// Encrypts `piece` into `records`, beginning at `at`, and returns the length.
    fn seal(&self, piece: &[u8], records: &mut Vec<u8>, at: usize) -> io::Result<usize> {
        let mut tls = self.tls.lock().expect("never poisoned");
        loop {
            match tls.seal(piece, &mut records[at..]) {
                // A key update needs extra space.
                Err(TlsError::Needs(bytes)) => records.resize(at + bytes, 0),
                done => return done.map_err(to_io_error),
            }
        }
    }
}
