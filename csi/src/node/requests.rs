//! Checks the kubelet's requests, and reduces them to what the driver uses.

use crate::credential;
use crate::mount_options::MountOptions;
use crate::one_node::{self, NodeAssignment};
use crate::records::MountSettings;
use crate::rpc::messages::{MountVolume, Publish, READER_MODES, SINGLE_WRITER_MODE, Stage, VolumeCapability};
use crate::rpc::require_fields;
use common::wire::path::Route;
use std::path::{Component, PathBuf};
use tonic::Status;

/// Attributes that Kubernetes itself adds to a volume.
const KUBERNETES_PREFIXES: [&str; 2] = ["csi.storage.k8s.io/", "storage.kubernetes.io/"];

/// Where a staged volume shall appear for one pod.
pub struct PublishTarget {
    pub path: PathBuf,
    pub is_read_only: bool,
    /// Whether no other pod may have the volume meanwhile.
    pub is_single_pod: bool,
    pub fs_group: Option<u32>,
}

fn invalid(why: impl std::fmt::Display) -> Status {
    Status::invalid_argument(format!("{why:#}"))
}

/// Validates a path, and normalizes it to its form in `mountinfo`.
pub fn parse_path(field: &str, text: &str) -> Result<PathBuf, Status> {
    require_fields(&[(field, text)])?;
    let path = PathBuf::from(text);
    if path.is_absolute() && !path.components().any(|part| part == Component::ParentDir) {
        Ok(path.components().collect())
    } else {
        Err(invalid(format!("{field} {text:?}: needs an absolute path without `..`")))
    }
}

/// Extracts the mount parameters and the access mode from a capability. Refuses block volumes.
fn parse_capability(capability: Option<VolumeCapability>) -> Result<(MountVolume, i32), Status> {
    let VolumeCapability { block, mount, access_mode } =
        capability.ok_or_else(|| invalid("volume_capability is missing"))?;
    if block.is_some() {
        return Err(Status::failed_precondition("Cairn has no block volumes: use volumeMode Filesystem"));
    }
    let mode = access_mode.filter(|mode| mode.value != 0).ok_or_else(|| invalid("access_mode is missing"))?;
    Ok((mount.ok_or_else(|| invalid("the access type is missing"))?, mode.value))
}

/// Validates a stage request. Returns the mount settings and the text of the credential file.
pub fn parse_stage(mut request: Stage) -> Result<(MountSettings, String), Status> {
    require_fields(&[("volume_id", &request.volume_id)])?;
    let point = parse_path("staging_target_path", &request.staging_target_path)?;
    let options =
        MountOptions::parse(&parse_capability(request.volume_capability)?.0.mount_flags).map_err(invalid)?;
    let root = request.volume_context.remove("path");
    if let Some(root) =
        root.as_ref().filter(|root| !root.starts_with('/') || Route::of(root.as_bytes()).is_err())
    {
        return Err(invalid(format!("attribute path {root:?}: needs an absolute path without `.` and `..`")));
    }
    let is_foreign = |name: &&String| KUBERNETES_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    if let Some(name) = request.volume_context.keys().find(|name| !is_foreign(name)) {
        return Err(invalid(format!("attribute {name:?} is unknown; a volume has only `path`")));
    }
    let text = request.secrets.remove(credential::CREDENTIAL_ENTRY).ok_or_else(|| {
        invalid(format!(
            "the volume needs a nodeStageSecretRef to a Secret with the entry {}",
            credential::CREDENTIAL_ENTRY
        ))
    })?;
    credential::parse(&text).map_err(|error| invalid(error.context("the volume's Secret")))?;
    Ok((MountSettings { volume: request.volume_id, point, root, options }, text))
}

/// Validates a publish request. Returns the staging path and the target. `node` is this node's name.
pub fn parse_publish(request: Publish, node: &str) -> Result<(PathBuf, PublishTarget), Status> {
    require_fields(&[("volume_id", &request.volume_id)])?;
    let target = parse_path("target_path", &request.target_path)?;
    let (MountVolume { volume_mount_group: group, .. }, mode) = parse_capability(request.volume_capability)?;
    if request.staging_target_path.is_empty() {
        return Err(Status::failed_precondition("staging_target_path is missing: stage the volume first"));
    }
    let parse = |text: &String| {
        let number = text.parse().ok().filter(|number| *number < u32::MAX);
        number.ok_or_else(|| invalid(format!("fsGroup {text:?}: needs a number")))
    };
    let group = Some(&group).filter(|group| !group.is_empty()).map(parse).transpose()?;
    let is_read_only = request.readonly || READER_MODES.contains(&mode);
    let assignment =
        request.secrets.get(one_node::ASSIGNMENT_ENTRY).map(|entry| NodeAssignment::parse(entry.as_bytes()));
    if let Some(why) = assignment.and_then(|assignment| assignment.reason_to_wait(node, is_read_only)) {
        return Err(Status::failed_precondition(why));
    }
    let target = PublishTarget {
        path: target,
        is_read_only,
        is_single_pod: mode == SINGLE_WRITER_MODE,
        fs_group: group,
    };
    Ok((parse_path("staging_target_path", &request.staging_target_path)?, target))
}
