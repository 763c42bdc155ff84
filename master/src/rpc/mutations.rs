//! The path of a client's mutation. `Mutations` refuses what cannot succeed, lets `NameRequests` propose the
//! entry, and delays the reply until the stores know of a new snapshot or fence. `LockRequests` sees each
//! mutation before and after its entry.

use super::client::Caller;
use super::delegations::{NameRequests, returning_holder};
use super::denied::RpcResult;
use super::events::PendingEvent;
use super::locks::LockRequests;
use super::reader::{StateReader, UNSUPPORTED};
use crate::leader::Leader;
use crate::leader::delegation_waits::DelegationRecaller;
use crate::server::{LOG_RESERVED_BYTES, Master};
use common::wire::client_master::{MasterReply, Mutation};
use common::{Code, Feature, RequestId};
use master_core::{ClientScope, Command, Description, Metadata, Reply, describe_mutation, require};
use std::sync::Arc;
use std::time::Duration;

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
    names: Arc<NameRequests>,
    delegations: Arc<DelegationRecaller>,
}

impl Mutations {
    pub(super) fn new(
        master: &Arc<Master>,
        locks: Arc<LockRequests>,
        names: Arc<NameRequests>,
        delegations: Arc<DelegationRecaller>,
    ) -> Mutations {
        Mutations {
            master: master.clone(),
            leader: master.leader.clone(),
            reader: StateReader::new(master),
            locks,
            names,
            delegations,
        }
    }

    /// Executes a mutation. A limited client's permissions are checked again when the log entry is applied,
    /// because a rename may precede it.
    pub(super) async fn mutate(&self, caller: Caller<'_>, change: Change<'_>) -> RpcResult {
        let Change { request, lowest, mutation, event } = change;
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
        match self.names.propose_without_conflict(caller, request, mutation, command).await? {
            Reply::Client(MasterReply::Snapshots(taken)) => {
                self.reader.wait_until_stores_know(taken.iter().map(|s| s.number).max().unwrap_or(0)).await?;
                Ok(MasterReply::Snapshots(taken))
            }
            Reply::Client(reply) => {
                self.locks.after_lock(lock, &reply).await?;
                holder.into_iter().for_each(|holder| self.delegations.on_returned(holder));
                Ok(reply)
            }
            Reply::Store(_) => unreachable!("a mutation has a client's answer"),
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
                state.storage().may_forget_store(*store)
            }
        };
        self.reader.query(check).await
    }

    /// On a full disk, refuses changes that grow the state. Once only `LOG_RESERVED_BYTES` are left, refuses
    /// all changes, unless the log is about to get space. A retry of an applied change is let through.
    async fn refuse_if_disk_is_full(&self, request: RequestId, grows: bool) -> RpcResult<()> {
        // A follower does not refuse here, but names the leader later.
        let short_for = self.leader.leading_term().and_then(|_| self.master.disk_space.low_for());
        let Some(short_for) = short_for else { return Ok(()) };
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
        Ok(require(is_answered, Code::MasterFull, format_args!("master {}", self.master.id))?)
    }
}
