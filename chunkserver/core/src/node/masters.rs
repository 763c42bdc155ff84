//! Passes the masters' responses to their chunks, and creates or removes replicas as the masters decide.

use crate::node::Node;
use crate::store::OnDurable;
use common::wire::ChunkConfig;
use common::wire::chunk_master::ReplicaRemoval;
use common::wire::strips::CodedConfig;
use common::{ChunkHandle, Code, Epoch, Mutant, Refusal};
use std::num::NonZeroU32;

impl Node {
    pub(super) fn on_master_answer(
        &mut self,
        handle: ChunkHandle,
        number: NonZeroU32,
        answer: Result<ChunkConfig, Refusal>,
    ) {
        let Some(mut replica) = self.chunks.open(handle) else { return };
        let cx = &mut self.cx;
        // A strip's only query is a corruption report, which repeats until the strip is replaced. The
        // response needs no handling.
        if !replica.chunk.close_query(number) || handle.is_strip() {
            return;
        }

        let answer = match answer {
            // Between two leases, the store may have been removed from the chunk without being told. So a
            // configuration from before counts as no answer.
            Ok(_) if cx.query_numbers.is_of_earlier_lease(number) => {
                Err(Refusal::new(Code::Unavailable, handle))
            }
            // The response is older than the removal or deletion that set the tombstone.
            Ok(config) if config.epoch < cx.tombstones.min_epoch(handle) && !Mutant::LateAnswer.on() => {
                Err(Refusal::new(Code::StaleEpoch, handle))
            }
            answer => answer,
        };

        match answer {
            Ok(config) if replica.chunk.is_placeholder() && config.members.contains(&cx.id) => {
                // This store has nothing of the chunk, so it creates an empty one, whatever the epoch. When
                // the configuration is durable, it reports its records to the primary, which may wait for
                // that in a takeover.
                let is_first_primary =
                    config.primary == cx.id && config.epoch.number() == 1 && cx.is_new_chunk(handle);
                let ticket = OnDurable::Config(handle, config.epoch);
                let mut replica = self.chunks.create(config, ticket, cx);
                replica.chunk.set_confirmed(cx.current_lease());
                if is_first_primary {
                    replica.lead_new_chunk(cx.now);
                }
                replica.chunk.resume(cx);
            }
            Err(_) if replica.chunk.is_placeholder() => {
                replica.on_master_answer(answer, cx);
                self.chunks.remove(handle, cx);
            }
            _ => replica.on_master_answer(answer, cx),
        }
    }

    /// The masters answer that a chunk is coded. So a replica of an earlier epoch is removed, and none is
    /// created.
    pub(super) fn on_coded(&mut self, handle: ChunkHandle, number: NonZeroU32, config: CodedConfig) {
        if handle != config.handle || self.cx.query_numbers.is_of_earlier_lease(number) {
            return self.on_master_answer(handle, number, Err(Refusal::new(Code::Unavailable, handle)));
        }

        let Some(mut replica) = self.chunks.open(handle) else { return };
        let cx = &mut self.cx;
        if !replica.chunk.close_query(number) {
            return;
        }
        let epoch = config.epoch;
        if replica.chunk.epoch() > epoch {
            // The answer is late, and the chunk has replicas again.
            return replica.on_master_answer(Err(Refusal::new(Code::Reconfiguring, handle)), cx);
        }

        let waiting = replica.chunk.take_waiting();
        let is_member = self.strips.confirm_config(config, cx);
        if replica.chunk.is_placeholder() {
            self.chunks.remove(handle, cx);
        } else if !replica.chunk.state.removed {
            self.remove_replica(ReplicaRemoval { handle, epoch, discard: false }, OnDurable::None);
        }

        for request in waiting {
            if is_member {
                self.on_client_request(request)
            } else {
                self.cx.refuse(&request, Code::StaleEpoch)
            }
        }
    }

    /// The chunk no longer belongs to a file. Refuses waiting writes, but retries waiting reads, which may be
    /// for a snapshot.
    pub(super) fn on_chunk_without_file(&mut self, handle: ChunkHandle, number: NonZeroU32) {
        let Some(mut replica) = self.chunks.open(handle) else { return };
        let reads = replica.chunk.take_waiting_reads();
        self.on_master_answer(handle, number, Err(Refusal::new(Code::NoSuchChunk, handle)));
        reads.into_iter().for_each(|request| self.on_client_request(request));
    }

    pub(super) fn on_fork_answer(
        &mut self,
        handle: ChunkHandle,
        number: NonZeroU32,
        epoch: Epoch,
        to: Option<ChunkConfig>,
        snapshot: u64,
    ) {
        let cx = &mut self.cx;
        let target = to.as_ref().map(|to| self.chunks.fork_target(to.handle, cx));
        let Some(mut replica) = self.chunks.open(handle) else { return };
        if !replica.chunk.close_query(number) {
            return;
        }
        cx.observe_snapshot(snapshot);
        if let Some((primary, mut chunk)) = replica.into_primary() {
            primary.on_fork_reply(&mut chunk, epoch, snapshot, to, target.unwrap_or_default(), cx);
            primary.continue_seal(&mut chunk, cx);
            primary.query_postponed_length(&mut chunk, cx);
        } else {
            // This store is no longer the primary. Resume the requests that could not query the masters while
            // this query was pending.
            self.with_replica(handle, |replica, cx| replica.chunk.resume(cx));
        }
    }

    /// Removes a replica or strip, and ends a copy to this store that cannot succeed any more.
    pub(super) fn remove_replica(&mut self, order: ReplicaRemoval, ticket: OnDurable) {
        let Node { chunks, cx, incoming, strips, .. } = self;
        strips.on_removal(order, cx);
        incoming.end_if_older(order.handle, order.epoch, chunks, cx);
        // Abort an incoming copy, which may build on the discarded data. If only a placeholder is removed,
        // the copy continues: otherwise clients that mistake this store for a replica could prevent it from
        // becoming one.
        if chunks.remove_replica(order, ticket, cx) {
            incoming.end(order.handle, chunks, cx);
        }
    }

    /// The data of a chunk does not match its checksums, so the masters must replace it.
    pub(super) fn on_corrupt(&mut self, handle: ChunkHandle) {
        let Some(chunk) = self.chunks.get(handle).filter(|chunk| !chunk.is_placeholder()) else { return };
        let tombstone = self.cx.tombstones.min_epoch(handle);
        if chunk.state.removed && chunk.epoch() < tombstone && !handle.is_strip() && !Mutant::CorruptBase.on()
        {
            // An outdated replica is only useful as the base of an incremental copy, so discard a corrupt
            // one.
            return self
                .remove_replica(ReplicaRemoval { handle, epoch: tombstone, discard: true }, OnDurable::None);
        }
        self.incoming.on_corrupt_base(handle, &mut self.chunks, &mut self.cx);
        self.with_replica(handle, |replica, cx| replica.mark_corrupt(cx));
    }
}
