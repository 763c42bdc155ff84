//! Begins, extends and ends the node's lease, which the code calls a session. `renewal.rs` decides when, and in
//! which order the parts of a renewal take effect. Only while the lease holds, the store serves reads and is the
//! primary of chunks.

use crate::Node;
use crate::io::{Outbox, Output};
use crate::server::renewal::{HeartbeatAnswer, RenewalStep, Renewed};
use common::wire::chunk_master::ReplicaRemoval;
use common::wire::local::{Head, ValidityUpdate};
use common::{ChunkHandle, Mutant, SessionId, Span};

impl Node {
    /// The masters have registered the store. Chunks that they create from now on have this handle or a
    /// higher one.
    pub(crate) fn on_registered(&mut self, session: SessionId, next_chunk: ChunkHandle) {
        // The store may have created older chunks and lost its records of them in a power failure, while the
        // other replicas still have theirs. So it becomes the primary of an older chunk only through a
        // takeover, even if it has nothing of the chunk.
        self.first_chunk.get_or_insert(next_chunk);
        self.chunks.on_new_lease();
        self.lease.begin(session);
    }

    pub(crate) fn on_heartbeat_answer(&mut self, answer: HeartbeatAnswer, out: &mut Outbox) {
        let steps = self.lease.on_answer(answer);
        self.renew(steps, out);
    }

    pub(crate) fn on_removal_durable(&mut self, removal: ReplicaRemoval, out: &mut Outbox) {
        let steps = self.lease.on_durable(removal);
        self.renew(steps, out);
    }

    fn renew(&mut self, steps: Vec<RenewalStep>, out: &mut Outbox) {
        for step in steps {
            match step {
                RenewalStep::Snapshot(number) => self.snapshot_taken(number),
                RenewalStep::Truncate(chunks) => self.on_truncated(chunks),
                RenewalStep::Remove(removals) => self.on_removals(removals, out),
                RenewalStep::Copy(repairs) => self.repairs(repairs, out),
                RenewalStep::Extend(renewed, next_chunk) => self.on_renewed(renewed, next_chunk, out),
            }
        }
    }

    fn on_renewed(&mut self, renewed: Renewed, next_chunk: ChunkHandle, out: &mut Outbox) {
        let age = Span::from_ms(self.store.config().horizon_ms);
        self.tombstones.next_chunk(self.now, next_chunk, age);
        let (session, until) = (renewed.session, renewed.until);
        let generation = session.generation();
        if self.generation.replace(generation).is_some_and(|before| before < generation) {
            // The masters were recovered from an older state, and may not know chunks that they created
            // before. The store must not create any of these at a client's request.
            self.first_chunk = Some(next_chunk);
        }
        self.is_self_fenced = false;
        out.push(Output::Validity(ValidityUpdate::Head(Head { session, until })));
        out.push(Output::Renewed(renewed));
    }

    /// The store's disk stalls: ends the lease here, after which the masters may end it, too.
    pub(crate) fn leave_session(&mut self, out: &mut Outbox) {
        if !Mutant::AsideServes.on() {
            self.end_session(out);
        }
        out.push(Output::SessionOver(self.lease.session()));
    }

    pub(crate) fn end_session(&mut self, out: &mut Outbox) {
        self.lease.end();
        out.push(Output::Validity(ValidityUpdate::Head(Head::default())));
    }

    /// The lease, if it still holds.
    pub(crate) fn in_session(&self) -> Option<SessionId> {
        self.lease.held_at(self.now)
    }
}

#[cfg(test)]
mod tests;
