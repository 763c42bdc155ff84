//! Decides whether a caller may send a request. The rights are in the replicated state. This master's
//! credentials say whether callers need a certificate, and `ClientIds` counts the ids of each certificate.

use super::client_ids::ClientIds;
use super::denied::{RpcResult, deny};
use crate::leader::Leader;
use crate::server::Master;
use common::frozen_text::FrozenText::NeedsCredential;
use common::wire::chunk_master::StoreRequest;
use common::wire::client_master::{MasterRequest, Mutation};
use common::{Code, PeerIdentity, Principal, PublicKey, Refusal, ServerId};
use master_core::{ClientScope, Need, require};
use std::sync::Arc;

/// Checks the rights and limits of callers.
pub(super) struct Authorizer {
    master: Arc<Master>,
    leader: Arc<Leader>,
    /// The ids under which clients change metadata.
    client_ids: ClientIds,
}

fn server_of(caller: &PeerIdentity) -> Option<ServerId> {
    match caller {
        PeerIdentity::Member { who: Principal::Server(server), .. } => Some(*server),
        _ => None,
    }
}

impl Authorizer {
    pub(super) fn new(master: &Arc<Master>) -> Authorizer {
        Authorizer { master: master.clone(), leader: master.leader.clone(), client_ids: ClientIds::default() }
    }

    /// Whether a caller may replicate the log to this master. This master's state may be stale, so it accepts
    /// unknown masters; it refuses only one that was removed, or whose `authority` is not trusted any more:
    /// the connection may be from before the end of a rotation.
    pub(super) fn may_replicate(&self, caller: &PeerIdentity, authority: Option<PublicKey>) -> bool {
        match caller {
            PeerIdentity::Open => {
                self.master.credentials.may_call_plain() && !self.leader.state().access().has_authority()
            }
            PeerIdentity::Member { who: Principal::Master(_), .. } => {
                let own = self.master.credentials.get();
                let is_trusted = authority.zip(own).is_some_and(|(authority, own)| own.trusts(&authority));
                is_trusted && !self.leader.state().callers().is_removed(caller)
            }
            PeerIdentity::Member { .. } | PeerIdentity::Stranger => false,
        }
    }

    /// Checks that a caller has the permission `need`. Only the leader can decide that: followers may not
    /// have applied an admission or removal yet. Returns the limits of a client that is limited to a
    /// directory.
    pub(super) async fn authorize(
        &self,
        caller: &PeerIdentity,
        need: Need,
    ) -> RpcResult<Option<ClientScope>> {
        let limits = self.check_permission(caller, need).await?;
        // Each master describes itself at any time, which is how the leader learns the versions.
        if need != Need::Certificate {
            self.require_first_version().await?;
        }
        Ok(limits)
    }

    /// The chunkserver that sends a request, if it may send it; `None` in an open cluster.
    pub(super) async fn authorize_server(&self, caller: &PeerIdentity) -> RpcResult<Option<ServerId>> {
        self.authorize(caller, Need::Server).await?;
        Ok(server_of(caller))
    }

    /// Whether the caller owns the store for which it asks, by this master's state, which may be stale.
    pub(super) fn seems_to_own(&self, caller: &PeerIdentity, request: &StoreRequest) -> bool {
        let state = self.leader.state();
        let owns = |server| state.storage().authorize_store_request(server, request).is_ok();
        state.access().authorize(caller, Need::Server, 0).is_ok() && server_of(caller).is_none_or(owns)
    }

    async fn check_permission(&self, caller: &PeerIdentity, need: Need) -> RpcResult<Option<ClientScope>> {
        match caller {
            // Clients that know no certificates cannot decode `NoRight`.
            PeerIdentity::Open if !self.master.credentials.accept_plain() => {
                return deny(Code::UnknownVersion, format!("this cluster {NeedsCredential}"));
            }
            // The local state suffices: an open cluster has no authority, and any master may report its own
            // identity.
            PeerIdentity::Open if self.master.credentials.get().is_none() || need == Need::Certificate => {
                self.leader.state().access().authorize(caller, need, 0)?;
                return Ok(None);
            }
            PeerIdentity::Stranger if need != Need::Join => {
                let why = format!(
                    "this cluster {NeedsCredential}; an administrator makes one with `cairn admin client add`"
                );
                return deny(Code::NoRight, why);
            }
            PeerIdentity::Member { .. } if need == Need::Certificate => {
                let state = self.leader.state();
                require(!state.callers().is_removed(caller), Code::CredentialRemoved, "")?;
                return Ok(state.access().limits_of(caller));
            }
            PeerIdentity::Open | PeerIdentity::Stranger | PeerIdentity::Member { .. } => {}
        }

        self.leader.ensure_linearizable().await?;
        // `log_time_ns` locks the state, so call it first: a nested read lock could deadlock behind a waiting
        // writer.
        let now = self.leader.log_time_ns();
        let state = self.leader.state();
        // Masters of an open cluster get certificates before the state knows any.
        let is_open = self.master.credentials.accept_plain() && !state.access().has_authority();
        let caller = match caller {
            PeerIdentity::Member { who: Principal::Master(_), .. } if is_open => &PeerIdentity::Open,
            caller => caller,
        };
        state.access().authorize(caller, need, now)?;
        Ok(state.access().limits_of(caller))
    }

    /// Tells the caller to try again while a new cluster chooses its state machine version.
    async fn require_first_version(&self) -> RpcResult<()> {
        let is_pending = || self.master.first_version.is_pending(&self.leader);
        if is_pending() {
            // The state also looks new in a master that has not applied its log yet.
            self.leader.ensure_linearizable().await?;
            require(!is_pending(), Code::Unavailable, "the cluster is being founded")?;
        }
        Ok(())
    }

    /// Authorizes a member again after its request has waited: it may have been removed meanwhile.
    pub(super) fn reauthorize(&self, caller: &PeerIdentity, need: Need) -> Result<(), Refusal> {
        let now = self.leader.log_time_ns();
        let state = self.leader.state();
        match caller {
            PeerIdentity::Member { .. } if state.access().has_authority() => {
                state.access().authorize(caller, need, now)
            }
            _ => Ok(()),
        }
    }

    /// Refuses a mutation if the caller's certificate has used too many client ids, since the masters store
    /// each id.
    pub(super) fn refuse_excess_client_ids(
        &self,
        caller: &PeerIdentity,
        request: &MasterRequest,
    ) -> Result<(), Refusal> {
        let (PeerIdentity::Member { who, .. }, MasterRequest::Mutate { request, mutation, .. }) =
            (caller, request)
        else {
            return Ok(());
        };
        let holder = match mutation {
            Mutation::BeginLocks { holder, .. } => Some(*holder),
            _ => None,
        };
        let may_use = |id| self.client_ids.may_use(*who, id, |id| self.leader.state().remembers_client(id));
        let may = std::iter::once(request.client).chain(holder).all(may_use);
        require(may, Code::Busy, format_args!("{who} has changed files under too many ids within an hour"))
    }

    /// Checks a limited client's request before it has side effects, such as recalling locks or using log
    /// space. Queries and mutations are checked again against the state that they read or change.
    pub(super) fn check_limits(&self, limits: &ClientScope, request: &MasterRequest) -> Result<(), Refusal> {
        let state = self.leader.state();
        // A retry gets its stored reply even if the mutation is no longer allowed. A claim is always checked,
        // since it recalls locks first.
        let is_answered = match request {
            MasterRequest::Mutate { mutation: Mutation::Claim { .. }, .. } => false,
            MasterRequest::Mutate { request, .. } => state.journal().is_answered(*request),
            _ => false,
        };
        if is_answered { Ok(()) } else { state.limits().limit_request(limits, &mut request.clone()) }
    }
}
