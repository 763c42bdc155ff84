//! The node of one store. `Node::step` finds the chunk of each event and passes it to its handler. Then it
//! carries out the tasks that handlers have queued, fires the timers that are due, and lets the log, the
//! checkpoint and the scrub continue.
//!
//! This folder handles only events that affect several chunks, or a chunk that does not exist yet. It may
//! import all others, and none imports it.

mod clients;
mod flow;
mod lease;
mod masters;
mod peers;
mod self_fence;
mod slow_stores;
mod views;

pub use views::{ChunkView, Stats};

use crate::chunks::Chunks;
use crate::context::copy_throttle::LatencyKind;
use crate::context::tombstones::Tombstones;
use crate::context::{ClientRequest, Context, ReplyTo, Task, Timer};
use crate::copy::receiver::IncomingCopies;
use crate::copy::sender::OutgoingCopies;
use crate::io::{DiskDone, Input, Outbox, Output};
use crate::replica::{Chunk, ChunkMut, Primary, ReplicaMut};
use crate::store::{OnDurable, OnWritten, Recovered, StoreEvent};
use crate::strips::Strips;
use crate::upkeep::{Checkpoint, Inventory, Mover, Scrub, Upkeep};
use common::limits::CHUNK_CLIENTS_MAX;
use common::{ChunkHandle, Code, Epoch, Span, StoreId, Time};
use flow::Notices;
use slow_stores::SlowStores;
use std::collections::BTreeSet;

/// Interval at which the store frees staged data whose `Write` has not come in time, in milliseconds.
const STAGING_CHECK_MS: u64 = 1000;

/// One store: its chunks, and the protocol that replicates them. It does no I/O: `step` receives events and
/// returns the actions to perform.
#[derive(Clone, Debug)]
pub struct Node {
    chunks: Chunks,
    cx: Context,
    incoming: IncomingCopies,
    outgoing: OutgoingCopies,
    strips: Strips,
    upkeep: Upkeep,
    /// `None` before `Input::BeginFlowControl`.
    notices: Option<Notices>,
    /// `None` before `Input::BeginFlowControl`.
    slow_stores: Option<SlowStores>,
    /// The disk stalls, so the store is out of service until it gets a new lease (`self_fence.rs`).
    is_self_fenced: bool,
    /// How often the masters had been recovered from an older state when they gave the last lease.
    generation: Option<u16>,
    reported_failure: bool,
    next_staging_check: Time,
}

impl Node {
    pub fn new(id: StoreId, mut recovered: Recovered) -> Node {
        let chunks = Chunks::recovered(recovered.chunks);
        let is_note = |handle: &ChunkHandle, epoch: &mut Epoch| {
            chunks.get(*handle).is_some_and(|chunk| chunk.corruption_marker() == Some(*epoch))
        };
        let corrupt: BTreeSet<_> =
            recovered.tombstones.extract_if(.., is_note).map(|(handle, _)| handle).collect();

        let upkeep = Upkeep {
            checkpoint: Checkpoint::new(recovered.checkpoint_sequence),
            mover: Mover::recovered(recovered.pinned_blocks, &chunks),
            scrub: Scrub::recovered(&corrupt),
            inventory: Inventory::default(),
        };

        let mut cx =
            Context::new(id, recovered.store, Tombstones::recovered(recovered.tombstones, recovered.horizon));
        cx.lists.corrupt_before_restart = corrupt;
        for chunk in chunks.iter().filter(|chunk| chunk.state.answers.len() > CHUNK_CLIENTS_MAX) {
            // The clients' idle times are unknown after a restart, so they count from the first step.
            cx.timers.set(Time(0), Timer::ExpireClients(chunk.handle()));
        }

        Node {
            chunks,
            cx,
            incoming: IncomingCopies::default(),
            outgoing: OutgoingCopies::default(),
            strips: Strips::default(),
            upkeep,
            notices: None,
            slow_stores: None,
            is_self_fenced: false,
            generation: None,
            reported_failure: false,
            next_staging_check: Time(0),
        }
    }

    /// Handles an event. The node learns of everything in this way, including the time.
    pub fn step(&mut self, now: Time, input: Input, out: &mut Outbox) {
        self.cx.now = self.cx.now.max(now);
        self.cx.out = std::mem::take(out);
        self.cx.stages.iter_mut().for_each(Vec::clear);
        self.cx.store.queue.set_time(self.cx.now);
        let earlier_outputs = self.cx.out.len();

        match self.watch_input(input) {
            Input::Client { conn, request, epoch, snapshot, msg, data } => {
                self.cx.link_share.on_written(self.cx.now, data.len() as u64);
                let reply_to = ReplyTo(conn, request);
                self.on_client_arrival(ClientRequest { reply_to, epoch, snapshot, msg, data })
            }
            Input::Peer { from, snapshot, msg, data } => {
                self.cx.peers.unreachable.remove(&from);
                self.cx.observe_snapshot(snapshot);
                self.watch_peer_message(from, &msg);
                self.on_peer_message(from, msg, data)
            }
            Input::PeerReset { peer } => self.on_peer_reset(peer),
            Input::PeerUnreachable { peer } => self.on_peer_unreachable(peer),
            Input::PeerBacklog { peer, is_bulk, oldest } => self.on_peer_backlog(peer, is_bulk, oldest),
            Input::BeginFlowControl => _ = self.notices.get_or_insert_default(),
            Input::StoresLost(stores) => self.cx.peers.lost = stores,
            Input::MasterAnswer { handle, number, answer } => self.on_master_answer(handle, number, answer),
            Input::ChunkCoded { handle, number, config } => self.on_coded(handle, number, config),
            Input::StillCoded { handle, number, answer } => {
                self.strips.on_answer(handle, number, answer, &mut self.cx)
            }
            Input::OverwritesReported { handle, is_done } => self.cx.on_overwrites_reported(handle, is_done),
            Input::Registered { session, next_chunk } => self.on_registered(session, next_chunk),
            Input::HeartbeatAnswered(answer) => self.on_heartbeat_answer(answer),
            Input::EndSession => self.leave_session(),
            Input::SelfFenced => self.self_fence(),
            Input::BeginInventories => self.upkeep.inventory.begin(self.cx.now),
            Input::CopiesListed { after, list } => {
                if let Ok(list) = &list {
                    self.upkeep.mover.trims.on_list(list, &self.chunks, self.cx.now);
                }
                self.upkeep.inventory.on_list(after, list, &self.chunks, &mut self.cx)
            }
            Input::FileLost(why) => self.cx.store.fail(why),
            Input::ForkAnswer { handle, number, epoch, to, snapshot } => {
                self.on_fork_answer(handle, number, epoch, to, snapshot)
            }
            Input::ChunkWithoutFile { handle, number } => self.on_chunk_without_file(handle, number),
            Input::BeginProbes => self.cx.store.queue.begin_probes(),
            Input::RecordStages => _ = self.cx.stages.get_or_insert_default(),
            Input::AssumeDisk(profile) => self.cx.store.queue.assume(profile),
            Input::ResumeScrub(cursor) => self.upkeep.scrub.resume(cursor),
            Input::ConnClosed(conn) => {
                self.cx.admission.on_conn_closed(conn);
                for event in self.cx.store.cancel_reads(conn) {
                    self.on_store_event(event);
                }
            }
            Input::Disk(done) => self.on_disk_done(done),
            Input::DiskWithCrcs(done, crcs) => {
                self.cx.store.on_crcs_computed(done.token, crcs);
                self.on_disk_done(done)
            }
            Input::Checkpoint { defragments } => self.upkeep.request_checkpoint(defragments),
            Input::Compact => {
                self.upkeep.mover.trims.force();
                self.upkeep.mover.compaction.force(&self.cx)
            }
            Input::DiskHasSpace { segments } => self.cx.store.set_allocatable_segments(segments),
            Input::BackgroundCap { bytes_per_s } => self.cx.link_share.set_cap(bytes_per_s),
            Input::Siblings(siblings) => self.cx.link_share.on_siblings(self.cx.now, siblings),
            Input::HostTraffic { .. } | Input::Wake => {}
        }

        self.finish_step();
        self.watch_speeds(earlier_outputs);
        *out = std::mem::take(&mut self.cx.out);
    }

    fn on_disk_done(&mut self, done: DiskDone) {
        for event in self.cx.store.on_disk_done(self.cx.now, done, &mut self.cx.out) {
            self.on_store_event(event);
            self.run_tasks();
        }
    }

    /// When `step` must be called again at the latest.
    pub fn deadline(&self) -> Option<Time> {
        let held = (self.cx.staged.bytes() > 0).then_some(self.next_staging_check);
        let disk = self.cx.store.log.next_due(self.cx.now).into_iter().chain(self.cx.store.queue.deadline());
        let upkeep = self.upkeep.scrub.due().into_iter().chain(self.upkeep.inventory.due());
        let upkeep = upkeep.chain(self.cx.link_share.deadline());
        self.cx.timers.next_deadline().into_iter().chain(held).chain(upkeep).chain(disk).min()
    }

    /// Runs a handler of a replica, if the store has it.
    fn with_replica<'a>(
        &'a mut self,
        handle: ChunkHandle,
        handler: impl FnOnce(&mut ReplicaMut<'a>, &mut Context),
    ) {
        if let Some(mut replica) = self.chunks.open(handle) {
            handler(&mut replica, &mut self.cx);
        }
    }

    /// Runs a handler of a chunk's primary, if that is this store.
    fn with_primary(
        &mut self,
        handle: ChunkHandle,
        handler: impl FnOnce(&mut Primary, &mut ChunkMut, &mut Context),
    ) {
        if let Some((primary, mut chunk)) = self.chunks.open(handle).and_then(ReplicaMut::into_primary) {
            handler(primary, &mut chunk, &mut self.cx);
        }
    }

    fn finish_step(&mut self) {
        self.run_tasks();
        while let Some(timer) = self.cx.timers.pop_due(self.cx.now) {
            self.on_timer(timer);
            self.run_tasks();
        }
        while let Some(pull) = self.cx.link_share.next_turn(self.cx.now) {
            self.on_timer(pull.timer());
            self.run_tasks();
        }
        self.admit_held_writes();

        let Node { chunks, cx, upkeep, .. } = self;
        if self.next_staging_check <= cx.now {
            self.next_staging_check = cx.now + Span::from_ms(STAGING_CHECK_MS);
            cx.store.free(cx.staged.expire(cx.now));
        }

        // A chunk needs only one acknowledgement for each step, however many writes have become durable.
        for chunk in
            std::mem::take(&mut cx.lists.acks_due).into_iter().filter_map(|handle| chunks.get(handle))
        {
            chunk.acknowledge(cx);
        }

        upkeep.checkpoint.drive(&mut upkeep.mover, chunks, cx);
        upkeep.scrub.drive(chunks, cx);
        upkeep.inventory.drive(cx);
        upkeep.mover.trims.ask_masters(chunks, cx);
        self.run_tasks();
        self.cx.store.start_due_ops(self.cx.now, &mut self.cx.out);

        if let Some(why) = self.cx.store.failure().filter(|_| !self.reported_failure).map(str::to_owned) {
            self.reported_failure = true;
            self.end_session();
            self.cx.out.push(Output::Failed(why));
        }

        for handle in self.chunks.take_stale_tokens() {
            self.cx.validity_tokens.clear(handle, &mut self.cx.out);
        }
    }

    fn run_tasks(&mut self) {
        loop {
            let Node { chunks, cx, strips, .. } = self;
            let Some(task) = cx.tasks.pop_front() else {
                if strips.dispatch_next(chunks, cx) { continue } else { return }
            };

            match task {
                Task::ResumeRequests(handle) => {
                    let waiting = chunks.open(handle).map(|mut replica| replica.chunk.take_waiting());
                    waiting.into_iter().flatten().for_each(|request| self.on_client_request(request));
                }
                Task::AddFork { state, has_unsaved_checksums } => {
                    chunks.replace(Chunk::new(state), cx).chunk.has_unsaved_checksums = has_unsaved_checksums
                }
                Task::RemoveReplica(order) => self.remove_replica(order, OnDurable::None),
                Task::ConfigChanged(handle, epoch) => {
                    self.incoming.end_if_older(handle, epoch, chunks, cx);
                    self.upkeep.mover.trims.on_config(handle, chunks, cx.now);
                }
                Task::ReportCorrupt(handle) => self.on_corrupt(handle),
                Task::ScrubRead(read) => self.upkeep.scrub.on_read(read, chunks, cx),
                Task::RangeRead { number, position, result } => {
                    strips.on_read(number, position, result, chunks, cx)
                }
                Task::ReadBack { handle, number, result } => {
                    strips.on_read_back(handle, number, result, chunks, cx)
                }
                Task::MoveRead(index, result) => self.upkeep.mover.on_read(index, result, cx),
                Task::PagesLoaded(request) => match chunks.open(request.handle()) {
                    Some(mut replica) => replica.on_pages_loaded(*request, cx),
                    None => self.on_unknown_chunk(*request),
                },
            }
        }
    }

    fn on_timer(&mut self, timer: Timer) {
        let Node { chunks, cx, .. } = self;
        match timer {
            Timer::AckTimeout(handle) => self.with_primary(handle, Primary::check_ack_timeouts),
            Timer::ReviewWaits => self.review_waits(),
            Timer::IdleCommit(handle) => self.with_primary(handle, Primary::send_commit_point),
            Timer::FenceWait(handle) => self.with_primary(handle, Primary::on_fence_timer),
            Timer::RetryQuery(handle) => self.with_primary(handle, Primary::retry_after_refusal),
            Timer::Retransmit(handle) => self.with_primary(handle, Primary::retransmit_refused),
            Timer::PauseTimeout(handle) => self.with_primary(handle, Primary::on_pause_timeout),
            Timer::ReportCorrupt(handle) => self.with_replica(handle, ReplicaMut::report_corrupt_again),
            // Refuse all waiting reads, so that the clients try other replicas. That includes reads that have
            // not timed out yet, which is harmless.
            Timer::ReadTimeout(handle) => {
                self.with_replica(handle, |r, cx| r.chunk.fail_reads(Code::Reconfiguring, cx))
            }
            Timer::RetryComparison(handle) => {
                if let Some(result) = cx.on_comparison_timer(handle) {
                    self.with_replica(handle, |r, cx| r.chunk.on_compared(result, cx));
                }
            }
            Timer::ForkStep(handle) => {
                let to = chunks.get(handle).and_then(|replica| replica.primary()?.fork_handle());
                let target = to.map(|to| chunks.fork_target(to, cx)).unwrap_or_default();
                self.with_primary(handle, |primary, chunk, cx| primary.continue_fork(chunk, target, cx));
            }
            Timer::ExpireClients(handle) => {
                let until = cx.take_idle_clients(handle);
                self.with_replica(handle, |r, cx| r.chunk.expire_clients(until, cx));
            }
            Timer::RetrySwitch(handle) => self.with_primary(handle, Primary::on_switch_timer),
            Timer::JobStep(handle) => self.strips.on_job_timer(handle, chunks, cx),
            Timer::GatherTimeout(number) => self.strips.on_gather_timer(number, chunks, cx),
            Timer::RetryCopy(handle) => self.incoming.on_timer(handle, chunks, cx),
            Timer::SendCopy(handle) => self.outgoing.on_timer(handle, chunks, cx),
            // `finish_step` continues the checkpoint after every step.
            Timer::MoverStep => {}
        }
    }

    fn on_store_event(&mut self, event: StoreEvent) {
        let Node { chunks, cx, upkeep, .. } = self;
        match event {
            StoreEvent::Flushed(latency, bulk) => {
                let kind = if bulk { LatencyKind::BulkFlush } else { LatencyKind::Flush };
                cx.copy_throttle.record_latency(cx.now, kind, latency);
            }
            StoreEvent::Durable(ticket) => self.on_durable(ticket),
            StoreEvent::Written(OnWritten::Staged(request, index)) => {
                if let Some(mut replica) =
                    cx.on_piece_written(request, index).and_then(|handle| chunks.open(handle))
                {
                    replica.chunk.resume(cx);
                    replica.chunk.append_queued(cx);
                }
            }
            StoreEvent::Written(OnWritten::Fetched(handle, serial, index, blocks)) => {
                match chunks.open(handle) {
                    Some(mut replica) => replica.on_fetched_written(serial, index, blocks, cx),
                    None => cx.store.free(vec![blocks]),
                }
            }
            StoreEvent::Written(OnWritten::Copied(copy, blocks)) => {
                self.incoming.on_written(copy, blocks, chunks, cx)
            }
            StoreEvent::Written(OnWritten::WrittenBack(number)) => {
                upkeep.checkpoint.write_back.on_written(number, chunks, cx)
            }
            StoreEvent::Written(OnWritten::Built(handle, blocks)) => {
                self.strips.on_written(handle, blocks, cx)
            }
            StoreEvent::Written(OnWritten::Moved) => upkeep.mover.on_written(),
            StoreEvent::Read(job, result) => cx.on_read(job, result),
            StoreEvent::Checkpoint(done) => upkeep.checkpoint.on_done(done, &mut upkeep.mover, cx),
        }
    }

    fn on_durable(&mut self, ticket: OnDurable) {
        match ticket {
            OnDurable::None => {}
            OnDurable::Free(blocks) => self.cx.store.free(blocks),
            OnDurable::Installed(copy, nonce, blocks) => {
                self.cx.store.free(blocks);
                self.incoming.on_installed(copy, nonce, &self.chunks, &mut self.cx);
            }
            OnDurable::Built(handle, epoch, blocks) => {
                self.cx.store.free(blocks);
                self.strips.on_installed(handle, epoch, &mut self.chunks, &mut self.cx);
            }
            OnDurable::Forked { of, epoch, to } => {
                let target = self.chunks.fork_target(to, &self.cx);
                self.with_replica(of, |r, cx| r.on_fork_durable(epoch, to, target, cx));
            }
            OnDurable::Removal(order) => self.on_removal_durable(order),
            OnDurable::Write(handle, point) => {
                self.with_replica(handle, |r, cx| r.on_write_durable(point, cx))
            }
            OnDurable::Config(handle, epoch) => {
                self.with_replica(handle, |r, cx| r.on_config_durable(epoch, cx))
            }
            OnDurable::TailTruncated(handle, epoch) => {
                self.with_replica(handle, |r, cx| r.on_tail_truncated(epoch, cx))
            }
        }
    }
}
