//! The usage and the condition of a volume, for which the kubelet asks every minute.

use super::calls;
use crate::records::{MountRecord, MountSettings};
use crate::rpc::messages::{BYTES, INODES, VolumeCondition, VolumeStats, VolumeUsage};
use anyhow::{Context, anyhow};
use client::{Client, Config};
use std::path::Path;
use std::time::Duration;

const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of inodes of a volume without a quota of entries, as `df -i` shows it.
const ENTRIES_UNLIMITED: u64 = u32::MAX as u64;
const MOUNT_ENDED_MESSAGE: &str =
    "the mount has ended, so programs get ENOTCONN: delete this pod, and a new one works";

fn usage(unit: i32, total: u64, available: u64) -> VolumeUsage {
    let [total, available] = [total, available].map(|count| i64::try_from(count).unwrap_or(i64::MAX));
    VolumeUsage { available, total, used: total - available, unit }
}

/// Measures the volume at `path`. `settings` is `None` if the mount's record is gone.
pub async fn measure_volume(
    path: &Path,
    record: &MountRecord,
    settings: Option<&MountSettings>,
) -> VolumeStats {
    // The kubelet ignores the condition in an answer without any usage.
    let mut all = vec![usage(BYTES, 0, 0)];
    let measured = async {
        let (total, free) = calls::space(path).await.map_err(|error| {
            if calls::is_mount_dead(&error) {
                anyhow!(MOUNT_ENDED_MESSAGE)
            } else {
                anyhow!("the mount fails: {error}")
            }
        })?;
        all[0] = usage(BYTES, total, free);
        // `statfs` returns cached figures while the masters are unreachable, so this request also tests the
        // masters and the credential.
        all.push(
            inode_usage(record, settings.context(MOUNT_ENDED_MESSAGE)?).await.context("ask the masters")?,
        );
        anyhow::Ok(())
    };
    let condition = match measured.await {
        Ok(()) => VolumeCondition { abnormal: false, message: "the mount and its masters answer".into() },
        Err(error) => VolumeCondition { abnormal: true, message: format!("{error:#}") },
    };
    VolumeStats { usage: all, volume_condition: Some(condition) }
}

async fn inode_usage(record: &MountRecord, settings: &MountSettings) -> anyhow::Result<VolumeUsage> {
    let file = client::read_client_file(&record.credential_file()).map_err(anyhow::Error::msg)?;
    let root = settings.root.as_deref().or(file.path.as_deref()).unwrap_or("/");
    let config = Config::of_file(&file).map_err(anyhow::Error::msg)?;
    let client = Client::new(Config { deadline: REPLY_TIMEOUT, ..config })?;
    let found = client.admin().usage(root.as_bytes()).await;
    client.close().await;
    let found = found?;
    let total = found.quota.entries.unwrap_or(ENTRIES_UNLIMITED);
    Ok(usage(INODES, total, total.saturating_sub(found.entries)))
}
