//! The controller's connection to the Cairn cluster.

use super::kubernetes::Kubernetes;
use super::volume::VolumeHandle;
use crate::credential;
use anyhow::{Context, ensure};
use client::{Client, ClientFile, Config};
use common::{Code, FileId, PublicKey};
use std::io::Write;
use tempfile::NamedTempFile;

pub struct Cluster {
    client: Client,
    /// The contents of the administrator's credential file. The client gets no path, so it cannot renew the
    /// credential before `renew_all` does.
    credential_text: String,
    authorities: Vec<String>,
    masters: Vec<String>,
}

/// `None` if the file, snapshot or member does not exist.
pub fn none_if_missing<T>(result: client::Result<T>) -> client::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.code(), Some(Code::NotFound | Code::NoSuchFileId)) => Ok(None),
        result => result.map(Some),
    }
}

/// A file that only this user can read.
pub fn temporary_file(text: &str) -> anyhow::Result<NamedTempFile> {
    let file = NamedTempFile::new().and_then(|mut file| file.write_all(text.as_bytes()).map(|()| file));
    file.context("write a temporary credential file")
}

impl Cluster {
    /// Reads the administrator's Secret, and queries the masters. Returns `None` if nothing differs from
    /// `known`.
    pub async fn refresh(
        known: Option<&Cluster>,
        kubernetes: &Kubernetes,
        secret: &str,
    ) -> anyhow::Result<Option<Cluster>> {
        let stored = kubernetes.secrets().get_opt(secret).await?;
        let file =
            credential::of_secret(&stored.with_context(|| format!("Secret {secret} does not exist"))?)?;
        let text = toml::to_string(&file)?;
        let known = known.filter(|known| known.credential_text == text);
        let client = match known {
            Some(known) => known.client.clone(),
            None => Client::new(Config::of_file(&file).map_err(anyhow::Error::msg)?)?,
        };
        let authorities =
            client.admin().trusted_authorities().await?.iter().map(PublicKey::to_string).collect();
        let masters =
            client.admin().status().await?.masters.into_iter().map(|(_, address, _)| address).collect();
        let is_same =
            known.is_some_and(|known| (&known.authorities, &known.masters) == (&authorities, &masters));
        Ok((!is_same).then_some(Cluster { client, credential_text: text, authorities, masters }))
    }

    pub fn client(&self) -> &Client {
        &self.client
    }

    /// The administrator's credential, for `cairn` commands.
    pub fn credential_file(&self) -> anyhow::Result<NamedTempFile> {
        temporary_file(&self.credential_text)
    }

    pub fn masters(&self) -> &[String] {
        &self.masters
    }

    /// Whether a credential file trusts the same certificate authorities as the masters, and was signed by
    /// the newest.
    pub fn is_credential_current(&self, file: &ClientFile) -> bool {
        let signer =
            common_net::Credential::of(file).ok().flatten().and_then(|credential| credential.signer());
        file.authority == self.authorities
            && signer.map(|key| key.to_string()).as_ref() == self.authorities.first()
    }

    /// Fails for a volume of another cluster, whose file id would denote an unrelated file in this one.
    pub fn check_same_cluster(&self, handle: VolumeHandle) -> anyhow::Result<()> {
        let own = self.client.cluster_id();
        ensure!(
            handle.cluster == own,
            "the volume is in cluster {}, but the controller's Secret is for {own}",
            handle.cluster
        );
        Ok(())
    }

    /// The names and ids in a directory, which need not exist.
    pub async fn list_directory(&self, path: &str) -> client::Result<Vec<(String, FileId)>> {
        let entries = none_if_missing(self.client.list(path.as_bytes()).await)?.unwrap_or_default();
        Ok(entries
            .into_iter()
            .filter_map(|entry| Some((String::from_utf8(entry.name).ok()?, entry.attr.file)))
            .collect())
    }

    pub async fn make_directories(&self, path: &str) -> anyhow::Result<()> {
        self.client.mkdir(path.as_bytes(), true, 0o755).await.with_context(|| format!("make {path}"))
    }
}
