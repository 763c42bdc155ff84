//! Maps a request to its operation. A mutating request with an unknown parameter is refused, since it may be
//! an unsupported operation that must not run as a put or a delete.

pub mod features;

use crate::http::error::{Kind, Result};
use crate::http::request::{Head, Target};
use crate::ops::settings::{self, Setting};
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
    PutBucketSetting [];
    DeleteBucketSetting [];
    GetBucketLifecycle ["lifecycle"];
    PutBucketLifecycle ["lifecycle"];
    DeleteBucketLifecycle ["lifecycle"];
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
    GetObjectAttributes ["attributes", "versionId"];
    GetObjectSetting ["versionId"];
    PutObjectAcl ["acl", "versionId"];
    GetObjectTagging ["tagging", "versionId"];
    PutObjectTagging ["tagging", "versionId"];
    DeleteObjectTagging ["tagging", "versionId"];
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
            (false, true) => bucket_op(head),
            (false, false) => object_op(head),
        };
        let setting = match op {
            Some(Op::GetBucketSetting | Op::PutBucketSetting | Op::DeleteBucketSetting) => {
                settings::bucket_setting(head)
            }
            Some(Op::GetObjectSetting) => settings::object_setting(head),
            _ => None,
        };
        let is_known = |name: &str| {
            // S3 ignores what begins with `x-`. SDKs add `x-id`.
            name.get(..2).is_some_and(|start| start.eq_ignore_ascii_case("x-"))
                || op.is_some_and(|op| op.params().contains(&name))
                || setting.is_some_and(|setting| setting.name == name)
        };
        for name in head.query.keys().filter(|name| !is_known(name)) {
            features::check_unknown_param(head, name)?;
        }
        op.ok_or_else(|| Kind::MethodNotAllowed.because(format!("{} has no meaning here", head.method)))
    }

    /// Whether the response reports server-side encryption.
    pub fn reports_encryption(self) -> bool {
        self.is_get_or_put()
            || matches!(
                self,
                Op::CopyObject | Op::UploadPartCopy | Op::CreateMultipartUpload | Op::CompleteMultipartUpload
            )
    }

    /// Whether the operation reads or uploads one object or part. Only these accept a version 2 signature.
    pub fn is_get_or_put(self) -> bool {
        matches!(self, Op::GetObject | Op::HeadObject | Op::PutObject | Op::UploadPart)
    }
}

fn bucket_op(head: &Head) -> Option<Op> {
    let has = |name| head.param(name).is_some();
    Some(match head.method {
        Method::GET if has("lifecycle") => Op::GetBucketLifecycle,
        Method::PUT if has("lifecycle") => Op::PutBucketLifecycle,
        Method::DELETE if has("lifecycle") => Op::DeleteBucketLifecycle,
        Method::GET if has("uploads") => Op::ListMultipartUploads,
        Method::GET if has("versions") => Op::ListObjectVersions,
        Method::GET if settings::bucket_setting(head).is_some() => Op::GetBucketSetting,
        Method::GET if head.param("list-type") == Some("2") => Op::ListObjectsV2,
        Method::GET => Op::ListObjects,
        Method::HEAD => Op::HeadBucket,
        Method::PUT if settings::bucket_setting(head).is_some_and(Setting::can_be_put) => {
            Op::PutBucketSetting
        }
        Method::PUT => Op::CreateBucket,
        Method::DELETE if settings::bucket_setting(head).is_some_and(Setting::can_be_deleted) => {
            Op::DeleteBucketSetting
        }
        Method::DELETE => Op::DeleteBucket,
        Method::POST if has("delete") => Op::DeleteObjects,
        _ => return None,
    })
}

fn object_op(head: &Head) -> Option<Op> {
    let has = |name| head.param(name).is_some();
    let is_upload = has("uploadId");
    let is_copy = head.header("x-amz-copy-source").is_some();
    Some(match head.method {
        Method::GET if is_upload => Op::ListParts,
        Method::GET if has("attributes") => Op::GetObjectAttributes,
        Method::GET if has("tagging") => Op::GetObjectTagging,
        Method::PUT if has("tagging") => Op::PutObjectTagging,
        Method::DELETE if has("tagging") => Op::DeleteObjectTagging,
        Method::PUT if has("acl") => Op::PutObjectAcl,
        Method::GET if settings::object_setting(head).is_some() => Op::GetObjectSetting,
        Method::GET => Op::GetObject,
        Method::HEAD => Op::HeadObject,
        Method::PUT if is_upload && is_copy => Op::UploadPartCopy,
        Method::PUT if is_upload => Op::UploadPart,
        Method::PUT if is_copy => Op::CopyObject,
        Method::PUT => Op::PutObject,
        Method::DELETE if is_upload => Op::AbortMultipartUpload,
        Method::DELETE => Op::DeleteObject,
        Method::POST if is_upload => Op::CompleteMultipartUpload,
        Method::POST if has("uploads") => Op::CreateMultipartUpload,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::request::tests::head;
    use proptest::prelude::*;

    fn op(line: &str) -> std::result::Result<Op, Kind> {
        let head = head(line, &[]);
        Op::of(&head, &Target::of(&head, None).unwrap()).map_err(|error| error.kind)
    }

    #[test]
    fn requests_find_their_operations() {
        for (line, expected) in [
            ("GET /", Ok(Op::ListBuckets)),
            ("GET /b/?location", Ok(Op::GetBucketSetting)),
            ("GET /b?list-type=2&prefix=", Ok(Op::ListObjectsV2)),
            ("GET /b/k?response-content-type=a&x-id=GetObject", Ok(Op::GetObject)),
            ("GET /b/k?tagging", Ok(Op::GetObjectTagging)),
            ("GET /b?list-type=2&metadata=true", Ok(Op::ListObjectsV2)),
            ("HEAD /b/k?v=1", Ok(Op::HeadObject)),
            ("GET /b/k?uploads", Err(Kind::NotImplemented)),
            ("PUT /b/k?uploadId=&partNumber=1", Ok(Op::UploadPart)),
            ("POST /b/k?uploads=", Ok(Op::CreateMultipartUpload)),
            ("PUT /b/k?partNumber=1", Err(Kind::NotImplemented)),
            ("PUT /b/k?acl", Ok(Op::PutObjectAcl)),
            ("PUT /b/k?acl&tagging", Err(Kind::NotImplemented)),
            ("PUT /b?policy", Err(Kind::NotImplemented)),
            ("DELETE /b/k?tagging", Ok(Op::DeleteObjectTagging)),
            ("DELETE /b?policy", Ok(Op::DeleteBucketSetting)),
            ("DELETE /b?versioning", Err(Kind::NotImplemented)),
            ("GET /b/k?torrent", Err(Kind::NotImplemented)),
            ("POST /b", Err(Kind::MethodNotAllowed)),
        ] {
            assert_eq!(op(line), expected, "{line}");
        }
    }

    proptest! {
        #[test]
        fn an_unknown_parameter_changes_nothing(line in "(PUT|DELETE|POST) /b(/k)?\\?[a-w][a-zA-Z-]{0,3}") {
            prop_assume!(!line.ends_with("?acl") && !line.ends_with("?cors"));
            prop_assert_eq!(op(&line), Err(Kind::NotImplemented));
        }
    }
}
