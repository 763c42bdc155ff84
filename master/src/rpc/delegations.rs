//! Delegations of directories: has their holders return them when another client needs one, and ends those of silent
//! holders.

use super::Rpc;
use super::caches::{Dropped, ForCache};
use super::client::{not_serving, refusal};
use crate::leader::NotServing;
use common::limits::LOCK_WAIT_MS;
use common::wire::client_master::{MasterReply, MasterRequest, Mutation};
use common::wire::delegation::{DelegationReply, DelegationRequest, DirectoryRecalls};
use common::{ClientId, Code, PeerIdentity, Refusal, RequestId, Time};
use master_core::leader::{DelegationLeases, Poll};
use master_core::{Asker, Command, DelegationConflict, Metadata, Reply, describe, describe_mutation};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// Longest time that a request waits for the return of a delegation. Clients give up an attempt a little later.
const RETURN_WAIT: Duration = Duration::from_millis(1000);
/// How often a waiting request checks whether the holder has become silent.
const LOOK_AGAIN: Duration = Duration::from_millis(50);

/// How often to look for clients that have not been heard of for very long.
const IDLE_CHECK: Duration = Duration::from_secs(30);

/// The delegations as the leader sees them.
pub struct DelegationRecaller {
    leases: Mutex<DelegationLeases>,
    born: Instant,
    /// Wakes clients that ask what they have to return.
    wanted: Notify,
    /// Wakes requests that wait for a return.
    returned: Notify,
}

impl Default for DelegationRecaller {
    fn default() -> DelegationRecaller {
        DelegationRecaller {
            leases: Mutex::default(),
            born: Instant::now(),
            wanted: Notify::new(),
            returned: Notify::new(),
        }
    }
}

impl DelegationRecaller {
    fn time(&self, at: Instant) -> Time {
        Time(at.saturating_duration_since(self.born).as_nanos() as u64)
    }
}

impl Rpc {
    /// The leases of clients with delegations. Those from an earlier term are forgotten when this master leads again.
    fn delegation_leases(&self) -> std::sync::MutexGuard<'_, DelegationLeases> {
        let mut leases = self.delegations.leases.lock().expect("never poisoned");
        if let Some(term) = self.leader.leading_term() {
            leases.begin_if_new(term);
        }
        leases
    }

    /// Answers a request about names. If it needs directories that are delegated to another client, it waits until
    /// they are returned.
    pub(super) async fn look_up(
        &self,
        caller: &PeerIdentity,
        by: Option<master_core::Limits>,
        (asker, mut cache): (Asker, Option<&mut ForCache>),
        request: MasterRequest,
    ) -> MasterReply {
        let until = Instant::now() + RETURN_WAIT;
        let need = describe(&request).need;
        loop {
            if let Err(elsewhere) = self.leader.ensure_linearizable().await {
                return not_serving(elsewhere);
            }
            let read = |state: &Metadata| match state.delegation_conflict(asker, &request) {
                Some(conflict) => Err(conflict),
                None => Ok(state.answer(by.as_ref(), request.clone()).unwrap_or_else(refusal)),
            };
            let answer = match &mut cache {
                Some(cache) => self.leader.decide(|leadership, state, now| {
                    cache.read((state, &mut leadership.caches, now), &request, read)
                }),
                None => read(&self.leader.state.read().expect("never poisoned")),
            };
            match answer {
                Ok(reply) => return reply,
                Err(conflict) if self.wait_for_return(conflict, until).await => {
                    if let Err(why) = self.permits_still(caller, need) {
                        return refusal(why);
                    }
                }
                Err(conflict) => return still_delegated(&conflict),
            }
        }
    }

    /// Writes a change to the log as soon as no delegation of another client prevents it, and no other mount has in its cache
    /// what it concerns. The first is judged again when the entry is applied.
    pub(super) async fn propose_without_conflict(
        &self,
        caller: &PeerIdentity,
        mut cache: Option<&mut ForCache>,
        request: RequestId,
        mut mutation: Mutation,
        command: impl Fn(Mutation) -> Command,
    ) -> Result<Reply, NotServing> {
        let until = Instant::now() + RETURN_WAIT;
        let asker = Asker::Client(request.client);
        let need = describe_mutation(&mutation).need;
        loop {
            let conflict = {
                let state = self.leader.state.read().expect("never poisoned");
                state.mutation_conflict(asker, &mutation).filter(|_| !state.is_answered(request))
            };
            if let Some(conflict) = conflict {
                // Only the leader knows whether the holder is alive.
                self.leader.ensure_linearizable().await?;
                if !self.wait_for_return(conflict, until).await {
                    return Ok(Reply::Client(still_delegated(&conflict)));
                }
                continue;
            }
            if let Err(why) = self.permits_still(caller, need) {
                return Ok(Reply::Client(refusal(why)));
            }
            let again = || command(mutation.clone());
            let dropped = self.drop_from_caches(cache.as_deref(), request, &mutation, again).await?;
            let Dropped { term, mark, places } = dropped;
            // The copy is needed only if a directory is delegated meanwhile.
            let may_conflict = self.leader.state.read().expect("never poisoned").has_delegations();
            let again = may_conflict.then(|| mutation.clone());
            let reply = self.leader.propose_marked(command(mutation), Some(term), Some(mark)).await?;
            if let Some(cache) = &mut cache {
                self.see_change(cache, term, places);
            }
            match (reply, again) {
                (Reply::Client(MasterReply::Refused { code: Code::Delegated, .. }), Some(again))
                    if Instant::now() < until && !matches!(again, Mutation::Delegation(_)) =>
                {
                    mutation = again;
                }
                (Reply::Client(MasterReply::Refused { code: Code::Delegated, about, .. }), again)
                    if !matches!(again, Some(Mutation::Delegation(_))) =>
                {
                    return Ok(Reply::Client(MasterReply::refused(Code::Unavailable, about)));
                }
                (reply, _) => return Ok(reply),
            }
        }
    }

    /// Has a client return a delegation. Returns whether it was returned, or ended, in time.
    async fn wait_for_return(&self, conflict: DelegationConflict, until: Instant) -> bool {
        let recaller = &self.delegations;
        let is_there = || {
            self.leader.state.read().expect("never poisoned").delegated_to(conflict.directory)
                == Some(conflict.holder)
        };
        loop {
            let returned = recaller.returned.notified();
            tokio::pin!(returned);
            returned.as_mut().enable();
            if !is_there() {
                return true;
            }
            let now = Instant::now();
            if self.delegation_leases().recall(conflict, recaller.time(now)) {
                recaller.wanted.notify_waiters();
            }
            if let Some(term) = self.is_delegation_over(conflict.holder, now) {
                self.end_delegations(conflict.holder, term).await;
            } else if now >= until {
                return false;
            }
            let _ = tokio::time::timeout(LOOK_AGAIN, returned).await;
        }
    }

    /// If a client has lost the right to its delegations: the term in which this master leads, and may end them. Another
    /// leader could have heard of the client before a later term.
    fn is_delegation_over(&self, holder: ClientId, now: Instant) -> Option<u64> {
        let term = self.leader.begin_if_new()?;
        let began = now.checked_sub(self.leader.led_for()).unwrap_or(now);
        let recaller = &self.delegations;
        let leases = self.delegation_leases();
        let is_over = leases.is_over(holder, recaller.time(now), recaller.time(began));
        (is_over && leases.term() == term).then_some(term)
    }

    async fn end_delegations(&self, holder: ClientId, term: u64) {
        {
            let mut leases = self.delegation_leases();
            if leases.term() != term {
                return;
            }
            leases.end(holder);
        }
        tracing::warn!(%holder, "a client that delays its changes was silent for too long: its delegations of directories end");
        // Without a majority nothing is decided, and the next round tries again.
        if self.leader.propose(Command::EndDelegations { holder }, Some(term)).await.is_ok() {
            self.delegations.returned.notify_waiters();
        }
    }

    /// Ends the delegations of clients that have not been heard of for very long.
    async fn end_idle(&self) {
        let holders: Vec<ClientId> = {
            let state = self.leader.state.read().expect("never poisoned");
            self.delegation_leases().keep(|holder| state.is_delegation_holder(holder));
            state.delegation_holders().collect()
        };
        let now = Instant::now();
        for holder in holders {
            if let Some(term) = self.is_delegation_over(holder, now) {
                self.end_delegations(holder, term).await;
            }
        }
    }

    /// A change was carried out: wakes up the requests that wait for it.
    pub(super) fn after_delegation(&self, mutation: Option<ClientId>) {
        let Some(holder) = mutation else { return };
        {
            let state = self.leader.state.read().expect("never poisoned");
            self.delegation_leases()
                .returned(holder, |directory| state.delegated_to(directory) == Some(holder));
        }
        self.delegations.returned.notify_waiters();
    }

    /// What a client has to return. This request also shows that the client is alive.
    pub(super) async fn delegation_recalls(&self, holder: ClientId) -> MasterReply {
        let heard = Instant::now();
        let until = tokio::time::Instant::now() + Duration::from_millis(LOCK_WAIT_MS);
        if let Err(elsewhere) = self.leader.ensure_linearizable().await {
            return not_serving(elsewhere);
        }
        if !self.leader.state.read().expect("never poisoned").is_delegation_holder(holder) {
            return refusal(Refusal::new(Code::ClientEnded, format!("holder {holder} of directories")));
        }
        let recaller = &self.delegations;
        let poll = self.delegation_leases().on_poll(holder, recaller.time(heard));
        match poll {
            Poll::Refused(why) => return MasterReply::refused(Code::Unavailable, why),
            Poll::First => {
                return MasterReply::Delegation(DelegationReply::Recalls(DirectoryRecalls::default()));
            }
            Poll::Renewed => {}
        }
        loop {
            let wanted = recaller.wanted.notified();
            tokio::pin!(wanted);
            wanted.as_mut().enable();
            let recalls = self.delegation_leases().recalls(holder, recaller.time(Instant::now()));
            if !recalls.is_empty() || tokio::time::timeout_at(until, wanted).await.is_err() {
                return MasterReply::Delegation(DelegationReply::Recalls(recalls));
            }
        }
    }
}

/// Runs until the process ends, and acts while this master leads.
pub async fn end_idle_delegations(rpc: Arc<Rpc>) {
    loop {
        tokio::time::sleep(IDLE_CHECK).await;
        if rpc.leader.leading_term().is_some() {
            rpc.end_idle().await;
        }
    }
}

/// The client that returns directories by a change, or may.
pub(super) fn returns_directories(mutation: &Mutation) -> Option<ClientId> {
    match mutation {
        Mutation::Delegation(
            DelegationRequest::Return { holder, .. }
            | DelegationRequest::End { holder }
            | DelegationRequest::Batch { holder, .. },
        ) => Some(*holder),
        _ => None,
    }
}

/// Clients of every build repeat the request.
fn still_delegated(conflict: &DelegationConflict) -> MasterReply {
    let why = format!("another client has not returned {} yet", conflict.directory);
    MasterReply::refused(Code::Unavailable, why)
}
