//! Answers requests to a master: decodes them, proposes a change or reads the state, and encodes the reply.

mod access;
mod admin;
mod audit;
mod backup;
mod caches;
mod capabilities;
mod chunkserver;
mod client;
mod client_ids;
mod delegations;
mod health;
mod locks;
mod members;
mod s3_keys;
pub(crate) mod slow;

use crate::certificates::enable::Closing;
use crate::certificates::rotation::Acceptance;
use crate::directory::DirectoryNumber;
use crate::leader::Leader;
use crate::raft::disk_space::DiskSpace;
use crate::raft::image::Images;
use crate::raft::log::LogStore;
use crate::raft::network::{self, Inbound};
use crate::raft::peers::Peers;
use crate::raft::state_machine::LastEntry;
use crate::server::callers::{Callers, Listed};
use crate::server::last_use::{LastUse, LastUses};
use crate::server::load_history::Histories;
use crate::server::metrics::Counters;
use common::limits::ELECTION_MS_MAX;
use common::wire::chunk_master::{StoreReply, StoreRequest};
use common::wire::client_master::{MasterReply, MasterRequest};
use common::wire::frame::Kind;
use common::wire::health::HealthReport;
use common::{ClusterId, Code, PeerIdentity, PublicKey};
use common_net::{Credentials, Frame, Handler, Peer, Reply, ReplyFuture};
use slow::{SlowRequests, Steps};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Is added to the longest election timeout before a restarted master votes.
const VOTE_MARGIN_MS: u64 = 100;

/// Answers all requests to a master.
pub struct Rpc {
    /// What this master does as leader.
    pub leader: Arc<Leader>,
    /// The id of this master.
    pub id: u64,
    /// The random number of its data directory.
    pub directory: Arc<DirectoryNumber>,
    /// The address in its configuration.
    pub listen: String,
    /// The other masters.
    pub peers: Arc<Peers>,
    /// Held while the group of masters is changed.
    pub changes: tokio::sync::Mutex<()>,
    /// Requests of clients that took long.
    pub slow: SlowRequests,
    /// When the process started.
    pub started: Instant,
    /// When another master last called, in milliseconds after that.
    pub called_ms: AtomicU64,
    /// The same for the last call of a leader.
    pub led_ms: AtomicU64,
    /// Whether it has never voted, and so cannot have granted a lease.
    pub is_new: bool,
    /// The space on its disk.
    pub disk_space: Arc<DiskSpace>,
    /// Its Raft snapshots.
    pub images: Arc<Images>,
    /// The latest state machine version that this master may use.
    pub rules: u16,
    /// Multiplies the election timeout.
    pub time_scale: u64,
    /// Disk usage of stores that is not in the log yet.
    pub usage: chunkserver::StoreUsage,
    /// The cluster.
    pub cluster: ClusterId,
    /// The certificate of this master. Without one, the cluster is open.
    pub credentials: Credentials,
    /// Whether the masters accept new certificates.
    pub acceptance: Acceptance,
    /// How this master gets its certificate if the cluster was open.
    pub closing: Closing,
    /// Who is connected without a certificate.
    pub callers: Arc<Callers>,
    /// The last connection of each member.
    pub last_uses: LastUses,
    /// The ids under which clients change metadata.
    pub client_ids: ClientIds,
    /// Backups that are being sent to clients.
    pub backups: Backups,
    /// The Raft log.
    pub log: LogStore,
    /// The last command that was applied.
    pub last_entry: LastEntry,
    /// The load of the stores within the last hour.
    pub histories: Histories,
    /// Delegations of directories that other clients need.
    pub delegations: DelegationRecaller,
    /// Requests and refusals since the start.
    pub counters: Counters,
    /// The last report on the cluster's health, if this master leads.
    pub last_health: Mutex<Option<HealthReport>>,
}

pub use backup::Backups;
pub use chunkserver::StoreUsage;
pub use client_ids::ClientIds;
pub use delegations::{DelegationRecaller, end_idle_delegations};

impl Rpc {
    /// A restarted master does not vote within the longest election timeout, because the leader that it
    /// followed may still rely on it.
    fn votes(&self) -> bool {
        let quiet = Duration::from_millis((ELECTION_MS_MAX + VOTE_MARGIN_MS) * self.time_scale);
        self.is_new || self.started.elapsed() >= quiet
    }

    /// How long no other master has called.
    pub fn silence(&self) -> Duration {
        self.since(&self.called_ms)
    }

    /// How long no leader has called.
    pub fn leader_silence(&self) -> Duration {
        self.since(&self.led_ms)
    }

    fn since(&self, ms: &AtomicU64) -> Duration {
        self.started.elapsed().saturating_sub(Duration::from_millis(ms.load(Ordering::Relaxed)))
    }
}

/// Handles the connections of `common_net::serve_as`.
pub struct RequestHandler(pub Arc<Rpc>);

/// What is stored for each connection.
pub struct Connection {
    caller: PeerIdentity,
    /// The authority that has signed the caller's certificate.
    authority: Option<PublicKey>,
    inbound: Inbound,
    listed: Option<Listed>,
    last_use: Option<Arc<LastUse>>,
}

impl Handler for RequestHandler {
    type State = Connection;

    fn connected(&self, identity: &PeerIdentity) -> Connection {
        Connection {
            caller: *identity,
            authority: None,
            inbound: Inbound::new(self.0.images.clone()),
            listed: None,
            last_use: None,
        }
    }

    fn connected_as(&self, peer: &Peer) -> Connection {
        let is_removed = self.0.leader.state.read().expect("never poisoned").is_removed(&peer.identity);
        // A forged certificate must not hide the member's own.
        let last_use = if is_removed { None } else { self.0.last_uses.add(peer) };
        let (listed, authority) = (self.0.callers.add(peer), peer.authority);
        Connection { listed, authority, last_use, ..self.connected(&peer.identity) }
    }

    fn handle(&self, state: &mut Connection, frame: Frame) -> ReplyFuture {
        let rpc = self.0.clone();
        let (received, caller) = (Instant::now(), state.caller);
        if let Some(listed) = &state.listed {
            listed.on_request();
        }
        if let Some(last_use) = &state.last_use {
            last_use.on_request();
        }
        match frame.header.kind {
            Kind::Raft if !rpc.may_replicate(&caller, state.authority) => refused(Code::NoRight),
            Kind::Raft => {
                let now_ms = rpc.started.elapsed().as_millis() as u64;
                rpc.called_ms.store(now_ms, Ordering::Relaxed);
                if network::is_append(&frame) {
                    rpc.led_ms.store(now_ms, Ordering::Relaxed);
                }
                network::handle(&rpc.leader.raft, rpc.votes(), &mut state.inbound, frame)
            }
            Kind::MasterRequest => match common::wire::decode::<MasterRequest>(&frame.body) {
                Ok(request) => Box::pin(async move {
                    rpc.counters.on_client(&request);
                    let mut steps = Steps::new(received);
                    let reply = rpc.client_of(caller, request, &mut steps).await;
                    rpc.slow.answered(steps, &frame.body, &rpc.leader.state);
                    if let MasterReply::Refused { code, .. } = &reply {
                        rpc.counters.on_refusal(*code);
                    }
                    let snapshot = rpc.leader.state.read().expect("never poisoned").last_snapshot();
                    Reply::new(reply, vec![]).after(snapshot)
                }),
                Err(code) => refused(code),
            },
            Kind::StoreRequest => match common::wire::decode::<StoreRequest>(&frame.body) {
                Ok(request) => Box::pin(async move {
                    rpc.counters.on_chunkserver(&request);
                    let reply = rpc.store_of(caller, request, received).await;
                    if let StoreReply::Refused { refusal, .. } = &reply {
                        rpc.counters.on_refusal(refusal.code);
                    }
                    Reply::new(reply, vec![])
                }),
                Err(code) => refused(code),
            },
            _ => refused(Code::Unexpected),
        }
    }
}

fn refused(code: Code) -> ReplyFuture {
    Box::pin(std::future::ready(code.into()))
}
