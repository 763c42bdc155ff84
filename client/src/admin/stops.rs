//! Planned stops of masters and chunkservers.

use crate::masters::unpack;
use crate::support::error::{if_supported, needs_upgrade};
use crate::{Client, Result};
use common::wire::client_master::{MaintenanceItem, MasterRequest};
use common::wire::health::stops::{StopAction, StopCost, StopVerdict};
use common::{Code, Principal, Refusal, ServerId};
use std::time::Duration;

impl Client {
    /// Checks whether the cluster can spare a master or chunkserver, and begins or ends its maintenance as
    /// `wish` says, if the verdict allows that.
    pub async fn plan_stop(&self, who: Principal, wish: StopAction) -> Result<StopVerdict> {
        let verdicts =
            match (if_supported(self.ask(MasterRequest::Stop { who: Some(who), wish }).await)?, who) {
                (Some(reply), _) => unpack!(reply, Stops, "a verdict")?,
                (None, Principal::Server(server)) => self.plan_stop_with_old_masters(server, wish).await?,
                (None, _) => return Err(needs_upgrade("the masters are of an earlier build: upgrade them")),
            };
        let verdict = verdicts.into_iter().find(|verdict| verdict.who == who);
        Ok(verdict.ok_or(Refusal::new(Code::NoSuchStore, who))?)
    }

    /// The verdicts on the masters and chunkservers that are in maintenance.
    pub async fn planned_stops(&self) -> Result<Vec<StopVerdict>> {
        if let Some(reply) = if_supported(self.ask(MasterRequest::Stops).await)? {
            return unpack!(reply, Stops, "verdicts");
        }
        let stores = self.stores().await?;
        let verdict = |MaintenanceItem { server, left_ms, chunks, at_risk }| {
            let is_up = stores.iter().any(|store| store.server == server && store.up);
            let (cost, why) = if at_risk > 0 && is_up {
                (
                    StopCost::Avoidable,
                    format!("{at_risk} of its {chunks} chunks would have too few live replicas"),
                )
            } else {
                (StopCost::Nothing, String::new())
            };
            StopVerdict {
                who: Principal::Server(server),
                is_up,
                maintenance_ms: left_ms,
                chunks,
                chunks_at_risk: at_risk,
                cost,
                why,
            }
        };
        Ok(self.maintained().await?.into_iter().map(verdict).collect())
    }

    /// Emulates `plan_stop` for old masters, which assess only servers in maintenance: announces a
    /// maintenance, reads the verdict, and then sets the maintenance time that was really wanted.
    async fn plan_stop_with_old_masters(
        &self,
        server: ServerId,
        wish: StopAction,
    ) -> Result<Vec<StopVerdict>> {
        let before =
            self.maintained().await?.iter().find(|item| item.server == server).map_or(0, |item| item.left_ms);
        self.maintain(server, Duration::from_millis(before.max(60_000))).await?;
        let mut verdicts = self.planned_stops().await?;
        verdicts.retain(|verdict| verdict.who == Principal::Server(server));
        for verdict in &mut verdicts {
            verdict.maintenance_ms = match wish {
                StopAction::Begin { ms, accepts } if verdict.allows(accepts) => ms,
                StopAction::Begin { .. } | StopAction::Check => before,
                StopAction::End => 0,
            };
            self.maintain(server, Duration::from_millis(verdict.maintenance_ms)).await?;
        }
        Ok(verdicts)
    }
}
