//! Bucket and object settings, none of which is stored. A read reports the gateway's options, or else S3's
//! default. A write succeeds only if it requests the state that is already in effect.

use super::{Call, stat};
use crate::body::RawBody;
use crate::http::answer::Answer;
use crate::http::error::{Error, Kind, Result, not_implemented};
use crate::http::request::Head;
use crate::http::xml::{self, Xml};
use crate::ops::route::features::{ACLS, CORS_RULES, ENCRYPTION, POLICIES};
use crate::web::public::is_public;

/// S3 keys own nothing, so everything has this owner.
pub const OWNER_ID: &str = "cairn";
pub const OWNER: &str = "<Owner><ID>cairn</ID><DisplayName>cairn</DisplayName></Owner>";
const FULL_CONTROL: &str = "<Grant>\
    <Grantee xmlns:xsi=\"http://www.w3.org/2001/XMLSchema-instance\" xsi:type=\"CanonicalUser\">\
    <ID>cairn</ID><DisplayName>cairn</DisplayName></Grantee>\
    <Permission>FULL_CONTROL</Permission></Grant>";
const EVERYBODY: &str = "http://acs.amazonaws.com/groups/global/AllUsers";
const PUBLIC_READ: &str = "<Grant>\
    <Grantee xmlns:xsi=\"http://www.w3.org/2001/XMLSchema-instance\" xsi:type=\"Group\">\
    <URI>http://acs.amazonaws.com/groups/global/AllUsers</URI></Grantee>\
    <Permission>READ</Permission></Grant>";
const AES256: &str = "<Rule><ApplyServerSideEncryptionByDefault><SSEAlgorithm>AES256</SSEAlgorithm>\
    </ApplyServerSideEncryptionByDefault></Rule>";

pub struct Setting {
    /// The query parameter that selects this setting.
    pub name: &'static str,
    /// The response when the setting is not configured: a document's root and content, or an error.
    unset: std::result::Result<(&'static str, &'static [&'static str]), Kind>,
}

impl Setting {
    pub fn can_be_put(&self) -> bool {
        matches!(self.name, "acl" | "encryption")
    }

    pub fn can_be_deleted(&self) -> bool {
        self.unset.is_err() && self.name != "object-lock"
    }
}

const ACL: Setting = document(
    "acl",
    "AccessControlPolicy",
    &[OWNER, "<AccessControlList>", FULL_CONTROL, "</AccessControlList>"],
);

const fn document(name: &'static str, root: &'static str, content: &'static [&'static str]) -> Setting {
    Setting { name, unset: Ok((root, content)) }
}

const fn missing(name: &'static str, kind: Kind) -> Setting {
    Setting { name, unset: Err(kind) }
}

const BUCKET_SETTINGS: &[Setting] = &[
    document("accelerate", "AccelerateConfiguration", &[]),
    ACL,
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

const OBJECT_SETTINGS: &[Setting] = &[
    ACL,
    missing("legal-hold", Kind::NoSuchObjectLockConfiguration),
    missing("retention", Kind::NoSuchObjectLockConfiguration),
];

pub fn of_bucket(head: &Head) -> Option<&'static Setting> {
    BUCKET_SETTINGS.iter().find(|setting| head.param(setting.name).is_some())
}

pub fn of_object(head: &Head) -> Option<&'static Setting> {
    OBJECT_SETTINGS.iter().find(|setting| head.param(setting.name).is_some())
}

fn named(call: &Call) -> &'static Setting {
    let setting = if call.key().is_empty() { of_bucket(&call.head) } else { of_object(&call.head) };
    setting.expect("the route has found it")
}

/// Whether the target's ACL is `public-read`. Never true for a bucket, where that would mean public listings.
async fn has_public_acl(call: &Call) -> Result<bool> {
    Ok(!call.key().is_empty() && is_public(&call.shared, &call.target).await?)
}

pub(super) async fn get(call: Call) -> Result<Answer> {
    let Setting { name, unset } = named(&call);
    stat(&call.bucket, call.key()).await?;
    let (root, content): (_, &[&'static str]) = match *name {
        "cors" if !call.shared.cors.is_off() => return Ok(Answer::xml(call.shared.cors.describe())),
        "encryption" if call.shared.encrypted_disks => ("ServerSideEncryptionConfiguration", &[AES256]),
        "policyStatus" if is_public(&call.shared, &call.target).await? => {
            ("PolicyStatus", &["<IsPublic>true</IsPublic>"])
        }
        "acl" if has_public_acl(&call).await? => (
            "AccessControlPolicy",
            &[OWNER, "<AccessControlList>", FULL_CONTROL, PUBLIC_READ, "</AccessControlList>"],
        ),
        _ => unset.map_err(|kind| kind.because(format!("Cairn has no setting `{name}`")))?,
    };
    let mut xml = Xml::new(root);
    for markup in content {
        xml.markup(markup);
    }
    Ok(Answer::xml(xml))
}

pub(super) async fn put(call: Call, body: &mut RawBody) -> Result<Answer> {
    let document = call.short_document(body).await?;
    match call.key() {
        "" => drop(call.bucket.stat(b"").await?),
        key => drop(call.stat_for_write(key).await?.ok_or_else(|| Error::no_such_key(key))?),
    }
    if named(&call).name == "encryption" {
        let elements = xml::elements(&document, "ServerSideEncryptionConfiguration")?;
        let algorithms = elements.iter().filter(|(path, _)| path.ends_with("/SSEAlgorithm"));
        let is_true = call.shared.encrypted_disks && algorithms.map(|(_, name)| name.trim()).eq(["AES256"]);
        return if is_true { Ok(Answer::ok()) } else { Err(not_implemented(ENCRYPTION)) };
    }
    // A client that makes an object private must not be told that it has succeeded while the object is public.
    if asks_for_public_acl(&call.head, &document)? == has_public_acl(&call).await? {
        Ok(Answer::ok())
    } else {
        Err(not_implemented(ACLS))
    }
}

/// Returns `true` if the request asks for the ACL `public-read`, and `false` for `private`. Refuses all other
/// ACLs.
fn asks_for_public_acl(head: &Head, document: &[u8]) -> Result<bool> {
    if let Some(canned) = head.header("x-amz-acl").filter(|_| document.is_empty()) {
        return Ok(canned.eq_ignore_ascii_case("public-read"));
    }
    let (mut grants, mut grantee, mut permission) = (vec![], "", "");
    let elements = xml::elements(document, "AccessControlPolicy")?;
    for (path, text) in &elements {
        match path.strip_prefix("AccessControlList/Grant") {
            Some("/Grantee/ID" | "/Grantee/URI") => grantee = text.trim(),
            Some("/Permission") => permission = text.trim(),
            Some("") => grants.push((std::mem::take(&mut grantee), std::mem::take(&mut permission))),
            _ => {}
        }
    }
    grants.sort_unstable();
    grants.dedup();
    match grants[..] {
        [(OWNER_ID, "FULL_CONTROL")] => Ok(false),
        [(OWNER_ID, "FULL_CONTROL"), (EVERYBODY, "READ")] => Ok(true),
        _ => Err(not_implemented(ACLS)),
    }
}

pub(super) async fn delete(call: Call) -> Result<Answer> {
    call.bucket.stat(b"").await?;
    match named(&call).name {
        // Reporting success would mislead: the access comes from the gateway's options and would continue.
        "cors" if !call.shared.cors.is_off() => Err(not_implemented(CORS_RULES)),
        "policy" if is_public(&call.shared, &call.target).await? => Err(not_implemented(POLICIES)),
        _ => Ok(Answer::no_content()),
    }
}
