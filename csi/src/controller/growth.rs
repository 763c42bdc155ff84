//! Expands a volume by raising its quota.

use super::Context;
use super::kubernetes::was_applied;
use super::volume::Volume;
use crate::quantity;
use anyhow::Context as _;
use client::Quota;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Patch, PatchParams};
use kube::{Resource, ResourceExt};
use serde_json::json;

pub async fn expand_volume(
    context: &Context,
    volume: &Volume,
    claim: &PersistentVolumeClaim,
    size: &Quantity,
) -> anyhow::Result<()> {
    let Context { kubernetes, cluster, .. } = context;
    cluster.check_same_cluster(volume.handle)?;
    let client = cluster.client();
    let path = volume.handle.inode_path();
    let bytes = Some(quantity::bytes(size)?);
    let claims = kubernetes.claims(&claim.namespace().unwrap_or_default());
    let options = PatchParams::default();
    let storage = json!({"storage": size});
    // Kubernetes' resource quotas count `allocatedResources`, even if the request is lowered again.
    let now = Timestamp::now().strftime("%FT%TZ").to_string();
    let resizing = json!({"type": "Resizing", "status": "True", "lastTransitionTime": now});
    let status = json!({"allocatedResources": storage, "conditions": [resizing]});
    let patch = json!({"metadata": {"resourceVersion": claim.resource_version()}, "status": status});
    let patched = claims.patch_status(&claim.name_any(), &options, &Patch::Strategic(patch)).await;
    if !was_applied(patched).context("change the status of the claim")? {
        return Ok(());
    }
    let quota = client.admin().usage(&path).await.context("look at the directory")?.quota;
    client.admin().set_quota(&path, Quota { bytes, ..quota }).await.context("set the quota")?;
    kubernetes.log_step(&volume.name, "raised the quota");
    // UIDs are immutable, so these patches fail on a recreated object of the same name.
    let patch =
        Patch::Merge(json!({"metadata": {"uid": volume.object.uid()}, "spec": {"capacity": storage}}));
    kubernetes
        .volumes()
        .patch(&volume.name, &options, &patch)
        .await
        .context("change the PersistentVolume")?;
    kubernetes.log_step(&volume.name, "raised the capacity");
    let status = json!({"capacity": storage, "conditions": [{"type": "Resizing", "$patch": "delete"}]});
    let patch = Patch::Strategic(json!({"metadata": {"uid": claim.uid()}, "status": status}));
    claims
        .patch_status(&claim.name_any(), &options, &patch)
        .await
        .context("change the status of the claim")?;
    kubernetes.log_step(&volume.name, "told the claim");
    let done = format!("volume {} has {} now", volume.name, size.0);
    kubernetes.add_normal_event(&claim.object_ref(&()), "VolumeResizeSuccessful", &done).await;
    Ok(())
}
