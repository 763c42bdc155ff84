//! The bucket and object settings that are not stored. A read reports the gateway's options, or else S3's
//! default. A write succeeds only if it requests the state that is already in effect.

use super::{OpContext, stat};
use crate::body::RawBody;
use crate::http::answer::Answer;
use crate::http::error::{Error, Kind, Result, not_implemented};
use crate::http::request::Head;
use crate::http::xml::{self, Xml};
use crate::ops::route::features::{ACL_HINT, CORS_HINT, POLICY_HINT, SSE_HINT};
use crate::web::public::is_public;

/// S3 keys own nothing, so everything has this owner.
pub const OWNER_ID: &str = "cairn";
pub const OWNER_XML: &str = "<Owner><ID>cairn</ID><DisplayName>cairn</DisplayName></Owner>";
const FULL_CONTROL: &str = "<Grant>\
    <Grantee xmlns:xsi=\"http://www.w3.org/2001/XMLSchema-instance\" xsi:type=\"CanonicalUser\">\
    <ID>cairn</ID><DisplayName>cairn</DisplayName></Grantee>\
    <Permission>FULL_CONTROL</Permission></Grant>";
const ALL_USERS_URI: &str = "http://acs.amazonaws.com/groups/global/AllUsers";
const PUBLIC_READ: &str = "<Grant>\
    <Grantee xmlns:xsi=\"http://www.w3.org/2001/XMLSchema-instance\" xsi:type=\"Group\">\
    <URI>http://acs.amazonaws.com/groups/global/AllUsers</URI></Grantee>\
    <Permission>READ</Permission></Grant>";
const AES256_RULE_XML: &str = "<Rule><ApplyServerSideEncryptionByDefault><SSEAlgorithm>AES256</SSEAlgorithm>\
    </ApplyServerSideEncryptionByDefault></Rule>";

pub struct Setting {
    /// The query parameter that selects this setting.
    pub name: &'static str,
    /// The response when the setting is not configured: a document's root and content, or an error.
    default_answer: std::result::Result<(&'static str, &'static [&'static str]), Kind>,
}

impl Setting {
    pub fn can_be_put(&self) -> bool {
        matches!(self.name, "acl" | "encryption")
    }

    pub fn can_be_deleted(&self) -> bool {
        self.default_answer.is_err() && self.name != "object-lock"
    }
}

const ACL: Setting = xml_setting(
    "acl",
    "AccessControlPolicy",
    &[OWNER_XML, "<AccessControlList>", FULL_CONTROL, "</AccessControlList>"],
);

const fn xml_setting(name: &'static str, root: &'static str, content: &'static [&'static str]) -> Setting {
    Setting { name, default_answer: Ok((root, content)) }
}

const fn absent_setting(name: &'static str, kind: Kind) -> Setting {
    Setting { name, default_answer: Err(kind) }
}

const BUCKET_SETTINGS: &[Setting] = &[
    xml_setting("accelerate", "AccelerateConfiguration", &[]),
    ACL,
    xml_setting("location", "LocationConstraint", &[]),
    xml_setting("logging", "BucketLoggingStatus", &[]),
    xml_setting("notification", "NotificationConfiguration", &[]),
    xml_setting("policyStatus", "PolicyStatus", &["<IsPublic>false</IsPublic>"]),
    xml_setting("requestPayment", "RequestPaymentConfiguration", &["<Payer>BucketOwner</Payer>"]),
    xml_setting("versioning", "VersioningConfiguration", &[]),
    absent_setting("cors", Kind::NoSuchCORSConfiguration),
    absent_setting("encryption", Kind::ServerSideEncryptionConfigurationNotFoundError),
    absent_setting("object-lock", Kind::ObjectLockConfigurationNotFoundError),
    absent_setting("ownershipControls", Kind::OwnershipControlsNotFoundError),
    absent_setting("policy", Kind::NoSuchBucketPolicy),
    absent_setting("publicAccessBlock", Kind::NoSuchPublicAccessBlockConfiguration),
    absent_setting("replication", Kind::ReplicationConfigurationNotFoundError),
    absent_setting("tagging", Kind::NoSuchTagSet),
    absent_setting("website", Kind::NoSuchWebsiteConfiguration),
];

const OBJECT_SETTINGS: &[Setting] = &[
    ACL,
    absent_setting("legal-hold", Kind::NoSuchObjectLockConfiguration),
    absent_setting("retention", Kind::NoSuchObjectLockConfiguration),
];

pub fn bucket_setting(head: &Head) -> Option<&'static Setting> {
    BUCKET_SETTINGS.iter().find(|setting| head.param(setting.name).is_some())
}

pub fn object_setting(head: &Head) -> Option<&'static Setting> {
    OBJECT_SETTINGS.iter().find(|setting| head.param(setting.name).is_some())
}

fn requested_setting(call: &OpContext) -> &'static Setting {
    let setting = if call.key().is_empty() { bucket_setting(&call.head) } else { object_setting(&call.head) };
    setting.expect("the route has found it")
}

/// Whether the target's ACL is `public-read`. Never true for a bucket, where that would mean public listings.
async fn has_public_acl(call: &OpContext) -> Result<bool> {
    Ok(!call.key().is_empty() && is_public(&call.shared, &call.target).await?)
}

pub(super) async fn get(call: OpContext) -> Result<Answer> {
    let Setting { name, default_answer: unset } = requested_setting(&call);
    stat(&call.bucket, call.key()).await?;
    let (root, content): (_, &[&'static str]) = match *name {
        "cors" if !call.shared.cors.is_off() => return Ok(Answer::xml(call.shared.cors.to_xml())),
        "encryption" if call.shared.encrypted_disks => {
            ("ServerSideEncryptionConfiguration", &[AES256_RULE_XML])
        }
        "policyStatus" if is_public(&call.shared, &call.target).await? => {
            ("PolicyStatus", &["<IsPublic>true</IsPublic>"])
        }
        "acl" if has_public_acl(&call).await? => (
            "AccessControlPolicy",
            &[OWNER_XML, "<AccessControlList>", FULL_CONTROL, PUBLIC_READ, "</AccessControlList>"],
        ),
        _ => unset.map_err(|kind| kind.because(format!("Cairn has no setting `{name}`")))?,
    };
    let mut xml = Xml::new(root);
    for markup in content {
        xml.markup(markup);
    }
    Ok(Answer::xml(xml))
}

pub(super) async fn put(call: OpContext, body: &mut RawBody) -> Result<Answer> {
    let document = call.read_short_xml(body).await?;
    match call.key() {
        "" => drop(call.bucket.stat(b"").await?),
        key => drop(call.stat_for_write(key).await?.ok_or_else(|| Error::no_such_key(key))?),
    }
    if requested_setting(&call).name == "encryption" {
        let elements = xml::parse_elements(&document, "ServerSideEncryptionConfiguration")?;
        let algorithms = elements.iter().filter(|(path, _)| path.ends_with("/SSEAlgorithm"));
        let is_true = call.shared.encrypted_disks && algorithms.map(|(_, name)| name.trim()).eq(["AES256"]);
        return if is_true { Ok(Answer::ok()) } else { Err(not_implemented(SSE_HINT)) };
    }
    // A client that makes an object private must not be told that it has succeeded while the object is
    // public.
    if asks_for_public_acl(&call.head, &document)? == has_public_acl(&call).await? {
        Ok(Answer::ok())
    } else {
        Err(not_implemented(ACL_HINT))
    }
}

/// Returns `true` if the request asks for the ACL `public-read`, and `false` for `private`. Refuses all other
/// ACLs.
fn asks_for_public_acl(head: &Head, document: &[u8]) -> Result<bool> {
    if let Some(canned) = head.header("x-amz-acl").filter(|_| document.is_empty()) {
        return Ok(canned.eq_ignore_ascii_case("public-read"));
    }
    let mut grants = vec![];
    let mut grantee = "";
    let mut permission = "";
    let elements = xml::parse_elements(document, "AccessControlPolicy")?;
    for (path, text) in &elements {
        match path.strip_prefix("AccessControlList/Grant") {
            Some("/Grantee/ID" | "/Grantee/URI") => grantee = text.trim(),
            Some("/Permission") => permission = text.trim(),
            Some("") => grants.push((std::mem::take(&mut grantee), std::mem::take(&mut permission))),
            _ => {}
        }
    }
    common::cold::sort(&mut grants);
    grants.dedup();
    match grants[..] {
        [(OWNER_ID, "FULL_CONTROL")] => Ok(false),
        [(OWNER_ID, "FULL_CONTROL"), (ALL_USERS_URI, "READ")] => Ok(true),
        _ => Err(not_implemented(ACL_HINT)),
    }
}

pub(super) async fn delete(call: OpContext) -> Result<Answer> {
    call.bucket.stat(b"").await?;
    match requested_setting(&call).name {
        // Reporting success would mislead: the access comes from the gateway's options and would continue.
        "cors" if !call.shared.cors.is_off() => Err(not_implemented(CORS_HINT)),
        "policy" if is_public(&call.shared, &call.target).await? => Err(not_implemented(POLICY_HINT)),
        _ => Ok(Answer::no_content()),
    }
}
