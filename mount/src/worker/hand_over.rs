//! Brings a worker to a point at which it can end without a program noticing.

use crate::fuse::admission::{Admission, ClosedGate};
use crate::operations::Mount;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// After this time, a worker refuses to hand the mount over.
const LIMIT: Duration = Duration::from_secs(30);
/// How long programs wait for the requests in progress: in the first attempt, and at most. They wait no longer than the latter for
/// the last changes to be saved.
const PATIENCE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));

/// Returns when everything is saved, and no request is in progress except waits for locks.
///
/// # Errors
/// That was not reached in time. The worker serves as before.
pub async fn come_to_rest<'a>(
    mount: &Arc<Mount>,
    admission: &'a Admission,
) -> Result<ClosedGate<'a>, String> {
    let mut obstacle = "the servers do not take what programs have written".to_owned();
    let attempts = async {
        // Most of the work is done while programs go on.
        let (_, _) = tokio::join!(mount.view().pause_caching(), save(mount));
        mount.send_seals().await;
        let mut patience = PATIENCE.0;
        loop {
            match attempt(mount, admission, patience).await {
                Ok(closed) => return closed,
                Err(why) => obstacle = why,
            }
            tokio::time::sleep(patience).await;
            patience = (2 * patience).min(PATIENCE.1);
            let _ = save(mount).await;
        }
    };
    let closed = timeout(LIMIT, attempts).await;
    closed.map_err(|_| {
        mount.view().resume_caching();
        format!("{obstacle} (tried for {} s)", LIMIT.as_secs())
    })
}

async fn attempt<'a>(
    mount: &Arc<Mount>,
    admission: &'a Admission,
    patience: Duration,
) -> Result<ClosedGate<'a>, String> {
    let closed = admission.close(patience).await.ok_or("calls of programs wait for the servers")?;
    timeout(PATIENCE.1, save(mount))
        .await
        .map_err(|_| "the servers take too long for what programs write")??;
    mount.settle_all().then_some(closed).ok_or_else(|| "a file is still being changed".into())
}

/// In a task of its own, since writes must not be cancelled.
async fn save(mount: &Arc<Mount>) -> Result<(), String> {
    let mount = mount.clone();
    tokio::spawn(async move { mount.save_all().await }).await.map_err(|error| error.to_string())?
}
