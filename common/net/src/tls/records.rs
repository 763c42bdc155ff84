//! Encrypts and decrypts the data of a connection after its TLS handshake, with the keys that rustls has
//! agreed on. rustls could do this itself, but it copies each byte twice more, which takes longer than the
//! encryption.

use crate::tls::{RECORD_BYTES, TlsError, sealed_len};
use ring::aead::{AES_128_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use rustls::kernel::KernelConnection;
use rustls::{ConnectionTrafficSecrets, Error, ExtractedSecrets};

/// Size of a TLS record header: type, version and length.
const HEAD_BYTES: usize = 5;
/// Size of the AES-GCM authentication tag.
const TAG_BYTES: usize = 16;
/// Number of bytes that a record has in addition to its data. One of them is the type of its content.
pub(crate) const RECORD_OVERHEAD_BYTES: usize = HEAD_BYTES + 1 + TAG_BYTES;
/// The standard allows this many bytes after the head.
const SEALED_BYTES_MAX: usize = RECORD_BYTES + 256;

/// TLS content types.
const ALERT: u8 = 21;
const HANDSHAKE: u8 = 22;
const DATA: u8 = 23;

/// The handshake message `KeyUpdate`: the sender uses its next key from now on. With 1 at the end, it asks
/// the other side to do the same.
const KEY_UPDATE: [u8; 5] = [24, 0, 0, 1, 0];

/// The key of one direction.
pub(crate) struct Key {
    key: LessSafeKey,
    iv: [u8; NONCE_LEN],
    /// Number of records processed with this key: the next sequence number.
    sequence: u64,
}

impl Key {
    fn new(records: u64, secrets: ConnectionTrafficSecrets) -> Result<Key, Error> {
        let unusable = || Error::General("the connection uses another cipher than AES-128-GCM".into());
        let ConnectionTrafficSecrets::Aes128Gcm { key, iv } = secrets else { return Err(unusable()) };
        let key = UnboundKey::new(&AES_128_GCM, key.as_ref()).map_err(|_| unusable())?;
        let iv = iv.as_ref().try_into().map_err(|_| unusable())?;
        Ok(Key { key: LessSafeKey::new(key), iv, sequence: records })
    }

    /// The nonce for the next record: the IV combined with the sequence number.
    fn nonce(&mut self) -> Nonce {
        let mut nonce = self.iv;
        let number = &mut nonce[NONCE_LEN - 8..];
        number.iter_mut().zip(self.sequence.to_be_bytes()).for_each(|(byte, with)| *byte ^= with);
        self.sequence += 1;
        Nonce::assume_unique_for_key(nonce)
    }

    /// Writes a record to the front of `out`, and returns its length.
    pub fn seal(&mut self, content: u8, data: &[u8], out: &mut [u8]) -> usize {
        let len = data.len() + 1 + TAG_BYTES;
        let [high, low] = (len as u16).to_be_bytes();
        let head = [DATA, 3, 3, high, low];
        out[..HEAD_BYTES].copy_from_slice(&head);
        let (sealed, tag) = out[HEAD_BYTES..HEAD_BYTES + len].split_at_mut(data.len() + 1);
        sealed[..data.len()].copy_from_slice(data);
        sealed[data.len()] = content;
        let nonce = self.nonce();
        let sum = self.key.seal_in_place_separate_tag(nonce, Aad::from(head), sealed);
        tag.copy_from_slice(sum.expect("a record is shorter than the cipher's limit").as_ref());
        HEAD_BYTES + len
    }
}

/// The TLS record layer for both directions of a connection.
pub(crate) struct Records {
    pub send_key: Key,
    receive_key: Key,
    /// Calculates the next key for sending if the argument is true, otherwise for receiving.
    next_key: Box<dyn FnMut(bool) -> Result<Key, Error> + Send>,
    /// With one key, more records than this would be unsafe.
    records_max: u64,
    /// Whether the other side has asked for a new key.
    key_update_requested: bool,
}

impl Records {
    /// Takes over the traffic keys from rustls after the handshake.
    pub fn new<Side: Send + 'static>(
        keys: ExtractedSecrets,
        mut rustls: KernelConnection<Side>,
    ) -> Result<Records, Error> {
        let suite = rustls.negotiated_cipher_suite().tls13().expect("a cluster speaks only TLS 1.3");
        Ok(Records {
            send_key: Key::new(keys.tx.0, keys.tx.1)?,
            receive_key: Key::new(keys.rx.0, keys.rx.1)?,
            records_max: suite.common.confidentiality_limit,
            next_key: Box::new(move |sends| {
                let (records, secrets) =
                    if sends { rustls.update_tx_secret() } else { rustls.update_rx_secret() }?;
                Key::new(records, secrets)
            }),
            key_update_requested: false,
        })
    }

    /// Encrypts all of `data` into `out`, and returns the number of bytes to send.
    pub fn seal(&mut self, data: &[u8], out: &mut [u8]) -> Result<usize, TlsError> {
        let records = data.len().div_ceil(RECORD_BYTES) as u64;
        let is_used_up = self.send_key.sequence > 0 && self.send_key.sequence + records >= self.records_max;
        let update: &[u8] = if is_used_up || self.key_update_requested { &KEY_UPDATE } else { &[] };
        let needed = sealed_len(update.len()) + sealed_len(data.len());
        if out.len() < needed {
            return Err(TlsError::Needs(needed));
        }
        let mut at = 0;
        if !update.is_empty() {
            at = self.send_key.seal(HANDSHAKE, update, out);
            self.send_key = (self.next_key)(true).map_err(|error| TlsError::Broken(error.to_string()))?;
            self.key_update_requested = false;
        }
        for part in data.chunks(RECORD_BYTES) {
            at += self.send_key.seal(DATA, part, &mut out[at..]);
        }
        Ok(at)
    }

    /// Decrypts the first record of `received`. Returns its length, and its data, which is empty if the
    /// record is for TLS itself. `None` if a part of the record is missing.
    pub fn open<'a>(&mut self, received: &'a mut [u8]) -> Result<Option<(usize, &'a [u8])>, Error> {
        let invalid = |why: &str| Err(Error::General(format!("the other side has sent {why}")));
        let Some((head, rest)) = received.split_first_chunk_mut::<HEAD_BYTES>() else { return Ok(None) };
        let len = usize::from(u16::from_be_bytes([head[3], head[4]]));
        if head[0] != DATA || len > SEALED_BYTES_MAX {
            return invalid("something that is no TLS record");
        }
        let Some(sealed) = rest.get_mut(..len) else { return Ok(None) };
        let nonce = self.receive_key.nonce();
        let opened = self.receive_key.key.open_in_place(nonce, Aad::from(*head), sealed);
        let padded: &[u8] = opened.map_err(|_| Error::DecryptError)?;
        // Strip the zero padding that may follow the content type.
        let end = padded.iter().rposition(|&byte| byte != 0);
        let (content, data) = end.map_or((0, padded), |end| (padded[end], &padded[..end]));
        let data = match (content, data) {
            (DATA, data) if data.len() <= RECORD_BYTES => data,
            (ALERT, [_, why]) => return Err(Error::AlertReceived((*why).into())),
            (HANDSHAKE, [update @ .., asks @ (0 | 1)]) if *update == KEY_UPDATE[..4] => {
                self.key_update_requested |= *asks == 1;
                self.receive_key = (self.next_key)(false)?;
                &[]
            }
            // Cairn uses no other messages after the handshake, and never splits one.
            _ => return invalid("a TLS message that must not follow the handshake"),
        };
        Ok(Some((HEAD_BYTES + len, data)))
    }
}
