//! Who is connected to this master without a certificate. Administrators look at it before they demand one from
//! everybody.

use common::PeerIdentity;
use common::limits::LIST_PAGE_MAX;
use common::wire::access::PlainCaller;
use common_net::Peer;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Instant;

/// All connections without a certificate, by the order in which they were made.
#[derive(Default)]
pub struct Callers(Mutex<Known>);

#[derive(Default)]
struct Known {
    next: u64,
    all: BTreeMap<u64, (Peer, Instant)>,
}

/// One connection. It leaves the list when this is dropped.
pub struct Listed {
    callers: Arc<Callers>,
    number: u64,
}

impl Callers {
    /// Adds a connection, unless the caller has a certificate.
    pub fn add(self: &Arc<Callers>, peer: &Peer) -> Option<Listed> {
        if peer.identity != PeerIdentity::Open {
            return None;
        }
        let mut known = self.0.lock().expect("never poisoned");
        let number = known.next;
        known.next += 1;
        known.all.insert(number, (peer.clone(), Instant::now()));
        Some(Listed { callers: self.clone(), number })
    }

    /// The number of connections without a certificate.
    pub fn count(&self) -> usize {
        self.0.lock().expect("never poisoned").all.len()
    }

    /// Those that have been connected for the longest time, as many as fit into an answer.
    pub fn list(&self) -> Vec<PlainCaller> {
        let known = self.0.lock().expect("never poisoned");
        let shown = |(peer, last): &(Peer, Instant)| PlainCaller {
            addr: peer.addr.map_or("this host".into(), |addr| addr.to_string()),
            caller: peer.caller.clone(),
            idle_ms: last.elapsed().as_millis() as u64,
        };
        known.all.values().take(LIST_PAGE_MAX as usize).map(shown).collect()
    }
}

impl Listed {
    /// Notes the time of a request.
    pub fn on_request(&self, received: Instant) {
        if let Some((_, last)) = self.callers.0.lock().expect("never poisoned").all.get_mut(&self.number) {
            *last = received;
        }
    }
}

impl Drop for Listed {
    fn drop(&mut self) {
        self.callers.0.lock().expect("never poisoned").all.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::wire::Caller;

    #[test]
    fn only_connections_without_a_certificate_are_listed_while_they_exist() {
        let callers = Arc::new(Callers::default());
        let peer = |identity| Peer { identity, authority: None, caller: Caller::Client, addr: None };
        assert!(callers.add(&peer(PeerIdentity::Stranger)).is_none(), "it speaks TLS");
        let [first, second] = [(), ()].map(|()| callers.add(&peer(PeerIdentity::Open)));
        assert_eq!(callers.list().len(), 2);
        drop(first);
        second.as_ref().expect("it has none").on_request(Instant::now());
        assert_eq!(callers.list().len(), 1);
        drop(second);
        assert!(callers.list().is_empty());
    }
}
