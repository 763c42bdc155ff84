//! Encrypts and decrypts the data of a connection after its TLS handshake, with the keys that rustls has
//! agreed on. rustls could do this itself, but it copies each byte twice more, which takes longer than the
//! encryption.

use crate::tls::{RECORD_BYTES, TlsError, map_error, sealed_len};
use ring::aead::{AES_128_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use rustls::kernel::KernelConnection;
use rustls::{ConnectionTrafficSecrets, Error, ExtractedSecrets};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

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

/// Calculates the next key for sending if the argument is true, otherwise for receiving.
type KeySchedule = Box<dyn FnMut(bool) -> Result<Key, Error> + Send>;

/// What the two directions share. Only a change of keys takes a lock, so neither waits for the other's data.
struct Shared {
    schedule: Mutex<KeySchedule>,
    /// Whether the other side has asked for a new key.
    key_update_requested: AtomicBool,
    /// Set by the first record that is refused. It ends both directions.
    failure: OnceLock<TlsError>,
}

impl Shared {
    fn next_key(&self, sends: bool) -> Result<Key, Error> {
        let mut schedule = self.schedule.lock().expect("never poisoned");
        (*schedule)(sends)
    }
}

/// Takes over the traffic keys from rustls after the handshake.
pub(crate) fn take_over<Side: Send + 'static>(
    keys: ExtractedSecrets,
    mut rustls: KernelConnection<Side>,
) -> Result<(Sealer, Opener), Error> {
    let suite = rustls.negotiated_cipher_suite().tls13().expect("a cluster speaks only TLS 1.3");
    let records_max = suite.common.confidentiality_limit;
    let schedule: KeySchedule = Box::new(move |sends| {
        let (records, secrets) = if sends { rustls.update_tx_secret() } else { rustls.update_rx_secret() }?;
        Key::new(records, secrets)
    });
    let shared = Arc::new(Shared {
        schedule: Mutex::new(schedule),
        key_update_requested: AtomicBool::new(false),
        failure: OnceLock::new(),
    });
    let sealer = Sealer { key: Key::new(keys.tx.0, keys.tx.1)?, records_max, shared: shared.clone() };
    Ok((sealer, Opener { key: Key::new(keys.rx.0, keys.rx.1)?, shared }))
}

/// The sending direction of the record layer.
pub(crate) struct Sealer {
    pub key: Key,
    /// With one key, more records than this would be unsafe.
    records_max: u64,
    shared: Arc<Shared>,
}

impl Sealer {
    /// Encrypts all of `data` into `out`, and returns the number of bytes to send.
    pub fn seal(&mut self, data: &[u8], out: &mut [u8]) -> Result<usize, TlsError> {
        if let Some(failure) = self.shared.failure.get() {
            return Err(failure.clone());
        }
        let records = data.len().div_ceil(RECORD_BYTES) as u64;
        let is_used_up = self.key.sequence > 0 && self.key.sequence + records >= self.records_max;
        let is_requested = self.shared.key_update_requested.load(Ordering::Relaxed);
        let update: &[u8] = if is_used_up || is_requested { &KEY_UPDATE } else { &[] };
        let needed = sealed_len(update.len()) + sealed_len(data.len());
        if out.len() < needed {
            return Err(TlsError::Needs(needed));
        }
        let mut at = 0;
        if !update.is_empty() {
            self.shared.key_update_requested.store(false, Ordering::Relaxed);
            at = self.key.seal(HANDSHAKE, update, out);
            self.key = self.shared.next_key(true).map_err(|error| TlsError::Broken(error.to_string()))?;
        }
        for part in data.chunks(RECORD_BYTES) {
            at += self.key.seal(DATA, part, &mut out[at..]);
        }
        Ok(at)
    }

    #[cfg(test)]
    pub fn request_key_update(&self) {
        self.shared.key_update_requested.store(true, Ordering::Relaxed);
    }
}

/// The lengths of a record that has proved authentic.
pub(crate) struct Opened {
    pub wire_bytes: usize,
    /// Zero if the record is for TLS itself.
    pub data_bytes: usize,
}

/// The receiving direction of the record layer.
pub(crate) struct Opener {
    key: Key,
    shared: Arc<Shared>,
}

impl Opener {
    /// The first error of `open`, which must not be called again after it.
    pub fn failure(&self) -> Option<&TlsError> {
        self.shared.failure.get()
    }

    /// Decrypts the record at `memory[start..]`, and writes its data to the front of `memory`. Bytes behind
    /// the record stay as they are. Returns `None`, and changes nothing, if a part of the record is missing.
    pub fn open(&mut self, memory: &mut [u8], start: usize) -> Result<Option<Opened>, TlsError> {
        let opened = self.open_record(memory, start);
        opened.map_err(|error| self.shared.failure.get_or_init(|| map_error(error)).clone())
    }

    fn open_record(&mut self, memory: &mut [u8], start: usize) -> Result<Option<Opened>, Error> {
        let invalid = |why: &str| Err(Error::General(format!("the other side has sent {why}")));
        let Some(&head) = memory[start..].first_chunk::<HEAD_BYTES>() else { return Ok(None) };
        let len = usize::from(u16::from_be_bytes([head[3], head[4]]));
        if head[0] != DATA || len > SEALED_BYTES_MAX {
            return invalid("something that is no TLS record");
        }
        let Some(memory) = memory.get_mut(..start + HEAD_BYTES + len) else { return Ok(None) };
        let nonce = self.key.nonce();
        let opened = self.key.key.open_within(nonce, Aad::from(head), memory, start + HEAD_BYTES..);
        let padded: &[u8] = opened.map_err(|_| Error::DecryptError)?;
        // Strip the zero padding that may follow the content type.
        let end = padded.iter().rposition(|&byte| byte != 0);
        let (content, data) = end.map_or((0, padded), |end| (padded[end], &padded[..end]));
        let data_bytes = match (content, data) {
            (DATA, data) if data.len() <= RECORD_BYTES => data.len(),
            (ALERT, [_, why]) => return Err(Error::AlertReceived((*why).into())),
            (HANDSHAKE, [update @ .., asks @ (0 | 1)]) if *update == KEY_UPDATE[..4] => {
                self.shared.key_update_requested.fetch_or(*asks == 1, Ordering::Relaxed);
                self.key = self.shared.next_key(false)?;
                0
            }
            // Cairn uses no other messages after the handshake, and never splits one.
            _ => return invalid("a TLS message that must not follow the handshake"),
        };
        Ok(Some(Opened { wire_bytes: HEAD_BYTES + len, data_bytes }))
    }
}
