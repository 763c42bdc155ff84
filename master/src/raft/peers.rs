//! Connects to the other masters, and checks that the expected one answers.

use super::RaftNode;
use common::wire::Caller;
use common::wire::client_master::MasterIdentity;
use common::{ClusterId, Code, PeerIdentity, Principal, Refusal};
use common_net::{Conn, Credentials, Distances, Expected, Introduction, NetError, resolver};
use futures::future::{BoxFuture, Either, FutureExt, Shared, select_ok};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The address in the configuration is tried as well when the recorded one has not answered within this time.
const FALLBACK_DIAL_DELAY: Duration = Duration::from_millis(50);
/// The time in which a master's host must accept a connection of Raft. The master itself may be busy.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);
/// The time in which a master must answer a call of Raft, or the connection is given up.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_millis(1500);
const LINK_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// How long to wait for a new connection.
#[derive(Clone, Copy)]
enum DialLimit {
    /// For each of its two steps.
    Fixed(Duration),
    /// A second attempt would only queue behind the first.
    WhileBusy,
}

/// A connection to a master, with the identity that the master reports.
type DialResult = Result<(Conn, MasterIdentity), NetError>;

fn wrong_master(addr: &str, why: String) -> DialResult {
    Err(NetError::Refused { addr: addr.into(), refusal: Refusal::new(Code::WrongMaster, why) })
}

/// Addresses and connection state of the other masters.
pub struct Peers {
    introduction: Introduction,
    /// The peers' addresses in this master's configuration, in case all masters have moved at the same time.
    configured_addrs: BTreeMap<u64, String>,
    recorded_nodes: Mutex<BTreeMap<u64, RaftNode>>,
    /// Peers whose latest connection used TLS. Raft no longer uses older plain connections to them.
    using_tls: Mutex<BTreeSet<u64>>,
    /// The last connection error logged for each peer.
    dial_errors: Mutex<BTreeMap<u64, String>>,
    /// The lasting connection to each peer, for votes and heartbeats.
    links: Mutex<BTreeMap<u64, Link>>,
}

/// A connection that all its users wait for together.
type Link = Shared<BoxFuture<'static, Result<Conn, Arc<NetError>>>>;

impl Peers {
    pub fn new(
        own: u64,
        cluster: ClusterId,
        credentials: Credentials,
        configured: BTreeMap<u64, String>,
    ) -> Peers {
        resolver::prefetch(configured.values());
        let introduction =
            Introduction { caller: Caller::Master(own), cluster, credentials, snapshot: Arc::default() };
        let (recorded, using_tls, problems) = Default::default();
        Peers {
            introduction,
            configured_addrs: configured,
            recorded_nodes: recorded,
            using_tls,
            dial_errors: problems,
            links: Mutex::default(),
        }
    }

    /// Stores a member's address and directory from the Raft membership.
    pub fn record(&self, id: u64, node: &RaftNode) {
        let mut recorded = self.recorded_nodes.lock();
        if recorded.get(&id) != Some(node) {
            resolver::prefetch([&node.addr]);
            recorded.insert(id, node.clone());
            self.links.lock().remove(&id);
        }
    }

    /// Whether Raft may send to member `id` over this connection. Plain connections must be out of use before
    /// the authority's private key enters the log (`certificates/enable.rs`). A connection with this master's
    /// old certificate would be refused after a rotation (`rotation.rs`).
    pub fn may_use(&self, id: u64, conn: &Conn) -> bool {
        let credentials = &self.introduction.credentials;
        match conn.identity() {
            PeerIdentity::Open => credentials.may_call_plain() && !self.using_tls.lock().contains(&id),
            _ => !conn.has_stale_certificate(credentials),
        }
    }

    /// The lasting connection to a member, so that an election needs no handshake. One that has fallen silent is
    /// replaced, since TCP may try again only long after the network is back.
    pub async fn link(self: &Arc<Self>, id: u64) -> Result<Conn, Arc<NetError>> {
        let is_good = |link: &&Link| match link.peek() {
            None => true,
            Some(Ok(conn)) => {
                !conn.is_closed() && conn.silent_for() < ANSWER_TIMEOUT && self.may_use(id, conn)
            }
            Some(Err(_)) => false,
        };
        let known = self.links.lock().get(&id).filter(is_good).cloned();
        let link = known.unwrap_or_else(|| {
            let peers = self.clone();
            let link = async move { peers.dial_for_raft(id).await.map_err(Arc::new) }.boxed().shared();
            self.links.lock().insert(id, link.clone());
            link
        });
        link.await
    }

    /// Closes idle links that lack this master's present certificate, for ever. The other side would count them
    /// as callers that keep the cluster from being closed, or a rotation from ending.
    pub async fn close_outdated_links(self: Arc<Self>) {
        let credentials = &self.introduction.credentials;
        loop {
            tokio::time::sleep(LINK_CHECK_INTERVAL).await;
            self.links.lock().retain(|id, link| match link.peek() {
                Some(Ok(conn)) => self.may_use(*id, conn) && !conn.is_outdated(credentials),
                _ => true,
            });
        }
    }

    /// Like `dial`, but waits for a master that is busy.
    pub async fn dial_for_raft(&self, id: u64) -> Result<Conn, NetError> {
        Ok(self.dial_within(id, DialLimit::WhileBusy).await?.0)
    }

    /// Connects to a member at its recorded address, or else at the one in the configuration, and checks that
    /// it is this member.
    pub async fn dial(&self, id: u64, limit: Duration) -> DialResult {
        self.dial_within(id, DialLimit::Fixed(limit)).await
    }

    async fn dial_within(&self, id: u64, limit: DialLimit) -> DialResult {
        let node = self.recorded_nodes.lock().get(&id).cloned();
        let configured = self.configured_addrs.get(&id).cloned();
        let node = node.unwrap_or_else(|| RaftNode::new(configured.clone().unwrap_or_default()));
        let recorded = self.dial_at(id, &node.addr, node.directory, limit);
        let Some(configured) = configured.filter(|addr| *addr != node.addr) else {
            return self.record_outcome(id, recorded.await);
        };
        let configured = async {
            tokio::time::sleep(FALLBACK_DIAL_DELAY).await;
            self.dial_at(id, &configured, node.directory, limit).await
        };
        let first = select_ok([Either::Left(Box::pin(recorded)), Either::Right(Box::pin(configured))]);
        self.record_outcome(id, first.await.map(|(found, _)| found))
    }

    async fn dial_at(&self, id: u64, addr: &str, directory: Option<u128>, limit: DialLimit) -> DialResult {
        let (conn, identity) = self.identify_within(addr, limit).await?;
        identity_mismatch(id, directory, &identity)
            .map_or(Ok((conn, identity)), |why| wrong_master(addr, why))
    }

    /// Connects to an address, and finds out which master answers there. The first lookup of a name does not
    /// count towards `limit`.
    pub async fn identify(&self, addr: &str, limit: Duration) -> DialResult {
        resolver::wait_for_first_lookup(addr).await;
        self.identify_within(addr, DialLimit::Fixed(limit)).await
    }

    async fn identify_within(&self, addr: &str, limit: DialLimit) -> DialResult {
        let who = &self.introduction;
        let (dial, limit) = match limit {
            DialLimit::Fixed(limit) => (Conn::dial_as(addr, who, Expected::Master, limit), limit),
            DialLimit::WhileBusy => (
                Conn::dial_busy_master(
                    addr.into(),
                    who.clone(),
                    CONNECT_TIMEOUT,
                    Duration::ZERO,
                    Distances::default(),
                ),
                ANSWER_TIMEOUT,
            ),
        };
        let conn = dial.await?;
        let found = conn.identify(limit).await?;
        if is_certified(conn.identity(), found.id) {
            Ok((conn, found))
        } else {
            wrong_master(addr, format!("the server's certificate is not that of master {}", found.id))
        }
    }

    /// The error of the last connection to master `id`, if either side refused it.
    pub fn dial_error_of(&self, id: u64) -> Option<String> {
        self.dial_errors.lock().get(&id).cloned()
    }

    /// Records whether a peer speaks TLS, and logs each new refusal. Silence is not logged: the peer may be
    /// restarting.
    fn record_outcome(&self, id: u64, dialled: DialResult) -> DialResult {
        let mut problems = self.dial_errors.lock();
        match &dialled {
            Ok((conn, _)) => {
                problems.remove(&id);
                let mut using_tls = self.using_tls.lock();
                match conn.identity() {
                    PeerIdentity::Open => using_tls.remove(&id),
                    _ => using_tls.insert(id),
                };
            }
            Err(error @ NetError::Refused { .. }) => {
                let error = error.to_string();
                if problems.get(&id) != Some(&error) {
                    tracing::warn!(master = id, %error, "cannot connect to a master");
                    problems.insert(id, error);
                }
            }
            Err(_) => {}
        }
        dialled
    }
}

/// Whether the server has a certificate, and refuses this process because it has none.
pub fn needs_credential(error: &NetError) -> bool {
    matches!(error, NetError::Refused { refusal, .. } if refusal.code == Code::UnknownVersion)
}

/// Whether a master may use this id: in a closed cluster, its certificate names it.
fn is_certified(identity: PeerIdentity, id: u64) -> bool {
    match identity {
        PeerIdentity::Open => true,
        PeerIdentity::Member { who, .. } => who == Principal::Master(id),
        PeerIdentity::Stranger => false,
    }
}

/// Why the master that answers is not the expected one, if it is not.
pub fn identity_mismatch(id: u64, directory: Option<u128>, found: &MasterIdentity) -> Option<String> {
    if found.id != id {
        return Some(format!("master {} answers at the address of master {id}", found.id));
    }
    match (directory, found.directory) {
        (Some(known), Some(other)) if known != other => Some(format!(
            "master {id} has an empty or foreign data directory: its number is {other:032x}, and the masters know \
             {known:032x}. Mount the right disk; if that is lost, `cairn admin master remove {id}`, and add a master with a new id"
        )),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::{PublicKey, ServerId};

    #[test]
    fn the_certificate_of_a_master_names_its_id() {
        let member = |who| PeerIdentity::Member { who, key: PublicKey::default() };
        assert!(is_certified(member(Principal::Master(2)), 2) && is_certified(PeerIdentity::Open, 2));
        assert!(!is_certified(member(Principal::Master(1)), 2));
        assert!(!is_certified(member(Principal::Server(ServerId(2))), 2));
    }

    #[test]
    fn a_master_is_recognized_by_its_id_and_directory() {
        let found = |id, directory| MasterIdentity {
            id,
            directory,
            listen: "a:1".into(),
            leader: None,
            wall_ns: 0,
            members: vec![],
        };
        assert_eq!(identity_mismatch(2, Some(7), &found(2, Some(7))), None);
        assert_eq!(identity_mismatch(2, None, &found(2, Some(7))), None, "the group has not learned it yet");
        assert_eq!(identity_mismatch(2, Some(7), &found(2, None)), None, "an earlier build has none");
        assert!(
            identity_mismatch(2, Some(7), &found(1, Some(7))).expect("another").contains("master 1 answers")
        );
        assert!(
            identity_mismatch(2, Some(7), &found(2, Some(8))).expect("another").contains("master remove 2")
        );
    }
}
