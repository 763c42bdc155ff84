//! Checks what a claim and its StorageClass ask for. Their text goes no further than this file, except as numbers and checked
//! words.

use super::quantity;
use super::volume::{Handle, Volume};
use crate::mount_options::MountOptions;
use anyhow::{Context, bail, ensure};
use client::{Policy, Quota};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimSpec};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::ResourceExt;

pub const SNAPSHOT_GROUP: &str = "snapshot.storage.k8s.io";
/// Pods run as any user. The credential keeps others out, not the mode.
const MODE_DEFAULT: u32 = 0o777;

/// Where the first files of a volume come from.
#[derive(Clone, Debug, PartialEq)]
pub enum Source {
    Volume(Handle),
    /// A VolumeSnapshot in the claim's namespace, by its name.
    Snapshot(String),
}

/// A claim that can be fulfilled.
#[derive(Clone, Debug, PartialEq)]
pub struct Order {
    pub name: String,
    pub claim: PersistentVolumeClaim,
    pub class: StorageClass,
    pub size: Quantity,
    pub quota: Quota,
    pub policy: Policy,
    pub mode: u32,
    pub source: Option<Source>,
}

impl Order {
    /// `bound` finds the volume of another claim in the same namespace, by that claim's name.
    pub fn of<'a>(
        name: String,
        claim: &PersistentVolumeClaim,
        class: &StorageClass,
        bound: impl Fn(&str) -> Option<&'a Volume>,
    ) -> anyhow::Result<Order> {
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
        let size = requested(claim).context("the claim requests no storage")?.clone();
        let bytes = quantity::bytes(&size)?;
        let mut order = Order {
            name,
            claim: claim.clone(),
            class: class.clone(),
            size,
            quota: Quota { bytes: Some(bytes), entries: None },
            policy: Policy::default(),
            mode: MODE_DEFAULT,
            source: source(claim, spec, bytes, bound)?,
        };
        order.apply(class).with_context(|| format!("StorageClass {}", class.name_any()))?;
        Ok(order)
    }

    fn apply(&mut self, class: &StorageClass) -> anyhow::Result<()> {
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

pub fn requested(claim: &PersistentVolumeClaim) -> Option<&Quantity> {
    quantity::storage(&claim.spec.as_ref()?.resources.as_ref()?.requests)
}

/// The API server copies `dataSource` to `dataSourceRef`.
fn source<'a>(
    claim: &PersistentVolumeClaim,
    spec: &PersistentVolumeClaimSpec,
    bytes: u64,
    bound: impl Fn(&str) -> Option<&'a Volume>,
) -> anyhow::Result<Option<Source>> {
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
            Ok(Some(Source::Volume(volume.handle)))
        }
        (SNAPSHOT_GROUP, "VolumeSnapshot") => {
            // It becomes part of a URL, and the API server does not check it.
            let is_name = name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.'));
            ensure!(is_name && !name.starts_with('.'), "the source {name:?} is no name of a VolumeSnapshot");
            Ok(Some(Source::Snapshot(name.clone())))
        }
        (_, kind) => bail!(
            "a source of kind {kind:?} is not supported: use a PersistentVolumeClaim or a VolumeSnapshot"
        ),
    }
}
