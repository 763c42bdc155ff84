//! Requests about members and their certificates: admission, removal, and rotation of the authority. A change
//! goes through the log first, and a certificate is then signed for what the state says. `s3_keys` has the
//! requests about S3 keys.

mod s3_keys;

use super::capabilities::prepare_limited_clients;
use super::denied::{RpcResult, deny};
use super::reader::StateReader;
use crate::certificates::rotation::CertificateAcceptance;
use crate::leader::Leader;
use crate::raft::members;
use crate::server::Master;
use common::frozen_text::FrozenText::NeedsCredential;
use common::limits::{LIST_PAGE_MAX, SESSION_MS};
use common::wire::access::{AccessReply, AccessRequest, Applicant, MemberItem, Role};
use common::wire::client_master::MasterReply;
use common::{Code, Feature, FileId, PeerIdentity, Principal, Refusal};
use common_net::Authority;
use master_core::{AccessCommand, AuthorityKey, Command, Reply};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often to check whether all masters have replaced their keys.
const RECHECK_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum number of members named in a refusal.
const NAMED_MEMBERS_MAX: usize = 5;

/// Answers each `AccessRequest` of an authorized caller.
pub(super) struct AccessRequests {
    master: Arc<Master>,
    leader: Arc<Leader>,
    reader: StateReader,
    /// Whether the masters accept new certificates.
    acceptance: CertificateAcceptance,
}

impl AccessRequests {
    pub(super) fn new(master: &Arc<Master>) -> AccessRequests {
        AccessRequests {
            master: master.clone(),
            leader: master.leader.clone(),
            reader: StateReader::new(master),
            acceptance: CertificateAcceptance::default(),
        }
    }

    pub(super) async fn on_access_request(&self, caller: &PeerIdentity, request: AccessRequest) -> RpcResult {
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
                    self.reader.wait_for_feature(feature).await?;
                }
                let is_limited = keeps_history
                    || applicant.role.rights().is_some_and(|rights| rights.root != FileId::ROOT);
                if is_limited {
                    prepare_limited_clients(&self.leader).await?;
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

    async fn change_access(&self, command: AccessCommand) -> RpcResult {
        match self.leader.propose(Command::Access(command), None).await? {
            Reply::Client(reply) => Ok(reply),
            Reply::Store(_) => unreachable!("it has a client's answer"),
        }
    }

    /// Like `change_access`, but also waits until all stores have the new access list.
    async fn change_access_of_stores(&self, command: AccessCommand) -> RpcResult {
        match self.change_access(command).await? {
            MasterReply::Done => self.reader.wait_until_stores_know_access().await,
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

    /// Makes a new authority. All members get certificates of it, before the rotation is finished.
    async fn rotate_authority(&self) -> RpcResult {
        self.reader.wait_for_feature(Feature::LimitedClients).await?;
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
}
