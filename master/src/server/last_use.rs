//! When and from where each member last used this master, and by which certificate. Only the leader's record is of
//! interest, since all others call that one.

use common::wire::access::MemberItem;
use common::{PeerIdentity, Principal, PublicKey};
use common_net::Peer;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

/// A connection of a member.
pub struct LastUse {
    peer: Peer,
    began: Instant,
    /// When the last request was received, in milliseconds after the connection began.
    used_ms: AtomicU64,
}

impl LastUse {
    /// Notes the time of a request.
    pub fn on_request(&self, received: Instant) {
        self.used_ms
            .store(received.saturating_duration_since(self.began).as_millis() as u64, Ordering::Relaxed);
    }

    fn idle_ms(&self) -> u64 {
        (self.began.elapsed().as_millis() as u64).saturating_sub(self.used_ms.load(Ordering::Relaxed))
    }
}

/// The last connection of each member, which may have ended.
#[derive(Default)]
pub struct LastUses(Mutex<BTreeMap<Principal, Arc<LastUse>>>);

impl LastUses {
    /// Adds a connection, if the caller is a member.
    pub fn add(&self, peer: &Peer) -> Option<Arc<LastUse>> {
        let PeerIdentity::Member { who, .. } = peer.identity else { return None };
        let connected =
            Arc::new(LastUse { peer: peer.clone(), began: Instant::now(), used_ms: AtomicU64::new(0) });
        self.0.lock().expect("never poisoned").insert(who, connected.clone());
        Some(connected)
    }

    /// The members whose last connection has shown a certificate of this authority.
    pub fn with_certificate_of(&self, authority: PublicKey) -> Vec<Principal> {
        let last = self.0.lock().expect("never poisoned");
        last.iter().filter(|(_, last)| last.peer.authority == Some(authority)).map(|(who, _)| *who).collect()
    }

    /// Adds the last use to the description of a member. `latest` is the new authority during a rotation.
    pub fn describe(&self, mut item: MemberItem, latest: Option<PublicKey>) -> MemberItem {
        if let Some(last) = self.0.lock().expect("never poisoned").get(&item.who) {
            let addr = last.peer.addr.map_or("this host".into(), |addr| addr.to_string());
            item.last_use = Some((addr, last.idle_ms()));
            // Another program may still use an earlier copy of the same file. Masters keep the earlier certificate
            // until the rotation ends.
            let shows_earlier = latest.is_some() && last.peer.authority != latest;
            item.is_outdated |= shows_earlier && !matches!(item.who, Principal::Master(_));
        }
        item
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::ServerId;
    use common::wire::Caller;

    #[test]
    fn the_last_connection_of_a_member_counts() {
        let (uses, who, key) = (LastUses::default(), Principal::Server(ServerId(1)), PublicKey([9; 32]));
        let (old, new) = (PublicKey([1; 32]), PublicKey([2; 32]));
        let connect = |authority| {
            let (identity, addr) = (PeerIdentity::Member { who, key }, "10.0.0.1:5".parse().ok());
            uses.add(&Peer { identity, authority: Some(authority), caller: Caller::Server, addr })
        };
        let described = |latest| {
            let (rights, ms, last_use, is_outdated) = (None, None, None, false);
            let item = MemberItem { who, key, name: String::new(), rights, ms, last_use, is_outdated };
            uses.describe(item, latest)
        };
        assert_eq!(described(Some(new)).last_use, None);
        connect(old).expect("it is a member").on_request(Instant::now());
        assert_eq!(described(None).last_use.expect("it has connected").0, "10.0.0.1:5");
        assert!(described(Some(new)).is_outdated && !described(None).is_outdated);
        assert_eq!(uses.with_certificate_of(new), []);
        connect(new);
        assert!(!described(Some(new)).is_outdated);
        assert_eq!(uses.with_certificate_of(new), [who]);
    }
}
