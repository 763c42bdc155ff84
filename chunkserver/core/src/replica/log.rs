//! A chunk's records in the store's log: its configuration, its writes, and its commit point.

use crate::context::{Context, Task};
use crate::io::{NumberedWrite, Stage};
use crate::replica::{ChunkMut, ReplicaMut};
use crate::store::OnDurable;
use crate::store::alloc::Blocks;
use crate::store::format::{Record, RecordPlace};
use common::limits::{CHUNK_CLIENTS_MAX, COMMIT_LOGGED_EVERY};
use common::wire::ChunkConfig;
use common::wire::chunk_chunk::{LogPoint, WriteOp};
use common::{Mutant, Serial};

impl ChunkMut<'_> {
    /// Replaces the configuration. The new one is durable with the next batch of the log.
    pub(super) fn set_config(&mut self, config: ChunkConfig, ticket: OnDurable, cx: &mut Context) {
        let config = ChunkConfig { wait_ms: 0, ..config };
        let is_new_epoch = config.epoch != self.epoch();
        cx.store.record(&Record::Config(config.clone()), ticket);
        let state = self.state_mut();
        state.config = config;
        state.removed = false;
        if cx.lists.is_corrupt(self.handle()) {
            self.log_corruption_marker(cx);
        }
        cx.defer(Task::ConfigChanged(self.handle(), self.epoch()));
        if is_new_epoch {
            self.discard_queued_applies(cx);
        }
    }

    /// Adds the next record to the uncommitted ones and to the log.
    pub(super) fn append(&mut self, op: WriteOp, place: RecordPlace, cx: &mut Context) {
        if let RecordPlace::Runs(runs) = &place {
            for run in runs {
                cx.store.crcs.set(run.segment, run.block, &run.crcs);
            }
        }
        let handle = self.handle();
        let ticket = OnDurable::Write(handle, (op.origin, op.serial));
        let record = Record::Write { handle, op, place };
        cx.store.record(&record, ticket);
        let Record::Write { op, place, .. } = record else { unreachable!() };
        self.state_mut().push(op, place);
    }

    /// Removes the uncommitted records after `keep` durably. Their blocks become free after that.
    pub(super) fn truncate_tail(&mut self, keep: Serial, ticket: OnDurable, cx: &mut Context) {
        let handle = self.handle();
        let committed = self.state.committed();
        let keep = keep.max(committed);
        let blocks = self.state_mut().truncate_tail(keep);
        self.durable = self.durable.min(keep);
        cx.store.record(&Record::TruncateTail { handle, keep }, ticket);
        if !blocks.is_empty() {
            cx.store.record(&Record::Committed { handle, serial: committed }, OnDurable::Free(blocks));
        }
    }

    /// Advances the commit point. Blocks with overwritten data become free only when the log contains the new
    /// commit point, since recovery with the old one still needs them.
    pub(super) fn commit_up_to(&mut self, serial: Serial, cx: &mut Context) {
        // The copy of a removed replica must not change: a new copy may build on it and refer to its blocks.
        if self.state.removed {
            return;
        }
        if serial > self.state.last_point().1 {
            // A record is committed only after all replicas have acknowledged it. So this store has lost it:
            // its disk has not kept what was flushed, or recovery took damage to the last batch of the log
            // for a write that was never complete.
            self.mark_incomplete(cx);
        }

        // Only records that are durable on this store can count as committed here.
        let serial = serial.min(self.durable);
        if serial <= self.state.committed() {
            return;
        }

        let is_primary = self.config().primary == cx.id;
        for record in self.state.tail.iter().take_while(|record| record.op.serial <= serial) {
            if is_primary {
                cx.counters.writes_as_primary += 1;
            } else {
                cx.counters.writes_as_secondary += 1;
            }
            cx.counters.written_bytes += u64::from(record.op.len);
        }

        let freed = self.state_mut().commit(serial);
        for (segment, block) in freed.shared {
            cx.store.alloc.add_reference(Blocks { segment, block, count: 1 });
        }
        self.expire_clients_if_many(cx);

        let overdue = serial.0 - self.logged_commit.0 >= COMMIT_LOGGED_EVERY;
        if Mutant::FreeAtCommit.on() {
            cx.store.free(freed.free);
        } else if !freed.free.is_empty() || overdue {
            self.log_commit(OnDurable::Free(freed.free), cx);
        }
    }

    /// Adds the commit point to a later batch of the log.
    pub(super) fn log_commit(&mut self, ticket: OnDurable, cx: &mut Context) {
        self.logged_commit = self.state.committed();
        let record = Record::Committed { handle: self.handle(), serial: self.logged_commit };
        cx.store.record_later(&record, ticket, cx.now);
    }

    /// Schedules the expiry of idle clients if the chunk's reply cache is large. Called after commits and
    /// after a copy is installed.
    pub fn expire_clients_if_many(&self, cx: &mut Context) {
        if self.state.answers.len() > CHUNK_CLIENTS_MAX {
            cx.schedule_client_expiry(self.handle(), self.state.committed());
        }
    }

    /// Evicts the cached replies of clients that have written nothing after the write `until`.
    pub fn expire_clients(&mut self, until: Option<Serial>, cx: &mut Context) {
        if let Some(until) = until {
            self.state_mut().forget_clients(until);
        }
        self.expire_clients_if_many(cx);
    }
}

impl ReplicaMut<'_> {
    pub fn on_write_durable(&mut self, point: LogPoint, cx: &mut Context) {
        let (origin, serial) = point;
        let chunk = &mut self.chunk;
        // A takeover may have removed the record in the meantime.
        let Some(record) = chunk.state.tail_record(serial).filter(|r| r.op.origin == origin) else { return };
        cx.record_stage(Stage::Durable(NumberedWrite::of(chunk.handle(), &record.op)));
        chunk.durable = chunk.durable.max(serial);
        match self.primary {
            Some(primary) => primary.on_write_durable(chunk, cx),
            None => drop(cx.lists.acks_due.insert(chunk.handle())),
        }
    }
}
