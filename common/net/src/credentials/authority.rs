//! The authority of a cluster, which signs the certificates of its members.

use crate::CredentialFile;
use common::{ClusterId, Principal, PublicKey, Secret};
use rcgen::{CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, Issuer, KeyPair};
use ring::rand::SystemRandom;
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use rustls::pki_types::{Der, TrustAnchor};

/// Makes an Ed25519 key pair. The private key is in PKCS#8, as in a credential file.
pub fn new_key() -> (Secret, PublicKey) {
    let private =
        Ed25519KeyPair::generate_pkcs8(&SystemRandom::new()).expect("the kernel gives random numbers");
    let secret = Secret(private.as_ref().to_vec());
    let public = public_key(&secret).expect("ring reads its own keys");
    (secret, public)
}

/// The public half of a private key.
pub fn public_key(private: &Secret) -> Result<PublicKey, String> {
    let pair = Ed25519KeyPair::from_pkcs8(&private.0).map_err(|error| format!("no Ed25519 key: {error}"))?;
    Ok(PublicKey(pair.public_key().as_ref().try_into().expect("an Ed25519 public key has 32 bytes")))
}

/// The private key with which a cluster's masters sign certificates.
pub struct Authority {
    secret: Secret,
    public: PublicKey,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    /// Creates an authority with a fresh key pair.
    #[expect(clippy::new_without_default, reason = "each one is different")]
    pub fn new() -> Authority {
        Authority::from_secret(&new_key().0).expect("a new key is valid")
    }

    /// Restores an authority from its private key. Fails unless `secret` is an Ed25519 key in PKCS#8.
    pub fn from_secret(secret: &Secret) -> Result<Authority, String> {
        let public = public_key(secret)?;
        let pair = KeyPair::try_from(secret.0.as_slice()).map_err(|error| error.to_string())?;
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, issuer_name(&public));
        Ok(Authority { secret: secret.clone(), public, issuer: Issuer::new(params, pair) })
    }

    pub fn secret(&self) -> Secret {
        self.secret.clone()
    }

    /// The public key with which members verify each other's certificates.
    pub fn public(&self) -> PublicKey {
        self.public
    }

    /// The certificate in DER for the member that has this key. It never expires.
    pub fn sign(&self, cluster: ClusterId, who: Principal, key: &PublicKey) -> Vec<u8> {
        let mut names = vec![who.name(cluster)];
        let mut usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if matches!(who, Principal::Master(_)) {
            names.push(Principal::any_master(cluster));
        }
        if !matches!(who, Principal::Client(_)) {
            usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        let mut params = CertificateParams::new(names).expect("names of members are valid in DNS");
        params.distinguished_name = DistinguishedName::new();
        params.extended_key_usages = usages;
        params.not_before = rcgen::date_time_ymd(1970, 1, 1);
        // RFC 5280, section 4.1.2.5, defines this time as "no end".
        params.not_after = rcgen::date_time_ymd(9999, 12, 31) + std::time::Duration::from_secs(86_399);
        let certificate = params.signed_by(&Subject(key), &self.issuer).expect("ring signs with a valid key");
        certificate.der().to_vec()
    }

    /// Makes a key and a credential file for a new member, and returns the public key for the masters' state.
    pub fn credential(
        &self,
        cluster: ClusterId,
        masters: &[String],
        who: Principal,
    ) -> (CredentialFile, PublicKey) {
        let (secret, key) = new_key();
        let certificate = self.sign(cluster, who, &key);
        (CredentialFile::of_member(cluster, masters, &[self.public], &certificate, &secret), key)
    }
}

/// The name of an authority in the certificates that it has signed.
fn issuer_name(key: &PublicKey) -> String {
    key.to_string()[..16].into()
}

/// The trust anchor with which rustls verifies certificates that the owner of this key has signed. Both
/// fields are in DER, but without the SEQUENCE around them.
pub(crate) fn trust_anchor(key: &PublicKey) -> TrustAnchor<'static> {
    // A set with one attribute: common name (2.5.4.3), as UTF-8 text.
    let mut subject = vec![0x31, 25, 0x30, 23, 0x06, 3, 0x55, 0x04, 0x03, 0x0c, 16];
    subject.extend(issuer_name(key).bytes());
    // The algorithm Ed25519 (1.3.101.112), and the key as a bit string.
    let mut info = vec![0x30, 5, 0x06, 3, 0x2b, 0x65, 0x70, 0x03, 33, 0];
    info.extend(key.0);
    TrustAnchor {
        subject: Der::from(subject),
        subject_public_key_info: Der::from(info),
        name_constraints: None,
    }
}

/// The public key of a member for rcgen, which never sees the private one.
struct Subject<'a>(&'a PublicKey);

impl rcgen::PublicKeyData for Subject<'_> {
    fn der_bytes(&self) -> &[u8] {
        &self.0.0
    }

    fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
        &rcgen::PKCS_ED25519
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::{ClientNumber, ServerId};
    use rustls::pki_types::{CertificateDer, UnixTime};
    use std::time::Duration;
    use webpki::{EndEntityCert, KeyUsage};

    #[test]
    fn certificates_are_verified_by_the_public_key_alone_at_any_time() {
        let authority = Authority::new();
        let other = Authority::new();
        let cluster = ClusterId(0xaa);
        let (_, key) = new_key();
        let accepts = |who, by: &Authority, year: u64, usage| {
            let certificate = CertificateDer::from(authority.sign(cluster, who, &key));
            let time = UnixTime::since_unix_epoch(Duration::from_secs((year - 1970) * 31_556_952));
            #[expect(deprecated, reason = "ring has no post-quantum key exchange")]
            let algorithms = rustls::crypto::ring::default_provider().signature_verification_algorithms.all;
            EndEntityCert::try_from(&certificate)
                .unwrap()
                .verify_for_usage(algorithms, &[trust_anchor(&by.public())], &[], time, usage, None, None)
                .is_ok()
        };
        let members =
            [Principal::Master(1), Principal::Server(ServerId(2)), Principal::Client(ClientNumber(3))];
        for who in members {
            let is_client = matches!(who, Principal::Client(_));
            for year in [1970, 2026, 9998] {
                assert!(accepts(who, &authority, year, KeyUsage::client_auth()), "{who} in {year}");
                assert_eq!(
                    accepts(who, &authority, year, KeyUsage::server_auth()),
                    !is_client,
                    "{who} in {year}"
                );
            }
            assert!(!accepts(who, &other, 2026, KeyUsage::client_auth()), "{who}");
        }
    }

    #[test]
    fn an_authority_is_restored_from_its_private_key() {
        let authority = Authority::new();
        let restored = Authority::from_secret(&authority.secret()).unwrap();
        assert_eq!(restored.public(), authority.public());
        assert!(Authority::from_secret(&Secret(vec![1; 32])).is_err());
    }
}
