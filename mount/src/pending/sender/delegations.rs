//! Requests the delegations of directories that programs change, or will probably change next.

use crate::kernel::Outcome;
use crate::pending::delegate_ahead::PrefetchPlan;
use crate::pending::sender::WriteBehindSender;
use client::boot_time;
use client::write_behind::{DelegationReply, DelegationRequest};
use common::FileId;
use common::wire::path::inode_path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A directory that could not be delegated is not requested again for this long.
const REFUSAL_BACKOFF: Duration = Duration::from_secs(10);
/// The table of refused directories is cleared at this size.
const REFUSED_DIRECTORIES_MAX: usize = 4096;
const PREFETCH_BATCH_MAX: usize = 16;
const PREFETCH_ROUNDS_MAX: usize = 8;

impl WriteBehindSender {
    /// Acquires the directory's delegation if possible. Returns whether a change in it can be made locally.
    pub async fn ensure_delegated(self: &Arc<Self>, directory: FileId) -> Outcome<bool> {
        self.wait_for_queue_space().await?;
        if self.core().holds(directory, boot_time()) {
            return Ok(true);
        }
        self.get_delegation(directory).await;
        Ok(self.core().holds(directory, boot_time()))
    }

    /// Requests the delegation and listing of an existing directory, and may start to prefetch further
    /// delegations.
    async fn get_delegation(self: &Arc<Self>, directory: FileId) {
        if self.was_refused(directory, false) {
            return;
        }

        let others = {
            let _alone = self.request_lock.lock().await;
            if self.core().holds(directory, boot_time()) {
                // A prefetch has acquired the delegation meanwhile.
                return;
            }
            // Give up during a direct change at the masters: it can take long, and other programs must not
            // wait for it.
            let Ok(_direct_changes) = self.direct_changes.try_write() else { return };
            if self.was_refused(directory, false) || !self.core().begin_request(directory, boot_time()) {
                return;
            }
            self.request_delegation(directory, false).await;
            self.predictor().plan_prefetch(directory, Instant::now())
        };

        if let Some(others) = others {
            client::task::spawn(self.clone().prefetch_delegations(directory, others));
        }
    }

    /// Prefetches the delegations of siblings and subdirectories of a directory that a program has needed.
    async fn prefetch_delegations(
        self: Arc<Self>,
        directory: FileId,
        PrefetchPlan { directory_count: mut left, parent }: PrefetchPlan,
    ) {
        let Ok(_only) = self.prefetch_lock.try_lock() else { return };
        let mut above: Vec<FileId> = std::iter::once(directory).chain(parent).collect();
        for _ in 0..PREFETCH_ROUNDS_MAX {
            // Lock per round, so that a program that needs another directory waits for at most one round.
            let _alone = self.request_lock.lock().await;
            let Ok(_direct_changes) = self.direct_changes.try_write() else { return };

            let below = self.core().directories_below(&above);
            let may_request = |directory: &FileId| {
                !self.was_refused(*directory, true) && self.core().begin_request(*directory, boot_time())
            };
            let next = parent.into_iter().chain(below).filter(may_request);
            let requested: Vec<FileId> = next.take(left.min(PREFETCH_BATCH_MAX)).collect();
            if requested.is_empty() {
                return;
            }

            futures::future::join_all(requested.iter().map(|next| self.request_delegation(*next, true)))
                .await;
            left -= requested.len();
            above.extend(requested);
        }
    }

    /// Whether the masters have refused the delegation of a directory just before. Refused prefetches do not
    /// count for a program that needs the directory now.
    fn was_refused(&self, directory: FileId, is_prefetch: bool) -> bool {
        let refused = self.refused_dirs.lock();
        let found = refused.get(&directory).filter(|(at, _)| at.elapsed() < REFUSAL_BACKOFF);
        found.is_some_and(|(_, was_prefetch)| is_prefetch || !was_prefetch)
    }

    async fn request_delegation(&self, directory: FileId, is_prefetch: bool) {
        if self.delegate(directory).await.is_none() {
            self.core().end_request(directory);
            self.record_refusal(directory, is_prefetch);
        }
    }

    /// Prevents requests for the delegation of a directory for `REFUSAL_BACKOFF`.
    pub fn record_refusal(&self, directory: FileId, is_prefetch: bool) {
        let mut refused = self.refused_dirs.lock();
        if refused.len() >= REFUSED_DIRECTORIES_MAX {
            refused.clear();
        }
        refused.insert(directory, (Instant::now(), is_prefetch));
    }

    async fn delegate(&self, directory: FileId) -> Option<()> {
        let holder = self.holder();
        let request = if self.has_wide_delegations {
            DelegationRequest::DelegateUnderQuota { holder, directory }
        } else {
            DelegationRequest::Delegate { holder, directory }
        };
        let (attr, policy, quota) = match self.client.delegations().delegation(request).await.ok()?? {
            DelegationReply::Delegated { attr, policy } => (attr, policy, None),
            DelegationReply::DelegatedUnderQuota { attr, policy, quota } => (attr, policy, quota),
            DelegationReply::Reserved { .. } | DelegationReply::Recalls(_) => return None,
        };

        match self.client.list(&inode_path(directory)).await {
            Ok(entries) => {
                let entries = entries.into_iter().map(|entry| (entry.name, entry.attr)).collect();
                let now = boot_time();
                self.core().add_directory_under(quota, attr, policy, entries, now);
                Some(())
            }
            Err(_) => {
                let request =
                    DelegationRequest::Return { holder, directories: vec![directory], recalled: false };
                let _ = self.client.delegations().delegation(request).await;
                None
            }
        }
    }
}
