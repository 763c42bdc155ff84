//! Reads: any replica with a lease returns committed data. If it has records that may not be committed, it
//! first asks the primary.

use crate::context::comparison::Completeness;
use crate::context::copy_throttle::{LatencyKind, SMALL_READ_BYTES};
use crate::context::tasks::Task;
use crate::context::timers::Timer;
use crate::copy::sender::CopyRequestId;
use crate::io::{ConnId, Outbox, Output};
use crate::node::{ClientRequest, Node, handle_of, refuse, reply};
use crate::store::format::RecordPlace;
use crate::store::index::{Extent, InlineRun, Location};
use crate::store::read::{Part, ReadResult, one_piece, parts_of};
use common::limits::PIECE_BYTES_MAX;
use common::wire::chunk_chunk::{LogPoint, Peer, WriteOp};
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::{ChunkHandle, Code, Epoch, Mutant, Refusal, Serial, Span, StoreId, Time};
use std::sync::Arc;

/// A read waits this long for the primary's commit point, in milliseconds, before it is refused.
const ASK_COMMIT_MS: u64 = 300;

/// A read that waits for the primary's commit point.
#[derive(Clone, Debug)]
pub(crate) struct PendingRead {
    pub nonce: u64,
    pub ask: ClientRequest,
}

/// The purpose of a disk read. It decides what happens with the data.
#[derive(Clone, Debug)]
pub(crate) enum ReadFor {
    Scrub {
        handle: ChunkHandle,
    },
    Defrag {
        handle: ChunkHandle,
    },
    Client {
        conn: ConnId,
        request: u64,
        handle: ChunkHandle,
        began: Time,
        len: u32,
    },
    Copy {
        request: CopyRequestId,
        at: u32,
        committed: LogPoint,
        length: u32,
    },
    Fetch {
        to: StoreId,
        handle: ChunkHandle,
        epoch: Epoch,
        op: WriteOp,
        index: u16,
    },
    /// A direct read on this host: loads checksum pages, not data.
    Locate(Box<ClientRequest>),
}

impl ReadFor {
    fn handle(&self) -> ChunkHandle {
        match self {
            ReadFor::Scrub { handle }
            | ReadFor::Defrag { handle }
            | ReadFor::Client { handle, .. }
            | ReadFor::Fetch { handle, .. } => *handle,
            ReadFor::Copy { request: (_, copy, _), .. } => copy.handle,
            ReadFor::Locate(ask) => handle_of(&ask.msg),
        }
    }
}

impl Node {
    pub(crate) fn read(&mut self, ask: ClientRequest, out: &mut Outbox) {
        let ClientChunk::Read { len, stale, .. } = ask.msg else { unreachable!() };
        if len == 0 || len as usize > PIECE_BYTES_MAX {
            return refuse(&ask, Code::BadArgument, out);
        }
        let Some(ask) = self.may_serve(ask, out) else {
            return;
        };
        let handle = handle_of(&ask.msg);
        let chunk = &self.chunks[&handle];
        if chunk.is_settled() || stale || Mutant::ReadWithoutAsking.on() {
            return self.read_now(ask, out);
        }
        if chunk.config().primary == self.id {
            if let Some(ask) = self.require_authoritative(ask, out) {
                self.read_now(ask, out);
            }
            return;
        }
        self.ask_commit(ask, out);
    }

    /// Returns the request if this store may serve reads of the chunk. Otherwise refuses it, or parks it
    /// until the masters have confirmed the configuration and the replica is compared with the others.
    pub(crate) fn may_serve(&mut self, ask: ClientRequest, out: &mut Outbox) -> Option<ClientRequest> {
        let handle = handle_of(&ask.msg);
        let session = self.in_session();
        let Some(chunk) = self.chunks.get(&handle) else {
            self.unknown_chunk(handle, ask, out);
            return None;
        };
        let epoch = chunk.config().epoch;
        if chunk.is_removed_at(ask.epoch) || (ask.epoch.0 != 0 && ask.epoch < epoch) {
            refuse(&ask, Code::StaleEpoch, out);
            return None;
        }
        if session.is_none() {
            refuse(&ask, Code::NotInSession, out);
            return None;
        }
        if epoch.number() == 0
            || ask.epoch > epoch
            || (chunk.confirmed != session && !(Mutant::ConfirmOnce.on() && chunk.confirmed.is_some()))
        {
            self.park(handle, ask, out);
            self.query_masters(handle, crate::io::QueryKind::Confirm, out);
            return None;
        }
        self.require_compared(ask, out)
    }

    fn ask_commit(&mut self, ask: ClientRequest, out: &mut Outbox) {
        let handle = handle_of(&ask.msg);
        let at = self.now + Span::from_ms(ASK_COMMIT_MS);
        let nonce = self.store.next_nonce();
        let chunk = self.chunks.get_mut(&handle).expect("the caller found the chunk");
        if chunk.reads.len() >= common::limits::CHUNK_WAITING_MAX {
            return refuse(&ask, Code::Busy, out);
        }
        let (to, epoch) = (chunk.config().primary, chunk.config().epoch);
        chunk.reads.push(PendingRead { nonce, ask });
        out.push(Output::Peer { to, msg: Peer::AskCommit { handle, epoch, nonce }, data: vec![] });
        self.timer(at, Timer::Read(handle));
    }

    /// The primary has sent its commit point. Reads that wait for this response, or for an earlier one,
    /// continue.
    pub(crate) fn resume_reads(&mut self, handle: ChunkHandle, nonce: u64, out: &mut Outbox) {
        let Some(chunk) = self.chunks.get_mut(&handle) else {
            return;
        };
        if chunk.completeness == Completeness::Incomplete {
            return self.fail_reads(handle, Code::Reconfiguring, out);
        }
        let (told, wait): (Vec<_>, _) =
            std::mem::take(&mut chunk.reads).into_iter().partition(|r| r.nonce <= nonce);
        chunk.reads = wait;
        if chunk.completeness == Completeness::Doubtful && !told.is_empty() {
            chunk.completeness = Completeness::Complete;
            self.chunks.touch(handle);
        }
        for read in told {
            self.read_now(read.ask, out);
        }
    }

    pub(crate) fn reads_are_late(&mut self, handle: ChunkHandle, out: &mut Outbox) {
        // The clients ask other replicas. This also refuses reads that have not waited so long, which does no
        // harm.
        self.fail_reads(handle, Code::Reconfiguring, out);
    }

    pub(crate) fn fail_reads(&mut self, handle: ChunkHandle, code: Code, out: &mut Outbox) {
        let Some(chunk) = self.chunks.get_mut(&handle) else {
            return;
        };
        for read in std::mem::take(&mut chunk.reads) {
            refuse(&read.ask, code, out);
        }
    }

    /// Reads committed data.
    fn read_now(&mut self, ask: ClientRequest, out: &mut Outbox) {
        let ClientChunk::Read { handle, offset, len, .. } = ask.msg else { unreachable!() };
        let state = &self.chunks[&handle].state;
        let from = offset.min(state.length as u64) as u32;
        let to = (offset.saturating_add(len as u64)).min(state.length as u64) as u32;
        if from >= to {
            return reply(&ask, ClientChunkReply::Data { pieces: vec![] }, out);
        }
        let parts = parts_of(state.extents.range(from, to), from, to);
        let job = self.store.read(parts, out);
        let (conn, request, began) = (ask.conn, ask.request, self.now);
        self.reads.insert(job, ReadFor::Client { conn, request, handle, began, len: to - from });
        if let Some(result) = self.store.finish_ready(job) {
            self.read_done(job, result, out);
        }
    }

    pub(crate) fn read_done(&mut self, job: u64, result: ReadResult, out: &mut Outbox) {
        let reader = self.reads.remove(&job).expect("a read is done once");
        if matches!(result, Err(Code::Corrupt)) {
            self.corrupt += 1;
            self.tasks.push_back(Task::Corrupt(reader.handle()));
        }
        match reader {
            ReadFor::Scrub { .. } => self.tasks.push_back(Task::Scrubbed),
            ReadFor::Defrag { .. } => self.tasks.push_back(Task::DefragRead(result)),
            ReadFor::Locate(ask) => self.tasks.push_back(Task::PagesLoaded(ask)),
            ReadFor::Client { conn, request, handle, began, len } => {
                if len <= SMALL_READ_BYTES {
                    self.copy_throttle.record_latency(self.now, LatencyKind::Read, self.now.since(began));
                }
                let (msg, data) = match result {
                    Ok((pieces, data)) => (ClientChunkReply::Data { pieces }, data),
                    Err(code) => (
                        ClientChunkReply::Refused(Refusal::new(code, format!("{handle} on {}", self.id))),
                        vec![],
                    ),
                };
                out.push(Output::Reply { conn, request, msg, data });
            }
            ReadFor::Copy { request, at, committed, length } => {
                self.copy_read(request, at, committed, length, result, out)
            }
            ReadFor::Fetch { to, handle, epoch, op, index } => {
                let (piece, data) = result.map(one_piece).ok().unzip();
                let data = Vec::from_iter(data);
                out.push(Output::Peer { to, msg: Peer::Fetched { handle, epoch, op, index, piece }, data });
            }
        }
    }

    /// A replica requests data of an uncommitted record.
    pub(crate) fn on_fetch(
        &mut self,
        to: StoreId,
        handle: ChunkHandle,
        epoch: Epoch,
        serial: Serial,
        index: u16,
        out: &mut Outbox,
    ) {
        let now = self.now;
        let Some(chunk) = self.chunks.get_mut(&handle) else {
            return;
        };
        let is_joining =
            chunk.primary_state.as_ref().and_then(|l| l.joining).is_some_and(|j| j.replica == to);
        if chunk.config().epoch != epoch || !(chunk.config().members.contains(&to) || is_joining) {
            return;
        }
        if let (Some(primary), 1..) = (&mut chunk.primary_state, index) {
            // This request shows that the replica has the fragment before it. So it may be slow, but it does
            // answer, unless it requests the same fragment again.
            let at = (serial, index);
            if primary.fetching.get(&to).is_none_or(|(before, _)| *before < at) {
                primary.fetching.insert(to, (at, now));
            }
        }
        let Some(record) = chunk.state.tail_record(serial) else {
            return;
        };
        let Some(len) = crate::context::staging::piece_len(record.op.len, index) else {
            return;
        };
        let from = index as u32 * PIECE_BYTES_MAX as u32;
        let mut at = 0;
        let mut extents = vec![];
        let last = (record.op.origin, serial);
        match &record.place {
            RecordPlace::Inline { data, crcs } => {
                let inline = InlineRun { data: data.0.clone(), crcs: crcs.clone() };
                let run = record.op.len;
                let home = Location::Memory(Arc::new(inline));
                extents.push(Extent { offset: 0, len: run, skip: 0, run, location: home, last });
            }
            RecordPlace::Runs(runs) => {
                for run in runs {
                    let home = Location::Disk { segment: run.segment, block: run.block };
                    extents.push(Extent {
                        offset: at,
                        len: run.len,
                        skip: 0,
                        run: run.len,
                        location: home,
                        last,
                    });
                    at += run.len;
                }
            }
        }
        let op = record.op.clone();
        let mut of_record = crate::store::index::Extents::default();
        for extent in extents {
            of_record.put_one(extent, &mut Default::default());
        }
        let parts: Vec<Part> = parts_of(of_record.range(from, from + len), from, from + len);
        let job = self.store.read(parts, out);
        self.reads.insert(job, ReadFor::Fetch { to, handle, epoch, op, index });
        if let Some(result) = self.store.finish_ready(job) {
            self.read_done(job, result, out);
        }
    }

    /// Returns the exact length of the chunk and its state on this store.
    pub(crate) fn stat(&mut self, ask: ClientRequest, out: &mut Outbox) {
        let Some(ask) = self.may_serve(ask, out) else {
            return;
        };
        let handle = handle_of(&ask.msg);
        let chunk = &self.chunks[&handle];
        if chunk.config().primary != self.id || chunk.is_settled() {
            return self.stat_now(&ask, out);
        }
        if let Some(ask) = self.require_authoritative(ask, out) {
            self.stat_now(&ask, out);
        }
    }

    /// Returns the request if this store is the primary and knows all acknowledged writes. Otherwise parks it
    /// until that is the case.
    fn require_authoritative(&mut self, ask: ClientRequest, out: &mut Outbox) -> Option<ClientRequest> {
        let ask = self.require_primary(ask, out)?;
        let handle = handle_of(&ask.msg);
        if self.chunks[&handle].is_authoritative() {
            return Some(ask);
        }
        self.park(handle, ask, out);
        None
    }

    fn stat_now(&self, ask: &ClientRequest, out: &mut Outbox) {
        let chunk = &self.chunks[&handle_of(&ask.msg)];
        let msg = ClientChunkReply::Stat {
            length: chunk.state.length as u64,
            epoch: chunk.config().epoch,
            committed: chunk.state.committed(),
            applied: chunk.durable,
            sealed: chunk.config().sealed,
        };
        reply(ask, msg, out);
    }
}
