//! Turns the ciphertext that a connection receives into the data that its reader asks for. Clients, masters
//! and stores all use it. It does no I/O, but tells its owner where to receive.
//!
//! Ciphertext for small reads arrives in the decryptor's own buffer, where one system call fetches many
//! frames. It is decrypted there and copied once. Ciphertext for a large read arrives in the reader's buffer,
//! the *target*, and the cipher closes the gaps between the records while it decrypts:
//!
//! ```text
//! | authenticated data | gap | ciphertext | free |
//! ```
//!
//! Records are longer than their data, so the last one does not fit, and takes the way of small reads.

use crate::Buffer;
use crate::tls::records::Opener;
use crate::tls::{RECORD_BYTES, Tls, TlsError, sealed_len};
use std::ops::{DerefMut, Range};

/// Reads of more bytes than this receive into their target. For less, that would take more system calls.
const LARGE_READ_BYTES: usize = 64 * 1024;
/// Number of bytes that are received beyond the current read.
const READ_AHEAD_BYTES: usize = 64 * 1024;
/// The read-ahead after a large read. Another one probably follows, and what arrives early has to be copied.
const SHORT_READ_AHEAD_BYTES: usize = 8 * 1024;
/// Minimum size of a buffer that holds the beginning of a record. The longest record fits into it.
const RECORD_BUFFER_BYTES: usize = 2 * RECORD_BYTES;
/// Length on the wire of a record that is full of data.
const FULL_RECORD_BYTES: usize = sealed_len(RECORD_BYTES);

/// Memory that a `Decryptor` takes from a pool.
pub trait PooledBuffer: DerefMut<Target = [u8]> {
    /// A buffer of at least `len` bytes, with any content.
    fn acquire(len: usize) -> Self;
    /// Returns the buffer to its pool.
    fn release(self);
}

impl PooledBuffer for Buffer {
    fn acquire(len: usize) -> Buffer {
        Buffer::new(len)
    }

    fn release(self) {
        drop(self);
    }
}

/// The place for the next ciphertext. Pass it to `Decryptor::on_received`, also if nothing has arrived.
pub struct ReceiveSpace<B> {
    /// The decryptor's own buffer, which io_uring must own while it receives. `None` stands for the target.
    pub buffer: Option<B>,
    /// The part of that buffer or of the target to receive into. It is never empty.
    pub range: Range<usize>,
    /// The read cannot end before this many bytes of `range` have arrived, so the owner may wait for all of
    /// them.
    pub bytes_due: usize,
}

/// The progress of a read in its target.
#[derive(Default)]
struct Read {
    len: usize,
    /// Whether the read ends only with a full target. Otherwise it ends with the first data.
    is_exact: bool,
    /// Number of authenticated bytes at the front.
    filled: usize,
    /// Ciphertext behind them. While there is any, the decryptor's own buffer holds nothing.
    sealed: Range<usize>,
}

impl Read {
    fn missing(&self) -> usize {
        self.len - self.filled
    }

    fn is_large(&self) -> bool {
        self.is_exact && self.len > LARGE_READ_BYTES
    }

    /// Whether the target has taken bytes of the stream, and needs more.
    fn is_under_way(&self) -> bool {
        self.is_exact && self.missing() > 0 && (self.filled > 0 || !self.sealed.is_empty())
    }
}

/// The receiving direction of a TLS session.
///
/// A read calls `begin`, and then `decrypt`, `space` and `on_received` in turn, always with the same target,
/// until `decrypt` reports enough data.
pub struct Decryptor<B> {
    opener: Opener,
    buffer: Option<B>,
    /// Authenticated data in `buffer` that no read has taken yet.
    plain: Range<usize>,
    /// Ciphertext in `buffer`, behind `plain`.
    sealed: Range<usize>,
    read: Read,
    read_ahead: usize,
    /// Whether the last ciphertext filled its space, so that more is probably waiting.
    was_space_full: bool,
    #[cfg(test)]
    bytes_copied: usize,
}

impl<B: PooledBuffer> Decryptor<B> {
    /// Takes the receiving direction from `tls`. `received` is the ciphertext that arrived behind the
    /// handshake.
    ///
    /// # Panics
    /// The handshake is not complete, or the session has a decryptor already.
    pub fn new(tls: &mut Tls, received: &[u8]) -> Decryptor<B> {
        let opener = *tls.opener.take().expect("a session gets one decryptor, after its handshake");
        let data = std::mem::take(&mut tls.plaintext);
        let len = data.len() + received.len();
        let buffer = (len > 0).then(|| {
            let mut buffer = B::acquire(len);
            buffer[..data.len()].copy_from_slice(&data);
            buffer[data.len()..len].copy_from_slice(received);
            buffer
        });
        Decryptor {
            opener,
            buffer,
            plain: 0..data.len(),
            sealed: data.len()..len,
            read: Read::default(),
            read_ahead: READ_AHEAD_BYTES,
            was_space_full: false,
            #[cfg(test)]
            bytes_copied: 0,
        }
    }

    /// Whether bytes have arrived that no read has taken yet. They may be only a part of a record.
    pub fn has_data(&self) -> bool {
        !self.plain.is_empty() || !self.sealed.is_empty()
    }

    /// The error that has ended the session.
    pub fn failure(&self) -> Option<&TlsError> {
        self.opener.failure()
    }

    /// Begins a read into a target of `len` bytes: of all of them if `is_exact`, otherwise of at least one.
    ///
    /// # Errors
    /// The previous read was cancelled, and has taken a part of the stream with it.
    pub fn begin(&mut self, len: usize, is_exact: bool) -> Result<(), TlsError> {
        if self.read.is_under_way() || (self.has_data() && self.buffer.is_none()) {
            return Err(TlsError::Broken("an unfinished read has lost data of the TLS connection".into()));
        }
        self.read = Read { len, is_exact, ..Read::default() };
        Ok(())
    }

    /// Decrypts what has arrived, as far as it fits. Returns how many bytes at the front of `target` are
    /// authenticated data by now. The content behind them is arbitrary.
    ///
    /// # Errors
    /// The connection is unusable.
    pub fn decrypt(&mut self, target: &mut [u8]) -> Result<usize, TlsError> {
        assert_eq!(target.len(), self.read.len, "a read keeps its target");
        if let Some(failure) = self.failure() {
            return Err(failure.clone());
        }
        self.decrypt_in_target(target)?;
        let before = self.read.filled;
        self.decrypt_in_buffer(target)?;
        self.count_copy(self.read.filled - before);
        Ok(self.read.filled)
    }

    fn decrypt_in_target(&mut self, target: &mut [u8]) -> Result<(), TlsError> {
        let Read { filled, sealed, .. } = &mut self.read;
        while sealed.start < sealed.end
            && let Some(record) =
                self.opener.open(&mut target[*filled..sealed.end], sealed.start - *filled)?
        {
            *filled += record.data_bytes;
            sealed.start += record.wire_bytes;
        }
        Ok(())
    }

    fn decrypt_in_buffer(&mut self, target: &mut [u8]) -> Result<(), TlsError> {
        let Some(buffer) = &mut self.buffer else { return Ok(()) };
        while self.read.missing() > 0 {
            if self.plain.is_empty() {
                let Some(record) = self.opener.open(&mut buffer[self.sealed.clone()], 0)? else { break };
                self.plain = self.sealed.start..self.sealed.start + record.data_bytes;
                self.sealed.start += record.wire_bytes;
            }
            let len = self.plain.len().min(self.read.missing());
            target[self.read.filled..][..len].copy_from_slice(&buffer[self.plain.start..][..len]);
            self.plain.start += len;
            self.read.filled += len;
        }
        Ok(())
    }

    /// Tells where to receive, once `decrypt` has used up all whole records. If the decryptor needs a buffer
    /// of its own, it takes one of `buffer_bytes`, or more if a record demands that.
    pub fn space(&mut self, target: &mut [u8], buffer_bytes: usize) -> ReceiveSpace<B> {
        assert!(self.plain.is_empty(), "a read takes all data before it receives more");
        if self.read.is_large() {
            self.read_ahead = SHORT_READ_AHEAD_BYTES;
            if let Some(range) = self.space_in_target(target) {
                return ReceiveSpace { buffer: None, bytes_due: range.len(), range };
            }
        } else if self.was_space_full {
            self.read_ahead = READ_AHEAD_BYTES;
        }

        let buffer = self.gather_in_buffer(target, buffer_bytes);
        let needed = sealed_len(self.read.missing()).saturating_sub(self.sealed.len());
        let range = self.sealed.end..buffer.len().min(self.sealed.end + needed + self.read_ahead);
        let bytes_due = if self.read.is_exact { needed.min(range.len()) } else { 0 };
        ReceiveSpace { buffer: Some(buffer), range, bytes_due }
    }

    /// Moves the incomplete record into the target, and returns the space behind it. `None` if there is none.
    fn space_in_target(&mut self, target: &mut [u8]) -> Option<Range<usize>> {
        let start = if self.read.sealed.is_empty() { self.read.filled } else { self.read.sealed.start };
        let free = start + self.read.sealed.len() + self.sealed.len();
        // Senders fill their records, so the space probably ends with one, and nothing has to be moved back.
        let end = start + (target.len() - start) / FULL_RECORD_BYTES * FULL_RECORD_BYTES;
        if free >= end {
            return None;
        }
        let moved = std::mem::take(&mut self.sealed);
        self.count_copy(moved.len());
        if let Some(buffer) = self.buffer.take() {
            target[free - moved.len()..free].copy_from_slice(&buffer[moved]);
            buffer.release();
        }
        self.read.sealed = start..free;
        Some(free..end)
    }

    /// Returns a buffer that has the incomplete record at `self.sealed`, and space for the rest of it.
    fn gather_in_buffer(&mut self, target: &[u8], buffer_bytes: usize) -> B {
        let in_target = std::mem::take(&mut self.read.sealed);
        let held = in_target.len() + self.sealed.len();
        let size = if held > 0 { buffer_bytes.max(RECORD_BUFFER_BYTES) } else { buffer_bytes };
        let buffer = match self.buffer.take() {
            None => {
                let mut buffer = B::acquire(size);
                buffer[..held].copy_from_slice(&target[in_target]);
                buffer
            }
            Some(old) if old.len() < size || (held == 0 && old.len() > size) => {
                let mut buffer = B::acquire(size);
                buffer[..held].copy_from_slice(&old[self.sealed.clone()]);
                old.release();
                buffer
            }
            Some(mut buffer) => {
                let has_space = self.sealed.start == 0 || buffer.len() - self.sealed.end >= READ_AHEAD_BYTES;
                if held > 0 && has_space {
                    return buffer;
                }
                buffer.copy_within(self.sealed.clone(), 0);
                buffer
            }
        };
        self.count_copy(held);
        self.sealed = 0..held;
        buffer
    }

    /// Takes back a space, at whose front this many bytes have arrived.
    pub fn on_received(&mut self, space: ReceiveSpace<B>, bytes: usize) {
        assert!(bytes <= space.range.len());
        self.was_space_full = bytes == space.range.len();
        self.buffer = space.buffer;
        let sealed = if self.buffer.is_some() { &mut self.sealed } else { &mut self.read.sealed };
        sealed.end += bytes;
    }

    /// Returns the buffer to its pool if it holds nothing. Call it before the connection may become idle.
    pub fn release_buffer(&mut self) {
        if !self.has_data()
            && let Some(buffer) = self.buffer.take()
        {
            buffer.release();
        }
    }

    #[cfg(test)]
    fn count_copy(&mut self, bytes: usize) {
        self.bytes_copied += bytes;
    }

    #[cfg(not(test))]
    fn count_copy(&mut self, _bytes: usize) {}
}

#[cfg(test)]
pub(super) mod tests;
