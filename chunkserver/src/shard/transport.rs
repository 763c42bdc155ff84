//! The socket of a connection, on the store's thread or on a lane, and its moves between them. A socket moves
//! between two received frames, while nothing is being sent. Its `SendQueue` stays on the store's thread.

use crate::io::lane::Call;
use crate::io::socket::Sock;
use crate::shard::Shard;
use crate::shard::lane_socket::LaneSocket;
use crate::shard::queue::coalesce;
use crate::shard::reader::FrameReader;
use crate::shard::received::{Gate, Next};
use bytes::Bytes;
use chunkserver_core::server::lanes::{ConnLoad, REQUEST_WORK_BYTES};
use common::Code;
use common::wire::frame::Header;
use common_net::KernelQueue;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::{Mutex, MutexGuard};

/// A move is given up if the present send takes longer than this. Nothing is received meanwhile, and the
/// other side may not read before it has written all its requests.
const SEND_WAIT_MAX: Duration = Duration::from_millis(20);
/// The batches of frames that a connection may have in memory: a lane receives one while the store handles
/// the other.
const BATCHES_MAX: usize = 2;

#[derive(Clone)]
enum Place {
    Store(Sock),
    Lane(usize, Rc<LaneSocket>),
    /// A move has failed, which closes the connection.
    Lost,
}

pub struct Transport {
    place: RefCell<Place>,
    /// The lane on which the socket should be.
    assigned: Cell<Option<usize>>,
    /// Held during a send and during a move. `None` if the store has no lanes.
    busy: Option<Mutex<()>>,
    is_closed: Cell<bool>,
    /// The work since the last `take_load`.
    work: Cell<u64>,
}

impl Transport {
    pub fn new(shard: &Shard, sock: Sock) -> Rc<Transport> {
        Rc::new(Transport {
            place: RefCell::new(Place::Store(sock)),
            assigned: Cell::new(None),
            busy: (shard.lanes.count() > 0).then(Mutex::default),
            is_closed: Cell::new(false),
            work: Cell::new(0),
        })
    }

    fn place(&self) -> Place {
        self.place.borrow().clone()
    }

    /// The lane on which the socket is.
    pub fn lane(&self) -> Option<usize> {
        match *self.place.borrow() {
            Place::Lane(index, _) => Some(index),
            Place::Store(_) | Place::Lost => None,
        }
    }

    /// Requests a move, which `Inbound` carries out after one of the next frames.
    pub fn assign(&self, lane: Option<usize>) {
        self.assigned.set(lane);
    }

    /// Counts a request that brings or asks for this many bytes.
    pub fn on_request(&self, bytes: usize) {
        self.work.set(self.work.get().saturating_add(REQUEST_WORK_BYTES + bytes as u64));
    }

    pub fn take_load(&self) -> ConnLoad {
        ConnLoad { lane: self.assigned.get(), work: self.work.take() }
    }

    pub async fn send_all(&self, parts: Vec<Bytes>) -> io::Result<()> {
        let _busy = match &self.busy {
            Some(busy) => Some(busy.lock().await),
            None => None,
        };
        match self.place() {
            Place::Store(sock) => sock.send_all(coalesce(parts)).await,
            Place::Lane(_, sock) => sock.send_all(parts, coalesce).await,
            Place::Lost => Err(io::ErrorKind::NotConnected.into()),
        }
    }

    pub async fn kernel_queue(&self) -> io::Result<KernelQueue> {
        match self.place() {
            Place::Store(sock) => sock.kernel_queue(),
            Place::Lane(_, sock) => sock.kernel_queue().await,
            Place::Lost => Err(io::ErrorKind::NotConnected.into()),
        }
    }

    /// Discards all frames until the connection ends. The socket cannot move any more.
    pub async fn skip_to_end(&self) {
        match self.place() {
            Place::Store(sock) => FrameReader::new(sock).skip_to_end().await,
            // The end of a lane is the end of its connections, too.
            Place::Lane(_, sock) => drop(sock.skip_to_end().result().await),
            Place::Lost => {}
        }
    }

    /// Shuts down both directions, which also ends reads and writes in progress.
    pub fn close(&self) {
        self.is_closed.set(true);
        match self.place() {
            Place::Store(sock) => sock.close(),
            Place::Lane(_, sock) => sock.close(),
            Place::Lost => {}
        }
    }

    /// Holds back sends for a move. If one is stuck, this cancels the move instead.
    async fn pause_sends(&self) -> Option<MutexGuard<'_, ()>> {
        let paused = tokio::time::timeout(SEND_WAIT_MAX, self.busy.as_ref()?.lock()).await.ok();
        if paused.is_none() {
            self.assign(self.lane());
        }
        paused
    }

    /// Moves the socket from the store's thread to a lane. Nothing may send or receive meanwhile.
    pub async fn move_to_lane(&self, shard: &Shard, index: usize, unread: Vec<u8>) {
        // The cancelled timers of the greeting hold the socket until their tasks have had another turn.
        tokio::task::yield_now().await;
        let Place::Store(sock) = self.place.replace(Place::Lost) else {
            unreachable!("a socket moves to a lane only from the store's thread")
        };
        match LaneSocket::new(shard.lanes.get(index), sock, unread) {
            Ok(sock) => {
                *self.place.borrow_mut() = Place::Lane(index, Rc::new(sock));
                shard.lanes.on_moved();
            }
            Err(error) => tracing::warn!(%error, "closed a connection that could not move to a lane"),
        }
    }

    /// Moves the socket to the store's thread. Nothing may send or receive meanwhile.
    async fn move_back(&self, shard: &Shard, from: &LaneSocket) -> Option<FrameReader> {
        let taken = from.take_back(shard.engine).await;
        *self.place.borrow_mut() = Place::Lost;
        let (sock, unread) = taken
            .inspect_err(|error| tracing::warn!(%error, "closed a connection that could not leave its lane"))
            .ok()?;
        // A `close` may have reached the lane after the socket had left it.
        if self.is_closed.get() {
            return None;
        }
        *self.place.borrow_mut() = Place::Store(sock.clone());
        shard.lanes.on_moved();
        Some(FrameReader::resume(sock, &unread))
    }
}

/// The receiving side of an incoming connection. Only this side knows where a frame ends, so it carries out
/// the moves. The way from one lane to another leads through the store's thread, for one frame.
pub struct Inbound<'a> {
    shard: &'a Shard,
    transport: &'a Transport,
    gate: Gate,
    /// Present while the socket is on the store's thread.
    reader: Option<FrameReader>,
    /// The rest of the last batch from a lane, and the batches after it.
    batch: VecDeque<Next>,
    requested: VecDeque<Call<Vec<Next>>>,
}

impl<'a> Inbound<'a> {
    pub fn new(shard: &'a Shard, transport: &'a Transport, gate: Gate, reader: FrameReader) -> Inbound<'a> {
        Inbound {
            shard,
            transport,
            gate,
            reader: Some(reader),
            batch: VecDeque::new(),
            requested: VecDeque::new(),
        }
    }

    /// The next message. `check` judges its header by the caller's present rights, which no lane knows.
    pub async fn receive(&mut self, check: impl FnOnce(&Header) -> Result<(), Code>) -> Next {
        let transport = self.transport;
        if self.reader.is_some()
            && let Some(index) = transport.assigned.get()
            && let Some(_paused) = transport.pause_sends().await
            && let Some(reader) = self.reader.take()
        {
            transport.move_to_lane(self.shard, index, reader.into_unread()).await;
        }

        if self.reader.is_none()
            && let Some(next) = self.receive_from_lane().await
        {
            let Some(received) = next? else { return Ok(None) };
            check(&received.header)?;
            return Ok(Some(received));
        }
        match &mut self.reader {
            Some(reader) => self.gate.receive(reader, check).await,
            None => Ok(None),
        }
    }

    /// Returns `None` if the socket is on no lane any more.
    async fn receive_from_lane(&mut self) -> Option<Next> {
        let transport = self.transport;
        while self.batch.is_empty() {
            let Place::Lane(index, sock) = transport.place() else { return None };
            while transport.assigned.get() == Some(index) && self.requested.len() < BATCHES_MAX {
                self.requested.push_back(sock.receive(self.gate));
            }
            if let Some(call) = self.requested.pop_front() {
                self.batch = call.result().await.ok()?.into();
            } else if let Some(_paused) = transport.pause_sends().await {
                self.reader = transport.move_back(self.shard, &sock).await;
            }
        }
        self.batch.pop_front()
    }
}
