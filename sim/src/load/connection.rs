//! Both ends of a connection from a client to a store. The client's end follows `common_net::Conn`.

use super::network::Host;
use super::stream::{Stream, frame_bytes};
use super::{MAIN, World};
use crate::write_behind::scheduler::{Scheduler, TaskId};
use bytes::Bytes;
use common::flow::progress::Pipeline;
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::{Epoch, Span, StoreId, Time};
use std::cell::{Cell, RefCell, RefMut};
use std::collections::BTreeMap;
use std::rc::Rc;

/// A value for which the task that has made the slot waits.
pub struct Slot<T> {
    task: TaskId,
    value: Cell<Option<T>>,
}

impl<T> Slot<T> {
    pub fn new(scheduler: &Scheduler) -> Rc<Slot<T>> {
        Rc::new(Slot { task: scheduler.current(), value: Cell::new(None) })
    }

    pub fn fill(&self, scheduler: &Scheduler, value: T) {
        self.value.set(Some(value));
        scheduler.wake(self.task);
    }

    pub fn take(&self) -> Option<T> {
        self.value.take()
    }
}

pub struct Request {
    pub number: u64,
    pub epoch: Epoch,
    pub msg: ClientChunk,
    pub data: Bytes,
}

pub struct Reply {
    number: u64,
    pub msg: ClientChunkReply,
    pub data: Bytes,
}

/// A request that was sent.
pub struct Awaited {
    pub connection: Rc<Connection>,
    pub number: u64,
    pub reply: Rc<Slot<Reply>>,
}

pub struct Connection {
    scheduler: Rc<Scheduler>,
    pub store: StoreId,
    requests: Rc<Stream<Request>>,
    replies: Rc<Stream<Reply>>,
    pending: RefCell<Pipeline<Rc<Slot<Reply>>>>,
    last_number: Cell<u64>,
    busy_since: Cell<Time>,
    /// The lengths of the reads that the store has begun and the client has not received.
    reads: RefCell<BTreeMap<u64, usize>>,
    paused_server: Cell<Option<TaskId>>,
}

impl Connection {
    pub fn open(world: &Rc<World>, client: Host, id: StoreId) -> Rc<Connection> {
        let store = world.store(id);
        let connection = Rc::new(Connection {
            scheduler: world.scheduler.clone(),
            store: id,
            requests: Stream::new(&world.network, client, store.host),
            replies: Stream::new(&world.network, store.host, client),
            pending: RefCell::default(),
            last_number: Cell::new(0),
            busy_since: Cell::default(),
            reads: RefCell::default(),
            paused_server: Cell::new(None),
        });
        world.scheduler.spawn(store.process(), world.clone().serve_client(id, connection.clone()));
        world.scheduler.spawn(MAIN, connection.clone().read_replies(world.clone()));
        connection
    }

    pub fn send(self: &Rc<Self>, epoch: Epoch, msg: ClientChunk, data: Bytes) -> Awaited {
        let now = self.scheduler.now();
        let number = self.last_number.get() + 1;
        self.last_number.set(number);
        if self.pending().is_empty() {
            self.busy_since.set(now);
        }
        let reply = Slot::new(&self.scheduler);
        self.pending().on_sent(now, number, reply.clone());
        self.requests.send(frame_bytes(&msg, data.len()), Request { number, epoch, msg, data });
        Awaited { connection: self.clone(), number, reply }
    }

    /// The unanswered requests, with all progress until now.
    pub fn pending(&self) -> RefMut<'_, Pipeline<Rc<Slot<Reply>>>> {
        let mut pending = self.pending.borrow_mut();
        pending.on_moved(self.received_at().max(self.requests.positions().backlog_moved_at));
        pending
    }

    pub fn received_at(&self) -> Time {
        self.replies.positions().moved_at
    }

    /// How long requests have been waiting without any sign of progress.
    pub fn silent_for(&self) -> Span {
        let pending = self.pending();
        let from = pending.silent_from().max(self.busy_since.get());
        if pending.is_empty() { Span(0) } else { self.scheduler.now().since(from) }
    }

    async fn read_replies(self: Rc<Self>, world: Rc<World>) {
        loop {
            let reply = self.replies.receive().await;
            if let Some(len) = self.reads.borrow_mut().remove(&reply.number) {
                world.on_read_delivered(self.store, len);
                self.wake_server();
            }
            if let ClientChunkReply::Working { requests } = reply.msg {
                requests.into_iter().for_each(|request| self.pending().on_notice(world.now(), request));
            } else if let Some(slot) = self.pending().on_answer(world.now(), reply.number) {
                slot.fill(&self.scheduler, reply);
            }
        }
    }

    pub async fn next_request(&self) -> Request {
        self.requests.receive().await
    }

    pub fn reply(&self, number: u64, msg: ClientChunkReply, data: Bytes) {
        self.replies.send(frame_bytes(&msg, data.len()), Reply { number, msg, data });
    }

    pub fn begin_read(&self, number: u64, len: usize) {
        self.reads.borrow_mut().insert(number, len);
    }

    pub fn owed_bytes(&self) -> usize {
        self.reads.borrow().values().sum()
    }

    /// Waits for `wake_server`.
    pub async fn pause_server(&self) {
        self.paused_server.set(Some(self.scheduler.current()));
        self.scheduler.wait(Time::NEVER).await;
    }

    pub fn wake_server(&self) {
        if let Some(task) = self.paused_server.take() {
            self.scheduler.wake(task);
        }
    }
}
