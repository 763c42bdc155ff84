//! Has clients return delegations of directories when others need them, and ends those of silent clients.
//! `master_core::leader::DelegationLeases` decides.

use crate::leader::Leader;
use common::wire::client_master::MasterReply;
use common::wire::delegation::{DelegationReply, DirectoryRecalls};
use common::{ClientId, Code};
use master_core::leader::{DelegationLeases, Poll};
use master_core::{Command, DelegationConflict};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// How often a waiting request checks whether the holder has become silent.
const LOOK_AGAIN: Duration = Duration::from_millis(50);
/// How often to look for clients that have not been heard of for very long.
const IDLE_CHECK: Duration = Duration::from_secs(30);

/// The delegations as the leader sees them.
pub struct DelegationRecaller {
    leader: Arc<Leader>,
    leases: Mutex<DelegationLeases>,
    /// Wakes clients that ask what they have to return.
    wanted: Notify,
    /// Wakes requests that wait for a return.
    returned: Notify,
}

impl DelegationRecaller {
    /// For the master with this leader's side.
    pub fn new(leader: Arc<Leader>) -> DelegationRecaller {
        let (leases, wanted, returned) = Default::default();
        DelegationRecaller { leader, leases, wanted, returned }
    }

    /// The leases of clients with delegations. Those from an earlier term are forgotten when this master leads again.
    fn leases(&self) -> std::sync::MutexGuard<'_, DelegationLeases> {
        let mut leases = self.leases.lock().expect("never poisoned");
        if let Some(term) = self.leader.leading_term() {
            leases.begin_if_new(term);
        }
        leases
    }

    /// Has a client return a delegation. Returns whether it was returned, or ended, in time.
    pub async fn wait_for_return(&self, conflict: DelegationConflict, until: Instant) -> bool {
        let is_there = || self.leader.state().delegated_to(conflict.directory) == Some(conflict.holder);
        loop {
            let returned = self.returned.notified();
            if !is_there() {
                return true;
            }
            let now = Instant::now();
            if self.leases().recall(conflict, self.leader.time_of(now)) {
                self.wanted.notify_waiters();
            }
            if let Some(term) = self.term_to_end(conflict.holder, now) {
                self.end(conflict.holder, term).await;
            } else if now >= until {
                return false;
            }
            let _ = tokio::time::timeout(LOOK_AGAIN, returned).await;
        }
    }

    /// If a client has lost the right to its delegations: the term in which this master leads, and may end them. Another
    /// leader could have heard of the client before a later term.
    fn term_to_end(&self, holder: ClientId, now: Instant) -> Option<u64> {
        let term = self.leader.begin_if_new()?;
        let began = now.checked_sub(self.leader.led_for()).unwrap_or(now);
        let leases = self.leases();
        let is_over = leases.is_over(holder, self.leader.time_of(now), self.leader.time_of(began));
        (is_over && leases.term() == term).then_some(term)
    }

    async fn end(&self, holder: ClientId, term: u64) {
        {
            let mut leases = self.leases();
            if leases.term() != term {
                return;
            }
            leases.end(holder);
        }
        tracing::warn!(%holder, "a client that delays its changes was silent for too long: its delegations of directories end");
        // Without a majority nothing is decided, and the next round tries again.
        if self.leader.propose(Command::EndDelegations { holder }, Some(term)).await.is_ok() {
            self.returned.notify_waiters();
        }
    }

    /// Ends the delegations of clients that have not been heard of for very long. Runs until the process
    /// ends.
    pub async fn watch(self: Arc<Self>) {
        loop {
            tokio::time::sleep(IDLE_CHECK).await;
            if self.leader.leading_term().is_some() {
                self.end_idle().await;
            }
        }
    }

    async fn end_idle(&self) {
        let holders: Vec<ClientId> = {
            let state = self.leader.state();
            self.leases().keep(|holder| state.is_delegation_holder(holder));
            state.delegation_holders().collect()
        };
        let now = Instant::now();
        for holder in holders {
            if let Some(term) = self.term_to_end(holder, now) {
                self.end(holder, term).await;
            }
        }
    }

    /// A client may have returned directories: wakes up the requests that wait for them.
    pub fn on_returned(&self, holder: ClientId) {
        {
            let state = self.leader.state();
            self.leases().returned(holder, |directory| state.delegated_to(directory) == Some(holder));
        }
        self.returned.notify_waiters();
    }

    /// Waits until a client that was heard of has to return something, but not beyond `until`.
    pub async fn poll(&self, holder: ClientId, heard: Instant, until: tokio::time::Instant) -> MasterReply {
        let poll = self.leases().on_poll(holder, self.leader.time_of(heard));
        match poll {
            Poll::Refused(why) => return MasterReply::refused(Code::Unavailable, why),
            Poll::First => {
                return MasterReply::Delegation(DelegationReply::Recalls(DirectoryRecalls::default()));
            }
            Poll::Renewed => {}
        }
        loop {
            let wanted = self.wanted.notified();
            let recalls = self.leases().recalls(holder, self.leader.time_of(Instant::now()));
            if !recalls.is_empty() || tokio::time::timeout_at(until, wanted).await.is_err() {
                return MasterReply::Delegation(DelegationReply::Recalls(recalls));
            }
        }
    }
}
