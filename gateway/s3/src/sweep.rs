//! Ends uploads that their clients have forgotten. All gateways do that, and it does no harm if two meet.

use crate::ops::uploads;
use crate::request::is_bucket_name;
use crate::{Shared, time};
use futures::TryStreamExt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

/// For how long an upload stays after its last part.
const UPLOAD_AGE_MAX: Duration = Duration::from_secs(7 * 24 * 3600);
const FIRST_SWEEP_AFTER: Duration = Duration::from_secs(60);
const SWEEP_EVERY: Duration = Duration::from_secs(3600);

pub async fn end_old_uploads(shared: Arc<Shared>) {
    tokio::time::sleep(FIRST_SWEEP_AFTER).await;
    loop {
        if let Err(error) = sweep(&shared).await {
            tracing::warn!(%error, "cannot look for old uploads; trying again in an hour");
        }
        tokio::time::sleep(SWEEP_EVERY).await;
    }
}

async fn sweep(shared: &Shared) -> client::Result<()> {
    let before_ns = time::now().saturating_sub(UPLOAD_AGE_MAX).as_nanos() as i64;
    let mut entries = pin!(shared.root().list(b"", b"", true));
    while let Some(entry) = entries.try_next().await? {
        let Some(bucket) = entry.key.strip_suffix('/').filter(|name| is_bucket_name(name)) else { continue };
        match uploads::end_all(&shared.bucket(bucket), before_ns).await {
            Ok(0) => {}
            Ok(uploads) => tracing::info!(bucket, uploads, "ended uploads that got no part for 7 days"),
            Err(error) => tracing::warn!(bucket, %error, "cannot end old uploads"),
        }
    }
    Ok(())
}
