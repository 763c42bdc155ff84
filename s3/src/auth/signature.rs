//! Checks signatures: version 4 in a header or a URL, and version 2 in a URL.

mod v2;
pub mod v4;

pub use v2::v4_required_error;
pub use v4::ChunkVerifier;

use crate::http::error::{Error, Kind, Result};
use crate::http::request::{Head, Target};

/// By how much the clocks of client and gateway may differ, in seconds.
const SKEW_SECONDS_MAX: u64 = 15 * 60;
/// For how long a URL can be valid, in seconds.
const URL_TTL_SECONDS_MAX: u64 = 7 * 24 * 3600;

/// How a body is sent, and what protects it.
#[derive(Clone)]
pub enum PayloadAuth {
    /// A plain body that the signature does not cover.
    Unsigned,
    /// A plain body with this signed SHA-256.
    Digest([u8; 32]),
    /// An `aws-chunked` body. Its chunks are signed if there is a signer.
    Chunks { signer: Option<Box<ChunkVerifier>>, has_trailer: bool },
}

/// A signature that is well-formed and not expired, but not verified yet.
pub enum Signature {
    V2(v2::Signature),
    V4(v4::Signature),
}

impl Signature {
    /// Whether the head of a request has a signature, right or wrong.
    pub fn is_present(head: &Head) -> bool {
        head.header("authorization")
            .or(head.param("X-Amz-Algorithm"))
            .or(head.param("AWSAccessKeyId"))
            .is_some()
    }

    /// Takes the signature out of a request. `now` is in seconds since 1970.
    pub fn take(head: &mut Head, now: u64) -> Result<Signature> {
        let has = |name| head.param(name).is_some();
        match (head.header("authorization"), has("X-Amz-Algorithm"), has("AWSAccessKeyId")) {
            (Some(_), false, false) => v4::Signature::of_header(head, now).map(Signature::V4),
            (None, true, false) => v4::Signature::of_url(head, now).map(Signature::V4),
            (None, false, true) => v2::Signature::of_url(head, now).map(Signature::V2),
            (None, false, false) => Err(Kind::AccessDenied.because(
                "the request is not signed, and this gateway has no public objects; `cairn admin client add --s3` \
                 makes an S3 key",
            )),
            _ => Err(Kind::InvalidArgument.because("the request has more than one signature")),
        }
    }

    pub fn key_id(&self) -> &str {
        match self {
            Signature::V2(claim) => &claim.key_id,
            Signature::V4(claim) => &claim.key_id,
        }
    }

    /// Compares the signature with the one that the secret makes.
    pub fn verify(&self, head: &Head, target: &Target, secret: &[u8]) -> Result<PayloadAuth> {
        match self {
            Signature::V2(claim) => claim.verify(head, target, secret).map(|()| PayloadAuth::Unsigned),
            Signature::V4(claim) => claim.verify(head, secret),
        }
    }
}

fn mismatch_error() -> Error {
    Kind::SignatureDoesNotMatch.because(
        "the signature is wrong; check the secret of the S3 key, and that no proxy changes host, path or headers",
    )
}

fn expired_error() -> Error {
    Kind::AccessDenied.because("the URL has expired; ask for a new one")
}

#[cfg(test)]
pub mod tests;
