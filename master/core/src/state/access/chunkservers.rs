//! Chunkservers and certificates: which chunkserver may register a store, how a store passes to another one,
//! and how a chunkserver that runs without a certificate gets one.

use super::{MemberRecord, check_name, refuse};
use crate::{Answer, Metadata, require, require_rules};
use common::frozen_text::FrozenText::{NeedsCredential, NeedsIssuedCredential};
use common::wire::chunk_master::Register;
use common::{Code, Feature, Principal, PublicKey, ServerId, StoreId};

impl Metadata {
    /// Whether a store may be registered by this chunkserver; `None` if it has no certificate.
    pub(crate) fn may_register(&self, register: &Register, by: Option<ServerId>) -> Answer<()> {
        match by {
            None if self.access.is_closed() => {
                refuse(Code::NoRight, format!("a chunkserver {NeedsCredential}"))
            }
            None => self.may_register_without_certificate(register),
            Some(by) => {
                require_rules(self.rules, Feature::Certificates, "it")?;
                require(self.access.servers.contains_key(&by), Code::CredentialRemoved, by)
            }
        }
    }

    /// In a permissive cluster, a chunkserver with a certificate must use it: nobody else may speak for it.
    fn may_register_without_certificate(&self, register: &Register) -> Answer<()> {
        let of_store = self.stores.by_uuid(register.uuid).map(|(_, store)| store.server);
        let all = [of_store, self.stores.tables().servers.get(&register.server_uuid).copied()];
        let known = |id: &ServerId| {
            self.access.servers.contains_key(id) || self.access.removed_servers.contains_key(id)
        };
        match all.into_iter().flatten().find(known) {
            Some(server) if self.access.has_authority() => {
                refuse(Code::NoRight, format!("{server} {NeedsIssuedCredential}"))
            }
            _ => Ok(()),
        }
    }

    /// Certifies a chunkserver that runs without a certificate, under its existing id. The first key to
    /// enroll wins.
    pub(super) fn enroll(&mut self, server_uuid: u128, key: PublicKey, name: &str) -> Answer<ServerId> {
        if !self.access.is_permissive() {
            return refuse(Code::NoRight, "a chunkserver needs a join token; `cairn admin token` makes one");
        }
        let Some(id) = self.stores.tables().servers.get(&server_uuid).copied() else {
            return refuse(Code::NotFound, "a chunkserver with this id");
        };
        require(!self.access.removed_servers.contains_key(&id), Code::CredentialRemoved, id)?;
        match self.access.member_with_key(&key) {
            Some(known) if known == Principal::Server(id) => return Ok(id),
            Some(known) => return refuse(Code::Exists, format!("{known} has this key")),
            None if self.access.servers.contains_key(&id) => {
                return refuse(Code::Exists, format!("{id} has a certificate with another key"));
            }
            None => {}
        }
        check_name(name)?;
        self.put_server(id, MemberRecord { key, name: name.to_owned() });
        Ok(id)
    }

    /// A store in service whose chunkserver has no certificate.
    pub(super) fn store_without_certificate(&self) -> Option<StoreId> {
        let mut in_service = self.all_stores().filter(|(_, store)| store.session().is_some());
        in_service.find(|(_, store)| !self.access.servers.contains_key(&store.server)).map(|(id, _)| id)
    }
}
