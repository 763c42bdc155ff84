//! The state of single masters, and changes of their group.

use crate::masters::STATUS_TIMEOUT;
use crate::support::error::needs_upgrade;
use crate::{Admin, Error, Result};
use common::Feature;
use common::wire::client_master::{MasterChange, MasterIdentity, MasterReply, MasterRequest, Status};
use common::wire::slow::SlowRequest;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Time limit for adding a master, which may have to receive a Raft snapshot with a hundred million files.
const ADD_MASTER_TIMEOUT: Duration = Duration::from_secs(700);

impl Admin<'_> {
    /// The state of the cluster, from the leading master.
    pub async fn status(self) -> Result<Status> {
        self.client.inner.masters.status().await
    }

    /// The state of one master; `None` if it does not answer.
    pub async fn status_of(self, addr: &str) -> Option<Status> {
        self.client.inner.masters.group().status_of(addr).await
    }

    /// The version of one master's build; `None` if it does not answer, or is of an earlier build.
    pub async fn version_of(self, addr: &str) -> Option<String> {
        let conn = self.client.inner.masters.group().dial(addr).await.ok()?;
        match conn.call::<_, MasterReply>(&MasterRequest::Version, 0, vec![], STATUS_TIMEOUT).await {
            Ok((MasterReply::Version(version), _)) => Some(version),
            _ => None,
        }
    }

    /// The states of all masters that answer, by id. This needs no leader.
    pub async fn statuses(self) -> BTreeMap<u64, Status> {
        self.client.inner.masters.group().statuses(self.client.masters()).await
    }

    /// The identity of the master at an address; `None` if there is none.
    #[doc(hidden)]
    pub async fn identity_of(self, addr: &str) -> Option<MasterIdentity> {
        self.client.inner.masters.identity_of(addr).await
    }

    /// Like `list_slow_requests`, with `None` for any failure.
    #[doc(hidden)]
    pub async fn slow_requests_of(self, addr: &str) -> Option<Vec<SlowRequest>> {
        self.list_slow_requests(addr).await.ok()
    }

    /// The requests that took long at the master at an address, the latest first.
    pub async fn list_slow_requests(self, addr: &str) -> Result<Vec<SlowRequest>> {
        let began = Instant::now();
        let request = MasterRequest::SlowRequests;
        let late = |last: String| {
            let ms = began.elapsed().as_millis() as u64;
            Error::unanswered_query(format!("the master at {addr}"), ms, last)
        };
        let conn = self.client.inner.masters.group().dial(addr).await.map_err(|e| late(e.to_string()))?;
        match conn.call::<_, MasterReply>(&request, 0, vec![], STATUS_TIMEOUT).await {
            Ok((MasterReply::SlowRequests(requests), _)) => Ok(requests),
            Ok((MasterReply::Refused { code, about, .. }, _)) => Err(common::Refusal { code, about }.into()),
            Ok(_) => Err(Error::Unexpected("slow requests")),
            Err(e) => Err(late(e.to_string())),
        }
    }

    /// Adds a running master without data.
    pub async fn add_master(self, id: u64, addr: String) -> Result<()> {
        self.change_masters(MasterChange::Add { id, addr }, false).await
    }

    /// Removes a master.
    pub async fn remove_master(self, id: u64) -> Result<()> {
        self.change_masters(MasterChange::Remove { id }, false).await
    }

    /// Makes another master the leader.
    pub async fn transfer_leader(self, id: u64) -> Result<()> {
        self.change_masters(MasterChange::Lead { id }, false).await
    }

    /// Changes the group of masters. With `force` it does so even if no majority of live masters remains, or
    /// if nothing answers at a new address. A new master may take minutes to catch up.
    pub async fn change_masters(self, change: MasterChange, force: bool) -> Result<()> {
        // Masters of an earlier build cannot decode the new request, and one of them may be the leader.
        let is_known = self.status().await?.has(Feature::ChangeMasters);
        let deadline = match change {
            MasterChange::Add { .. } => Instant::now() + ADD_MASTER_TIMEOUT,
            _ => self.client.inner.masters.deadline(),
        };
        let request = match change {
            change if is_known => MasterRequest::ChangeMasters { change, force },
            MasterChange::Add { id, addr } if !force => MasterRequest::AddMaster { id, addr },
            MasterChange::Remove { id } if !force => MasterRequest::RemoveMaster { id },
            MasterChange::Lead { id } => MasterRequest::TransferLeader { id },
            _ => {
                let why = "not all masters know this change yet; `cairn admin status` names those that are waited for";
                return Err(needs_upgrade(why));
            }
        };
        self.client.inner.masters.ask_until(&request, deadline).await.map(drop)
    }

    /// The addresses of all masters, to be saved. `None` if none of them answers there.
    #[doc(hidden)]
    pub async fn reached_masters(self) -> Option<Vec<String>> {
        let status = self.status().await.ok()?;
        let masters: Vec<String> = status.masters.into_iter().map(|(_, addr, _)| addr).collect();
        self.client.inner.masters.is_any_reached(&masters).await.then_some(masters)
    }

    /// The name of one master's machine; `None` if it does not answer, or is of an earlier build.
    pub async fn host_of_master(self, addr: &str) -> Option<String> {
        Some(self.client.inner.masters.group().vitals_of(addr).await?.host)
    }
}
