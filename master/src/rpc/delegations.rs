//! Queries that may have to wait until another client returns the delegation of a directory, and the polls of
//! these clients for recalls.

use super::authorizer::Authorizer;
use super::client::Caller;
use super::denied::{RpcResult, deny, refusal};
use super::reader::StateReader;
use crate::leader::Leader;
use crate::leader::delegation_waits::DelegationRecaller;
use crate::server::Master;
use common::limits::LOCK_WAIT_MS;
use common::wire::client_master::{MasterReply, MasterRequest};
use common::{ClientId, Code};
use master_core::leader::{RECALL_WAIT_MAX, still_delegated};
use master_core::{Metadata, Requester, describe};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

const RECALL_TIMEOUT: Duration = Duration::from_nanos(RECALL_WAIT_MAX.0);

/// Looks up names, after recalling the directories that are delegated to other clients.
pub(super) struct NameRequests {
    leader: Arc<Leader>,
    reader: StateReader,
    authorizer: Arc<Authorizer>,
    delegations: Arc<DelegationRecaller>,
    /// The next number for `Attr::shift_if_overwritten`. Starts at a random value, so that different masters
    /// use different numbers.
    next_time_shift: AtomicU32,
}

impl NameRequests {
    pub(super) fn new(
        master: &Arc<Master>,
        authorizer: Arc<Authorizer>,
        delegations: Arc<DelegationRecaller>,
    ) -> NameRequests {
        NameRequests {
            leader: master.leader.clone(),
            reader: StateReader::new(master),
            authorizer,
            delegations,
            next_time_shift: AtomicU32::new(rand::random()),
        }
    }

    /// Answers a request about names. If it needs directories that are delegated to another client, it waits
    /// until they are returned.
    pub(super) async fn look_up(&self, caller: Caller<'_>, mut request: MasterRequest) -> RpcResult {
        let Caller { identity, limits, asker, mut cache } = caller;
        let until = Instant::now() + RECALL_TIMEOUT;
        let need = describe(&request).needed_right;

        loop {
            self.leader.ensure_linearizable().await?;
            super::turns::shorten_page(&mut request);
            let read = |state: &Metadata| match state.conflicts().delegation_conflict(asker, &request) {
                Some(conflict) => Err(conflict),
                None => Ok(state.answer(limits.as_ref(), request.clone()).unwrap_or_else(refusal)),
            };
            let answer = match &mut cache {
                Some(cache) => self.leader.decide(|leadership, state, now| {
                    cache.read(state, &mut leadership.caches, now, &request, read)
                }),
                None => read(&self.leader.state()).map(|reply| self.for_earlier_mounts(reply)),
            };

            match answer {
                Ok(reply) => return Ok(reply),
                Err(conflict) if self.delegations.wait_for_return(conflict, until).await => {
                    self.authorizer.reauthorize(identity, need)?;
                }
                Err(conflict) => return Ok(still_delegated(&conflict)),
            }
        }
    }

    /// Waits until the directories are returned that a slow query needs. Returns a refusal if that takes too
    /// long.
    pub(super) async fn recall_for(
        &self,
        asker: Requester,
        request: &MasterRequest,
    ) -> RpcResult<Option<MasterReply>> {
        let until = Instant::now() + RECALL_TIMEOUT;
        while let Some(conflict) =
            self.reader.query(|state| Ok(state.conflicts().delegation_conflict(asker, request))).await?
        {
            if !self.delegations.wait_for_return(conflict, until).await {
                return Ok(Some(still_delegated(&conflict)));
            }
        }
        Ok(None)
    }

    /// An uncached lookup may be an `open` by a mount of an earlier build, which needs
    /// `Attr::shift_if_overwritten`. Later builds undo the shift.
    fn for_earlier_mounts(&self, mut reply: MasterReply) -> MasterReply {
        if let MasterReply::AttrAndChunk { attr, .. } = &mut reply {
            attr.shift_if_overwritten(|| self.next_time_shift.fetch_add(1, Ordering::Relaxed));
        }
        reply
    }

    /// Long-polls for the directory delegations that a client must return. The poll also renews the client's
    /// lease.
    pub(super) async fn delegation_recalls(&self, holder: ClientId) -> RpcResult {
        let received = Instant::now();
        let until = tokio::time::Instant::now() + Duration::from_millis(LOCK_WAIT_MS);
        self.leader.ensure_linearizable().await?;
        if !self.leader.state().sharing().is_delegation_holder(holder) {
            return deny(Code::ClientEnded, format!("holder {holder} of directories"));
        }
        Ok(self.delegations.poll(holder, received, until).await)
    }
}
