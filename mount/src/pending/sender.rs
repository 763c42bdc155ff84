//! Write-behind: the mount changes names in directories that the masters have delegated to it, answers its
//! programs at once, and sends the changes a moment later. `client::write_behind` decides what can be
//! answered; this module sends the changes, renews the delegations, and returns those that other clients
//! need.

mod delegations;
mod mark;
mod reserved;

use crate::handles::Handles;
use crate::kernel::{Errno, Outcome};
use crate::pending::delegate_ahead::DelegationPredictor;
use crate::pending::new_contents::NewFileCache;
use crate::pending::tree_removal::TreeRemoval;
use client::write_behind::{AfterFailure, Change, DelegationRequest, Named, ReservedFile, WriteBehind};
use client::{ChunkInfo, Client, Error, Policy, boot_time};
use common::wire::delegation::DelegationReply;
use common::{ClientId, Code, Feature, FileId, Time};
use mark::{CoreGuard, JournaledCore};
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, RwLock};

/// When this timeout expires, the mount leaves its reserved files and delegations for the masters to reclaim.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
const BATCH_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Pause after a request that the masters did not answer.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// This client counts as removed when the masters have refused it for this long. For a moment, a master that
/// lacks the latest log entries can refuse a valid client.
const CLIENT_REMOVED_AFTER: Duration = Duration::from_secs(5);
/// Timeout of the request that renews the delegations and polls for recalls.
const RECALLS_TIMEOUT: Duration = Duration::from_secs(5);
/// More inode numbers are reserved when fewer than this are left.
const SPARE_INODES_MIN: u64 = 1024;
/// The holder id of a mount that is not registered yet. Real ids are random.
const NO_HOLDER: ClientId = ClientId(1);

/// The changes of a mount that the masters do not know yet, and all that is needed to send them.
pub struct WriteBehindSender {
    client: Client,
    handles: Arc<Handles>,
    mount_name: String,
    core: Mutex<JournaledCore>,
    /// Whether the masters knew `Feature::WideDelegations` when the mount began.
    has_wide_delegations: bool,
    /// The id under which this mount holds its delegations.
    holder: Mutex<ClientId>,
    /// Reserved files for each policy.
    reserved_files: Mutex<BTreeMap<Policy, VecDeque<FileReservation>>>,
    /// The chunks of new files. With the exact length, programs can read the files without asking the
    /// masters.
    cached_chunks: Mutex<HashMap<FileId, ChunkInfo>>,
    reserve_lock: tokio::sync::Mutex<()>,
    /// Held shared during direct changes at the masters, and exclusively while a delegation is acquired and
    /// its directory listed.
    pub direct_changes: RwLock<()>,
    /// Directories whose delegation was refused: when, and whether the request was only a prefetch.
    refused_dirs: Mutex<HashMap<FileId, (Instant, bool)>>,
    request_lock: tokio::sync::Mutex<()>,
    prefetch_lock: tokio::sync::Mutex<()>,
    predictor: Mutex<DelegationPredictor>,
    tree_removal: Mutex<TreeRemoval>,
    wake_sender: Notify,
    /// Wakes programs when changes were sent.
    batch_sent: Notify,
    pub contents: NewFileCache,
    /// How many programs wait for the masters.
    waiter_count: AtomicUsize,
    /// Whether delayed changes were lost. The mount then refuses all further changes.
    has_lost_changes: AtomicBool,
    /// Whether the mount ends, and its delegations with it.
    is_ending: AtomicBool,
}

/// With more remembered chunks than this, all are forgotten.
const CACHED_CHUNKS_MAX: usize = 100_000;

/// A reserved file, its chunk, and since when it is reserved.
struct FileReservation {
    file: ReservedFile,
    chunk: ChunkInfo,
    reserved_at: Instant,
}

/// Counts a program that waits for the masters.
struct WaiterGuard<'a>(&'a AtomicUsize);

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

impl WriteBehindSender {
    /// Registers the mount at the masters, and starts the tasks that work for it.
    ///
    /// # Errors
    /// The masters do not know delegations, or cannot be reached.
    pub async fn start(client: Client, handles: Arc<Handles>, name: String) -> io::Result<Arc<Self>> {
        client.wait_for_feature(Feature::Delegations, |_| {}).await.map_err(io::Error::other)?;
        let is_wide = client.admin().status().await.map_err(io::Error::other)?.has(Feature::WideDelegations);

        let explain = |error: Error| match error.code() {
            Some(Code::NoRight) => io::Error::other(if is_wide {
                "a client that keeps history or may only read cannot delay changes: mount without write-behind"
            } else {
                "a client that is limited to a directory, keeps history or may only read cannot delay changes at these masters: mount without write-behind"
            }),
            _ => io::Error::other(error),
        };
        // A mount works without delegations while the masters are full. `renew_delegations` registers a
        // holder later.
        let is_full = |error: &Error| error.code() == Some(Code::MasterFull);
        let holder = match client.delegations().begin_delegations(name.clone()).await {
            Err(error) if is_full(&error) => {
                tracing::warn!(%error, "write-behind begins when the masters have space again");
                NO_HOLDER
            }
            begun => begun.map_err(explain)?,
        };

        let sender = Arc::new(WriteBehindSender {
            client,
            handles,
            mount_name: name,
            core: Mutex::default(),
            has_wide_delegations: is_wide,
            holder: Mutex::new(holder),
            reserved_files: Mutex::default(),
            cached_chunks: Mutex::default(),
            reserve_lock: Default::default(),
            direct_changes: RwLock::default(),
            refused_dirs: Mutex::default(),
            request_lock: Default::default(),
            prefetch_lock: Default::default(),
            predictor: Mutex::default(),
            tree_removal: Mutex::default(),
            wake_sender: Notify::new(),
            batch_sent: Notify::new(),
            contents: NewFileCache::default(),
            waiter_count: AtomicUsize::new(0),
            has_lost_changes: AtomicBool::new(false),
            is_ending: AtomicBool::new(false),
        });

        if holder != NO_HOLDER
            && let Err(error) = sender.reserve_inodes().await
            && !is_full(&error)
        {
            return Err(explain(error));
        }
        client::task::spawn(sender.clone().send_changes());
        client::task::spawn(sender.clone().renew_delegations());
        Ok(sender)
    }

    /// Locks the write-behind state: the directory tables and the queue of changes.
    pub fn core(&self) -> CoreGuard<'_> {
        CoreGuard::lock(self)
    }

    pub fn predictor(&self) -> MutexGuard<'_, DelegationPredictor> {
        self.predictor.lock()
    }

    pub fn tree_removal(&self) -> MutexGuard<'_, TreeRemoval> {
        self.tree_removal.lock()
    }

    pub fn can_delay_links(&self) -> bool {
        self.has_wide_delegations
    }

    fn holder(&self) -> ClientId {
        *self.holder.lock()
    }

    /// Wakes the sending task. Call this after queueing a change.
    pub fn notify_queued(&self) {
        self.wake_sender.notify_one();
    }

    /// Sends batches one after another, and gives delegations back. Runs until the mount ends.
    async fn send_changes(self: Arc<Self>) {
        let mut removed_since = None;
        loop {
            if self.has_lost_changes.load(Ordering::Acquire) {
                return;
            }
            let returned = self.core().to_return();
            if !returned.is_empty() {
                self.return_directories(returned).await;
                continue;
            }

            let (batch, is_idle) = {
                let mut core = self.core();
                let urgent = self.waiter_count.load(Ordering::Acquire) > 0 || core.has_to_return();
                let batch = core.next_batch(urgent, boot_time());
                (batch, core.is_sent(core.last_change()))
            };
            match batch {
                Some((number, changes)) => self.send_batch(number, changes, &mut removed_since).await,
                None if is_idle => self.wake_sender.notified().await,
                None => drop(tokio::time::timeout(BATCH_POLL_INTERVAL, self.wake_sender.notified()).await),
            }

            if self.core().numbers_left() < SPARE_INODES_MIN {
                let sender = self.clone();
                client::task::spawn(async move { sender.reserve_inodes().await });
            }
        }
    }

    /// Sends a batch. `removed_since` tracks when the masters first refused this client's credential as
    /// removed.
    async fn send_batch(&self, number: u64, changes: Vec<Change>, removed_since: &mut Option<Instant>) {
        let holder = self.holder();
        let request = DelegationRequest::Batch { holder, number, changes };
        let error = match self.client.delegations().delegation(request).await {
            Ok(reply) => {
                *removed_since = None;
                if let Some(DelegationReply::Recalls(recalls)) = reply {
                    // The masters reply with recalls when a quota is almost used up.
                    self.core().recalled(&recalls, boot_time());
                }
                let named = self.core().answered();
                named.into_iter().for_each(|file| self.on_name_sent(file));
                return self.batch_sent.notify_waiters();
            }
            Err(error) => error,
        };

        let was_removed = removed_since.filter(|_| error.code() == Some(Code::CredentialRemoved));
        if error.code() == Some(Code::ClientEnded)
            || was_removed.is_some_and(|since| since.elapsed() >= CLIENT_REMOVED_AFTER)
        {
            return self.lose_delegations(holder, &error);
        }

        if was_removed.is_none() {
            tracing::warn!(%error, "cannot send changes of names to the masters; trying again");
        }
        *removed_since =
            (error.code() == Some(Code::CredentialRemoved)).then(|| was_removed.unwrap_or_else(Instant::now));
        tokio::time::sleep(RETRY_DELAY).await;
    }

    /// Called when the masters have a new file's name. Unpins the file, after reporting its length if
    /// necessary.
    fn on_name_sent(&self, named: Named) {
        if named.is_open {
            self.forget_chunk(named.file);
        }
        let Some(open) = self.handles.get(named.file) else { return };
        let handles = self.handles.clone();
        if named.is_sealed {
            handles.set_must_seal(named.file, false);
        }
        if !named.is_open {
            return handles.unpin(named.file);
        }
        // The masters got the name before all bytes were there.
        client::task::spawn(async move {
            if let Err(error) = open.report().await {
                tracing::warn!(%error, file = %named.file, "cannot report the length of a new file");
            }
            handles.unpin(named.file);
        });
    }

    /// Discards the cached contents of new files, which other clients may change from now on.
    fn forget_contents(&self) {
        self.contents.forget_all();
        self.handles.early_reads().forget_cached();
    }

    async fn return_directories(&self, directories: Vec<FileId>) {
        const BATCH_MAX: usize = 1024;
        // Return recalled and idle directories separately: the masters do not delegate a recalled one again
        // for a while.
        let recalled = self.core().is_wanted(directories[0]);
        let directories: Vec<FileId> = {
            let core = self.core();
            let alike = directories.into_iter().filter(|directory| core.is_wanted(*directory) == recalled);
            alike.take(BATCH_MAX).collect()
        };
        self.forget_contents();
        self.client.cached_names().drop_in_kernel(&directories).await;
        let holder = self.holder();
        let request = DelegationRequest::Return { holder, directories: directories.clone(), recalled };
        match self.client.delegations().delegation(request).await {
            Ok(_) => self.core().returned(&directories),
            Err(error) if error.code() == Some(Code::ClientEnded) => self.lose_delegations(holder, &error),
            Err(_) => tokio::time::sleep(RETRY_DELAY).await,
        }
    }

    /// Renews the delegations, and receives their recalls. Runs until the mount ends.
    async fn renew_delegations(self: Arc<Self>) {
        while !self.has_lost_changes.load(Ordering::Acquire) {
            let sent = boot_time();
            let holder = self.holder();
            match self.client.delegations().delegation_recalls(holder, Instant::now() + RECALLS_TIMEOUT).await
            {
                Ok(recalls) => {
                    let now = boot_time();
                    let mut core = self.core();
                    core.renewed(sent);
                    if !recalls.is_empty() {
                        core.recalled(&recalls, now);
                    }
                    core.trim(now);
                    drop(core);
                    self.wake_sender.notify_one();
                }
                Err(_) if self.is_ending.load(Ordering::Acquire) => return,
                Err(error) if error.code() == Some(Code::ClientEnded) => {
                    self.lose_delegations(holder, &error);
                    self.register_again().await;
                }
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }

    /// Called when the masters have revoked the delegations. Discards all unsent changes: if only some were
    /// sent, programs would assume that the rest had been applied, too.
    fn lose_delegations(&self, holder: ClientId, error: &Error) {
        if holder != self.holder() {
            // The error is about an earlier registration of this mount.
            return;
        }

        let ((changes, oldest), is_lost) = {
            let mut core = self.core();
            let unsent = core.unsent(boot_time());
            let is_lost = core.lose();
            // Set the flag under the lock, so that no waiter takes the emptied queue for a success.
            self.has_lost_changes.fetch_or(is_lost, Ordering::AcqRel);
            (unsent, is_lost)
        };
        if is_lost {
            let mount = &self.mount_name;
            let oldest_ms = oldest.ms_up();
            tracing::error!(%mount, changes, oldest_ms, %error, "delayed changes are lost, because the masters have ended the delegations of this mount: unmount, mount again, and repeat what was done from `oldest_ms` before this line on");
        }

        self.forget_contents();
        self.reserved_files.lock().clear();
        self.batch_sent.notify_waiters();
        self.wake_sender.notify_one();
    }

    async fn register_again(&self) {
        while !self.has_lost_changes.load(Ordering::Acquire) {
            match self.client.delegations().begin_delegations(self.mount_name.clone()).await {
                Ok(holder) => {
                    *self.holder.lock() = holder;
                    return;
                }
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }

    /// Called when the flush of a closed file fails, unnoticed by its program. Later changes must not be sent
    /// without that file, so they are lost, too.
    fn on_write_failed(&self, file: FileId, error: &Error) {
        let (changes, oldest) = {
            let mut core = self.core();
            let unsent = core.unsent(boot_time());
            core.lose();
            self.has_lost_changes.store(true, Ordering::Release);
            unsent
        };
        let mount = &self.mount_name;
        let oldest_ms = oldest.ms_up();
        tracing::error!(%mount, changes, oldest_ms, %error, %file, "the chunkservers refuse the data of a closed file, so it and later changes are lost: unmount, mount again, and repeat what was done from `oldest_ms` before this line on");
        self.batch_sent.notify_waiters();
    }

    /// `EIO` after changes were lost.
    pub fn check_not_lost(&self) -> Outcome<()> {
        if self.has_lost_changes.load(Ordering::Acquire) { Err(Errno::EIO) } else { Ok(()) }
    }

    /// Waits until the masters have all changes up to number `change`. Also succeeds if the count of lost
    /// delegations differs from `losses` although no change was lost: the numbering has then restarted.
    async fn flush_up_to(&self, change: u64, losses: u64) -> Outcome<()> {
        self.wait_until(|core, _| core.losses() != losses || core.is_sent(change)).await
    }

    async fn wait_until(&self, is_over: impl Fn(&WriteBehind, Time) -> bool) -> Outcome<()> {
        self.waiter_count.fetch_add(1, Ordering::AcqRel);
        let _waiting = WaiterGuard(&self.waiter_count);
        let until = Instant::now() + self.client.time_limit();

        loop {
            let progress = self.batch_sent.notified();
            tokio::pin!(progress);
            progress.as_mut().enable();
            {
                let core = self.core();
                self.check_not_lost()?;
                if is_over(&core, boot_time()) {
                    return Ok(());
                }
            }

            if Instant::now() > until {
                tracing::warn!("the masters do not take changes of names");
                return Err(Errno::EIO);
            }
            self.wake_sender.notify_one();
            let _ = tokio::time::timeout(BATCH_POLL_INTERVAL, progress).await;
        }
    }

    /// Waits while too many changes are queued, or the oldest one is too old.
    pub async fn wait_for_queue_space(&self) -> Outcome<()> {
        self.check_not_lost()?;
        if self.core().is_full(boot_time()) {
            self.wait_until(|core, now| !core.is_full(now)).await?;
        }
        Ok(())
    }

    /// Waits until the masters have all changes that affect these inodes.
    pub async fn flush_inodes(&self, inodes: &[FileId]) -> Outcome<()> {
        let (last, losses) = {
            let core = self.core();
            if !inodes.iter().any(|inode| core.is_pending(*inode)) {
                return Ok(());
            }
            (core.last_change(), core.losses())
        };
        self.flush_up_to(last, losses).await
    }

    pub async fn send_all(&self) -> Outcome<()> {
        let (last, losses) = {
            let core = self.core();
            (core.last_change(), core.losses())
        };
        self.flush_up_to(last, losses).await
    }

    pub fn remember_chunk(&self, file: FileId, chunk: ChunkInfo) {
        let mut chunks = self.cached_chunks.lock();
        if chunks.len() >= CACHED_CHUNKS_MAX {
            chunks.clear();
        }
        chunks.insert(file, chunk);
    }

    /// The cached chunk of a new file, if `length` fits into that one chunk.
    pub fn cached_chunk(&self, file: FileId, length: u64, chunk_bytes: u64) -> Option<ChunkInfo> {
        let chunk = self.cached_chunks.lock().get(&file).cloned()?;
        (length <= chunk_bytes).then_some(ChunkInfo { length, ..chunk })
    }

    /// Discards the cached chunk of a file that may get further chunks.
    pub fn forget_chunk(&self, file: FileId) {
        self.cached_chunks.lock().remove(&file);
    }

    /// Flushes a closed file in the background. Its name is sent once all replicas have the data.
    pub fn flush_closed_file(self: &Arc<Self>, file: FileId) {
        let Some(open) = self.handles.get(file) else { return };
        let sender = self.clone();
        client::begin(&tokio::runtime::Handle::current(), async move {
            // Keep retrying the file's writes for as long as this task waits for them.
            let _persistent = open.persist();
            // Ignore the errors that the program had already received before it closed the file.
            let known = open.known_errors();

            loop {
                let length = match open.sync_persistently(known).await {
                    Ok(true) => match open.length().await {
                        // The stores have the data. Only the masters did not answer.
                        Err(client::Error::Unknown { .. }) => Ok(None),
                        length => length.map(Some),
                    },
                    Ok(false) => Ok(None),
                    Err(error) => Err(error),
                };
                if let Ok(Some(length)) = length {
                    sender.core().durable(file, length);
                    return sender.wake_sender.notify_one();
                }

                let after = sender.core().failed(file, length.is_err());
                match (after, length) {
                    (AfterFailure::SendAgain, _) => {
                        tracing::warn!(%file, "a closed file is not confirmed yet; trying again");
                    }
                    (AfterFailure::Lost, Err(error)) => return sender.on_write_failed(file, &error),
                    _ => return,
                }
            }
        });
    }

    /// Sends everything, and ends the delegations.
    pub async fn shut_down(&self) -> Outcome<()> {
        let sent = self.send_all().await;
        let left: Vec<FileId> = {
            let mut files = self.reserved_files.lock();
            std::mem::take(&mut *files).into_values().flatten().map(|reserved| reserved.file.file).collect()
        };
        if sent.is_ok() {
            for file in left {
                let now = boot_time();
                self.core().discard(file, now);
            }
            let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, self.send_all()).await;
        }

        if sent.is_err() && self.check_not_lost().is_ok() {
            let (changes, oldest) = self.core().unsent(boot_time());
            let mount = &self.mount_name;
            let oldest_ms = oldest.ms_up();
            tracing::error!(%mount, changes, oldest_ms, "delayed changes are lost, because the mount ends and the masters do not take them: repeat what was done from `oldest_ms` before this line on");
        }
        if sent.is_ok() {
            // End the delegations only after a complete flush, or the masters would discard changes in
            // flight.
            self.is_ending.store(true, Ordering::Release);
            let end = self.client.delegations().delegation(DelegationRequest::End { holder: self.holder() });
            let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, end).await;
        }
        sent
    }
}
