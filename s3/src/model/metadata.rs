//! Stores an object's headers and the gateway's own metadata as extended attributes. Programs on mounts can
//! set these attributes, too, so they may be malformed.

mod tags;

pub use tags::Tags;

use crate::body::checksum::{Algorithm, COMPOSITE, Checksum, FULL_OBJECT};
use crate::http::error::{Kind, Result};
use crate::http::request::Head;
use client::objects::{Attributes, ObjectInfo, implied_content_type};
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};

const XATTR_PREFIX: &str = "user.s3.";
/// Replaces a header's `x-amz-meta-` in the attribute name, after `XATTR_PREFIX`.
const USER_META_PREFIX: &str = "meta.";
/// Maximum size of the names and values of an object's headers.
const HEADERS_BYTES_MAX: usize = 8 * 1024;
/// Linux's limit on the name of an extended attribute.
const NAME_BYTES_MAX: usize = 255;

/// The headers of HTTP that are kept.
pub const STORED_HEADERS: [&str; 6] = [
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "content-type",
    "expires",
];

/// The extended attributes that the gateway itself keeps on an object, upload or bucket.
#[derive(Clone, Copy)]
pub enum Xattr {
    /// The `amz-sdk-invocation-id` of the conditional request that stored the object.
    InvocationId,
    /// A SHA as `ALGORITHM:BASE64`, or a composite checksum of N parts as `ALGORITHM:BASE64-N`.
    Sha,
    /// See `parts::sizes`.
    PartSizes,
    /// The key that an upload is for.
    UploadKey,
    /// The number of the S3 key that has begun an upload.
    UploadOwner,
    /// The kind of checksum that an upload was begun with.
    UploadChecksum,
    /// The value of `x-amz-checksum-type` that an upload was begun with.
    UploadChecksumType,
    /// See `Tags::to_xattr`.
    Tags,
    /// When CreateBucket has made a directory, in nanoseconds since 1970.
    BucketCreatedAt,
}

impl Xattr {
    pub fn name(self) -> &'static [u8] {
        match self {
            Xattr::InvocationId => b"user.s3.invocation",
            Xattr::Sha => b"user.s3.sha",
            Xattr::PartSizes => b"user.s3.part-sizes",
            Xattr::UploadKey => common::wire::objects::UPLOAD_KEY_XATTR,
            Xattr::UploadOwner => b"user.s3.upload-by",
            Xattr::UploadChecksum => b"user.s3.upload-checksum",
            Xattr::UploadChecksumType => b"user.s3.upload-checksum-type",
            Xattr::Tags => common::wire::objects::TAGS_XATTR,
            Xattr::BucketCreatedAt => b"user.s3.created",
        }
    }

    pub fn get(self, attributes: &Attributes) -> Option<&str> {
        str::from_utf8(&attributes.iter().find(|(name, _)| name == self.name())?.1).ok()
    }

    pub fn add(self, attributes: &mut Attributes, value: Option<impl AsRef<str>>) {
        attributes.extend(value.map(|value| (self.name().into(), value.as_ref().into())));
    }
}

/// The value of `Xattr::Sha` for an object of `parts` parts; 0 means that it is no multipart upload.
pub fn sha_xattr(sha: &Checksum, parts: usize) -> String {
    let end = if parts == 0 { String::new() } else { format!("-{parts}") };
    format!("{}:{}{end}", sha.algorithm.name(), sha.base64())
}

/// The checksum that clients get for an object, and its type.
pub fn checksum(info: &ObjectInfo, attributes: &Attributes) -> Option<(Algorithm, String, &'static str)> {
    // Without a content tag the data has changed, so a stored SHA is stale.
    let crc = Checksum::from(info.tag?.crc);
    let sha = Xattr::Sha.get(attributes).and_then(|note| note.split_once(':'));
    Some(match sha.and_then(|(name, value)| Some((Algorithm::from_name(name).ok()?, value))) {
        Some((sha, value)) => (sha, value.into(), if value.contains('-') { COMPOSITE } else { FULL_OBJECT }),
        None => (crc.algorithm, crc.base64(), FULL_OBJECT),
    })
}

/// The attributes for the headers and the tags of a request.
pub fn new_object_xattrs(head: &Head, key: &str) -> Result<Attributes> {
    let mut attributes = headers_to_xattrs(&head.headers, key)?;
    Xattr::Tags.add(&mut attributes, Tags::of_request(head)?.to_xattr());
    Ok(attributes)
}

/// Converts the headers of the object `key` into extended attributes.
pub fn headers_to_xattrs(headers: &HeaderMap, key: &str) -> Result<Attributes> {
    let mut attributes = vec![];
    let mut bytes = 0;
    for header in headers.keys() {
        let name = match header.as_str().strip_prefix("x-amz-meta-") {
            Some(name) => format!("{XATTR_PREFIX}{USER_META_PREFIX}{name}"),
            None if STORED_HEADERS.contains(&header.as_str()) => format!("{XATTR_PREFIX}{header}"),
            None => continue,
        };
        let mut value =
            headers.get_all(header).iter().map(HeaderValue::as_bytes).collect::<Vec<_>>().join(&b',');
        if header == "content-encoding" {
            let codings = value.split(|byte| *byte == b',');
            let kept = codings.filter(|coding| !coding.trim_ascii().eq_ignore_ascii_case(b"aws-chunked"));
            value = kept.collect::<Vec<_>>().join(&b',').trim_ascii().to_vec();
        }
        let is_implied =
            header == CONTENT_TYPE && (key.ends_with('/') || value == implied_content_type(key).as_bytes());
        if is_implied || (value.is_empty() && STORED_HEADERS.contains(&header.as_str())) {
            continue;
        }
        bytes += name.len() - XATTR_PREFIX.len() + value.len();
        if bytes > HEADERS_BYTES_MAX || name.len() > NAME_BYTES_MAX {
            let message = "the metadata of an object can have 8 KiB in all, and 242 bytes in a name";
            return Err(Kind::MetadataTooLarge.because(message));
        }
        attributes.push((name.into_bytes(), value));
    }
    Ok(attributes)
}

/// The headers of the object `key`.
pub fn xattrs_to_headers(attributes: &Attributes, key: &str) -> HeaderMap {
    let header = |(name, value): &(Vec<u8>, Vec<u8>)| {
        let name = str::from_utf8(name).ok()?.strip_prefix(XATTR_PREFIX)?;
        let name = match name.strip_prefix(USER_META_PREFIX) {
            Some(name) => HeaderName::try_from(format!("x-amz-meta-{name}")).ok()?,
            None => HeaderName::from_static(STORED_HEADERS.into_iter().find(|kept| *kept == name)?),
        };
        Some((name, HeaderValue::from_bytes(value).ok()?))
    };
    let mut headers: HeaderMap = attributes.iter().filter_map(header).collect();
    if key.ends_with('/') || !headers.contains_key(CONTENT_TYPE) {
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(implied_content_type(key)));
    }
    headers
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::body::checksum::tests::checksum as checksum_of;
    use crate::edit::{edit, text};
    use crate::http::request::tests::head;
    use crate::model::conditions::tests::info;
    use client::objects::{ContentTag, Crc};
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;
    use proptest::sample::select;

    #[test]
    fn headers_come_back_and_implied_ones_take_no_space() {
        let kept = [("content-type", "text/plain"), ("x-amz-meta-a", ""), ("content-encoding", "gzip")];
        let sent =
            head("PUT /b/k", &[kept[0], kept[1], ("content-encoding", "aws-chunked, gzip"), ("host", "h")]);
        for (key, count) in [("a.TXT", 2), ("a.png", 3)] {
            let attributes = headers_to_xattrs(&sent.headers, key).unwrap();
            assert_eq!(attributes.len(), count);
            assert_eq!(xattrs_to_headers(&attributes, key), head("PUT /b/k", &kept).headers);
        }
        let large = head("PUT /b/k", &[("x-amz-meta-a", &"x".repeat(HEADERS_BYTES_MAX))]);
        assert_eq!(headers_to_xattrs(&large.headers, "k").unwrap_err().kind, Kind::MetadataTooLarge);
    }

    #[test]
    fn attributes_of_mounts_cannot_make_other_headers() {
        let set = [("set-cookie", "a"), ("content-length", "1"), ("meta.a", "b\r\nc: d"), ("meta.a b", "c")];
        let attributes =
            set.map(|(name, value)| (format!("{XATTR_PREFIX}{name}").into(), value.into())).to_vec();
        assert_eq!(xattrs_to_headers(&attributes, "k").keys().collect::<Vec<_>>(), [CONTENT_TYPE]);
    }

    const NAMES: &[&str] =
        &["expires", "cache-control", "x-amz-meta-", "x-amz-meta-a", "x-amz-meta-meta.a", "range"];
    const CODINGS: &[&str] = &["gzip", " br", "aws-chunked", " AWS-Chunked ", "aws-chunked2"];
    const IN_VALUE: &[&str] = &["a", " ", ",", "\t", "é", "aws-chunked", "text/plain"];

    proptest! {
        #[test]
        fn headers_come_back_with_their_lines_joined_if_they_fit(
            mut sent in btree_map(select(NAMES).prop_map(String::from), vec(text(IN_VALUE, 3), 1..3), 0..4),
            name_bytes in prop_oneof![3 => 2..9usize, 1 => 241..245usize],
            value_bytes in prop_oneof![0..9usize, 8100..8200usize],
        ) {
            sent.insert(format!("x-amz-meta-{}", "n".repeat(name_bytes)), vec!["v".repeat(value_bytes)]);
            let mut all = HeaderMap::new();
            let mut kept = HeaderMap::new();
            let mut bytes = 0;
            for (name, lines) in &sent {
                let header = HeaderName::try_from(name).unwrap();
                let value = lines.join(",");
                for line in lines {
                    all.append(&header, line.as_bytes().try_into().unwrap());
                }
                if name.starts_with("x-amz-meta-") || (name != "range" && !value.is_empty()) {
                    bytes += name.replace("x-amz-meta-", "meta.").len() + value.len();
                    kept.insert(header, value.as_bytes().try_into().unwrap());
                }
            }
            kept.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
            let found = headers_to_xattrs(&all, "k.txt").ok().map(|attributes| xattrs_to_headers(&attributes, "k.txt"));
            prop_assert_eq!(found, (bytes <= 8192 && name_bytes <= 242).then_some(kept));
        }

        #[test]
        fn of_the_codings_of_a_request_only_that_of_its_chunks_is_dropped(
            lines in vec(vec(select(CODINGS), 1..3), 1..3),
        ) {
            let texts: Vec<String> = lines.iter().map(|line| line.join(",")).collect();
            let sent: Vec<_> = texts.iter().map(|text| ("content-encoding", &**text)).collect();
            let found = xattrs_to_headers(&headers_to_xattrs(&head("PUT /b/k", &sent).headers, "k").unwrap(), "k");
            let found = found.get("content-encoding").map(|value| value.to_str().unwrap());
            let mut kept = lines.concat();
            kept.retain(|coding| !["aws-chunked", " AWS-Chunked "].contains(coding));
            let kept = kept.join(",");
            prop_assert_eq!(found, Some(kept.trim()).filter(|kept| !kept.is_empty()));
        }

        #[test]
        fn any_attribute_makes_at_most_a_header_that_a_put_could_have_set(
            name in select(&["meta.a", "meta.", "expires", "content-type", "content-length", "sha"][..]),
            edit in edit(&["A", ".", "-", ":", " ", "\r\n", "\0", "é", "meta."]),
            value in text(&["a", ":", " ", "\r", "\n", "\0", "é"], 3),
        ) {
            let attribute = (edit.of_bytes(format!("user.s3.{name}").as_bytes()), value.into_bytes());
            let mut found = xattrs_to_headers(&vec![attribute.clone()], "k");
            prop_assert!(found.contains_key(CONTENT_TYPE));
            if found[CONTENT_TYPE] == implied_content_type("k") {
                found.remove(CONTENT_TYPE);
            }
            for (name, value) in &found {
                let name = name.as_str();
                prop_assert!(name.starts_with("x-amz-meta-") || STORED_HEADERS.contains(&name));
                let source = format!("user.s3.{}", name.replace("x-amz-meta-", "meta."));
                prop_assert!(attribute.0.eq_ignore_ascii_case(source.as_bytes()));
                prop_assert_eq!(&attribute.1, value.as_bytes());
                prop_assert!(!attribute.1.iter().any(|byte| b"\r\n\0".contains(byte)));
            }
        }

        #[test]
        fn the_note_of_a_sha_gives_it_back(
            kind in 3..5usize,
            data: u32,
            parts in prop_oneof![Just(0), 1..=10_000usize],
        ) {
            let sha = checksum_of(Algorithm::ALL[kind], &data.to_le_bytes());
            let mut attributes = vec![];
            Xattr::Sha.add(&mut attributes, Some(sha_xattr(&sha, parts)));
            let tag = Some(ContentTag { md5: [0; 16], parts: parts as u16, crc: Crc::Crc32(0) });
            let expected = match parts {
                0 => (sha.algorithm, sha.base64(), "FULL_OBJECT"),
                _ => (sha.algorithm, format!("{}-{parts}", sha.base64()), "COMPOSITE"),
            };
            prop_assert_eq!(checksum(&ObjectInfo { tag, ..info(0) }, &attributes), Some(expected));
        }
    }
}
