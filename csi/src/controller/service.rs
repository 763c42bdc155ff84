//! The Controller service of CSI, which the standard sidecar calls for snapshots. Volumes are provisioned by
//! watching claims, not through CSI calls.

use super::cluster::{Cluster, none_if_missing};
use super::snapshots::restore_size;
use super::volume::{self, SnapshotHandle, VolumeHandle};
use crate::mount_options::MountOptions;
use crate::rpc::messages::{
    CONTROLLER_SERVICE, CREATE_DELETE_SNAPSHOT, Capabilities, Confirmed, CreateSnapshot, CreatedSnapshot,
    DeleteSnapshot, Empty, MODES, Snapshot, Timestamp, Validate, Validated, VolumeCapability,
};
use crate::rpc::{self, Reply, Request, Service, reply_unimplemented, reply_with, require_fields, unary};
use anyhow::{Context as _, ensure};
use common::Code;
use common::limits::SNAPSHOTS_MAX;
use std::path::Path;
use std::sync::Arc;
use tokio::net::UnixListener;
use tokio::sync::watch;
use tonic::Status;

/// This many of `SNAPSHOTS_MAX` are reserved, since each clone needs a temporary snapshot.
const SNAPSHOTS_KEPT_FOR_CLONES: usize = 24;
const NANOS_PER_SECOND: i64 = 1_000_000_000;

pub fn listen(
    path: &Path,
    driver: &str,
    cluster: watch::Receiver<Option<Arc<Cluster>>>,
) -> anyhow::Result<()> {
    // Remove the socket that an earlier container may have left.
    let _ = std::fs::remove_file(path);
    let listener = UnixListener::bind(path).with_context(|| format!("listen at {}", path.display()))?;
    tokio::spawn(rpc::serve(listener, Arc::new(ControllerService { driver: driver.into(), cluster })));
    Ok(())
}

struct ControllerService {
    driver: String,
    cluster: watch::Receiver<Option<Arc<Cluster>>>,
}

fn to_status(error: client::Error) -> Status {
    match error.code() {
        Some(Code::NotFound | Code::NoSuchFileId) => Status::not_found(error.to_string()),
        Some(Code::TooManySnapshots) => Status::resource_exhausted(error.to_string()),
        Some(_) => Status::internal(error.to_string()),
        None => Status::unavailable(error.to_string()),
    }
}

fn volume_not_found(id: &str) -> Status {
    Status::not_found(format!("{id:?} is no volume that this driver has made"))
}

fn check_capability(capability: &VolumeCapability) -> anyhow::Result<()> {
    let mount = capability.mount.as_ref().context("Cairn has only volumes with a file system")?;
    let mode = capability.access_mode.as_ref().map_or(0, |mode| mode.value);
    ensure!(MODES.contains(&mode), "access mode {mode} is unknown");
    MountOptions::parse(&mount.mount_flags).map(drop)
}

impl ControllerService {
    /// The connection to the cluster. Fails if the volume belongs to another cluster.
    fn cluster_of(&self, volume: VolumeHandle) -> Result<Arc<Cluster>, Status> {
        let cluster = self
            .cluster
            .borrow()
            .clone()
            .ok_or_else(|| Status::unavailable("the masters have not answered yet"))?;
        cluster.check_same_cluster(volume).map_err(|error| Status::failed_precondition(error.to_string()))?;
        Ok(cluster)
    }

    async fn validate_capabilities(&self, request: Validate) -> Result<Validated, Status> {
        let Validate { volume_id: id, volume_capabilities } = request;
        require_fields(&[("volume_id", &id)])?;
        if volume_capabilities.is_empty() {
            return Err(Status::invalid_argument("volume_capabilities is missing"));
        }
        let handle = VolumeHandle::parse(&id).ok_or_else(|| volume_not_found(&id))?;
        self.cluster_of(handle)?.client().lookup(&handle.inode_path()).await.map_err(to_status)?;
        Ok(match volume_capabilities.iter().try_for_each(check_capability) {
            Ok(()) => {
                Validated { confirmed: Some(Confirmed { volume_capabilities }), message: String::new() }
            }
            Err(why) => Validated { confirmed: None, message: format!("{why:#}") },
        })
    }

    async fn create_snapshot(&self, request: CreateSnapshot) -> Result<CreatedSnapshot, Status> {
        let CreateSnapshot { source_volume_id: id, name, parameters } = request;
        require_fields(&[("source_volume_id", &id), ("name", &name)])?;
        if let Some(wrong) = parameters.keys().find(|name| !name.starts_with("csi.storage.k8s.io/")) {
            return Err(Status::invalid_argument(format!(
                "parameter {wrong:?} is unknown; snapshots have none"
            )));
        }
        let handle =
            SnapshotHandle::new(VolumeHandle::parse(&id).ok_or_else(|| volume_not_found(&id))?, &name)
                .ok_or_else(|| {
                    Status::invalid_argument(format!(
                        "name {name:?}: needs up to 128 letters, digits, `-`, `_` and `.`"
                    ))
                })?;
        let cluster = self.cluster_of(handle.volume)?;
        let client = cluster.client();
        let mut taken = None;
        let is_of_volume = |path: &[u8]| {
            path.rsplit(|byte| *byte == b'/')
                .next()
                .is_some_and(|last| volume::is_valid_name(&String::from_utf8_lossy(last)))
        };
        let all = client.admin().snapshots().await.map_err(to_status)?;
        let is_full = all.len() + SNAPSHOTS_KEPT_FOR_CLONES >= SNAPSHOTS_MAX;
        for other in all {
            if other.name == name.as_bytes()
                && client.lookup(&other.path).await.map_err(to_status)?.file == handle.volume.directory
            {
                taken = Some(other);
            } else if other.name == name.as_bytes() && is_of_volume(&other.path) {
                return Err(Status::already_exists(format!("snapshot {name} is of another volume")));
            }
        }
        let taken = match taken {
            Some(taken) => taken,
            None if is_full => {
                return Err(Status::resource_exhausted(
                    "the cluster has nearly its maximum of snapshots: delete some",
                ));
            }
            None => {
                client.admin().take_snapshot(&handle.volume.inode_path(), name.as_bytes()).await.map_err(
                    |error| match error.code() {
                        Some(Code::Exists) => {
                            Status::aborted(format!("another call has just taken snapshot {name}"))
                        }
                        _ => to_status(error),
                    },
                )?
            }
        };
        // Fail with `Unavailable`: after any other status code, the sidecar would forget the snapshot.
        let usage = client
            .admin()
            .usage(handle.path().as_bytes())
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        let snapshot = Snapshot {
            size_bytes: restore_size(usage).try_into().unwrap_or(i64::MAX),
            snapshot_id: handle.to_string(),
            source_volume_id: id,
            creation_time: Some(Timestamp {
                seconds: taken.taken_ns / NANOS_PER_SECOND,
                nanos: (taken.taken_ns % NANOS_PER_SECOND) as i32,
            }),
            ready_to_use: true,
        };
        Ok(CreatedSnapshot { snapshot: Some(snapshot) })
    }

    async fn delete_snapshot(&self, request: DeleteSnapshot) -> Result<Empty, Status> {
        require_fields(&[("snapshot_id", &request.snapshot_id)])?;
        if let Some(SnapshotHandle { volume, name }) = SnapshotHandle::parse(&request.snapshot_id) {
            none_if_missing(
                self.cluster_of(volume)?
                    .client()
                    .admin()
                    .delete_snapshot(&volume.inode_path(), name.as_bytes())
                    .await,
            )
            .map_err(to_status)?;
        }
        Ok(Empty {})
    }
}

impl Service for ControllerService {
    fn driver(&self) -> &str {
        &self.driver
    }

    fn capabilities(&self) -> &'static [i32] {
        &[CONTROLLER_SERVICE]
    }

    fn call(self: Arc<Self>, method: &str, request: Request) -> Reply {
        match method.strip_prefix("Controller/").unwrap_or_default() {
            "ControllerGetCapabilities" => reply_with(request, Capabilities::of(&[CREATE_DELETE_SNAPSHOT])),
            "ValidateVolumeCapabilities" => {
                unary(request, async move |request| self.validate_capabilities(request).await)
            }
            "CreateSnapshot" => unary(request, async move |request| self.create_snapshot(request).await),
            "DeleteSnapshot" => unary(request, async move |request| self.delete_snapshot(request).await),
            _ => reply_unimplemented(request),
        }
    }
}
