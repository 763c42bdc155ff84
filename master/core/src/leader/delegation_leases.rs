//! The leading master's records of clients with delegations of directories: when each last sent a request,
//! and which directories it has to return. This is not replicated: a new leader rebuilds it from the
//! conflicting requests of other clients.

use crate::DelegationConflict;
use common::limits::{DELEGATION_RETURN_MS, LOCK_WAIT_MS};
use common::wire::delegation::{DELEGATION_SILENT_MS, DirectoryRecalls};
use common::{ClientId, FileId, Span, Time};
use std::collections::BTreeMap;

/// A client that has not returned a recalled directory after this time gets no more renewals, and loses its
/// delegations.
const RECALL_TIMEOUT: Span = Span::from_ms(DELEGATION_RETURN_MS);
/// An unanswered recall is repeated after this time.
const RECALL_RETRY: Span = Span::from_ms(LOCK_WAIT_MS);
/// A client that is silent for this long loses its delegations even if no other client needs them.
const IDLE_TIMEOUT: Span = Span::from_ms(30 * 60_000);

/// How to answer a client's poll for recalls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PollOutcome {
    /// Refuse, so that the client does not take the reply for a renewal of its delegations.
    Refused(&'static str),
    /// Reply at once: the client cannot use its delegations before the first reply.
    First,
    /// Hold the reply until there is a recall.
    Renewed,
}

/// The leases and pending recalls of the clients that hold directory delegations.
#[derive(Clone, Debug, Default)]
pub struct DelegationLeases {
    /// The term in which this master leads.
    term: u64,
    leases: BTreeMap<ClientId, Lease>,
}

#[derive(Clone, Debug, Default)]
struct Lease {
    renewed_at: Time,
    /// The directories that other clients need, and since when.
    recalled: BTreeMap<FileId, Time>,
    recalls_all: bool,
    /// Whether the client's delegations are being revoked.
    is_revoked: bool,
    /// When the recalls were last sent to the client.
    recalls_sent_at: Option<Time>,
}

impl Lease {
    /// The time of the oldest pending recall.
    fn oldest_recall(&self) -> Option<Time> {
        self.recalled.values().min().copied()
    }
}

impl DelegationLeases {
    /// Forgets what this master knew in an earlier term. Another leader may have decided otherwise since.
    pub fn enter_term(&mut self, term: u64) {
        if self.term != term {
            *self = DelegationLeases { term, leases: BTreeMap::new() };
        }
    }

    pub fn term(&self) -> u64 {
        self.term
    }

    /// Handles a client's poll for recalls, which renews its delegations.
    pub fn on_poll(&mut self, holder: ClientId, at: Time) -> PollOutcome {
        let is_first = !self.leases.contains_key(&holder);
        let lease = self.leases.entry(holder).or_default();
        if lease.is_revoked {
            return PollOutcome::Refused("its delegations are being ended");
        }
        if lease.oldest_recall().is_some_and(|since| at.since(since) > RECALL_TIMEOUT) {
            return PollOutcome::Refused("it has not returned a directory in time");
        }
        lease.renewed_at = lease.renewed_at.max(at);
        if is_first { PollOutcome::First } else { PollOutcome::Renewed }
    }

    /// Recalls a directory that another client needs. Returns whether the recall is new.
    pub fn recall(&mut self, conflict: DelegationConflict, now: Time) -> bool {
        let lease = self.leases.entry(conflict.holder).or_default();
        let is_new =
            !lease.recalled.contains_key(&conflict.directory) || conflict.recalls_all && !lease.recalls_all;
        lease.recalled.entry(conflict.directory).or_insert(now);
        lease.recalls_all |= conflict.recalls_all;
        if is_new {
            lease.recalls_sent_at = None;
        }
        is_new
    }

    /// The recalls to send to a client. Empty if they were sent a moment ago.
    pub fn recalls(&mut self, holder: ClientId, now: Time) -> DirectoryRecalls {
        let Some(lease) = self.leases.get_mut(&holder).filter(|lease| !lease.recalled.is_empty()) else {
            return DirectoryRecalls::default();
        };
        if lease.recalls_sent_at.is_some_and(|recalls_sent_at| now.since(recalls_sent_at) < RECALL_RETRY) {
            return DirectoryRecalls::default();
        }
        lease.recalls_sent_at = Some(now);
        DirectoryRecalls { directories: lease.recalled.keys().copied().collect(), all: lease.recalls_all }
    }

    /// Clears the recalls of returned directories. `has` says whether the client still holds a directory.
    pub fn on_returned(&mut self, holder: ClientId, has: impl Fn(FileId) -> bool) {
        if let Some(lease) = self.leases.get_mut(&holder) {
            lease.recalled.retain(|directory, _| has(*directory));
            if lease.recalled.is_empty() {
                lease.recalls_sent_at = None;
                lease.recalls_all = false;
            }
        }
    }

    /// Whether a client's delegations can be revoked because it was silent for too long. Silence counts from
    /// `began`, the start of this term, at the earliest: the previous leader may have renewed the lease until
    /// then.
    pub fn is_expired(&self, holder: ClientId, now: Time, began: Time) -> bool {
        let lease = self.leases.get(&holder);
        let renewed_at = lease.map_or(began, |lease| lease.renewed_at.max(began));
        let limit = if lease.is_some_and(|lease| !lease.recalled.is_empty()) {
            Span::from_ms(DELEGATION_SILENT_MS)
        } else {
            IDLE_TIMEOUT
        };
        self.is_revoked(holder) || now.since(renewed_at) > limit
    }

    /// Marks a client's delegations as being revoked, so that no later poll renews them.
    pub fn revoke(&mut self, holder: ClientId) {
        self.leases.entry(holder).or_default().is_revoked = true;
    }

    pub fn is_revoked(&self, holder: ClientId) -> bool {
        self.leases.get(&holder).is_some_and(|lease| lease.is_revoked)
    }

    /// Forgets clients that do not exist any more.
    pub fn retain_holders(&mut self, exists: impl Fn(ClientId) -> bool) {
        self.leases.retain(|holder, _| exists(*holder));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOLDER: ClientId = ClientId(7);

    fn at(ms: u64) -> Time {
        Time(0) + Span::from_ms(ms)
    }

    fn wants(directory: u64) -> DelegationConflict {
        DelegationConflict { holder: HOLDER, directory: FileId(directory), recalls_all: false }
    }

    #[test]
    fn a_silent_client_keeps_its_directories_until_another_one_needs_them() {
        let mut leases = DelegationLeases::default();
        assert_eq!(
            [900, 1000].map(|ms| leases.on_poll(HOLDER, at(ms))),
            [PollOutcome::First, PollOutcome::Renewed]
        );
        assert!(!leases.is_expired(HOLDER, at(60_000), at(0)), "nobody needs them");
        assert!(leases.recall(wants(3), at(60_000)) && !leases.recall(wants(3), at(60_001)));
        assert!(leases.is_expired(HOLDER, at(60_000), at(0)));
        assert!(!leases.is_expired(HOLDER, at(60_000), at(58_000)), "an earlier leader may have heard of it");
        assert!(leases.is_expired(HOLDER, at(60_000), at(57_000)));
        assert!(!leases.is_expired(ClientId(8), at(60_000), at(0)));
        assert!(leases.is_expired(ClientId(8), at(31 * 60_000), at(0)));
    }

    #[test]
    fn a_client_is_told_at_once_and_then_again_until_it_has_returned_everything() {
        let mut leases = DelegationLeases::default();
        assert!(leases.recalls(HOLDER, at(0)).is_empty());
        leases.recall(wants(3), at(0));
        assert_eq!(leases.recalls(HOLDER, at(1)).directories, [FileId(3)]);
        assert!(leases.recalls(HOLDER, at(2)).is_empty());
        leases.recall(wants(4), at(3));
        assert_eq!(leases.recalls(HOLDER, at(3)).directories, [FileId(3), FileId(4)]);
        assert!(!leases.recalls(HOLDER, at(3 + LOCK_WAIT_MS)).is_empty(), "its answer was lost");
        leases.on_returned(HOLDER, |directory| directory == FileId(4));
        assert_eq!(leases.recalls(HOLDER, at(5000)).directories, [FileId(4)]);
        leases.on_returned(HOLDER, |_| false);
        assert!(leases.recalls(HOLDER, at(9000)).is_empty());
    }

    #[test]
    fn a_master_that_leads_again_forgets_which_delegations_it_was_ending() {
        let mut leases = DelegationLeases::default();
        leases.enter_term(1);
        leases.revoke(HOLDER);
        leases.enter_term(1);
        assert!(leases.is_revoked(HOLDER) && leases.is_expired(HOLDER, at(0), at(0)));
        leases.enter_term(3);
        assert!(!leases.is_revoked(HOLDER) && !leases.is_expired(HOLDER, at(0), at(0)));
    }

    #[test]
    fn a_client_that_returns_nothing_is_not_heard_any_more() {
        let mut leases = DelegationLeases::default();
        leases.recall(wants(3), at(0));
        let mut renewed = 0;
        for ms in (0..700_000).step_by(500) {
            if leases.on_poll(HOLDER, at(ms)) == PollOutcome::Renewed {
                renewed = ms;
            }
            // Other clients may change the directories only after the holder's lease has expired.
            let is_over = leases.is_expired(HOLDER, at(ms), at(0));
            assert!(!is_over || ms - renewed > DELEGATION_SILENT_MS, "renewed at {renewed}, over at {ms}");
        }
        assert_eq!(renewed, 600_000);
        assert!(!leases.is_expired(HOLDER, at(602_000), at(0)));
        assert!(leases.is_expired(HOLDER, at(602_200), at(0)));
        leases.on_returned(HOLDER, |_| false);
        assert_eq!(
            leases.on_poll(HOLDER, at(602_100)),
            PollOutcome::Renewed,
            "it has returned everything in time"
        );
    }
}
