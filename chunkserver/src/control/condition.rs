//! Tells the leading master why a store is out of service, and keeps the store's faults for later leaders.
//!
//! The leader counts the faults, since only it knows whether a damaged or missing copy was in use. The store
//! saves the leader's list, and repeats it while it is not empty. A healthy store reports once in each lease.

use crate::control::heartbeat::probe_channel;
use crate::control::{HEARTBEAT_TIMEOUT, Server, ask};
use crate::directory::faults;
use crate::now;
use crate::shard::{ShardHandle, ToShard};
use chunkserver_core::health::is_renewal_overdue;
use common::limits::HEARTBEAT_MS;
use common::wire::chunk_master::condition::{FaultRecord, OutageCause, StoreCondition};
use common::wire::chunk_master::{StoreReply, StoreRequest};
use common::{Code, SessionId, StoreId};
use common_net::Unanswered;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, mpsc};
use tokio::time::{sleep, timeout};

/// How often a store repeats an outage or its faults, and the pause after a report without an answer.
const REPEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Pause after masters of an earlier build have refused a report. They may be upgraded meanwhile.
const UNSUPPORTED_PAUSE: Duration = Duration::from_secs(60);
/// Pause after the faults were saved, so that a burst of them causes few writes.
const SAVE_PAUSE: Duration = Duration::from_secs(1);
/// Pause after the faults could not be saved, in which a full or failing disk is left alone.
const FAILED_SAVE_PAUSE: Duration = Duration::from_secs(60);
/// How long a store that ends waits for its last report, and then for its last write.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(300);

/// The reports of one store, from its opening until it stops or fails.
pub struct ConditionReports<'a> {
    server: &'a Server,
    store_index: usize,
    shard: mpsc::UnboundedSender<ToShard>,
    /// The store's id and its last lease. The id is 0 until the store has registered.
    last_lease: &'a Mutex<(StoreId, SessionId)>,
    faults: Mutex<Vec<FaultRecord>>,
    saved_faults: Mutex<Vec<FaultRecord>>,
    may_save: Notify,
}

impl<'a> ConditionReports<'a> {
    pub fn new(server: &'a Server, shard: &ShardHandle, last_lease: &'a Mutex<(StoreId, SessionId)>) -> Self {
        ConditionReports {
            server,
            store_index: shard.store_index,
            shard: shard.sender.clone(),
            last_lease,
            faults: Mutex::new(shard.faults.clone()),
            saved_faults: Mutex::new(shard.faults.clone()),
            may_save: Notify::new(),
        }
    }

    /// Sends the reports. The caller sets `has_new_damage` after it has reported a damaged copy.
    pub async fn keep_reporting(&self, has_new_damage: &AtomicBool) -> ! {
        let mut acknowledged = None;
        let mut sent_at = Instant::now();
        loop {
            sleep(Duration::from_millis(HEARTBEAT_MS)).await;
            let outage = self.outage().await;
            let present = Some((*self.last_lease.lock(), outage));
            let is_new = has_new_damage.swap(false, Ordering::Relaxed) || acknowledged != present;
            let is_repeated = outage.is_some() || !self.faults.lock().is_empty();
            let is_due = is_new || is_repeated && sent_at.elapsed() >= REPEAT_INTERVAL;
            if !is_due {
                continue;
            }

            sent_at = Instant::now();
            acknowledged = match self.report(outage).await {
                Ok(()) => present,
                Err(code) => {
                    tracing::debug!(?code, "the masters have not taken the report on the store's condition");
                    sleep(if code == Code::BadBody { UNSUPPORTED_PAUSE } else { REPEAT_INTERVAL }).await;
                    None
                }
            };
        }
    }

    /// Saves the faults when they have changed. This runs beside the reports, which must go on if the disk
    /// hangs.
    pub async fn keep_saving(&self) -> ! {
        loop {
            self.may_save.notified().await;
            let pause = self.save().await;
            sleep(pause).await;
        }
    }

    /// Reports why the store ends. Nothing is written to a failed disk: the store gets that fault from
    /// the leader when it serves again.
    pub async fn close(&self, cause: OutageCause) {
        let reported = timeout(CLOSE_TIMEOUT, self.report(Some(cause))).await;
        if !matches!(reported, Ok(Ok(()))) {
            tracing::debug!(?cause, ?reported, "the masters have not learned why the store ends");
        }
        if cause == OutageCause::Stopped && timeout(CLOSE_TIMEOUT, self.save()).await.is_err() {
            tracing::warn!("the disk is slow, so the store may stop before its latest faults are saved");
        }
    }

    async fn outage(&self) -> Option<OutageCause> {
        if !is_renewal_overdue(now(), self.server.monitor.leased_until(self.store_index)) {
            return None;
        }
        match probe_channel(&self.shard).await {
            Some(report) => report.health.outage(report.lacks_descriptors),
            None => Some(OutageCause::ThreadStuck),
        }
    }

    async fn report(&self, outage: Option<OutageCause>) -> Result<(), Code> {
        let (store, session) = *self.last_lease.lock();
        if store == StoreId(0) {
            return Ok(());
        }
        let condition = StoreCondition { session, outage, faults: self.faults.lock().clone() };
        // Without descriptors no connection can be made, and that of the heartbeats is open already.
        let masters = if outage.is_some() { &self.server.lease_conn } else { &self.server.masters };
        match ask(masters, &StoreRequest::Condition { store, condition }, HEARTBEAT_TIMEOUT).await {
            Ok(StoreReply::Faults(faults)) => {
                *self.faults.lock() = faults;
                if outage.is_none() {
                    self.may_save.notify_one();
                }
                Ok(())
            }
            Ok(StoreReply::Refused { refusal, .. }) | Err(Unanswered::Refused(refusal)) => Err(refusal.code),
            Ok(_) => Err(Code::Unexpected),
            Err(_) => Err(Code::Unavailable),
        }
    }

    /// Writes the faults if they differ from the file. Returns the pause before the next write.
    async fn save(&self) -> Duration {
        let latest = self.faults.lock().clone();
        if latest == *self.saved_faults.lock() {
            return Duration::ZERO;
        }
        let dir = &self.server.dirs[self.store_index];
        let written = latest.clone();
        match dir.run(move |path| faults::record(path, written)).await {
            Ok(()) => {
                *self.saved_faults.lock() = latest;
                SAVE_PAUSE
            }
            Err(error) => {
                tracing::warn!(%error, %dir, "cannot save the faults of this store, so a restart may lose their count; check the disk and its free space");
                FAILED_SAVE_PAUSE
            }
        }
    }
}
