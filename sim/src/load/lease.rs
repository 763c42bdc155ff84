//! What `chunkserver/src/control` does for a store: heartbeats, reports of a late disk, and queries. All of them
//! cross the store's link beside its data.

use super::World;
use super::network::FlowId;
use super::stream::{Stream, frame_bytes};
use chunkserver_core::io::{Input, MasterQuery, QueryKind};
use chunkserver_core::renewal::HeartbeatAnswer;
use common::limits::HEARTBEAT_MS;
use common::wire::chunk_master::{StoreHeartbeat, StoreReply};
use common::{SessionId, Span, StoreId, Time};
use master_core::Command;
use master_core::leader::{Heartbeat, RenewedLease};
use std::rc::Rc;

/// About the size of a heartbeat, and of its answer.
const MESSAGE_BYTES: u64 = 150;
const STALL_POLL_MS: u64 = 50;

pub struct Lease {
    world: Rc<World>,
    store: StoreId,
    session: SessionId,
    to_masters: FlowId,
    from_masters: FlowId,
}

impl Lease {
    pub fn new(world: &Rc<World>, store: StoreId, session: SessionId) -> Lease {
        let host = world.store(store).host;
        let to_masters = world.network.add_flow(host, world.masters_host);
        let from_masters = world.network.add_flow(world.masters_host, host);
        Lease { world: world.clone(), store, session, to_masters, from_masters }
    }

    async fn ask<T>(&self, decide: impl FnOnce(&mut super::Masters) -> T) -> T {
        self.world.network.transfer(self.to_masters, MESSAGE_BYTES).await;
        let answer = decide(&mut self.world.masters.borrow_mut());
        self.world.network.transfer(self.from_masters, MESSAGE_BYTES).await;
        answer
    }

    /// Sends heartbeats until the lease ends.
    pub async fn renew(self) {
        let world = &self.world;
        let store = world.store(self.store);
        let mut heartbeat = self.first_heartbeat();
        while !self.self_fence_if_late().await {
            let sent = world.now();
            let health = store.health(sent);
            let pause_ms = if health.stalled_ms >= STALL_POLL_MS { STALL_POLL_MS } else { HEARTBEAT_MS };
            let mut next = sent + Span::from_ms(pause_ms);

            if health.may_renew().is_ok() {
                // Simulated stores need no addresses, so they claim to have the latest table.
                heartbeat.beat.table = world.masters.borrow().table_version();
                let Some(lease) = self.ask(|masters| masters.on_heartbeat(&heartbeat)).await else { return };
                world.feed(self.store, Input::HeartbeatAnswered(self.answer(sent, lease)));
                let renewed = loop {
                    match store.take_renewal() {
                        Some(renewed) => break renewed,
                        None if self.self_fence_if_late().await => return,
                        None => world.scheduler.sleep_ms(STALL_POLL_MS).await,
                    }
                };
                heartbeat.beat.confirmed = renewed.removals;
                heartbeat.truncation_cursor = renewed.truncation_cursor;
                heartbeat.fences = Some(renewed.fences);
                next = renewed.next_heartbeat.map_or(next, |pause| world.now() + pause);
            }
            world.scheduler.sleep(next.since(world.now())).await;
        }
    }

    fn first_heartbeat(&self) -> Heartbeat {
        let Lease { store, session, .. } = *self;
        Heartbeat {
            beat: StoreHeartbeat {
                store,
                session,
                capacity: 0,
                used: 0,
                confirmed: vec![],
                table: 0,
                snapshot: 0,
            },
            truncation_cursor: Default::default(),
            access: None,
            supports_strips: true,
            fences: Some(Default::default()),
            table: None,
        }
    }

    fn answer(&self, sent: Time, lease: RenewedLease) -> HeartbeatAnswer {
        let RenewedLease { renewal, truncation_cursor, truncated, jobs, fences, .. } = lease;
        HeartbeatAnswer { session: self.session, sent, renewal, truncated, truncation_cursor, jobs, fences }
    }

    /// Reports a late disk. Returns whether the store has taken itself out of service.
    async fn self_fence_if_late(&self) -> bool {
        let Lease { ref world, store, session, .. } = *self;
        let health = world.store(store).health(world.now());
        let late = Span::from_ms(health.stalled_ms);
        if !health.is_disk_late() || !self.ask(|masters| masters.on_late_disk(store, session, late)).await {
            return false;
        }
        world.note(format!("{store} takes itself out of service, since its disk is {late} late"));
        world.feed(store, Input::EndSession);
        self.ask(|masters| masters.apply(Command::StoreDown { store, session })).await;
        world.feed(store, Input::SelfFenced);
        true
    }
}

/// A store's connection for its queries about chunks.
pub struct Queries {
    store: StoreId,
    session: SessionId,
    /// Each query has the time at which it was sent.
    requests: Rc<Stream<(MasterQuery, Time)>>,
    replies: Rc<Stream<(MasterQuery, Time, StoreReply)>>,
}

impl Queries {
    pub fn start(world: &Rc<World>, store: StoreId, session: SessionId) -> Rc<Queries> {
        let host = world.store(store).host;
        let requests = Stream::new(&world.network, host, world.masters_host);
        let replies = Stream::new(&world.network, world.masters_host, host);
        let queries = Rc::new(Queries { store, session, requests, replies });
        world.scheduler.spawn(super::MAIN, queries.clone().answer(world.clone()));
        world.scheduler.spawn(world.store(store).process(), queries.clone().relay_replies(world.clone()));
        queries
    }

    pub fn send(&self, now: Time, query: MasterQuery) {
        self.requests.send(frame_bytes(&query.request(self.store, self.session), 0), (query, now));
    }

    async fn answer(self: Rc<Self>, world: Rc<World>) {
        loop {
            let (query, sent) = self.requests.receive().await;
            if query.kind != QueryKind::Confirm {
                world.note(format!("{} tells the masters of {}: {:?}", self.store, query.handle, query.kind));
            }
            let reply = world.masters.borrow_mut().on_query(self.store, self.session, query);
            self.replies.send(frame_bytes(&reply, 0), (query, sent, reply));
        }
    }

    async fn relay_replies(self: Rc<Self>, world: Rc<World>) {
        loop {
            let (query, sent, reply) = self.replies.receive().await;
            world.feed(self.store, query.answer(reply, world.now().since(sent)));
        }
    }
}
