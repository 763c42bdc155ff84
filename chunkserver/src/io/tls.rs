//! Encrypts and decrypts the data of a connection. It does no I/O: `Sock` sends and receives.

use crate::io::buffers::AlignedBuf;
use bytes::{Buf, Bytes};
use common::limits::PIECE_BYTES_MAX;
use common::{ClusterId, PeerIdentity, PublicKey};
use common_net::{Credential, RECORD_BYTES, Tls, TlsError, sealed_len};
use std::collections::VecDeque;

/// Size of the receive buffer of an idle connection. There can be thousands of them.
const IDLE_BUFFER_BYTES: usize = 8 * 1024;
/// Size of the receive buffer of an active connection. It holds a whole TLS record.
const RECV_BUFFER_BYTES: usize = 2 * RECORD_BYTES;
/// Send buffers above this size are rounded to a whole fragment, since the pool reuses only those and small
/// ones.
const SMALL_BUFFER_BYTES: usize = 64 * 1024;
/// Space for what TLS itself sends from time to time, such as a new key.
const KEY_UPDATE_BYTES: usize = 64;

pub struct TlsSession {
    tls: Tls,
    /// `incoming[from..to]` was received and not yet decrypted.
    incoming: AlignedBuf,
    from: usize,
    to: usize,
}

pub struct RecvBuffer {
    pub buf: AlignedBuf,
    pub from: usize,
    pub to: usize,
    /// Whether to wait until all of `buf[from..to]` is filled.
    pub wait_all: bool,
}

impl TlsSession {
    /// Wraps a completed handshake. `received` is the ciphertext that arrived behind it.
    pub fn new(tls: Tls, received: &[u8]) -> TlsSession {
        let mut incoming = AlignedBuf::new(received.len().max(IDLE_BUFFER_BYTES));
        incoming[..received.len()].copy_from_slice(received);
        TlsSession { tls, incoming, from: 0, to: received.len() }
    }

    /// The member on the other side, by its certificate.
    pub fn identity(&self, cluster: ClusterId) -> PeerIdentity {
        self.tls.identity(cluster)
    }

    /// The authority that has signed the certificate of the other side.
    pub fn signer(&self, with: &Credential) -> Option<PublicKey> {
        self.tls.signer(with)
    }

    /// Whether there is data that `open` has not returned yet. It may be part of a record.
    pub fn has_data(&self) -> bool {
        self.tls.has_plaintext() || self.from < self.to
    }

    /// Decrypts what has arrived, as far as it fits into `out`. Returns its length; 0 if more must arrive.
    pub fn decrypt(&mut self, out: &mut [u8]) -> Result<usize, TlsError> {
        let mut at = 0;
        loop {
            let opened = self.tls.open(&mut self.incoming[self.from..self.to], &mut out[at..])?;
            self.from += opened.consumed;
            at += opened.produced;
            if at == out.len() || opened.consumed + opened.produced == 0 {
                return Ok(at);
            }
        }
    }

    /// Lends out the buffer to receive more ciphertext. `missing` is the number of plaintext bytes still
    /// needed. `received` must be called next.
    pub fn take_recv_buffer(&mut self, missing: usize, all: bool) -> RecvBuffer {
        let held = self.to - self.from;
        let size = match missing {
            0 if held == 0 => IDLE_BUFFER_BYTES,
            ..=RECORD_BYTES => RECV_BUFFER_BYTES,
            _ => PIECE_BYTES_MAX,
        };
        let mut buf = std::mem::replace(&mut self.incoming, AlignedBuf::empty());
        if buf.len() < size || (size == IDLE_BUFFER_BYTES && buf.len() > size) {
            let mut other = AlignedBuf::new(size);
            other[..held].copy_from_slice(&buf[self.from..self.to]);
            std::mem::replace(&mut buf, other).recycle();
        } else {
            buf.copy_within(self.from..self.to, 0);
        }
        (self.from, self.to) = (0, held);
        // Encrypted data is longer than the plain data in it, so at least this much follows.
        let follows = missing.saturating_sub(held).min(buf.len() - held);
        let all = all && follows > 0;
        let end = if all { held + follows } else { buf.len() };
        RecvBuffer { buf, from: held, to: end, wait_all: all }
    }

    /// Takes the buffer back, into which this many bytes were received.
    pub fn on_received(&mut self, buf: AlignedBuf, bytes: usize) {
        self.incoming = buf;
        self.to += bytes;
    }

    /// Encrypts the first of these parts, as many as fit into one buffer, and removes them.
    pub fn encrypt(&mut self, parts: &mut VecDeque<Bytes>) -> Result<Bytes, TlsError> {
        let all = KEY_UPDATE_BYTES + parts.iter().map(|part| sealed_len(part.len())).sum::<usize>();
        let mut out = AlignedBuf::new(if all > SMALL_BUFFER_BYTES { PIECE_BYTES_MAX } else { all });
        let mut len = 0;
        while let Some(part) = parts.front_mut() {
            let space = (out.len() - len).saturating_sub(KEY_UPDATE_BYTES);
            let is_whole = sealed_len(part.len()) <= space;
            let n = if is_whole { part.len() } else { space / sealed_len(RECORD_BYTES) * RECORD_BYTES };
            if n == 0 {
                break;
            }
            match self.tls.seal(&part[..n], &mut out[len..]) {
                Ok(sealed) => {
                    len += sealed;
                    part.advance(n);
                    if part.is_empty() {
                        parts.pop_front();
                    }
                }
                Err(TlsError::Needs(_)) if len > 0 => break,
                Err(TlsError::Needs(bytes)) => out = AlignedBuf::new(bytes),
                Err(error) => return Err(error),
            }
        }
        Ok(out.freeze(len))
    }
}
