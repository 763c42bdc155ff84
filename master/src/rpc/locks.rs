//! Lock delegations ("claims"). Claims are changes of the state like all others. Clients that wait for one
//! wait here, and other clients are told here what they have to return.

use super::Rpc;
use super::client::{not_serving, refusal};
use common::limits::LOCK_WAIT_MS;
use common::wire::client_master::{MasterReply, Mutation};
use common::{ClientId, Code, LockRange, Lockable, Refusal};
use master_core::leader::{RangeState, WantedRange};
use std::time::{Duration, Instant};

/// Longest time that a request waits for something to report.
const WAIT: Duration = Duration::from_millis(LOCK_WAIT_MS);

/// What a mutation changes about claims.
pub(super) enum LockChange {
    Begins(ClientId),
    Claims(ClientId, Lockable, LockRange),
    GivesBack(Lockable),
    Ends(ClientId, Vec<Lockable>),
}

fn no_holder(holder: ClientId) -> MasterReply {
    refusal(Refusal::new(Code::ClientEnded, format!("holder {holder} of locks")))
}

impl Rpc {
    /// Refuses a claim that cannot succeed, so that it takes no space in the log.
    pub(super) async fn before_lock(&self, mutation: &Mutation) -> Option<MasterReply> {
        let Mutation::Claim { holder, of, range, patient } = *mutation else { return None };
        let code = match self.look(of, &WantedRange { holder, range, patient }).await {
            Ok(RangeState::Free) => return None,
            Ok(RangeState::Recalled(_)) => Code::Recalled,
            Ok(RangeState::Locked(_) | RangeState::Queued) => Code::Locked,
            Err(refused) => return Some(refused),
        };
        Some(refusal(code.into()))
    }

    /// What a mutation that is about to be carried out changes about claims.
    pub(super) fn lock_in(&self, mutation: &Mutation) -> Option<LockChange> {
        match mutation {
            Mutation::BeginLocks { holder, .. } => Some(LockChange::Begins(*holder)),
            Mutation::Claim { holder, of, range, .. } => Some(LockChange::Claims(*holder, *of, *range)),
            Mutation::Unclaim { of, .. } => Some(LockChange::GivesBack(*of)),
            Mutation::EndLocks { holder } => {
                let state = self.leader.state();
                Some(LockChange::Ends(*holder, state.locks().claimed_by(*holder)))
            }
            _ => None,
        }
    }

    /// The mutation was carried out: wakes up the clients that wait for it.
    pub(super) fn after_lock(&self, change: Option<LockChange>, reply: &MasterReply) {
        let refused = matches!(reply, MasterReply::Refused { .. });
        let locks = &self.leader.locks;
        match change {
            None => {}
            Some(_) if refused => {}
            Some(LockChange::Begins(holder)) => self.leader.on_holder_heard(holder, Instant::now()),
            Some(LockChange::Claims(holder, of, range)) => locks.claimed(of, holder, range),
            Some(LockChange::GivesBack(of)) => locks.changed(of),
            Some(LockChange::Ends(holder, of)) => locks.ended(holder, &of),
        }
    }

    /// Determines whether a client can claim a range now. If another one has it without need, that one is asked to
    /// return it.
    async fn look(&self, of: Lockable, wanted: &WantedRange) -> Result<RangeState, MasterReply> {
        self.leader.ensure_linearizable().await.map_err(not_serving)?;
        let state = self.leader.state();
        if !state.locks().is_holder(wanted.holder) {
            return Err(no_holder(wanted.holder));
        }
        Ok(self.leader.locks.look(&state, of, wanted))
    }

    /// Waits until a client can probably claim a range, or certainly cannot.
    pub(super) async fn wait_for_range(&self, of: Lockable, wanted: WantedRange) -> MasterReply {
        let end = tokio::time::Instant::now() + WAIT;
        let place = self.leader.locks.wait(of, wanted);
        loop {
            let changed = place.changed();
            let change = changed.notified();
            tokio::pin!(change);
            change.as_mut().enable();
            match self.look(of, &wanted).await {
                Err(refused) => return refused,
                Ok(RangeState::Free) => return MasterReply::LockConflict(None),
                Ok(RangeState::Locked(range)) if !wanted.patient => {
                    return MasterReply::LockConflict(Some(range));
                }
                Ok(_) => {}
            }
            if tokio::time::timeout_at(end, change).await.is_err() {
                return refusal(Code::Recalled.into());
            }
        }
    }

    /// The files of which a client has to return something. This request also shows that the client is alive.
    pub(super) async fn recalls(&self, holder: ClientId) -> MasterReply {
        let heard = Instant::now();
        if let Err(e) = self.leader.ensure_linearizable().await {
            return not_serving(e);
        }
        if !self.leader.state().locks().is_holder(holder) {
            return no_holder(holder);
        }
        self.leader.on_holder_heard(holder, heard);
        MasterReply::Recalls(self.leader.locks.recalls(holder, WAIT).await)
    }
}
