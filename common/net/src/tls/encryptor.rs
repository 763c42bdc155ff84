//! Encrypts what a connection on tokio sends. An idle connection has no buffer here.

use crate::tls::{RECORD_BYTES, Tls, TlsError, sealed_len};
use std::cell::RefCell;
use std::io::{self, IoSlice};

/// Size of a thread's buffer in bytes. It has space for several records.
const BUFFER_BYTES: usize = 64 * 1024;

thread_local! {
    /// Scratch space for ciphertext, shared by all connections on this thread.
    static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; BUFFER_BYTES]);
}

/// Encrypts the outgoing stream. Records must be sent exactly once and in order, so any that the socket does
/// not accept are buffered here.
pub(crate) struct Encryptor {
    tls: Tls,
    unsent: Vec<u8>,
    /// Number of bytes of `unsent` that were sent.
    sent: usize,
}

impl Encryptor {
    pub fn new(tls: Tls) -> Encryptor {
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
                self.unsent = vec![];
                self.sent = 0;
            }
        }
        BUFFER.with_borrow_mut(|records| {
            let mut written = 0;
            let mut sealed = 0;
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
    fn seal(&mut self, piece: &[u8], records: &mut Vec<u8>, at: usize) -> io::Result<usize> {
        loop {
            match self.tls.seal(piece, &mut records[at..]) {
                // A key update needs extra space.
                Err(TlsError::Needs(bytes)) => records.resize(at + bytes, 0),
                done => return done.map_err(io::Error::other),
            }
        }
    }
}
