//! Snapshots of volumes. The standard sidecar asks for them by the Controller service of CSI.

use super::Context;
use super::claims::{Order, SNAPSHOT_GROUP};
use super::cluster::{Cluster, found};
use super::volume::{self, Handle, SnapshotHandle};
use crate::rpc::messages::{
    CONTROLLER_SERVICE, CREATE_DELETE_SNAPSHOT, Capabilities, CreateSnapshot, CreatedSnapshot,
    DeleteSnapshot, Empty, Snapshot, Timestamp,
};
use crate::rpc::{self, Reply, Request, Service, constant, require, unary, unknown};
use anyhow::{Context as _, ensure};
use common::Code;
use common::limits::SNAPSHOTS_MAX;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use kube::{Api, ResourceExt};
use std::path::Path;
use std::sync::Arc;
use tokio::net::UnixListener;
use tokio::sync::watch;
use tonic::Status;

/// Each clone needs a snapshot for a while.
const KEPT_FOR_CLONES: usize = 24;
const NANOS_A_SECOND: i64 = 1_000_000_000;

/// The snapshot for which a VolumeSnapshot in the claim's namespace stands.
pub async fn find(context: &Context, order: &Order, name: &str) -> anyhow::Result<SnapshotHandle> {
    let kind = |kind| ApiResource::from_gvk(&GroupVersionKind::gvk(SNAPSHOT_GROUP, "v1", kind));
    let (client, namespace) = (context.kubernetes.client(), order.claim.namespace().unwrap_or_default());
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
    // Only the content, which users cannot change, says whose it is.
    let is_bound = content["spec"]["volumeSnapshotRef"]["uid"].as_str() == snapshot.metadata.uid.as_deref();
    let is_ours = is_bound && content["spec"]["driver"] == context.layout.driver();
    let handle =
        content["status"]["snapshotHandle"].as_str().filter(|_| is_ours).and_then(SnapshotHandle::parse);
    let handle =
        handle.with_context(|| format!("VolumeSnapshot {name} is not bound to a snapshot of this driver"))?;
    context.cluster.check(handle.volume)?;
    let usage = context.cluster.client().usage(handle.path().as_bytes()).await;
    let bytes = size(usage.with_context(|| format!("look at VolumeSnapshot {name}"))?);
    ensure!(
        order.quota.bytes >= Some(bytes),
        "VolumeSnapshot {name} has {bytes} bytes: request at least that"
    );
    Ok(handle)
}

/// The least size of a volume that gets these files. Open files can have exceeded the quota.
fn size(usage: client::Usage) -> u64 {
    usage.bytes.min(usage.quota.bytes.unwrap_or(u64::MAX))
}

pub fn listen(
    path: &Path,
    driver: &str,
    cluster: watch::Receiver<Option<Arc<Cluster>>>,
) -> anyhow::Result<()> {
    // That of an earlier container, if there was one.
    let _ = std::fs::remove_file(path);
    let listener = UnixListener::bind(path).with_context(|| format!("listen at {}", path.display()))?;
    tokio::spawn(rpc::serve(listener, Arc::new(SnapshotService { driver: driver.into(), cluster })));
    Ok(())
}

struct SnapshotService {
    driver: String,
    cluster: watch::Receiver<Option<Arc<Cluster>>>,
}

fn status(error: client::Error) -> Status {
    match error.code() {
        Some(Code::NotFound | Code::NoSuchFileId) => Status::not_found(error.to_string()),
        Some(Code::TooManySnapshots) => Status::resource_exhausted(error.to_string()),
        Some(_) => Status::internal(error.to_string()),
        None => Status::unavailable(error.to_string()),
    }
}

impl SnapshotService {
    /// The cluster, if it is that of this volume.
    fn cluster_of(&self, volume: Handle) -> Result<Arc<Cluster>, Status> {
        let cluster = self
            .cluster
            .borrow()
            .clone()
            .ok_or_else(|| Status::unavailable("the masters have not answered yet"))?;
        cluster.check(volume).map_err(|error| Status::failed_precondition(error.to_string()))?;
        Ok(cluster)
    }

    async fn create(&self, request: CreateSnapshot) -> Result<CreatedSnapshot, Status> {
        let CreateSnapshot { source_volume_id: id, name, parameters } = request;
        require(&[("source_volume_id", &id), ("name", &name)])?;
        if let Some(wrong) = parameters.keys().find(|name| !name.starts_with("csi.storage.k8s.io/")) {
            return Err(Status::invalid_argument(format!(
                "parameter {wrong:?} is unknown; snapshots have none"
            )));
        }
        let no_volume = || Status::not_found(format!("{id:?} is no volume that this driver has made"));
        let handle =
            SnapshotHandle::new(Handle::parse(&id).ok_or_else(no_volume)?, &name).ok_or_else(|| {
                Status::invalid_argument(format!(
                    "name {name:?}: needs up to 128 letters, digits, `-`, `_` and `.`"
                ))
            })?;
        let cluster = self.cluster_of(handle.volume)?;
        let (client, mut taken) = (cluster.client(), None);
        let is_of_volume = |path: &[u8]| {
            path.rsplit(|byte| *byte == b'/')
                .next()
                .is_some_and(|last| volume::is_name(&String::from_utf8_lossy(last)))
        };
        let all = client.snapshots().await.map_err(status)?;
        let is_full = all.len() + KEPT_FOR_CLONES >= SNAPSHOTS_MAX;
        for other in all {
            if other.name == name.as_bytes()
                && client.lookup(&other.path).await.map_err(status)?.file == handle.volume.directory
            {
                taken = Some(other);
            } else if other.name == name.as_bytes() && is_of_volume(&other.path) {
                return Err(Status::already_exists(format!("snapshot {name} is of another volume")));
            }
        }
        let taken =
            match taken {
                Some(taken) => taken,
                None if is_full => {
                    return Err(Status::resource_exhausted(
                        "the cluster has nearly its maximum of snapshots: delete some",
                    ));
                }
                None => client.take_snapshot(&handle.volume.inode_path(), name.as_bytes()).await.map_err(
                    |error| match error.code() {
                        Some(Code::Exists) => {
                            Status::aborted(format!("another call has just taken snapshot {name}"))
                        }
                        _ => status(error),
                    },
                )?,
            };
        // After any other code, the sidecar would forget the snapshot.
        let usage = client
            .usage(handle.path().as_bytes())
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        let snapshot = Snapshot {
            size_bytes: size(usage).try_into().unwrap_or(i64::MAX),
            snapshot_id: handle.to_string(),
            source_volume_id: id,
            creation_time: Some(Timestamp {
                seconds: taken.taken_ns / NANOS_A_SECOND,
                nanos: (taken.taken_ns % NANOS_A_SECOND) as i32,
            }),
            ready_to_use: true,
        };
        Ok(CreatedSnapshot { snapshot: Some(snapshot) })
    }

    async fn delete(&self, request: DeleteSnapshot) -> Result<Empty, Status> {
        require(&[("snapshot_id", &request.snapshot_id)])?;
        if let Some(SnapshotHandle { volume, name }) = SnapshotHandle::parse(&request.snapshot_id) {
            found(
                self.cluster_of(volume)?
                    .client()
                    .delete_snapshot(&volume.inode_path(), name.as_bytes())
                    .await,
            )
            .map_err(status)?;
        }
        Ok(Empty {})
    }
}

impl Service for SnapshotService {
    fn driver(&self) -> &str {
        &self.driver
    }

    fn capabilities(&self) -> &'static [i32] {
        &[CONTROLLER_SERVICE]
    }

    fn call(self: Arc<Self>, method: &str, request: Request) -> Reply {
        match method.strip_prefix("Controller/").unwrap_or_default() {
            "ControllerGetCapabilities" => constant(request, Capabilities::of(&[CREATE_DELETE_SNAPSHOT])),
            "CreateSnapshot" => unary(request, async move |request| self.create(request).await),
            "DeleteSnapshot" => unary(request, async move |request| self.delete(request).await),
            _ => unknown(request),
        }
    }
}
