//! The head of a request, and the bucket and key that it names.

use crate::http::error::{Error, Kind, Result, quoted};
use client::objects::{UPLOADS, names_of_key};
use common::wire::objects::is_key_name;
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use hyper::{Method, Uri};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

/// The characters that S3 percent-encodes in the names and values of a query.
pub const QUERY_ENCODE_SET: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
/// The characters that S3 percent-encodes in a path.
pub const PATH_ENCODE_SET: &AsciiSet = &QUERY_ENCODE_SET.remove(b'/');

/// Maximum number of query parameters. They are parsed before authentication, and take much more memory than
/// their text.
const PARAMS_MAX: usize = 256;

/// A request without its body.
#[derive(Clone, Debug)]
pub struct Head {
    pub method: Method,
    /// The path as sent, still percent-encoded.
    pub path: String,
    /// The percent-decoded query parameters.
    pub query: BTreeMap<String, String>,
    pub headers: HeaderMap,
}

impl Head {
    pub fn parse(method: Method, uri: &Uri, headers: HeaderMap) -> Result<Head> {
        let mut query = BTreeMap::new();
        for pair in uri.query().unwrap_or("").split('&').filter(|pair| !pair.is_empty()) {
            if query.len() == PARAMS_MAX {
                return Err(
                    Kind::InvalidArgument.because(format!("a query can have {PARAMS_MAX} parameters"))
                );
            }
            let pair = pair.replace('+', " ");
            let (name, value) = pair.split_once('=').unwrap_or((&pair, ""));
            if query.insert(percent_decoded(name)?, percent_decoded(value)?).is_some() {
                return Err(Kind::InvalidArgument.because(format!("the query has {} twice", quoted(name))));
            }
        }
        Ok(Head { method, path: uri.path().into(), query, headers })
    }

    pub fn is_read(&self) -> bool {
        matches!(self.method, Method::GET | Method::HEAD)
    }

    /// A header's value. Invalid UTF-8 yields U+FFFD instead of `None`, so that a condition is never ignored.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(|value| str::from_utf8(value.as_bytes()).unwrap_or("\u{fffd}"))
    }

    pub fn param(&self, name: &str) -> Option<&str> {
        self.query.get(name).map(String::as_str)
    }

    pub fn header_number(&self, name: &str) -> Result<Option<u64>> {
        self.header(name).map(|text| parse_u64_field(name, text)).transpose()
    }

    pub fn param_number(&self, name: &str) -> Result<Option<u64>> {
        self.param(name).map(|text| parse_u64_field(name, text)).transpose()
    }

    /// The number of items that a parameter allows in one answer.
    pub fn page_size(&self, name: &str, most: usize) -> Result<usize> {
        Ok(self.param_number(name)?.map_or(most, |wanted| wanted.min(most as u64) as usize))
    }

    /// Copies the `x-amz-*` query parameters into the headers. Some SDKs move these headers into the query of
    /// a presigned URL.
    pub fn params_to_headers(&mut self) -> Result<()> {
        for (name, value) in &self.query {
            let name = name.to_ascii_lowercase();
            // Skip the CRC of an empty body, which the JavaScript SDK adds to every presigned upload URL.
            if !name.starts_with("x-amz-") || (name == "x-amz-checksum-crc32" && value == "AAAAAA==") {
                continue;
            }
            let (Ok(header), Ok(value)) =
                (HeaderName::try_from(&name), HeaderValue::from_bytes(value.as_bytes()))
            else {
                return Err(Kind::InvalidArgument.because(format!("{} cannot be a header", quoted(&name))));
            };
            if self.headers.try_insert(header, value).is_err() {
                return Err(Kind::InvalidArgument.because("the query has too many parameters"));
            }
        }
        Ok(())
    }
}

/// A decimal number, without a sign or spaces.
pub fn parse_u64(text: &str) -> Option<u64> {
    text.parse().ok().filter(|_| !text.starts_with('+'))
}

fn parse_u64_field(name: &str, text: &str) -> Result<u64> {
    let wrong = || Kind::InvalidArgument.because(format!("{name} must be a number, not {}", quoted(text)));
    parse_u64(text).ok_or_else(wrong)
}

fn percent_decoded(text: &str) -> Result<String> {
    match percent_decode_str(text).decode_utf8() {
        Ok(text) => Ok(text.into_owned()),
        Err(_) => Err(Kind::InvalidURI.because(format!("{} is not UTF-8", quoted(text)))),
    }
}

/// The bucket and key that a request addresses. `key` is empty for bucket operations; `bucket` is empty, too,
/// for ListBuckets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Target {
    pub bucket: String,
    pub key: String,
    /// Whether the host names the bucket, and not the path.
    pub is_virtual_hosted: bool,
}

impl Target {
    pub fn of(head: &Head, domain: Option<&str>) -> Result<Target> {
        let Some(path) = head.path.strip_prefix('/') else {
            return Err(Kind::InvalidURI.because("the path must begin with `/`"));
        };
        match domain.and_then(|domain| bucket_in_host(head.header("host")?, domain)) {
            Some(bucket) => Ok(Target { bucket, key: percent_decoded(path)?, is_virtual_hosted: true }),
            None => Ok(Target::of_path(&percent_decoded(path)?)),
        }
    }

    fn of_path(path: &str) -> Target {
        let (bucket, key) = path.split_once('/').unwrap_or((path, ""));
        Target { bucket: bucket.into(), key: key.into(), is_virtual_hosted: false }
    }

    /// The object that `x-amz-copy-source` names.
    pub fn of_copy_source(source: &str) -> Result<Target> {
        let (path, version) = source.split_once("?versionId=").unwrap_or((source, "null"));
        check_version(Some(version))?;
        let path = percent_decoded(path)?;
        let target = Target::of_path(path.strip_prefix('/').unwrap_or(&path));
        if target.key.is_empty() {
            return Err(Kind::InvalidArgument.because("x-amz-copy-source must be BUCKET/KEY"));
        }
        target.check().map(|()| target)
    }

    /// Refuses buckets and keys that are not valid file names, or are reserved.
    pub fn check(&self) -> Result<()> {
        if self.bucket.is_empty() && self.key.is_empty() {
            return Ok(());
        }
        if !is_bucket_name(&self.bucket) {
            let message = format!("{} cannot be the name of a bucket", quoted(&self.bucket));
            return Err(Kind::InvalidBucketName.because(message));
        }
        if self.key.is_empty() { Ok(()) } else { check_key(&self.key) }
    }
}

fn bucket_in_host(host: &str, domain: &str) -> Option<String> {
    let name = host.split(':').next()?.to_ascii_lowercase();
    Some(name.strip_suffix(domain)?.strip_suffix('.').filter(|bucket| !bucket.is_empty())?.into())
}

pub fn is_bucket_name(name: &str) -> bool {
    is_key_name(name.as_bytes()) && !name.contains('/') && name != UPLOADS && name != ".snapshot"
}

/// Enforces S3's naming rules for a new bucket, which some clients rely on. Existing directories are exempt.
pub fn check_new_bucket(name: &str) -> Result<()> {
    let is_label = |label: &str| {
        let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
        !label.is_empty() && label.bytes().all(is_allowed) && !label.starts_with('-') && !label.ends_with('-')
    };
    if (3..=63).contains(&name.len()) && name.split('.').all(is_label) && name.parse::<Ipv4Addr>().is_err() {
        return Ok(());
    }
    Err(Kind::InvalidBucketName.because(format!(
        "{} cannot be the name of a new bucket, which must be like that of a host: 3 to 63 lower-case letters and \
         digits, with dots or hyphens between them; `cairn mkdir` makes a bucket with any name",
        quoted(name)
    )))
}

/// Whether a key leads through a directory of uploads, which no S3 key may see.
pub fn is_reserved(key: &str) -> bool {
    key.split('/').any(|name| name == UPLOADS)
}

pub fn check_key(key: &str) -> Result<()> {
    names_of_key(key.as_bytes())
        .map_err(|refusal| Error { message: refusal.about.clone(), ..client::Error::from(refusal).into() })?;
    if is_reserved(key) {
        let message = format!("the part {UPLOADS:?} of the key is reserved for uploads in parts");
        return Err(Kind::InvalidArgument.because(message));
    }
    Ok(())
}

/// Objects have one version, which S3 calls `null`.
pub fn check_version(version: Option<&str>) -> Result<()> {
    match version {
        None | Some("null" | "") => Ok(()),
        Some(_) => Err(Kind::NoSuchVersion.because("objects have no versions; see `cairn snapshot`")),
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use percent_encoding::utf8_percent_encode;
    use proptest::prelude::*;

    /// The head with a first line such as `GET /a?b`.
    pub fn head(line: &str, headers: &[(&str, &str)]) -> Head {
        let (method, uri) = line.split_once(' ').unwrap();
        let headers =
            headers.iter().map(|(name, value)| (name.parse().unwrap(), value.as_bytes().try_into().unwrap()));
        Head::parse(method.parse().unwrap(), &uri.parse().unwrap(), headers.collect()).unwrap()
    }

    #[test]
    fn the_host_names_the_bucket_only_below_the_domain() {
        let target = |host| {
            let target = Target::of(&head("GET /a/b+c%20d", &[("host", host)]), Some("s3.test")).unwrap();
            format!("{} {}", target.bucket, target.key)
        };
        assert_eq!(target("my.data.S3.test:9000"), "my.data a/b+c d");
        for host in ["s3.test", "xs3.test", ".s3.test", "[::1]:9000"] {
            assert_eq!(target(host), "a b+c d");
        }
    }

    #[test]
    fn no_name_leads_out_of_a_bucket_or_into_its_uploads() {
        let paths = ["../x", "%2e%2e/x", "/x", "b/../x", "b/%2e%2e%2fx", "b//", ".snapshot/x", "b/a%00"];
        for path in paths.into_iter().chain(["b/.cairn-uploads/1", "b/a/.cairn-uploads", ".cairn-uploads/x"])
        {
            let target = Target::of(&head(&format!("GET /{path}"), &[]), None).unwrap();
            assert_eq!(target.check().unwrap_err().kind.status(), 400, "{path}");
            assert!(Target::of_copy_source(&format!("/{path}")).is_err(), "{path}");
        }
        let in_host = Target::of(&head("GET /x", &[("host", "a/b.s3.test")]), Some("s3.test")).unwrap();
        assert!(in_host.check().is_err());
        assert_eq!(
            Target::of_copy_source("b/a%3F/.snapshot/x?versionId=null").unwrap().key,
            "a?/.snapshot/x"
        );
    }

    #[test]
    fn a_new_bucket_needs_a_name_that_s3_allows() {
        for name in ["abc", "a.b-c", "1.2.3", &"a".repeat(63)] {
            assert_eq!(check_new_bucket(name), Ok(()));
        }
        for name in ["ab", "a b", "ends-", ".abc", "a..b", "Abc", "a_b", "10.0.0.1", &"a".repeat(64)] {
            assert!(check_new_bucket(name).is_err() && is_bucket_name(name), "{name}");
        }
    }

    proptest! {
        #[test]
        fn keys_and_parameters_arrive_as_they_were_encoded(key in ".*", value in ".*") {
            let path = utf8_percent_encode(&key, PATH_ENCODE_SET);
            let query = utf8_percent_encode(&value, QUERY_ENCODE_SET);
            let head = head(&format!("GET /b/{path}?p={query}&q=a+b"), &[]);
            prop_assert_eq!(Target::of(&head, None).unwrap().key, key);
            prop_assert_eq!((head.param("p"), head.param("q")), (Some(&*value), Some("a b")));
        }

        #[test]
        fn no_address_causes_a_panic(text in "/([a-f0-9%/?&=+.]|x-amz-|%ff|%0a){0,30}") {
            let _ = Target::of_copy_source(&text);
            if let Ok(mut head) = Head::parse(Method::GET, &text.parse().unwrap(), HeaderMap::new()) {
                let _ = (head.params_to_headers(), Target::of(&head, None).map(|target| target.check()));
            }
        }
    }
}
