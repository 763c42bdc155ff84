//! The role `node`: it answers the kubelet, and is the keeper of one mount for each staged volume.
//!
//! Several can run on a node at once, as during an upgrade. The *newest* one takes all mounts over, and then the kubelet's
//! sockets. If it ends, the one before it is the newest again, and takes them back. Nothing is known only in memory: the truth
//! is in the table of mounts, in `records`, and in `hold`.

pub mod calls;
mod keepers;
mod presence;
mod registration;
mod requests;
mod service;
mod sockets;
mod staging;

use crate::hold::Hold;
use crate::records::Records;
use anyhow::Context;
use keepers::Keepers;
use presence::Presence;
use service::NodeService;
use sockets::Sockets;
use staging::Staging;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::block_in_place;

const LOOK_EVERY: Duration = Duration::from_millis(100);
/// After SIGTERM, the mounts are served for this long, so that a successor can take them over without a pause.
const SUCCESSOR_WITHIN: Duration = Duration::from_secs(30);

#[derive(clap::Args)]
pub struct Args {
    /// Name of the driver
    #[arg(long)]
    driver: String,
    /// Name of this node
    #[arg(long)]
    node: String,
    /// Directory of the kubelet, at the same path as on the host
    #[arg(long)]
    kubelet: PathBuf,
    /// Directory that the processes of this node share, in a tmpfs of the host
    #[arg(long)]
    state: PathBuf,
    /// File that exists once this process has all mounts, and answers the kubelet
    #[arg(long)]
    ready_file: PathBuf,
}

pub async fn run(args: Args, terminated: impl Future<Output = ()>) -> anyhow::Result<()> {
    // An earlier container of this pod may have left it.
    let _ = std::fs::remove_file(&args.ready_file);
    let records = Records::open(&args.state).with_context(|| format!("use {}", args.state.display()))?;
    let keepers = Keepers::new(records.clone(), Hold::new(&args.state))?;
    let service = NodeService::new(args.driver.clone(), args.node, Staging::new(records, keepers.clone()));
    let mut sockets = Sockets::new(&args.kubelet, &args.driver, Arc::new(service))?;
    let presence = Presence::announce(&args.state)?;
    let mut terminated = std::pin::pin!(terminated);
    while tokio::time::timeout(LOOK_EVERY, &mut terminated).await.is_err() {
        let is_newest = presence.is_newest()?;
        keepers.set_inheriting(is_newest);
        if is_newest && block_in_place(|| keepers.inherit_all())? && sockets.claim()? {
            tracing::info!("this process answers the kubelet");
            std::fs::write(&args.ready_file, "")?;
        }
    }

    drop(presence);
    keepers.set_inheriting(false);
    let began = Instant::now();
    while !keepers.is_empty() {
        if began.elapsed() >= SUCCESSOR_WITHIN {
            keepers.leave_all();
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
    sockets.release();
    Ok(())
}
