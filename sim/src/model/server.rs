//! One store with its disk. Each change returns a new value, which many states then share.

use super::hashed::{Hashed, hash_of};
use crate::disk::MemDisk;
use crate::world::{empty_disk, open, small_store};
use bytes::Bytes;
use chunkserver_core::Node;
use chunkserver_core::io::{DiskOp, Input, MasterQuery, Output, QueryKind};
use chunkserver_core::renewal::Renewed;
use chunkserver_core::store::StoreConfig;
use common::limits::APPLY_TIMEOUT_MS;
use common::wire::ChunkConfig;
use common::wire::chunk_chunk::{ASK_LAST_RECORD, Peer};
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::{Span, StoreId, Time};
use foldhash::quality::FixedState;
use master_core::Command;
use std::collections::VecDeque;
use std::hash::BuildHasher;
use std::rc::Rc;

/// The checker's connection id. Each client uses its own number.
const CHECKER_CONN: u64 = u64::MAX;

#[derive(Clone)]
pub struct Server {
    pub id: StoreId,
    pub config: StoreConfig,
    /// `None` while the store is down.
    pub node: Option<Node>,
    disk: MemDisk,
    /// Operations that the disk has not carried out yet.
    pub ops: VecDeque<DiskOp>,
    pub hash: u64,
}

/// An output of a store, in the form in which its receiver gets it.
pub enum Sent {
    Peer { to: StoreId, is_bulk: bool, input: Hashed<Input> },
    Reply { writer: u8, reply: Hashed<(u64, ClientChunkReply)> },
    Query(MasterQuery),
    Confirmation(Box<Command>),
}

impl Server {
    /// The n-th store, before its first start.
    pub fn new(n: usize) -> Rc<Server> {
        // Several segments would only add states that differ in the order of segments.
        let extent_segment_bytes = 4 * 1024 * 1024;
        let small = small_store(1000 + n as u64, 0);
        let config = StoreConfig { scrub_period_s: 1 << 40, extent_segment_bytes, ..small };
        let disk = empty_disk(&config);
        let id = StoreId(n as u32 + 1);
        Server { id, config, node: None, disk, ops: VecDeque::new(), hash: 0 }.share()
    }

    fn share(mut self) -> Rc<Server> {
        let disk = FixedState::default().hash_one(&self.disk);
        self.hash = hash_of(&(self.id, &self.node, disk, self.config.incarnation, &self.ops));
        Rc::new(self)
    }

    pub fn restarted(&self) -> Rc<Server> {
        let mut next = self.clone();
        next.config.incarnation += 1;
        let recovered = open(next.config.clone(), &mut next.disk);
        let recovered = recovered.unwrap_or_else(|e| panic!("{}: {e}", self.id));
        next.node = Some(Node::new(self.id, recovered));
        next.share()
    }

    pub fn crashed(&self) -> Rc<Server> {
        let mut next = self.clone();
        next.node = None;
        next.ops.clear();
        next.disk.lose_unflushed();
        next.share()
    }

    /// Handles an input, or else the next disk operation.
    pub fn step(&self, now: Time, input: Option<Input>, slow_disk: bool) -> (Rc<Server>, Rc<[Sent]>) {
        let mut next = self.clone();
        let perform = || Input::Disk(next.disk.perform(next.ops.pop_front().expect("an operation waits")));
        let mut inputs = VecDeque::from([input.unwrap_or_else(perform)]);
        let node = next.node.as_mut().expect("it runs");
        let mut out = vec![];
        let mut sent = vec![];
        while let Some(input) = inputs.pop_front() {
            node.step(now, input, &mut out);
            node.check();
            for output in out.drain(..) {
                match output {
                    Output::Disk(op) if slow_disk => next.ops.push_back(op),
                    Output::Disk(op) => inputs.push_back(Input::Disk(next.disk.perform(op))),
                    other => sent.extend(self.translate(other)),
                }
            }
        }
        (next.share(), sent.into())
    }

    fn translate(&self, output: Output) -> Option<Sent> {
        let from = self.id;
        match output {
            Output::Peer { to, msg, data } => {
                assert_eq!(msg.invalid(), None, "{from} sends {to} an invalid message: {msg:?}");
                let is_bulk = msg.is_bulk();
                let input = Input::Peer { from, snapshot: 0, msg, data: data.concat().into() };
                Some(Sent::Peer { to, is_bulk, input: input.into() })
            }
            Output::Reply { conn, request, msg, .. } => {
                Some(Sent::Reply { writer: conn as u8, reply: (request, msg).into() })
            }
            Output::Master(query) => Some(Sent::Query(query)),
            Output::Renewed(renewed) if renewed.removals.is_empty() => None,
            Output::Renewed(Renewed { session, removals, .. }) => {
                Some(Sent::Confirmation(Box::new(Command::Confirmed { store: from, session, removals })))
            }
            Output::SessionOver(_) => panic!("a store ends its lease, although its disk does not stall"),
            Output::Failed(why) => {
                panic!("a store reports a failed disk, although disks do not fail here: {why}")
            }
            Output::Disk(_) => unreachable!("the server's own"),
            // No client in this check reads the validity table.
            Output::Validity(_) => None,
            Output::Working { .. } | Output::ReadOn(_) => None,
        }
    }

    /// The whole chunk, if this replica serves it; `None` if it refuses or needs an answer of another store.
    pub fn read(&self, mut now: Time, config: &ChunkConfig) -> Option<Rc<[u8]>> {
        let mut node = self.node.clone()?;
        let mut disk = self.disk.clone();
        let epoch = node.chunk_view(config.handle)?.config.epoch;
        let msg = ClientChunk::Read {
            handle: config.handle,
            offset: 0,
            len: 4096,
            stale: false,
            from_disk: Default::default(),
        };
        let read =
            Input::Client { conn: CHECKER_CONN, request: 0, epoch, snapshot: 0, msg, data: Bytes::new() };
        let mut inputs = VecDeque::from([read]);
        let timeout = now + Span::from_ms(APPLY_TIMEOUT_MS);
        while let Some(input) = inputs.pop_front() {
            let mut out = vec![];
            node.step(now, input, &mut out);
            for output in out {
                match output {
                    Output::Disk(op) => inputs.push_back(Input::Disk(disk.perform(op))),
                    Output::Reply {
                        conn: CHECKER_CONN, msg: ClientChunkReply::Data { .. }, data, ..
                    } => {
                        return Some(data.concat().into());
                    }
                    Output::Master(MasterQuery { handle, number, kind: QueryKind::Confirm }) => {
                        inputs.push_back(Input::MasterAnswer { handle, number, answer: Ok(config.clone()) });
                    }
                    // A restarted replica compares itself with the others. In the worst case none of them
                    // answers in time, and it serves what it has.
                    Output::Peer { msg: Peer::AskCommit { epoch: ASK_LAST_RECORD, .. }, .. }
                        if now < timeout =>
                    {
                        now = timeout;
                        inputs.push_back(Input::Wake);
                    }
                    _ => {}
                }
            }
        }
        None
    }
}
