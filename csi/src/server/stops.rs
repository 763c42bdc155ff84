//! The stop hook and the startup probe of a server's pod. The leading master decides whether the cluster can
//! spare the server. The server asks with its own certificate, so its pod needs no admin credential.

use super::{RETRY_DELAY, replicas};
use anyhow::{Context, ensure};
use common::wire::Caller;
use common::wire::client_master::{MasterReply, MasterRequest};
use common::wire::health::stops::{StopAction, StopCost, StopVerdict};
use common::{Code, Principal};
use common_net::{Credential, Introduction, Masters, Unanswered, Wait};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::Timestamp;
use kube::Api;
use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// Without a verdict for this long, the cluster has stopped already or was uninstalled, and the server may
/// stop, too.
const NO_VERDICT_TIMEOUT: Duration = Duration::from_secs(30);
/// Length of the maintenance of a server that will not return. It only keeps a second server from stopping at
/// the same time.
const SCALE_DOWN_MAINTENANCE: Duration = Duration::from_secs(60);
/// The server's standard error, which `kubectl logs` shows. The kubelet discards a hook's own output.
const SERVER_LOG: &str = "/proc/1/fd/2";

#[derive(clap::Args)]
pub struct Server {
    /// The server's credential file
    credential: PathBuf,
    /// Addresses of all masters
    #[arg(long, value_delimiter = ',', required = true)]
    pub masters: Vec<String>,
}

/// What Kubernetes means to do with this pod.
#[derive(Clone, Copy, Debug, Default)]
struct StopIntent {
    /// The StatefulSet was scaled down, so no pod of this name follows.
    is_scale_down: bool,
    /// The deletion was forced, or all pods of the StatefulSet are to stop.
    is_urgent: bool,
}

impl StopIntent {
    /// Takes the pod's name from the environment, since the kubelet expands no variables in a hook's command.
    async fn read(api: &kube::Client) -> anyhow::Result<StopIntent> {
        let name = std::env::var("POD")?;
        let uid = std::env::var("POD_UID")?;
        let pod = Api::<Pod>::default_namespaced(api.clone()).get_opt(&name).await?;
        // The kubelet does not end a hook when the grace period is shortened later.
        let is_overdue =
            |pod: &Pod| pod.metadata.deletion_timestamp.as_ref().is_some_and(|at| at.0 < Timestamp::now());
        let is_forced = pod.is_none_or(|pod| pod.metadata.uid != Some(uid) || is_overdue(&pod));
        let (set, number) = name.rsplit_once('-').context("the pod is of no StatefulSet")?;
        let set = Api::<StatefulSet>::default_namespaced(api.clone()).get_opt(set).await?;
        let replicas = set.and_then(|set| set.spec?.replicas);
        let number = number.parse::<i32>()?;
        let is_final = replicas.is_some_and(|replicas| number >= replicas);
        Ok(StopIntent { is_scale_down: is_final, is_urgent: is_forced || replicas == Some(0) })
    }
}

/// Writes a line to the server's log, unless it repeats the previous line.
fn log_once(last: &mut String, line: String) {
    if *last != line
        && let Ok(mut log) = std::fs::File::options().append(true).open(SERVER_LOG)
    {
        // The stop must not depend on the log.
        let _ = writeln!(log, "{} stop hook: {line}", Timestamp::now());
    }
    *last = line;
}

fn refusal_code(error: &anyhow::Error) -> Option<Code> {
    match error.downcast_ref()? {
        Unanswered::Refused(refusal) => Some(refusal.code),
        Unanswered::Late { .. } => None,
    }
}

impl Server {
    /// A new connection, which looks the masters' names up again.
    pub fn masters(&self) -> anyhow::Result<Masters> {
        let file = client::read_client_file(&self.credential).map_err(anyhow::Error::msg)?;
        let credential = Credential::of(&file).map_err(anyhow::Error::msg)?;
        let cluster = credential.as_ref().map(|credential| credential.cluster()).unwrap_or_default();
        let caller = Caller::Server;
        let credentials = credential.into();
        Ok(Masters::new_as(
            Introduction { caller, cluster, credentials, snapshot: Arc::default() },
            self.masters.clone(),
        ))
    }

    async fn request_verdict(&self, wish: StopAction) -> anyhow::Result<StopVerdict> {
        let request = MasterRequest::Stop { who: None, wish };
        let deadline = Instant::now() + REPLY_TIMEOUT;
        match self.masters()?.ask(&request, Wait::Agreement, deadline).await? {
            MasterReply::Stops(mut verdicts) => verdicts.pop().context("the masters have given no verdict"),
            MasterReply::Refused { code, about, .. } => {
                Err(Unanswered::from(common::Refusal { code, about }).into())
            }
            _ => anyhow::bail!("the masters have answered another question"),
        }
    }

    /// Waits until the server may stop. On an error, the kubelet records an event and stops the server
    /// anyway.
    pub async fn prepare_stop(&self, away_for: Duration) -> anyhow::Result<()> {
        let api = crate::api::connect().await;
        let mut silent_since = None;
        let mut last_line = String::new();
        let mut last_api_line = String::new();
        loop {
            let intent = match &api {
                Ok(api) => StopIntent::read(api).await.map_err(|error| format!("{error:#}")),
                Err(error) => Err(format!("{error:#}")),
            };
            // Without the API server, the masters' verdict alone decides.
            let intent = intent.unwrap_or_else(|why| {
                log_once(
                    &mut last_api_line,
                    format!("cannot see whether the deletion of this pod is forced: {why}"),
                );
                StopIntent::default()
            });
            let ms = if intent.is_scale_down { SCALE_DOWN_MAINTENANCE } else { away_for }.as_millis() as u64;
            match self.reason_to_wait(ms, &mut last_line).await {
                Ok(None) => return Ok(()),
                _ if intent.is_urgent => return Ok(()),
                Ok(Some(why)) => {
                    silent_since = None;
                    log_once(&mut last_line, format!("the cluster cannot spare this server yet: {why}"));
                }
                Err(error)
                    if silent_since.get_or_insert_with(Instant::now).elapsed() > NO_VERDICT_TIMEOUT =>
                {
                    return Err(error.context("no master says whether the cluster can spare this server"));
                }
                Err(_) => {
                    let seconds = NO_VERDICT_TIMEOUT.as_secs();
                    log_once(
                        &mut last_line,
                        format!("no leading master answers; this server stops if that lasts for {seconds} s"),
                    );
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Announces a maintenance of this length, or returns why the stop has to wait. An error means that no
    /// leader answers.
    async fn reason_to_wait(&self, ms: u64, last_line: &mut String) -> anyhow::Result<Option<String>> {
        let accepts = StopCost::Unavoidable;
        match self.request_verdict(StopAction::Begin { ms, accepts }).await {
            Ok(verdict) if verdict.allows(accepts) => {
                let although = if verdict.why.is_empty() { "" } else { ", although " };
                log_once(last_line, format!("{} stops now{although}{}", verdict.who, verdict.why));
                Ok(None)
            }
            Ok(verdict) => Ok(Some(verdict.why)),
            Err(error) => match refusal_code(&error) {
                Some(Code::BadBody) => {
                    Ok(replicas::reason_to_wait(self, self.is_master()).await?.map(String::from))
                }
                // The server is not a member of the cluster, so it may stop.
                Some(Code::CredentialRemoved | Code::NoSuchStore | Code::BadArgument) => Ok(None),
                Some(_) => Ok(Some(format!("{error:#}"))),
                None => Err(error),
            },
        }
    }

    fn is_master(&self) -> bool {
        let file = client::read_client_file(&self.credential).ok();
        matches!(file.and_then(|file| Credential::of(&file).ok()??.principal()), Some(Principal::Master(_)))
    }

    /// Ends the maintenance of this server, so that the next one can stop.
    pub async fn end_maintenance(&self) -> anyhow::Result<()> {
        let verdict = match self.request_verdict(StopAction::Check).await {
            // The masters are of an earlier build, or this server is not in service yet. So it has announced
            // nothing.
            Err(error)
                if matches!(
                    refusal_code(&error),
                    Some(Code::BadBody | Code::BadArgument | Code::NoSuchStore)
                ) =>
            {
                return Ok(());
            }
            verdict => verdict?,
        };
        if verdict.maintenance_ms > 0 {
            ensure!(verdict.is_up, "{} is not back in service yet", verdict.who);
            self.request_verdict(StopAction::End).await?;
        }
        Ok(())
    }
}
