//! The role `node` answers the kubelet, and is the keeper of one mount for each staged volume.
//!
//! Several `node` processes can run at once, as during an upgrade. The newest process takes over all mounts,
//! and then the kubelet's sockets. If it exits, its predecessor takes both back. All state is in the kernel's
//! mount table, in `records`, and in `hold`.

pub mod calls;
mod keepers;
mod presence;
mod registration;
mod requests;
mod service;
mod sockets;
mod staging;
mod statistics;

use crate::hold::HoldClient;
use crate::pulse::Heartbeat;
use crate::records::MountRecords;
use anyhow::Context;
use keepers::Keepers;
use presence::NodePresence;
use service::NodeService;
use sockets::KubeletSockets;
use staging::Staging;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::block_in_place;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// After SIGTERM, the mounts are served for this long, so that a successor can take them over without a
/// pause.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(30);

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
    let mut pulse = Heartbeat::new(args.ready_file);
    let records = MountRecords::open(&args.state).with_context(|| format!("use {}", args.state.display()))?;
    let keepers = Keepers::new(records.clone(), HoldClient::new(&args.state))?;
    let staging = Arc::new(Staging::new(records, keepers.clone()));
    let service = NodeService::new(args.driver.clone(), args.node, staging.clone());
    let mut sockets = KubeletSockets::new(&args.kubelet, &args.driver, Arc::new(service))?;
    let presence = NodePresence::announce(&args.state)?;
    let mut take_over = async |pulse: &mut Heartbeat| {
        let is_newest = presence.is_newest()?;
        keepers.set_taking_over(is_newest);
        if !is_newest {
            return Ok(());
        }
        let is_complete = block_in_place(|| keepers.take_over_mounts())?;
        staging.end_lost_mounts().await?;
        if is_complete {
            sockets.take_over()?;
            pulse.start()?;
        }
        anyhow::Ok(())
    };
    tracing::info!("taking over the mounts of this node, which needs `hold` and their masters");
    let mut terminated = std::pin::pin!(terminated);
    let mut pause = Duration::ZERO;
    while tokio::time::timeout(pause, &mut terminated).await.is_err() {
        // Keep running after an error, since the workers would die with this process.
        let error = take_over(&mut pulse).await.err().map(|error| format!("{error:#}"));
        error.iter().for_each(|error| tracing::error!("{error}; trying again"));
        pulse.beat(error.as_deref().unwrap_or_default());
        pause = if error.is_none() { POLL_INTERVAL } else { RETRY_DELAY };
    }

    drop(presence);
    keepers.set_taking_over(false);
    let began = Instant::now();
    while !keepers.is_empty() {
        if began.elapsed() >= SUCCESSOR_TIMEOUT {
            keepers.hand_over_all();
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    sockets.release();
    Ok(())
}
