//! Makes the directory of a volume and its PersistentVolume.

use super::claims::{self, CLONE_FINALIZER_PREFIX, DataSource, VolumeRequest};
use super::cluster::none_if_missing;
use super::kubernetes::was_applied;
use super::lists::{self, ObjectKey, ObjectQuery};
use super::volume::{self, OWNER_ANNOTATION, SnapshotHandle, Volume, VolumeHandle};
use super::{Context, snapshots};
use anyhow::{Context as _, ensure};
use client::{Changes, Policy};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::api::{Patch, PatchParams, PostParams};
use kube::{Resource, ResourceExt};
use serde_json::json;
use std::collections::BTreeSet;
use std::process::Stdio;
use std::time::Duration;

const REPORT_PROGRESS_EVERY: Duration = Duration::from_secs(30);
/// Concurrent clones of one source conflict when they add their finalizers.
const FINALIZER_ATTEMPTS_MAX: usize = 5;
const ERROR_BYTES_MAX: usize = 400;

/// The name of the temporary snapshot from which a clone is copied, since its source may change.
fn snapshot_name(attempt: &str) -> String {
    format!("clone-{attempt}")
}

pub async fn create_volume(context: &Context, request: &VolumeRequest) -> anyhow::Result<()> {
    let Context { kubernetes, cluster, layout } = context;
    let attempt = format!("{}.{:08x}", request.name, rand::random::<u32>());
    let source = match &request.source {
        Some(DataSource::Volume(volume)) => {
            if layout.guards_claims() {
                protect_source(context, request).await?;
            }
            Some(SnapshotHandle { volume: *volume, name: snapshot_name(&attempt) })
        }
        Some(DataSource::Snapshot(name)) => Some(snapshots::find_source(context, request, name).await?),
        None => None,
    };
    source.iter().try_for_each(|source| cluster.check_same_cluster(source.volume))?;
    cluster.make_directories(&layout.attempts_dir()).await?;
    let path = format!("{}/{attempt}", layout.attempts_dir());
    let made = cluster.client().make_directory(path.into(), 0o700, cluster.client().owner()).await;
    let handle = VolumeHandle {
        cluster: cluster.client().cluster_id(),
        directory: made.context("make the directory")?.file,
    };
    kubernetes.log_step(&attempt, "made the directory");
    if let Err(error) = populate_volume(context, request, handle, source).await {
        if let Err(error) = remove_attempt(context, &attempt).await {
            tracing::warn!(
                attempt,
                error = format!("{error:#}"),
                "this directory stays until its claim is bound or deleted"
            );
        }
        return Err(error);
    }
    // From here on the new directory must not be removed, since a request that seems to have failed can still
    // take effect.
    let volume = layout.persistent_volume(request, handle, kubernetes.namespace());
    kubernetes
        .volumes()
        .create(&PostParams::default(), &volume)
        .await
        .context("create the PersistentVolume")?;
    kubernetes.log_step(&request.name, "created the PersistentVolume");
    kubernetes
        .add_normal_event(
            &request.claim.object_ref(&()),
            "ProvisioningSucceeded",
            &format!("made volume {}", request.name),
        )
        .await;
    Ok(())
}

/// Keeps the source of a clone from being deleted, until `unprotect_source`.
async fn protect_source(context: &Context, request: &VolumeRequest) -> anyhow::Result<()> {
    let key = claims::source_key(&request.claim).context("the claim has no source")?;
    let finalizer = format!("{CLONE_FINALIZER_PREFIX}{}", request.name);
    for _ in 0..FINALIZER_ATTEMPTS_MAX {
        let source: PersistentVolumeClaim =
            lists::get(&context.kubernetes.client(), &key).await?.context("the source has been deleted")?;
        if source.finalizers().contains(&finalizer) {
            return Ok(());
        }
        ensure!(source.metadata.deletion_timestamp.is_none(), "the source {:?} is being deleted", key.name);
        if set_finalizers(context, &source, [source.finalizers(), std::slice::from_ref(&finalizer)].concat())
            .await?
        {
            context.kubernetes.log_step(&request.name, "protected the source");
            return Ok(());
        }
    }
    anyhow::bail!("the source {:?} changes all the time", key.name)
}

/// Removes the finalizers of all clones that are no longer pending. A finalizer is added after its clone's
/// claim exists, so the listing cannot miss that claim.
pub async fn unprotect_source(context: &Context, source: &PersistentVolumeClaim) -> anyhow::Result<()> {
    let finalizer = |claim| {
        Some(format!(
            "{CLONE_FINALIZER_PREFIX}{}",
            volume::name_for(&claim).filter(|_| claims::needs_volume(&claim))?
        ))
    };
    let waiting = ObjectQuery::new(source.namespace().as_deref(), "", finalizer);
    let needed = BTreeSet::from_iter(
        waiting.list(&context.kubernetes.client()).await.context("list the claims")?.into_values(),
    );
    let kept = source
        .finalizers()
        .iter()
        .filter(|name| !name.starts_with(CLONE_FINALIZER_PREFIX) || needed.contains(*name));
    let kept = kept.cloned().collect();
    set_finalizers(context, source, kept).await.map(drop)
}

/// Returns false if the claim has changed since it was read.
async fn set_finalizers(
    context: &Context,
    claim: &PersistentVolumeClaim,
    finalizers: Vec<String>,
) -> anyhow::Result<bool> {
    let ObjectKey { namespace, name } = ObjectKey::of(claim);
    let patch = Patch::Merge(
        json!({"metadata": {"resourceVersion": claim.resource_version(), "finalizers": finalizers}}),
    );
    let patched = context.kubernetes.claims(&namespace).patch(&name, &PatchParams::default(), &patch).await;
    was_applied(patched).context("change the finalizers of the source")
}

async fn populate_volume(
    context: &Context,
    request: &VolumeRequest,
    handle: VolumeHandle,
    source: Option<SnapshotHandle>,
) -> anyhow::Result<()> {
    let client = context.cluster.client();
    let path = handle.inode_path();
    if request.policy != Policy::default() {
        client.admin().set_policy(&path, request.policy.clone()).await.context("set the policy")?;
    }
    client
        .change(path.clone(), Changes { mode: Some(request.mode), ..Changes::default() })
        .await
        .context("set the mode")?;
    if let Some(source) = source {
        let volume = source.volume.inode_path();
        let is_clone = matches!(request.source, Some(DataSource::Volume(_)));
        if is_clone {
            client
                .admin()
                .take_snapshot(&volume, source.name.as_bytes())
                .await
                .context("take a snapshot of the source")?;
            context.kubernetes.log_step(&request.name, "took a snapshot of the source");
        }
        copy_snapshot(context, request, &source, handle).await?;
        context.kubernetes.log_step(&request.name, "copied the source");
        if is_clone {
            client
                .admin()
                .delete_snapshot(&volume, source.name.as_bytes())
                .await
                .context("delete the snapshot of the source")?;
        }
    }
    // Set the quota last: a source with open files can slightly exceed its quota, and the copy would fail.
    client.admin().set_quota(&path, request.quota).await.context("set the quota")?;
    context.kubernetes.log_step(&request.name, "set the quota");
    Ok(())
}

/// Copies a snapshot, with the attributes of its top directory.
async fn copy_snapshot(
    context: &Context,
    request: &VolumeRequest,
    source: &SnapshotHandle,
    to: VolumeHandle,
) -> anyhow::Result<()> {
    let client = context.cluster.client();
    let credential = context.cluster.credential_file()?;
    let all = client.admin().usage(source.path().as_bytes()).await.context("look at the source")?.entries;
    let mut command = tokio::process::Command::new(crate::cairn_program()?);
    command.arg("--cluster").arg(credential.path()).args(["cp", "-a", "--"]);
    command.args([format!("{}/.", source.path()), format!("@{}", to.directory)]);
    let mut copied = std::pin::pin!(command.stdin(Stdio::null()).kill_on_drop(true).output());
    let output = loop {
        if let Ok(output) = tokio::time::timeout(REPORT_PROGRESS_EVERY, &mut copied).await {
            break output.context("run `cairn cp`")?;
        }
        if let Ok(usage) = client.admin().usage(&to.inode_path()).await {
            let progress = format!("copied {} of {all} files and directories", usage.entries);
            context
                .kubernetes
                .add_normal_event(&request.claim.object_ref(&()), "Provisioning", &progress)
                .await;
        }
    };
    let printed = String::from_utf8_lossy(&output.stderr)
        .replace(&source.path(), "")
        .replace(&format!("@{}", to.directory), "");
    ensure!(output.status.success(), "copy the source ({}): {}", output.status, last_error(&printed));
    Ok(())
}

/// The tail of the last error message of `cairn cp`. The cause comes last, after a path that can be long.
fn last_error(printed: &str) -> &str {
    let line = printed
        .lines()
        .rfind(|line| line.matches(": ").count() > 1)
        .or(printed.lines().last())
        .unwrap_or_default();
    &line[line.ceil_char_boundary(line.len().saturating_sub(ERROR_BYTES_MAX))..]
}

pub async fn move_into_place(context: &Context, attempt: &str, volume: &Volume) -> anyhow::Result<()> {
    context.cluster.check_same_cluster(volume.handle)?;
    let uid = volume.object.uid();
    let patch = Patch::Merge(json!({"metadata": {"uid": uid, "annotations": {OWNER_ANNOTATION: uid}}}));
    let patched = context.kubernetes.volumes().patch(&volume.name, &PatchParams::default(), &patch).await;
    patched.context("annotate the PersistentVolume")?;
    context.kubernetes.log_step(&volume.name, "named the owner");
    let from = format!("{}/{attempt}", context.layout.attempts_dir());
    let renamed = context.cluster.client().rename(from.as_bytes(), volume.path.as_bytes(), false).await;
    renamed.with_context(|| format!("rename the new directory to {}", volume.path))?;
    context.kubernetes.log_step(&volume.name, "renamed the directory");
    Ok(())
}

/// Removes an unfinished volume. Deletes its temporary snapshot first, since a retry could not find the
/// snapshot without the directory's name.
pub async fn remove_attempt(context: &Context, attempt: &str) -> anyhow::Result<()> {
    let client = context.cluster.client();
    let name = snapshot_name(attempt);
    for snapshot in
        client.admin().snapshots().await?.iter().filter(|snapshot| snapshot.name == name.as_bytes())
    {
        client
            .admin()
            .delete_snapshot(&snapshot.path, &snapshot.name)
            .await
            .context("delete the snapshot of the source")?;
    }
    // Bypass the trash: the directory holds only copies, and a clone that keeps failing would fill the trash.
    let no_trash = Policy { trash: Some(false), ..Policy::default() };
    client.admin().set_policy(context.layout.attempts_dir().as_bytes(), no_trash).await?;
    none_if_missing(
        client.unlink(format!("{}/{attempt}", context.layout.attempts_dir()).as_bytes(), true).await,
    )?;
    context.kubernetes.log_step(attempt, "removed the unfinished directory");
    Ok(())
}
