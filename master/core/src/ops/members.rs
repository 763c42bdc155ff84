//! Admits and removes members. A new chunkserver gets its number and its stores from `Storage`, and
//! `Namespace` forgets the root of a removed client.

mod recovery;

use crate::state::access::joining::check_role;
use crate::state::access::{check_name, refuse};
use crate::{
    Access, AccessCommand, Answer, AuthorityKey, Callers, ClientRecord, History, InitialMember, MemberRecord,
    Namespace, Step, Storage, require, require_rules,
};
use common::wire::access::{Applicant, Rights, Role};
use common::wire::client_master::MasterReply;
use common::{ClientNumber, Code, Feature, FileId, Principal, PublicKey, ServerId};

/// Admits and removes members.
pub(crate) struct MemberOps<'a> {
    pub(crate) namespace: &'a mut Namespace,
    pub(crate) storage: &'a mut Storage,
    pub(crate) history: &'a History,
    pub(crate) access: &'a mut Access,
    pub(crate) step: Step,
}

impl MemberOps<'_> {
    pub(crate) fn change_access(&mut self, command: &AccessCommand) -> Answer<MasterReply> {
        require_rules(self.step.rules, Feature::Certificates, "certificates")?;
        let before = self.access.member_count();
        let done = match command {
            AccessCommand::Found { authority, members } => return self.create_authority(authority, members),
            AccessCommand::SetPermissive { on } => {
                self.access.set_permissive(*on);
                MasterReply::Done
            }
            AccessCommand::SetCap { of, cap } => return self.access.set_cap(self.step, *of, *cap),
            _ if !self.access.has_authority() => {
                return refuse(Code::Unexpected, "this cluster has no certificates");
            }
            AccessCommand::Admit { applicant, token } => {
                let who = self.admit_member(applicant, token.as_ref())?;
                return Ok(self.access.admission_reply(self.step, who, before));
            }
            AccessCommand::Enroll { server_uuid, key, name } => {
                let server = self.enroll(*server_uuid, *key, name)?;
                return Ok(self.access.admission_reply(self.step, Principal::Server(server), before));
            }
            AccessCommand::AddSecret { secret } => {
                self.access.add_secret(self.step, secret);
                MasterReply::Done
            }
            AccessCommand::Renewed { authority, members } => {
                return self.access.mark_renewed(self.step.rules, authority, members);
            }
            AccessCommand::ReplaceKey { master, key } => {
                return self.access.replace_key(self.step.rules, *master, *key);
            }
            AccessCommand::AddS3Key(key) => return self.access.add_s3_key(self.step, self.namespace, key),
            AccessCommand::MakeToken { hash, masters } => {
                return self.access.make_token(*hash, *masters, self.step.clock_ns);
            }
            AccessCommand::HandOver { store, from, to } => {
                require(self.access.has_server(*to), Code::NoSuchStore, to)?;
                self.storage.stores().may_hand_over(*store, Some(*from), *to)?;
                self.storage.stores_mut().hand_over(*store, *to);
                return Ok(MasterReply::Done);
            }
            AccessCommand::Remove { who } if !self.callers().was_assigned(*who) => {
                return refuse(Code::NotFound, who);
            }
            AccessCommand::Remove { who } if !self.access.has_principal(*who) => {
                return Ok(MasterReply::Done);
            }
            AccessCommand::Remove { who } => {
                self.remove_member(*who);
                if !matches!(who, Principal::Client(_)) {
                    // Revoke all tokens, or a server that joined with a stolen one could join again.
                    self.access.revoke_tokens();
                }
                MasterReply::Done
            }
            // A retry must not start a second rotation.
            AccessCommand::Rotate { .. } if self.access.is_rotating() => return Ok(MasterReply::Done),
            AccessCommand::Rotate { authority } => {
                self.access.begin_rotation(authority);
                MasterReply::Done
            }
            AccessCommand::FinishRotation => {
                self.access.finish_rotation(self.step.rules);
                MasterReply::Done
            }
        };

        self.access.raise_version();
        Ok(done)
    }

    fn remove_member(&mut self, who: Principal) {
        let root = self.access.root_of(who);
        self.access.forget(who);
        if let Some(root) = root {
            self.namespace.client_roots_mut().forget_client_root(self.access, root);
        }
    }

    fn create_authority(
        &mut self,
        authority: &AuthorityKey,
        members: &[InitialMember],
    ) -> Answer<MasterReply> {
        if let Some(known) = self.access.authority() {
            // Each new leader proposes the authority until it finds one in the state.
            require(known.public == authority.public, Code::Exists, "the cluster has an authority")?;
            return Ok(MasterReply::Done);
        }
        self.access.set_first_authority(authority);
        for InitialMember { who, key, name } in members {
            let key = *key;
            let name = name.clone();
            match *who {
                Principal::Master(id) => self.access.put_master(id, MemberRecord { key, name }),
                Principal::Server(id) => self.put_server(id, MemberRecord { key, name }),
                Principal::Client(id) => {
                    let rights = Rights { root: FileId::ROOT, write: true, admin: true };
                    self.access.put_client(id, ClientRecord { key, name, rights, expires_ns: None });
                }
            }
        }
        self.access.raise_version();
        Ok(MasterReply::Done)
    }

    pub(crate) fn put_server(&mut self, id: ServerId, record: MemberRecord) {
        self.storage.stores_mut().reserve_server_id(id);
        self.access.add_server(id, record);
    }

    /// Certifies a chunkserver that runs without a certificate, under its existing id. The first key to
    /// enroll wins.
    fn enroll(&mut self, server_uuid: u128, key: PublicKey, name: &str) -> Answer<ServerId> {
        if !self.access.is_permissive() {
            return refuse(Code::NoRight, "a chunkserver needs a join token; `cairn admin token` makes one");
        }
        let Some(id) = self.storage.stores().tables().servers.get(&server_uuid).copied() else {
            return refuse(Code::NotFound, "a chunkserver with this id");
        };
        require(!self.access.is_removed_server(id), Code::CredentialRemoved, id)?;
        match self.access.member_with_key(&key) {
            Some(known) if known == Principal::Server(id) => return Ok(id),
            Some(known) => return refuse(Code::Exists, format!("{known} has this key")),
            None if self.access.has_server(id) => {
                return refuse(Code::Exists, format!("{id} has a certificate with another key"));
            }
            None => {}
        }
        check_name(name)?;
        self.put_server(id, MemberRecord { key, name: name.to_owned() });
        Ok(id)
    }

    /// Assigns a number to a new member. A known key keeps its number.
    fn admit_member(&mut self, applicant: &Applicant, token: Option<&[u8; 32]>) -> Answer<Principal> {
        let Applicant { key, role, name } = applicant;
        let key = *key;
        let name = name.clone();
        if let Some(known) = self.access.member_with_key(&key) {
            return check_role(known, role).map(|()| known);
        }

        if let Some(token) = token {
            self.access.may_join(token, applicant, self.step.clock_ns)?;
        }
        check_name(&name)?;

        match role {
            Role::Master { id } => self.access.admit_master(*id, key, name),
            Role::Server { stores } => {
                let id = self.storage.stores().next_server();
                for store in stores {
                    self.storage.stores().may_hand_over(*store, None, id)?;
                }
                self.put_server(id, MemberRecord { key, name });
                stores.iter().for_each(|store| self.storage.stores_mut().hand_over(*store, id));
                Ok(Principal::Server(id))
            }
            Role::Client { rights, ms } => self.admit_client(key, name, *rights, *ms).map(Principal::Client),
            Role::Gateway { .. } if !self.step.has(Feature::Objects) => {
                refuse(Code::UnknownVersion, "not all masters know gateways yet")
            }
            Role::Gateway { ms, .. } => {
                let id = self.admit_client(key, name, role.rights().expect("a gateway is a client"), *ms)?;
                self.access.mark_as_gateway(id);
                Ok(Principal::Client(id))
            }
            Role::HistoryKeeper { .. } if !self.step.has(Feature::HistoryKeepers) => {
                refuse(Code::UnknownVersion, "not all masters know clients that keep history yet")
            }
            Role::HistoryKeeper { ms, .. } => {
                let id = self.admit_client(key, name, role.rights().expect("it is a client"), *ms)?;
                self.access.mark_as_history_keeper(id);
                Ok(Principal::Client(id))
            }
        }
    }

    fn admit_client(
        &mut self,

        key: PublicKey,
        name: String,
        rights: Rights,
        ms: Option<u64>,
    ) -> Answer<ClientNumber> {
        self.access.may_name_client(&name)?;
        self.access.check_root_rights(self.namespace, &rights)?;
        if let Some(store) =
            self.access.store_without_certificate(self.storage).filter(|_| self.access.is_permissive())
        {
            // A client with a certificate could not connect to that chunkserver.
            return refuse(Code::Busy, format!("the chunkserver of {store} has no certificate yet"));
        }
        self.access.add_client(self.step, key, name, rights, ms)
    }

    fn callers(&self) -> Callers<'_> {
        let Self { namespace, storage, history, access, step } = self;
        Callers { namespace, storage, history, access, step: *step }
    }
}
