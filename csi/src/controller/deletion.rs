//! Deletes volumes. Their files go to the trash.

use super::cluster::none_if_missing;
use super::kubernetes::was_applied;
use super::volume::{self, FINALIZER, Volume};
use super::{Context, credentials, kubernetes};
use anyhow::{Context as _, ensure};
use common::Code;
use k8s_openapi::api::core::v1::PersistentVolume;
use kube::ResourceExt;
use kube::api::{DeleteParams, Patch, PatchParams, Preconditions};
use serde_json::json;

/// Advances the deletion of a volume. The directory is touched only after Kubernetes has accepted the
/// deletion of the unchanged PersistentVolume, so that no claim can bind it any more.
pub async fn delete_volume(context: &Context, volume: &Volume) -> anyhow::Result<()> {
    let Context { kubernetes, cluster, .. } = context;
    cluster.check_same_cluster(volume.handle)?;
    let object = &volume.object;
    let name = &volume.name;
    if !volume.owns_directory() {
        ensure!(
            none_if_missing(cluster.client().lookup(volume.path.as_bytes()).await)?.is_none(),
            volume.not_owner_message()
        );
        return request_deletion(context, object).await.map(drop);
    }
    if object.metadata.deletion_timestamp.is_none() && !volume.has_finalizer() {
        return add_finalizer(context, object).await;
    }
    if !request_deletion(context, object).await? {
        return Ok(());
    }
    if object.metadata.deletion_timestamp.is_none() {
        // The next round continues with the updated object.
        kubernetes.log_step(name, "began to delete the PersistentVolume");
        return Ok(());
    }
    credentials::remove_clients(context, volume).await?;
    // Leave the directory alone if an administrator has moved it.
    let there = none_if_missing(cluster.client().lookup(volume.path.as_bytes()).await)?;
    if there.is_some_and(|there| there.file == volume.handle.directory) {
        // Check again that the PersistentVolume is unchanged, since the lookup may have taken long.
        if !request_deletion(context, object).await? {
            return Ok(());
        }
        delete_directory(context, volume).await.with_context(|| format!("delete {}", volume.path))?;
    }
    if volume.has_secret_in(kubernetes.namespace()) {
        let deleted =
            kubernetes::none_if_missing(kubernetes.secrets().delete(name, &DeleteParams::default()).await);
        deleted.context("delete the Secret")?.inspect(|_| kubernetes.log_step(name, "deleted the Secret"));
    }
    remove_finalizer(context, object).await
}

/// Asks Kubernetes to delete the object, which its finalizer delays. Returns false if it has changed since it
/// was listed.
async fn request_deletion(context: &Context, object: &PersistentVolume) -> anyhow::Result<bool> {
    let preconditions = Preconditions { uid: object.uid(), resource_version: object.resource_version() };
    let options = DeleteParams { preconditions: Some(preconditions), ..DeleteParams::default() };
    was_applied(context.kubernetes.volumes().delete(&object.name_any(), &options).await)
        .context("delete the PersistentVolume")
}

async fn delete_directory(context: &Context, volume: &Volume) -> anyhow::Result<()> {
    let client = context.cluster.client();
    let path = volume.path.as_bytes();
    match client.unlink(path, true).await {
        Err(error) if error.code() == Some(Code::HasSnapshots) => {
            let deleted = context.layout.deleted_dir();
            context.cluster.make_directories(&deleted).await?;
            client.rename(path, format!("{deleted}/{}", volume.name).as_bytes(), false).await?;
            context.kubernetes.log_step(&volume.name, "moved the directory aside, since it has snapshots");
        }
        unlinked => unlinked.map(|()| context.kubernetes.log_step(&volume.name, "deleted the directory"))?,
    }
    Ok(())
}

pub async fn add_finalizer(context: &Context, object: &PersistentVolume) -> anyhow::Result<()> {
    set_finalizers(context, object, [object.finalizers(), &[FINALIZER.into()]].concat()).await
}

pub async fn remove_finalizer(context: &Context, object: &PersistentVolume) -> anyhow::Result<()> {
    set_finalizers(
        context,
        object,
        object.finalizers().iter().filter(|name| *name != FINALIZER).cloned().collect(),
    )
    .await
}

async fn set_finalizers(
    context: &Context,
    object: &PersistentVolume,
    finalizers: Vec<String>,
) -> anyhow::Result<()> {
    let patch = Patch::Merge(
        json!({"metadata": {"resourceVersion": object.resource_version(), "finalizers": finalizers}}),
    );
    let patched =
        context.kubernetes.volumes().patch(&object.name_any(), &PatchParams::default(), &patch).await;
    if was_applied(patched).context("change the finalizers")? {
        context.kubernetes.log_step(&object.name_any(), "changed the finalizers");
    }
    Ok(())
}

/// Removes the directories in `.deleted` that have no snapshots left. Only `delete_directory` moves
/// directories there, so any installation may purge them.
pub async fn purge_deleted(context: &Context) -> anyhow::Result<()> {
    let client = context.cluster.client();
    let deleted = context.layout.deleted_dir();
    let entries = context.cluster.list_directory(&deleted).await?;
    let snapshots = if entries.is_empty() { vec![] } else { client.admin().snapshots().await? };
    for (name, _) in entries.iter().filter(|(name, _)| volume::is_valid_name(name)) {
        let path = format!("{deleted}/{name}").into_bytes();
        if !snapshots.iter().any(|snapshot| snapshot.path.starts_with(&path)) {
            none_if_missing(client.unlink(&path, true).await)
                .with_context(|| format!("delete {deleted}/{name}"))?;
            context.kubernetes.log_step(name, "deleted the directory after its last snapshot");
        }
    }
    Ok(())
}
