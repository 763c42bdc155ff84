//! Version 2 signatures in URLs. They cover only part of a request, so unsigned parameters and `x-amz-*`
//! headers are refused.

use super::{SKEW_SECONDS_MAX, URL_TTL_SECONDS_MAX, expired_error, mismatch_error};
use crate::http::error::{Error, Kind, Result, quoted};
use crate::http::request::{Head, Target, parse_u64};
use data_encoding::BASE64;
use ring::hmac;

/// The parameters that a signature covers.
const SIGNED_PARAMS: [&str; 9] = [
    "partNumber",
    "response-cache-control",
    "response-content-disposition",
    "response-content-encoding",
    "response-content-language",
    "response-content-type",
    "response-expires",
    "uploadId",
    "versionId",
];

pub struct Signature {
    pub key_id: String,
    expires: String,
    signature: Vec<u8>,
}

impl Signature {
    pub fn of_url(head: &mut Head, now: u64) -> Result<Signature> {
        let mut take = |name: &str| {
            head.query.remove(name).ok_or_else(|| Kind::AccessDenied.because(format!("the URL lacks {name}")))
        };
        let key_id = take("AWSAccessKeyId")?;
        let expires = take("Expires")?;
        let signature = take("Signature")?;
        let end = parse_u64(&expires).ok_or_else(|| Kind::AccessDenied.because("Expires is no number"))?;
        if end < now {
            return Err(expired_error());
        }
        if end - now > URL_TTL_SECONDS_MAX + SKEW_SECONDS_MAX {
            return Err(Kind::AccessDenied.because("a URL can be valid for 7 days at most"));
        }
        // `boto3` repeats these two headers in the URL. Only the headers are signed, so drop the parameters.
        head.query.retain(|name, _| name != "content-type" && name != "content-md5");
        let header = head.headers.keys().map(|name| name.as_str()).find(|name| name.starts_with("x-amz-"));
        let param = head.query.keys().map(String::as_str).find(|name| !SIGNED_PARAMS.contains(name));
        if let Some(name) = header.or(param) {
            return Err(v4_required_error(&quoted(name)));
        }
        // Values are signed without their encoding, so `a=1%26b=2` has the signature of `a=1&b=2`.
        let mut inner = head.query.values().flat_map(|value| value.split('&').skip(1));
        if inner.any(|pair| pair.split_once('=').is_some_and(|(name, _)| SIGNED_PARAMS.contains(&name))) {
            return Err(v4_required_error("a parameter within the value of another"));
        }
        Ok(Signature {
            key_id,
            expires,
            signature: BASE64.decode(signature.as_bytes()).map_err(|_| mismatch_error())?,
        })
    }

    pub fn verify(&self, head: &Head, target: &Target, secret: &[u8]) -> Result<()> {
        let header = |name| head.headers.get(name).map_or(&[][..], |value| value.as_bytes());
        if ["content-md5", "content-type"].iter().any(|name| head.headers.get_all(*name).iter().count() > 1) {
            return Err(mismatch_error());
        }
        let bucket = if target.is_virtual_hosted { format!("/{}", target.bucket) } else { String::new() };
        let mut resource = bucket + &head.path;
        for (n, (name, value)) in head.query.iter().enumerate() {
            resource.extend([if n == 0 { "?" } else { "&" }, name, "=", value]);
        }
        let method = head.method.as_str().as_bytes();
        let expires = self.expires.as_bytes();
        let lines = [method, header("content-md5"), header("content-type"), expires, resource.as_bytes()];
        let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, secret);
        hmac::verify(&key, &lines.join(&b'\n'), &self.signature).map_err(|_| mismatch_error())
    }
}

pub fn v4_required_error(what: &str) -> Error {
    let remedy = "sign with version 4 (`signature_version = s3v4`)";
    Kind::AccessDenied.because(format!("a signature of version 2 does not allow {what}; {remedy}"))
}
