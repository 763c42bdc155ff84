//! Certificates: the authority that signs them, the members that have one, and join tokens. A cluster without
//! an authority is open to every caller.
//!
//! `Access` owns them. It knows keys only as bytes: the leading master signs. `ops::members` admits and
//! removes members, and `views::limits` confines clients to their directories.

mod caps;
mod chunkservers;
mod history;
pub(crate) mod joining;
pub(crate) mod recovery;
mod restore;
mod roots;
mod rotation;
pub(crate) mod s3_keys;

pub(crate) use s3_keys::S3KeyRecord;

use crate::small_map::SmallMap;
use crate::state::Step;
use crate::{Answer, AuthorityKey, Need, require};
use bincode::{Decode, Encode};
use common::frozen_text::FrozenText;
use common::limits::NAME_BYTES_MAX;
use common::wire::access::{AccessList, AccessReply, MemberItem, Rights, StoreRight};
use common::wire::caps::{Cap, Capped};
use common::wire::client_master::MasterReply;
use common::{ClientNumber, Code, FileId, PeerIdentity, Principal, PublicKey, Refusal, Secret, ServerId};
use history::HistoryKeepers;

/// How many secrets for capabilities are in use: the newest is being distributed, the one before it signs,
/// and capabilities of the oldest are still accepted.
const SECRETS_KEPT: usize = 3;
/// A secret is used for this long, in nanoseconds of the log's time.
const SECRET_LIFETIME_NS: u64 = 600 * 1_000_000_000;
/// Secrets are numbered modulo this value.
const SECRET_NUMBERS: u8 = 128;

/// A master or chunkserver with a certificate.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct MemberRecord {
    pub key: PublicKey,
    /// The host name with which the member joined.
    pub name: String,
}

/// A client with a certificate.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ClientRecord {
    pub key: PublicKey,
    /// Unique among clients and S3 keys.
    pub name: String,
    pub rights: Rights,
    /// Log time at which the client's access expires.
    pub expires_ns: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct JoinToken {
    /// The token admits masters while the cluster has fewer than this many.
    masters_max: u64,
    /// Log time at which the token expires.
    expires_ns: u64,
}

/// The members of a cluster, and the authorities and join tokens that admit new members.
#[derive(Clone, Debug, Default)]
pub struct Access {
    /// Increases with each change that must be distributed to the members.
    version: u64,
    /// The trusted certificate authorities. The first one signs.
    authorities: Vec<AuthorityKey>,
    masters: SmallMap<u64, MemberRecord>,
    /// The numbers of all masters that ever had a certificate.
    used_master_ids: SmallMap<u64, ()>,
    servers: SmallMap<ServerId, MemberRecord>,
    clients: SmallMap<ClientNumber, ClientRecord>,
    next_client: u32,
    tokens: SmallMap<[u8; 32], JoinToken>,
    /// Whether callers without a certificate are served, too.
    is_permissive: bool,
    /// Secrets for capabilities, the newest first: number, log time at which it was added, secret.
    secrets: Vec<(u8, u64, Secret)>,
    /// Chunkservers whose certificate was removed.
    removed_servers: SmallMap<ServerId, ()>,
    /// During a rotation and after it: the chunkservers and clients that have a certificate of the latest
    /// authority, and the masters that have a new key.
    renewed_members: SmallMap<Principal, ()>,
    /// During a rotation: the masters' previous keys, which stay valid until the rotation ends.
    old_master_keys: SmallMap<u64, PublicKey>,
    /// S3 keys draw from the same numbers and names as `clients`, but are not listed there.
    s3_keys: SmallMap<ClientNumber, S3KeyRecord>,
    /// The clients that receive the secrets of S3 keys.
    gateways: SmallMap<ClientNumber, ()>,
    /// The clients that cannot destroy snapshots or the trash.
    history_keepers: HistoryKeepers,
    /// None of these is `Cap::NONE`.
    caps: SmallMap<Capped, Cap>,
    /// For each directory to which clients or S3 keys are limited, their number. Derived from `clients` and
    /// `s3_keys`.
    client_roots: SmallMap<FileId, u32>,
}

/// The text of the refusal for callers without a certificate.
fn needs_credential_text() -> String {
    format!("this cluster {}", FrozenText::NeedsCredential)
}

pub(crate) fn refuse<T>(code: Code, about: impl std::fmt::Display) -> Answer<T> {
    Err(Refusal::new(code, about))
}

pub(crate) fn check_name(name: &str) -> Answer<()> {
    let is_name = name.len() <= NAME_BYTES_MAX && !name.chars().any(char::is_control);
    require(is_name, Code::BadName, format_args!("{name:?}"))
}

impl Access {
    /// Increases with each change that must be distributed to the members.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Whether the cluster has an authority, which gives certificates to its members.
    pub fn has_authority(&self) -> bool {
        !self.authorities.is_empty()
    }

    /// Whether every member needs a certificate, and callers without one are refused.
    pub fn is_closed(&self) -> bool {
        self.has_authority() && !self.is_permissive
    }

    /// Whether the cluster has an authority, but serves callers without a certificate, too.
    pub fn is_permissive(&self) -> bool {
        self.has_authority() && self.is_permissive
    }

    /// Secrets for capabilities, the newest first: number, log time at which it was added, secret. The second
    /// one signs.
    pub fn secrets(&self) -> &[(u8, u64, Secret)] {
        &self.secrets
    }

    /// Whether the leader must add a secret for capabilities at this log time. Only limited clients need
    /// capabilities.
    pub fn needs_secret(&self, now_ns: u64) -> bool {
        let is_old =
            |(_, added_ns, _): &(u8, u64, Secret)| now_ns.saturating_sub(*added_ns) >= SECRET_LIFETIME_NS;
        let is_due = self.secrets.len() < SECRETS_KEPT || self.secrets.first().is_some_and(is_old);
        let is_limited = |client: &ClientRecord| client.rights.root != FileId::ROOT;
        let has_limited = || !self.client_roots.is_empty() && self.clients.values().any(is_limited);
        is_due && (!self.history_keepers.all().is_empty() || has_limited())
    }

    /// Whether the masters check the paths of each request of this client, and stores demand capabilities
    /// from it.
    pub(crate) fn is_limited(&self, client: ClientNumber, rights: &Rights) -> bool {
        rights.root != FileId::ROOT || self.history_keepers.contains(client)
    }

    pub fn removed_servers(&self) -> impl Iterator<Item = ServerId> {
        self.removed_servers.keys().copied()
    }

    fn removed_masters(&self) -> impl Iterator<Item = u64> {
        // After a restore from a backup, the new master shows the certificate of a lost one until the
        // rotation ends.
        let is_known = |id: &u64| self.masters.contains_key(id) || self.old_master_keys.contains_key(id);
        self.used_master_ids.keys().copied().filter(move |id| !is_known(id))
    }

    /// The authority that signs.
    pub fn authority(&self) -> Option<&AuthorityKey> {
        self.authorities.first()
    }

    /// The authority that signs for a member. Masters keep a certificate of the oldest authority until a
    /// rotation ends, because clients that were offline must reach a master to learn of the new authority.
    pub fn authority_for(&self, who: Principal) -> Option<&AuthorityKey> {
        match who {
            Principal::Master(_) => self.authorities.last(),
            Principal::Server(_) | Principal::Client(_) => self.authorities.first(),
        }
    }

    /// The public keys of all trusted authorities, the latest first.
    pub fn trusted_keys(&self) -> Vec<PublicKey> {
        self.authorities.iter().map(|authority| authority.public).collect()
    }

    pub fn masters(&self) -> impl Iterator<Item = (u64, &MemberRecord)> {
        self.masters.iter().map(|(id, record)| (*id, record))
    }

    pub fn servers(&self) -> impl Iterator<Item = (ServerId, &MemberRecord)> {
        self.servers.iter().map(|(id, record)| (*id, record))
    }

    pub fn clients(&self) -> impl Iterator<Item = (ClientNumber, &ClientRecord)> {
        self.clients.iter().map(|(id, record)| (*id, record))
    }

    pub fn key_of(&self, who: Principal) -> Option<PublicKey> {
        match who {
            Principal::Master(id) => self.masters.get(&id).map(|record| record.key),
            Principal::Server(id) => self.servers.get(&id).map(|record| record.key),
            Principal::Client(id) => self.clients.get(&id).map(|record| record.key),
        }
    }

    /// The name of a client or an S3 key, and the number of any other member.
    pub fn name_of(&self, who: Principal) -> String {
        let Principal::Client(id) = who else { return who.to_string() };
        let name =
            self.clients.get(&id).map(|client| &client.name).or(self.s3_keys.get(&id).map(|key| &key.name));
        name.cloned().unwrap_or_else(|| who.to_string())
    }

    pub fn member_with_key(&self, key: &PublicKey) -> Option<Principal> {
        let masters = self.masters().map(|(id, record)| (Principal::Master(id), record.key));
        let servers = self.servers().map(|(id, record)| (Principal::Server(id), record.key));
        let clients = self.clients().map(|(id, record)| (Principal::Client(id), record.key));
        masters.chain(servers).chain(clients).find(|(_, known)| known == key).map(|(who, _)| who)
    }

    /// The members after `after`, in the order masters, chunkservers, clients. `now_ns` is the log's time.
    pub fn members_after(&self, after: Option<Principal>, now_ns: u64) -> impl Iterator<Item = MemberItem> {
        let item = move |who, key: &PublicKey, name: &str| MemberItem {
            who,
            key: *key,
            name: name.into(),
            rights: None,
            ms: None,
            last_use: None,
            is_outdated: self.needs_renewal(who),
        };
        let masters = self.masters().map(move |(id, m)| item(Principal::Master(id), &m.key, &m.name));
        let servers = self.servers().map(move |(id, m)| item(Principal::Server(id), &m.key, &m.name));
        let clients = self.clients().map(move |(id, client)| MemberItem {
            rights: Some(client.rights),
            ms: client.expires_ns.map(|until| until.saturating_sub(now_ns) / 1_000_000),
            ..item(Principal::Client(id), &client.key, &client.name)
        });
        masters.chain(servers).chain(clients).filter(move |member| Some(member.who) > after)
    }

    /// The callers that stores serve.
    pub fn list_for_stores(&self) -> AccessList {
        let right = |id, rights: &Rights| match (self.is_limited(id, rights), rights.write) {
            (false, true) => StoreRight::Write,
            (false, false) => StoreRight::Read,
            (true, _) => StoreRight::Capability,
        };
        AccessList {
            version: self.version,
            is_permissive: self.is_permissive,
            clients: self.clients().map(|(id, client)| (id, right(id, &client.rights))).collect(),
            removed: self.removed_servers().collect(),
            removed_masters: self.removed_masters().collect(),
            keys: vec![],
        }
    }

    /// Up to `limit` clients and S3 keys that have expired at this log time.
    pub fn expired_clients(&self, now_ns: u64, limit: usize) -> Vec<ClientNumber> {
        let is_expired = |client: &ClientRecord| client.expires_ns.is_some_and(|until| until <= now_ns);
        let clients = self.clients().filter(|(_, client)| is_expired(client)).map(|(id, _)| id);
        let keys = self.s3_keys.iter().filter(|(_, key)| key.is_expired(now_ns)).map(|(id, _)| *id);
        clients.chain(keys).take(limit).collect()
    }

    /// Whether `who` is a member or an S3 key.
    pub(crate) fn has_principal(&self, who: Principal) -> bool {
        self.key_of(who).is_some() || matches!(who, Principal::Client(id) if self.s3_keys.contains_key(&id))
    }

    pub(crate) fn member_count(&self) -> usize {
        self.masters.len() + self.servers.len() + self.clients.len()
    }

    pub(crate) fn forget(&mut self, who: Principal) {
        self.renewed_members.remove(&who);
        match who {
            Principal::Master(id) => {
                self.masters.remove(&id);
                self.old_master_keys.remove(&id);
            }
            Principal::Server(id) => {
                self.servers.remove(&id);
                self.removed_servers.insert(id, ());
            }
            Principal::Client(id) => {
                self.clients.remove(&id);
                self.gateways.remove(&id);
                self.history_keepers.remove(id);
                self.s3_keys.remove(&id);
                self.caps.remove(&Capped::Client(id));
                self.count_roots();
            }
        }
    }

    /// Rebuilds `client_roots` from the clients and S3 keys.
    pub(crate) fn count_roots(&mut self) {
        self.client_roots = SmallMap::new();
        let of_clients = self.clients.values().map(|client| client.rights.root);
        let of_keys = self.s3_keys.values().map(|key| key.rights.root);
        for root in of_clients.chain(of_keys).filter(|root| *root != FileId::ROOT) {
            *self.client_roots.get_or_insert(root, 0) += 1;
        }
    }

    /// The root of a client or an S3 key that is limited to a directory.
    pub(crate) fn root_of(&self, who: Principal) -> Option<FileId> {
        let Principal::Client(id) = who else { return None };
        let of_key = self.s3_keys.get(&id).map(|key| key.rights.root);
        self.clients.get(&id).map(|client| client.rights.root).or(of_key).filter(|root| *root != FileId::ROOT)
    }

    /// Checks that a caller is a current member. Only the leader's state is recent enough for that. `now_ns`
    /// is the log's time.
    ///
    /// # Errors
    /// The caller is not a member, or the cluster has no certificates yet although this master has one.
    pub fn check_member(&self, caller: &PeerIdentity, now_ns: u64) -> Answer<()> {
        let (who, key) = match caller {
            PeerIdentity::Open if !self.is_closed() => return Ok(()),
            // Clients that know no certificates cannot decode `NoRight`.
            PeerIdentity::Open => return refuse(Code::UnknownVersion, needs_credential_text()),
            PeerIdentity::Stranger => return refuse(Code::NoRight, needs_credential_text()),
            // The first leader is about to log the authority.
            PeerIdentity::Member { .. } if !self.has_authority() => {
                return refuse(Code::Unavailable, "the cluster is being founded");
            }
            PeerIdentity::Member { who, key } => (*who, key),
        };
        require(self.has_key(who, key), Code::CredentialRemoved, who)?;
        if let Principal::Client(id) = who
            && self.clients[&id].expires_ns.is_some_and(|until| until <= now_ns)
        {
            return refuse(Code::CredentialRemoved, format!("{who}: its time is over"));
        }
        Ok(())
    }

    /// Checks that a caller has the right that its request needs. Only the leader's state is recent enough
    /// for that.
    pub fn authorize(&self, caller: &PeerIdentity, need: Need, now_ns: u64) -> Answer<()> {
        if (need, caller) == (Need::Join, &PeerIdentity::Stranger) {
            return require(self.has_authority(), Code::Unavailable, "the cluster is being founded");
        }

        self.check_member(caller, now_ns)?;
        let PeerIdentity::Member { who, .. } = caller else {
            // Otherwise a caller without a certificate could grant itself permanent access while the cluster
            // is permissive.
            return require(
                need != Need::ChangeMembers || !self.has_authority(),
                Code::UnknownVersion,
                needs_credential_text(),
            );
        };

        let may = match (need, who) {
            (Need::Certificate | Need::Member, _) => true,
            (Need::Read | Need::Write | Need::Admin | Need::ChangeMembers, Principal::Master(_)) => true,
            (_, Principal::Client(id)) => need.is_covered_by(&self.clients[id].rights),
            (Need::Server, Principal::Server(_)) => true,
            (Need::Read | Need::Write | Need::Admin | Need::ChangeMembers, Principal::Server(_))
            | (Need::Server, Principal::Master(_))
            | (Need::Join, _) => false,
        };
        require(may, Code::NoRight, format_args!("{who} {}", need.refusal_text()))
    }

    pub(crate) fn put_master(&mut self, id: u64, record: MemberRecord) {
        self.used_master_ids.insert(id, ());
        self.masters.insert(id, record);
    }

    pub(crate) fn put_client(&mut self, id: ClientNumber, record: ClientRecord) {
        self.next_client = self.next_client.max(id.0.saturating_add(1));
        self.clients.insert(id, record);
        self.count_roots();
    }

    /// Builds the reply to an admitted member. `before` is the earlier number of members; if it is unchanged,
    /// the request was a retry and changes nothing.
    pub(crate) fn admission_reply(&mut self, step: Step, who: Principal, before: usize) -> MasterReply {
        if self.member_count() != before {
            self.version += 1;
            self.mark_admitted_as_renewed(step.rules, who);
        }
        let authorities = self.trusted_keys();
        MasterReply::Access(AccessReply::Certificate { who, der: vec![], authorities })
    }

    pub(crate) fn set_permissive(&mut self, on: bool) {
        self.is_permissive = on;
    }

    /// Adds a secret for capabilities, and drops the oldest one if there are too many.
    pub(crate) fn add_secret(&mut self, step: Step, secret: &Secret) {
        let secrets = &mut self.secrets;
        let number = secrets.first().map_or(0, |(number, ..)| (number + 1) % SECRET_NUMBERS);
        secrets.insert(0, (number, step.clock_ns, secret.clone()));
        secrets.truncate(SECRETS_KEPT);
    }

    pub(crate) fn revoke_tokens(&mut self) {
        self.tokens = SmallMap::new();
    }

    pub(crate) fn begin_rotation(&mut self, authority: &AuthorityKey) {
        self.authorities.insert(0, authority.clone());
        // An attacker who has read the old authority's key has read the capability secrets, too.
        self.secrets.clear();
        self.renewed_members = Default::default();
        self.old_master_keys = Default::default();
    }

    pub(crate) fn set_first_authority(&mut self, authority: &AuthorityKey) {
        self.authorities = vec![authority.clone()];
        self.next_client = self.next_client.max(1);
    }

    pub(crate) fn add_server(&mut self, id: ServerId, record: MemberRecord) {
        self.servers.insert(id, record);
    }

    /// Marks a change that must be distributed to the members.
    pub(crate) fn raise_version(&mut self) {
        self.version += 1;
    }

    /// Whether a master has or had this number.
    pub(crate) fn was_master(&self, id: u64) -> bool {
        self.used_master_ids.contains_key(&id)
    }

    /// Whether this number is no longer available for a client or an S3 key.
    pub(crate) fn was_client(&self, id: ClientNumber) -> bool {
        id.0 < self.next_client
    }

    pub(crate) fn has_server(&self, id: ServerId) -> bool {
        self.servers.contains_key(&id)
    }

    pub(crate) fn is_removed_server(&self, id: ServerId) -> bool {
        self.removed_servers.contains_key(&id)
    }

    pub(crate) fn client(&self, id: ClientNumber) -> Option<&ClientRecord> {
        self.clients.get(&id)
    }
}
