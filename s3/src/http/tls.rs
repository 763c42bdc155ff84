//! The gateway's certificate, which is read again when its files change.

use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio_rustls::TlsAcceptor;

const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

/// The contents of the files with the chain and with the key.
#[derive(PartialEq)]
struct PemFiles {
    chain: Vec<u8>,
    key: Vec<u8>,
}

pub struct Certificate {
    chain_file: PathBuf,
    key_file: PathBuf,
    in_use: Mutex<(PemFiles, TlsAcceptor)>,
}

impl Certificate {
    pub async fn read(chain_file: PathBuf, key_file: PathBuf) -> Result<Certificate, String> {
        let pems = PemFiles { chain: read(&chain_file).await?, key: read(&key_file).await? };
        let acceptor = acceptor(&chain_file, &key_file, &pems)?;
        Ok(Certificate { chain_file, key_file, in_use: Mutex::new((pems, acceptor)) })
    }

    pub fn acceptor(&self) -> TlsAcceptor {
        self.in_use.lock().expect("never poisoned").1.clone()
    }

    /// Why clients refuse the certificate in use at this time, whichever authorities they trust.
    fn why_invalid(&self, now: UnixTime) -> Option<&'static str> {
        let own =
            CertificateDer::from_pem_slice(&self.in_use.lock().expect("never poisoned").0.chain).ok()?;
        let own = webpki::EndEntityCert::try_from(&own).ok()?;
        // The period is checked before the issuer.
        match own.verify_for_usage(&[], &[], &[], now, webpki::KeyUsage::server_auth(), None, None).err()? {
            webpki::Error::CertExpired { .. } => Some("the certificate has expired"),
            webpki::Error::CertNotValidYet { .. } => Some("the certificate is not valid yet"),
            _ => None,
        }
    }

    /// Reloads the files periodically. While certificate and key do not match, the previous pair stays in
    /// use.
    pub async fn refresh_forever(&self) {
        let mut last_error = None;
        let mut was_invalid = None;
        loop {
            let invalid = self.why_invalid(UnixTime::now());
            if let Some(why) = invalid.filter(|_| invalid != was_invalid) {
                let file = self.chain_file.display();
                tracing::error!(%file, "{why}, so clients refuse it: replace the file, or check this machine's clock");
            }
            was_invalid = invalid;
            tokio::time::sleep(RELOAD_INTERVAL).await;
            let error = self.reload().await.err();
            if let Some(error) = error.as_ref().filter(|_| error != last_error) {
                tracing::warn!(%error, "the earlier certificate stays in use");
            }
            last_error = error;
        }
    }

    async fn reload(&self) -> Result<(), String> {
        let pems = PemFiles { chain: read(&self.chain_file).await?, key: read(&self.key_file).await? };
        let mut in_use = self.in_use.lock().expect("never poisoned");
        if in_use.0 != pems {
            let acceptor = acceptor(&self.chain_file, &self.key_file, &pems)?;
            *in_use = (pems, acceptor);
            tracing::info!(file = %self.chain_file.display(), "using a new certificate");
        }
        Ok(())
    }
}

async fn read(file: &Path) -> Result<Vec<u8>, String> {
    let bytes =
        tokio::fs::read(file).await.map_err(|error| format!("cannot read {}: {error}", file.display()))?;
    // Some editors begin a file with a byte order mark.
    Ok(bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes).to_vec())
}

fn acceptor(
    chain_file: &Path,
    key_file: &Path,
    PemFiles { chain, key }: &PemFiles,
) -> Result<TlsAcceptor, String> {
    let chain_file = chain_file.display();
    let key_file = key_file.display();
    let chain = CertificateDer::pem_slice_iter(chain).collect::<Result<Vec<_>, _>>().ok();
    let chain = chain.filter(|chain| !chain.is_empty());
    let chain = chain.ok_or_else(|| format!("{chain_file} has no certificate in PEM"))?;
    let key = PrivateKeyDer::from_pem_slice(key)
        .map_err(|_| format!("{key_file} has no private key in PEM without a password"))?;
    #[expect(deprecated, reason = "ring has no post-quantum key exchange")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key))
        .map_err(|error| {
            format!("cannot use the certificate {chain_file} with the key {key_file}: {error}. It must be of X.509 version 3, \
                with a key of RSA, ECDSA P-256 or P-384, or Ed25519")
        })?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Arc::new(config).into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use data_encoding::BASE64;

    fn new_pems() -> PemFiles {
        let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let pem = |name: &str, der: &[u8]| {
            format!("-----BEGIN {name}-----\n{}\n-----END {name}-----\n", BASE64.encode(der)).into_bytes()
        };
        PemFiles {
            chain: pem("CERTIFICATE", made.cert.der()),
            key: pem("PRIVATE KEY", &made.signing_key.serialize_der()),
        }
    }

    #[tokio::test]
    async fn a_certificate_outside_its_period_is_noticed_also_behind_a_byte_order_mark() {
        let dir = tempfile::tempdir().unwrap();
        let [chain_file, key_file] = ["cert", "key"].map(|name| dir.path().join(name));
        let PemFiles { chain, key } = new_pems();
        std::fs::write(&chain_file, ["\u{feff}".as_bytes(), &chain].concat()).unwrap();
        std::fs::write(&key_file, key).unwrap();
        let certificate = Certificate::read(chain_file, key_file).await.unwrap();
        let in_year =
            |year: u64| UnixTime::since_unix_epoch(Duration::from_secs((year - 1970) * 365 * 86_400));
        assert_eq!(
            [1971, 2030, 5000].map(|year| certificate.why_invalid(in_year(year))),
            [Some("the certificate is not valid yet"), None, Some("the certificate has expired")]
        );
    }

    #[tokio::test]
    async fn a_new_certificate_is_used_as_soon_as_its_key_is_there() {
        let dir = tempfile::tempdir().unwrap();
        let [chain_file, key_file] = ["cert", "key"].map(|name| dir.path().join(name));
        let old = new_pems();
        let new = new_pems();
        std::fs::write(&chain_file, &old.chain).unwrap();
        std::fs::write(&key_file, &old.key).unwrap();
        let certificate = Certificate::read(chain_file.clone(), key_file.clone()).await.unwrap();
        let first = certificate.acceptor();
        let is_first = || Arc::ptr_eq(certificate.acceptor().config(), first.config());
        std::fs::write(&chain_file, &new.chain).unwrap();
        assert!(certificate.reload().await.is_err() && is_first());
        std::fs::write(&key_file, &new.key).unwrap();
        assert!(certificate.reload().await.is_ok() && !is_first());
    }
}
