//! A store's lease, which the code calls a session: how the answers to heartbeats extend it, and when it is
//! over. This file decides in which order the parts of an answer take effect:
//!
//! 1. The store learns of the last snapshot, of truncated files and of fences. The writes that it admits
//!    under the extended lease respect them.
//! 2. It carries out the masters' removals durably.
//! 3. Only then is the lease extended. It counts from the moment when the heartbeat was sent. The masters
//!    count from its receipt, so the lease ends here first.

use common::fence::{EnforcedFences, Fence, Fences};
use common::limits::{DRIFT_PERCENT, HEARTBEAT_COPYING_MS, REMOVALS_MAX};
use common::wire::chunk_master::{Renewal, RepairInstruction, ReplicaRemoval, TruncationCursor};
use common::wire::strips::JobPart;
use common::{ChunkHandle, Mutant, SessionId, Span, Time};
use std::collections::BTreeSet;

#[derive(Clone, Debug, PartialEq)]
pub struct HeartbeatAnswer {
    /// The lease that the heartbeat named.
    pub session: SessionId,
    /// When the heartbeat was sent.
    pub sent: Time,
    /// The body of the reply. The I/O layer reads its table of store addresses.
    pub renewal: Renewal,
    /// Chunks whose files were truncated since the last answer. `None` means that it may be any chunk of
    /// which this store is the primary.
    pub truncated: Option<Vec<ChunkHandle>>,
    /// The position in the masters' list of truncations that this reply brings the store to.
    pub truncation_cursor: TruncationCursor,
    /// The store's assignments in all erasure-coding jobs.
    pub jobs: Vec<JobPart>,
    /// The fences that are newer than the last one that the heartbeat acknowledged.
    pub fences: Vec<Fence>,
}

impl HeartbeatAnswer {
    /// An answer that extends the lease, and contains nothing else.
    pub fn extending(
        session: SessionId,
        sent: Time,
        session_ms: u64,
        next_chunk: ChunkHandle,
    ) -> HeartbeatAnswer {
        let renewal = Renewal {
            session_ms,
            removals: vec![],
            repairs: vec![],
            table: 0,
            stores: None,
            snapshot: 0,
            next_chunk,
        };
        let truncated = Some(vec![]);
        let truncation_cursor = TruncationCursor::default();
        HeartbeatAnswer { session, sent, renewal, truncated, truncation_cursor, jobs: vec![], fences: vec![] }
    }
}

/// A renewal that has taken effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Renewed {
    pub session: SessionId,
    /// The store may serve until this time.
    pub until: Time,
    /// Removals that are durable now. The next heartbeat confirms them.
    pub removals: Vec<ReplicaRemoval>,
    /// The position of the last truncation received. The next heartbeat acknowledges it.
    pub truncation_cursor: TruncationCursor,
    /// The fences that the store enforces. The next heartbeat of this lease names them.
    pub fences: EnforcedFences,
    /// Time until the next heartbeat, if that must come earlier than usual.
    pub next_heartbeat: Option<Span>,
}

/// A part of a renewal. The node carries them out in the order in which it gets them.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum RenewalStep {
    /// The last snapshot has this number.
    Snapshot(u64),
    /// Files were truncated within these chunks, or, with `None`, within any.
    Truncate(Option<Vec<ChunkHandle>>),
    /// Carry out these removals, and report each with `Lease::on_removal_durable`.
    Remove(Vec<ReplicaRemoval>),
    /// The complete lists of repairs and erasure-coding jobs for this store. Any others in progress are
    /// aborted.
    RepairsAndJobs(Vec<RepairInstruction>, Vec<JobPart>),
    /// The lease is extended. The next chunk that the masters create has this handle or a higher one.
    Extend(Renewed, ChunkHandle),
}

/// The part of an answer that takes effect when all removals are durable.
#[derive(Clone, Debug)]
struct LeaseExtension {
    until: Time,
    repairs: Vec<RepairInstruction>,
    jobs: Vec<JobPart>,
    next_chunk: ChunkHandle,
    truncation_cursor: TruncationCursor,
    next_heartbeat: Option<Span>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Lease {
    /// The lease that the store received last. Answers to heartbeats of earlier ones change nothing.
    session: SessionId,
    /// The store has ended this lease. Nothing extends it any more.
    is_over: bool,
    /// The lease under which the store serves, and until when. After a registration this is the earlier
    /// lease, until the new one is renewed for the first time.
    held: Option<(SessionId, Time)>,
    /// Send time of the latest heartbeat whose reply was accepted. Replies to older heartbeats are ignored.
    last_heartbeat_at: Time,
    /// The last snapshot that the masters have named.
    last_snapshot: u64,
    /// All fences received, and the number of the last one under this lease. The number restarts with each
    /// lease, since masters restored from a backup reuse numbers.
    fences: Fences,
    last_fence: u64,
    /// Removals that are not durable yet.
    pending_removals: BTreeSet<ReplicaRemoval>,
    /// Removals that are durable, and that no `Renewed` has named yet.
    durable_removals: Vec<ReplicaRemoval>,
    /// The lease extension that takes effect once `pending_removals` is empty.
    extension: Option<Box<LeaseExtension>>,
}

impl Lease {
    pub fn session(&self) -> SessionId {
        self.session
    }

    /// The lease under which the store may serve at this time.
    pub fn held_at(&self, now: Time) -> Option<SessionId> {
        self.held
            .filter(|(_, until)| now < *until || Mutant::ServeAfterSession.on())
            .map(|(session, _)| session)
    }

    /// The fenced client ids, whose writes the store refuses.
    pub fn fences(&self) -> &Fences {
        &self.fences
    }

    /// The masters have registered the store.
    pub fn begin(&mut self, session: SessionId) {
        if session > self.session {
            self.session = session;
            self.last_fence = 0;
            self.is_over = false;
            self.last_heartbeat_at = Time(0);
            self.extension = None;
        }
    }

    /// The store ends its lease. An answer that is still on its way does not restore it.
    pub fn end(&mut self) {
        self.is_over = true;
        self.held = None;
        self.extension = None;
    }

    pub fn on_answer(&mut self, answer: HeartbeatAnswer) -> Vec<RenewalStep> {
        let HeartbeatAnswer { session, sent, renewal, truncated, truncation_cursor, jobs, fences } = answer;
        // A reply proves that the store has registered for this lease.
        self.begin(session);
        if session < self.session || self.is_over || sent < self.last_heartbeat_at {
            return vec![];
        }
        self.last_heartbeat_at = sent;

        let Renewal { session_ms, removals, repairs, snapshot, next_chunk, .. } = renewal;
        for fence in &fences {
            self.fences.add(fence.last_id);
            self.last_fence = self.last_fence.max(fence.number);
        }

        // Send the next heartbeat at once if somebody waits for it: a client for the confirmation of a
        // snapshot or fence, a primary for that of a removal, or the masters, who withhold the extension
        // while they have more removals to send.
        let is_awaited = snapshot > self.last_snapshot
            || !fences.is_empty()
            || removals.iter().any(|removal| !removal.discard)
            || session_ms == 0 && !removals.is_empty();
        let next_heartbeat = if is_awaited {
            Some(Span(0))
        } else {
            (!repairs.is_empty() || !jobs.is_empty()).then_some(Span::from_ms(HEARTBEAT_COPYING_MS))
        };

        let length = Span(Span::from_ms(session_ms).0 / 100 * (100 - DRIFT_PERCENT));
        let until = sent + length;
        self.extension = Some(Box::new(LeaseExtension {
            until,
            repairs,
            jobs,
            next_chunk,
            truncation_cursor,
            next_heartbeat,
        }));

        self.last_snapshot = snapshot.max(self.last_snapshot);
        let mut steps = vec![RenewalStep::Snapshot(snapshot)];
        if truncated.as_ref().is_none_or(|chunks| !chunks.is_empty()) {
            steps.push(RenewalStep::Truncate(truncated));
        }
        if !removals.is_empty() {
            self.pending_removals.extend(&removals);
            steps.push(RenewalStep::Remove(removals));
        }
        steps.extend(self.extend());
        steps
    }

    pub fn on_removal_durable(&mut self, removal: ReplicaRemoval) -> Vec<RenewalStep> {
        // The masters repeat a removal until it is confirmed, so it may have been carried out twice.
        if self.pending_removals.remove(&removal) {
            self.durable_removals.push(removal);
        }
        self.extend()
    }

    /// Applies the pending extension, if there is one and all removals are durable.
    fn extend(&mut self) -> Vec<RenewalStep> {
        let Some(extension) = self.extension.take_if(|_| self.pending_removals.is_empty()) else {
            return vec![];
        };
        let LeaseExtension { until, repairs, jobs, next_chunk, truncation_cursor, next_heartbeat } =
            *extension;
        // A renewal never shortens a lease: while the masters still have removals to send, they do not extend
        // it, but what they granted before remains valid.
        let until = match self.held {
            Some((session, before)) if session == self.session => until.max(before),
            _ => until,
        };
        self.held = Some((self.session, until));
        let mut removals = std::mem::take(&mut self.durable_removals);
        removals.truncate(REMOVALS_MAX);
        // `Node::on_renewed` fills in `uncommitted_writes`.
        let fences = EnforcedFences { last_number: self.last_fence, uncommitted_writes: vec![] };
        let renewed =
            Renewed { session: self.session, until, removals, truncation_cursor, fences, next_heartbeat };
        vec![RenewalStep::RepairsAndJobs(repairs, jobs), RenewalStep::Extend(renewed, next_chunk)]
    }
}
