//! Chunkservers and certificates: which chunkserver may register a store, how a store passes to another one,
//! and how a chunkserver that runs without a certificate gets one.

use super::{Access, refuse};
use crate::state::Step;
use crate::{Answer, Storage, require, require_rules};
use common::frozen_text::FrozenText::{NeedsCredential, NeedsIssuedCredential};
use common::wire::chunk_master::Register;
use common::{Code, Feature, ServerId, StoreId};

impl Access {
    /// Whether a store may be registered by this chunkserver; `None` if it has no certificate.
    pub(crate) fn may_register(
        &self,
        step: Step,
        storage: &Storage,
        register: &Register,
        by: Option<ServerId>,
    ) -> Answer<()> {
        match by {
            None if self.is_closed() => refuse(Code::NoRight, format!("a chunkserver {NeedsCredential}")),
            None => self.may_register_without_certificate(storage, register),
            Some(by) => {
                require_rules(step.rules, Feature::Certificates, "it")?;
                require(self.servers.contains_key(&by), Code::CredentialRemoved, by)
            }
        }
    }

    /// In a permissive cluster, a chunkserver with a certificate must use it: nobody else may speak for it.
    fn may_register_without_certificate(&self, storage: &Storage, register: &Register) -> Answer<()> {
        let of_store = storage.stores().by_uuid(register.uuid).map(|(_, store)| store.server);
        let all = [of_store, storage.stores().tables().servers.get(&register.server_uuid).copied()];
        let known = |id: &ServerId| self.servers.contains_key(id) || self.removed_servers.contains_key(id);
        match all.into_iter().flatten().find(known) {
            Some(server) if self.has_authority() => {
                refuse(Code::NoRight, format!("{server} {NeedsIssuedCredential}"))
            }
            _ => Ok(()),
        }
    }

    /// A store in service whose chunkserver has no certificate.
    pub(crate) fn store_without_certificate(&self, storage: &Storage) -> Option<StoreId> {
        let mut in_service = storage.all_stores().filter(|(_, store)| store.session().is_some());
        in_service.find(|(_, store)| !self.servers.contains_key(&store.server)).map(|(id, _)| id)
    }
}
