//! S3 keys, and the gateways that get their secrets.
//!
//! An S3 key has a number and a name like a client, but is no member: it has no public key. So it cannot
//! connect, stores do not know it, and a rotation of the authority does not wait for it.

use super::{Access, refuse};
use crate::small_map::SmallMap;
use crate::state::Step;
use crate::{Answer, Namespace, require_rules};
use bincode::{Decode, Encode};
use common::wire::access::{AccessReply, Rights};
use common::wire::caps::Capped;
use common::wire::client_master::MasterReply;
use common::wire::s3_keys::{NewS3Key, S3_KEYS_MAX};
use common::{ClientNumber, Code, Feature, FileId, Secret};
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
    pub(crate) fn is_expired(&self, now_ns: u64) -> bool {
        self.expires_ns.is_some_and(|until| until <= now_ns)
    }
}

impl Access {
    pub fn gateways(&self) -> impl Iterator<Item = ClientNumber> {
        self.gateways.keys().copied()
    }

    pub(crate) fn s3_keys_after(
        &self,
        after: Option<ClientNumber>,
    ) -> impl Iterator<Item = (ClientNumber, &S3KeyRecord)> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.s3_keys.range((from, Bound::Unbounded)).map(|(client, key)| (*client, key))
    }

    pub(crate) fn root_of_gateway(&self, client: ClientNumber) -> Option<FileId> {
        self.gateways.contains_key(&client).then(|| self.clients[&client].rights.root)
    }

    pub(crate) fn add_s3_key(
        &mut self,
        step: Step,
        namespace: &Namespace,
        new: &NewS3Key,
    ) -> Answer<MasterReply> {
        require_rules(step.rules, Feature::Objects, "S3 keys")?;
        new.check()?;

        let added = |client| Ok(MasterReply::Access(AccessReply::S3KeyAdded(client)));
        let rights = Rights { root: new.root, write: new.write, admin: false };
        if let Some((client, known)) = self.s3_keys.iter().find(|(_, known)| known.id == new.id) {
            return if (&known.name, &known.secret, known.rights) == (&new.name, &new.secret, rights) {
                added(*client)
            } else {
                refuse(Code::Exists, format!("the S3 key {} has this access key ID", known.name))
            };
        }

        self.may_name_client(&new.name)?;
        namespace.client_roots().require_live_directory(new.root)?;
        if self.s3_keys.len() >= S3_KEYS_MAX {
            return refuse(Code::Busy, "the cluster has its most S3 keys; remove some");
        }

        let NewS3Key { name, id, secret, ms, .. } = new.clone();
        let client = ClientNumber(self.next_client);
        self.next_client = client.0.saturating_add(1);
        let until_ns = step.log_time_after(ms);
        self.s3_keys.insert(client, S3KeyRecord { name, id, secret, rights, expires_ns: until_ns });
        self.count_roots();
        added(client)
    }

    pub(crate) fn s3_key(&self, key: ClientNumber) -> Option<&S3KeyRecord> {
        self.s3_keys.get(&key)
    }

    pub(crate) fn take_s3_keys(&mut self) -> SmallMap<ClientNumber, S3KeyRecord> {
        let keys = std::mem::take(&mut self.s3_keys);
        for key in keys.keys() {
            self.caps.remove(&Capped::Client(*key));
        }
        self.count_roots();
        keys
    }
}
