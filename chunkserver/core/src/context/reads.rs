//! Reads from the store that are in progress, and where their data goes. That needs no chunk: the store keeps
//! the blocks until the read is complete.

use crate::context::copy_throttle::{LatencyKind, SMALL_READ_BYTES};
use crate::context::{ClientRequest, Context, ReplyTo, Task};
use crate::io::Output;
use crate::store::crc::PageKey;
use crate::store::queue::Class;
use crate::store::read::{Part, ReadData, ReadResult, join_pieces};
use common::wire::chunk_chunk::{CopyId, LogPoint, Peer, WriteOp};
use common::wire::client_chunk::ClientChunkReply;
use common::{ChunkHandle, Code, Epoch, Refusal, StoreId, Time};
use std::collections::BTreeMap;

/// Maximum number of waiting reads past the cache. They wait long, and must leave the places to other reads.
const AUDIT_READS_MAX: usize = 64;

/// Identifies a request between the source and the receiver of a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CopyRequestId {
    pub peer: StoreId,
    pub copy: CopyId,
    pub nonce: u64,
}

/// The purpose of a read. It decides what happens with the data.
#[derive(Clone, Debug)]
pub(crate) enum ReadFor {
    Scrub,
    Move(usize),
    Prefetch(Class),
    Client { to: ReplyTo, began: Time, len: u32, from_disk: bool },
    Copy { request: CopyRequestId, at: u32, committed: LogPoint, length: u32, is_last_round: bool },
    Fetch { to: StoreId, epoch: Epoch, op: WriteOp, index: u16 },
    Locate(Box<ClientRequest>),
    Gather { number: u64, position: usize, from_disk: bool },
    ReadBack { handle: ChunkHandle, number: u64 },
}

impl ReadFor {
    pub(super) fn class(&self) -> Class {
        match self {
            ReadFor::Client { from_disk: true, .. } | ReadFor::Gather { from_disk: true, .. } => Class::Scrub,
            ReadFor::Client { to: ReplyTo(conn, _), .. } => Class::Read(*conn),
            ReadFor::Gather { .. } | ReadFor::Locate(_) => Class::SharedRead,
            ReadFor::Fetch { .. } | ReadFor::Copy { is_last_round: true, .. } => Class::Replication,
            ReadFor::Copy { .. } | ReadFor::ReadBack { .. } => Class::Copy,
            ReadFor::Move(_) => Class::Upkeep,
            ReadFor::Scrub => Class::Scrub,
            ReadFor::Prefetch(class) => *class,
        }
    }
}

/// The reads that wait for the disk, by the number of their job.
pub(super) type Reads = BTreeMap<u64, (ChunkHandle, ReadFor)>;

impl Context {
    /// Reads these parts of a chunk. If all of them are in memory, the data is sent at once.
    pub fn read(&mut self, handle: ChunkHandle, parts: Vec<Part>, reader: ReadFor) {
        if matches!(reader, ReadFor::Client { .. } | ReadFor::Gather { .. })
            && (self.store.has_too_many_reads()
                || reader.class() == Class::Scrub && self.has_too_many_audits())
        {
            return self.deliver_read(handle, reader, Err(Code::Busy));
        }
        let job = self.store.read(parts, reader.class(), &mut self.out);
        match self.store.take_finished_read(job) {
            Some(result) => self.deliver_read(handle, reader, result),
            None => drop(self.reads.insert(job, (handle, reader))),
        }
    }

    fn has_too_many_audits(&self) -> bool {
        self.reads.values().filter(|(_, reader)| reader.class() == Class::Scrub).count() >= AUDIT_READS_MAX
    }

    /// The clients whose reads wait for the disk.
    pub fn reading_clients(&self) -> impl Iterator<Item = ReplyTo> {
        self.reads.values().filter_map(|(_, reader)| match reader {
            ReadFor::Client { to, .. } => Some(*to),
            _ => None,
        })
    }

    /// The replicas whose fetches wait for the disk, with their chunks.
    pub fn fetching_stores(&self) -> impl Iterator<Item = (ChunkHandle, StoreId)> {
        self.reads.values().filter_map(|(handle, reader)| match reader {
            ReadFor::Fetch { to, .. } => Some((*handle, *to)),
            _ => None,
        })
    }

    /// Loads the checksum pages for a direct read. `Task::PagesLoaded` follows.
    pub fn load_pages(&mut self, pages: Vec<PageKey>, request: ClientRequest) {
        let job = self.store.load_pages(pages, &mut self.out);
        self.reads.insert(job, (request.handle(), ReadFor::Locate(Box::new(request))));
    }

    /// Refuses the reads of clients and of strips that wait for the disk. Their jobs go on like prefetches, and so
    /// keep their blocks.
    pub fn refuse_reads(&mut self, code: Code) {
        let mut refused = vec![];
        for (handle, reader) in self.reads.values_mut() {
            if matches!(reader, ReadFor::Client { .. } | ReadFor::Gather { .. }) {
                let unawaited = ReadFor::Prefetch(reader.class());
                refused.push((*handle, std::mem::replace(reader, unawaited)));
            }
        }
        for (handle, reader) in refused {
            self.deliver_read(handle, reader, Err(code));
        }
    }

    /// The disk has completed a read.
    pub fn on_read(&mut self, job: u64, result: ReadResult) {
        let (handle, reader) = self.reads.remove(&job).expect("a read is done once");
        self.deliver_read(handle, reader, result);
    }

    fn deliver_read(&mut self, handle: ChunkHandle, reader: ReadFor, result: ReadResult) {
        if matches!(result, Err(Code::Corrupt)) {
            self.counters.corrupt_reads += 1;
            self.defer(Task::ReportCorrupt(handle));
        }

        match reader {
            ReadFor::Prefetch(_) => {}
            ReadFor::Scrub => self.defer(Task::ScrubRead(result)),
            ReadFor::Gather { number, position, .. } => {
                self.defer(Task::RangeRead { number, position, result })
            }
            ReadFor::ReadBack { handle, number } => self.defer(Task::ReadBack { handle, number, result }),
            ReadFor::Move(index) => self.defer(Task::MoveRead(index, result)),
            ReadFor::Locate(request) => self.defer(Task::PagesLoaded(request)),
            ReadFor::Client { to: ReplyTo(conn, request), began, len, from_disk } => {
                if len <= SMALL_READ_BYTES && !from_disk {
                    self.copy_throttle.record_latency(self.now, LatencyKind::Read, self.now.since(began));
                }
                let refusal = |code| Refusal::new(code, format!("{handle} on {}", self.id));
                let (msg, data) = match result {
                    Ok(ReadData { pieces, data }) => (ClientChunkReply::Data { pieces }, data),
                    Err(code) => (ClientChunkReply::Refused(refusal(code)), vec![]),
                };
                self.out.push(Output::Reply { conn, request, msg, data });
            }
            ReadFor::Copy {
                request: CopyRequestId { peer: to, copy, nonce }, at, committed, length, ..
            } => match result.map(join_pieces) {
                Ok((piece, data)) => {
                    let msg = Peer::CopyData { copy, nonce, piece: Some((at, piece)), committed, length };
                    self.send_data(to, msg, vec![data]);
                }
                Err(code) => self.send(to, Peer::CopyRefused { copy, code }),
            },
            ReadFor::Fetch { to, epoch, op, index } => {
                let (piece, data) = result.map(join_pieces).ok().unzip();
                self.send_data(to, Peer::Fetched { handle, epoch, op, index, piece }, Vec::from_iter(data));
            }
        }
    }
}
