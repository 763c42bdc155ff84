//! Renews the lease of a store. This file sends the heartbeats and hands the answers to the shard. The core
//! decides what they change, and when (`chunkserver_core::renewal`).

use crate::control::callers_file::KnownCallers;
use crate::control::host_traffic::HostTraffic;
use crate::control::master_state_file::MasterStateFile;
use crate::control::{HEARTBEAT_TIMEOUT, REJOIN_HINT, REQUEST_TIMEOUT, Server, ask};
use crate::directory::{FORMAT_WITH_STRIPS, Meta};
use crate::now;
use crate::shard::{LeaseEvent, ShardHandle, ShardReport, ToShard};
use chunkserver_core::Stats;
use chunkserver_core::health::{Health, Unhealthy};
use chunkserver_core::io::Input;
use chunkserver_core::renewal::{HeartbeatAnswer, Renewed};
use common::fence::EnforcedFences;
use common::limits::{DISK_HUNG_MS, HEARTBEAT_MS};
use common::wire::Late;
use common::wire::access::{ACCESS_LIST_FORM, AccessList};
use common::wire::chunk_master::store_table::{StoreTable, TableUpdate};
use common::wire::chunk_master::{
    HeartbeatExtras, Renewal, RenewalExtras, ReplicaRemoval, StoreHeartbeat, StoreReply, StoreRequest,
};
use common::{Code, SessionId, StoreId, Time};
use common_net::Unanswered;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{MissedTickBehavior, interval, timeout};

/// Interval between health checks while a disk operation is overdue.
pub const STALL_POLL: Duration = Duration::from_millis(50);
/// After a checkpoint, trim the heap only if the log had more than this many bytes.
const HEAP_TRIM_LOG_BYTES: u64 = 16 * 1024 * 1024;

/// The lease of a store, and what is needed to renew it.
pub struct Lease<'a> {
    pub server: &'a Server,
    pub shard: &'a mut ShardHandle,
    pub store: StoreId,
    pub session: SessionId,
    pub master_state: &'a mut MasterStateFile,
    /// Receives the shard's reports about the lease.
    pub events: &'a mut mpsc::UnboundedReceiver<LeaseEvent>,
    pub disk_error: &'a Mutex<Option<String>>,
    pub heartbeat_now: &'a Notify,
    /// Notified by each answer that names copies or jobs.
    pub has_background_work: &'a Notify,
    /// Whether heartbeats include the trailing fields of newer versions (`Late`). True until the masters fail
    /// to decode them, since without these fields the store gets no fences.
    pub sends_late_fields: &'a AtomicBool,
}

/// The parts of a heartbeat that earlier answers determine.
#[derive(Default)]
struct AckState {
    /// The stores that are not declared lost. `None` while the store table is behind that of the masters.
    stores: Option<Vec<u32>>,
    access_version: u64,
    /// Durable replica removals that the next heartbeat confirms.
    removals: Vec<ReplicaRemoval>,
    fences: EnforcedFences,
}

impl Lease<'_> {
    /// Sends heartbeats until the lease ends.
    ///
    /// # Errors
    /// The disk has failed, or the chunkserver was removed from the cluster.
    pub async fn renew(mut self) -> anyhow::Result<()> {
        let mut known = AckState::default();
        let mut progress = LoggedProgress::default();
        let mut fitness = LoggedHealth(Ok(()));
        let mut sent_segments = None;
        let mut traffic = HostTraffic::default();
        let mut ticks = interval(Duration::from_millis(HEARTBEAT_MS));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = ticks.tick() => {}
                _ = self.heartbeat_now.notified() => {}
            }
            self.end_if_failed().await?;
            // Renew only a store whose shard and lanes answer through their event loops. Otherwise the
            // masters could not notice that it hangs.
            let Some(report) = probe(self.shard).await else { continue };
            let capacity = self.shard.share.capacity(&report.stats);
            self.server.monitor.on_report(self.shard.store_index, report, capacity);
            let segments = self.shard.share.free_segments();
            if sent_segments.replace(segments) != Some(segments) {
                // If the shard has ended, the next probe notices that.
                let _ = self.shard.sender.send(ToShard::Node(Input::DiskHasSpace { segments }));
            }
            if let Some(bytes_per_s) = traffic.measure() {
                self.send(Input::HostTraffic { bytes_per_s });
            }
            if report.health.stalled_ms >= STALL_POLL.as_millis() as u64 {
                ticks.reset_after(STALL_POLL);
            }
            if self.self_fence_if_late(&report).await {
                return Ok(());
            }
            if let Some(events) = fitness.update(report.health) {
                self.log_health(events, report.health);
            }
            if report.health.may_renew().is_err() {
                continue;
            }
            progress.update(self.store, &report.stats);
            let sent = now();
            let heartbeat = self.heartbeat(&report, &known);
            let (answer, has_all) = tokio::join!(
                ask(&self.server.lease_conn, &heartbeat, HEARTBEAT_TIMEOUT),
                self.master_state.check_log(&self.server.lease_conn, self.store)
            );
            if !has_all {
                return Ok(());
            }
            if is_undecodable(&answer) && self.sends_late_fields.swap(false, Ordering::Relaxed) {
                self.heartbeat_now.notify_one();
                continue;
            }
            let answer = match self.server.log_if_unanswered(answer) {
                Ok(StoreReply::Lapsed) => return Ok(()),
                answer => self.read_answer(answer, sent, &mut known)?,
            };
            let Some(answer) = answer else { continue };
            if !self.master_state.accept_renewal(self.session, answer.renewal.next_chunk) {
                return Ok(());
            }
            // The store takes neither a renewal nor a job before it knows all other stores.
            let Some(stores) = &known.stores else { continue };
            if !self.prepare_for_strips(!answer.jobs.is_empty(), stores).await? {
                return Ok(());
            }
            if !answer.renewal.repairs.is_empty() || !answer.jobs.is_empty() {
                self.has_background_work.notify_one();
            }
            self.send(Input::HeartbeatAnswered(answer));
            let Some(renewed) = self.wait_for_renewal().await? else { return Ok(()) };
            self.server.monitor.on_renewed(self.shard.store_index, renewed.until);
            self.shard.truncation_cursor = renewed.truncation_cursor;
            known.removals = renewed.removals;
            known.fences = renewed.fences;
            if let Some(pause) = renewed.next_heartbeat {
                ticks.reset_after(Duration::from_nanos(pause.0));
            }
        }
    }

    fn heartbeat(&self, report: &ShardReport, known: &AckState) -> StoreRequest {
        let beat = StoreHeartbeat {
            store: self.store,
            session: self.session,
            capacity: self.shard.share.capacity(&report.stats),
            used: report.stats.used_bytes,
            confirmed: known.removals.clone(),
            table: self.shard.store_table.version(),
            snapshot: report.stats.last_snapshot,
        };
        let heard = self.shard.truncation_cursor;
        let fences_and_table =
            Late((Some(known.fences.clone()), Late(Some(self.shard.store_table.cursor()))));
        let late = HeartbeatExtras { knows_strips: true, fences_and_table };
        let late = if self.sends_late_fields.load(Ordering::Relaxed) { Late(late) } else { Late::default() };
        if self.server.has_access_lists.load(Ordering::Relaxed) {
            StoreRequest::HeartbeatAccess {
                beat,
                heard,
                access: known.access_version,
                knows: ACCESS_LIST_FORM,
                late,
            }
        } else {
            StoreRequest::HeartbeatSince { beat, heard, late }
        }
    }

    /// Applies the store table and access list of a heartbeat's reply, and returns the rest for the shard.
    /// `None` if the lease is not renewed.
    fn read_answer(
        &mut self,
        answer: Result<StoreReply, Unanswered>,
        sent: Time,
        known: &mut AckState,
    ) -> anyhow::Result<Option<HeartbeatAnswer>> {
        let (mut renewal, heard, truncated, Late(extras)) = match answer {
            Ok(StoreReply::RenewedAccess { renewal, heard, truncated, access, late }) => {
                if let Some(list) = access {
                    known.access_version = list.version;
                    self.on_access_list(list);
                }
                (renewal, heard, truncated, late)
            }
            Ok(StoreReply::RenewedSince { renewal, heard, truncated, late }) => {
                (renewal, heard, truncated, late)
            }
            Ok(StoreReply::Refused { refusal, .. }) if refusal.code == Code::CredentialRemoved => {
                anyhow::bail!("this chunkserver was removed from the cluster. {REJOIN_HINT}");
            }
            Ok(StoreReply::Refused { refusal, .. }) => {
                tracing::warn!(%refusal, "heartbeat refused");
                return Ok(None);
            }
            _ => return Ok(None),
        };
        let RenewalExtras { jobs, fences_and_table: Late((fences, Late(update))) } = extras;
        self.update_store_table(&mut renewal, update, known);
        let session = self.session;
        let truncation_cursor = heard;
        Ok(Some(HeartbeatAnswer { session, sent, renewal, truncated, truncation_cursor, jobs, fences }))
    }

    /// Applies what a reply says of the store table, and passes the table on to the shard once it is current.
    fn update_store_table(
        &mut self,
        renewal: &mut Renewal,
        update: Option<TableUpdate>,
        known: &mut AckState,
    ) {
        let table = &mut self.shard.store_table;
        let has_more = update.as_ref().is_some_and(|new| new.has_more);
        match (renewal.stores.take(), update) {
            (Some(stores), _) => *table = StoreTable::whole(renewal.table, stores),
            (None, Some(update)) => table.apply(update),
            (None, None) if known.stores.is_some() => return,
            (None, None) => {}
        }
        if has_more {
            known.stores = None;
            return self.heartbeat_now.notify_one();
        }
        known.stores = Some(table.stores().filter(|info| !info.given_up).map(|info| info.store.0).collect());
        // If the shard has ended, the next probe notices that.
        let _ = self.shard.sender.send(ToShard::StoreTable(table.stores().cloned().collect()));
    }

    /// Keeps `meta.toml` current if the store has strips or may get some. Earlier builds would take a strip
    /// in the log for damage, so they must refuse the directory from then on. Returns when the file is
    /// durable, with false if the store has ended its lease meanwhile.
    async fn prepare_for_strips(&mut self, has_jobs: bool, stores: &[u32]) -> anyhow::Result<bool> {
        let meta = &self.shard.meta;
        let is_due = if meta.format < FORMAT_WITH_STRIPS { has_jobs } else { meta.stores != stores };
        if !is_due {
            return Ok(true);
        }

        let meta = Meta { format: FORMAT_WITH_STRIPS, stores: stores.to_vec(), ..meta.clone() };
        let dir = self.server.dir_of(self.shard).clone();
        let job = self.shard.meta_writer(meta.clone());
        let mut write = std::pin::pin!(dir.run(job));
        let mut has_lease = true;
        loop {
            if let Ok(written) = timeout(STALL_POLL, &mut write).await {
                written?;
                self.shard.meta = meta;
                return Ok(has_lease);
            }
            has_lease = has_lease && !self.end_if_stalled().await?;
        }
    }

    fn on_access_list(&self, list: AccessList) {
        self.server.credential.set_permissive(list.is_permissive);
        *self.server.callers.lock() = Some(KnownCallers::from(&list));
        // The shard needs the new list before its lease is extended: `cairn admin client remove` waits until
        // every store with a lease has it.
        let _ = self.shard.sender.send(ToShard::AccessList(list));
        self.server.access_changed.notify_one();
        self.heartbeat_now.notify_one();
    }

    /// Waits until the answer to a heartbeat has taken effect. Returns `None` if the lease ends before that.
    async fn wait_for_renewal(&mut self) -> anyhow::Result<Option<Renewed>> {
        loop {
            match timeout(STALL_POLL, self.events.recv()).await {
                Ok(Some(LeaseEvent::Renewed(renewed))) if renewed.session == self.session => {
                    return Ok(Some(renewed));
                }
                Ok(Some(_)) => {}
                Ok(None) => return Ok(None),
                // The disk may be stalled while it writes removals, or have failed.
                Err(_) => {
                    if self.end_if_stalled().await? {
                        return Ok(None);
                    }
                }
            }
        }
    }

    /// Looks at the disk while a renewal waits for it. Returns whether that has ended the lease.
    async fn end_if_stalled(&mut self) -> anyhow::Result<bool> {
        self.end_if_failed().await?;
        let Some(report) = probe(self.shard).await else { return Ok(false) };
        Ok(self.self_fence_if_late(&report).await)
    }

    /// If the disk has failed, ends the lease at the masters. The core has ended it here.
    async fn end_if_failed(&self) -> anyhow::Result<()> {
        let why = self.disk_error.lock().clone();
        let Some(why) = why else { return Ok(()) };
        // Fetch a last report, so that the metrics include the disk error.
        if let Some(report) = probe(self.shard).await {
            let capacity = self.shard.share.capacity(&report.stats);
            self.server.monitor.on_report(self.shard.store_index, report, capacity);
        }
        // If this request is lost, the masters notice the failure when the lease ends.
        self.end_at_masters(REQUEST_TIMEOUT).await;
        anyhow::bail!("the disk has failed: {why}")
    }

    /// Reports a late disk to the masters. If they agree, the store takes itself out of service: its lease
    /// ends first here and then at the masters, and after that the store refuses everything that waits for
    /// it. Returns whether this happened.
    async fn self_fence_if_late(&mut self, report: &ShardReport) -> bool {
        let store = self.store;
        let session = self.session;
        let ms = report.health.stalled_ms;
        if !report.health.is_disk_late() {
            return false;
        }
        let late = StoreRequest::Late { store, session, ms };
        if !matches!(ask(&self.server.lease_conn, &late, HEARTBEAT_TIMEOUT).await, Ok(StoreReply::Done)) {
            return false;
        }
        self.send(Input::EndSession);
        loop {
            match self.events.recv().await {
                Some(LeaseEvent::Ended(over)) if over == session => break,
                Some(_) => {}
                // The shard has ended.
                None => return true,
            }
        }
        tracing::warn!(%store, %session, ms, "the disk is stalled: the store takes itself out of service until it works; check it with dmesg and smartctl");
        // If this request is lost, the lease ends at the masters by itself.
        self.end_at_masters(HEARTBEAT_TIMEOUT).await;
        true
    }

    /// Asks the masters to end the lease, which has already ended locally. Then the store refuses all waiting
    /// requests.
    async fn end_at_masters(&self, limit: Duration) {
        let store = self.store;
        let session = self.session;
        let _ = ask(&self.server.lease_conn, &StoreRequest::OutOfService { store, session }, limit).await;
        self.send(Input::SelfFenced);
    }

    fn send(&self, input: Input) {
        // If the shard has ended, the store ends, too.
        let _ = self.shard.sender.send(ToShard::Node(input));
    }

    fn log_health(&self, fitness: Result<(), Unhealthy>, health: Health) {
        let store = self.store;
        match fitness {
            Ok(()) => tracing::info!(%store, "the store works again, and sends heartbeats"),
            Err(Unhealthy::DiskStalled) => {
                tracing::warn!(%store, ms = health.stalled_ms, "a disk operation is stalled")
            }
            Err(Unhealthy::NotAccepting) => {
                let ms = health.not_accepting_ms;
                tracing::warn!(%store, ms, "cannot accept connections; raise LimitNOFILE")
            }
        }
    }
}

/// Whether masters of an earlier build could not decode a request.
fn is_undecodable(answer: &Result<StoreReply, Unanswered>) -> bool {
    matches!(answer, Err(Unanswered::Refused(refusal)) | Ok(StoreReply::Refused { refusal, .. }) if refusal.code == Code::BadBody)
}

/// The last logged result of `Health::may_renew`. It suppresses repeated messages, since a stalled disk is
/// checked 20 times a second.
struct LoggedHealth(Result<(), Unhealthy>);

impl LoggedHealth {
    /// Returns the current result if it differs from the last logged one.
    fn update(&mut self, health: Health) -> Option<Result<(), Unhealthy>> {
        let now = health.may_renew();
        (std::mem::replace(&mut self.0, now) != now).then_some(now)
    }
}

/// Requests a report of the shard. `None` if it does not answer in time.
pub async fn probe(shard: &ShardHandle) -> Option<ShardReport> {
    probe_channel(&shard.sender).await
}

/// Like `probe`, for a task that has only the shard's channel.
pub async fn probe_channel(to: &mpsc::UnboundedSender<ToShard>) -> Option<ShardReport> {
    let (answer, report) = oneshot::channel();
    to.send(ToShard::Probe(answer)).ok()?;
    timeout(Duration::from_millis(DISK_HUNG_MS), report).await.ok()?.ok()
}

/// The background work of a store since the last heartbeat.
#[derive(Default)]
struct LoggedProgress {
    /// The totals at the last log message.
    copied_bytes: u64,
    defragmented_bytes: u64,
    /// Bytes that had been defragmented at the last heartbeat.
    defragmented_before: u64,
    /// Size of the store's log at the last heartbeat, in bytes.
    log_bytes: u64,
}

impl LoggedProgress {
    /// Logs what was completed, and gives memory back after a checkpoint.
    fn update(&mut self, store: StoreId, stats: &Stats) {
        if stats.incoming_copies == 0 && stats.copied_bytes > self.copied_bytes {
            let bytes = stats.copied_bytes - self.copied_bytes;
            let limit = stats.copy_rate;
            tracing::info!(%store, bytes, limit, "copied data for new replicas");
            self.copied_bytes = stats.copied_bytes;
        }
        let before = std::mem::replace(&mut self.defragmented_before, stats.defragmented_bytes);
        if stats.defragmented_bytes > self.defragmented_bytes && stats.defragmented_bytes == before {
            tracing::info!(%store, bytes = before - self.defragmented_bytes, "defragmented");
            self.defragmented_bytes = before;
        }
        let before = std::mem::replace(&mut self.log_bytes, stats.log_bytes);
        if stats.log_bytes < before / 2 && before > HEAP_TRIM_LOG_BYTES {
            // A checkpoint has freed the memory of many small writes.
            crate::io::buffers::trim_heap_in_background();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stall_is_logged_when_it_begins_and_when_it_ends() {
        let mut fitness = LoggedHealth(Ok(()));
        let stall = (0..100).map(|look| Health { stalled_ms: look * DISK_HUNG_MS, not_accepting_ms: 0 });
        let events: Vec<_> = stall.clone().chain(stall).filter_map(|health| fitness.update(health)).collect();
        assert_eq!(events, [Err(Unhealthy::DiskStalled), Ok(()), Err(Unhealthy::DiskStalled)]);
    }
}
