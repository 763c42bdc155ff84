//! The I/O side of a mount's name cache, whose logic is in `client_core::names`. Renews the lease, and
//! invalidates the kernel's entries that this mount has changed, or that other clients are about to change.

use super::Masters;
use crate::support::boot_time::boot_time;
use crate::{Error, Result};
use client_core::names::{CachedNames, ChangeOutcome, KernelInvalidation, OwnChange, PendingLookup};
use common::ClientId;
use common::wire::cache::{CacheLease, CacheReply, ChangeSeen, MayCache};
use common::wire::client_master::{MasterReply, MasterRequest, Mutation};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// Timeout of one lease request, after which the next is sent.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(250);
/// How often a cache that is in use, but has no lease, checks whether it may request a lease.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Most invalidations in the kernel complete within this time.
const INVALIDATION_WAIT: Duration = Duration::from_millis(2);
/// Masters of an earlier build are asked again for a lease after this time: they may have been upgraded.
const UNSUPPORTED_PAUSE_MS: u64 = 60_000;

/// A callback that invalidates entries in the kernel's cache, and completes when the kernel is done.
pub type InvalidateInKernel =
    Box<dyn Fn(KernelInvalidation) -> Pin<Box<dyn Future<Output = ()> + Send>> + Send + Sync>;

/// The cache lease to send with a request, and the `OwnChange::number` if the request is a mutation (else 0).
#[derive(Clone, Copy, Debug)]
pub(crate) struct CacheLeaseRef {
    pub lease: CacheLease,
    pub change_number: u64,
}

/// Which parts of a reply a mount may cache, and the log time at which the masters read them.
#[derive(Debug)]
pub(crate) struct CacheGrant {
    pub read_ns: u64,
    pub may_cache: MayCache,
    pub effects: Option<ChangeSeen>,
}

pub(crate) struct NameCache {
    names: Mutex<CachedNames>,
    invalidate_in_kernel: InvalidateInKernel,
    /// Wakes the task that requests leases.
    lease_wanted: Notify,
}

/// A guard for a mutation by this mount. Dropping it without `end` counts as an unknown outcome.
pub(crate) struct ChangeInFlight {
    cache: Arc<NameCache>,
    change: Option<OwnChange>,
    affects_names: bool,
}

impl ChangeInFlight {
    pub fn lease_ref(&self) -> Option<CacheLeaseRef> {
        let OwnChange { number, pending } = self.change?;
        pending.lease.map(|lease| CacheLeaseRef { lease, change_number: number })
    }

    /// Applies the outcome to the cache, and invalidates the entries that the kernel does not update itself.
    pub async fn end(mut self, done: &Result<(MasterReply, Option<CacheGrant>)>) {
        let outcome = match done {
            Ok((_, Some(CacheGrant { read_ns, effects: seen, .. }))) => {
                Some(ChangeOutcome { effects: seen.clone().unwrap_or_default(), read_ns: *read_ns })
            }
            // Nothing to apply: without a lease, this mount gets invalidations like any other, and a refused
            // mutation changes nothing.
            Ok((_, None)) | Err(Error::Refused(_)) => Some(ChangeOutcome {
                effects: ChangeSeen { changed: Some(vec![]), after: vec![] },
                read_ns: 0,
            }),
            Err(_) => None,
        };

        let own = self.change.take().expect("it has not ended");
        let drop = self.cache.names().end_change(boot_time(), own, outcome);
        if !drop.names.is_empty() || !self.affects_names {
            // Invalidate in the background: either the kernel holds the directory's lock until it gets the
            // reply, or no program depends on the invalidation.
            if !drop.names.is_empty() || !drop.inodes.is_empty() {
                common_net::task::spawn(self.cache.clone().invalidate_local(drop));
            }
        } else if !drop.inodes.is_empty() {
            self.cache.clone().invalidate_local(drop).await;
        }
    }
}

impl Drop for ChangeInFlight {
    fn drop(&mut self) {
        if let Some(own) = self.change.take() {
            let drop = self.cache.names().end_change(boot_time(), own, None);
            common_net::task::spawn(self.cache.clone().invalidate_local(drop));
        }
    }
}

impl Masters {
    /// See `CachedNames::cache_names`.
    pub fn cache_names(self: &Arc<Self>, invalidate_in_kernel: InvalidateInKernel) {
        let names = Mutex::new(CachedNames::new(ClientId(rand::random())));
        let cache = Arc::new(NameCache { names, invalidate_in_kernel, lease_wanted: Notify::new() });
        if self.names.set(cache.clone()).is_ok() {
            common_net::task::spawn(cache.keep_lease(self.clone()));
        }
    }
}

impl NameCache {
    pub fn names(&self) -> MutexGuard<'_, CachedNames> {
        self.names.lock().expect("never poisoned")
    }

    pub fn begin_lookup(&self) -> PendingLookup {
        let pending = self.names().begin_lookup(boot_time());
        if pending.lease.is_none() {
            self.lease_wanted.notify_one();
        }
        pending
    }

    pub fn begin_change(self: &Arc<Self>, mutation: &Mutation) -> ChangeInFlight {
        self.begin_lookup();
        let (names, inodes) = client_core::names::affected_entries(mutation);
        let has_names = !names.is_empty();
        let own = self.names().begin_change(boot_time(), names, inodes);
        ChangeInFlight { cache: self.clone(), change: Some(own), affects_names: has_names }
    }

    /// Performs a kernel invalidation that this mount has caused, by a change or by returning a delegation.
    pub async fn invalidate_local(self: Arc<Self>, drop: KernelInvalidation) {
        (self.invalidate_in_kernel)(drop.clone()).await;
        self.names().on_invalidated(&drop);
    }

    async fn keep_lease(self: Arc<Self>, masters: Arc<Masters>) {
        loop {
            let used = self.lease_wanted.notified();
            tokio::pin!(used);
            used.as_mut().enable();
            if !self.clone().poll(masters.clone()).await {
                let is_used = self.names().is_used(boot_time());
                if is_used { tokio::time::sleep(POLL_INTERVAL).await } else { used.await }
            }
        }
    }

    /// Sends the next lease request and handles its reply. Returns `false` if no request is due.
    fn poll(self: Arc<Self>, masters: Arc<Masters>) -> Pin<Box<dyn Future<Output = bool> + Send>> {
        Box::pin(async move {
            let sent = boot_time();
            let Some(request) = self.names().next_request(sent) else { return false };
            let message = MasterRequest::Cache(request.clone());
            let reply = match masters.ask_until(&message, Instant::now() + REQUEST_TIMEOUT).await {
                Ok(MasterReply::Cache(reply)) => reply,
                Err(Error::Refused(_)) => CacheReply::NoLease { pause_ms: UNSUPPORTED_PAUSE_MS },
                Ok(_) | Err(_) => return true,
            };
            let drops = self.names().on_lease_reply(boot_time(), sent, &request, &reply);
            let drops = drops
                .into_iter()
                .map(|drop| tokio::spawn(self.clone().invalidate_and_acknowledge(drop, masters.clone())));
            // Wait briefly, so that the next poll can usually acknowledge the invalidations.
            let _ = tokio::time::timeout(INVALIDATION_WAIT, futures::future::join_all(drops)).await;
            true
        })
    }

    async fn invalidate_and_acknowledge(self: Arc<Self>, drop: KernelInvalidation, masters: Arc<Masters>) {
        let polls = self.names().polls();
        (self.invalidate_in_kernel)(drop.clone()).await;
        let is_late = {
            let mut names = self.names();
            names.on_invalidated(&drop);
            names.polls() != polls
        };
        if is_late {
            // The poll in flight was sent too early to acknowledge this invalidation, so send another.
            self.poll(masters).await;
        }
    }
}
