//! Assigns a `ReadWriteOnce` volume to the node whose pods use it. Like a Kubernetes volume attachment, the
//! assignment moves only after those pods have ended or are deleted.

use super::Context;
use super::lists::{ObjectKey, ObjectQuery};
use super::volume::{self, Volume};
use crate::one_node::{self, NodeAssignment};
use anyhow::Context as _;
use k8s_openapi::api::core::v1::{Pod, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;
use kube::api::PostParams;

/// Selects the pods that have a node, and have not ended.
const SCHEDULED_PODS: &str = "spec.nodeName!%3D,status.phase!%3DSucceeded,status.phase!%3DFailed";

/// A scheduled pod that uses PersistentVolumeClaims.
#[derive(Clone, Debug, PartialEq)]
pub struct ClaimUser {
    node: String,
    is_running: bool,
    created_at: Option<Time>,
    /// The pod's claims, each with whether it is mounted read-only.
    claim_mounts: Vec<(ObjectKey, bool)>,
}

impl ClaimUser {
    pub fn of(pod: Pod) -> Option<ClaimUser> {
        let ObjectKey { namespace, name } = ObjectKey::of(&pod);
        let spec = pod.spec?;
        let uses = spec.volumes?.into_iter().filter_map(|volume| {
            let (name, only_reads) = match (volume.persistent_volume_claim, volume.ephemeral) {
                (Some(claim), _) => (claim.claim_name, claim.read_only == Some(true)),
                (None, Some(_)) => (format!("{name}-{}", volume.name), false),
                (None, None) => return None,
            };
            Some((ObjectKey { namespace: namespace.clone(), name }, only_reads))
        });
        let is_running = pod.status.and_then(|status| status.phase).as_deref() == Some("Running");
        let user = ClaimUser {
            claim_mounts: uses.collect(),
            node: spec.node_name?,
            is_running,
            created_at: pod.metadata.creation_timestamp,
        };
        (!user.claim_mounts.is_empty()).then_some(user)
    }

    pub fn selection(namespace: Option<&str>) -> ObjectQuery<Pod, ClaimUser> {
        ObjectQuery::new(namespace, SCHEDULED_PODS, ClaimUser::of)
    }

    pub fn claims(&self) -> Vec<ObjectKey> {
        self.claim_mounts.iter().map(|(claim, _)| claim.clone()).collect()
    }
}

/// The assignment that the volume's Secret should contain. A node keeps the volume as long as one of its pods
/// uses it.
pub fn desired_assignment(volume: &Volume, present: &NodeAssignment, users: &[ClaimUser]) -> NodeAssignment {
    let claim = volume::claim_key(&volume.object);
    let admits_readers = volume.has_access_mode("ReadOnlyMany");
    let needs_it = |user: &&ClaimUser| {
        user.claim_mounts
            .iter()
            .any(|(key, only_reads)| Some(key) == claim.as_ref() && !(*only_reads && admits_readers))
    };
    let first = users
        .iter()
        .filter(needs_it)
        .min_by_key(|user| (user.node != present.node, !user.is_running, &user.created_at));
    match first {
        Some(user) => NodeAssignment { node: user.node.clone(), is_open: true, admits_readers },
        None => NodeAssignment { admits_readers, ..present.clone() },
    }
}

/// Assigns the volume to a node. Both updates fail if the Secret has changed, so two controllers cannot both
/// succeed.
pub async fn assign_to_node(context: &Context, volume: &Volume, secret: &Secret) -> anyhow::Result<()> {
    let kubernetes = &context.kubernetes;
    let write = async |assignment: Option<&NodeAssignment>, mut secret: Secret| {
        match assignment {
            Some(assignment) => assignment.put_into(&mut secret),
            None => _ = secret.data.get_or_insert_default().remove(one_node::ASSIGNMENT_ENTRY),
        }
        let replaced =
            kubernetes.secrets().replace(&secret.name_any(), &PostParams::default(), &secret).await;
        replaced.context("name the volume's node in its Secret")
    };
    // An administrator has changed the volume's access modes, so remove the assignment.
    if !volume.is_for_one_node() {
        return write(None, secret.clone()).await.map(drop);
    }
    let present = NodeAssignment::of(secret).unwrap_or_default();
    let closed = NodeAssignment { is_open: false, ..present };
    let secret = if present.is_open { write(Some(&closed), secret.clone()).await? } else { secret.clone() };
    // Every admitted pod was scheduled before the assignment was closed, so this list includes it.
    let namespace = volume::claim_key(&volume.object).map(|claim| claim.namespace);
    let users = ClaimUser::selection(namespace.as_deref())
        .list(&kubernetes.client())
        .await
        .context("list the pods")?;
    let wanted = desired_assignment(volume, &closed, &Vec::from_iter(users.into_values()));
    write(Some(&wanted), secret).await?;
    tracing::info!(node = wanted.node, is_open = wanted.is_open, "{}: named its node", volume.name);
    Ok(())
}
