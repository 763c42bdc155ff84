//! The features of S3 that the gateway lacks, and the parameters and headers that ask for them.

use crate::http::error::{Kind, Result, not_implemented, quoted};
use crate::http::request::Head;
use crate::ops::settings::OWNER_ID;

pub const ACL_HINT: &str =
    "ACLs; each S3 key has a directory, and `cairn s3 --public` lets everybody read the objects in one";
pub const POLICY_HINT: &str = "bucket policies; each S3 key has a directory, and `cairn s3 --public` lets everybody read the objects in one";
pub const CORS_HINT: &str =
    "CORS rules for single buckets; `cairn s3 --cors` allows an origin for all of them";
pub const SSE_HINT: &str = "server-side encryption; if the disks of all servers are encrypted, \
    `cairn s3 --encrypted-disks` accepts requests for AES256";
const SSE_KEY_HINT: &str = "encryption with keys of KMS or of the client; encrypt the data before the upload";
const LOCK_HINT: &str = "object locks; `cairn snapshot` keeps earlier states";
const VERSIONING_HINT: &str = "versions of objects; `cairn snapshot` keeps earlier states";
const WEBSITE_HINT: &str =
    "website hosting; `cairn s3 --public` lets everybody read the objects in a directory";

/// Parameters that select an operation of their own. A request with one is never a plain get or listing.
const SUBRESOURCES: &[(&[&str], &str)] = &[
    (&["accelerate"], "transfer acceleration"),
    (&["acl", "ownershipControls"], ACL_HINT),
    (&["analytics", "inventory", "metrics"], "reports about buckets; `cairn s3 --http` serves metrics"),
    (&["cors"], CORS_HINT),
    (&["encryption"], SSE_HINT),
    (&["events", "notification"], "event notifications"),
    (&["intelligent-tiering", "restore"], "archive tiers; all objects can be read at once"),
    (&["legal-hold", "object-lock", "retention"], LOCK_HINT),
    (&["lifecycle"], "lifecycle rules of single objects; only buckets have them"),
    (&["logging"], "access logs in buckets; the gateway's own log has a line for each request"),
    (&["metadataConfiguration", "metadataTable"], "metadata tables"),
    (&["abac", "policy", "policyStatus", "publicAccessBlock"], POLICY_HINT),
    (&["renameObject"], "renaming through S3; use `cairn mv`"),
    (&["replication"], "replication to other buckets"),
    (&["requestPayment"], "payment by the requester"),
    (&["select", "select-type"], "S3 Select"),
    (&["session"], "sessions of directory buckets"),
    (&["tagging"], "tags of buckets; only objects have tags"),
    (&["torrent"], "torrents"),
    (&["versioning", "versions"], VERSIONING_HINT),
    (&["website"], WEBSITE_HINT),
];
/// Parameters that select a supported operation, but only with another method or target.
const OPERATION_PARAMS: [&str; 5] = ["attributes", "delete", "location", "uploadId", "uploads"];

/// Refuses a parameter that the operation does not know. Reads ignore parameters that have no meaning in S3.
pub fn check_unknown_param(head: &Head, name: &str) -> Result<()> {
    match SUBRESOURCES.iter().find(|(names, _)| names.contains(&name)) {
        Some((_, feature)) => Err(not_implemented(feature)),
        None if head.is_read() && !OPERATION_PARAMS.contains(&name) => Ok(()),
        None => Err(not_implemented(&format!("{} with the parameter {}", head.method, quoted(name)))),
    }
}

/// Unsupported headers: the name's prefix, the harmless values, and the feature that other values need. The
/// first match counts.
const UNSUPPORTED_HEADERS: &[(&str, &[&str], &str)] = &[
    ("x-amz-acl", &["private", "bucket-owner-full-control"], ACL_HINT),
    ("x-amz-bucket-object-lock-enabled", &["false"], LOCK_HINT),
    ("x-amz-copy-source-server-side-encryption", &[], SSE_KEY_HINT),
    ("x-amz-grant-", &[], ACL_HINT),
    ("x-amz-if-match-", &[], "conditions on size or time"),
    ("x-amz-object-lock-", &["off"], LOCK_HINT),
    ("x-amz-rename-source", &[], "renaming through S3; use `cairn mv`"),
    ("x-amz-server-side-encryption-", &["false"], SSE_KEY_HINT),
    ("x-amz-server-side-encryption", &[], SSE_KEY_HINT),
    ("x-amz-website-redirect-location", &[], WEBSITE_HINT),
    ("x-amz-write-offset-bytes", &[], "appending through S3; use a mount"),
];

/// The accepted storage classes. All are stored and reported as `STANDARD`.
const STORAGE_CLASSES: [&str; 8] = [
    "STANDARD",
    "STANDARD_IA",
    "ONEZONE_IA",
    "INTELLIGENT_TIERING",
    "REDUCED_REDUNDANCY",
    "GLACIER",
    "GLACIER_IR",
    "DEEP_ARCHIVE",
];

/// Properties that an object has anyway, so that a request may ask for them.
#[derive(Clone, Copy, Default)]
pub struct ObjectProperties {
    pub is_public: bool,
    pub is_encrypted: bool,
}

/// Refuses headers that request an unsupported feature.
pub fn check_headers(head: &Head, given: ObjectProperties) -> Result<()> {
    for (name, value) in head.headers.iter().filter(|(_, value)| !value.is_empty()) {
        let is = |text: &str| value.as_bytes().eq_ignore_ascii_case(text.as_bytes());
        match name.as_str() {
            "x-amz-acl" if given.is_public && is("public-read") => {}
            "x-amz-server-side-encryption" if is("AES256") && given.is_encrypted => {}
            "x-amz-server-side-encryption" if is("AES256") => return Err(not_implemented(SSE_HINT)),
            "x-amz-storage-class" if !STORAGE_CLASSES.into_iter().any(is) => {
                let message = format!("the storage class must be one of {}", STORAGE_CLASSES.join(", "));
                return Err(Kind::InvalidStorageClass.because(message));
            }
            "x-amz-expected-bucket-owner" | "x-amz-source-expected-bucket-owner" if !is(OWNER_ID) => {
                let message = format!("{name} names another owner than `{OWNER_ID}`, who owns all buckets");
                return Err(Kind::AccessDenied.because(message));
            }
            name => match UNSUPPORTED_HEADERS.iter().find(|(start, ..)| name.starts_with(start)) {
                Some((_, harmless, feature)) if !harmless.iter().copied().any(is) => {
                    return Err(not_implemented(feature));
                }
                _ => {}
            },
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::request::tests::head;

    #[test]
    fn a_header_is_accepted_only_if_the_object_gets_what_it_asks_for() {
        let none = ObjectProperties::default();
        let both = ObjectProperties { is_public: true, is_encrypted: true };
        for (name, value, statuses) in [
            ("x-amz-acl", "private", [200, 200]),
            ("x-amz-acl", "public-read", [501, 200]),
            ("x-amz-acl", "public-read-write", [501, 501]),
            ("x-amz-server-side-encryption", "AES256", [501, 200]),
            ("x-amz-server-side-encryption", "aws:kms", [501, 501]),
            ("x-amz-server-side-encryption-customer-algorithm", "AES256", [501, 501]),
            ("x-amz-storage-class", "STANDARD_IA", [200, 200]),
            ("x-amz-storage-class", "FAST", [400, 400]),
            ("x-amz-expected-bucket-owner", "cairn", [200, 200]),
            ("x-amz-expected-bucket-owner", "123456789012", [403, 403]),
            ("x-amz-write-offset-bytes", "5", [501, 501]),
        ] {
            let head = head("PUT /b/k", &[(name, value)]);
            let status =
                |given| check_headers(&head, given).map_or_else(|e| e.kind.status().as_u16(), |()| 200);
            assert_eq!([none, both].map(status), statuses, "{name}: {value}");
        }
    }

    #[test]
    fn a_refusal_names_its_own_feature_and_no_other() {
        let message = |name| check_unknown_param(&head("PUT /b", &[]), name).unwrap_err().message;
        for (name, word) in [("lifecycle", "lifecycle"), ("logging", "access logs"), ("stray", "\"stray\"")] {
            assert!(message(name).contains(word) && !message(name).contains("snapshot"), "{name}");
        }
    }
}
