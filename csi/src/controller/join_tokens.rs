//! Keeps a join token in a Secret while pods of servers wait for one. Masters and chunkservers have a Secret
//! each, since a chunkserver must not become a master.

use super::POLL_INTERVAL;
use super::cluster::Cluster;
use super::kubernetes::{Kubernetes, none_if_missing};
use crate::credential::{self, TOKEN_ENTRY};
use k8s_openapi::api::core::v1::Pod;
use kube::api::{DeleteParams, ListParams, PostParams};
use kube::{Api, ResourceExt};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// A join token is valid for an hour, but the removal of any server revokes it, so it is replaced early.
const TOKEN_AGE_MAX: Duration = Duration::from_secs(30);

pub async fn supply_tokens(
    servers: String,
    kubernetes: Arc<Kubernetes>,
    cluster: watch::Receiver<Option<Arc<Cluster>>>,
) {
    // An earlier controller may have left tokens.
    let unknown = Instant::now().checked_sub(TOKEN_AGE_MAX).unwrap_or_else(Instant::now);
    let mut supplies = ["master", "chunkserver"].map(|kind| TokenSupply {
        stateful_set: format!("{servers}-{kind}"),
        is_for_masters: kind == "master",
        created_at: Some(unknown),
    });
    loop {
        let cluster = cluster.borrow().clone();
        for supply in &mut supplies {
            if let Some(cluster) = &cluster
                && let Err(error) = supply.reconcile(&kubernetes, cluster).await
            {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "cannot supply {} with a join token",
                    supply.stateful_set
                );
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

struct TokenSupply {
    stateful_set: String,
    is_for_masters: bool,
    created_at: Option<Instant>,
}

impl TokenSupply {
    async fn reconcile(&mut self, kubernetes: &Kubernetes, cluster: &Cluster) -> anyhow::Result<()> {
        let selector = ListParams::default()
            .labels(&format!("app.kubernetes.io/name={}", self.stateful_set))
            .fields("status.phase=Pending");
        let pods = Api::<Pod>::default_namespaced(kubernetes.client()).list(&selector).await?;
        // A master that has lost its directory must be removed before it joins again.
        let is_member = |pod: &Pod| {
            cluster.masters().iter().any(|address| address.starts_with(&format!("{}.", pod.name_any())))
        };
        let is_wanted = pods.iter().any(|pod| runs_init_container(pod) && !is_member(pod));
        let name = format!("{}-join", self.stateful_set);
        if self.created_at.is_some_and(|created_at| !is_wanted || created_at.elapsed() >= TOKEN_AGE_MAX) {
            none_if_missing(kubernetes.secrets().delete(&name, &DeleteParams::default()).await)?;
            self.created_at = None;
        }
        if is_wanted && self.created_at.is_none() {
            let token = cluster.client().admin().make_join_token(self.is_for_masters).await?;
            // Record the token first: a request that seems to fail can still create the Secret.
            self.created_at = Some(Instant::now());
            kubernetes
                .secrets()
                .create(
                    &PostParams::default(),
                    &credential::new_secret(&name, "Opaque", TOKEN_ENTRY, token.into()),
                )
                .await?;
            tracing::info!("{name}: stored a join token");
        }
        Ok(())
    }
}

/// Whether the pod's init container is running. For a server that has already joined, it exits at once.
fn runs_init_container(pod: &Pod) -> bool {
    let mut containers = pod.status.iter().flat_map(|status| status.init_container_statuses.iter().flatten());
    containers.any(|container| container.state.as_ref().is_some_and(|state| state.running.is_some()))
}
