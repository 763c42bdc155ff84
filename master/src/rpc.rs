//! Answers requests to a master: decodes them, proposes a change or reads the state, and encodes the reply.
//!
//! `RequestHandler` decodes a frame. A chunkserver's request goes to `StoreRequests`. A client's request goes
//! to `Rpc` (`client.rs`), which asks the `Authorizer`, tells the `Auditor`, and calls the handler for its
//! subject, such as `Mutations` or `LockRequests`. Each handler keeps its state private, and can call only
//! the handlers that `Rpc::new` gives it. Their common ways to read the state are in `StateReader`.

mod access;
mod admin;
mod authorizer;
mod backup;
mod caches;
mod capabilities;
mod caps;
mod chunkserver;
mod client;
mod client_ids;
mod delegations;
mod denied;
mod differences;
mod events;
mod locks;
mod members;
mod mutations;
mod reader;
mod request_caps;
mod slow;
mod stops;
mod turns;

use crate::certificates::enable::TlsRollout;
use crate::leader::Leader;
use crate::leader::delegation_waits::DelegationRecaller;
use crate::raft::network::{self, InboundState};
use crate::raft::state_machine::LastEntry;
use crate::server::Master;
use crate::server::callers::ConnectionGuard;
use access::AccessRequests;
use admin::Reports;
use authorizer::Authorizer;
use backup::BackupRequests;
use caches::CacheRequests;
use caps::CapRequests;
use chunkserver::StoreRequests;
use common::wire::Caller;
use common::wire::chunk_master::{StoreReply, StoreRequest};
use common::wire::client_master::{MasterReply, MasterRequest};
use common::wire::frame::Kind;
use common::{Code, PeerIdentity};
use common_net::{Frame, Gate, Handler, Peer, Reply, ReplyFuture, Schedule};
use delegations::NameRequests;
use differences::DifferenceRequests;
use events::Auditor;
use locks::LockRequests;
use members::GroupChanges;
use mutations::Mutations;
use reader::StateReader;
use request_caps::RequestCaps;
use slow::{RequestTimes, SlowRequests};
use std::sync::Arc;
use std::time::Instant;
use stops::PlannedStops;
use turns::Pace;

/// Passes each request to its handler.
pub struct Rpc {
    master: Arc<Master>,
    /// Shortcut for `master.leader`, which almost every request needs.
    leader: Arc<Leader>,
    /// State for enabling certificates in a running cluster.
    rollout: Arc<TlsRollout>,
    slow: Arc<SlowRequests>,
    reader: StateReader,
    authorizer: Arc<Authorizer>,
    auditor: Arc<Auditor>,
    group: Arc<GroupChanges>,
    locks: Arc<LockRequests>,
    names: NameRequests,
    mutations: Mutations,
    access: AccessRequests,
    reports: Reports,
    backups: BackupRequests,
    caches: CacheRequests,
    caps: CapRequests,
    request_caps: Arc<RequestCaps>,
    differences: DifferenceRequests,
    stops: PlannedStops,
    stores: StoreRequests,
}

impl Rpc {
    pub fn new(
        master: Arc<Master>,
        rollout: Arc<TlsRollout>,
        last_entry: LastEntry,
        delegations: Arc<DelegationRecaller>,
    ) -> Rpc {
        let slow = Arc::new(SlowRequests::default());
        let authorizer = Arc::new(Authorizer::new(&master));
        let auditor = Arc::new(Auditor::new(&master, authorizer.clone()));
        let group = Arc::new(GroupChanges::new(&master));
        let locks = Arc::new(LockRequests::new(&master));
        let names = NameRequests::new(&master, authorizer.clone(), delegations.clone());

        Rpc {
            reader: StateReader::new(&master),
            mutations: Mutations::new(&master, locks.clone(), authorizer.clone(), delegations.clone()),
            access: AccessRequests::new(&master),
            reports: Reports::new(&master),
            backups: BackupRequests::new(&master),
            caches: CacheRequests::new(&master),
            caps: CapRequests::new(&master),
            request_caps: Arc::new(RequestCaps::new(master.leader.clone())),
            differences: DifferenceRequests::new(&master, delegations.clone()),
            stops: PlannedStops::new(&master, auditor.clone(), group.clone()),
            stores: StoreRequests::new(&master, authorizer.clone(), slow.clone(), last_entry),
            leader: master.leader.clone(),
            master,
            rollout,
            slow,
            authorizer,
            auditor,
            group,
            locks,
            names,
        }
    }
}

/// Handles the connections of `common_net::serve_as`.
pub struct RequestHandler(pub Arc<Rpc>);

pub struct Connection {
    inbound: InboundState,
    guard: ConnectionGuard,
    pace: Pace,
}

impl Handler for RequestHandler {
    type State = Connection;

    fn connected(&self, identity: &PeerIdentity) -> Connection {
        self.connected_as(&Peer { identity: *identity, authority: None, caller: Caller::Client, addr: None })
    }

    fn connected_as(&self, peer: &Peer) -> Connection {
        let listed = self.0.master.callers.add(peer);
        // A connection with a forged certificate must not overwrite the record of the member's last use.
        if !self.0.leader.state().callers().is_removed(&peer.identity) {
            self.0.master.last_uses.add(&listed.connected);
        }
        Connection {
            inbound: InboundState::new(self.0.master.images.clone()),
            guard: listed,
            pace: Pace::default(),
        }
    }

    fn gate(&self) -> Arc<Gate> {
        self.0.master.gate.clone()
    }

    fn schedule(&self, state: &mut Connection, frame: &Frame) -> Schedule {
        match state.pace.schedule(&self.0.leader, frame) {
            Schedule::InTurn => self.0.request_caps.schedule(&state.guard.connected.peer.identity, frame),
            other => other,
        }
    }

    fn is_listing(&self, frame: &Frame) -> bool {
        turns::is_listing(frame)
    }

    fn is_serving(&self) -> bool {
        self.0.leader.leads_majority()
    }

    fn handle(&self, state: &mut Connection, frame: Frame) -> ReplyFuture {
        let rpc = self.0.clone();
        let connected = state.guard.connected.clone();
        let received = Instant::now();
        let caller = connected.peer.identity;
        connected.on_request(received);

        match frame.header.kind {
            Kind::Raft if !rpc.authorizer.may_replicate(&caller, connected.peer.authority) => {
                refused(Code::NoRight)
            }
            Kind::Raft => {
                rpc.master.contacts.on_call(network::is_append(&frame));
                network::handle(&rpc.leader.raft, rpc.master.contacts.may_vote(), &mut state.inbound, frame)
                    .unwrap_or_else(refused)
            }
            Kind::MasterRequest => match common::wire::decode::<MasterRequest>(&frame.body) {
                Ok(request) => Box::pin(async move {
                    rpc.master.counters.on_client(&request);
                    let mut steps = RequestTimes::new(received);
                    let reply = rpc.on_client_request(&connected, request, &mut steps).await;
                    rpc.slow.on_answered(steps, &frame.body, &rpc.leader.state);
                    if let MasterReply::Refused { code, .. } = &reply {
                        rpc.master.counters.on_refusal(*code);
                    }
                    let snapshot = rpc.leader.state().history().last_snapshot();
                    Reply::new(reply, vec![]).with_snapshot(snapshot)
                }),
                Err(code) => refused(code),
            },
            Kind::StoreRequest => match common::wire::decode::<StoreRequest>(&frame.body) {
                Ok(request) => Box::pin(async move {
                    rpc.master.counters.on_chunkserver(&request);
                    let reply = rpc.stores.on_store_request(caller, request, received).await;
                    if let StoreReply::Refused { refusal, .. } = &reply {
                        rpc.master.counters.on_refusal(refusal.code);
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
