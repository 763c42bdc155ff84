//! S3 keys, and the gateways that get their secrets.
//!
//! An S3 key has a number and a name like a client, but is no member: it has no public key. So it cannot
//! connect, stores do not know it, and a rotation of the authority does not wait for it.

use super::{Access, refuse};
use crate::{Answer, Metadata, require_rules};
use bincode::{Decode, Encode};
use common::wire::access::{AccessReply, Rights};
use common::wire::client_master::MasterReply;
use common::wire::objects::S3Key;
use common::wire::s3_keys::{NewS3Key, S3_KEYS_MAX, S3KeyItem};
use common::{ClientNumber, Code, Feature, FileId, PeerIdentity, Principal, Secret};
use std::ops::Bound;

/// A client with a shared secret.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct S3KeyRecord {
    /// Unique among clients and S3 keys.
    pub name: String,
    /// The access key ID, which is unique.
    pub id: String,
    pub secret: Secret,
    /// `admin` is always false.
    pub rights: Rights,
    /// Log time at which the key expires.
    pub expires_ns: Option<u64>,
}

impl S3KeyRecord {
    pub(super) fn is_expired(&self, now_ns: u64) -> bool {
        self.expires_ns.is_some_and(|until| until <= now_ns)
    }
}

impl Access {
    pub fn gateways(&self) -> impl Iterator<Item = ClientNumber> {
        self.gateways.keys().copied()
    }

    fn s3_keys_after(
        &self,
        after: Option<ClientNumber>,
    ) -> impl Iterator<Item = (ClientNumber, &S3KeyRecord)> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.s3_keys.range((from, Bound::Unbounded)).map(|(client, key)| (*client, key))
    }

    fn root_of_gateway(&self, client: ClientNumber) -> Option<FileId> {
        self.gateways.contains_key(&client).then(|| self.clients[&client].rights.root)
    }
}

impl Metadata {
    /// The rights of an S3 key, at the time of the last log entry.
    ///
    /// # Errors
    /// `CredentialRemoved`: the key was removed or has expired, or this number is not that of an S3 key.
    pub fn rights_of_s3_key(&self, key: ClientNumber) -> Answer<Rights> {
        match self.access.s3_keys.get(&key) {
            Some(known) if !known.is_expired(self.clock_ns) => Ok(known.rights),
            _ => refuse(Code::CredentialRemoved, key),
        }
    }

    /// The valid S3 keys after `after` that lie within the caller's directory, with their secrets. `now_ns`
    /// is the log's time.
    ///
    /// # Errors
    /// The caller is no gateway. Any other client, even an administrator, could keep using the secrets after
    /// its removal, unnoticed.
    pub fn s3_keys_for(
        &self,
        caller: &PeerIdentity,
        after: Option<ClientNumber>,
        now_ns: u64,
    ) -> Answer<impl Iterator<Item = S3Key>> {
        self.access.check_member(caller, now_ns)?;
        let root = match caller {
            PeerIdentity::Member { who: Principal::Client(client), .. } => {
                self.access.root_of_gateway(*client)
            }
            _ => None,
        };
        let Some(root) = root else {
            let why = "only a gateway gets S3 keys; use a credential file that \
                       `cairn admin client add NAME --gateway` has made";
            return refuse(Code::NoRight, why);
        };
        let keys = self.access.s3_keys_after(after);
        let keys = keys.filter(move |(_, key)| !key.is_expired(now_ns) && self.is_key_within(root, key));
        Ok(keys.map(|(client, key)| S3Key {
            client,
            name: key.name.clone(),
            id: key.id.clone(),
            secret: key.secret.clone(),
            write: key.rights.write,
        }))
    }

    /// The S3 keys after `after`, without secrets: all, or only those that the gateway `known_to` receives.
    /// `now_ns` is the log's time.
    pub fn s3_key_items(
        &self,
        known_to: Option<ClientNumber>,
        after: Option<ClientNumber>,
        now_ns: u64,
    ) -> impl Iterator<Item = S3KeyItem> {
        let root = known_to.map_or(Some(FileId::ROOT), |gateway| self.access.root_of_gateway(gateway));
        let keys = self.access.s3_keys_after(after);
        let keys = keys.filter(move |(_, key)| root.is_some_and(|root| self.is_key_within(root, key)));
        keys.map(move |(client, key)| S3KeyItem {
            client,
            name: key.name.clone(),
            id: key.id.clone(),
            root: key.rights.root,
            write: key.rights.write,
            ms: key.expires_ns.map(|until| until.saturating_sub(now_ns) / 1_000_000),
        })
    }

    fn is_key_within(&self, root: FileId, key: &S3KeyRecord) -> bool {
        root == FileId::ROOT || self.is_within(root, key.rights.root)
    }

    pub(super) fn add_s3_key(&mut self, new: &NewS3Key) -> Answer<MasterReply> {
        require_rules(self.rules, Feature::Objects, "S3 keys")?;
        new.check()?;
        let added = |client| Ok(MasterReply::Access(AccessReply::S3KeyAdded(client)));
        let rights = Rights { root: new.root, write: new.write, admin: false };
        if let Some((client, known)) = self.access.s3_keys.iter().find(|(_, known)| known.id == new.id) {
            return if (&known.name, &known.secret, known.rights) == (&new.name, &new.secret, rights) {
                added(*client)
            } else {
                refuse(Code::Exists, format!("the S3 key {} has this access key ID", known.name))
            };
        }
        self.access.may_name_client(&new.name)?;
        self.require_live_directory(new.root)?;
        if self.access.s3_keys.len() >= S3_KEYS_MAX {
            return refuse(Code::Busy, "the cluster has its most S3 keys; remove some");
        }
        let NewS3Key { name, id, secret, ms, .. } = new.clone();
        let client = ClientNumber(self.access.next_client);
        self.access.next_client = client.0.saturating_add(1);
        let until_ns = self.log_time_after(ms);
        self.access.s3_keys.insert(client, S3KeyRecord { name, id, secret, rights, expires_ns: until_ns });
        self.access.count_roots();
        added(client)
    }

    pub(super) fn remove_s3_keys(&mut self) {
        let keys = std::mem::take(&mut self.access.s3_keys);
        self.access.count_roots();
        for key in keys.values().filter(|key| key.rights.root != FileId::ROOT) {
            self.forget_client_root(key.rights.root);
        }
    }
}
