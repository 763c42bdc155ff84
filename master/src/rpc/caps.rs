//! Requests about caps. The leader has one `Pacer` for each rate, on which all processes of a client, or all
//! gateways of an S3 key, draw. A new leader begins with new ones, so an election leaves no debt.

use super::denied::RpcResult;
use super::reader::StateReader;
use crate::leader::Leader;
use crate::server::Master;
use common::flow::rate::Pacer;
use common::wire::caps::{Account, Cap, CapReply, CapRequest, Capped, Meter};
use common::wire::client_master::MasterReply;
use common::{ClientNumber, PeerIdentity};
use master_core::{AccessCommand, Command, Metadata, Reply};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Answers each `CapRequest` of an authorized caller.
pub(super) struct CapRequests {
    leader: Arc<Leader>,
    reader: StateReader,
    pacers: Mutex<BTreeMap<(ClientNumber, Meter), Pacer>>,
}

impl CapRequests {
    pub(super) fn new(master: &Master) -> CapRequests {
        CapRequests {
            leader: master.leader.clone(),
            reader: StateReader::new(master),
            pacers: Mutex::default(),
        }
    }

    pub(super) async fn on_cap_request(&self, caller: &PeerIdentity, request: CapRequest) -> RpcResult {
        let reply = match request {
            CapRequest::Set { of, cap } => return self.set(of, cap).await,
            CapRequest::List => {
                self.reader.query(|state| Ok(CapReply::List(state.access().cap_items()))).await
            }
            CapRequest::Own => {
                self.reader.query(|state| Ok(CapReply::Own(state.callers().caps_for(caller)))).await
            }
            CapRequest::Draw { account, amount } => {
                self.reader.query(|state| Ok(self.draw(state, caller, account, amount))).await
            }
            CapRequest::BackgroundShare { store } => {
                let share = |state: &Metadata| {
                    state.storage().background_share(store, state.access().cap(Capped::Background).bytes?)
                };
                self.reader.query(|state| Ok(CapReply::BackgroundShare(share(state)))).await
            }
        };
        reply.map(MasterReply::Caps)
    }

    async fn set(&self, of: Capped, cap: Cap) -> RpcResult {
        cap.check(of)?;
        let command = Command::Access(AccessCommand::SetCap { of, cap });
        let Reply::Client(reply) = self.leader.propose(command, None).await? else {
            unreachable!("it has a client's answer")
        };
        // What was drawn under the old cap is no debt under the new one.
        self.pacers.lock().retain(|(client, _), _| Capped::Client(*client) != of);
        Ok(reply)
    }

    /// Grants at most what the rate allows in a second, so that the processes take turns.
    fn draw(&self, state: &Metadata, caller: &PeerIdentity, account: Account, amount: u64) -> CapReply {
        let Some((client, per_s)) = state.callers().rate_of(caller, account) else {
            return CapReply::Drawn { amount, wait_ms: 0 };
        };
        let amount = amount.min(per_s);
        let mut pacers = self.pacers.lock();
        let wait =
            pacers.entry((client, account.meter)).or_default().charge(self.leader.now(), amount, per_s);
        CapReply::Drawn { amount, wait_ms: wait.ms_up() }
    }
}
