//! Decides from the objects of Kubernetes what each volume needs next. There is no I/O here.

use super::assignment::{self, ClaimUser};
use super::claims::{self, VolumeRequest, bound_volume};
use super::volume::{self, Volume, VolumeLayout};
use crate::credential;
use crate::one_node::NodeAssignment;
use crate::quantity::{bytes, storage};
use common::FileId;
use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolume, PersistentVolumeClaim, Secret};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::{Resource, ResourceExt};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Default)]
pub struct VolumeView {
    /// The directories of unfinished volumes. Each name is the volume's name, a dot, and a random number.
    pub attempt_dirs: Vec<(String, FileId)>,
    pub claims: Vec<PersistentVolumeClaim>,
    pub volumes: Vec<PersistentVolume>,
    pub classes: Vec<StorageClass>,
    pub secrets: Vec<Secret>,
    pub pods: Vec<ClaimUser>,
}

#[derive(Debug, PartialEq)]
pub enum Task {
    Create(VolumeRequest),
    Refuse {
        name: String,
        object: ObjectReference,
        reason: &'static str,
        why: String,
    },
    /// Renames the unfinished directory that the PersistentVolume refers to into its final place.
    MoveIntoPlace {
        attempt: String,
        volume: Volume,
    },
    /// Removes an unfinished directory that cannot become a volume any more.
    RemoveAttempt {
        attempt: String,
    },
    /// Removes the finalizers of completed clones from their source claim.
    UnprotectSource {
        subject: String,
        volume: Volume,
        claim: PersistentVolumeClaim,
    },
    IssueCredential(Volume),
    AssignNode {
        volume: Volume,
        secret: Secret,
    },
    /// Adds the finalizer that keeps a PersistentVolume until its directory is deleted.
    AddFinalizer(Volume),
    Grow {
        volume: Volume,
        claim: PersistentVolumeClaim,
        size: Quantity,
    },
    Delete(Volume),
    /// Removes the finalizer from a PersistentVolume whose directory is retained.
    RemoveFinalizer(Volume),
    RenewCredentials {
        own: String,
        secrets: Vec<Secret>,
    },
    /// Removes the directories of deleted volumes once their last snapshot is gone.
    PurgeDeleted,
}

impl Task {
    /// The key by which tasks exclude each other: only one task per subject runs at a time.
    pub fn subject(&self) -> &str {
        match self {
            Task::Create(VolumeRequest { name, .. })
            | Task::Refuse { name, .. }
            | Task::RemoveAttempt { attempt: name } => name,
            Task::UnprotectSource { subject, .. } => subject,
            Task::MoveIntoPlace { volume, .. }
            | Task::Grow { volume, .. }
            | Task::AssignNode { volume, .. } => &volume.name,
            Task::IssueCredential(volume)
            | Task::AddFinalizer(volume)
            | Task::Delete(volume)
            | Task::RemoveFinalizer(volume) => &volume.name,
            Task::RenewCredentials { .. } => "credentials",
            Task::PurgeDeleted => "deleted volumes",
        }
    }

    /// The name of the task's volume, which need not exist.
    pub fn volume_name(&self) -> Option<&str> {
        match self {
            Task::RemoveAttempt { attempt } => volume_of_attempt(attempt),
            Task::UnprotectSource { volume, .. } => Some(&volume.name),
            Task::RenewCredentials { .. } | Task::PurgeDeleted => None,
            _ => Some(self.subject()),
        }
    }

    /// The namespace of the claim, if this task copies files.
    pub fn copy_namespace(&self) -> Option<String> {
        match self {
            Task::Create(request) if request.source.is_some() => request.claim.namespace(),
            _ => None,
        }
    }

    /// The object that gets an event if the task fails, and the event's reason.
    pub fn event_target(&self) -> Option<(ObjectReference, &'static str)> {
        Some(match self {
            Task::Create(request) => (request.claim.object_ref(&()), "ProvisioningFailed"),
            Task::Refuse { object, reason, .. } => (object.clone(), *reason),
            Task::MoveIntoPlace { volume, .. }
            | Task::IssueCredential(volume)
            | Task::AssignNode { volume, .. } => (
                volume.spec().claim_ref.clone().unwrap_or_else(|| volume.object.object_ref(&())),
                "ProvisioningFailed",
            ),
            Task::Grow { claim, .. } => (claim.object_ref(&()), "VolumeResizeFailed"),
            Task::Delete(volume) | Task::RemoveFinalizer(volume) => {
                (volume.object.object_ref(&()), "VolumeFailedDelete")
            }
            Task::RemoveAttempt { .. }
            | Task::UnprotectSource { .. }
            | Task::AddFinalizer(_)
            | Task::RenewCredentials { .. }
            | Task::PurgeDeleted => return None,
        })
    }
}

/// The volume name in the name of an unfinished directory.
pub fn volume_of_attempt(attempt: &str) -> Option<&str> {
    attempt.split_once('.').map(|(name, _)| name).filter(|name| volume::is_valid_name(name))
}

/// The tasks for one volume. The view may lack objects of other volumes.
pub fn plan_for(name: &str, view: &VolumeView, layout: &VolumeLayout, namespace: &str) -> Vec<Task> {
    plan(view, layout, namespace).into_iter().filter(|task| task.volume_name() == Some(name)).collect()
}

/// The tasks for all volumes in `view`. Their Secrets are in `namespace`.
fn plan(view: &VolumeView, layout: &VolumeLayout, namespace: &str) -> Vec<Task> {
    let ours = view.volumes.iter().filter_map(|object| Volume::of(object, layout.driver()));
    let ours: BTreeMap<String, Volume> = ours.map(|volume| (volume.name.clone(), volume)).collect();
    let claims: BTreeMap<&str, _> =
        view.claims.iter().filter_map(|claim| Some((claim.metadata.uid.as_deref()?, claim))).collect();
    let existing: BTreeSet<String> = view.volumes.iter().map(ResourceExt::name_any).collect();
    let waiting = view.claims.iter().filter(|claim| claims::needs_volume(claim));
    let waiting = waiting.filter_map(|claim| Some((volume::name_for(claim)?, claim)));
    let waiting: BTreeMap<String, _> = waiting.filter(|(name, _)| !existing.contains(name)).collect();

    let mut tasks = vec![];
    let mut unplaced = BTreeSet::new();
    for (attempt, directory) in &view.attempt_dirs {
        let (Some(name), attempt) = (volume_of_attempt(attempt), attempt.clone()) else { continue };
        match ours.get(name) {
            Some(volume) if volume.handle.directory == *directory => {
                unplaced.insert(name);
                tasks.push(Task::MoveIntoPlace { attempt, volume: volume.clone() });
            }
            // Another controller may still be filling this directory, during a rollout or a network
            // partition.
            None if waiting.contains_key(name) => {}
            // The PersistentVolume exists, but was edited beyond recognition. Keep the directory.
            None if existing.contains(name) => {}
            _ => tasks.push(Task::RemoveAttempt { attempt }),
        }
    }

    let complete = view
        .secrets
        .iter()
        .filter(|secret| credential::entry(secret, credential::CREDENTIAL_ENTRY).is_some());
    let complete: BTreeMap<String, &Secret> = complete.map(|secret| (secret.name_any(), secret)).collect();
    for volume in ours.values().filter(|volume| !unplaced.contains(volume.name.as_str())) {
        let claim = volume.claim_uid().and_then(|uid| claims.get(uid).copied());
        if let Some(claim) =
            claim.filter(|claim| claims::clones_of(claim).any(|clone| !waiting.contains_key(&clone)))
        {
            let subject = format!("the clones of {}", volume.name);
            tasks.push(Task::UnprotectSource { subject, volume: volume.clone(), claim: claim.clone() });
        }
        let access = match complete.get(&volume.name) {
            _ if !volume.has_secret_in(namespace) => None,
            None => Some(Task::IssueCredential(volume.clone())),
            Some(secret) => assignment_task(volume, secret, &view.pods),
        };
        tasks.extend(next_volume_task(volume, claim, access));
    }

    for (name, claim) in waiting {
        // Check the class's provisioner as well, since a claim's author can forge the annotation.
        let class =
            view.classes.iter().find(|class| class.metadata.name.as_deref() == claims::class_name(claim));
        let is_asked = claims::names_provisioner(claim, layout.driver()) && !claims::is_for_populator(claim);
        let Some(class) = class.filter(|class| is_asked && class.provisioner == layout.driver()) else {
            continue;
        };
        let bound = |source: &str| {
            let is_source = |other: &&PersistentVolumeClaim| {
                other.name_any() == source && other.namespace() == claim.namespace()
            };
            let source = view.claims.iter().find(is_source)?;
            // A claim's author can name any volume. Only the volume's `claimRef` proves the binding.
            ours.get(bound_volume(source)?)
                .filter(|volume| volume.claim_uid() == source.metadata.uid.as_deref())
        };
        tasks.push(match VolumeRequest::of(name.clone(), claim, class, bound) {
            Ok(request) => Task::Create(request),
            Err(why) => Task::Refuse {
                name,
                object: claim.object_ref(&()),
                reason: "ProvisioningFailed",
                why: format!("{why:#}"),
            },
        });
    }
    tasks
}

fn assignment_task(volume: &Volume, secret: &Secret, users: &[ClaimUser]) -> Option<Task> {
    let present = NodeAssignment::of(secret);
    let wanted = volume
        .is_for_one_node()
        .then(|| assignment::desired_assignment(volume, &present.clone().unwrap_or_default(), users));
    (present != wanted).then(|| Task::AssignNode { volume: volume.clone(), secret: secret.clone() })
}

/// `claim` is the volume's claim, if it exists. `access` is a due task that issues the credential or assigns
/// a node.
fn next_volume_task(
    volume: &Volume,
    claim: Option<&PersistentVolumeClaim>,
    access: Option<Task>,
) -> Option<Task> {
    let is_disposable = volume.spec().persistent_volume_reclaim_policy.as_deref() == Some("Delete");
    // Check the claim itself, since the volume's phase lags behind a change of `claimRef`.
    let is_orphan = volume.claim_uid().is_some() && claim.is_none();
    if is_disposable && is_orphan && volume.owns_directory() {
        return (volume.phase() == "Released").then(|| Task::Delete(volume.clone()));
    }
    if volume.object.metadata.deletion_timestamp.is_some() && claim.is_none() {
        return volume.has_finalizer().then(|| Task::RemoveFinalizer(volume.clone()));
    }
    if is_disposable && is_orphan && volume.phase() == "Released" {
        // The claim may have been deleted during provisioning. Then the volume has no directory.
        if !volume.object.annotations().contains_key(volume::OWNER_ANNOTATION) {
            return Some(Task::Delete(volume.clone()));
        }
        let why = volume.not_owner_message();
        let name = volume.name.clone();
        let object = volume.object.object_ref(&());
        return Some(Task::Refuse { name, object, reason: "VolumeFailedDelete", why });
    }
    if access.is_some() {
        return access;
    }
    // A volume that is retained must be deletable also after the driver is uninstalled.
    if !is_disposable && volume.has_finalizer() {
        return Some(Task::RemoveFinalizer(volume.clone()));
    }
    let is_deleted = volume.object.metadata.deletion_timestamp.is_some();
    if is_disposable && volume.owns_directory() && !volume.has_finalizer() && !is_deleted {
        return Some(Task::AddFinalizer(volume.clone()));
    }
    let claim = claim.filter(|claim| bound_volume(claim) == Some(&volume.name))?;
    let status = claim.status.as_ref().filter(|status| status.phase.as_deref() == Some("Bound"))?;
    let sizes = [claims::requested_size(claim)?, storage(&volume.spec().capacity)?];
    // An unparsable size counts as the largest, so that the task runs and reports the error.
    let rank = |size: &Quantity| bytes(size).unwrap_or(u64::MAX);
    let size = sizes.into_iter().max_by_key(|size| rank(size))?.clone();
    (rank(&size) > rank(storage(&status.capacity)?)).then(|| Task::Grow {
        volume: volume.clone(),
        claim: claim.clone(),
        size,
    })
}

#[cfg(test)]
mod tests;
