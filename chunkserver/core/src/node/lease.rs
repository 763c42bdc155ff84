//! Begins, extends and ends the node's lease, which the code calls a session. `renewal.rs` decides when, and
//! in which order the parts of a renewal take effect. Only while the lease holds, the store serves reads and
//! is the primary of chunks.

use crate::io::Output;
use crate::node::Node;
use crate::server::renewal::{HeartbeatAnswer, RenewalStep, Renewed};
use crate::store::OnDurable;
use common::wire::chunk_master::ReplicaRemoval;
use common::wire::local::{Head, ValidityUpdate};
use common::{ChunkHandle, ClientId, Mutant, SessionId, Span};
use std::collections::BTreeSet;

impl Node {
    /// Requires the masters' confirmation even for chunks created during the current lease, as stores of
    /// earlier releases do.
    pub fn confirm_young_chunks(&mut self) {
        self.cx.young_chunks.require_confirmation();
    }

    /// The fenced clients whose writes this store has admitted as primary but not committed, each with the
    /// chunk.
    pub fn pending_fenced_writers(&self) -> Vec<(ClientId, ChunkHandle)> {
        let busy = self.cx.lists.busy.iter().filter_map(|handle| self.chunks.get(*handle));
        let writers = busy.flat_map(|chunk| {
            chunk.state.tail.iter().map(|record| (record.op.request.client, chunk.handle()))
        });
        let fenced = writers.filter(|(id, _)| self.cx.lease.fences().covering(*id).is_some());
        fenced.collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// The masters have registered the store. Chunks that they create from now on have this handle or a
    /// higher one.
    pub(super) fn on_registered(&mut self, session: SessionId, next_chunk: ChunkHandle) {
        // The store may have created older chunks and lost its records of them in a power failure, while the
        // other replicas still have theirs. So it becomes the primary of an older chunk only through a
        // takeover, even if it has nothing of the chunk.
        self.cx.first_new_chunk.get_or_insert(next_chunk);
        self.cx.young_chunks.on_new_lease(session, next_chunk);
        self.cx.query_numbers.on_new_lease();
        self.cx.lease.begin(session);
    }

    pub(super) fn on_heartbeat_answer(&mut self, answer: HeartbeatAnswer) {
        let steps = self.cx.lease.on_answer(answer);
        self.renew(steps);
    }

    pub(super) fn on_removal_durable(&mut self, removal: ReplicaRemoval) {
        let steps = self.cx.lease.on_removal_durable(removal);
        self.renew(steps);
    }

    fn renew(&mut self, steps: Vec<RenewalStep>) {
        for step in steps {
            match step {
                RenewalStep::Snapshot(number) => self.cx.observe_snapshot(number),
                RenewalStep::Truncate(chunks) => self.on_truncated(chunks),
                RenewalStep::Remove(removals) => removals
                    .into_iter()
                    .for_each(|order| self.remove_replica(order, OnDurable::Removal(order))),
                RenewalStep::RepairsAndJobs(repairs, jobs) => {
                    self.incoming.on_repairs(repairs, &mut self.upkeep, &mut self.chunks, &mut self.cx);
                    self.strips.on_jobs(jobs, &mut self.chunks, &mut self.cx);
                }
                RenewalStep::Extend(renewed, next_chunk) => self.on_renewed(renewed, next_chunk),
            }
        }
    }

    fn on_renewed(&mut self, mut renewed: Renewed, next_chunk: ChunkHandle) {
        renewed.fences.uncommitted_writes = self.pending_fenced_writers();
        let age = Span::from_ms(self.cx.store.config().tombstone_horizon_ms);
        self.cx.tombstones.on_next_chunk(self.cx.now, next_chunk, age);
        let session = renewed.session;
        let until = renewed.until;
        let generation = session.generation();
        if self.generation.replace(generation).is_some_and(|before| before < generation) {
            // The masters were recovered from an older state, and may not know chunks that they created
            // before. The store must not create any of these at a client's request.
            self.cx.first_new_chunk = Some(next_chunk);
        }
        self.is_self_fenced = false;
        self.cx.out.push(Output::Validity(ValidityUpdate::Head(Head { session, until })));
        self.cx.out.push(Output::Renewed(renewed));
    }

    /// The store's disk stalls: ends the lease here, after which the masters may end it, too.
    pub(super) fn leave_session(&mut self) {
        if !Mutant::AsideServes.on() {
            self.end_session();
        }
        self.cx.out.push(Output::SessionOver(self.cx.lease.session()));
    }

    pub(super) fn end_session(&mut self) {
        self.cx.lease.end();
        self.cx.out.push(Output::Validity(ValidityUpdate::Head(Head::default())));
    }

    /// The masters report that files were truncated within these chunks, or, with `None`, in any chunk of
    /// which this store is primary. It asks them for the length before the next write (`truncations.rs`).
    fn on_truncated(&mut self, handles: Option<Vec<ChunkHandle>>) {
        if Mutant::CutUnheard.on() {
            return;
        }
        for handle in handles.iter().flatten() {
            self.upkeep.mover.trims.on_truncated(*handle, &self.chunks);
        }
        // A response of the masters that is on its way may make this store a primary, and may be older than
        // the truncation.
        let may_lead = self.chunks.iter().filter(|chunk| chunk.primary().is_some() || chunk.has_open_query());
        let mut unconfirmed = std::mem::take(&mut self.cx.lists.unconfirmed_lengths);
        unconfirmed.retain(|&handle| self.chunks.contains(handle) || self.cx.may_be_created(handle));
        for handle in handles.unwrap_or_else(move || may_lead.map(|chunk| chunk.handle()).collect()) {
            unconfirmed.insert(handle);
            self.with_primary(handle, |primary, _, _| primary.on_truncated());
        }
        self.cx.lists.unconfirmed_lengths = unconfirmed;
    }
}

#[cfg(test)]
mod tests;
