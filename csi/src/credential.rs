//! Secrets that contain a credential file.

use anyhow::{Context, anyhow, ensure};
use client::ClientFile;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt;
use kube::api::ObjectMeta;

/// The key under which a Secret stores the credential file.
pub const CREDENTIAL_ENTRY: &str = "credential.toml";
/// The type of Secrets that the controller keeps up to date.
pub const SECRET_TYPE: &str = "cairn/credential";
pub const TOKEN_ENTRY: &str = "token";

/// Parses a credential file. Requires a certificate, since only certificates isolate volumes.
pub fn parse(text: &str) -> anyhow::Result<ClientFile> {
    let file = ClientFile::parse(text).map_err(|why| anyhow!("{CREDENTIAL_ENTRY}: {why}"))?;
    ensure!(
        file.certificate.is_some(),
        "{CREDENTIAL_ENTRY} has no certificate: make one with `cairn admin client add`"
    );
    client::Config::of_file(&file).map_err(|why| anyhow!("{CREDENTIAL_ENTRY}: {why}"))?;
    Ok(file)
}

pub fn entry<'a>(secret: &'a Secret, name: &str) -> Option<&'a [u8]> {
    Some(&secret.data.as_ref()?.get(name)?.0)
}

pub fn of_secret(secret: &Secret) -> anyhow::Result<ClientFile> {
    let text = entry(secret, CREDENTIAL_ENTRY).with_context(|| format!("it has no entry {CREDENTIAL_ENTRY}"));
    let file = text.and_then(|text| parse(&String::from_utf8_lossy(text)));
    file.with_context(|| format!("Secret {}", secret.name_any()))
}

pub fn new_secret(name: &str, kind: &str, entry: &str, content: Vec<u8>) -> Secret {
    Secret {
        metadata: ObjectMeta { name: Some(name.into()), ..ObjectMeta::default() },
        type_: Some(kind.into()),
        data: Some([(entry.into(), ByteString(content))].into()),
        ..Secret::default()
    }
}
