//! Holds the requests of a client back to its cap. All its connections wait in one line, and a request is
//! charged only when it leaves that. So neither a request that is given up nor a former cap leaves a debt.

use crate::leader::Leader;
use common::flow::rate::Pacer;
use common::wire::access::AccessRequest;
use common::wire::caps::{CapRequest, Capped};
use common::wire::client_master::MasterRequest;
use common::{ClientNumber, PeerIdentity, Principal, wire};
use common_net::{Frame, Schedule};
use master_core::Need;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// No longer request is exempt. This bounds what is decoded before its turn.
const EXEMPT_BYTES_MAX: usize = 512;

pub(super) struct RequestCaps {
    leader: Arc<Leader>,
    /// The first request of a line holds its lock.
    lines: Mutex<BTreeMap<ClientNumber, Arc<tokio::sync::Mutex<Pacer>>>>,
}

impl RequestCaps {
    pub(super) fn new(leader: Arc<Leader>) -> RequestCaps {
        RequestCaps { leader, lines: Mutex::default() }
    }

    /// When a request may begin, as far as its client's cap is concerned.
    pub(super) fn schedule(self: &Arc<Self>, caller: &PeerIdentity, frame: &Frame) -> Schedule {
        use MasterRequest::{Access, Activity, Caps, Status, Stores};
        let PeerIdentity::Member { who: Principal::Client(client), .. } = *caller else {
            return Schedule::InTurn;
        };
        if self.per_s(client).is_none() {
            return Schedule::InTurn;
        }

        let is_admin = || self.leader.state().access().authorize(caller, Need::Admin, 0).is_ok();
        match (frame.body.len() <= EXEMPT_BYTES_MAX).then(|| wire::decode(&frame.body)) {
            // Reports, draws and a gateway's keys are not the program's work, and must not wait behind that.
            Some(Ok(
                Activity(_)
                | Caps(CapRequest::Own | CapRequest::Draw { .. })
                | Access(AccessRequest::S3Keys { .. }),
            )) => Schedule::Renewal,
            // An administrator must be able to remove the cap of its own certificate, however long the line is.
            Some(Ok(Status | Stores | Access(_) | Caps(_))) if is_admin() => Schedule::InTurn,
            _ => Schedule::After(Box::pin(self.clone().wait(client))),
        }
    }

    /// Other masters than the leader only send the client on.
    fn per_s(&self, client: ClientNumber) -> Option<u64> {
        let per_s = self.leader.state().access().cap(Capped::Client(client)).requests?;
        self.leader.leading_term().map(|_| per_s)
    }

    async fn wait(self: Arc<Self>, client: ClientNumber) {
        let line = self.line_of(client);
        let mut pacer = line.lock().await;
        while let Some(per_s) = self.per_s(client)
            && let Err(wait) = pacer.try_charge(self.leader.now(), 1, per_s)
        {
            tokio::time::sleep(Duration::from_nanos(wait.0)).await;
        }
    }

    fn line_of(&self, client: ClientNumber) -> Arc<tokio::sync::Mutex<Pacer>> {
        let mut lines = self.lines.lock();
        if !lines.contains_key(&client) {
            lines.retain(|other, _| self.per_s(*other).is_some());
        }
        lines.entry(client).or_default().clone()
    }
}
