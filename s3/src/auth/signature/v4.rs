//! Signatures of version 4: of requests, and of the chunks and trailers of their bodies.

use super::{PayloadAuth, SKEW_SECONDS_MAX, URL_TTL_SECONDS_MAX, expired_error, mismatch_error};
use crate::http::error::{Kind, Result, quoted};
use crate::http::request::{Head, PATH_ENCODE_SET, QUERY_ENCODE_SET, parse_u64};
use crate::http::time;
use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use percent_encoding::{percent_decode_str, percent_encode, utf8_percent_encode};
use ring::digest::{Digest, SHA256, digest};
use ring::hmac;

pub const ALGORITHM: &str = "AWS4-HMAC-SHA256";
const CONTENT_SHA256: &str = "x-amz-content-sha256";
const EMPTY_SHA256: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

pub struct Signature {
    pub key_id: String,
    /// `DAY/REGION/s3/aws4_request`.
    scope: String,
    timestamp: String,
    signed_headers: String,
    signature: String,
    /// The payload hash of the canonical request: a SHA-256, or a marker such as `UNSIGNED-PAYLOAD`.
    payload_hash: String,
}

impl Signature {
    pub fn of_header(head: &Head, now: u64) -> Result<Signature> {
        let kind = Kind::AuthorizationHeaderMalformed;
        let Some((ALGORITHM, fields)) = head.header("authorization").and_then(|text| text.split_once(' '))
        else {
            // s3cmd switches to version 4 when it receives exactly this message.
            let message = "The authorization mechanism you have provided is not supported. Please use AWS4-HMAC-SHA256.";
            return Err(Kind::InvalidRequest.because(message));
        };
        let field = |name: &str| {
            let value =
                fields.split(',').find_map(|field| field.trim().strip_prefix(name)?.strip_prefix('='));
            value.ok_or_else(|| kind.because(format!("the header Authorization lacks {name}")))
        };
        let stamp = match head.header("x-amz-date") {
            Some(stamp) => Some(stamp.to_owned()),
            None => head.header("date").and_then(time::parse_http).and_then(time::format_amz_date),
        };
        let stamp = stamp.unwrap_or_default();
        if parse_timestamp(&stamp)?.abs_diff(now) > SKEW_SECONDS_MAX {
            return Err(clock_skew_error(&stamp, now));
        }
        let payload = match (head.header(CONTENT_SHA256), head.header("content-length")) {
            (Some(payload), _) => payload,
            (None, None | Some("0")) => EMPTY_SHA256,
            (None, Some(_)) => {
                let message =
                    format!("a body needs the header {CONTENT_SHA256}: its SHA-256, or UNSIGNED-PAYLOAD");
                return Err(Kind::InvalidRequest.because(message));
            }
        };
        let (key_id, scope) = parse_credential(field("Credential")?, &stamp, kind)?;
        let signed_headers = field("SignedHeaders")?.into();
        let signature = field("Signature")?.into();
        Ok(Signature {
            key_id,
            scope,
            timestamp: stamp,
            signed_headers,
            signature,
            payload_hash: payload.into(),
        })
    }

    pub fn of_url(head: &mut Head, now: u64) -> Result<Signature> {
        let kind = Kind::AuthorizationQueryParametersError;
        let lacks = |name: &str| kind.because(format!("the URL lacks {name}"));
        let signature = head.query.remove("X-Amz-Signature").ok_or_else(|| lacks("X-Amz-Signature"))?;
        let param = |name: &str| head.param(name).ok_or_else(|| lacks(name));
        if param("X-Amz-Algorithm")? != ALGORITHM {
            return Err(kind.because(format!("X-Amz-Algorithm must be {ALGORITHM}")));
        }
        let stamp = param("X-Amz-Date")?.to_owned();
        let lasts = parse_u64(param("X-Amz-Expires")?).filter(|lasts| *lasts <= URL_TTL_SECONDS_MAX);
        let lasts =
            lasts.ok_or_else(|| kind.because("X-Amz-Expires must be at most 604800 seconds (7 days)"))?;
        let signed_at = parse_timestamp(&stamp)?;
        if signed_at > now + SKEW_SECONDS_MAX {
            return Err(clock_skew_error(&stamp, now));
        }
        if signed_at + lasts < now {
            return Err(expired_error());
        }
        let (key_id, scope) = parse_credential(param("X-Amz-Credential")?, &stamp, kind)?;
        let signed_headers = param("X-Amz-SignedHeaders")?.to_owned();
        let in_header = signed_headers.split(';').find(|name| *name == CONTENT_SHA256);
        let payload = head.param("X-Amz-Content-Sha256").or_else(|| head.header(in_header?));
        let payload = payload.unwrap_or("UNSIGNED-PAYLOAD").to_owned();
        Ok(Signature { key_id, scope, timestamp: stamp, signed_headers, signature, payload_hash: payload })
    }

    pub fn verify(&self, head: &Head, secret: &[u8]) -> Result<PayloadAuth> {
        self.check_signed_headers(head)?;
        let key = signing_key(secret, &self.scope);
        let context = format!("{}\n{}", self.timestamp, self.scope);
        let fits = |path: &str| {
            let request = HEXLOWER.encode(digest(&SHA256, &self.canonical_request(head, path)).as_ref());
            signature_matches(&key, &format!("{ALGORITHM}\n{context}\n{request}"), &self.signature)
        };
        let path: Vec<u8> = percent_decode_str(&head.path).collect();
        // Also try the path as sent: some clients sign their own percent-encoding instead of the canonical
        // one.
        if !fits(&percent_encode(&path, PATH_ENCODE_SET).to_string()) && !fits(&head.path) {
            return Err(mismatch_error());
        }
        let signer = || {
            Some(Box::new(ChunkVerifier {
                key,
                time_and_scope: context,
                last_signature: self.signature.clone(),
            }))
        };
        Ok(match self.payload_hash.as_str() {
            "UNSIGNED-PAYLOAD" => PayloadAuth::Unsigned,
            "STREAMING-UNSIGNED-PAYLOAD-TRAILER" => PayloadAuth::Chunks { signer: None, has_trailer: true },
            "STREAMING-AWS4-HMAC-SHA256-PAYLOAD" => {
                PayloadAuth::Chunks { signer: signer(), has_trailer: false }
            }
            "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER" => {
                PayloadAuth::Chunks { signer: signer(), has_trailer: true }
            }
            hex => {
                let bytes = HEXLOWER_PERMISSIVE.decode(hex.as_bytes()).ok().and_then(|b| b.try_into().ok());
                let unknown = || format!("{CONTENT_SHA256} is no SHA-256 or known form: {}", quoted(hex));
                PayloadAuth::Digest(bytes.ok_or_else(|| Kind::InvalidArgument.because(unknown()))?)
            }
        })
    }

    /// Requires `host` and the `x-amz-*` headers to be signed. Otherwise whoever has a URL for an upload
    /// could add `x-amz-copy-source`, and read another object.
    fn check_signed_headers(&self, head: &Head) -> Result<()> {
        let signed: Vec<&str> = self.signed_headers.split(';').collect();
        // Refuse repeated header names, with which a caller could inflate the canonical request.
        if signed.iter().collect::<std::collections::BTreeSet<_>>().len() < signed.len()
            || self.signed_headers.bytes().any(|byte| byte.is_ascii_uppercase())
        {
            return Err(Kind::AccessDenied.because("signed headers must be named once, and in lower case"));
        }
        // The header `a,b` has the same signature as two headers `a` and `b`, but the gateway would then copy
        // the object `a`.
        if head.headers.get_all("x-amz-copy-source").iter().count() > 1 {
            return Err(Kind::AccessDenied.because("the request has more than one x-amz-copy-source"));
        }
        let names = head.headers.keys().map(|name| name.as_str());
        let needed = names.filter(|name| name.starts_with("x-amz-") && *name != CONTENT_SHA256);
        match needed.chain(["host"]).find(|name| !signed.contains(name)) {
            Some(name) => Err(Kind::AccessDenied.because(format!("the header {name:.100} must be signed"))),
            None => Ok(()),
        }
    }

    fn canonical_request(&self, head: &Head, path: &str) -> Vec<u8> {
        let encoded = |text: &str| utf8_percent_encode(text, QUERY_ENCODE_SET).to_string();
        let mut query: Vec<_> =
            head.query.iter().map(|(name, value)| (encoded(name), encoded(value))).collect();
        query.sort_unstable();
        let query: Vec<String> = query.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let mut text = format!("{}\n{path}\n{}\n", head.method, query.join("&")).into_bytes();
        for name in self.signed_headers.split(';') {
            let values: Vec<_> =
                head.headers.get_all(name).iter().map(|v| single_spaced(v.as_bytes())).collect();
            text.extend([name.as_bytes(), b":", &values.join(&b','), b"\n"].concat());
        }
        text.extend(format!("\n{}\n{}", self.signed_headers, self.payload_hash).bytes());
        text
    }
}

fn single_spaced(value: &[u8]) -> Vec<u8> {
    value.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty()).collect::<Vec<_>>().join(&b' ')
}

fn parse_timestamp(stamp: &str) -> Result<u64> {
    let wrong = || Kind::AccessDenied.because("x-amz-date must be a time such as 20260131T235959Z");
    time::parse_amz_date(stamp).ok_or_else(wrong)
}

fn clock_skew_error(stamp: &str, now: u64) -> crate::http::error::Error {
    let now = time::format_amz_date(now).unwrap_or_default();
    Kind::RequestTimeTooSkewed.because(format!("it is {now} here, but {stamp} at the client; set the clocks"))
}

/// Splits a credential into access key ID and scope. Accepts any region.
pub fn parse_credential(text: &str, stamp: &str, kind: Kind) -> Result<(String, String)> {
    match text.rsplitn(5, '/').collect::<Vec<_>>()[..] {
        ["aws4_request", "s3", _region, day, id] if stamp.get(..8) == Some(day) => {
            Ok((id.into(), text[id.len() + 1..].into()))
        }
        _ => {
            Err(kind.because("the credential must be ID/DAY/REGION/s3/aws4_request, with the request's day"))
        }
    }
}

pub fn signing_key(secret: &[u8], scope: &str) -> hmac::Key {
    let key_of = |bytes: &[u8]| hmac::Key::new(hmac::HMAC_SHA256, bytes);
    scope.split('/').fold(key_of(&[b"AWS4", secret].concat()), |key, part| {
        key_of(hmac::sign(&key, part.as_bytes()).as_ref())
    })
}

/// Verifies a signature in constant time.
pub fn signature_matches(key: &hmac::Key, text: &str, hex: &str) -> bool {
    HEXLOWER.decode(hex.as_bytes()).is_ok_and(|tag| hmac::verify(key, text.as_bytes(), &tag).is_ok())
}

/// Verifies the chained signatures of a chunked body. Each signature covers the previous one, starting with
/// the request's.
#[derive(Clone)]
pub struct ChunkVerifier {
    key: hmac::Key,
    /// The timestamp and scope lines of the string to sign.
    time_and_scope: String,
    last_signature: String,
}

impl ChunkVerifier {
    pub fn check_chunk(&mut self, data: Digest, signature: &str) -> Result<()> {
        self.check("PAYLOAD", &format!("{EMPTY_SHA256}\n{}", HEXLOWER.encode(data.as_ref())), signature)
    }

    /// Verifies the trailer's signature. Each line in `lines` must end with a line feed.
    pub fn check_trailer(&mut self, lines: &str, signature: &str) -> Result<()> {
        self.check("TRAILER", &HEXLOWER.encode(digest(&SHA256, lines.as_bytes()).as_ref()), signature)
    }

    fn check(&mut self, part: &str, digests: &str, signature: &str) -> Result<()> {
        let text = format!("{ALGORITHM}-{part}\n{}\n{}\n{digests}", self.time_and_scope, self.last_signature);
        if !signature_matches(&self.key, &text, signature) {
            return Err(Kind::SignatureDoesNotMatch.because("a signature in the body is wrong"));
        }
        signature.clone_into(&mut self.last_signature);
        Ok(())
    }
}
