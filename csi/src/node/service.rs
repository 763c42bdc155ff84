//! The Node service of CSI.

use super::staging::Staging;
use super::{requests, statistics};
use crate::rpc::messages::{self, Capabilities, Empty, NodeInfo, Publish, Stage, VolumeAt};
use crate::rpc::{Reply, Request, Service, reply_unimplemented, reply_with, require_fields, unary};
use std::path::PathBuf;
use std::sync::Arc;
use tonic::Status;

const CAPABILITIES: [i32; 5] = [
    messages::STAGE_UNSTAGE_VOLUME,
    messages::GET_VOLUME_STATS,
    messages::VOLUME_CONDITION,
    messages::SINGLE_NODE_MULTI_WRITER,
    messages::VOLUME_MOUNT_GROUP,
];

pub struct NodeService {
    driver: String,
    node: String,
    staging: Arc<Staging>,
}

impl NodeService {
    pub fn new(driver: String, node: String, staging: Arc<Staging>) -> NodeService {
        NodeService { driver, node, staging }
    }
}

fn request_path(field: &str, request: &VolumeAt) -> Result<PathBuf, Status> {
    require_fields(&[("volume_id", &request.volume_id)])?;
    requests::parse_path(field, &request.path)
}

impl Service for NodeService {
    fn driver(&self) -> &str {
        &self.driver
    }

    fn capabilities(&self) -> &'static [i32] {
        &[]
    }

    fn call(self: Arc<Self>, method: &str, request: Request) -> Reply {
        let done = |()| Empty {};
        match method.strip_prefix("Node/").unwrap_or_default() {
            "NodeGetInfo" => reply_with(request, NodeInfo { node_id: self.node.clone() }),
            "NodeGetCapabilities" => reply_with(request, Capabilities::of(&CAPABILITIES)),
            "NodeStageVolume" => unary(request, async move |request: Stage| {
                let (settings, credential) = requests::parse_stage(request)?;
                self.staging.stage(&settings, &credential).await.map(done)
            }),
            "NodeUnstageVolume" => unary(request, async move |request: VolumeAt| {
                self.staging
                    .unstage(&request.volume_id, &request_path("staging_target_path", &request)?)
                    .await
                    .map(done)
            }),
            "NodePublishVolume" => unary(request, async move |request: Publish| {
                let volume = request.volume_id.clone();
                let (point, target) = requests::parse_publish(request, &self.node)?;
                self.staging.publish(&volume, &point, &target).await.map(done)
            }),
            "NodeUnpublishVolume" => unary(request, async move |request: VolumeAt| {
                self.staging.unpublish(&request_path("target_path", &request)?).await.map(done)
            }),
            "NodeGetVolumeStats" => unary(request, async move |request: VolumeAt| {
                let path = request_path("volume_path", &request)?;
                let (record, settings) = self.staging.find_mount(&request.volume_id, &path)?;
                Ok(statistics::measure_volume(&path, &record, settings.as_ref()).await)
            }),
            _ => reply_unimplemented(request),
        }
    }
}
