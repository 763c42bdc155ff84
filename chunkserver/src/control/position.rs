//! Reports to the masters how far the log of a store has come, and asks them for that before the store
//! registers. The core decides what follows from it (`chunkserver_core::position`).

use crate::control::heartbeat::probe_channel;
use crate::control::{HEARTBEAT_TIMEOUT, REQUEST_TIMEOUT, Server, ask, fetch_rules};
use crate::directory::ACCEPT_LOSS_FILE;
use crate::io::dir_threads::DirThreads;
use crate::shard::{ShardHandle, ToShard};
use chunkserver_core::position::{POSITION_REPORT_MS, PositionCheck, RecordedPosition};
use common::wire::chunk_master::{Register, StoreReply, StoreRequest};
use common::{Refusal, SessionId, StoreId};
use common_net::{Masters, Unanswered};
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// A store that stops waits this long for the masters to record its last position.
const LAST_REPORT_TIMEOUT: Duration = Duration::from_millis(500);

pub struct PositionReports {
    dir: DirThreads,
    to_shard: mpsc::UnboundedSender<ToShard>,
    recorded: RecordedPosition,
    /// The store's last lease.
    lease: Option<(StoreId, SessionId)>,
    /// Whether the directory has `ACCEPT_LOSS_FILE`.
    accepts_loss: bool,
}

impl PositionReports {
    pub fn new(shard: &ShardHandle, dir: &DirThreads) -> PositionReports {
        PositionReports {
            dir: dir.clone(),
            to_shard: shard.sender.clone(),
            recorded: RecordedPosition::default(),
            lease: None,
            accepts_loss: shard.accepts_loss,
        }
    }

    /// Requests a lease if the store's log, which ends at `position`, has all that the masters know of.
    /// Returns their last answer, as `Registration::on_answer` takes it.
    ///
    /// # Errors
    /// The store lacks writes that it has acknowledged.
    pub async fn compare_and_register(
        &mut self,
        server: &Server,
        position: u64,
        register: Register,
    ) -> anyhow::Result<Result<StoreReply, Option<Refusal>>> {
        let answer = ask_for_lease(server, StoreRequest::AskPosition { uuid: register.uuid }).await;
        let path = &self.dir;
        match self.recorded.compare(position, &answer) {
            PositionCheck::Complete => {}
            PositionCheck::Behind(recorded) if self.accepts_loss => {
                tracing::warn!(%path, position, recorded, "this store lacks writes that it has acknowledged, and serves because \
                    of the file `{ACCEPT_LOSS_FILE}`; check the files that were changed since its image was made")
            }
            PositionCheck::Behind(recorded) => anyhow::bail!(
                "the store in {path} lacks writes that it has acknowledged: its log ends at {position}, but had reached \
                 {recorded}. Was its disk set back to an older image, or is this directory a copy? Start with the latest \
                 directory. If that is lost, move this one away and start with an empty one, into which you copy \
                 credential.toml: the data is copied from other replicas. If there are none, see \"Restore a data directory\" in docs/lost-data.md"
            ),
            PositionCheck::Unanswered => {
                if answer == Err(None) {
                    // Find the leader with a request that all builds know. Masters of earlier builds refuse
                    // `AskPosition` whether they lead or not, so a search with that request would keep
                    // waiting for a master that is down.
                    fetch_rules(&server.lease_conn, Instant::now() + HEARTBEAT_TIMEOUT).await;
                }
                return Ok(answer);
            }
        }
        Ok(ask_for_lease(server, StoreRequest::Register(register)).await)
    }

    /// Reports the position whenever it has changed, as long as the store has this lease.
    pub async fn keep_reporting(&mut self, masters: &Masters, store: StoreId, session: SessionId) -> ! {
        self.lease = Some((store, session));
        loop {
            let next = tokio::time::sleep(Duration::from_millis(POSITION_REPORT_MS));
            if self.report(masters).await && std::mem::take(&mut self.accepts_loss) {
                let dir = self.dir.clone();
                common_net::task::spawn(async move { dir.run(delete_loss_marker).await });
            }
            next.await;
        }
    }

    /// The store stops. Reports its last position, unless that takes long.
    pub async fn close(mut self, masters: &Masters) {
        let _ = tokio::time::timeout(LAST_REPORT_TIMEOUT, self.report(masters)).await;
    }

    /// Reports the log position if it has changed. Returns whether the masters have recorded it.
    async fn report(&mut self, masters: &Masters) -> bool {
        let Some((store, session)) = self.lease else { return false };
        let Some(report) = probe_channel(&self.to_shard).await else { return false };
        let position = report.stats.log_position;
        let Some(request) = self.recorded.report(store, session, position) else { return true };
        ask(masters, &request, REQUEST_TIMEOUT)
            .await
            .is_ok_and(|reply| self.recorded.on_reply(position, &reply))
    }
}

/// Deletes `ACCEPT_LOSS_FILE`, so that it does not also accept a future loss.
fn delete_loss_marker(dir: &Path) {
    let file = dir.join(ACCEPT_LOSS_FILE);
    if let Err(error) = std::fs::remove_file(&file) {
        tracing::error!(%error, path = %file.display(), "cannot delete this file; delete it by hand");
    }
}

/// Sends a request of the registration. An error contains the refusal if all masters refuse the request.
async fn ask_for_lease(server: &Server, request: StoreRequest) -> Result<StoreReply, Option<Refusal>> {
    let answer = server.log_if_unanswered(ask(&server.lease_conn, &request, HEARTBEAT_TIMEOUT).await);
    answer.map_err(|why| match why {
        Unanswered::Refused(refusal) => Some(refusal),
        Unanswered::Late { .. } => None,
    })
}
