//! A real store with a simulated I/O layer, which follows `chunkserver/src/shard`.

use super::connection::{Connection, Request};
use super::disk::Disk;
use super::lease::{Lease, Queries};
use super::network::Host;
use super::plan::SLOW_DIVISOR;
use super::stream::{Stream, frame_bytes};
use super::{Fault, Plan, World};
use crate::world::{empty_disk, open};
use crate::write_behind::scheduler::{ProcessId, TaskId};
use bytes::Bytes;
use chunkserver_core::Node;
use chunkserver_core::health::Health;
use chunkserver_core::io::{ConnId, DiskOp, Input, Output};
use chunkserver_core::renewal::Renewed;
use chunkserver_core::server::backlog::{BacklogWatch, LinkClass, SAMPLE_INTERVAL, SentBytes};
use chunkserver_core::store::StoreConfig;
use common::limits::{
    ANSWERS_BYTES_MAX, ANSWERS_WAIT_MS, CONN_ANSWERS_BYTES_MAX, CONN_QUEUE_BYTES_MAX, INLINE_BYTES_MAX,
};
use common::wire::chunk_chunk::Peer;
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::{Span, StoreId, Time};
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

pub const DIAL_TIMEOUT: Span = Span::from_ms(300);
const TRAFFIC_INTERVAL_MS: u64 = 500;

/// One of the connections to another store.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct PeerLink {
    peer: StoreId,
    class: LinkClass,
}

pub struct Store {
    pub id: StoreId,
    pub host: Host,
    node: RefCell<Node>,
    disk: RefCell<Disk>,
    fault: Cell<Option<Fault>>,
    /// The task that wakes the node, and when it will.
    timer: Cell<(TaskId, Time)>,
    peers: RefCell<BTreeMap<PeerLink, Rc<Stream<Input>>>>,
    /// By `ConnId`.
    clients: RefCell<Vec<Rc<Connection>>>,
    /// The data of the reads that the store has begun and their clients have not received.
    owed_bytes: Cell<usize>,
    /// The tasks whose next read waits for `owed_bytes` to fall, by the end of their patience.
    waiting_reads: RefCell<BTreeSet<(Time, TaskId)>>,
    queries: OnceCell<Rc<Queries>>,
    renewal: Cell<Option<Renewed>>,
    leased_until: Cell<Time>,
}

impl Store {
    pub fn new(id: StoreId, host: Host, plan: &Plan) -> Store {
        let config = StoreConfig { tag: id.0.into(), ..StoreConfig::default() };
        let recovered = open(config.clone(), &mut empty_disk(&config)).expect("an empty store opens");
        Store {
            id,
            host,
            node: RefCell::new(Node::new(id, recovered)),
            disk: RefCell::new(Disk::new(plan.disk_bytes_per_s())),
            fault: Cell::new(None),
            timer: Cell::default(),
            peers: RefCell::default(),
            clients: RefCell::default(),
            owed_bytes: Cell::new(0),
            waiting_reads: RefCell::default(),
            queries: OnceCell::new(),
            renewal: Cell::new(None),
            leased_until: Cell::new(Time::NEVER),
        }
    }

    pub fn process(&self) -> ProcessId {
        self.id.0.into()
    }

    pub fn fault(&self) -> Option<Fault> {
        self.fault.get()
    }

    pub fn is_running(&self) -> bool {
        matches!(self.fault(), None | Some(Fault::HungDisk | Fault::SlowLink | Fault::SlowDisk))
    }

    pub fn is_killed(&self) -> bool {
        self.fault() == Some(Fault::Killed)
    }

    pub fn health(&self, now: Time) -> Health {
        let stalled_ms = self.node.borrow().disk_stalled_since().map_or(0, |since| now.since(since).ms_up());
        Health { stalled_ms, ..Health::default() }
    }

    pub fn take_renewal(&self) -> Option<Renewed> {
        self.renewal.take()
    }

    pub fn check_lease(&self, now: Time) {
        assert!(
            self.fault().is_some() || now < self.leased_until.get(),
            "the lease of the healthy {} has run out",
            self.id
        );
    }

    pub fn check(&self) {
        self.node.borrow().check();
    }

    fn client(&self, conn: ConnId) -> Rc<Connection> {
        self.clients.borrow()[conn as usize].clone()
    }
}

fn join(mut parts: Vec<Bytes>) -> Bytes {
    if parts.len() == 1 { parts.remove(0) } else { parts.concat().into() }
}

impl World {
    pub(super) fn start_store(self: &Rc<Self>, id: StoreId) {
        let store = self.store(id);
        let (session, next_chunk) = self.masters.borrow_mut().register(id);
        store.queries.get_or_init(|| Queries::start(self, id, session));
        self.feed(id, Input::Registered { session, next_chunk });
        self.feed(id, Input::BeginFlowControl);
        self.scheduler.spawn(store.process(), self.clone().keep_deadlines(id));
        self.scheduler.spawn(store.process(), self.clone().report_traffic(id));
        self.scheduler.spawn(store.process(), Lease::new(self, id, session).renew());
    }

    pub(super) fn fail_store(self: &Rc<Self>, id: StoreId, fault: Fault) {
        let store = self.store(id);
        store.fault.set(Some(fault));
        if !store.is_running() {
            self.scheduler.crash(store.process());
        }
        let slow_rate = self.plan.store_bytes_per_s() / SLOW_DIVISOR;
        match fault {
            Fault::Killed | Fault::PowerLost => self.network.cut(store.host),
            Fault::SlowLink => self.network.set_rate(store.host, slow_rate),
            Fault::SlowDisk => store.disk.borrow_mut().set_rate(slow_rate),
            Fault::HungProcess | Fault::HungDisk => {}
        }
        for other in self.stores.iter().filter(|other| store.is_killed() && other.id != id) {
            other.peers.borrow_mut().retain(|link, _| link.peer != id);
            self.feed(other.id, Input::PeerUnreachable { peer: id });
        }
    }

    pub(super) fn feed(self: &Rc<Self>, id: StoreId, input: Input) {
        let store = self.store(id);
        let mut out = vec![];
        store.node.borrow_mut().step(self.now(), input, &mut out);
        for output in out {
            if let Some(fingerprint) = &self.fingerprint {
                fingerprint.borrow_mut().add(store.host, &output);
            }
            self.on_output(store, output);
        }

        let (timer, wakes_at) = store.timer.get();
        if store.node.borrow().deadline().is_some_and(|due| due < wakes_at) {
            self.scheduler.wake(timer);
        }
    }

    async fn keep_deadlines(self: Rc<Self>, id: StoreId) {
        let store = self.store(id);
        loop {
            let due = store.node.borrow().deadline().unwrap_or(Time::NEVER).max(self.now() + Span(1));
            store.timer.set((self.scheduler.current(), due));
            self.scheduler.wait(due).await;
            if self.now() >= due {
                self.feed(id, Input::Wake);
            }
        }
    }

    async fn report_traffic(self: Rc<Self>, id: StoreId) {
        let carried = || self.network.carried_bytes(self.store(id).host);
        loop {
            let [sent, received] = carried();
            self.scheduler.sleep_ms(TRAFFIC_INTERVAL_MS).await;
            let bytes = (carried()[0] - sent).max(carried()[1] - received);
            self.feed(id, Input::HostTraffic { bytes_per_s: bytes * 1000 / TRAFFIC_INTERVAL_MS });
        }
    }

    fn on_output(self: &Rc<Self>, store: &Store, output: Output) {
        match output {
            Output::Disk(op) => {
                let time = store.disk.borrow_mut().begin(self.now(), &op);
                self.scheduler.spawn(store.process(), self.clone().complete_after(store.id, op, time));
            }
            Output::Peer { to, msg, data } => self.send_to_peer(store, to, msg, join(data)),
            Output::Reply { conn, request, msg, data } => store.client(conn).reply(request, msg, join(data)),
            Output::Working { conn, requests } => {
                store.client(conn).reply(0, ClientChunkReply::Working { requests }, Bytes::new())
            }
            Output::ReadOn(conn) => store.client(conn).wake_server(),
            Output::Master(query) => store.queries.get().expect("it has started").send(self.now(), query),
            Output::Renewed(renewed) => {
                store.check_lease(self.now());
                store.leased_until.set(renewed.until);
                store.renewal.set(Some(renewed));
            }
            Output::SessionOver(_) | Output::Validity(_) => {}
            Output::Failed(why) => panic!("{} reports a failed disk: {why}", store.id),
        }
    }

    async fn complete_after(self: Rc<Self>, id: StoreId, op: DiskOp, time: Span) {
        self.scheduler.sleep(time).await;
        if self.store(id).fault() != Some(Fault::HungDisk) {
            let done = self.store(id).disk.borrow_mut().complete(op);
            self.feed(id, Input::Disk(done));
        }
    }

    fn send_to_peer(self: &Rc<Self>, store: &Store, peer: StoreId, msg: Peer, data: Bytes) {
        let from = store.id;
        let link = PeerLink { peer, class: LinkClass::of(&msg) };
        let mut peers = store.peers.borrow_mut();
        let stream = peers.entry(link).or_insert_with(|| {
            let stream = Stream::new(&self.network, store.host, self.store(peer).host);
            self.scheduler.spawn(store.process(), self.clone().watch_link(from, link, stream.clone()));
            stream
        });
        stream.send(frame_bytes(&msg, data.len()), Input::Peer { from, snapshot: 0, msg, data });
        assert!(
            stream.undelivered_bytes() <= CONN_QUEUE_BYTES_MAX as u64 || !self.store(peer).is_running(),
            "the queue from {from} to {peer} overflows"
        );
    }

    /// Connects to another store, and then reports the backlog to it.
    async fn watch_link(self: Rc<Self>, id: StoreId, link: PeerLink, stream: Rc<Stream<Input>>) {
        let PeerLink { peer, class } = link;
        if !self.store(peer).is_running() {
            self.scheduler.sleep(DIAL_TIMEOUT).await;
            self.store(id).peers.borrow_mut().remove(&link);
            if class != LinkClass::BacklogNotices {
                self.feed(id, Input::PeerUnreachable { peer });
            }
            return;
        }
        self.scheduler.spawn(self.store(peer).process(), self.clone().relay_peer(peer, stream.clone()));

        if class == LinkClass::BacklogNotices {
            return;
        }
        let mut watch = BacklogWatch::default();
        loop {
            self.scheduler.sleep(SAMPLE_INTERVAL).await;
            let at = stream.positions();
            let bytes = SentBytes { queued: at.queued, delivered: at.arrived, acknowledged: at.arrived };
            if let Some(oldest) = watch.on_sample(self.now(), bytes) {
                self.feed(id, Input::PeerBacklog { peer, is_bulk: class == LinkClass::Bulk, oldest });
            }
        }
    }

    async fn relay_peer(self: Rc<Self>, id: StoreId, stream: Rc<Stream<Input>>) {
        loop {
            self.feed(id, stream.receive().await);
        }
    }

    /// Passes the requests of a connection on, but reads none while the store holds or owes too much of it.
    pub(super) async fn serve_client(self: Rc<Self>, id: StoreId, connection: Rc<Connection>) {
        let store = self.store(id);
        let conn = store.clients.borrow().len() as ConnId;
        store.clients.borrow_mut().push(connection.clone());
        loop {
            let Request { number, epoch, msg, data } = connection.next_request().await;
            if let ClientChunk::Read { len, .. } = msg {
                let len = len as usize;
                if connection.owed_bytes() + len > INLINE_BYTES_MAX {
                    self.wait_for_reply_space(store, len).await;
                }
                store.owed_bytes.update(|bytes| bytes + len);
                connection.begin_read(number, len);
            }
            self.feed(id, Input::Client { conn, request: number, epoch, snapshot: 0, msg, data });
            while store.node.borrow().is_backed_up(conn) || connection.owed_bytes() > CONN_ANSWERS_BYTES_MAX {
                connection.pause_server().await;
            }
        }
    }

    async fn wait_for_reply_space(&self, store: &Store, len: usize) {
        let until = self.now() + Span::from_ms(ANSWERS_WAIT_MS);
        let waiter = (until, self.scheduler.current());
        while store.owed_bytes.get() + len > ANSWERS_BYTES_MAX && self.now() < until {
            store.waiting_reads.borrow_mut().insert(waiter);
            self.scheduler.wait(until).await;
        }
        store.waiting_reads.borrow_mut().remove(&waiter);
    }

    pub(super) fn on_read_delivered(&self, id: StoreId, len: usize) {
        let store = self.store(id);
        store.owed_bytes.update(|bytes| bytes - len);
        if let Some((_, task)) = store.waiting_reads.borrow_mut().pop_first() {
            self.scheduler.wake(task);
        }
    }
}
