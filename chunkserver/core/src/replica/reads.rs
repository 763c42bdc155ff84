//! Reads: any replica with a lease returns committed data. If it has records that may not be committed, it
//! first asks the primary.

use crate::context::{ClientRequest, Completeness, Context, ReadFor, Timer};
use crate::io::QueryKind;
use crate::replica::{Chunk, ChunkMut, ReplicaMut};
use crate::store::read::parts_of;
use common::limits::CHUNK_WAITING_MAX;
use common::wire::ChunkConfig;
use common::wire::chunk_chunk::Peer;
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::{Code, Epoch, Mutant, Refusal, StoreId};

/// A read waits this long for the primary's commit point, in milliseconds, before it is refused.
const COMMIT_POINT_TIMEOUT_MS: u64 = 300;

#[derive(Clone, Debug)]
pub(super) struct PendingRead {
    nonce: u64,
    request: ClientRequest,
}

impl ReplicaMut<'_> {
    pub fn read(&mut self, request: ClientRequest, cx: &mut Context) {
        let ClientChunk::Read { stale, .. } = request.msg else { unreachable!() };
        let Some(request) = self.admit_read(request, cx) else { return };
        if self.has_all_acked_writes() || stale || Mutant::ReadWithoutAsking.on() {
            self.chunk.read_now(&request, cx);
        } else if self.chunk.config().primary == cx.id {
            self.when_authoritative(request, cx, Chunk::read_now);
        } else {
            self.chunk.await_commit(request, cx);
        }
    }

    /// A replica has no strip. But the chunk may have been coded without this store's knowledge, so it asks
    /// the masters as for a read.
    pub fn refuse_strip_read(&mut self, request: ClientRequest, cx: &mut Context) {
        if let Some(request) = self.admit_read(request, cx) {
            cx.refuse(&request, Code::BadArgument);
        }
    }

    /// Returns the exact length of the chunk and its state on this store.
    pub fn stat(&mut self, request: ClientRequest, cx: &mut Context) {
        let Some(request) = self.admit_read(request, cx) else { return };
        if self.chunk.config().primary != cx.id || self.has_all_acked_writes() {
            self.chunk.stat_now(&request, cx)
        } else {
            self.when_authoritative(request, cx, Chunk::stat_now)
        }
    }

    /// Confirms that no earlier write can still commit. That needs a takeover after a restart, since only
    /// another replica may have such a write.
    pub fn confirm_settled(&mut self, request: ClientRequest, cx: &mut Context) {
        let Some(request) = self.admit_read(request, cx) else { return };
        self.when_authoritative(request, cx, |chunk, request, cx| {
            if chunk.state.tail.is_empty() {
                chunk.stat_now(request, cx)
            } else {
                cx.refuse(request, Code::Busy)
            }
        });
    }

    /// Whether it is certain, without a request to the primary, that the committed data contains every
    /// acknowledged write.
    pub(super) fn has_all_acked_writes(&self) -> bool {
        self.chunk.state.tail.is_empty() && self.chunk.completeness() != Completeness::PossiblyBehind
            || self.is_authoritative()
    }

    /// Returns the request if this store may serve reads of the chunk. Otherwise refuses it, or parks it
    /// until the masters have confirmed the configuration and the replica is compared with the others.
    pub(super) fn admit_read(&mut self, request: ClientRequest, cx: &mut Context) -> Option<ClientRequest> {
        let handle = self.chunk.handle();
        let must_compare = self.chunk.completeness() == Completeness::Unchecked
            && cx.predates_process(handle)
            && !self.is_authoritative()
            && !Mutant::ReadUncompared.on();

        let chunk = &mut self.chunk;
        match cx.current_lease() {
            _ if chunk.is_stale_epoch(request.epoch) => cx.refuse(&request, Code::StaleEpoch),
            None => cx.refuse(&request, Code::NotInSession),
            Some(session)
                if chunk.is_placeholder()
                    || request.epoch > chunk.epoch()
                    || !chunk.is_confirmed(session) =>
            {
                chunk.park_for(QueryKind::Confirm, request, cx)
            }
            _ if chunk.completeness() == Completeness::Incomplete => {
                let why = format!("{handle} on {} lacks acknowledged writes, and is being replaced", cx.id);
                cx.reply(request.reply_to, ClientChunkReply::Refused(Refusal::new(Code::Reconfiguring, why)));
            }
            _ if must_compare && cx.compare_replicas(handle, chunk.other_replicas(cx.id).collect()) => {
                chunk.park(request, cx)
            }
            _ => return Some(request),
        }
        None
    }

    /// Answers the request if this store is the primary and knows all acknowledged writes. Otherwise parks it
    /// until that is the case.
    fn when_authoritative(
        &mut self,
        request: ClientRequest,
        cx: &mut Context,
        answer: fn(&Chunk, &ClientRequest, &mut Context),
    ) {
        self.as_primary(request, cx, |primary, chunk, request, cx| {
            if primary.is_authoritative(chunk) {
                answer(chunk, &request, cx)
            } else {
                chunk.park(request, cx)
            }
        });
    }

    /// Another replica requests the commit point. This starts the takeover if it is still due.
    pub fn on_ask_commit(&mut self, from: StoreId, epoch: Epoch, nonce: u64, cx: &mut Context) {
        let chunk = &mut self.chunk;
        match self.primary {
            // The other replica knows a later epoch, in which this store may be the primary.
            _ if chunk.epoch() < epoch => chunk.query_masters(QueryKind::Confirm, cx),
            _ if !chunk.has_primary(cx.id, epoch) => {}
            Some(primary) if primary.is_authoritative(chunk) => {
                let handle = chunk.handle();
                let committed = chunk.state.committed();
                cx.send(from, Peer::Commit { handle, epoch, committed, nonce });
            }
            // The commit point is not certain yet. The secondary refuses its reads after a while, and the
            // clients try again.
            Some(_) => {}
            None => chunk.query_masters(QueryKind::Takeover { epoch }, cx),
        }
    }

    /// Finds out which writes are committed. After a restart a store does not know that of its last writes,
    /// and the primary sends its commit point only after new ones.
    pub fn resolve_uncommitted(&mut self, cx: &mut Context) {
        let chunk = &mut self.chunk;
        let ChunkConfig { epoch, primary, .. } = *chunk.config();
        if self.primary.is_some()
            || chunk.state.tail.is_empty()
            || chunk.state.removed
            || cx.current_lease().is_none()
        {
            return;
        }
        if primary == cx.id {
            chunk.query_masters(QueryKind::Takeover { epoch }, cx)
        } else {
            chunk.request_commit_point(primary, epoch, cx.store.next_nonce(), cx)
        }
    }
}

impl ChunkMut<'_> {
    fn await_commit(&mut self, request: ClientRequest, cx: &mut Context) {
        let nonce = cx.store.next_nonce();
        if self.activity.reads.len() >= CHUNK_WAITING_MAX {
            return cx.refuse(&request, Code::Busy);
        }
        self.activity.change(|queues| queues.reads.push(PendingRead { nonce, request }));
        self.request_commit_point(self.config().primary, self.epoch(), nonce, cx);
        cx.timer_in(COMMIT_POINT_TIMEOUT_MS, Timer::ReadTimeout(self.handle()));
    }

    /// The primary has sent its commit point. Reads that wait for this response, or for an earlier one,
    /// continue.
    pub(super) fn resume_reads(&mut self, nonce: u64, cx: &mut Context) {
        if self.completeness() == Completeness::Incomplete {
            return self.fail_reads(Code::Reconfiguring, cx);
        }
        let answered: Vec<PendingRead> =
            self.activity.change(|queues| queues.reads.extract_if(.., |read| read.nonce <= nonce).collect());
        if self.completeness() == Completeness::PossiblyBehind && !answered.is_empty() {
            self.set_completeness(Completeness::Complete);
        }
        answered.iter().for_each(|read| self.read_now(&read.request, cx));
    }

    /// Refuses the reads that wait for the commit point.
    pub fn fail_reads(&mut self, code: Code, cx: &mut Context) {
        let reads = self.activity.change(|queues| std::mem::take(&mut queues.reads));
        reads.iter().for_each(|read| cx.refuse(&read.request, code));
    }

    /// The comparison with the other replicas (`comparison.rs`) has ended.
    pub fn on_compared(&mut self, result: Completeness, cx: &mut Context) {
        if self.completeness() == Completeness::Unchecked {
            self.set_completeness(result);
        }
        self.resume(cx);
    }
}

impl Chunk {
    /// Asks the primary of an epoch for its commit point.
    pub(super) fn request_commit_point(&self, primary: StoreId, epoch: Epoch, nonce: u64, cx: &mut Context) {
        cx.send(primary, Peer::AskCommit { handle: self.handle(), epoch, nonce });
    }

    /// Reads committed data.
    fn read_now(&self, request: &ClientRequest, cx: &mut Context) {
        let ClientChunk::Read { handle, offset, len, from_disk, .. } = request.msg else { unreachable!() };
        let from = offset.min(self.state.length as u64) as u32;
        let to = (offset.saturating_add(len as u64)).min(self.state.length as u64) as u32;
        if from >= to {
            return cx.reply(request.reply_to, ClientChunkReply::Data { pieces: vec![] });
        }
        if to > self.state.stored_length() {
            // The file was truncated, and the reader still has the old length.
            return cx.refuse(request, Code::BeyondEnd);
        }
        let parts = parts_of(self.state.extents.range(from, to), from, to);
        let reader =
            ReadFor::Client { to: request.reply_to, began: cx.now, len: to - from, from_disk: from_disk.0 };
        cx.read_ahead(handle, &self.state.extents, from..to, &reader);
        cx.read(handle, parts, reader);
    }

    fn stat_now(&self, request: &ClientRequest, cx: &mut Context) {
        let msg = ClientChunkReply::Stat {
            length: self.state.stored_length().into(),
            epoch: self.epoch(),
            committed: self.state.committed(),
            applied: self.durable,
            sealed: self.config().sealed,
        };
        cx.reply(request.reply_to, msg);
    }
}
