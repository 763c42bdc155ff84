//! Aborts abandoned multipart uploads. Every gateway does this; concurrent sweeps are harmless.

use crate::GatewayState;
use crate::http::request::is_bucket_name;
use crate::http::time;
use crate::ops::uploads;
use client::objects::{Bucket, Listed};
use futures::TryStreamExt;
use std::sync::Arc;
use std::time::Duration;

/// For how long an upload stays after its last part.
const UPLOAD_AGE_MAX: Duration = Duration::from_secs(7 * 24 * 3600);
const FIRST_SWEEP_AFTER: Duration = Duration::from_secs(60);
const SWEEP_EVERY: Duration = Duration::from_secs(3600);

pub async fn abort_old_uploads(shared: Arc<GatewayState>) {
    tokio::time::sleep(FIRST_SWEEP_AFTER).await;
    loop {
        if let Err(error) = sweep(&shared).await {
            tracing::warn!(%error, "cannot look for old uploads; trying again in an hour");
        }
        tokio::time::sleep(SWEEP_EVERY).await;
    }
}

async fn sweep(shared: &GatewayState) -> client::Result<()> {
    let before_ns = time::now().saturating_sub(UPLOAD_AGE_MAX).as_nanos() as i64;
    for (bucket, directory) in buckets_to_sweep(shared).await? {
        match uploads::abort_older_than(&directory, before_ns).await {
            Ok(0) => {}
            Ok(uploads) => {
                tracing::info!(bucket, uploads, "moved uploads that got no part for 7 days into the trash")
            }
            Err(error) => tracing::warn!(bucket, %error, "cannot end old uploads"),
        }
    }
    Ok(())
}

/// The directories that may contain uploads, each with a name for the log. The masters also find buckets that
/// were moved; with older masters, only the root's subdirectories are swept.
async fn buckets_to_sweep(shared: &GatewayState) -> client::Result<Vec<(String, Bucket)>> {
    let root = shared.root();
    if let Some(found) = root.buckets_with_uploads().await? {
        return Ok(found.into_iter().map(|(id, bucket)| (format!("@{id}"), bucket)).collect());
    }
    let entries: Vec<Listed> = root.list(b"", b"", true).try_collect().await?;
    let names = entries.iter().filter_map(|entry| entry.key.strip_suffix('/'));
    Ok(names.filter(|name| is_bucket_name(name)).map(|name| (name.into(), shared.bucket(name))).collect())
}
