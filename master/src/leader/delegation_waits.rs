//! Recalls directory delegations that other clients need, and revokes those of silent clients.
//! `master_core::leader::DelegationLeases` decides.

use crate::leader::Leader;
use common::wire::client_master::MasterReply;
use common::wire::delegation::{DelegationReply, DirectoryRecalls};
use common::{ClientId, Code};
use common_net::Gate;
use master_core::leader::{DelegationLeases, PollOutcome};
use master_core::{Command, DelegationConflict};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// How often a waiting request checks whether the holder has become silent.
const RECHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How often to check for holders that have long been silent.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Recalls and revokes directory delegations on the leader.
pub struct DelegationRecaller {
    leader: Arc<Leader>,
    gate: Arc<Gate>,
    leases: Mutex<DelegationLeases>,
    /// Wakes the clients that long-poll for recalls.
    recalled: Notify,
    /// Wakes the requests that wait for a delegation to be returned.
    returned: Notify,
}

impl DelegationRecaller {
    pub fn new(leader: Arc<Leader>, gate: Arc<Gate>) -> DelegationRecaller {
        let (leases, recalled, returned) = Default::default();
        DelegationRecaller { leader, gate, leases, recalled, returned }
    }

    /// The leases of clients with delegations. Those from an earlier term are forgotten when this master
    /// leads again.
    fn leases(&self) -> parking_lot::MutexGuard<'_, DelegationLeases> {
        let mut leases = self.leases.lock();
        if let Some(term) = self.leader.leading_term() {
            leases.enter_term(term);
        }
        leases
    }

    /// Recalls a delegation. Returns whether it was returned or revoked before `until`.
    pub async fn wait_for_return(&self, conflict: DelegationConflict, until: Instant) -> bool {
        let is_delegated =
            || self.leader.state().sharing().delegated_to(conflict.directory) == Some(conflict.holder);
        loop {
            let returned = self.returned.notified();
            if !is_delegated() {
                return true;
            }
            let now = Instant::now();
            if self.leases().recall(conflict, self.leader.time_of(now)) {
                self.recalled.notify_waiters();
            }
            if let Some(term) = self.term_if_expired(conflict.holder, now) {
                self.revoke(conflict.holder, term).await;
            } else if now >= until {
                return false;
            }
            let _ = tokio::time::timeout(RECHECK_INTERVAL, returned).await;
        }
    }

    /// Recalls all delegations in a directory's tree. Returns whether none was left before `until`.
    pub async fn recall_tree(&self, directory: common::FileId, until: Instant) -> bool {
        loop {
            let Some(conflict) = self.leader.state().conflicts().conflict_below(directory) else {
                return true;
            };
            if Instant::now() >= until || !self.wait_for_return(conflict, until).await {
                return false;
            }
        }
    }

    /// The current term, if the holder's lease has expired. The revocation is valid only in this term: before
    /// a later one, another leader could have renewed the lease.
    fn term_if_expired(&self, holder: ClientId, now: Instant) -> Option<u64> {
        let term = self.leader.begin_term_if_new()?;
        let began = now.checked_sub(self.leader.led_for()).unwrap_or(now);
        let leases = self.leases();
        let is_over_at = |at| leases.is_expired(holder, self.leader.time_of(at), self.leader.time_of(began));
        let is_over = is_over_at(now) && now.checked_sub(self.gate.renewals_delay()).is_some_and(is_over_at);
        (is_over && leases.term() == term).then_some(term)
    }

    async fn revoke(&self, holder: ClientId, term: u64) {
        {
            let mut leases = self.leases();
            if leases.term() != term {
                return;
            }
            leases.revoke(holder);
        }
        tracing::warn!(%holder, "a client that delays its changes was silent for too long: its delegations of directories end");
        // Without a majority nothing is decided, and the next round tries again.
        if self.leader.propose(Command::EndDelegations { holder }, Some(term)).await.is_ok() {
            self.returned.notify_waiters();
        }
    }

    /// Background task that revokes the delegations of clients that have long been silent.
    pub async fn watch(self: Arc<Self>) {
        loop {
            tokio::time::sleep(IDLE_CHECK_INTERVAL).await;
            if self.leader.leading_term().is_some() {
                self.revoke_idle().await;
            }
        }
    }

    async fn revoke_idle(&self) {
        let holders: Vec<ClientId> = {
            let state = self.leader.state();
            self.leases().retain_holders(|holder| state.sharing().is_delegation_holder(holder));
            state.sharing().delegation_holders().collect()
        };
        let now = Instant::now();
        for holder in holders {
            if let Some(term) = self.term_if_expired(holder, now) {
                self.revoke(holder, term).await;
            }
        }
    }

    /// A client may have returned directories: wakes up the requests that wait for them.
    pub fn on_returned(&self, holder: ClientId) {
        {
            let state = self.leader.state();
            self.leases()
                .on_returned(holder, |directory| state.sharing().delegated_to(directory) == Some(holder));
        }
        self.returned.notify_waiters();
    }

    /// Renews a holder's lease, and waits for a recall, at most until `until`.
    pub async fn poll(
        &self,
        holder: ClientId,
        received: Instant,
        until: tokio::time::Instant,
    ) -> MasterReply {
        let poll = self.leases().on_poll(holder, self.leader.time_of(received));
        match poll {
            PollOutcome::Refused(why) => return MasterReply::refused(Code::Unavailable, why),
            PollOutcome::First => {
                return MasterReply::Delegation(DelegationReply::Recalls(DirectoryRecalls::default()));
            }
            PollOutcome::Renewed => {}
        }
        loop {
            let recalled = self.recalled.notified();
            let recalls = self.leases().recalls(holder, self.leader.time_of(Instant::now()));
            if !recalls.is_empty() || tokio::time::timeout_at(until, recalled).await.is_err() {
                return MasterReply::Delegation(DelegationReply::Recalls(recalls));
            }
        }
    }
}
