//! Decides when a client's change may be logged, and what the client gets for it. The masters and the
//! simulations of mounts carry out these stages in turn:
//!
//! 1. `Admission::next_recall`: other clients return the delegations that the change needs.
//! 2. `Invalidation`: other mounts drop what the change affects from their caches.
//! 3. `Admission::propose`: the change goes to the log.
//! 4. `ProposedChange::on_applied`: the client gets its answer, or the change begins again at 1, because a
//!    directory was delegated in the meantime.
//!
//! Each stage is a call of its own, since only the second needs the lock of the leader's volatile state.

mod invalidation;

pub use invalidation::{Invalidation, InvalidationStep};

use crate::{AffectedEntry, DelegationConflict, Metadata, Requester};
use common::wire::client_master::{MasterReply, Mutation};
use common::{Code, Mutant, RequestId, Span, Time};
use std::ops::ControlFlow;

/// Longest time that a request waits for the return of delegations. Clients give up an attempt a little
/// later.
pub const RECALL_WAIT_MAX: Span = Span::from_ms(1000);

/// A client's change that is not in the log yet.
#[derive(Debug)]
pub struct Admission {
    request: RequestId,
    mutation: Mutation,
    recall_deadline: Time,
}

/// A client's change that waits for its log entry to be applied.
#[derive(Debug)]
pub struct ProposedChange {
    request: RequestId,
    /// A copy of the change for another attempt.
    spare: Option<Mutation>,
    recall_deadline: Time,
}

impl Admission {
    pub fn new(now: Time, request: RequestId, mutation: Mutation) -> Admission {
        Admission { request, mutation, recall_deadline: now + RECALL_WAIT_MAX }
    }

    pub fn request(&self) -> RequestId {
        self.request
    }

    pub fn mutation(&self) -> &Mutation {
        &self.mutation
    }

    /// The time at which the change stops waiting for delegations, and gets the refusal `still_delegated`.
    pub fn recall_deadline(&self) -> Time {
        self.recall_deadline
    }

    /// The next delegation that must be returned before the change. A retry of an applied change needs none,
    /// since it only gets its stored reply.
    pub fn next_recall(&self, state: &Metadata) -> Option<DelegationConflict> {
        let asker = Requester::Client(self.request.client);
        let conflict = state.conflicts().mutation_conflict(asker, &self.mutation)?;
        (!self.is_applied(state) && !Mutant::ChangeUnrecalled.on()).then_some(conflict)
    }

    /// The cache entries that the change affects in this state. `None` for a retry of an applied change.
    pub fn affected_entries(&self, state: &Metadata) -> Option<Vec<AffectedEntry>> {
        if Mutant::TakenForRetry.on() && state.remembers_client(self.request.client) {
            return None;
        }
        (!self.is_applied(state)).then(|| state.caches().affected_entries(&self.mutation))
    }

    fn is_applied(&self, state: &Metadata) -> bool {
        state.journal().is_answered(self.request)
    }

    /// Gives up the mutation for its log entry. A copy is kept only if the cluster has delegations, since a
    /// conflict is too rare otherwise.
    pub fn propose(self, has_delegations: bool) -> (Mutation, ProposedChange) {
        let Admission { request, mutation, recall_deadline } = self;
        let spare = has_delegations.then(|| mutation.clone());
        (mutation, ProposedChange { request, spare, recall_deadline })
    }
}

impl ProposedChange {
    /// Turns the reply of the state machine into the client's answer, or into another attempt. The state
    /// machine checks delegations again, and refuses with `Delegated`. Only a request about delegations gets
    /// that refusal. Any other is tried again: here if possible, or else by its client.
    pub fn on_applied(self, now: Time, reply: MasterReply) -> ControlFlow<MasterReply, Admission> {
        let ProposedChange { request, spare, recall_deadline } = self;
        match (reply, spare) {
            (reply, Some(Mutation::Delegation(_))) => ControlFlow::Break(reply),
            (MasterReply::Refused { code: Code::Delegated, .. }, Some(mutation)) if now < recall_deadline => {
                ControlFlow::Continue(Admission { request, mutation, recall_deadline })
            }
            (MasterReply::Refused { code: Code::Delegated, about, .. }, _) => {
                ControlFlow::Break(MasterReply::refused(Code::Unavailable, about))
            }
            (reply, _) => ControlFlow::Break(reply),
        }
    }
}

/// The answer to a request that has waited in vain for a delegation. Clients of every build retry after
/// `Unavailable`.
pub fn still_delegated(conflict: &DelegationConflict) -> MasterReply {
    let why = format!("another client has not returned {} yet", conflict.directory);
    MasterReply::refused(Code::Unavailable, why)
}
