//! Certificates in backups and after a recovery.

use super::{Access, MemberRecord};
use crate::small_map::SmallMap;
use crate::{Answer, AuthorityKey, Metadata, require};
use common::wire::access::AccessList;
use common::{ClientNumber, Code, Principal, PublicKey, Secret};
use std::collections::BTreeSet;

/// The master with which a recovered cluster continues.
#[derive(Clone, Copy, Debug)]
pub struct RecoveredMaster {
    pub id: u64,
    pub key: PublicKey,
    /// The lost master whose certificate the new master presents until the rotation ends. The backup lacks
    /// the private key to sign a new certificate.
    pub certified_as: Option<u64>,
}

impl Access {
    /// Refuses new masters while none can get a certificate that all members trust.
    pub fn may_certify_masters(&self) -> Answer<()> {
        let why = "after a restore from a backup, masters can only join when the rotation of certificates has ended: first run \
                   `cairn admin certs rotate --finish`, which names the members that it waits for";
        let lacks_key = self.authorities.last().is_some_and(|earliest| earliest.private.0.is_empty());
        require(!lacks_key, Code::MastersUnchanged, why)
    }
}

impl Metadata {
    /// Installs a new authority, for when no private key is left with which the masters could authenticate to
    /// the members. All members have to join again.
    pub fn replace_authority(&mut self, new: AuthorityKey) {
        let servers = self.access.servers().map(|(id, _)| Principal::Server(id));
        let clients = self.access.clients().map(|(id, _)| Principal::Client(id));
        for who in servers.chain(clients).collect::<Vec<_>>() {
            self.remove_member(who);
        }
        self.access.authorities = vec![new];
        self.access.renewed_members = SmallMap::new();
    }

    /// Trusts these authorities alone. Their private keys are lost, unless the state has them.
    pub fn trust_authorities(&mut self, authorities: &[PublicKey]) {
        let known = std::mem::take(&mut self.access.authorities);
        let key = |public: &PublicKey| known.iter().find(|known| known.public == *public).cloned();
        let lost = |public: &PublicKey| AuthorityKey { public: *public, private: Secret::default() };
        self.access.authorities =
            authorities.iter().map(|public| key(public).unwrap_or_else(|| lost(public))).collect();
    }

    /// Leaves `master` as the only master, and discards all join tokens. `new` begins a rotation, after which
    /// no member trusts a lost master.
    pub fn recover_masters(&mut self, master: RecoveredMaster, new: Option<AuthorityKey>) {
        let RecoveredMaster { id, key, certified_as: shown_as } = master;
        self.access.masters = SmallMap::new();
        self.access.tokens = SmallMap::new();
        self.access.put_master(id, MemberRecord { key, name: String::new() });
        // The lost master's identity stays valid until the end of the rotation, which gives the new master
        // its own key.
        self.access.old_master_keys = shown_as.into_iter().map(|lost| (lost, key)).collect();
        self.access.used_master_ids.extend(shown_as.map(|lost| (lost, ())));
        // Rotate even if a rotation was in progress: the lost masters have the private key of that authority,
        // too.
        if let Some(new) = new {
            self.access.authorities.insert(0, new);
            self.access.renewed_members = SmallMap::new();
        }
        // The lost masters know the capability secrets.
        self.access.secrets.clear();
        // An old state must not open the cluster again.
        self.access.is_permissive = false;
        self.access.version += 1;
    }

    /// Repeats the removals of members that are newer than this state, according to the access list that a
    /// store reports.
    pub(crate) fn repeat_member_removals(&mut self, list: &AccessList) {
        if list.version <= self.access.version {
            return;
        }
        // Stores do not know S3 keys, so any of them may be among the removed ones.
        self.remove_s3_keys();
        let clients: BTreeSet<ClientNumber> = list.clients.iter().map(|(client, _)| *client).collect();
        let is_listed = |who: &Principal| match who {
            Principal::Client(id) => clients.contains(id),
            Principal::Server(id) => !list.removed.contains(id),
            Principal::Master(_) => true,
        };
        let known_servers = self.access.servers().map(|(id, _)| Principal::Server(id));
        let known_clients = self.access.clients().map(|(id, _)| Principal::Client(id));
        for who in known_servers.chain(known_clients).filter(|who| !is_listed(who)).collect::<Vec<_>>() {
            self.remove_member(who);
        }
    }

    /// The state without private keys, tokens and S3 keys, for a copy that leaves the masters.
    pub fn without_secrets(mut self) -> Metadata {
        self.remove_s3_keys();
        // Each field is named here, so that the next secret is not forgotten.
        let Access {
            version: _,
            authorities,
            masters: _,
            used_master_ids: _,
            servers: _,
            clients: _,
            next_client: _,
            tokens,
            is_permissive: _,
            secrets,
            removed_servers: _,
            renewed_members: _,
            old_master_keys: _,
            s3_keys: _,
            gateways: _,
            history_keepers: _,
            client_roots: _,
        } = &mut self.access;
        authorities.iter_mut().for_each(|authority| authority.private = Secret::default());
        *tokens = SmallMap::new();
        secrets.clear();
        self
    }
}
