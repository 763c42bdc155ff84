//! Recalls of delegations: what each client has to return, because others wait for it; and which clients are
//! silent for so long that their delegations end. The masters' state says which client has which delegation.

use super::Leadership;
use crate::Metadata;
use common::limits::LOCK_LEASE_MS;
use common::{ClientId, Feature, Mutant, Span, Time};
use std::collections::{BTreeMap, BTreeSet};

/// Recalls that were not sent to their clients yet. `T` identifies the delegated object.
#[derive(Clone, Debug)]
pub struct Recalls<T>(BTreeMap<ClientId, BTreeSet<T>>);

impl<T> Default for Recalls<T> {
    fn default() -> Self {
        Recalls(BTreeMap::new())
    }
}

impl<T: Ord> Recalls<T> {
    /// Queues a recall, which asks a client to return the unused parts of a delegation.
    pub fn add(&mut self, holder: ClientId, of: T) {
        self.0.entry(holder).or_default().insert(of);
    }

    /// Takes the queued recalls of a client, for sending.
    pub fn take(&mut self, holder: ClientId) -> Vec<T> {
        self.0.remove(&holder).into_iter().flatten().collect()
    }

    /// Drops the recalls of all clients that have no delegations any more.
    pub fn retain_holders(&mut self, is_holder: impl Fn(ClientId) -> bool) {
        self.0.retain(|holder, _| is_holder(*holder));
    }
}

/// Beyond this time between two looks for silent clients, the leader was paused, or had no majority.
const LOOK_INTERVAL_MAX: Span = Span::from_ms(2000);

impl Leadership {
    /// Call this with a majority, before each look for silent clients. No client can renew its lease during an
    /// absence of the leader, so that time does not count.
    pub fn excuse_own_absence(&mut self, now: Time, state: &Metadata) {
        let absence = now.since(std::mem::replace(&mut self.holders_checked_at, now) + LOOK_INTERVAL_MAX);
        if absence == Span(0) {
            return;
        }
        for holder in state.sharing().locks().holders() {
            let elected = Some(self.leases.not_before_election(Time(0)));
            let heard = self.lock_holder_contacts.entry(holder).or_insert(elected);
            *heard = heard.map(|heard| heard.max(now.min(heard + absence)));
        }
    }

    /// Renews the lease of a client with lock delegations. Returns `false` if the client was given up: the entry
    /// that ends its claims may be on its way.
    pub fn on_holder_contact(&mut self, holder: ClientId, at: Time) -> bool {
        let at = self.leases.not_before_election(at);
        let heard = self.lock_holder_contacts.entry(holder).or_insert(Some(at));
        *heard = heard.map(|heard| heard.max(at));
        heard.is_some()
    }

    /// The clients with delegations that were silent for too long. No later contact saves them.
    pub fn silent_holders(&mut self, now: Time, state: &Metadata) -> Vec<ClientId> {
        self.lock_holder_contacts.retain(|holder, _| state.sharing().locks().is_holder(*holder));
        let is_silent = |holder: &ClientId| {
            let silent_for = match self.lock_holder_contacts.get(holder) {
                Some(heard) => heard.map(|heard| now.since(heard)),
                None => Some(self.leases.term_age(now)),
            };
            silent_for.is_none_or(|silent_for| silent_for > Span::from_ms(LOCK_LEASE_MS))
        };
        let silent: Vec<ClientId> = state.sharing().locks().holders().filter(is_silent).collect();
        self.lock_holder_contacts.extend(silent.iter().map(|holder| (*holder, None)));
        silent
    }

    /// The clients that lose their locks, and the next step for each.
    pub fn holders_to_evict(&mut self, now: Time, state: &Metadata) -> Vec<(ClientId, EvictionStep)> {
        let fences = state.sharing().locks().fences();
        let mut silent = self.silent_holders(now, state);
        silent.retain(|holder| fences.covering(*holder).is_none());

        let of_silent = |holder| {
            let needs_fence =
                state.has(Feature::Fences) && !state.sharing().locks().claimed_by(holder).is_empty();
            (holder, if needs_fence { EvictionStep::Fence } else { EvictionStep::Release })
        };

        let of_fenced = |holder| {
            let fence = fences.covering(holder)?;
            let is_enforced = self.leases.all_enforce_fence(state, fence) || Mutant::FenceUnconfirmed.on();
            // Wait for the fenced client's uncommitted writes: the next lock holder would not see them, yet
            // they can still take effect.
            let mut written = self
                .leases
                .uncommitted_chunks(state, fence)
                .filter_map(|handle| state.storage().chunk(handle));
            let is_writing = written.any(|chunk| state.sharing().locks().has_claimed(holder, chunk.file))
                && !Mutant::FencedWriteUnawaited.on();
            Some((
                holder,
                if is_enforced && !is_writing { EvictionStep::Release } else { EvictionStep::Wait },
            ))
        };

        silent
            .into_iter()
            .map(of_silent)
            .chain(state.sharing().locks().holders().filter_map(of_fenced))
            .collect()
    }
}

/// The next step for a client that loses its locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvictionStep {
    /// Propose `Command::Fence`.
    Fence,
    /// Wait, because the client's writes can still take effect.
    Wait,
    /// Propose `Command::EndLocks`.
    Release,
}
