//! Gives each volume a client that is limited to its directory, and keeps the Secrets of all clients usable.

use super::Context;
use super::cluster::{Cluster, none_if_missing, temporary_file};
use super::volume::Volume;
use crate::credential::{self, CREDENTIAL_ENTRY, SECRET_TYPE};
use crate::one_node::NodeAssignment;
use anyhow::{Context as _, ensure};
use client::{Client, ClientFile, Config};
use common::PublicKey;
use common::wire::access::{Rights, Role};
use common_net::{Credential, new_key, public_key};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt;
use kube::api::PostParams;
use std::collections::BTreeSet;

/// The Secret's entry for the private key until a certificate exists. Registering the same key again is
/// idempotent.
const PRIVATE_KEY_ENTRY: &str = "key";

/// Registers a client for the volume, and stores its credential in the Secret. An earlier client stays
/// registered, since mounts may use it.
pub async fn issue_credential(context: &Context, volume: &Volume) -> anyhow::Result<()> {
    let Context { kubernetes, cluster, .. } = context;
    cluster.check_same_cluster(volume.handle)?;
    let mut secret = match kubernetes.secrets().get_opt(&volume.name).await? {
        Some(secret) => secret,
        None => {
            let begun = credential::new_secret(&volume.name, SECRET_TYPE, PRIVATE_KEY_ENTRY, new_key().0.0);
            let begun = kubernetes
                .secrets()
                .create(&PostParams::default(), &begun)
                .await
                .context("create the Secret")?;
            kubernetes.log_step(&volume.name, "stored a new key");
            begun
        }
    };
    ensure!(
        secret.type_.as_deref() == Some(SECRET_TYPE),
        "Secret {} is not of type {SECRET_TYPE}: delete it",
        volume.name
    );
    if credential::entry(&secret, CREDENTIAL_ENTRY).is_some() {
        return Ok(());
    }
    let key = credential::entry(&secret, PRIVATE_KEY_ENTRY)
        .with_context(|| format!("Secret {} has no {CREDENTIAL_ENTRY}: delete it", volume.name))?;
    let key = common::Secret(key.into());
    let name = format!("{}.{:.8}", volume.name, public_key(&key).map_err(anyhow::Error::msg)?.to_string());
    let role = Role::Client {
        rights: Rights { root: volume.handle.directory, write: true, admin: false },
        ms: None,
    };
    let (_, mut file) =
        cluster.client().admin().admit_with_key(&name, role, &key).await.context("add a client")?;
    kubernetes.log_step(&volume.name, "added a client");
    file.path = Some(volume.path.clone());
    // The administrator's file may have names or routers by which pods reach the masters.
    add_masters(&mut file, cluster.client().masters());
    secret.data = None;
    if volume.is_for_one_node() {
        NodeAssignment {
            admits_readers: volume.has_access_mode("ReadOnlyMany"),
            ..NodeAssignment::default()
        }
        .put_into(&mut secret);
    }
    store_credential(context, secret, &file).await
}

fn add_masters(file: &mut ClientFile, masters: &[String]) {
    let new: Vec<String> =
        masters.iter().filter(|address| !file.masters.contains(address)).cloned().collect();
    file.masters.extend(new);
}

/// Fails if the Secret has changed since it was read.
async fn store_credential(context: &Context, mut secret: Secret, file: &ClientFile) -> anyhow::Result<()> {
    let name = secret.name_any();
    secret
        .data
        .get_or_insert_default()
        .insert(CREDENTIAL_ENTRY.into(), ByteString(toml::to_string(file)?.into()));
    let replaced = context.kubernetes.secrets().replace(&name, &PostParams::default(), &secret).await;
    replaced.with_context(|| format!("change Secret {name}"))?;
    context.kubernetes.log_step(&name, "stored the credential");
    Ok(())
}

/// Removes the clients that `issue_credential` has added.
pub async fn remove_clients(context: &Context, volume: &Volume) -> anyhow::Result<()> {
    let client = context.cluster.client();
    let prefix = format!("{}.", volume.name);
    for member in client.admin().members().await.context("list the clients")? {
        if member.name.starts_with(&prefix)
            && member.rights.is_some_and(|rights| rights.root == volume.handle.directory)
        {
            none_if_missing(client.admin().remove_member(member.who).await).context("remove the client")?;
            context.kubernetes.log_step(&volume.name, "removed a client");
        }
    }
    Ok(())
}

/// The credential file in a Secret, if it needs renewal: it belongs to this cluster, and lacks a master's
/// address or a current certificate.
pub fn due_for_renewal(cluster: &Cluster, secret: &Secret) -> Option<ClientFile> {
    credential::of_secret(secret).ok().filter(|file| {
        let lacks_master = cluster.masters().iter().any(|address| !file.masters.contains(address));
        file.cluster == cluster.client().cluster_id().to_string()
            && (lacks_master || !cluster.is_credential_current(file))
    })
}

/// Renews the credentials in Secrets, since mounts renew only their own copies. The controller's Secret comes
/// last: while it is old, the masters refuse to finish a rotation of the authority.
pub async fn renew_all(context: &Context, own: &str, secrets: &[Secret]) -> anyhow::Result<()> {
    let cluster = &context.cluster;
    let needs_renewal = |secret: &Secret| Some((secret.clone(), due_for_renewal(cluster, secret)?));
    let others: Vec<_> =
        secrets.iter().filter(|secret| secret.name_any() != own).filter_map(needs_renewal).collect();
    let mut outcome = Ok(());
    if !others.is_empty() {
        let members: BTreeSet<PublicKey> =
            cluster.client().admin().members().await?.iter().map(|member| member.key).collect();
        let is_member = |file: &ClientFile| {
            Credential::of(file)
                .ok()
                .flatten()
                .and_then(|credential| credential.key())
                .is_some_and(|key| members.contains(&key))
        };
        for (secret, file) in others.into_iter().filter(|(_, file)| is_member(file)) {
            outcome = outcome.and(renew(context, secret, file).await);
        }
    }
    outcome?;
    match context.kubernetes.secrets().get_opt(own).await?.as_ref().and_then(needs_renewal) {
        Some((secret, file)) => renew(context, secret, file).await,
        None => Ok(()),
    }
}

async fn renew(context: &Context, secret: Secret, mut file: ClientFile) -> anyhow::Result<()> {
    add_masters(&mut file, context.cluster.masters());
    if !context.cluster.is_credential_current(&file) {
        // The masters have to see the new certificate in use, so connect with the credential that is being
        // renewed.
        let copy = temporary_file(&toml::to_string(&file)?)?;
        let config = Config::of_file(&file).map_err(anyhow::Error::msg)?;
        let client = Client::new(Config { credential_file: Some(copy.path().into()), ..config })?;
        let renewed = client.admin().renew_now().await.and_then(|()| client::read_client_file(copy.path()));
        client.close().await;
        let renewed = renewed
            .map_err(anyhow::Error::msg)
            .with_context(|| format!("renew Secret {}", secret.name_any()))?;
        file = ClientFile { masters: file.masters, ..renewed };
    }
    store_credential(context, secret, &file).await
}
