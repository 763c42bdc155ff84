//! Answers requests to a master: decodes them, proposes a change or reads the state, and encodes the reply.
//! `Rpc` holds the state that only request handlers need.

mod access;
mod admin;
mod backup;
mod caches;
mod capabilities;
mod chunkserver;
mod client;
mod client_ids;
mod delegations;
mod denied;
mod differences;
mod events;
mod locks;
mod members;
mod s3_keys;
mod slow;
mod stops;

use crate::certificates::enable::TlsRollout;
use crate::certificates::rotation::CertificateAcceptance;
use crate::leader::Leader;
use crate::leader::delegation_waits::DelegationRecaller;
use crate::raft::network::{self, InboundState};
use crate::raft::state_machine::LastEntry;
use crate::server::Master;
use crate::server::callers::ConnectionGuard;
use backup::Backups;
use client_ids::ClientIds;
use common::wire::Caller;
use common::wire::chunk_master::{StoreReply, StoreRequest};
use common::wire::client_master::{MasterReply, MasterRequest};
use common::wire::frame::Kind;
use common::{Code, PeerIdentity};
use common_net::{Frame, Handler, Peer, Reply, ReplyFuture};
use slow::{RequestTimes, SlowRequests};
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Instant;

pub struct Rpc {
    master: Arc<Master>,
    /// Shortcut for `master.leader`, which almost every request needs.
    leader: Arc<Leader>,
    slow: SlowRequests,
    /// Whether the masters accept new certificates.
    acceptance: CertificateAcceptance,
    /// State for enabling certificates in a running cluster.
    rollout: Arc<TlsRollout>,
    /// The ids under which clients change metadata.
    client_ids: ClientIds,
    backups: Backups,
    difference_lists: differences::DifferenceLists,
    last_entry: LastEntry,
    /// Delegations of directories that other clients need.
    delegations: Arc<DelegationRecaller>,
    /// Rate limit for the audit events about refused callers.
    refusals: events::RecentRefusals,
    announcer: stops::StopAnnouncer,
    /// The next number for `Attr::shift_if_overwritten`. Starts at a random value, so that different masters
    /// use different numbers.
    next_time_shift: AtomicU32,
}

impl Rpc {
    pub fn new(
        master: Arc<Master>,
        rollout: Arc<TlsRollout>,
        last_entry: LastEntry,
        delegations: Arc<DelegationRecaller>,
    ) -> Rpc {
        let leader = master.leader.clone();
        let (slow, acceptance, client_ids, backups, refusals, announcer) = Default::default();
        let shifts = AtomicU32::new(rand::random());
        Rpc {
            master,
            leader,
            slow,
            acceptance,
            rollout,
            client_ids,
            backups,
            difference_lists: Default::default(),
            last_entry,
            delegations,
            refusals,
            announcer,
            next_time_shift: shifts,
        }
    }
}

/// Handles the connections of `common_net::serve_as`.
pub struct RequestHandler(pub Arc<Rpc>);

pub struct Connection {
    inbound: InboundState,
    guard: ConnectionGuard,
}

impl Handler for RequestHandler {
    type State = Connection;

    fn connected(&self, identity: &PeerIdentity) -> Connection {
        self.connected_as(&Peer { identity: *identity, authority: None, caller: Caller::Client, addr: None })
    }

    fn connected_as(&self, peer: &Peer) -> Connection {
        let listed = self.0.master.callers.add(peer);
        // A connection with a forged certificate must not overwrite the record of the member's last use.
        if !self.0.leader.state().is_removed(&peer.identity) {
            self.0.master.last_uses.add(&listed.connected);
        }
        Connection { inbound: InboundState::new(self.0.master.images.clone()), guard: listed }
    }

    fn handle(&self, state: &mut Connection, frame: Frame) -> ReplyFuture {
        let rpc = self.0.clone();
        let connected = state.guard.connected.clone();
        let received = Instant::now();
        let caller = connected.peer.identity;
        connected.on_request(received);
        match frame.header.kind {
            Kind::Raft if !rpc.may_replicate(&caller, connected.peer.authority) => refused(Code::NoRight),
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
                    let snapshot = rpc.leader.state().last_snapshot();
                    Reply::new(reply, vec![]).with_snapshot(snapshot)
                }),
                Err(code) => refused(code),
            },
            Kind::StoreRequest => match common::wire::decode::<StoreRequest>(&frame.body) {
                Ok(request) => Box::pin(async move {
                    rpc.master.counters.on_chunkserver(&request);
                    let reply = rpc.on_store_request(caller, request, received).await;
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
