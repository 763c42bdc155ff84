//! TLS 1.3 without sockets: connections on tokio and those of the stores' data ports both use it. This folder
//! owns the keys of a session, and imports only `credentials` and the buffers of `host`.

pub(crate) mod decryptor;
pub(crate) mod encryptor;
pub(crate) mod handshake;
pub(crate) mod records;

use crate::Credential;
use crate::credentials::credential::member_of;
use common::{ClusterId, PeerIdentity, Principal, PublicKey, ServerId, StoreId};
use records::{Opener, RECORD_OVERHEAD_BYTES, Sealer};
use rustls::client::UnbufferedClientConnection;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::UnbufferedServerConnection;
use rustls::unbuffered::{ConnectionState, EncodeError, UnbufferedStatus};
use rustls::{AlertDescription, CertificateError, CommonState, Error};

/// First byte of a TLS connection. A plain one begins with the first letter of a frame's magic number.
pub const TLS_FIRST_BYTE: u8 = 0x16;

/// Maximum length of the plain data in a TLS record, in bytes.
pub const RECORD_BYTES: usize = 16 * 1024;

/// Size of the buffer that `Tls::seal` needs for this much data. A key update needs more, which `seal`
/// reports with `TlsError::Needs`.
pub const fn sealed_len(plain: usize) -> usize {
    plain + plain.div_ceil(RECORD_BYTES) * RECORD_OVERHEAD_BYTES
}

/// The server that a caller accepts at the other end of its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expected {
    /// Any master.
    Master,
    /// The master with this number.
    ThisMaster(u64),
    Server(ServerId),
    /// A store of this server. Its certificate names only the server, and its greeting the store.
    Store(ServerId, StoreId),
}

/// Why a TLS operation failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TlsError {
    /// The buffer is too small, nothing was done: repeat the call with one of this size.
    #[error("needs a buffer of {0} bytes")]
    Needs(usize),
    /// One side does not accept the other. Another attempt would end in the same way.
    #[error("{0}")]
    Refused(String),
    /// The connection is unusable.
    #[error("{0}")]
    Broken(String),
}

/// The state of rustls during the handshake.
enum Handshake {
    Client(Box<UnbufferedClientConnection>),
    Server(Box<UnbufferedServerConnection>),
}

/// One endpoint of a TLS session, without I/O. After the handshake, a `Decryptor` takes over the receiving
/// direction.
pub struct Tls {
    /// Exists until the handshake is complete.
    handshake: Option<Handshake>,
    /// Exists once the handshake is complete.
    sealer: Option<Box<Sealer>>,
    /// Exists from the end of the handshake until the `Decryptor` takes it.
    opener: Option<Box<Opener>>,
    /// The certificate of the other side, after the handshake.
    certificate: Option<CertificateDer<'static>>,
    /// Data that rustls has decrypted with the end of the handshake. The `Decryptor` takes it.
    plaintext: Vec<u8>,
    /// Messages of the handshake that have to be sent.
    handshake_output: Vec<u8>,
    /// Set by the first error. rustls may panic if it is used after that.
    failed: Option<TlsError>,
}

impl Tls {
    /// Begins a connection to a server.
    pub fn client(with: &Credential, expected: Expected) -> Result<Tls, TlsError> {
        let name = match expected {
            Expected::Master => Principal::any_master(with.cluster()),
            Expected::ThisMaster(id) => Principal::Master(id).name(with.cluster()),
            Expected::Server(id) | Expected::Store(id, _) => Principal::Server(id).name(with.cluster()),
        };
        let name = ServerName::try_from(name).map_err(|error| TlsError::Broken(error.to_string()))?;
        let conn = UnbufferedClientConnection::new(with.client_config.clone(), name).map_err(map_error)?;
        Ok(Tls::new(Handshake::Client(Box::new(conn))))
    }

    /// Accepts a connection.
    ///
    /// # Errors
    /// The credential has no certificate, so it can only be used to call.
    pub fn server(with: &Credential) -> Result<Tls, TlsError> {
        let missing = "a server needs a certificate: it has to join the cluster first";
        let config = with.server_config.as_ref().ok_or_else(|| TlsError::Refused(missing.into()))?;
        let conn = UnbufferedServerConnection::new(config.clone()).map_err(map_error)?;
        Ok(Tls::new(Handshake::Server(Box::new(conn))))
    }

    fn new(handshake: Handshake) -> Tls {
        Tls {
            handshake: Some(handshake),
            sealer: None,
            opener: None,
            certificate: None,
            plaintext: vec![],
            handshake_output: vec![],
            failed: None,
        }
    }

    /// Advances the handshake with the bytes in `received`, and appends the bytes to send to `out`, also
    /// after an error. Returns how many bytes the caller must remove from `received`, and whether the
    /// handshake is complete. A client begins with nothing received.
    ///
    /// A client's handshake is complete before the server has checked its certificate: a refusal comes from
    /// the first read.
    pub fn step_handshake(
        &mut self,
        received: &mut [u8],
        out: &mut Vec<u8>,
    ) -> Result<(usize, bool), TlsError> {
        self.check_usable()?;
        let result = self.advance(received);
        out.append(&mut self.handshake_output);
        result
    }

    /// Encrypts all of `plain` into `out`, and returns the number of bytes to send. They must be sent once,
    /// in the order of the calls.
    ///
    /// # Errors
    /// `Needs` if `out` is too small, which may also happen with a buffer of `sealed_len`.
    pub fn seal(&mut self, plain: &[u8], out: &mut [u8]) -> Result<usize, TlsError> {
        self.check_usable()?;
        self.sealer.as_mut().ok_or_else(handshake_incomplete)?.seal(plain, out)
    }

    /// Whether the other side has shown a certificate of a trusted authority.
    pub(crate) fn has_certified_peer(&self) -> bool {
        self.certificate.is_some()
    }

    /// The peer's identity according to its certificate. A member of another cluster counts as `Stranger`;
    /// the caller decides whether to accept it.
    pub fn identity(&self, cluster: ClusterId) -> PeerIdentity {
        match self.certificate.as_ref().and_then(|certificate| member_of(certificate, cluster)) {
            Some((who, key)) => PeerIdentity::Member { who, key },
            None => PeerIdentity::Stranger,
        }
    }

    /// The authority that has signed the certificate of the other end.
    pub fn signer(&self, with: &Credential) -> Option<PublicKey> {
        with.signer_of(self.certificate.as_ref()?)
    }

    fn check_usable(&self) -> Result<(), TlsError> {
        self.failed.clone().map_or(Ok(()), Err)
    }

    fn fail(&mut self, error: TlsError) -> TlsError {
        self.failed = Some(error.clone());
        error
    }

    /// Drives the handshake until rustls needs more input. Returns the number of bytes consumed, and whether
    /// the handshake is complete.
    fn advance(&mut self, received: &mut [u8]) -> Result<(usize, bool), TlsError> {
        let mut taken = 0;
        while let Some(handshake) = &mut self.handshake {
            let (used, next) =
                handshake.step(&mut received[taken..], &mut self.handshake_output, &mut self.plaintext);
            taken += used;
            match next {
                Ok(NextStep::Again) => {}
                Ok(NextStep::Wait) if !handshake.common().is_handshaking() => {
                    self.finish_handshake().map_err(|error| self.fail(map_error(error)))?;
                }
                // For a split message, rustls keeps offsets into `received`, and would panic with another
                // buffer. Our peers use rustls, which never splits our messages.
                Ok(NextStep::Wait) if begins_with_record(&received[taken..]) => {
                    let split = "the other side split a TLS handshake message";
                    return Err(self.fail(TlsError::Broken(split.into())));
                }
                Ok(NextStep::Wait) => return Ok((taken, false)),
                Err(error) => {
                    // Alerts are queued behind the error, and rustls gives them before it looks at any input.
                    while handshake.common().wants_write()
                        && handshake.step(&mut [], &mut self.handshake_output, &mut self.plaintext).1.is_ok()
                    {
                    }
                    return Err(self.fail(map_error(error)));
                }
            }
        }
        Ok((taken, true))
    }

    /// Extracts the traffic keys from rustls after the handshake.
    fn finish_handshake(&mut self) -> Result<(), Error> {
        let Some(handshake) = self.handshake.take() else { return Ok(()) };
        let certificates = handshake.common().peer_certificates();
        self.certificate =
            certificates.and_then(<[_]>::first).map(|certificate| certificate.clone().into_owned());
        let (sealer, opener) = match handshake {
            Handshake::Client(conn) => {
                let (keys, rustls) = conn.dangerous_into_kernel_connection()?;
                records::take_over(keys, rustls)?
            }
            Handshake::Server(conn) => {
                let (keys, rustls) = conn.dangerous_into_kernel_connection()?;
                records::take_over(keys, rustls)?
            }
        };
        self.sealer = Some(Box::new(sealer));
        self.opener = Some(Box::new(opener));
        Ok(())
    }
}

/// How to proceed after a step of the handshake.
enum NextStep {
    /// Call rustls again at once.
    Again,
    /// rustls needs more input, or the handshake is complete.
    Wait,
}

impl Handshake {
    fn common(&self) -> &CommonState {
        match self {
            Handshake::Client(conn) => conn,
            Handshake::Server(conn) => conn,
        }
    }

    /// Handles one state of rustls. Appends what has to be sent to `handshake_output`, and data that follows
    /// the handshake to `data`. Returns how many received bytes are used, and what is next.
    fn step(
        &mut self,
        received: &mut [u8],
        handshake_output: &mut Vec<u8>,
        data: &mut Vec<u8>,
    ) -> (usize, Result<NextStep, Error>) {
        match self {
            Handshake::Client(conn) => step(conn.process_tls_records(received), handshake_output, data),
            Handshake::Server(conn) => step(conn.process_tls_records(received), handshake_output, data),
        }
    }
}

fn step<Side>(
    status: UnbufferedStatus<'_, '_, Side>,
    handshake_output: &mut Vec<u8>,
    data: &mut Vec<u8>,
) -> (usize, Result<NextStep, Error>) {
    let mut taken = status.discard;
    let next = match status.state {
        Err(error) => return (taken, Err(error)),
        Ok(ConnectionState::ReadTraffic(mut traffic)) => {
            while let Some(record) = traffic.next_record() {
                match record {
                    Ok(record) => {
                        data.extend_from_slice(record.payload);
                        taken += record.discard;
                    }
                    Err(error) => return (taken, Err(error)),
                }
            }
            NextStep::Again
        }
        Ok(ConnectionState::EncodeTlsData(mut record)) => {
            let at = handshake_output.len();
            // The first call only asks for the size. If `record` is dropped before it is encoded, it is lost.
            if let Err(EncodeError::InsufficientSize(size)) = record.encode(&mut []) {
                handshake_output.resize(at + size.required_size, 0);
                let encoded = record.encode(&mut handshake_output[at..]);
                debug_assert_eq!(encoded.ok(), Some(size.required_size));
            }
            NextStep::Again
        }
        Ok(ConnectionState::TransmitTlsData(sent)) => {
            sent.done();
            NextStep::Again
        }
        Ok(
            ConnectionState::WriteTraffic(_)
            | ConnectionState::BlockedHandshake
            | ConnectionState::PeerClosed
            | ConnectionState::Closed,
        ) => NextStep::Wait,
        Ok(state) => return (taken, Err(Error::General(format!("unexpected state {state:?}")))),
    };
    (taken, Ok(next))
}

/// Whether the data begins with a complete record.
fn begins_with_record(data: &[u8]) -> bool {
    data.get(3..5).is_some_and(|len| data.len() >= 5 + usize::from(u16::from_be_bytes([len[0], len[1]])))
}

fn handshake_incomplete() -> TlsError {
    TlsError::Broken("the TLS handshake is not complete".into())
}

fn map_error(error: Error) -> TlsError {
    use CertificateError as Bad;
    TlsError::Refused(match error {
        Error::AlertReceived(
            AlertDescription::UnknownCA
            | AlertDescription::BadCertificate
            | AlertDescription::CertificateUnknown
            | AlertDescription::DecryptError,
        ) => "the other side refuses this certificate: it is of another cluster, or of an authority that is no \
              longer trusted. Use a credential file of this cluster"
            .into(),
        Error::AlertReceived(AlertDescription::CloseNotify) => {
            return TlsError::Broken("the other side has closed the connection".into());
        }
        Error::AlertReceived(alert) => format!("the other side refuses the TLS connection: {alert:?}"),
        Error::InvalidCertificate(Bad::UnknownIssuer | Bad::BadSignature) => {
            "the certificate of the other side is of another cluster, or of an authority that this credential file \
             does not name"
                .into()
        }
        Error::InvalidCertificate(Bad::NotValidForNameContext { expected, presented }) => {
            // rustls gives `DnsName("server1…")`.
            let presented: Vec<_> = presented.iter().filter_map(|name| name.split('"').nth(1)).collect();
            format!("expected {}, but found {}", expected.to_str(), presented.join(", "))
        }
        Error::InvalidCertificate(error) => format!("the certificate of the other side is invalid: {error}"),
        error => return TlsError::Broken(format!("TLS failed: {error}")),
    })
}

#[cfg(test)]
mod tests;
