//! Questions about members and S3 keys that `Access` cannot answer alone.

use crate::state::access::refuse;
use crate::state::access::s3_keys::S3KeyRecord;
use crate::{Access, Answer, History, Namespace, Step, Storage, Trees};
use common::wire::caps::{Account, Capped, OwnCaps};
use common::wire::objects::S3Key;
use common::wire::s3_keys::S3KeyItem;
use common::{ClientNumber, Code, FileId, PeerIdentity, Principal};

/// Says who a caller is, and which S3 keys it may see.
#[derive(Clone, Copy)]
pub struct Callers<'s> {
    pub(crate) namespace: &'s Namespace,
    pub(crate) storage: &'s Storage,
    pub(crate) history: &'s History,
    pub(crate) access: &'s Access,
    pub(crate) step: Step,
}

impl<'s> Callers<'s> {
    /// Whether a number was given to a member with a certificate, which may have been removed since.
    pub fn was_assigned(self, who: Principal) -> bool {
        match who {
            Principal::Master(id) => self.access.was_master(id),
            Principal::Server(id) => id < self.storage.stores().next_server(),
            Principal::Client(id) => self.access.was_client(id),
        }
    }

    /// Whether a caller was removed, or presents the wrong key. `true` is reliable even on a stale state, so
    /// the result is `false` for a member that is newer than the state, and for a master with an unknown key,
    /// which it may have replaced.
    pub fn is_removed(self, caller: &PeerIdentity) -> bool {
        let PeerIdentity::Member { who, key } = caller else { return false };
        match self.access.key_of(*who) {
            Some(known) => known != *key && !matches!(who, Principal::Master(_)),
            None => self.was_assigned(*who) && !self.access.has_key(*who, key),
        }
    }

    /// The valid S3 keys after `after` that lie within the caller's directory, with their secrets. `now_ns`
    /// is the log's time.
    ///
    /// # Errors
    /// The caller is no gateway. Any other client, even an administrator, could keep using the secrets after
    /// its removal, unnoticed.
    pub fn s3_keys_for(
        self,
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
        self,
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

    /// The caps that a caller has to obey.
    pub fn caps_for(self, caller: &PeerIdentity) -> OwnCaps {
        let PeerIdentity::Member { who: Principal::Client(client), .. } = *caller else {
            return OwnCaps::default();
        };
        let mut caps = OwnCaps { own: self.access.cap(Capped::Client(client)), ..OwnCaps::default() };
        if self.access.root_of_gateway(client).is_some() {
            caps.s3_keys.extend(self.access.caps().filter_map(|(of, cap)| match of {
                Capped::Client(key) if self.serves_key(client, key) => Some((key, cap)),
                _ => None,
            }));
        }
        caps
    }

    /// Whose cap an account of a caller is, and its rate. `None` if there is no cap on which the caller may draw.
    pub fn rate_of(self, caller: &PeerIdentity, account: Account) -> Option<(ClientNumber, u64)> {
        let PeerIdentity::Member { who: Principal::Client(client), .. } = *caller else { return None };
        let owner = account.s3_key.map_or(Some(client), |key| self.serves_key(client, key).then_some(key))?;
        Some((owner, self.access.cap(Capped::Client(owner)).per_s(account.meter)?))
    }

    fn serves_key(self, gateway: ClientNumber, key: ClientNumber) -> bool {
        let known = self.access.root_of_gateway(gateway).zip(self.access.s3_key(key));
        known.is_some_and(|(root, key)| self.is_key_within(root, key))
    }

    fn is_key_within(self, root: FileId, key: &S3KeyRecord) -> bool {
        root == FileId::ROOT || self.trees().is_within(root, key.rights.root)
    }

    fn trees(self) -> Trees<'s> {
        Trees { namespace: self.namespace, history: self.history, step: self.step }
    }
}
