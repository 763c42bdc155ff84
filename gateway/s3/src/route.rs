//! Decides which operation a request is. Each operation lists the parameters that it knows: a request with
//! another one means something else, and must not be taken for a put or a delete.

use crate::error::{Error, Kind, Result, shown};
use crate::ops::settings;
use crate::request::{Head, Target};
use hyper::Method;

macro_rules! ops {
    ($($name:ident $params:expr;)*) => {
        /// An operation, mostly by its name in S3.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Op { $($name,)* }

        impl Op {
            pub fn name(self) -> &'static str {
                match self { $(Op::$name => stringify!($name),)* }
            }

            fn params(self) -> &'static [&'static str] {
                match self { $(Op::$name => &$params,)* }
            }
        }
    };
}

ops! {
    ListBuckets ["prefix", "max-buckets", "continuation-token", "bucket-region"];
    CreateBucket [];
    HeadBucket [];
    DeleteBucket [];
    GetBucketSetting [];
    ListObjects ["prefix", "delimiter", "max-keys", "encoding-type", "marker"];
    ListObjectsV2 [
        "list-type", "prefix", "delimiter", "max-keys", "encoding-type", "continuation-token", "start-after",
        "fetch-owner"
    ];
    ListObjectVersions [
        "versions", "prefix", "delimiter", "max-keys", "encoding-type", "key-marker", "version-id-marker"
    ];
    DeleteObjects ["delete"];
    GetObject ["partNumber", "versionId"];
    HeadObject ["partNumber", "versionId"];
    GetObjectSetting ["versionId"];
    PutObject [];
    CopyObject [];
    DeleteObject ["versionId"];
    CreateMultipartUpload ["uploads"];
    UploadPart ["uploadId", "partNumber"];
    UploadPartCopy ["uploadId", "partNumber"];
    CompleteMultipartUpload ["uploadId"];
    AbortMultipartUpload ["uploadId"];
    ListParts ["uploadId", "max-parts", "part-number-marker", "encoding-type"];
    ListMultipartUploads [
        "uploads", "prefix", "delimiter", "max-uploads", "encoding-type", "key-marker", "upload-id-marker"
    ];
}

impl Op {
    /// The operation of a request whose signature has been taken out of its query.
    pub fn of(head: &Head, target: &Target) -> Result<Op> {
        let op = match (target.bucket.is_empty(), target.key.is_empty()) {
            (true, _) => (head.method == Method::GET).then_some(Op::ListBuckets),
            (false, true) => of_bucket(head),
            (false, false) => of_object(head),
        };
        let setting = match op {
            Some(Op::GetBucketSetting) => settings::of_bucket(head),
            Some(Op::GetObjectSetting) => settings::of_object(head),
            _ => None,
        };
        let is_known = |name: &str| {
            // S3 ignores what begins with `x-`. SDKs add `x-id`.
            name.get(..2).is_some_and(|start| start.eq_ignore_ascii_case("x-"))
                || op.is_some_and(|op| op.params().contains(&name))
                || setting.is_some_and(|setting| setting.name == name)
                || (matches!(op, Some(Op::GetObject | Op::HeadObject)) && name.starts_with("response-"))
        };
        if let Some(name) = head.query.keys().find(|name| !is_known(name)) {
            return Err(not_implemented(&format!("{} with the parameter {}", head.method, shown(name))));
        }
        let not_allowed = || Kind::MethodNotAllowed.because(format!("{} has no meaning here", head.method));
        let op = op.ok_or_else(not_allowed)?;
        check_headers(head).map(|()| op)
    }

    /// Whether a signature of version 2 is enough.
    pub fn moves_one_object(self) -> bool {
        matches!(self, Op::GetObject | Op::HeadObject | Op::PutObject | Op::UploadPart)
    }
}

fn of_bucket(head: &Head) -> Option<Op> {
    let has = |name| head.param(name).is_some();
    Some(match head.method {
        Method::GET if has("uploads") => Op::ListMultipartUploads,
        Method::GET if has("versions") => Op::ListObjectVersions,
        Method::GET if settings::of_bucket(head).is_some() => Op::GetBucketSetting,
        Method::GET if head.param("list-type") == Some("2") => Op::ListObjectsV2,
        Method::GET => Op::ListObjects,
        Method::HEAD => Op::HeadBucket,
        Method::PUT => Op::CreateBucket,
        Method::DELETE => Op::DeleteBucket,
        Method::POST if has("delete") => Op::DeleteObjects,
        _ => return None,
    })
}

fn of_object(head: &Head) -> Option<Op> {
    let (is_upload, is_copy) = (head.param("uploadId").is_some(), head.header("x-amz-copy-source").is_some());
    Some(match head.method {
        Method::GET if is_upload => Op::ListParts,
        Method::GET if settings::of_object(head).is_some() => Op::GetObjectSetting,
        Method::GET => Op::GetObject,
        Method::HEAD => Op::HeadObject,
        Method::PUT if is_upload && is_copy => Op::UploadPartCopy,
        Method::PUT if is_upload => Op::UploadPart,
        Method::PUT if is_copy => Op::CopyObject,
        Method::PUT => Op::PutObject,
        Method::DELETE if is_upload => Op::AbortMultipartUpload,
        Method::DELETE => Op::DeleteObject,
        Method::POST if is_upload => Op::CompleteMultipartUpload,
        Method::POST if head.param("uploads").is_some() => Op::CreateMultipartUpload,
        _ => return None,
    })
}

/// Beginnings of headers that ask for what the gateway does not do, and their values that ask for nothing.
const REFUSED_HEADERS: &[(&str, &[&str])] = &[
    ("x-amz-acl", &["private", "bucket-owner-full-control"]),
    ("x-amz-bucket-object-lock-enabled", &["false"]),
    ("x-amz-copy-source-server-side-encryption", &[]),
    ("x-amz-grant-", &[]),
    ("x-amz-if-match-", &[]),
    ("x-amz-object-lock-", &["off"]),
    ("x-amz-rename-source", &[]),
    ("x-amz-server-side-encryption", &[]),
    ("x-amz-storage-class", &["standard"]),
    // The values are those of `x-amz-tagging-directive`.
    ("x-amz-tagging", &["copy", "replace"]),
    ("x-amz-website-redirect-location", &[]),
    ("x-amz-write-offset-bytes", &[]),
];

fn check_headers(head: &Head) -> Result<()> {
    for (name, value) in head.headers.iter().filter(|(_, value)| !value.is_empty()) {
        let is_value = |text: &&str| value.as_bytes().eq_ignore_ascii_case(text.as_bytes());
        let rule = REFUSED_HEADERS.iter().find(|(start, _)| name.as_str().starts_with(start));
        if rule.is_some_and(|(_, harmless)| !harmless.iter().any(is_value)) {
            return Err(not_implemented(&format!("what the header {name} asks for")));
        }
    }
    Ok(())
}

pub fn not_implemented(what: &str) -> Error {
    Kind::NotImplemented.because(format!(
        "Cairn does not support {what}. It has no versions, locks, lifecycle rules, encryption, tags or ACLs: \
         `cairn snapshot` keeps earlier states, and each S3 key has a directory"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::tests::head;
    use proptest::prelude::*;

    fn op(line: &str, headers: &[(&str, &str)]) -> std::result::Result<Op, Kind> {
        let head = head(line, headers);
        Op::of(&head, &Target::of(&head, None).unwrap()).map_err(|error| error.kind)
    }

    #[test]
    fn requests_find_their_operations() {
        for (line, expected) in [
            ("GET /", Ok(Op::ListBuckets)),
            ("GET /b/?location", Ok(Op::GetBucketSetting)),
            ("GET /b?list-type=2&prefix=", Ok(Op::ListObjectsV2)),
            ("GET /b/k?response-content-type=a&x-id=GetObject", Ok(Op::GetObject)),
            ("GET /b/k?tagging", Ok(Op::GetObjectSetting)),
            ("PUT /b/k?uploadId=&partNumber=1", Ok(Op::UploadPart)),
            ("POST /b/k?uploads=", Ok(Op::CreateMultipartUpload)),
            ("PUT /b/k?partNumber=1", Err(Kind::NotImplemented)),
            ("PUT /b/k?acl", Err(Kind::NotImplemented)),
            ("DELETE /b/k?tagging", Err(Kind::NotImplemented)),
            ("DELETE /b?policy", Err(Kind::NotImplemented)),
            ("GET /b/k?torrent", Err(Kind::NotImplemented)),
            ("POST /b", Err(Kind::MethodNotAllowed)),
        ] {
            assert_eq!(op(line, &[]), expected, "{line}");
        }
    }

    #[test]
    fn headers_are_refused_only_if_they_ask_for_something() {
        let plain = [("x-amz-acl", "private"), ("x-amz-storage-class", "STANDARD"), ("x-amz-tagging", "")];
        assert_eq!(op("PUT /b/k", &plain), Ok(Op::PutObject));
        for header in [("x-amz-acl", "public-read"), ("x-amz-write-offset-bytes", "5")] {
            assert_eq!(op("PUT /b/k", &[header]), Err(Kind::NotImplemented));
        }
    }

    proptest! {
        #[test]
        fn an_unknown_parameter_changes_nothing(line in "(PUT|DELETE|POST) /b(/k)?\\?[a-w][a-zA-Z-]{0,3}") {
            prop_assert_eq!(op(&line, &[]), Err(Kind::NotImplemented));
        }
    }
}
