//! Finds the snapshot of Cairn that a claim names as its source.

use super::Context;
use super::claims::{SNAPSHOT_GROUP, VolumeRequest};
use super::volume::SnapshotHandle;
use anyhow::{Context as _, ensure};
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use kube::{Api, ResourceExt};

/// Resolves a VolumeSnapshot in the claim's namespace to a Cairn snapshot.
pub async fn find_source(
    context: &Context,
    request: &VolumeRequest,
    name: &str,
) -> anyhow::Result<SnapshotHandle> {
    let kind = |kind| ApiResource::from_gvk(&GroupVersionKind::gvk(SNAPSHOT_GROUP, "v1", kind));
    let client = context.kubernetes.client();
    let namespace = request.claim.namespace().unwrap_or_default();
    let snapshots =
        Api::<DynamicObject>::namespaced_with(client.clone(), &namespace, &kind("VolumeSnapshot"));
    let snapshot =
        snapshots.get_opt(name).await.context("get the VolumeSnapshot; is snapshots.enabled set?")?;
    let snapshot = snapshot.with_context(|| format!("VolumeSnapshot {name} does not exist"))?;
    let status = &snapshot.data["status"];
    let content = status["boundVolumeSnapshotContentName"].as_str().filter(|_| status["readyToUse"] == true);
    let content = content.with_context(|| format!("VolumeSnapshot {name} is not ready yet"))?;
    let contents = Api::<DynamicObject>::all_with(client, &kind("VolumeSnapshotContent"));
    let content = contents.get(content).await.context("get the VolumeSnapshotContent")?.data;
    // Only the VolumeSnapshotContent, which users cannot change, proves who owns the snapshot.
    let is_bound = content["spec"]["volumeSnapshotRef"]["uid"].as_str() == snapshot.metadata.uid.as_deref();
    let is_ours = is_bound && content["spec"]["driver"] == context.layout.driver();
    let handle =
        content["status"]["snapshotHandle"].as_str().filter(|_| is_ours).and_then(SnapshotHandle::parse);
    let handle =
        handle.with_context(|| format!("VolumeSnapshot {name} is not bound to a snapshot of this driver"))?;
    context.cluster.check_same_cluster(handle.volume)?;
    let usage = context.cluster.client().admin().usage(handle.path().as_bytes()).await;
    let bytes = restore_size(usage.with_context(|| format!("look at VolumeSnapshot {name}"))?);
    ensure!(
        request.quota.bytes >= Some(bytes),
        "VolumeSnapshot {name} has {bytes} bytes: request at least that"
    );
    Ok(handle)
}

/// The minimum size of a volume restored from a snapshot with this usage. Open files can have exceeded the
/// quota.
pub fn restore_size(usage: client::Usage) -> u64 {
    usage.bytes.min(usage.quota.bytes.unwrap_or(u64::MAX))
}
