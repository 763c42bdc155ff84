//! Decides when the leader logs that a store is suspected, or no longer is. The [`FailureDetector`] decides
//! which stores are.

use super::ReplicaReport;
use crate::{Answer, FailureDetector, FailureKind, Metadata, StoreLiveness, Verdict, require};
use common::{Code, SessionId, Span, StoreId, Time};
use std::collections::BTreeMap;

/// A proposal that is not committed within this time is assumed to lack a quorum.
pub const PROPOSAL_TIMEOUT: Span = Span::from_ms(3000);

/// The stores that are suspected, as this leader knows it, and as it has written it to the log.
#[derive(Clone, Debug, Default)]
pub struct Suspicions {
    detector: FailureDetector,
    /// When this leader last proposed to mark a store as suspected (`true`), or to remove the mark.
    proposed_at: BTreeMap<(StoreId, bool), Time>,
}

impl Suspicions {
    /// Judges a primary's report about replicas of a chunk. Of the stores that are suspected from now on, it
    /// names only those that have to be marked in the log.
    pub(super) fn judge(
        &mut self,
        now: Time,
        state: &Metadata,
        report: &ReplicaReport,
        members: &[StoreId],
        liveness: impl Fn(StoreId) -> StoreLiveness,
    ) -> Verdict {
        let may_be_slow =
            |store: &StoreId| self.detector.may_be_slow(now, *store, state.storage().all_stores().count());
        if report.failure == FailureKind::Slow && !report.suspects.iter().all(may_be_slow) {
            return Verdict::default();
        }
        let server_of = |store| state.storage().store(store).map(|record| record.server);
        let mut verdict = self.detector.judge(now, report, members, liveness, server_of);
        verdict.suspect.retain(|store| self.is_proposal_due(now, state, *store, true));
        verdict
    }

    pub(super) fn is_slow(&self, now: Time, store: StoreId) -> bool {
        self.detector.is_slow(now, store)
    }

    pub(super) fn is_reporting(&self, now: Time, reporter: StoreId, suspect: StoreId) -> bool {
        self.detector.is_reporting(now, reporter, suspect)
    }

    /// Records that a store reports a corrupt copy. Returns whether it has done so for long enough.
    pub(super) fn is_corruption_confirmed(&mut self, now: Time, store: StoreId) -> bool {
        self.detector.is_corruption_confirmed(now, store)
    }

    /// A store reports that an operation of its disk has taken `late` so far. Returns whether it has to take
    /// itself out of service.
    ///
    /// # Errors
    /// The store does not have this lease.
    pub fn on_slow_disk(
        &mut self,
        now: Time,
        state: &Metadata,
        store: StoreId,
        session: SessionId,
        late: Span,
    ) -> Answer<bool> {
        let storage = state.storage();
        require(storage.stores().session_of(store) == Some(session), Code::NotInSession, store)?;
        let used = || storage.all_stores().filter(|(id, _)| !storage.is_declared_lost(*id));
        let down = used().filter(|(_, s)| s.session().is_none()).count();
        Ok(self.detector.should_self_fence(now, store, late, used().count(), down))
    }

    /// Handles a registration, which clears the store's suspected mark. Returns whether to mark the store
    /// again, since it may just have taken itself out of service.
    pub fn on_registered(&mut self, now: Time, state: &Metadata, store: StoreId) -> bool {
        self.proposed_at.remove(&(store, true));
        self.detector.is_suspected(now, store) && self.is_proposal_due(now, state, store, true)
    }

    /// The stores whose mark has to be removed now, because they have been suspected for long enough.
    pub fn stores_to_clear(&mut self, now: Time, state: &Metadata) -> Vec<StoreId> {
        let marked = state.storage().all_stores().filter(|(_, store)| store.suspected).map(|(id, _)| id);
        let is_over = |store: &StoreId| {
            self.detector.is_suspicion_over(now, *store) && self.is_proposal_due(now, state, *store, false)
        };
        marked.filter(is_over).collect()
    }

    /// Whether to propose setting or clearing a store's suspected mark. Many reports arrive before a proposal
    /// is committed, so it is repeated only after `PROPOSAL_TIMEOUT`.
    fn is_proposal_due(&mut self, now: Time, state: &Metadata, store: StoreId, suspected: bool) -> bool {
        let differs = state.storage().store(store).is_some_and(|s| s.suspected != suspected);
        let last = self.proposed_at.get(&(store, suspected));
        let is_due = differs && last.is_none_or(|last| now.since(*last) > PROPOSAL_TIMEOUT);
        if is_due {
            self.proposed_at.insert((store, suspected), now);
        }
        is_due
    }
}
