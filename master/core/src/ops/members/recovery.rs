//! Removes members and secrets, for backups and after a recovery.

use super::MemberOps;
use crate::AuthorityKey;
use common::wire::access::AccessList;
use common::{ClientNumber, FileId, Principal};
use std::collections::BTreeSet;

impl MemberOps<'_> {
    /// See `Metadata::replace_authority`.
    pub(crate) fn replace_authority(&mut self, new: AuthorityKey) {
        let servers = self.access.servers().map(|(id, _)| Principal::Server(id));
        let clients = self.access.clients().map(|(id, _)| Principal::Client(id));
        for who in servers.chain(clients).collect::<Vec<_>>() {
            self.remove_member(who);
        }
        self.access.trust_only(new);
    }

    /// Repeats the removals of members that are newer than this state, according to the access list that a
    /// store reports.
    pub(crate) fn repeat_member_removals(&mut self, list: &AccessList) {
        if list.version <= self.access.version() {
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

    /// Removes private keys, tokens and S3 keys.
    pub(crate) fn remove_secrets(&mut self) {
        self.remove_s3_keys();

        self.access.clear_secrets();
    }

    fn remove_s3_keys(&mut self) {
        let keys = self.access.take_s3_keys();
        for key in keys.values().filter(|key| key.rights.root != FileId::ROOT) {
            self.namespace.client_roots_mut().forget_client_root(self.access, key.rights.root);
        }
    }
}
