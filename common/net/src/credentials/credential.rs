//! Credential files, and the TLS configurations built from them.

use crate::credentials::authority::{public_key, trust_anchor};
use crate::credentials::hex;
use common::{ClusterId, Principal, PublicKey, Secret};
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::{CryptoProvider, ring as provider};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, UnixTime};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::time_provider::TimeProvider;
use rustls::{ClientConfig, RootCertStore, ServerConfig, version::TLS13};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::{Arc, LazyLock, PoisonError, RwLock, RwLockReadGuard};
use std::time::Duration;

/// The file that names a cluster, such as `cluster.toml`. If the cluster has certificates, it also contains
/// the caller's, and is a secret.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CredentialFile {
    /// The cluster id: 16 hexadecimal digits.
    pub cluster: String,
    /// Addresses of the masters.
    pub masters: Vec<String>,
    /// Public keys of the authorities that may sign certificates, in hexadecimal.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub authority: Vec<String>,
    /// The owner's certificate: DER in hexadecimal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<String>,
    /// The owner's private key: PKCS#8 in hexadecimal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The directory where `cairn ls` and `cairn mount` begin if none is named. A client that is limited to a
    /// directory has it here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
}

impl fmt::Debug for CredentialFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CredentialFile")
            .field("cluster", &self.cluster)
            .field("masters", &self.masters)
            .field("authority", &self.authority)
            .finish_non_exhaustive()
    }
}

impl CredentialFile {
    /// Parses the text of such a file.
    ///
    /// # Errors
    /// Names the line, but does not show it, unlike the errors of `toml`: it can contain the private key.
    pub fn parse(text: &str) -> Result<CredentialFile, String> {
        toml::from_str(text).map_err(|error| {
            let line = error.span().map_or(1, |span| text[..span.start].matches('\n').count() + 1);
            format!("line {line}: {}", error.message())
        })
    }

    /// The file of a member with this certificate (DER) and private key (PKCS#8).
    pub fn of_member(
        cluster: ClusterId,
        masters: &[String],
        authorities: &[PublicKey],
        certificate: &[u8],
        key: &Secret,
    ) -> CredentialFile {
        CredentialFile {
            cluster: cluster.to_string(),
            masters: masters.to_vec(),
            authority: authorities.iter().map(PublicKey::to_string).collect(),
            certificate: Some(hex::encode(certificate)),
            key: Some(hex::encode(&key.0)),
            path: None,
        }
    }

    /// A copy of this file with other trusted authorities, and with a new certificate (DER) if there is one.
    pub fn renewed(&self, authority: Vec<String>, certificate: Option<&[u8]>) -> CredentialFile {
        CredentialFile {
            authority,
            certificate: certificate.map(hex::encode).or_else(|| self.certificate.clone()),
            ..self.clone()
        }
    }

    /// The private key from an unfinished join, if the file has a key but no certificate.
    pub fn begun_key(&self) -> Option<Secret> {
        let key = self.key.as_ref().filter(|_| self.certificate.is_none())?;
        hex::decode(key).map(Secret)
    }
}

/// A process's certificate and private key, and the authorities that it trusts.
pub struct Credential {
    cluster: ClusterId,
    authorities: Vec<PublicKey>,
    member: Option<(Principal, PublicKey)>,
    /// The authority that has signed the owner's certificate.
    signer: Option<PublicKey>,
    pub(crate) client_config: Arc<ClientConfig>,
    pub(crate) server_config: Option<Arc<ServerConfig>>,
}

impl fmt::Debug for Credential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Credential({:?} of {})", self.principal(), self.cluster)
    }
}

impl Credential {
    /// The credential in a file; `None` if the file is of an open cluster.
    ///
    /// # Errors
    /// Names the field that is wrong, and the remedy.
    pub fn of(file: &CredentialFile) -> Result<Option<Arc<Credential>>, String> {
        Credential::with_provider(file, &PROVIDER)
    }

    pub(crate) fn with_provider(
        file: &CredentialFile,
        provider: &Arc<CryptoProvider>,
    ) -> Result<Option<Arc<Credential>>, String> {
        let cluster = u64::from_str_radix(&file.cluster, 16).map_err(|_| "cluster: 16 hexadecimal digits")?;
        let cluster = ClusterId(cluster);
        let (certificate, key) = match (&file.authority[..], &file.certificate, &file.key) {
            ([], None, None) => return Ok(None),
            ([_, ..], Some(certificate), Some(key)) => (certificate, key),
            ([_, ..], None, Some(_)) => {
                return Err(
                    "this host has not joined the cluster yet: repeat the command with --join TOKEN".into()
                );
            }
            // The host has joined as a chunkserver only.
            ([_, ..], None, None) => {
                return Err("this host may not use the cluster's files: copy a file here that \
                            `cairn admin client add` makes, and name it with --cluster"
                    .into());
            }
            _ => {
                return Err("a credential file has all of authority, certificate and key, or, for an open \
                            cluster, none of them: copy the whole file again"
                    .into());
            }
        };
        let mut authorities = vec![];
        for text in &file.authority {
            let key = hex::decode(text).and_then(|bytes| bytes.try_into().ok());
            authorities.push(PublicKey(key.ok_or("authority: each one has 64 hexadecimal digits")?));
        }
        let certificate = hex::decode(certificate).ok_or("certificate: not hexadecimal")?;
        let secret = Secret(hex::decode(key).ok_or("key: not hexadecimal")?);
        let key = public_key(&secret).map_err(|error| format!("key: {error}"))?;
        let certificate = CertificateDer::from(certificate);
        let (principal, certified) =
            member_of(&certificate, cluster).ok_or("certificate: names no member of this cluster")?;
        if certified != key {
            return Err("certificate and key do not belong together: copy the whole file again".into());
        }

        let roots = roots(&authorities);
        let signer = signer_of(&certificate, &authorities);
        let chain = vec![certificate];
        let private = || PrivateKeyDer::from(PrivatePkcs8KeyDer::from(secret.0.clone()));
        let mut calling = client_config_builder(provider, roots.clone())
            .with_client_auth_cert(chain.clone(), private())
            .map_err(|error| format!("certificate: {error}"))?;
        if !matches!(principal, Principal::Client(_)) {
            calling.alpn_protocols = vec![SERVER_PROTOCOL.to_vec()];
        }
        let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider.clone())
            // `Join` comes from a host that has no certificate yet.
            .allow_unauthenticated()
            .clear_root_hint_subjects()
            .build()
            .map_err(|error| format!("authority: {error}"))?;
        let mut serving = ServerConfig::builder_with_details(provider.clone(), Arc::new(FixedTime))
            .with_protocol_versions(&[&TLS13])
            .expect("the provider has suites of TLS 1.3")
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain, private())
            .map_err(|error| format!("certificate: {error}"))?;
        serving.send_tls13_tickets = 0;
        serving.enable_secret_extraction = true;
        serving.session_storage = Arc::new(NoServerSessionStorage {});
        Ok(Some(Arc::new(Credential {
            cluster,
            authorities,
            member: Some((principal, key)),
            signer,
            client_config: Arc::new(without_sessions(calling)),
            server_config: Some(Arc::new(serving)),
        })))
    }

    /// A credential that verifies masters but has no certificate of its own, for a host that is joining.
    pub fn stranger(cluster: ClusterId, authority: PublicKey) -> Arc<Credential> {
        let calling = client_config_builder(&PROVIDER, roots(&[authority])).with_no_client_auth();
        Arc::new(Credential {
            cluster,
            authorities: vec![authority],
            member: None,
            signer: None,
            client_config: Arc::new(without_sessions(calling)),
            server_config: None,
        })
    }

    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// The member named in the certificate; `None` without a certificate.
    pub fn principal(&self) -> Option<Principal> {
        self.member.map(|(who, _)| who)
    }

    /// Whether certificates of this authority are accepted.
    pub fn trusts(&self, authority: &PublicKey) -> bool {
        self.authorities.contains(authority)
    }

    /// The authorities whose certificates are accepted.
    pub fn authorities(&self) -> &[PublicKey] {
        &self.authorities
    }

    /// The authority that has signed the owner's certificate, if it is trusted.
    pub fn signer(&self) -> Option<PublicKey> {
        self.signer
    }

    /// Whether both credentials have the same certificate.
    pub fn shows_the_same(&self, other: &Credential) -> bool {
        (self.member, self.signer) == (other.member, other.signer)
    }

    /// The trusted authority that has signed a certificate.
    pub(crate) fn signer_of(&self, certificate: &CertificateDer<'_>) -> Option<PublicKey> {
        signer_of(certificate, &self.authorities)
    }

    /// The owner's public key.
    pub fn key(&self) -> Option<PublicKey> {
        self.member.map(|(_, key)| key)
    }
}

/// Whether a process that has a credential allows plaintext connections. Without a credential, this has no
/// effect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Plain {
    /// Both incoming and outgoing connections require TLS.
    #[default]
    Refused,
    /// Incoming connections may be plaintext, outgoing ones require TLS. Masters of a permissive cluster use
    /// this.
    Accepted,
    /// Incoming connections may be plaintext, and outgoing ones fall back to it if a server cannot be reached
    /// by TLS.
    Used,
}

#[derive(Debug, Default)]
struct CredentialState {
    credential: Option<Arc<Credential>>,
    plain: Plain,
}

/// The credential of a process: empty in an open cluster. It can be replaced while connections exist.
#[derive(Clone, Debug, Default)]
pub struct Credentials(Arc<RwLock<CredentialState>>);

impl Credentials {
    fn state(&self) -> RwLockReadGuard<'_, CredentialState> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// The current credential; `None` in an open cluster.
    pub fn get(&self) -> Option<Arc<Credential>> {
        self.state().credential.clone()
    }

    /// Replaces the credential for all future connections.
    pub fn set(&self, credential: Arc<Credential>) {
        self.0.write().unwrap_or_else(PoisonError::into_inner).credential = Some(credential);
    }

    /// The policy for plaintext connections, which applies once the process has a credential.
    pub fn plain(&self) -> Plain {
        self.state().plain
    }

    /// Sets the plaintext policy for all future connections.
    pub fn set_plain(&self, plain: Plain) {
        self.0.write().unwrap_or_else(PoisonError::into_inner).plain = plain;
    }

    /// Whether callers without TLS are served.
    pub fn accept_plain(&self) -> bool {
        let state = self.state();
        state.credential.is_none() || state.plain != Plain::Refused
    }

    /// Whether the process itself may call without TLS.
    pub fn may_call_plain(&self) -> bool {
        let state = self.state();
        state.credential.is_none() || state.plain == Plain::Used
    }
}

impl From<Option<Arc<Credential>>> for Credentials {
    fn from(credential: Option<Arc<Credential>>) -> Credentials {
        Credentials(Arc::new(RwLock::new(CredentialState { credential, plain: Plain::default() })))
    }
}

fn signer_of(certificate: &CertificateDer<'_>, authorities: &[PublicKey]) -> Option<PublicKey> {
    let certificate = webpki::EndEntityCert::try_from(certificate).ok()?;
    let has_signed = |key: &&PublicKey| *trust_anchor(key).subject == *certificate.issuer();
    authorities.iter().find(has_signed).copied()
}

/// The member that a certificate names, and its public key; `None` for another cluster's certificate. Says
/// nothing of who signed it.
pub(crate) fn member_of(
    certificate: &CertificateDer<'_>,
    cluster: ClusterId,
) -> Option<(Principal, PublicKey)> {
    let certificate = webpki::EndEntityCert::try_from(certificate).ok()?;
    let who = certificate.valid_dns_names().find_map(|name| Principal::parse(name, cluster))?;
    let info = certificate.subject_public_key_info();
    Some((who, PublicKey(*info.last_chunk()?)))
}

/// Servers offer this application protocol (ALPN), so that a master can tell their handshakes from those of a
/// crowd before it has spent time on them. Nobody selects it.
pub(crate) const SERVER_PROTOCOL: &[u8] = b"cairn-server";

/// The `ring` crypto provider, restricted to its fastest cipher and key exchange. It is not installed as the
/// process's default, since a program that uses the client library may have its own.
static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    #[expect(deprecated, reason = "ring has no post-quantum key exchange")]
    Arc::new(CryptoProvider {
        cipher_suites: vec![provider::cipher_suite::TLS13_AES_128_GCM_SHA256],
        kx_groups: vec![provider::kx_group::X25519],
        ..provider::default_provider()
    })
});

/// Certificates never expire, so a wrong clock must not matter.
#[derive(Debug)]
struct FixedTime;

impl TimeProvider for FixedTime {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_secs(1 << 31)))
    }
}

fn roots(authorities: &[PublicKey]) -> Arc<RootCertStore> {
    Arc::new(RootCertStore { roots: authorities.iter().map(trust_anchor).collect() })
}

fn client_config_builder(
    provider: &Arc<CryptoProvider>,
    roots: Arc<RootCertStore>,
) -> rustls::ConfigBuilder<ClientConfig, rustls::client::WantsClientCert> {
    let verifier = WebPkiServerVerifier::builder_with_provider(roots, provider.clone())
        .build()
        .expect("there is at least one authority");
    ClientConfig::builder_with_details(provider.clone(), Arc::new(FixedTime))
        .with_protocol_versions(&[&TLS13])
        .expect("the provider has suites of TLS 1.3")
        .with_webpki_verifier(verifier)
}

/// Disables session resumption, which would skip the certificate checks, and SNI, which would expose the
/// server's name. Enables key extraction for `Records`.
fn without_sessions(mut config: ClientConfig) -> ClientConfig {
    config.enable_secret_extraction = true;
    config.resumption = Resumption::disabled();
    config.enable_sni = false;
    config
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Authority;

    #[test]
    fn the_file_of_an_open_cluster_is_read_and_written_as_before() {
        let text = "cluster = \"00000000000000aa\"\nmasters = [\"127.0.0.1:7000\", \"127.0.0.1:7001\"]\n";
        let file = CredentialFile::parse(text).unwrap();
        assert_eq!(file.masters, ["127.0.0.1:7000", "127.0.0.1:7001"]);
        assert!(Credential::of(&file).unwrap().is_none());
        assert_eq!(toml::to_string(&file).unwrap(), text);
        assert!(CredentialFile::parse(&format!("{text}keys = \"\"\n")).is_err());
    }

    #[test]
    fn a_credential_file_is_read_back_and_damage_is_named() {
        let authority = Authority::new();
        let cluster = ClusterId(0xaa);
        let (written, key) = authority.credential(cluster, &["127.0.0.1:7000".into()], Principal::Master(1));
        let text = toml::to_string(&written).unwrap();
        let file = CredentialFile::parse(&text).unwrap();
        let credential = Credential::of(&file).unwrap().unwrap();
        assert_eq!((credential.principal(), credential.key()), (Some(Principal::Master(1)), Some(key)));
        assert_eq!(credential.cluster(), cluster);
        for text in [format!("{file:?}"), format!("{credential:?}")] {
            assert!(!text.contains(&file.key.clone().unwrap()), "{text}");
        }
        let error = CredentialFile::parse(&text.replace("key = ", "keys = ")).unwrap_err();
        assert!(error.starts_with("line 5: unknown field `keys`") && !error.contains("3053"), "{error}");

        let (other, _) = authority.credential(cluster, &[], Principal::Master(1));
        type Damage = fn(&mut CredentialFile, &CredentialFile);
        let damage: [(&str, Damage); 9] = [
            ("cluster: 16", |file, _| file.cluster = "x".into()),
            ("names no member of this cluster", |file, _| file.cluster = "ab".into()),
            ("all of authority, certificate and key", |file, _| file.authority.clear()),
            ("all of authority, certificate and key", |file, _| file.key = None),
            ("has not joined the cluster yet", |file, _| file.certificate = None),
            ("authority: each", |file, _| file.authority[0].truncate(62)),
            ("certificate: ", |file, _| file.certificate = Some("3000".into())),
            ("key: ", |file, _| file.key.as_mut().unwrap().truncate(20)),
            ("do not belong together", |file, other| file.key = other.key.clone()),
        ];
        for (expected, change) in damage {
            let mut damaged = file.clone();
            change(&mut damaged, &other);
            let error = Credential::of(&damaged).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
