//! Certificates in backups and after a recovery.

use super::{Access, MemberRecord};
use crate::small_map::SmallMap;
use crate::{Answer, AuthorityKey, require};
use common::{Code, PublicKey, Secret};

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

    /// See `Metadata::trust_authorities`.
    pub(crate) fn trust_authorities(&mut self, authorities: &[PublicKey]) {
        let known = std::mem::take(&mut self.authorities);
        let key = |public: &PublicKey| known.iter().find(|known| known.public == *public).cloned();
        let lost = |public: &PublicKey| AuthorityKey { public: *public, private: Secret::default() };
        self.authorities =
            authorities.iter().map(|public| key(public).unwrap_or_else(|| lost(public))).collect();
    }

    /// See `Metadata::recover_masters`.
    pub(crate) fn recover_masters(&mut self, master: RecoveredMaster, new: Option<AuthorityKey>) {
        let RecoveredMaster { id, key, certified_as: shown_as } = master;
        self.masters = SmallMap::new();
        self.tokens = SmallMap::new();
        self.put_master(id, MemberRecord { key, name: String::new() });
        // The lost master's identity stays valid until the end of the rotation, which gives the new master
        // its own key.
        self.old_master_keys = shown_as.into_iter().map(|lost| (lost, key)).collect();
        self.used_master_ids.extend(shown_as.map(|lost| (lost, ())));
        // Rotate even if a rotation was in progress: the lost masters have the private key of that authority,
        // too.
        if let Some(new) = new {
            self.authorities.insert(0, new);
            self.renewed_members = SmallMap::new();
        }
        // The lost masters know the capability secrets.
        self.secrets.clear();
        // An old state must not open the cluster again.
        self.is_permissive = false;
        self.version += 1;
    }

    pub(crate) fn trust_only(&mut self, new: AuthorityKey) {
        self.authorities = vec![new];
        self.renewed_members = SmallMap::new();
    }

    pub(crate) fn clear_secrets(&mut self) {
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
            caps: _,
            client_roots: _,
        } = self;

        authorities.iter_mut().for_each(|authority| authority.private = Secret::default());
        *tokens = SmallMap::new();
        secrets.clear();
    }

    pub(crate) fn raise_version_to(&mut self, version: u64) {
        self.version = self.version.max(version);
    }

    /// Skips numbers of clients and versions that lost masters may have assigned.
    pub(crate) fn skip_member_ids(&mut self, clients: u32, versions: u64) {
        self.version += versions;
        self.next_client = self.next_client.saturating_add(clients);
    }
}
