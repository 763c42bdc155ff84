//! Lock delegations ("claims"). Claims are ordinary mutations; this module has the long polls for a free
//! range and for recalls.

use super::denied::{RpcResult, deny};
use super::reader::StateReader;
use crate::leader::Leader;
use crate::server::Master;
use common::limits::LOCK_WAIT_MS;
use common::wire::client_master::{MasterReply, Mutation};
use common::{ClientId, Code, LockRange, Lockable};
use master_core::Command;
use master_core::leader::{RangeState, WantedRange};
use std::sync::Arc;
use std::time::{Duration, Instant};

const LONG_POLL_TIMEOUT: Duration = Duration::from_millis(LOCK_WAIT_MS);

/// What a mutation changes about claims.
pub(super) enum LockChange {
    Begins(ClientId),
    Claims(ClientId, Lockable, LockRange),
    Releases(Lockable),
    Ends(ClientId, Vec<Lockable>),
    Fences(ClientId),
    Evicts(ClientId),
}

/// Checks claims, and keeps clients waiting for ranges and recalls.
pub(super) struct LockRequests {
    leader: Arc<Leader>,
    reader: StateReader,
}

impl LockRequests {
    pub(super) fn new(master: &Master) -> LockRequests {
        LockRequests { leader: master.leader.clone(), reader: StateReader::new(master) }
    }

    /// Refuses a claim that cannot succeed, so that it takes no space in the log.
    pub(super) async fn before_lock(&self, mutation: &Mutation) -> RpcResult<()> {
        let Mutation::Claim { holder, of, range, patient } = *mutation else { return Ok(()) };
        match self.check_range(of, &WantedRange { holder, range, is_blocking: patient }).await? {
            RangeState::Free => Ok(()),
            RangeState::Recalled(_) => deny(Code::Recalled, ""),
            RangeState::Locked(_) | RangeState::Queued => deny(Code::Locked, ""),
        }
    }

    /// What a mutation that is about to be carried out changes about claims.
    pub(super) fn lock_change_of(&self, mutation: &Mutation) -> Option<LockChange> {
        match mutation {
            Mutation::BeginLocks { holder, .. } | Mutation::ReclaimLocks { holder } => {
                Some(LockChange::Begins(*holder))
            }
            Mutation::Claim { holder, of, range, .. } => Some(LockChange::Claims(*holder, *of, *range)),
            Mutation::Unclaim { of, .. } => Some(LockChange::Releases(*of)),
            Mutation::EndLocks { holder } => {
                let state = self.leader.state();
                Some(LockChange::Ends(*holder, state.sharing().locks().claimed_by(*holder)))
            }
            Mutation::Fence { last } => Some(LockChange::Fences(*last)),
            Mutation::Evict { holder } => Some(LockChange::Evicts(*holder)),
            _ => None,
        }
    }

    /// The mutation was carried out: wakes up the clients that wait for it, or waits until its fence has
    /// taken effect.
    pub(super) async fn after_lock(&self, change: Option<LockChange>, reply: &MasterReply) -> RpcResult<()> {
        let locks = &self.leader.locks;
        match change.filter(|_| !matches!(reply, MasterReply::Refused { .. })) {
            None => {}
            Some(LockChange::Begins(holder)) => {
                let holder = self.leader.state().sharing().locks().present_id(holder);
                self.leader.on_holder_contact(holder, Instant::now());
            }
            Some(LockChange::Claims(holder, of, range)) => locks.on_claimed(of, holder, range),
            Some(LockChange::Releases(of)) => locks.on_returned(of),
            Some(LockChange::Ends(holder, of)) => locks.on_holder_ended(holder, &of),
            Some(LockChange::Fences(last)) => {
                self.reader
                    .wait_for_stores("not all stores know of the fence yet", |leadership, state| {
                        let fence = state.sharing().locks().fences().covering(last);
                        fence.is_none_or(|fence| leadership.leases.all_enforce_fence(state, fence))
                    })
                    .await?;
            }
            Some(LockChange::Evicts(holder)) => {
                let why = "a write of the evicted mount to a locked file still waits for a replica; see `cairn admin health`";
                let holder = self.leader.state().sharing().locks().present_id(holder);
                self.reader
                    .wait_for_stores(why, |_, state| !state.sharing().locks().is_holder(holder))
                    .await?;
            }
        }
        Ok(())
    }

    /// Checks whether a client can claim a range now. Recalls the range if another client holds an unused
    /// delegation of it.
    async fn check_range(&self, of: Lockable, wanted: &WantedRange) -> RpcResult<RangeState> {
        self.leader.ensure_linearizable().await?;
        loop {
            {
                let state = self.leader.state();
                let locks = state.sharing().locks();
                locks.require_holder(wanted.holder)?;
                let found = self.leader.locks.check_range(&state, of, wanted);
                if found != RangeState::Free || !locks.has_lapsed_conflict(of, &wanted.range) {
                    return Ok(found);
                }
            }
            // A program may act on a test alone, and take the former holder for dead.
            self.leader.propose(Command::ForgetLapsedClaims { of }, None).await?;
        }
    }

    /// Waits until a client can probably claim a range, or certainly cannot.
    pub(super) async fn wait_for_range(&self, of: Lockable, wanted: WantedRange) -> RpcResult {
        let end = tokio::time::Instant::now() + LONG_POLL_TIMEOUT;
        let place = self.leader.locks.enqueue(of, wanted);
        loop {
            let change = place.changed();
            match self.check_range(of, &wanted).await? {
                RangeState::Free => return Ok(MasterReply::LockConflict(None)),
                RangeState::Locked(range) if !wanted.is_blocking => {
                    return Ok(MasterReply::LockConflict(Some(range)));
                }
                _ => {}
            }
            if tokio::time::timeout_at(end, change).await.is_err() {
                return deny(Code::Recalled, "");
            }
        }
    }

    /// Long-polls for the files whose lock delegations a client must return. The poll also renews the
    /// client's lease.
    pub(super) async fn recalls(&self, holder: ClientId) -> RpcResult {
        let received = Instant::now();
        self.reader.query(|state| state.sharing().locks().require_holder(holder)).await?;
        if !self.leader.on_holder_contact(holder, received) {
            return deny(Code::ClientEnded, format!("holder {holder} of locks"));
        }
        Ok(MasterReply::Recalls(self.leader.locks.recalls(holder, LONG_POLL_TIMEOUT).await))
    }
}
