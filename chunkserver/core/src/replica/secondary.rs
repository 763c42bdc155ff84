//! The secondary of a chunk. It adds the primary's writes to its log in the order of their sequence numbers,
//! and acknowledges them when they are durable. In a takeover (`takeover.rs`), it reports its uncommitted
//! records, and removes those that the new primary does not adopt.

use crate::context::Context;
use crate::replica::primary::takeover::TailReport;
use crate::replica::{Chunk, ChunkMut, ReplicaMut};
use crate::store::format::{Inline, Record, RecordPlace};
use crate::store::state::TailRecord;
use crate::store::{OnDurable, SpaceClass};
use bytes::Bytes;
use common::limits::CHUNK_WINDOW;
use common::wire::chunk_chunk::{Origin, Peer, WriteOp};
use common::wire::{ChunkConfig, Piece};
use common::{Code, Epoch, Mutant, Serial, StoreId};

/// A write from the primary that waits for an earlier one, or for its own data.
#[derive(Clone, Debug)]
pub(crate) struct QueuedApply {
    pub op: WriteOp,
    pub from: StoreId,
    pub inline: Option<(Piece, Bytes)>,
}

/// A write from the primary, as it arrives.
pub(crate) struct Apply {
    pub write: QueuedApply,
    pub epoch: Epoch,
    /// The origin of the preceding record, for the log matching check.
    pub prev_origin: Origin,
    /// The primary's commit point.
    pub committed: Serial,
}

impl Chunk {
    pub fn refuse_apply(&self, to: StoreId, code: Code, cx: &mut Context) {
        cx.refuse_apply(to, self.handle(), Some(&self.state), code);
    }

    /// Acknowledges the durable writes to the primary.
    pub fn acknowledge(&self, cx: &mut Context) {
        let ChunkConfig { handle, epoch, primary, .. } = *self.config();
        if primary != cx.id && !self.state.removed {
            cx.send(primary, Peer::Applied { handle, epoch, serial: self.durable });
        }
    }
}

impl ChunkMut<'_> {
    pub fn on_apply(&mut self, apply: Apply, cx: &mut Context) {
        let from = apply.write.from;
        if let Err(code) = self.accept_apply(apply, cx) {
            self.refuse_apply(from, code, cx);
        }
    }

    fn accept_apply(
        &mut self,
        Apply { write, epoch, prev_origin: after, committed }: Apply,
        cx: &mut Context,
    ) -> Result<(), Code> {
        if !self.has_primary(write.from, epoch) {
            return Err(if epoch > self.epoch() { Code::UnknownEpoch } else { Code::StaleEpoch });
        }

        // As in Raft, each record names the one before it, and a store with a different one refuses.
        // Otherwise two replicas with different records could acknowledge all later ones, and the
        // difference would stay undetected.
        let serial = write.op.serial;
        let before = self
            .activity
            .applies
            .back()
            .map_or(self.state.last_point(), |last| (last.op.origin, last.op.serial));
        if serial.0 == before.1.0 + 1 && after != before.0 && !Mutant::LedAsNew.on() {
            return Err(Code::Reconfiguring);
        }

        self.commit_up_to(committed, cx);
        let last = self.state.last_point().1;
        if serial <= last {
            let same = |r: &TailRecord| r.op.origin == write.op.origin && r.op.request == write.op.request;
            if serial > self.state.committed() && !self.state.tail_record(serial).is_some_and(same) {
                return Err(Code::Reconfiguring);
            }
            cx.lists.acks_due.insert(self.handle());
            return Ok(());
        }

        let expected = last.0 + 1 + self.activity.applies.len() as u64;
        if serial.0 < expected {
            // The primary has sent a queued write again. If its data is being fetched, the request may be
            // lost. If the data or the space for it was missing, it may be available now.
            if self.is_fetching() {
                self.retry_fetch_if_late(cx)
            } else {
                self.append_queued(cx)
            }
            return Ok(());
        }
        if serial.0 > expected {
            return Err(Code::Gap);
        }

        if self.activity.applies.len() >= CHUNK_WINDOW {
            return Err(Code::Busy);
        }
        if write.inline.is_some() {
            // Inline data needs space only when a checkpoint writes it back from the log. If there is none
            // now, the write must be refused now.
            cx.store.check_space(write.op.len, SpaceClass::Reserved)?;
        }

        self.activity.change(|queues| queues.applies.push_back(write));
        self.append_queued(cx);
        Ok(())
    }

    /// Adds the queued writes to the log in order, up to the first one whose data is missing.
    pub fn append_queued(&mut self, cx: &mut Context) {
        while let Some(QueuedApply { op, from, inline }) = self.activity.applies.front() {
            let place = match inline {
                Some((piece, data)) => {
                    RecordPlace::Inline { data: Inline(data.clone()), crcs: piece.crcs.clone() }
                }
                None if self.is_fetching() => return,
                None if cx.staged.complete_len(op.request) == Some(op.len) => {
                    cx.staged.take_write(op.request)
                }
                None if cx.staged.register_waiter(op.request, op.len, self.handle()) => return,
                None => return self.start_fetch(*from, op.serial, cx),
            };
            let op = self.activity.change(|queues| queues.applies.pop_front()).expect("there is a front").op;
            self.append(op, place, cx);
        }
    }

    /// Drops the writes of a primary that are not in the log yet.
    pub fn discard_queued_applies(&mut self, cx: &mut Context) {
        self.end_fetch(cx);
        self.activity.change(|queues| queues.applies.clear());
    }

    /// The primary has sent its commit point, in response to a request if `nonce` is not 0.
    pub fn on_commit(
        &mut self,
        from: StoreId,
        epoch: Epoch,
        committed: Serial,
        nonce: u64,
        cx: &mut Context,
    ) {
        if !self.has_primary(from, epoch) {
            return;
        }
        self.commit_up_to(committed, cx);
        if self.state.tail.is_empty() && self.logged_commit < self.state.committed() {
            // Log the commit point, so that after a restart the store can serve reads without asking the
            // primary.
            self.log_commit(OnDurable::None, cx);
        }
        if nonce > 0 {
            self.resume_reads(nonce, cx);
        }
    }

    /// The primary makes this replica remove its records after `keep`.
    pub fn on_adopt(
        &mut self,
        from: StoreId,
        epoch: Epoch,
        keep: Serial,
        committed: Serial,
        cx: &mut Context,
    ) {
        if self.has_primary(from, epoch) {
            self.discard_queued_applies(cx);
            self.commit_up_to(committed, cx);
            self.truncate_tail(keep, OnDurable::TailTruncated(self.handle(), epoch), cx);
        }
    }
}

impl ReplicaMut<'_> {
    /// A primary announces the known epoch or a later one. This store records it durably, and
    /// `on_config_durable` answers.
    pub fn on_new_epoch(&mut self, config: ChunkConfig, cx: &mut Context) {
        if self.primary.as_ref().is_some_and(|primary| primary.is_deleted()) && config.sealed.is_none() {
            // This store may have promised a client that no further write is acknowledged, so it does not
            // answer. The new primary then asks the masters, and learns that the chunk is deleted. Sealed
            // chunks are exempt: their new primary asks the masters anyway, and a snapshot may need the
            // takeover.
            return;
        }

        let epoch = config.epoch;
        let ticket = OnDurable::Config(config.handle, config.epoch);
        if epoch > self.chunk.epoch() {
            self.step_down(Code::Reconfiguring, cx);
            self.chunk.fail_reads(Code::Reconfiguring, cx);
            self.chunk.set_config(config, ticket, cx);
            if Mutant::TailBeforeDurable.on() {
                self.on_config_durable(epoch, cx);
            }
        } else {
            // The primary has repeated its message, and the first record may not be durable yet. Write
            // another one, since the answer must wait until the epoch is durable.
            cx.store.record(&Record::Config(config), ticket);
            self.chunk.discard_queued_applies(cx);
        }
    }

    /// A configuration is durable on this store, and with it all earlier records of the log. So the primary
    /// can continue its takeover, and a secondary can report its uncommitted records.
    pub fn on_config_durable(&mut self, epoch: Epoch, cx: &mut Context) {
        let ChunkConfig { handle, primary: to, .. } = *self.chunk.config();
        match self.primary {
            _ if self.chunk.epoch() != epoch => {}
            Some(primary) => primary.on_epoch_durable(&mut self.chunk, cx),
            None => {
                let TailReport { committed, tail, last } = TailReport::of(&self.chunk.state);
                cx.send(to, Peer::Tail { handle, epoch, committed, tail, last });
            }
        }
    }

    /// The removal of records is durable, so this replica confirms it.
    pub fn on_tail_truncated(&mut self, epoch: Epoch, cx: &mut Context) {
        if self.chunk.epoch() == epoch && self.primary.is_none() {
            cx.send(self.chunk.config().primary, Peer::Adopted { handle: self.chunk.handle(), epoch });
        }
    }
}
