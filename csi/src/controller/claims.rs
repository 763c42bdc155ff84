//! Validates a PersistentVolumeClaim and its StorageClass. Their untrusted text leaves this file only as
//! numbers and validated words.

use super::lists::ObjectKey;
use super::volume::{self, Volume, VolumeHandle};
use crate::mount_options::MountOptions;
use crate::quantity;
use anyhow::{Context, bail, ensure};
use client::{Policy, Quota};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimSpec};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::ResourceExt;

pub const SNAPSHOT_GROUP: &str = "snapshot.storage.k8s.io";
/// Kubernetes sets this when no existing volume fits a claim.
pub const PROVISIONER_ANNOTATION: &str = "volume.kubernetes.io/storage-provisioner";
/// Kubernetes and its quotas prefer this annotation to `storageClassName`.
pub const LEGACY_CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";
/// Prefix of the finalizer that protects a clone's source until the copy is complete. The new volume's name
/// follows.
pub const CLONE_FINALIZER_PREFIX: &str = "cairn/clone-";
/// Default mode of a volume's directory. Pods run as any user; the credential controls access, not the mode.
const DIRECTORY_MODE_DEFAULT: u32 = 0o777;

/// Where the first files of a volume come from.
#[derive(Clone, Debug, PartialEq)]
pub enum DataSource {
    Volume(VolumeHandle),
    /// A VolumeSnapshot in the claim's namespace, by its name.
    Snapshot(String),
}

/// A validated claim, with the parameters for provisioning its volume.
#[derive(Clone, Debug, PartialEq)]
pub struct VolumeRequest {
    pub name: String,
    pub claim: PersistentVolumeClaim,
    pub class: StorageClass,
    pub size: Quantity,
    pub quota: Quota,
    pub policy: Policy,
    pub mode: u32,
    pub source: Option<DataSource>,
}

impl VolumeRequest {
    /// `bound` finds the volume of another claim in the same namespace, by that claim's name.
    pub fn of<'a>(
        name: String,
        claim: &PersistentVolumeClaim,
        class: &StorageClass,
        bound: impl Fn(&str) -> Option<&'a Volume>,
    ) -> anyhow::Result<VolumeRequest> {
        let spec = claim.spec.as_ref().context("the claim is empty")?;
        ensure!(
            spec.volume_mode.as_deref() != Some("Block"),
            "volumeMode Block is not supported: use Filesystem"
        );
        ensure!(
            spec.selector.is_none(),
            "a claim with a selector gets no new volume: leave the selector out"
        );
        let attributes = spec.volume_attributes_class_name.as_deref().unwrap_or_default();
        ensure!(attributes.is_empty(), "volumeAttributesClassName is not supported: leave it out");
        let size = requested_size(claim).context("the claim requests no storage")?.clone();
        let bytes = quantity::bytes(&size)?;
        let mut request = VolumeRequest {
            name,
            claim: claim.clone(),
            class: class.clone(),
            size,
            quota: Quota { bytes: Some(bytes), entries: None },
            policy: Policy::default(),
            mode: DIRECTORY_MODE_DEFAULT,
            source: parse_source(claim, spec, bytes, bound)?,
        };
        request.apply_class(class).with_context(|| format!("StorageClass {}", class.name_any()))?;
        Ok(request)
    }

    fn apply_class(&mut self, class: &StorageClass) -> anyhow::Result<()> {
        MountOptions::parse(class.mount_options.as_deref().unwrap_or_default())?;
        for (name, value) in class.parameters.iter().flatten() {
            let number = |radix, range: std::ops::RangeInclusive<u64>, needs: &str| {
                let number = u64::from_str_radix(value, radix).ok().filter(|number| range.contains(number));
                number.with_context(|| format!("parameter {name} is {value:?}, but needs {needs}"))
            };
            let is_word = value.len() <= 63
                && value.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
            match (name.as_str(), value.as_str()) {
                ("replication", _) => {
                    self.policy.replication = Some(number(10, 1..=5, "a number from 1 to 5")? as u8)
                }
                // Ignored: StorageClasses written for other drivers often set this parameter.
                ("csi.storage.k8s.io/fstype", _) => {}
                ("entries", _) => self.quota.entries = Some(number(10, 1..=u64::MAX, "a number above 0")?),
                ("mode", _) => self.mode = number(8, 0..=0o3777, "an octal mode, such as \"0770\"")? as u32,
                ("trash", "on" | "true") => self.policy.trash = Some(true),
                ("trash", "off" | "false") => self.policy.trash = Some(false),
                ("trash", _) => bail!("parameter trash is {value:?}, but needs \"on\" or \"off\""),
                ("label", _) if is_word => self.policy.label = Some(value.clone()),
                ("label", _) => bail!(
                    "parameter label is {value:?}, but needs up to 63 letters, digits, `-`, `_` and `.`"
                ),
                _ => bail!(
                    "parameter {name:?} is unknown; there are replication, label, trash, entries and mode"
                ),
            }
        }
        Ok(())
    }
}

pub fn bound_volume(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.spec.as_ref()?.volume_name.as_deref().filter(|name| !name.is_empty())
}

/// Whether a claim has no volume, and still wants one.
pub fn needs_volume(claim: &PersistentVolumeClaim) -> bool {
    bound_volume(claim).is_none() && claim.metadata.deletion_timestamp.is_none()
}

/// Whether this driver is, or was, asked to make the volume of a claim.
pub fn names_provisioner(claim: &PersistentVolumeClaim, driver: &str) -> bool {
    claim.annotations().get(PROVISIONER_ANNOTATION).is_some_and(|asked| asked == driver)
}

pub fn class_name(claim: &PersistentVolumeClaim) -> Option<&str> {
    let named = || claim.spec.as_ref()?.storage_class_name.as_ref();
    claim.annotations().get(LEGACY_CLASS_ANNOTATION).or_else(named).map(String::as_str)
}

/// Whether the claim's data source belongs to a volume populator, which creates and fills a claim of its own.
pub fn is_for_populator(claim: &PersistentVolumeClaim) -> bool {
    let source = claim.spec.as_ref().and_then(|spec| spec.data_source_ref.as_ref());
    source
        .and_then(|source| source.api_group.as_deref())
        .is_some_and(|group| !["", SNAPSHOT_GROUP].contains(&group))
}

/// The claim from which `claim` is to be cloned. The name is not validated.
pub fn source_key(claim: &PersistentVolumeClaim) -> Option<ObjectKey> {
    let source = claim
        .spec
        .as_ref()?
        .data_source_ref
        .as_ref()
        .filter(|source| source.kind == "PersistentVolumeClaim")?;
    Some(ObjectKey { namespace: claim.namespace()?, name: source.name.clone() })
}

/// The names of the volumes being cloned from this claim, according to its finalizers.
pub fn clones_of(claim: &PersistentVolumeClaim) -> impl Iterator<Item = String> {
    let names =
        claim.finalizers().iter().filter_map(|finalizer| finalizer.strip_prefix(CLONE_FINALIZER_PREFIX));
    names.filter(|name| volume::is_valid_name(name)).map(String::from)
}

pub fn requested_size(claim: &PersistentVolumeClaim) -> Option<&Quantity> {
    quantity::storage(&claim.spec.as_ref()?.resources.as_ref()?.requests)
}

/// Validates the claim's data source. Reads only `dataSourceRef`, to which the API server copies
/// `dataSource`.
fn parse_source<'a>(
    claim: &PersistentVolumeClaim,
    spec: &PersistentVolumeClaimSpec,
    bytes: u64,
    bound: impl Fn(&str) -> Option<&'a Volume>,
) -> anyhow::Result<Option<DataSource>> {
    let Some(source) = &spec.data_source_ref else {
        ensure!(spec.data_source.is_none(), "dataSource needs dataSourceRef, too");
        return Ok(None);
    };
    let name = &source.name;
    ensure!(
        source.namespace.is_none() || source.namespace == claim.namespace(),
        "the source {name:?} must be in the namespace of the claim"
    );
    match (source.api_group.as_deref().unwrap_or_default(), source.kind.as_str()) {
        ("", "PersistentVolumeClaim") => {
            let volume = bound(name).with_context(|| {
                format!(
                    "the source {name:?} is no claim that is bound to a volume which this driver has made"
                )
            })?;
            let capacity =
                quantity::storage(&volume.spec().capacity).context("the source has no capacity")?;
            ensure!(
                bytes >= quantity::bytes(capacity)?,
                "the source {name:?} has {}: request at least that",
                capacity.0
            );
            Ok(Some(DataSource::Volume(volume.handle)))
        }
        (SNAPSHOT_GROUP, "VolumeSnapshot") => {
            // The name becomes part of a URL, and the API server does not check it.
            let is_name = name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.'));
            ensure!(is_name && !name.starts_with('.'), "the source {name:?} is no name of a VolumeSnapshot");
            Ok(Some(DataSource::Snapshot(name.clone())))
        }
        (_, kind) => bail!(
            "a source of kind {kind:?} is not supported: use a PersistentVolumeClaim or a VolumeSnapshot"
        ),
    }
}
