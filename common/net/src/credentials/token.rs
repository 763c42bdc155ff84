//! Join tokens: one line of text with which another host becomes a member of a cluster.

use crate::credentials::hex;
use common::{ClusterId, PublicKey, Secret};
use ring::digest::{SHA256, digest};
use ring::rand::{SecureRandom, SystemRandom};
use std::fmt;
use std::str::FromStr;

/// Length of a token's secret in bytes.
const SECRET_BYTES: usize = 16;

/// A join token. As text it is `HOST:PORT/CLUSTER/AUTHORITY/SECRET`, all but the address in hexadecimal.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    /// Address of a master.
    pub addr: String,
    pub cluster: ClusterId,
    /// The authority that has signed the masters' certificates.
    pub authority: PublicKey,
    /// The masters admit any host that presents this secret. They store only its hash.
    pub secret: Secret,
}

impl Token {
    /// Makes a token with a new secret.
    pub fn new(addr: String, cluster: ClusterId, authority: PublicKey) -> Token {
        let mut secret = vec![0; SECRET_BYTES];
        SystemRandom::new().fill(&mut secret).expect("the kernel gives random numbers");
        Token { addr, cluster, authority, secret: Secret(secret) }
    }

    /// The hash of the secret, under which the masters store the token.
    pub fn hash(&self) -> [u8; 32] {
        hash_of(&self.secret)
    }
}

/// SHA-256 of a token's secret.
pub fn hash_of(secret: &Secret) -> [u8; 32] {
    digest(&SHA256, &secret.0).as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// Shows the secret.
impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}/{}", self.addr, self.cluster, self.authority, hex::encode(&self.secret.0))
    }
}

/// Does not show the secret.
impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Token({}/{})", self.addr, self.cluster)
    }
}

impl FromStr for Token {
    type Err = String;

    /// The error does not show the text, since it contains a secret.
    fn from_str(text: &str) -> Result<Token, String> {
        let parse = || {
            let mut parts = text.trim().split('/');
            let addr = parts.next()?;
            let cluster = parts.next()?;
            let authority = parts.next()?;
            let secret = parts.next()?;
            let (host, port) = addr.rsplit_once(':')?;
            let is_address = !host.is_empty() && port.parse::<u16>().is_ok();
            let is_whole = is_address && parts.next().is_none();
            let cluster = hex::decode(cluster)?.try_into().ok()?;
            let authority = hex::decode(authority)?.try_into().ok()?;
            let secret = hex::decode(secret).filter(|secret| secret.len() == SECRET_BYTES)?;
            is_whole.then(|| Token {
                addr: addr.into(),
                cluster: ClusterId(u64::from_be_bytes(cluster)),
                authority: PublicKey(authority),
                secret: Secret(secret),
            })
        };
        parse().ok_or_else(|| {
            "this is no join token: copy the whole line that `cairn up` or `cairn admin token` has printed".into()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_read_back_and_half_of_one_is_refused() {
        for addr in ["10.0.0.1:7000", "[fd00::1]:7000", "master1.example:7000"] {
            let token = Token::new(addr.into(), ClusterId(0xaa), PublicKey([7; 32]));
            let text = token.to_string();
            assert_eq!(format!("{text}\n").parse::<Token>(), Ok(token.clone()));
            assert!(!format!("{token:?}").contains(&hex::encode(&token.secret.0)));
            assert!((0..text.len()).all(|end| text[..end].parse::<Token>().is_err()));
            assert!(format!("{text}00").parse::<Token>().is_err());
            let error = format!("{text}/").parse::<Token>().unwrap_err();
            assert!(!error.contains(&hex::encode(&token.secret.0)), "{error}");
        }
    }

    #[test]
    fn the_hash_is_sha_256() {
        let hash = hash_of(&Secret(b"abc".to_vec()));
        assert_eq!(hex::encode(&hash), "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad");
    }
}
