//! Assigns a `ReadWriteOnce` volume to the node whose pods use it. Like a Kubernetes volume attachment, the
//! assignment moves only after those pods have ended or are deleted.

use super::Context;
use super::lists::{Key, Selection};
use super::volume::{self, Volume};
use crate::one_node::{self, Assignment};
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
    created: Option<Time>,
    /// The pod's claims, each with whether it is mounted read-only.
    uses: Vec<(Key, bool)>,
}

impl ClaimUser {
    pub fn of(pod: Pod) -> Option<ClaimUser> {
        let (Key { namespace, name }, spec) = (Key::of(&pod), pod.spec?);
        let uses = spec.volumes?.into_iter().filter_map(|volume| {
            let (name, only_reads) = match (volume.persistent_volume_claim, volume.ephemeral) {
                (Some(claim), _) => (claim.claim_name, claim.read_only == Some(true)),
                (None, Some(_)) => (format!("{name}-{}", volume.name), false),
                (None, None) => return None,
            };
            Some((Key { namespace: namespace.clone(), name }, only_reads))
        });
        let is_running = pod.status.and_then(|status| status.phase).as_deref() == Some("Running");
        let user = ClaimUser {
            uses: uses.collect(),
            node: spec.node_name?,
            is_running,
            created: pod.metadata.creation_timestamp,
        };
        (!user.uses.is_empty()).then_some(user)
    }

    pub fn selection(namespace: Option<&str>) -> Selection<Pod, ClaimUser> {
        Selection::new(namespace, SCHEDULED_PODS, ClaimUser::of)
    }

    pub fn claims(&self) -> Vec<Key> {
        self.uses.iter().map(|(claim, _)| claim.clone()).collect()
    }
}

/// The assignment that the volume's Secret should contain. A node keeps the volume as long as one of its pods
/// uses it.
pub fn desired(volume: &Volume, present: &Assignment, users: &[ClaimUser]) -> Assignment {
    let (claim, admits_readers) = (volume::claim_key(&volume.object), volume.has_mode("ReadOnlyMany"));
    let needs_it = |user: &&ClaimUser| {
        user.uses
            .iter()
            .any(|(key, only_reads)| Some(key) == claim.as_ref() && !(*only_reads && admits_readers))
    };
    let first = users
        .iter()
        .filter(needs_it)
        .min_by_key(|user| (user.node != present.node, !user.is_running, &user.created));
    match first {
        Some(user) => Assignment { node: user.node.clone(), is_open: true, admits_readers },
        None => Assignment { admits_readers, ..present.clone() },
    }
}

/// Assigns the volume to a node. Both updates fail if the Secret has changed, so two controllers cannot both
/// succeed.
pub async fn assign(context: &Context, volume: &Volume, secret: &Secret) -> anyhow::Result<()> {
    let kubernetes = &context.kubernetes;
    let write = async |assignment: Option<&Assignment>, mut secret: Secret| {
        match assignment {
            Some(assignment) => assignment.put_into(&mut secret),
            None => _ = secret.data.get_or_insert_default().remove(one_node::ENTRY),
        }
        let replaced =
            kubernetes.secrets().replace(&secret.name_any(), &PostParams::default(), &secret).await;
        replaced.context("name the volume's node in its Secret")
    };
    // An administrator has changed the volume's access modes, so remove the assignment.
    if !volume.is_for_one_node() {
        return write(None, secret.clone()).await.map(drop);
    }
    let present = Assignment::of(secret).unwrap_or_default();
    let closed = Assignment { is_open: false, ..present };
    let secret = if present.is_open { write(Some(&closed), secret.clone()).await? } else { secret.clone() };
    // Every admitted pod was scheduled before the assignment was closed, so this list includes it.
    let namespace = volume::claim_key(&volume.object).map(|claim| claim.namespace);
    let users = ClaimUser::selection(namespace.as_deref())
        .list(&kubernetes.client())
        .await
        .context("list the pods")?;
    let wanted = desired(volume, &closed, &Vec::from_iter(users.into_values()));
    write(Some(&wanted), secret).await?;
    tracing::info!(node = wanted.node, is_open = wanted.is_open, "{}: named its node", volume.name);
    Ok(())
}
