//! Keeps the lease of the claims alive, gets them back after an outage, and lets calls wait meanwhile.

use super::Locks;
use super::lease::LeaseStep;
use client::{Error, Suspension, boot_time};
use common::{ClientId, Code, FileId, Span};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout, timeout_at};

/// Initial and maximum backoff after a refused request.
const BACKOFF_MIN: Duration = Duration::from_millis(250);
const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// A claim that no program has used for this long is returned.
const IDLE_CLAIM_TIMEOUT: Duration = Duration::from_secs(60);

impl Locks {
    /// Runs until the lease is lost or returned.
    pub(super) async fn keep_lease(self: Arc<Self>, mut holder: ClientId) {
        let mut pause = BACKOFF_MIN;
        while let Some(step) = self.table.next_lease_step(holder) {
            let done = match step {
                LeaseStep::Renew(left) => self.renew(holder, left).await,
                LeaseStep::Reclaim => self.reclaim(holder).await.map(|next| holder = next),
            };
            match done {
                Ok(()) if step == LeaseStep::Reclaim => {}
                Ok(()) => pause = BACKOFF_MIN,
                Err(error) => {
                    if error.code() == Some(Code::ClientEnded) {
                        self.table.on_holder_refused(holder);
                    } else if pause == BACKOFF_MIN {
                        tracing::warn!(%error, "locks cannot be renewed: trying again");
                    }
                    sleep(pause).await;
                    pause = (pause * 2).min(BACKOFF_MAX);
                }
            }
        }
    }

    /// Renews the lease, and gives recalled and unused claims back to the masters.
    async fn renew(self: &Arc<Self>, holder: ClientId, left: Span) -> client::Result<()> {
        let requested_at = boot_time();
        let until = Instant::now() + Duration::from_nanos(left.0);
        let Ok(recalls) = timeout_at(until.into(), self.client.lock_claims().recalls(holder, until)).await
        else {
            return Ok(());
        };
        let recalls = recalls?;
        self.table.renew_lease(holder, requested_at);
        for target in recalls {
            self.clone().return_claim(target, true);
        }
        for target in self.table.idle_claims(IDLE_CLAIM_TIMEOUT) {
            self.clone().return_claim(target, false);
        }
        Ok(())
    }

    /// Asks for the claims that no other machine has taken. Returns the id under which the lease goes on.
    async fn reclaim(&self, holder: ClientId) -> client::Result<ClientId> {
        // The client changes its writer ids, which must not be those of a later lease.
        let _one = self.lease_request_lock.lock().await;
        let Some((next, kept)) = self.client.lock_claims().reclaim_locks(holder).await? else {
            self.table.lose_lease(holder);
            return Ok(holder);
        };
        self.table.on_reclaimed(holder, next, &kept.into_iter().collect(), self.client.time_limit());
        Ok(next)
    }

    /// The wait for the masters' word on the claims, if these are suspended.
    pub fn suspension(self: &Arc<Self>) -> Option<Suspension> {
        let locks = self.table.is_suspended().then(|| self.clone())?;
        Some(Box::pin(async move {
            let limit = locks.client.time_limit();
            timeout(limit, locks.table.end_of_suspension()).await.map_err(|_| Error::Unknown {
                action: "get the locks of this mount back".into(),
                ms: limit.as_millis() as u64,
                last: "the masters have not confirmed them".into(),
            })
        }))
    }

    /// Like `suspension`, if one of these files has a claim.
    pub fn suspension_of(self: &Arc<Self>, mut files: impl Iterator<Item = FileId>) -> Option<Suspension> {
        let is_affected = self.table.is_suspended() && files.any(|file| self.table.has_claim(file));
        is_affected.then(|| self.suspension()).flatten()
    }
}
