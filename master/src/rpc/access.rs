//! Authorizes callers, and answers requests about certificates.

use super::Rpc;
use super::caches::{self, CacheContext};
use super::capabilities::with_capabilities;
use super::client::{Caller, Change};
use super::denied::{Denied, RpcResult, deny, refusal};
use crate::certificates::enable;
use crate::raft::members;
use crate::rpc::slow::RequestTimes;
use crate::server::callers::PeerConn;
use common::frozen_text::FrozenText::NeedsCredential;
use common::limits::{LIST_PAGE_MAX, SESSION_MS};
use common::wire::access::{AccessReply, AccessRequest, Applicant, MemberItem, Role};
use common::wire::client_master::{MasterChange, MasterReply, MasterRequest, Mutation};
use common::{Code, Feature, FileId, PeerIdentity, Principal, PublicKey, Refusal, ServerId};
use common_net::Authority;
use master_core::leader::PrimaryFailure;
use master_core::{
    AccessCommand, Answerer, AuthorityKey, ClientScope, Command, Description, Need, Reply, Requester,
    describe, require,
};
use std::time::{Duration, Instant};

/// How often to check whether all stores know of a change.
const RECHECK_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum number of members named in a refusal.
const NAMED_MEMBERS_MAX: usize = 5;

/// Whether the caller is the master `id`.
fn is_master(caller: &PeerIdentity, id: u64) -> bool {
    matches!(caller, PeerIdentity::Member { who: Principal::Master(own), .. } if *own == id)
}

impl Rpc {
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
                is_trusted && !self.leader.state().is_removed(caller)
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
                require(!state.is_removed(caller), Code::CredentialRemoved, "")?;
                return Ok(state.limits_of(caller));
            }
            PeerIdentity::Open | PeerIdentity::Stranger | PeerIdentity::Member { .. } => {}
        }
        self.leader.ensure_linearizable().await?;
        // `stamp_ns` locks the state, so call it first: a nested read lock could deadlock behind a waiting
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
        Ok(state.limits_of(caller))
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
    fn limit_client_ids(&self, caller: &PeerIdentity, request: &MasterRequest) -> Result<(), Refusal> {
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

    /// Authorizes a client's request and dispatches it.
    pub(super) async fn on_client_request(
        &self,
        connected: &PeerConn,
        request: MasterRequest,
        steps: &mut RequestTimes,
    ) -> MasterReply {
        let caller = connected.peer.identity;
        if let Some(reply) = enable::answer(&self.master, &self.rollout, &caller, &request).await {
            return reply;
        }
        let mut cache = None;
        let (asker, request) = match request {
            MasterRequest::Cached(request) => match caches::inner_request(&request) {
                Ok(inner) => {
                    cache = Some(CacheContext::new(&request));
                    (request.holder.map_or(Requester::Other, Requester::Holder), inner)
                }
                Err(code) => return MasterReply::refused(code, "a request within a request"),
            },
            MasterRequest::As { holder, request } => match common::wire::decode::<MasterRequest>(&request) {
                Ok(request) if request.is_about_names() => (Requester::Holder(holder), request),
                Ok(_) => return MasterReply::refused(Code::Unexpected, "a request that is not about names"),
                Err(code) => return MasterReply::refused(code, "a request within a request"),
            },
            request => (Requester::Other, request),
        };
        let Description { needed_right: need, answerer, rules_min: rules, is_event, .. } = describe(&request);
        let authorized = self.authorize(&caller, need).await;
        let judged = authorized.and_then(|limits| {
            limits.iter().try_for_each(|limits| self.check_limits(limits, &request))?;
            Ok(limits)
        });
        let limits = match judged {
            Ok(limits) => limits,
            Err(denied) => {
                if let Denied::Refused(why) = &denied {
                    self.on_refusal(connected, Some(&request), why);
                }
                return denied.into();
            }
        };
        if let Err(refused) = self.limit_client_ids(&caller, &request) {
            return refusal(refused);
        }
        steps.permitted();
        // `mutate` checks the version itself, after validating the mutation.
        if answerer != Answerer::Log
            && let Err(denied) = self.require_version(rules).await
        {
            return denied.into();
        }
        let event =
            if is_event { Box::pin(self.begin_event(connected, &request)).await.map(Box::new) } else { None };
        // Only these replies are authorized against the state that they were read from. A retried mutation
        // gets a stored reply, and `PrimarySilent` may wait for a new primary: by then the chunk may be
        // outside the client's directory.
        let is_authorized_with_reply = matches!(answerer, Answerer::StateAfterRecall | Answerer::State);
        let client = Caller { identity: &caller, limits, asker, cache: cache.as_mut() };
        let reply = match request {
            MasterRequest::Access(request) => self.on_access_request(&caller, request).await,
            MasterRequest::ChangeMasters { change: MasterChange::Add { id, addr }, .. }
                if is_master(&caller, id) =>
            {
                self.add_joined_master(id, addr).await
            }
            MasterRequest::Stop { who, wish } => Box::pin(self.stop(connected, who, wish)).await,
            MasterRequest::Cache(request) => self.on_cache_request(limits.as_ref(), request).await,
            MasterRequest::PrimarySilent { handle, epoch } => {
                Box::pin(self.on_primary_report(connected, handle, epoch, PrimaryFailure::Silent)).await
            }
            MasterRequest::PrimaryUnreachable { handle, epoch, to } => {
                let may_write = self.authorize(&caller, Need::Write).await.is_ok();
                let failure = PrimaryFailure::Unreachable { to, may_write };
                Box::pin(self.on_primary_report(connected, handle, epoch, failure)).await
            }
            MasterRequest::Activity(activity) => {
                // The empty query redirects the client to the leader, which collects the activity reports.
                let done = self.query(|_| Ok(MasterReply::Done)).await;
                done.inspect(|_| connected.on_activity(activity, Instant::now()))
            }
            MasterRequest::Mutate { request, lowest, mutation } => {
                let change = Change { request, lowest, mutation, event: event.as_deref() };
                self.mutate(client, change).await
            }
            request => self.serve_client(client, request, answerer).await,
        };
        let reply = reply.unwrap_or_else(MasterReply::from);
        if let Some(event) = event {
            Box::pin(self.end_event(connected, *event, &reply)).await;
        }
        let reply = match limits {
            Some(limits) => with_capabilities(&self.leader.state(), &limits, is_authorized_with_reply, reply),
            None => reply,
        };
        match cache {
            Some(cache) => cache.wrap(reply),
            None => reply,
        }
    }

    /// Checks a limited client's request before it has side effects, such as recalling locks or using log
    /// space. Queries and mutations are checked again against the state that they read or change.
    fn check_limits(&self, limits: &ClientScope, request: &MasterRequest) -> Result<(), Refusal> {
        let state = self.leader.state();
        // A retry gets its stored reply even if the mutation is no longer allowed. A claim is always checked,
        // since it recalls locks first.
        let is_answered = match request {
            MasterRequest::Mutate { mutation: Mutation::Claim { .. }, .. } => false,
            MasterRequest::Mutate { request, .. } => state.is_answered(*request),
            _ => false,
        };
        if is_answered { Ok(()) } else { state.limit_request(limits, &mut request.clone()) }
    }

    async fn on_access_request(&self, caller: &PeerIdentity, request: AccessRequest) -> RpcResult {
        let PeerIdentity::Member { who, .. } = caller else {
            return match request {
                AccessRequest::Join { secret, applicant } => {
                    let token = common_net::hash_of(&secret);
                    // A wrong secret must not fill the log.
                    let now = self.leader.log_time_ns();
                    let known = self.leader.state().access().may_join(&token, &applicant, now)?;
                    match known {
                        // The applicant is retrying because the reply was lost.
                        Some(who) => self.sign_certificate(who).await,
                        None => self.admit(applicant, Some(token)).await,
                    }
                }
                AccessRequest::Enroll { server_uuid, key, name } => {
                    self.certify(AccessCommand::Enroll { server_uuid, key, name }).await
                }
                _ if self.leader.state().access().has_authority() => {
                    deny(Code::UnknownVersion, format!("this cluster {NeedsCredential}"))
                }
                _ => deny(Code::Unexpected, "this cluster has no certificates"),
            };
        };
        match request {
            // While an open cluster gets certificates, some masters have one already.
            AccessRequest::Join { .. } => deny(Code::Unexpected, format!("{who} has a certificate already")),
            AccessRequest::Admit { applicant } => {
                let (feature, keeps_history) = match applicant.role {
                    Role::Master { .. } | Role::Server { .. } | Role::Client { .. } => (None, false),
                    Role::Gateway { .. } => (Some(Feature::Objects), false),
                    Role::HistoryKeeper { .. } => (Some(Feature::HistoryKeepers), true),
                };
                if let Some(feature) = feature {
                    self.wait_for_feature(feature).await?;
                }
                let is_limited = keeps_history
                    || applicant.role.rights().is_some_and(|rights| rights.root != FileId::ROOT);
                if is_limited {
                    self.prepare_limited_clients().await?;
                }
                self.admit(applicant, None).await
            }
            AccessRequest::Certify => self.sign_certificate(*who).await,
            AccessRequest::MakeToken { hash, masters } => {
                if masters {
                    self.leader.state().access().may_certify_masters()?;
                }
                self.change_access(AccessCommand::MakeToken { hash, masters }).await
            }
            AccessRequest::HandOver { store, to } => match who {
                Principal::Server(from) => {
                    self.change_access(AccessCommand::HandOver { store, from: *from, to }).await
                }
                _ => deny(Code::NoRight, format!("{who} is no chunkserver")),
            },
            AccessRequest::ReplaceKey { key } => match who {
                Principal::Master(master) => {
                    self.change_access(AccessCommand::ReplaceKey { master: *master, key }).await
                }
                _ => deny(Code::NoRight, format!("{who} is no master")),
            },
            AccessRequest::Members { after } => Ok(self.members_after(after)),
            AccessRequest::Remove { who } => self.remove_member(who).await,
            AccessRequest::Rotate => self.rotate_authority().await,
            AccessRequest::FinishRotation => self.finish_rotation(false).await,
            AccessRequest::FinishRotationAnyway => self.finish_rotation(true).await,
            AccessRequest::SetSecurity { required } => {
                self.change_access_of_stores(AccessCommand::SetPermissive { on: !required }).await
            }
            AccessRequest::PlainCallers => {
                Ok(MasterReply::Access(AccessReply::PlainCallers(self.master.callers.plain_callers())))
            }
            AccessRequest::Enroll { .. } => {
                deny(Code::Unexpected, "this chunkserver has a certificate already")
            }
            AccessRequest::AddS3Key(key) => self.add_s3_key(key).await,
            AccessRequest::S3Keys { after } => self.s3_keys(caller, after),
            AccessRequest::S3KeyItems { known_to, after } => Ok(self.s3_key_items(known_to, after)),
            AccessRequest::Gateways => Ok(MasterReply::Access(AccessReply::Gateways(
                self.leader.state().access().gateways().collect(),
            ))),
            AccessRequest::HistoryKeepers => Ok(MasterReply::Access(AccessReply::HistoryKeepers(
                self.leader.state().access().history_keepers().collect(),
            ))),
            AccessRequest::Close { .. } => unreachable!("`certificates/enable.rs` answers it"),
        }
    }

    pub(super) async fn change_access(&self, command: AccessCommand) -> RpcResult {
        match self.leader.propose(Command::Access(command), None).await? {
            Reply::Client(reply) => Ok(reply),
            Reply::Store(_) => unreachable!("it has a client's answer"),
        }
    }

    /// Like `change_access`, but also waits until all stores have the new access list.
    async fn change_access_of_stores(&self, command: AccessCommand) -> RpcResult {
        match self.change_access(command).await? {
            MasterReply::Done => self.wait_until_stores_know_access().await,
            refused => Ok(refused),
        }
    }

    async fn admit(&self, applicant: Applicant, token: Option<[u8; 32]>) -> RpcResult {
        // Check first: an admitted master counts as a member even if no certificate can be signed for it.
        if let Role::Master { .. } = applicant.role {
            self.leader.state().access().may_certify_masters()?;
        }
        self.certify(AccessCommand::Admit { applicant, token }).await
    }

    /// Gives a member its number and signs its certificate.
    async fn certify(&self, command: AccessCommand) -> RpcResult {
        // Wait before the admission, too: a member that then got no certificate would still occupy its name.
        self.acceptance.wait(&self.master).await?;
        match self.change_access(command).await? {
            MasterReply::Access(AccessReply::Certificate { who, .. }) => self.sign_certificate(who).await,
            refused => Ok(refused),
        }
    }

    /// Removes a member, and waits until no store serves it any more.
    async fn remove_member(&self, who: Principal) -> RpcResult {
        if let Principal::Master(id) = who
            && members(&self.leader.raft).contains_key(&id)
        {
            let why = format!("master {id} belongs to the group: use `cairn admin master remove {id}`");
            return deny(Code::MastersUnchanged, why);
        }
        self.change_access_of_stores(AccessCommand::Remove { who }).await
    }

    /// Waits until all stores with a lease enforce the current access list. A store that does not answer
    /// loses its lease, and serves nobody until it has the list.
    pub(super) async fn wait_until_stores_know_access(&self) -> RpcResult {
        let version = self.leader.state().access().version();
        let began = Instant::now();
        loop {
            self.leader.ensure_linearizable().await?;
            let lacking = self
                .leader
                .decide(|leadership, state, _| leadership.leases.stores_lacking_access_list(state, version));
            if lacking.is_empty() {
                return Ok(MasterReply::Done);
            }
            if let Some((store, _)) = lacking.iter().find(|(_, is_earlier_build)| *is_earlier_build) {
                let why = format!(
                    "the masters have done it, but {store} goes on as before until its chunkserver is upgraded"
                );
                return deny(Code::UnknownVersion, why);
            }
            if began.elapsed() > Duration::from_millis(2 * SESSION_MS) {
                // The client repeats the request, and continues to wait.
                return deny(Code::Unavailable, format!("{} does not know it yet", lacking[0].0));
            }
            tokio::time::sleep(RECHECK_INTERVAL).await;
        }
    }

    /// Signs a certificate for the key that the masters know for a member. The latest authority signs, even
    /// for a new master: the rotation may end before that master has the state and can sign for itself.
    async fn sign_certificate(&self, who: Principal) -> RpcResult {
        self.acceptance.wait(&self.master).await?;
        let state = self.leader.state();
        let access = state.access();
        let (Some(authority), Some(key)) = (access.authority(), access.key_of(who)) else {
            return deny(Code::CredentialRemoved, who);
        };
        if let Principal::Master(_) = who {
            access.may_certify_masters()?;
        }
        let unusable = |error| Refusal::new(Code::Unavailable, format!("the authority's key: {error}"));
        let signer = Authority::from_secret(&authority.private).map_err(unusable)?;
        let der = signer.sign(self.master.cluster, who, &key);
        Ok(MasterReply::Access(AccessReply::Certificate { who, der, authorities: access.trusted_keys() }))
    }

    /// Waits until a feature of the state machine is in effect. Upgraded masters agree on the latest one
    /// within a moment.
    pub(super) async fn wait_for_feature(&self, feature: Feature) -> Result<(), Refusal> {
        let began = Instant::now();
        while !self.leader.state().has(feature) {
            if began.elapsed() > Duration::from_millis(2 * SESSION_MS) {
                let why = "not all masters know it yet; `cairn admin status` names those that are waited for";
                return Err(Refusal::new(Code::UnknownVersion, why));
            }
            tokio::time::sleep(RECHECK_INTERVAL).await;
        }
        Ok(())
    }

    /// Makes a new authority. All members get certificates of it, before the rotation is finished.
    async fn rotate_authority(&self) -> RpcResult {
        self.wait_for_feature(Feature::LimitedClients).await?;
        let new = Authority::new();
        let authority = AuthorityKey { public: new.public(), private: new.secret() };
        self.change_access(AccessCommand::Rotate { authority }).await
    }

    /// Ends trust in the earlier authority. Refused unless:
    /// - all masters have the latest authority, without which they could not verify each other;
    /// - all masters have new keys, since a stolen old key would stay valid;
    /// - all other members have new certificates, or `anyway` accepts that they lose access.
    async fn finish_rotation(&self, anyway: bool) -> RpcResult {
        let Some(group) = self.leader.members() else { return deny(Code::NotLeader, "") };
        if let Some((id, _)) = group.all.iter().find(|(_, member)| !member.has_caught_up()) {
            let why = format!("master {id} does not answer: start it first, or remove it from the group");
            return deny(Code::MastersUnchanged, why);
        }
        let began = Instant::now();
        loop {
            let has_no_key = |id: &&u64| self.leader.state().access().needs_renewal(Principal::Master(**id));
            let Some(id) = group.all.keys().find(has_no_key) else { break };
            // Masters replace their keys within a few seconds.
            if began.elapsed() > Duration::from_millis(2 * SESSION_MS) {
                let why = format!("master {id} has not replaced its private key yet; its log says why");
                return deny(Code::MastersUnchanged, why);
            }
            tokio::time::sleep(RECHECK_INTERVAL).await;
        }
        let latest = self.master.rotation_target();
        let text = |item: MemberItem| match item.name.as_str() {
            "" => item.who.to_string(),
            name => format!("{} ({name})", item.who),
        };
        let outdated = self.master.outdated_members(&self.leader.state(), latest);
        let outdated: Vec<String> = outdated.into_iter().map(text).collect();
        if !anyway && !outdated.is_empty() {
            let named = outdated[..outdated.len().min(NAMED_MEMBERS_MAX)].join(", ");
            let others = match outdated.len().saturating_sub(NAMED_MEMBERS_MAX) {
                0 => String::new(),
                others => format!(" and {others} others"),
            };
            let why = format!(
                "{named}{others} would lose access: no new certificate yet. Start them, or remove them (`cairn admin certs`)"
            );
            return deny(Code::NotForProduction, why);
        }
        self.change_access(AccessCommand::FinishRotation).await
    }

    fn members_after(&self, after: Option<Principal>) -> MasterReply {
        let now = self.leader.log_time_ns();
        let latest = self.master.rotation_target();
        let state = self.leader.state();
        let mut rest =
            state.access().members_after(after, now).map(|item| self.master.last_uses.describe(item, latest));
        let items = rest.by_ref().take(LIST_PAGE_MAX as usize).collect();
        MasterReply::Access(AccessReply::Members { items, more: rest.next().is_some() })
    }

    /// The chunkserver that sends a request, if it may send it; `None` in an open cluster.
    pub(super) async fn authorize_server(&self, caller: &PeerIdentity) -> RpcResult<Option<ServerId>> {
        self.authorize(caller, Need::Server).await?;
        Ok(match caller {
            PeerIdentity::Member { who: Principal::Server(server), .. } => Some(*server),
            _ => None,
        })
    }
}
