//! The path of a client's mutation. `Mutations` refuses what cannot succeed, carries out the stages that
//! `master_core::leader::Admission` decides, and delays the reply until the stores know of a new snapshot or
//! fence. `LockRequests` sees each mutation before and after its entry.

use super::authorizer::Authorizer;
use super::capabilities::chunk_configs;
use super::client::Caller;
use super::denied::{RpcResult, refusal};
use super::events::PendingEvent;
use super::locks::LockRequests;
use super::reader::{StateReader, UNSUPPORTED};
use crate::leader::delegation_waits::DelegationRecaller;
use crate::leader::{Leader, NotServing};
use crate::server::invalidation::InvalidationProof;
use crate::server::metrics::variant_name;
use crate::server::{LOG_RESERVED_BYTES, Master};
use common::wire::ChunkConfig;
use common::wire::client_master::{MasterReply, Mutation};
use common::wire::delegation::DelegationRequest;
use common::{ChunkHandle, ClientId, Code, Feature, RequestId};
use master_core::leader::{Admission, still_delegated};
use master_core::{
    ClientScope, Command, DelegationConflict, Description, Metadata, Reply, describe_mutation, require,
};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A proposed change is carried out within this time, or never.
const PROPOSAL_SETTLED_AFTER: Duration = Duration::from_secs(4);

/// The fields of a `MasterRequest::Mutate`, with its audit event, if any.
pub(super) struct Change<'a> {
    pub request: RequestId,
    pub lowest: u64,
    pub mutation: Mutation,
    pub event: Option<&'a PendingEvent>,
}

/// Carries out the mutations of clients.
pub(super) struct Mutations {
    master: Arc<Master>,
    leader: Arc<Leader>,
    reader: StateReader,
    locks: Arc<LockRequests>,
    authorizer: Arc<Authorizer>,
    delegations: Arc<DelegationRecaller>,
}

impl Mutations {
    pub(super) fn new(
        master: &Arc<Master>,
        locks: Arc<LockRequests>,
        authorizer: Arc<Authorizer>,
        delegations: Arc<DelegationRecaller>,
    ) -> Mutations {
        Mutations {
            master: master.clone(),
            leader: master.leader.clone(),
            reader: StateReader::new(master),
            locks,
            authorizer,
            delegations,
        }
    }

    /// Executes a mutation. A limited client's permissions are checked again when the log entry is applied,
    /// because a rename may precede it.
    pub(super) async fn mutate(&self, caller: Caller<'_>, change: Change<'_>) -> RpcResult {
        let Change { request, lowest, mutation, event } = change;
        tracing::debug!(%request, kind = %variant_name(mutation.unconditional()), "checking a change");
        let limits = caller.limits;
        let Description { validation_error: flaw, rules_min: rules, grows_state: grows, .. } =
            describe_mutation(&mutation);
        flaw.map_or(Ok(()), Err)?;
        self.reader.require_version(rules).await?;
        self.check_forget_store(request, &mutation).await?;
        self.locks.before_lock(&mutation).await?;
        self.refuse_if_disk_is_full(request, grows).await?;

        let lock = self.locks.lock_change_of(&mutation);
        let holder = returning_holder(&mutation);
        let command = |mutation| {
            let change = match limits {
                None => Command::Mutate { request, lowest, mutation },
                Some(ClientScope { client, .. }) => Command::MutateFor { client, request, lowest, mutation },
            };
            match event {
                Some(event) => event.wrap(change),
                None => change,
            }
        };
        let outcome = self.admit_and_propose(caller, request, mutation, command).await;
        let reply = outcome.inspect_err(|why| tracing::debug!(%request, ?why, "cannot complete a change"))?;

        if let MasterReply::Snapshots(taken) = &reply {
            self.reader.wait_until_stores_know(taken.iter().map(|s| s.number).max().unwrap_or(0)).await?;
        } else {
            self.locks.after_lock(lock, &reply).await?;
            holder.into_iter().for_each(|holder| self.delegations.on_returned(holder));
        }
        tracing::debug!(%request, refusal = ?refusal_code(&reply), "answering a change");
        Ok(reply)
    }

    /// Proposes a mutation once conflicting delegations are returned and other mounts have invalidated the
    /// affected entries. `command` makes its log entry.
    async fn admit_and_propose(
        &self,
        Caller { identity, mut cache, .. }: Caller<'_>,
        request: RequestId,
        mutation: Mutation,
        command: impl Fn(Mutation) -> Command,
    ) -> Result<MasterReply, NotServing> {
        let need = describe_mutation(&mutation).needed_right;
        let author = cache.as_ref().map(|cache| cache.author());
        let mut admission = Admission::new(self.leader.now(), request, mutation);

        loop {
            if let Some(conflict) = self.recall_delegations(&admission).await? {
                return Ok(still_delegated(&conflict));
            }
            if let Err(why) = self.authorizer.reauthorize(identity, need) {
                return Ok(refusal(why));
            }

            tracing::debug!(%request, "invalidating caches for a change");
            let affected = |state: &Metadata| admission.affected_entries(state);
            let trial = || command(admission.mutation().clone());
            let InvalidationProof { term, mark, places } =
                self.master.invalidate_caches(author, affected, trial).await?;

            // The wait for caches and turns can be long, and nothing of a removed client may follow its removal.
            if let Err(why) = self.authorizer.reauthorize(identity, need) {
                return Ok(refusal(why));
            }

            tracing::debug!(%request, term, is_retry = places.is_none(), "proposing a change");
            let has_delegations = self.leader.state().sharing().has_delegations();
            let (mutation, proposed) = admission.propose(has_delegations);
            let reply = self.leader.propose_marked(command(mutation), Some(term), Some(mark)).await?;
            let Reply::Client(reply) = reply else { unreachable!("a mutation has a client's answer") };

            tracing::debug!(%request, refusal = ?refusal_code(&reply), "the entry of a change is applied");
            log_chunks(request, &reply);
            if let Some(cache) = &mut cache {
                cache.read_back(&self.leader, term, places);
            }
            match proposed.on_applied(self.leader.now(), reply) {
                ControlFlow::Continue(again) => admission = again,
                ControlFlow::Break(reply) => return Ok(reply),
            }
        }
    }

    /// Recalls the delegations that a change needs. Returns the one that was not returned in time, if any.
    async fn recall_delegations(
        &self,
        admission: &Admission,
    ) -> Result<Option<DelegationConflict>, NotServing> {
        loop {
            let Some(conflict) = admission.next_recall(&self.leader.state()) else { return Ok(None) };
            // The conflict's debug output would show the holder's complete id, which is secret.
            tracing::debug!(
                request = %admission.request(), holder = %conflict.holder, directory = %conflict.directory,
                "recalling a delegation for a change"
            );
            // Only the leader knows whether the holder is alive.
            self.leader.ensure_linearizable().await?;

            let left = admission.recall_deadline().since(self.leader.now());
            let until = Instant::now() + Duration::from_nanos(left.0);
            if !self.delegations.wait_for_return(conflict, until).await {
                return Ok(Some(conflict));
            }
        }
    }

    /// Refuses to forget a store that is still needed. A retry of an applied request is let through.
    async fn check_forget_store(&self, request: RequestId, mutation: &Mutation) -> RpcResult<()> {
        let Mutation::Forget { store } = mutation else { return Ok(()) };
        let check = |state: &Metadata| {
            require(state.has(Feature::StoreDetails), Code::UnknownVersion, UNSUPPORTED)?;
            if state.journal().is_answered(request) {
                Ok(())
            } else {
                master_core::leader::Outlook::of_leases(state).may_forget(*store)
            }
        };
        self.reader.query(check).await
    }

    /// Refuses changes that grow the state if this disk is full, or too few masters have space. Once only `LOG_RESERVED_BYTES` are left, refuses
    /// all changes, unless the log is about to get space. A retry of an applied change is let through.
    async fn refuse_if_disk_is_full(&self, request: RequestId, grows: bool) -> RpcResult<()> {
        // A follower does not refuse here, but names the leader later.
        let own = self.master.disk_space.low_for().map(|short_for| (self.master.id, short_for));
        let full = own.or_else(|| self.leader.observations.needed_full_master().filter(|_| grows));
        let Some((id, short_for)) = full.filter(|_| self.leader.leading_term().is_some()) else {
            return Ok(());
        };
        if !grows && self.master.disk_space.log_left() >= LOG_RESERVED_BYTES {
            return Ok(());
        }
        let must_wait = !grows && self.master.disk_space.budget().will_free_segment();
        require(!must_wait, Code::Unavailable, "the disk is full until a Raft snapshot is written")?;
        // An earlier attempt may still be applied, so a final refusal must wait until that is impossible.
        let is_settled = short_for.min(self.leader.led_for()) >= PROPOSAL_SETTLED_AFTER;
        require(is_settled, Code::Unavailable, "the disk is full; another master may lead")?;
        self.leader.ensure_linearizable().await?;
        let is_answered = self.leader.state().journal().is_answered(request);
        Ok(require(is_answered, Code::MasterFull, format_args!("master {id}"))?)
    }
}

/// The client that may be returning directory delegations with this mutation.
fn returning_holder(mutation: &Mutation) -> Option<ClientId> {
    match mutation {
        Mutation::Delegation(
            DelegationRequest::Return { holder, .. }
            | DelegationRequest::End { holder }
            | DelegationRequest::Batch { holder, .. },
        ) => Some(*holder),
        _ => None,
    }
}

/// Logs the chunks in the reply to a change. These lines join its request id to the writes that follow, which
/// have ids of their own.
fn log_chunks(request: RequestId, reply: &MasterReply) {
    if !tracing::enabled!(tracing::Level::DEBUG) {
        return;
    }
    for ChunkConfig { handle, epoch, primary, members, .. } in chunk_configs(reply) {
        if *handle != ChunkHandle::HOLE {
            let replicas = members.len();
            tracing::debug!(
                %request, chunk = %handle, %epoch, %primary, replicas, "a change returns a chunk"
            );
        }
    }
}

fn refusal_code(reply: &MasterReply) -> Option<Code> {
    match reply {
        MasterReply::Refused { code, .. } => Some(*code),
        _ => None,
    }
}
