//! The names of a volume, and how its PersistentVolume describes it. Later builds must understand both.

use super::claims::VolumeRequest;
use super::lists::ObjectKey;
use common::wire::path::{Route, inode_path};
use common::{ClusterId, FileId};
use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, PersistentVolume,
    PersistentVolumeClaim, PersistentVolumeSpec, SecretReference, VolumeNodeAffinity,
};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::ObjectMeta;
use kube::{Resource, ResourceExt};
use std::fmt;

/// Kubernetes leaves the deletion of a volume to the driver that this annotation names.
const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// Keeps a PersistentVolume with the policy `Delete` until its directory is deleted.
pub const FINALIZER: &str = "cairn/volume";
/// This annotation holds the UID of the only PersistentVolume whose deletion also deletes the directory. A
/// copy in another Kubernetes cluster, or one that was restored from a backup, has another UID.
pub const OWNER_ANNOTATION: &str = "cairn/owner";

/// The CSI volume handle. It identifies a directory permanently, even across renames.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VolumeHandle {
    pub cluster: ClusterId,
    pub directory: FileId,
}

impl fmt::Display for VolumeHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.cluster, self.directory)
    }
}

impl VolumeHandle {
    pub fn parse(text: &str) -> Option<VolumeHandle> {
        let (cluster, directory) = text.split_once("-f")?;
        let cluster = ClusterId(u64::from_str_radix(cluster, 16).ok()?);
        let handle = VolumeHandle { cluster, directory: FileId(directory.parse().ok()?) };
        (handle.to_string() == text).then_some(handle)
    }

    pub fn inode_path(self) -> Vec<u8> {
        inode_path(self.directory)
    }
}

/// Whether this is `pvc-` and a UID.
pub fn is_valid_name(text: &str) -> bool {
    let is_uid =
        |uid: &str| uid.len() == 36 && uid.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
    text.strip_prefix("pvc-").is_some_and(is_uid)
}

/// The name of a claim's directory, PersistentVolume and Secret. The API server chooses the UID, so the name
/// contains no user input.
pub fn name_for(claim: &PersistentVolumeClaim) -> Option<String> {
    Some(format!("pvc-{}", claim.uid()?)).filter(|name| is_valid_name(name))
}

/// The claim to which a PersistentVolume belongs, or belonged.
pub fn claim_key(volume: &PersistentVolume) -> Option<ObjectKey> {
    let claim = volume.spec.as_ref()?.claim_ref.as_ref()?;
    Some(ObjectKey { namespace: claim.namespace.clone()?, name: claim.name.clone()? })
}

/// Lets pods use a volume only on the nodes that its class allows.
fn node_affinity(class: &StorageClass) -> Option<VolumeNodeAffinity> {
    let terms = class.allowed_topologies.iter().flatten().map(|term| {
        let labels = term.match_label_expressions.iter().flatten().map(|label| NodeSelectorRequirement {
            key: label.key.clone(),
            operator: "In".into(),
            values: Some(label.values.clone()),
        });
        NodeSelectorTerm { match_expressions: Some(labels.collect()), match_fields: None }
    });
    let node_selector_terms: Vec<_> = terms.collect();
    (!node_selector_terms.is_empty())
        .then_some(VolumeNodeAffinity { required: Some(NodeSelector { node_selector_terms }) })
}

/// Where an installation keeps its directories.
pub struct VolumeLayout {
    driver: String,
    root: String,
    /// Unique to this installation of the driver, even if several share a root.
    installation_id: String,
    guards_claims: bool,
}

impl VolumeLayout {
    pub fn new(driver: &str, root: &str, kubernetes_uid: &str, guards_claims: bool) -> VolumeLayout {
        VolumeLayout {
            driver: driver.into(),
            root: root.into(),
            installation_id: format!("{driver}.{kubernetes_uid}"),
            guards_claims,
        }
    }

    pub fn driver(&self) -> &str {
        &self.driver
    }

    pub fn guards_claims(&self) -> bool {
        self.guards_claims
    }

    pub fn attempts_dir(&self) -> String {
        format!("{}/.new/{}", self.root, self.installation_id)
    }

    /// Deleted volumes stay here as long as they have snapshots.
    pub fn deleted_dir(&self) -> String {
        format!("{}/.deleted", self.root)
    }

    /// The PersistentVolume for a directory. Its Secret will be in `namespace`.
    pub fn persistent_volume(
        &self,
        request: &VolumeRequest,
        handle: VolumeHandle,
        namespace: &str,
    ) -> PersistentVolume {
        let name = Some(request.name.clone());
        let secret = SecretReference { name: name.clone(), namespace: Some(namespace.into()) };
        let mut modes =
            request.claim.spec.as_ref().and_then(|spec| spec.access_modes.clone()).unwrap_or_default();
        // Put the most permissive mode first, since the kubelet passes only that mode to the driver.
        modes.sort_by_key(|mode| (mode == "ReadOnlyMany", mode != "ReadWriteMany"));
        let is_for_one_node = self.guards_claims && modes.first().is_some_and(|mode| mode == "ReadWriteOnce");
        let csi = CSIPersistentVolumeSource {
            driver: self.driver.clone(),
            volume_handle: handle.to_string(),
            // The kubelet ignores `fsGroup` without a type.
            fs_type: Some("cairn".into()),
            volume_attributes: Some([("path".into(), format!("{}/{}", self.root, request.name))].into()),
            node_publish_secret_ref: is_for_one_node.then(|| secret.clone()),
            node_stage_secret_ref: Some(secret),
            ..Default::default()
        };
        let spec = PersistentVolumeSpec {
            access_modes: Some(modes),
            node_affinity: node_affinity(&request.class),
            capacity: Some([("storage".into(), request.size.clone())].into()),
            claim_ref: Some(request.claim.object_ref(&())),
            csi: Some(csi),
            mount_options: request.class.mount_options.clone(),
            persistent_volume_reclaim_policy: request.class.reclaim_policy.clone(),
            storage_class_name: Some(request.class.name_any()),
            ..Default::default()
        };
        let annotations = Some([(PROVISIONED_BY.into(), self.driver.clone())].into());
        let finalizers =
            (request.class.reclaim_policy.as_deref() == Some("Delete")).then(|| vec![FINALIZER.into()]);
        let metadata = ObjectMeta { name, annotations, finalizers, ..Default::default() };
        PersistentVolume { metadata, spec: Some(spec), status: None }
    }
}

/// A volume that this driver has made.
#[derive(Clone, Debug, PartialEq)]
pub struct Volume {
    pub name: String,
    pub handle: VolumeHandle,
    pub path: String,
    pub object: PersistentVolume,
}

impl Volume {
    /// `None` for other drivers' volumes, static volumes, and renamed copies of this driver's volumes.
    pub fn of(object: &PersistentVolume, driver: &str) -> Option<Volume> {
        let name = object.name_any();
        let csi = object.spec.as_ref()?.csi.as_ref()?;
        let handle = VolumeHandle::parse(&csi.volume_handle)?;
        let path = csi.volume_attributes.as_ref()?.get("path")?.clone();
        let is_ours = csi.driver == driver
            && object.annotations().get(PROVISIONED_BY)? == driver
            && is_valid_name(&name)
            && path.starts_with('/')
            && Route::of(path.as_bytes()).ok()?.names.last() == Some(&name.as_bytes());
        is_ours.then(|| Volume { name, handle, path, object: object.clone() })
    }

    pub fn spec(&self) -> &PersistentVolumeSpec {
        self.object.spec.as_ref().expect("`of` has checked that")
    }

    pub fn phase(&self) -> &str {
        self.object.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default()
    }

    /// The UID of the claim to which the volume belongs, or belonged.
    pub fn claim_uid(&self) -> Option<&str> {
        self.spec().claim_ref.as_ref()?.uid.as_deref()
    }

    pub fn owns_directory(&self) -> bool {
        self.object
            .annotations()
            .get(OWNER_ANNOTATION)
            .is_some_and(|owner| Some(owner) == self.object.metadata.uid.as_ref())
    }

    /// The message that explains why a volume that does not own its directory cannot delete it.
    pub fn not_owner_message(&self) -> String {
        format!(
            "{} stays, since this PersistentVolume was copied or restored. To delete the files, set its annotation {OWNER_ANNOTATION}={}",
            self.path,
            self.object.uid().unwrap_or_default()
        )
    }

    pub fn has_finalizer(&self) -> bool {
        self.object.finalizers().iter().any(|name| name == FINALIZER)
    }

    pub fn has_access_mode(&self, mode: &str) -> bool {
        self.spec().access_modes.iter().flatten().any(|other| other == mode)
    }

    /// Whether the volume's Secret names the one node that may use it. Volumes of earlier builds are open to
    /// all nodes in any mode.
    pub fn is_for_one_node(&self) -> bool {
        self.spec().csi.as_ref().is_some_and(|csi| csi.node_publish_secret_ref.is_some())
            && !self.has_access_mode("ReadWriteMany")
    }

    /// Whether the volume refers to a Secret of its own name in this namespace.
    pub fn has_secret_in(&self, namespace: &str) -> bool {
        let own = SecretReference { name: Some(self.name.clone()), namespace: Some(namespace.into()) };
        self.spec().csi.as_ref().is_some_and(|csi| csi.node_stage_secret_ref == Some(own))
    }
}

/// The CSI handle of a volume's snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotHandle {
    pub volume: VolumeHandle,
    pub name: String,
}

impl fmt::Display for SnapshotHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.volume, self.name)
    }
}

impl SnapshotHandle {
    pub fn new(volume: VolumeHandle, name: &str) -> Option<SnapshotHandle> {
        let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        (is_plain && (1..=128).contains(&name.len()) && !name.starts_with('.'))
            .then(|| SnapshotHandle { volume, name: name.into() })
    }

    pub fn parse(text: &str) -> Option<SnapshotHandle> {
        let (volume, name) = text.split_once('/')?;
        SnapshotHandle::new(VolumeHandle::parse(volume)?, name)
    }

    pub fn path(&self) -> String {
        format!("@{}/.snapshot/{}", self.volume.directory, self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_handle_has_one_spelling_and_leads_nowhere_else() {
        let snapshot = SnapshotHandle::parse("00000000000000ab-f7/monday").unwrap();
        assert_eq!(snapshot.volume, VolumeHandle { cluster: ClusterId(0xab), directory: FileId(7) });
        assert_eq!(snapshot.path(), "@f7/.snapshot/monday");
        for wrong in [
            "ab-f7/a",
            "00000000000000ab-f07/a",
            "00000000000000ab-f7/..",
            "00000000000000ab-f7/a/b",
            "00000000000000ab-f7/",
        ] {
            assert_eq!(SnapshotHandle::parse(wrong), None, "{wrong}");
        }
    }
}
