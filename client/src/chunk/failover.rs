//! Gets a chunk's configuration after a failed request, and another primary if the client cannot reach the
//! present one. `client_core::reachability` makes the decisions.

use super::{ADDRESS_LOOKUP_TIMEOUT, ChunkIo, Contact};
use crate::support::backoff::Backoff;
use crate::support::boot_time::boot_time;
use crate::{Error, Result};
use client_core::reachability::{Failover, FailoverStep};
use common::wire::ChunkConfig;
use common::wire::client_master::{MasterReply, MasterRequest};
use common::{Code, StoreId};
use futures::future::BoxFuture;
use std::time::Instant;

impl ChunkIo {
    /// Asks the masters for the current configuration of a chunk. If `snapshot` is not 0, the result is the
    /// chunk with the data of that snapshot. If the primary is unreachable, the call
    /// lasts until another attempt makes sense, or until it is clear that the primary stays.
    pub(super) fn refresh_config<'a>(
        &'a self,
        config: &'a mut ChunkConfig,
        snapshot: u64,
        contact: Contact,
        failover: &'a mut Failover,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let tried = (config.handle, config.epoch);
            let mut backoff = Backoff::until(deadline);
            loop {
                let is_frozen =
                    self.fetch_config(config, snapshot, contact != Contact::Answered, deadline).await?;
                let has_changed = (config.handle, config.epoch) != tried;
                if contact != Contact::Unreachable || is_frozen || has_changed || backoff.is_over() {
                    return Ok(());
                }

                let is_marked = self.conns.is_marked(config.primary);
                let reach = |store| self.conns.reach(self.masters.cluster(), store);
                let step = failover.step(boot_time(), config, is_marked, reach);
                match step {
                    FailoverStep::Retry => return Ok(()),
                    FailoverStep::Wait => backoff.pause().await,
                    FailoverStep::MoveTo(to) => {
                        if self.suggest_primary(config, to, deadline).await? {
                            failover.on_decided(config.epoch, to);
                        } else {
                            backoff.pause().await;
                        }
                    }
                }
            }
        })
    }

    /// Asks the masters to make `to` the primary. Returns `false` if they want to be asked again.
    async fn suggest_primary(&self, config: &ChunkConfig, to: StoreId, deadline: Instant) -> Result<bool> {
        let ChunkConfig { handle, epoch, primary, .. } = *config;
        let request = MasterRequest::PrimaryUnreachable { handle, epoch, to };
        match self.masters.ask_until(&request, deadline).await {
            Ok(_) => Ok(true),
            // Masters of an earlier build refuse, too. They have got `PrimarySilent` already.
            Err(Error::Refused(refusal)) => {
                tracing::debug!(chunk = %handle, %primary, %to, %refusal, "an unreachable primary stays");
                Ok(refusal.code != Code::Busy)
            }
            Err(error) => Err(error),
        }
    }

    /// Updates `config` from the masters, once. Returns whether the chunk waits for replicas that are down.
    async fn fetch_config(
        &self,
        config: &mut ChunkConfig,
        snapshot: u64,
        silent: bool,
        deadline: Instant,
    ) -> Result<bool> {
        let ChunkConfig { handle, epoch, primary: before, .. } = *config;
        let mut removed = config.members.clone();
        let request = if silent {
            MasterRequest::PrimarySilent { handle, epoch: config.epoch }
        } else {
            MasterRequest::Config { handle, snapshot }
        };
        let mut answer = self.masters.ask_until(&request, deadline).await;
        if silent && snapshot > 0 && answer.is_ok() {
            answer = self.masters.ask_until(&MasterRequest::Config { handle, snapshot }, deadline).await;
        }
        let answer = match answer {
            Ok(MasterReply::Config(now)) => {
                let sealed = config.sealed.or(now.sealed);
                *config = ChunkConfig { sealed, ..now.clone() };
                Some(now)
            }
            Ok(_) => return Err(Error::Unexpected("config")),
            // Too few replicas are live. They may return before the deadline.
            Err(Error::Refused(r)) if r.code == Code::Frozen => None,
            Err(e) => return Err(e),
        };
        let is_frozen = answer.is_none();

        removed.retain(|store| !config.members.contains(store) && self.windows.has_pushes(*store));
        // If a store refuses what the masters confirm, another one may have its address, with no broken connection.
        let is_confirmed = !is_frozen && (config.handle, config.epoch) == (handle, epoch);
        if config.members.iter().any(|m| self.conns.rack(*m).is_none()) || silent {
            self.refresh_addresses().await?;
        } else if !removed.is_empty() || is_confirmed && self.conns.begin_address_lookup(before) {
            // The table also says whether waiting pushes should bypass a removed store. The call can do without it.
            self.masters.within(ADDRESS_LOOKUP_TIMEOUT, self.refresh_addresses()).await;
        }
        for store in removed.into_iter().filter(|store| self.conns.on_removed(*store)) {
            self.windows.fail_waiting_pushes(store);
        }
        // Other readers get the answer only now that the addresses of its stores are known.
        if let Some(answer) = answer {
            self.configs.newest().record(handle, snapshot, answer);
        }
        if silent && config.primary == before {
            self.conns.reconnect_soon(self.masters.cluster(), before);
        }
        Ok(is_frozen)
    }
}

#[cfg(test)]
mod tests;
