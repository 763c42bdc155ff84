//! When and from where each member last used this master, and by which certificate. Only the leader's record
//! is of interest, since all members call the leader.

use super::callers::PeerConn;
use common::wire::access::MemberItem;
use common::{PeerIdentity, Principal, PublicKey};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The last connection of each member, which may have ended.
#[derive(Default)]
pub struct LastUses(Mutex<BTreeMap<Principal, Arc<PeerConn>>>);

impl LastUses {
    /// Adds a connection, if the caller is a member.
    pub fn add(&self, connected: &Arc<PeerConn>) {
        if let PeerIdentity::Member { who, .. } = connected.peer.identity {
            self.0.lock().insert(who, connected.clone());
        }
    }

    /// The members whose last connection has shown a certificate of this authority.
    pub fn with_certificate_of(&self, authority: PublicKey) -> Vec<Principal> {
        let last = self.0.lock();
        last.iter().filter(|(_, last)| last.peer.authority == Some(authority)).map(|(who, _)| *who).collect()
    }

    /// Adds the last use to the description of a member. `latest` is the new authority during a rotation.
    pub fn describe(&self, mut item: MemberItem, latest: Option<PublicKey>) -> MemberItem {
        if let Some(last) = self.0.lock().get(&item.who) {
            item.last_use = Some((last.addr(), last.idle_ms()));
            // Another program may still use an earlier copy of the same file. Masters keep the earlier
            // certificate until the rotation ends.
            let shows_earlier = latest.is_some() && last.peer.authority != latest;
            item.is_outdated |= shows_earlier && !matches!(item.who, Principal::Master(_));
        }
        item
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::callers::Callers;
    use common::ServerId;
    use common::wire::Caller;
    use common_net::Peer;

    #[test]
    fn the_last_connection_of_a_member_counts() {
        let uses = LastUses::default();
        let who = Principal::Server(ServerId(1));
        let key = PublicKey([9; 32]);
        let old = PublicKey([1; 32]);
        let new = PublicKey([2; 32]);

        let connect = |authority| {
            let identity = PeerIdentity::Member { who, key };
            let addr = "10.0.0.1:5".parse().ok();
            let peer = Peer { identity, authority: Some(authority), caller: Caller::Server, addr };
            uses.add(&Arc::new(Callers::default()).add(&peer).connected)
        };
        let described = |latest| {
            let rights = None;
            let ms = None;
            let last_use = None;
            let is_outdated = false;
            let item = MemberItem { who, key, name: String::new(), rights, ms, last_use, is_outdated };
            uses.describe(item, latest)
        };

        assert_eq!(described(Some(new)).last_use, None);
        connect(old);
        assert_eq!(described(None).last_use.expect("it has connected").0, "10.0.0.1:5");
        assert!(described(Some(new)).is_outdated && !described(None).is_outdated);
        assert_eq!(uses.with_certificate_of(new), []);

        connect(new);
        assert!(!described(Some(new)).is_outdated);
        assert_eq!(uses.with_certificate_of(new), [who]);
    }
}
