//! The stage in which a change waits for the caches of mounts. Changes by stores and by lifecycle rules pass
//! it, too.

use crate::leader::{CacheLeases, ChangeAuthor};
use crate::{AffectedEntry, Command, Metadata};
use common::{Span, Time};

/// Longest interval between checks while a change waits for invalidations.
const RECHECK_INTERVAL: Span = Span::from_ms(5);
/// Timeout for invalidations. Cache leases expire sooner, so it is reached only if an earlier change is stuck
/// without a quorum.
const INVALIDATION_TIMEOUT: Span = Span::from_ms(1000);

/// A change that waits until other mounts have dropped the entries that it affects, or have lost their
/// leases.
#[derive(Debug)]
pub struct Invalidation {
    term: u64,
    number: u64,
    began: Time,
}

/// What the leader does next for an `Invalidation`.
#[derive(Debug, PartialEq, Eq)]
pub enum InvalidationStep {
    /// Ask again after this time, or when a mount has confirmed an invalidation or a change has ended.
    Wait(Span),
    /// Log the change, in the term in which it began. These are the entries that it affects, or `None` if it
    /// is already applied.
    Propose(Option<Vec<AffectedEntry>>),
    /// Tell the client to try again.
    TimedOut,
    /// Tell the client to find the leader.
    TermEnded,
}

impl Invalidation {
    /// Registers a change that has arrived in `term`. Pass that term and `number` to
    /// `CacheLeases::end_change` once the change is applied, or can no longer be applied.
    pub fn begin(now: Time, term: u64, caches: &mut CacheLeases, by: Option<ChangeAuthor>) -> Invalidation {
        Invalidation { term, number: caches.begin_change(by), began: now }
    }

    pub fn number(&self) -> u64 {
        self.number
    }

    /// Issues the invalidations that are still missing, which the caller delivers. `affected` is asked each
    /// time, since other changes can point a name to another inode meanwhile. `command` is called only if a
    /// mount caches an affected entry.
    pub fn advance(
        &self,
        now: Time,
        state: &Metadata,
        caches: &mut CacheLeases,
        affected: impl FnOnce(&Metadata) -> Option<Vec<AffectedEntry>>,
        command: impl Fn() -> Command,
    ) -> InvalidationStep {
        if caches.term() != self.term {
            return InvalidationStep::TermEnded;
        }

        let places = affected(state);
        let to_invalidate = places.clone().unwrap_or_default();
        let is_harmless = || state.has_no_effect(&command());
        match caches.advance_change(now, self.number, state, to_invalidate, is_harmless) {
            None => InvalidationStep::Propose(places),
            Some(_) if now.since(self.began) > INVALIDATION_TIMEOUT => InvalidationStep::TimedOut,
            Some(until) => InvalidationStep::Wait(until.since(now).min(RECHECK_INTERVAL)),
        }
    }
}
