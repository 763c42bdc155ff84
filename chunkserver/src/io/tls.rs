//! Encrypts and decrypts the data of a connection. It does no I/O: `Sock` sends and receives.

use crate::io::buffers::AlignedBuf;
use bytes::{Buf, Bytes};
use common::limits::PIECE_BYTES_MAX;
use common::{ClusterId, PeerIdentity, PublicKey};
use common_net::{
    Credential, Decryptor, PooledBuffer, RECORD_BYTES, ReceiveSpace, Tls, TlsError, sealed_len,
};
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

impl PooledBuffer for AlignedBuf {
    fn acquire(len: usize) -> AlignedBuf {
        AlignedBuf::new(len)
    }

    fn release(self) {
        self.recycle();
    }
}

pub struct TlsSession {
    tls: Tls,
    pub decryptor: Box<Decryptor<AlignedBuf>>,
}

impl TlsSession {
    /// Wraps a completed handshake. `received` is the ciphertext that arrived behind it.
    pub fn new(mut tls: Tls, received: &[u8]) -> TlsSession {
        let decryptor = Box::new(Decryptor::new(&mut tls, received));
        TlsSession { tls, decryptor }
    }

    /// The member on the other side, by its certificate.
    pub fn identity(&self, cluster: ClusterId) -> PeerIdentity {
        self.tls.identity(cluster)
    }

    /// The authority that has signed the certificate of the other side.
    pub fn signer(&self, with: &Credential) -> Option<PublicKey> {
        self.tls.signer(with)
    }

    /// Whether bytes have arrived that no read has taken yet. They may be only a part of a record.
    pub fn has_data(&self) -> bool {
        self.decryptor.has_data()
    }

    /// Tells where to receive for a read that lacks `missing` bytes of `target`. An idle connection lacks
    /// none.
    pub fn space(&mut self, target: &mut [u8], missing: usize) -> ReceiveSpace<AlignedBuf> {
        let buffer_bytes = match missing {
            0 => IDLE_BUFFER_BYTES,
            1..=RECORD_BYTES => RECV_BUFFER_BYTES,
            _ => PIECE_BYTES_MAX,
        };
        self.decryptor.space(target, buffer_bytes)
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
