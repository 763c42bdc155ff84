//! Quiesces a worker, so that it can exit without programs noticing.

use crate::fuse::admission::{Admission, ClosedGate};
use crate::operations::Mount;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// After this time, a worker refuses to hand the mount over.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(30);
/// Initial and maximum time for which new requests are blocked while running ones drain. The maximum also
/// limits the final flush.
const DRAIN_TIMEOUT_MIN: Duration = Duration::from_millis(100);
const DRAIN_TIMEOUT_MAX: Duration = Duration::from_secs(2);

/// Returns when everything is saved, and no request is in progress except waits for locks.
///
/// # Errors
/// After a timeout. The worker then keeps serving.
pub async fn quiesce<'a>(mount: &Arc<Mount>, admission: &'a Admission) -> Result<ClosedGate<'a>, String> {
    let mut obstacle = "the servers do not take what programs have written".to_owned();
    let attempts = async {
        // Flush most data before blocking any request.
        let (_, _) = tokio::join!(mount.view().pause_caching(), save_in_task(mount));
        mount.saver().send_seals().await;

        let mut drain_timeout = DRAIN_TIMEOUT_MIN;
        loop {
            match try_quiesce(mount, admission, drain_timeout).await {
                Ok(closed) => return closed,
                Err(why) => obstacle = why,
            }
            // The pause lets programs go on. During overwrites, `close_gate` does that as it waits for their
            // end, which a pause could miss.
            if !admission.has_overwrites() {
                tokio::time::sleep(drain_timeout).await;
            }
            drain_timeout = (2 * drain_timeout).min(DRAIN_TIMEOUT_MAX);
            let _ = save_in_task(mount).await;
        }
    };

    let closed = timeout(HAND_OVER_TIMEOUT, attempts).await;
    closed.map_err(|_| {
        mount.view().resume_caching();
        format!("{obstacle} (tried for {} s)", HAND_OVER_TIMEOUT.as_secs())
    })
}

async fn try_quiesce<'a>(
    mount: &Arc<Mount>,
    admission: &'a Admission,
    drain_timeout: Duration,
) -> Result<ClosedGate<'a>, String> {
    let closed = admission.close_gate(drain_timeout).await.ok_or("calls of programs wait for the servers")?;
    timeout(DRAIN_TIMEOUT_MAX, save_in_task(mount))
        .await
        .map_err(|_| "the servers take too long for what programs write")??;
    mount
        .saver()
        .lower_all_dirty_marks()
        .then_some(closed)
        .ok_or_else(|| "a file is still being changed".into())
}

/// Flushes everything in a separate task, since a timeout must not cancel writes.
async fn save_in_task(mount: &Arc<Mount>) -> Result<(), String> {
    let mount = mount.clone();
    tokio::spawn(async move { mount.saver().save_all().await }).await.map_err(|error| error.to_string())?
}
