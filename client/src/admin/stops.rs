//! Planned stops of masters and chunkservers.

use crate::masters::unpack;
use crate::support::error::{if_supported, needs_upgrade};
use crate::{Admin, Result};
use common::wire::client_master::{MaintenanceItem, MasterRequest};
use common::wire::health::stops::{StopAction, StopCost, StopVerdict};
use common::{Code, Principal, Refusal, ServerId};
use std::collections::BTreeSet;
use std::time::Duration;

impl Admin<'_> {
    /// Checks whether the cluster can spare a master or chunkserver, and begins or ends its maintenance as
    /// `wish` says, if the verdict allows that.
    pub async fn plan_stop(self, who: Principal, wish: StopAction) -> Result<StopVerdict> {
        let verdicts =
            match (if_supported(self.client.ask(MasterRequest::Stop { who: Some(who), wish }).await)?, who) {
                (Some(reply), _) => unpack!(reply, Stops, "a verdict")?,
                (None, Principal::Server(server)) => self.plan_stop_with_old_masters(server, wish).await?,
                (None, _) => return Err(needs_upgrade("the masters are of an earlier build: upgrade them")),
            };
        let verdict = verdicts.into_iter().find(|verdict| verdict.who == who);
        Ok(verdict.ok_or(Refusal::new(Code::NoSuchStore, who))?)
    }

    /// The verdicts on the masters and chunkservers that are in maintenance.
    pub async fn planned_stops(self) -> Result<Vec<StopVerdict>> {
        if let Some(reply) = if_supported(self.client.ask(MasterRequest::Stops).await)? {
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

    /// Begins a maintenance of `ms` milliseconds for all of these servers or for none, as for those of one
    /// host. Returns the verdicts on all, or else only those that cost more than `accepts`.
    ///
    /// The leader judges each announcement with the earlier ones in force, so concurrent callers cannot rely
    /// on each other's servers. If one is refused or fails, the earlier ones are taken back.
    ///
    /// # Errors
    /// If the masters stop answering, some announcements may stay. [`Admin::planned_stops`] lists them.
    pub async fn plan_joint_stop(
        self,
        servers: &BTreeSet<Principal>,
        ms: u64,
        accepts: StopCost,
    ) -> Result<Vec<StopVerdict>> {
        let mut before = vec![];
        for who in servers {
            before.push(self.plan_stop(*who, StopAction::Check).await?);
        }
        if before.iter().any(|verdict| !verdict.allows(accepts)) {
            before.retain(|verdict| !verdict.allows(accepts));
            return Ok(before);
        }

        let mut announced = vec![];
        for who in servers {
            match self.plan_stop(*who, StopAction::Begin { ms, accepts }).await {
                Ok(verdict) if verdict.allows(accepts) => announced.push(verdict),
                refused => {
                    self.restore_maintenance(&before[..announced.len()]).await?;
                    return refused.map(|verdict| vec![verdict]);
                }
            }
        }

        // Early versions do not record the maintenance of a master, so each was judged as the only one.
        let unrecorded_masters = announced
            .iter()
            .filter(|verdict| matches!(verdict.who, Principal::Master(_)) && verdict.maintenance_ms == 0)
            .count();
        if unrecorded_masters > 1 && ms > 0 && accepts != StopCost::Avoidable {
            self.restore_maintenance(&before).await?;
            return Err(needs_upgrade("several masters can be judged together only after their upgrade"));
        }

        // The earlier verdicts did not count the later servers as stopped.
        if announced.iter().any(|verdict| verdict.cost == StopCost::Avoidable) {
            for verdict in announced.iter_mut().rev().skip(1) {
                *verdict = self.plan_stop(verdict.who, StopAction::Check).await?;
            }
        }
        Ok(announced)
    }

    /// Gives servers the maintenance that they had at the time of these verdicts.
    async fn restore_maintenance(self, verdicts: &[StopVerdict]) -> Result<()> {
        for verdict in verdicts {
            let wish = match verdict.maintenance_ms {
                0 => StopAction::End,
                ms => StopAction::Begin { ms, accepts: StopCost::Avoidable },
            };
            self.plan_stop(verdict.who, wish).await?;
        }
        Ok(())
    }
}
