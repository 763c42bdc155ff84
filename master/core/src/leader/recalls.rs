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

impl Leadership {
    /// Renews the lease of a client with lock delegations.
    pub fn on_holder_contact(&mut self, holder: ClientId, at: Time) {
        let at = self.leases.not_before_election(at);
        let heard = self.lock_holder_contacts.entry(holder).or_insert(at);
        *heard = at.max(*heard);
    }

    /// The clients with delegations that were silent for too long.
    pub fn silent_holders(&mut self, now: Time, state: &Metadata) -> Vec<ClientId> {
        self.lock_holder_contacts.retain(|holder, _| state.sharing().locks().is_holder(*holder));
        let silent_for = |holder: &ClientId| match self.lock_holder_contacts.get(holder) {
            Some(heard) => now.since(*heard),
            None => self.leases.term_age(now),
        };
        state
            .sharing()
            .locks()
            .holders()
            .filter(|holder| silent_for(holder) > Span::from_ms(LOCK_LEASE_MS))
            .collect()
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
