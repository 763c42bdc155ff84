//! The health of a cluster, also while its masters have no leader.

use crate::masters::unpack;
use crate::support::error::{if_supported, needs_upgrade};
use crate::{Admin, Error, Result};
use common::wire::client_master::{MasterReply, MasterRequest, Mutation, Status};
use common::wire::health::outlook::{Absence, Impact};
use common::wire::health::{HealthReport, IncidentReport};
use common::{Code, Feature, no_leader};
use common_net::resolver::why_unresolved;
use std::collections::BTreeMap;
use std::pin::pin;
use std::time::{Duration, Instant};

/// How long to wait for the leader's report: enough for an election and the first heartbeats of the stores.
const LEADER_TIMEOUT: Duration = Duration::from_millis(6500);
/// If the leader has not replied after this time, each master is queried to see whether a quorum is up.
const QUORUM_CHECK_AFTER: Duration = Duration::from_millis(1500);

impl Admin<'_> {
    /// Declares that the cluster is small on purpose. Its health report then has no warning about too few
    /// masters or servers, until there are fewer than now. `false` takes that back.
    ///
    /// # Errors
    /// This client is no administrator, or a master is of an earlier version.
    pub async fn accept_size(self, is_accepted: bool) -> Result<()> {
        self.client
            .wait_for_feature(Feature::AcceptSize, |what| tracing::info!("waiting for {what}"))
            .await?;
        let voters = self.status().await?.masters.iter().filter(|(_, _, votes)| *votes).count();
        self.client
            .mutate(Mutation::AcceptSize { voters: is_accepted.then_some(voters as u32) })
            .await
            .map(drop)
    }

    /// The problems of the cluster, each with a remedy. If the masters have no leader, the report contains
    /// only that problem.
    ///
    /// # Errors
    /// The masters refuse this client, or are of an earlier version.
    pub async fn health_report(self) -> Result<HealthReport> {
        let why = "the masters are of an earlier version, which does not report problems; update them";
        let report = self.report_by(MasterRequest::HealthReport).await?;
        Ok(report.ok_or_else(|| needs_upgrade(why))?.health)
    }

    /// The answer to a request for problems, or `None` if the masters do not know it.
    async fn report_by(&self, request: MasterRequest) -> Result<Option<IncidentReport>> {
        let alone = |health| Some(IncidentReport { health, incidents: vec![] });
        let began = Instant::now();
        let deadline = began + LEADER_TIMEOUT.min(self.client.inner.config.deadline);
        let masters = &self.client.inner.masters;
        let mut asked = pin!(masters.in_foreground(masters.ask_until(&request, deadline)));
        let answer = match self.client.within(QUORUM_CHECK_AFTER, &mut asked).await {
            Some(answer) => answer,
            None => {
                // Without a quorum no leader can be elected, so there is no point in waiting.
                let answers = self.statuses().await;
                if !no_leader::has_majority(&answers) {
                    return Ok(alone(self.report_without_leader(answers, began).await));
                }
                asked.await
            }
        };

        match answer {
            Ok(MasterReply::HealthReport(report)) => Ok(alone(report)),
            Ok(MasterReply::Incidents(report)) => Ok(Some(report)),
            Ok(_) => Err(Error::Unexpected("health report")),
            Err(Error::Refused(refusal)) if refusal.code == Code::BadBody => Ok(None),
            Err(Error::Refused(refusal)) if !refusal.code.is_of_no_leader() => Err(refusal.into()),
            Err(_) => Ok(alone(self.report_without_leader(self.statuses().await, began).await)),
        }
    }

    /// The report if no leader has answered since `began`. The masters know for how much longer they had none.
    async fn report_without_leader(&self, answers: BTreeMap<u64, Status>, began: Instant) -> HealthReport {
        let age = self.client.inner.masters.group().outage_age(&answers).await.max(began.elapsed());
        let mut problem = no_leader::problem(&answers, self.client.masters(), age);
        if let Some((addr, why)) =
            self.client.masters().iter().find_map(|addr| Some((addr, why_unresolved(addr)?)))
        {
            problem.remedy = format!("This machine cannot find {addr}: {why}. {}", problem.remedy);
        }
        HealthReport { problems: vec![problem], ..HealthReport::default() }
    }

    /// Like [`Admin::health_report`], with the failures that cause the problems. Masters of earlier versions name
    /// none, and neither does any master to a client that is limited to a directory.
    ///
    /// # Errors
    /// The masters refuse this client.
    pub async fn incidents(self) -> Result<IncidentReport> {
        match self.report_by(MasterRequest::Incidents).await? {
            Some(report) => Ok(report),
            None => Ok(IncidentReport { health: self.health_report().await?, incidents: vec![] }),
        }
    }

    /// What holds without these stores and masters. With none, what holds now.
    ///
    /// # Errors
    /// One of them is unknown, or the masters are of an earlier version.
    pub async fn what_if(self, absence: Absence) -> Result<Impact> {
        self.impacts(Some(absence)).await?.pop().ok_or(Error::Unexpected("an impact"))
    }

    /// What the loss of each disk, host and rack would mean, sorted by these kinds, and then with the worst first. At
    /// most 1,000 of each kind are listed.
    ///
    /// # Errors
    /// The masters are of an earlier version.
    pub async fn what_if_each(self) -> Result<Vec<Impact>> {
        self.impacts(None).await
    }

    async fn impacts(self, absence: Option<Absence>) -> Result<Vec<Impact>> {
        let reply = if_supported(self.client.ask(MasterRequest::WhatIf(absence)).await)?;
        unpack!(
            reply.ok_or_else(|| needs_upgrade("the masters are of an earlier build: upgrade them"))?,
            WhatIf,
            "impacts"
        )
    }
}
