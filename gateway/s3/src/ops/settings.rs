//! Answers questions about settings that Cairn does not have, as S3 does where they were never set.

use super::{Call, stat};
use crate::answer::Answer;
use crate::error::{Kind, Result};
use crate::request::Head;
use crate::xml::Xml;

/// S3 keys own nothing, so everything has this owner.
pub const OWNER: &str = "<Owner><ID>cairn</ID><DisplayName>cairn</DisplayName></Owner>";
const FULL_CONTROL: &str = "<AccessControlList><Grant>\
    <Grantee xmlns:xsi=\"http://www.w3.org/2001/XMLSchema-instance\" xsi:type=\"CanonicalUser\">\
    <ID>cairn</ID><DisplayName>cairn</DisplayName></Grantee>\
    <Permission>FULL_CONTROL</Permission></Grant></AccessControlList>";

pub struct Setting {
    /// The parameter that asks for it.
    pub name: &'static str,
    /// The root and the content of a document, or an error.
    unset: std::result::Result<(&'static str, &'static [&'static str]), Kind>,
}

const fn document(name: &'static str, root: &'static str, content: &'static [&'static str]) -> Setting {
    Setting { name, unset: Ok((root, content)) }
}

const fn missing(name: &'static str, kind: Kind) -> Setting {
    Setting { name, unset: Err(kind) }
}

const OF_BUCKETS: &[Setting] = &[
    document("accelerate", "AccelerateConfiguration", &[]),
    document("acl", "AccessControlPolicy", &[OWNER, FULL_CONTROL]),
    document("location", "LocationConstraint", &[]),
    document("logging", "BucketLoggingStatus", &[]),
    document("notification", "NotificationConfiguration", &[]),
    document("policyStatus", "PolicyStatus", &["<IsPublic>false</IsPublic>"]),
    document("requestPayment", "RequestPaymentConfiguration", &["<Payer>BucketOwner</Payer>"]),
    document("versioning", "VersioningConfiguration", &[]),
    missing("cors", Kind::NoSuchCORSConfiguration),
    missing("encryption", Kind::ServerSideEncryptionConfigurationNotFoundError),
    missing("lifecycle", Kind::NoSuchLifecycleConfiguration),
    missing("object-lock", Kind::ObjectLockConfigurationNotFoundError),
    missing("ownershipControls", Kind::OwnershipControlsNotFoundError),
    missing("policy", Kind::NoSuchBucketPolicy),
    missing("publicAccessBlock", Kind::NoSuchPublicAccessBlockConfiguration),
    missing("replication", Kind::ReplicationConfigurationNotFoundError),
    missing("tagging", Kind::NoSuchTagSet),
    missing("website", Kind::NoSuchWebsiteConfiguration),
];

const OF_OBJECTS: &[Setting] = &[
    document("acl", "AccessControlPolicy", &[OWNER, FULL_CONTROL]),
    document("tagging", "Tagging", &["<TagSet></TagSet>"]),
    missing("legal-hold", Kind::NoSuchObjectLockConfiguration),
    missing("retention", Kind::NoSuchObjectLockConfiguration),
];

/// The setting of a bucket that a request names.
pub fn of_bucket(head: &Head) -> Option<&'static Setting> {
    OF_BUCKETS.iter().find(|setting| head.param(setting.name).is_some())
}

/// The setting of an object that a request names.
pub fn of_object(head: &Head) -> Option<&'static Setting> {
    OF_OBJECTS.iter().find(|setting| head.param(setting.name).is_some())
}

pub(super) async fn get(call: Call) -> Result<Answer> {
    let setting = if call.key().is_empty() { of_bucket(&call.head) } else { of_object(&call.head) };
    let Setting { name, unset } = setting.expect("the route has found it");
    stat(&call.bucket, call.key()).await?;
    let (root, content) = unset.map_err(|kind| kind.because(format!("Cairn has no setting `{name}`")))?;
    let mut xml = Xml::new(root);
    for markup in content {
        xml.markup(markup);
    }
    Ok(Answer::xml(xml))
}
