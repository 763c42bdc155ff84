//! Requests that may have to wait until another client returns the delegation of a directory.

use super::authorizer::Authorizer;
use super::client::Caller;
use super::denied::{RpcResult, deny, refusal};
use super::reader::StateReader;
use crate::leader::delegation_waits::DelegationRecaller;
use crate::leader::{Leader, NotServing};
use crate::server::Master;
use crate::server::invalidation::InvalidationProof;
use common::limits::LOCK_WAIT_MS;
use common::wire::client_master::{MasterReply, MasterRequest, Mutation};
use common::wire::delegation::DelegationRequest;
use common::{ClientId, Code, RequestId};
use master_core::{Command, DelegationConflict, Metadata, Reply, Requester, describe, describe_mutation};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// Longest time that a request waits for the return of a delegation. Clients give up an attempt a little
/// later.
const RECALL_TIMEOUT: Duration = Duration::from_millis(1000);

/// Looks up and changes names, after recalling the directories that are delegated to other clients.
pub(super) struct NameRequests {
    master: Arc<Master>,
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
            master: master.clone(),
            leader: master.leader.clone(),
            reader: StateReader::new(master),
            authorizer,
            delegations,
            next_time_shift: AtomicU32::new(rand::random()),
        }
    }

    /// Answers a request about names. If it needs directories that are delegated to another client, it waits
    /// until they are returned.
    pub(super) async fn look_up(&self, caller: Caller<'_>, request: MasterRequest) -> RpcResult {
        let Caller { identity, limits, asker, mut cache } = caller;
        let until = Instant::now() + RECALL_TIMEOUT;
        let need = describe(&request).needed_right;

        loop {
            self.leader.ensure_linearizable().await?;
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

    /// Proposes a mutation once conflicting delegations are returned and other mounts have invalidated the
    /// affected entries. Delegations are checked again when the entry is applied.
    pub(super) async fn propose_without_conflict(
        &self,
        Caller { identity, mut cache, .. }: Caller<'_>,
        request: RequestId,
        mut mutation: Mutation,
        command: impl Fn(Mutation) -> Command,
    ) -> Result<Reply, NotServing> {
        let until = Instant::now() + RECALL_TIMEOUT;
        let asker = Requester::Client(request.client);
        let need = describe_mutation(&mutation).needed_right;

        loop {
            let conflict = {
                let state = self.leader.state();
                state
                    .conflicts()
                    .mutation_conflict(asker, &mutation)
                    .filter(|_| !state.journal().is_answered(request))
            };
            if let Some(conflict) = conflict {
                // Only the leader knows whether the holder is alive.
                self.leader.ensure_linearizable().await?;
                if !self.delegations.wait_for_return(conflict, until).await {
                    return Ok(Reply::Client(still_delegated(&conflict)));
                }
                continue;
            }

            if let Err(why) = self.authorizer.reauthorize(identity, need) {
                return Ok(Reply::Client(refusal(why)));
            }

            let again = || command(mutation.clone());
            let places = |state: &Metadata| {
                (!state.journal().is_answered(request)).then(|| state.caches().affected_entries(&mutation))
            };
            let author = cache.as_ref().map(|cache| cache.author());
            let dropped = self.master.invalidate_caches(author, places, again).await?;
            let InvalidationProof { term, mark, places } = dropped;

            // The copy is needed only if a directory is delegated meanwhile.
            let may_conflict = self.leader.state().sharing().has_delegations();
            let again = may_conflict.then(|| mutation.clone());
            let reply = self.leader.propose_marked(command(mutation), Some(term), Some(mark)).await?;
            if let Some(cache) = &mut cache {
                cache.read_back(&self.leader, term, places);
            }

            match (reply, again) {
                (Reply::Client(MasterReply::Refused { code: Code::Delegated, .. }), Some(again))
                    if Instant::now() < until && !matches!(again, Mutation::Delegation(_)) =>
                {
                    mutation = again;
                }
                (Reply::Client(MasterReply::Refused { code: Code::Delegated, about, .. }), again)
                    if !matches!(again, Some(Mutation::Delegation(_))) =>
                {
                    return Ok(Reply::Client(MasterReply::refused(Code::Unavailable, about)));
                }
                (reply, _) => return Ok(reply),
            }
        }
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

/// The client that may be returning directory delegations with this mutation.
pub(super) fn returning_holder(mutation: &Mutation) -> Option<ClientId> {
    match mutation {
        Mutation::Delegation(
            DelegationRequest::Return { holder, .. }
            | DelegationRequest::End { holder }
            | DelegationRequest::Batch { holder, .. },
        ) => Some(*holder),
        _ => None,
    }
}

/// Refuses with `Unavailable`, which clients of every build retry.
fn still_delegated(conflict: &DelegationConflict) -> MasterReply {
    let why = format!("another client has not returned {} yet", conflict.directory);
    MasterReply::refused(Code::Unavailable, why)
}
