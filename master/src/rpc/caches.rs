//! The mounts' name caches: grants leases, and sends invalidations. `master_core::leader::CacheLeases`
//! decides.

use super::denied::RpcResult;
use crate::leader::Leader;
use crate::server::Master;
use common::wire::cache::{
    CACHE_POLL_MS, CachePoll, CacheReply, CacheRequest, CachedReply, CachedRequest, ChangeSeen, MayCache,
};
use common::wire::client_master::{MasterReply, MasterRequest};
use common::{Code, Time};
use master_core::leader::{CacheLeases, ChangeAuthor};
use master_core::{AffectedEntry, ClientScope, Metadata};
use std::sync::Arc;
use std::time::Duration;

/// The caching information that accompanies a reply to a mount.
pub(super) struct CacheContext {
    author: ChangeAuthor,
    read_ns: u64,
    may_cache: MayCache,
    change_seen: Option<ChangeSeen>,
}

impl CacheContext {
    pub fn new(request: &CachedRequest) -> CacheContext {
        let by = ChangeAuthor { mount: request.mount, lease: request.lease, change_number: request.number };
        CacheContext { author: by, read_ns: 0, may_cache: MayCache::default(), change_seen: None }
    }

    pub fn author(&self) -> ChangeAuthor {
        self.author
    }

    /// Runs a lookup, and atomically registers which of its results the mount may cache.
    pub fn read<T>(
        &mut self,
        state: &Metadata,
        leases: &mut CacheLeases,
        now: Time,
        request: &MasterRequest,
        read: impl FnOnce(&Metadata) -> T,
    ) -> T {
        self.read_ns = state.clock_ns();
        let (path, is_listing) = match request {
            MasterRequest::Stat { path } | MasterRequest::Lookup { path } => (path, false),
            MasterRequest::ListPlus { path, .. } => (path, true),
            _ => return read(state),
        };
        if let Some(found) = state.caches().cacheable_lookup(path) {
            self.may_cache = match found.inode {
                Some(directory) if is_listing => {
                    leases.may_cache_listing(now, self.author.lease, state, directory)
                }
                _ if is_listing => MayCache::default(),
                _ => leases.may_cache(now, self.author.lease, state, &found),
            };
        }
        read(state)
    }

    /// Reads the affected entries after a mutation, so that the mount that sent it can update its cache.
    pub fn read_back(&mut self, leader: &Leader, term: u64, places: Option<Vec<AffectedEntry>>) {
        leader.decide(|leadership, state, now| {
            self.read_ns = state.clock_ns();
            self.change_seen = Some(match places {
                Some(places) if leadership.term() == term => {
                    leadership.caches.author_cache_update(now, self.author.lease, state, &places)
                }
                _ => ChangeSeen::default(),
            });
        });
    }

    /// Wraps `reply` in a `CachedReply`.
    pub fn wrap(self, reply: MasterReply) -> MasterReply {
        match &reply {
            // Left unwrapped, so that the mount retries, possibly at another master.
            MasterReply::Refused { code, .. } if code.is_of_no_leader() => reply,
            _ => MasterReply::Cached(CachedReply {
                reply: common::wire::encode(&reply),
                read_ns: self.read_ns,
                may: self.may_cache,
                seen: self.change_seen,
            }),
        }
    }
}

/// Begins the leases of name caches, and answers their polls.
pub(super) struct CacheRequests {
    leader: Arc<Leader>,
}

impl CacheRequests {
    pub(super) fn new(master: &Master) -> CacheRequests {
        CacheRequests { leader: master.leader.clone() }
    }

    pub(super) async fn on_cache_request(
        &self,
        by: Option<&ClientScope>,
        request: CacheRequest,
    ) -> RpcResult {
        let arrived = self.leader.now();
        self.leader.ensure_linearizable().await?;
        let root = by.map(|by| by.root);
        let reply = match request {
            CacheRequest::Begin(begin) => self.leader.acknowledged().map(|acked| {
                self.leader
                    .decide(|leadership, state, now| leadership.caches.begin(now, acked, state, root, &begin))
            }),
            CacheRequest::Poll(poll) => self.poll_cache(arrived, poll).await,
        };
        reply.map(MasterReply::Cache).ok_or_else(|| self.leader.not_serving().into())
    }

    /// Long-polls for a mount's invalidations. `None` if this master does not lead any more.
    async fn poll_cache(&self, arrived: Time, poll: CachePoll) -> Option<CacheReply> {
        let until = tokio::time::Instant::now() + Duration::from_millis(CACHE_POLL_MS);
        if self.leader.decide(|leadership, _, now| leadership.caches.on_poll(now, &poll)) {
            self.leader.cache_wakers.wake_changes();
        }
        let notify = self.leader.cache_wakers.subscribe(poll.lease.number);
        let mut is_last = false;
        let reply = loop {
            let invalidated = notify.notified();
            let Some(acked) = self.leader.acknowledged() else { break None };
            let reply = self.leader.decide(|leadership, state, now| {
                leadership.caches.answer_poll(arrived, now, acked, state, &poll, is_last)
            });
            if reply.is_some() {
                break reply;
            }
            is_last = tokio::time::timeout_at(until, invalidated).await.is_err();
        };
        self.leader.cache_wakers.unsubscribe(poll.lease.number, notify);
        reply
    }
}

/// The request in a `CachedRequest`.
pub(super) fn inner_request(request: &CachedRequest) -> Result<MasterRequest, Code> {
    match common::wire::decode::<MasterRequest>(&request.request)? {
        inner if inner.is_about_names() || matches!(inner, MasterRequest::Mutate { .. }) => Ok(inner),
        _ => Err(Code::Unexpected),
    }
}
