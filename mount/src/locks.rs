//! `Locks` owns the file locks of programs on this machine. The mount decides which program locks which
//! range, within what the masters have delegated to it (its *claims*). Mostly that is the whole file, and
//! locks need no request. This module requests, renews and returns the claims. It may import `handles`,
//! `kernel` and `journal`.

mod fencing;
pub(crate) mod table;

use crate::handles::Handles;
use crate::journal::{Inherited, Journal};
use crate::kernel::{Errno, Outcome, interruptible};
use client::{Client, Error, boot_time};
use common::{ClientId, Code, FileId, LockRange, LockRanges, Lockable};
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::{Duration, Instant};
use table::{LockRequest, LockTable, Step, both};
use tokio::sync::Semaphore;

/// Initial and maximum backoff after a refused lease renewal.
const RENEW_BACKOFF_MIN: Duration = Duration::from_millis(250);
const RENEW_BACKOFF_MAX: Duration = Duration::from_secs(2);
/// Maximum of simultaneous requests that wait for locks of other mounts.
const WAITS_MAX: usize = 64;
/// A claim that no program has used for this long is returned.
const UNUSED: Duration = Duration::from_secs(60);

/// Callback that revalidates the file after each new claim, since other machines may have changed it.
type CatchUp<'a> = &'a (dyn Fn() -> BoxFuture<'a, Outcome<()>> + Sync);

pub struct Locks {
    client: Client,
    handles: Arc<Handles>,
    /// The name of this mount in the masters' lists of locks.
    name: String,
    table: LockTable,
    waits: Semaphore,
    /// Held while a lease is requested.
    beginning: tokio::sync::Mutex<()>,
}

impl Locks {
    /// Also installs a lease check in the client, so that no data written under a lost lock is sent.
    pub fn new(client: &Client, journal: Arc<Journal>, handles: Arc<Handles>, name: String) -> Arc<Locks> {
        let (table, waits) = (LockTable::new(journal, handles.clone()), Semaphore::new(WAITS_MAX));
        let beginning = Default::default();
        let locks = Arc::new(Locks { client: client.clone(), handles, name, table, waits, beginning });
        let weak = Arc::downgrade(&locks);
        client.look_before_sending(move || weak.upgrade().iter().for_each(|locks| locks.table.check_lease()));
        locks
    }

    /// Restores the previous worker's locks, and returns the claimed ranges that they do not need to the
    /// masters.
    pub fn resume(self: &Arc<Self>, inherited: &mut Inherited) {
        let claims = self.table.resume(inherited);
        let Some(holder) = self.table.holder() else { return };
        tokio::spawn(self.clone().renew(holder));
        for (of, keep) in claims {
            let changing = self.table.gate(of).try_lock_owned().expect("no request has come yet");
            let locks = self.clone();
            tokio::spawn(async move {
                locks.unclaim(holder, of, keep, false).await;
                drop(changing);
                locks.table.forget(of);
            });
        }
    }

    pub fn table(&self) -> &LockTable {
        &self.table
    }

    /// Locks a range for a program.
    pub async fn lock(self: &Arc<Self>, wanted: LockRequest, catch_up: CatchUp<'_>) -> Outcome<()> {
        self.table.mark_used();
        let locked = self.try_lock(&wanted, catch_up).await;
        // More may be claimed than the locks need, since a request or an earlier lock was larger.
        locked.and(self.trim(wanted.of).await)
    }

    async fn try_lock(self: &Arc<Self>, wanted: &LockRequest, catch_up: CatchUp<'_>) -> Outcome<()> {
        let table = &self.table;
        // Like Linux, releases a `flock` lock before waiting for another one of the same owner. So they cannot deadlock.
        if wanted.of.flock
            && !matches!(table.step(wanted)?, Step::Locked)
            && table.has_locked(wanted.of, wanted.owner)
        {
            self.unlock(wanted.of, wanted.owner, 0, u64::MAX).await?;
        }
        loop {
            let changed = table.changed();
            tokio::pin!(changed);
            changed.as_mut().enable();
            match table.step(wanted)? {
                Step::Locked => return Ok(()),
                Step::Conflict(_) if !wanted.waits => return Err(Errno::EAGAIN),
                Step::Conflict(others) => {
                    table.begin_wait(wanted, others)?;
                    let waited = interruptible(changed).await;
                    table.end_wait(wanted.owner);
                    waited?;
                }
                Step::Unclaimed => {
                    if self.claim(wanted, catch_up).await? {
                        return Ok(());
                    }
                }
            }
        }
    }

    /// Requests the delegation of a range from the masters. Returns whether the program now has its lock; if
    /// not, the caller retries.
    async fn claim(self: &Arc<Self>, wanted: &LockRequest, catch_up: CatchUp<'_>) -> Outcome<bool> {
        let LockRequest { of, waits, .. } = *wanted;
        let gate = self.table.gate(of);
        let changing = gate.lock().await;
        match self.table.step(wanted)? {
            Step::Locked => return Ok(true),
            Step::Unclaimed => {}
            Step::Conflict(_) => return Ok(false),
        }
        let holder = self.holder().await?;
        match self.client.claim(holder, of, wanted.range, waits).await {
            Ok((ranges, wide)) => {
                let seen = catch_up().await;
                // Stored even if `catch_up` failed: a claim that is not known here would never be
                // returned.
                self.table.claimed(holder, of, ranges, wide);
                // No other task can return the claim before the program has its lock, since that needs the
                // gate.
                let step = seen.and_then(|()| self.table.step(wanted))?;
                drop(changing);
                if matches!(step, Step::Locked) {
                    return Ok(true);
                }
                self.trim(of).await?;
                return Ok(false);
            }
            Err(e) if e.code() == Some(Code::TooManyLocks) => {
                drop(changing);
                return if self.return_unused().await? { Ok(false) } else { Err(e.into()) };
            }
            Err(e) => self.not_claimed(holder, e, waits)?,
        }
        drop(changing);
        let permit = interruptible(self.waits.acquire()).await?.expect("it is never closed");
        let other = interruptible(self.client.in_the_way(holder, of, wanted.range, waits)).await?;
        drop(permit);
        match other {
            Ok(Some(_)) if !waits => Err(Errno::EAGAIN),
            Ok(_) => Ok(false),
            Err(e) => self.not_claimed(holder, e, true).map(|()| false),
        }
    }

    /// Gives some unused claims back, because the masters' limit is reached. Returns whether there were any.
    async fn return_unused(&self) -> Outcome<bool> {
        let unused = self.table.unused(Duration::ZERO);
        for of in &unused {
            self.trim_as(*of, true, false).await?;
        }
        Ok(!unused.is_empty())
    }

    /// Handles a refused claim. `Ok` means that the caller should retry.
    fn not_claimed(&self, holder: ClientId, error: Error, waits: bool) -> Outcome<()> {
        match error.code() {
            Some(Code::Recalled) => Ok(()),
            Some(Code::Locked) if waits => Ok(()),
            Some(Code::ClientEnded) => {
                self.table.lose(holder);
                Ok(())
            }
            _ => Err(error.into()),
        }
    }

    /// The holder id for this mount's lock claims. Starts a lease if there is none.
    async fn holder(self: &Arc<Self>) -> Outcome<ClientId> {
        if let Some(holder) = self.table.holder() {
            return Ok(holder);
        }
        let _one = self.beginning.lock().await;
        if let Some(holder) = self.table.holder() {
            return Ok(holder);
        }
        let asked = boot_time();
        let holder = self.client.begin_locks(self.name.clone()).await?;
        self.table.begin_lease(holder, asked);
        tokio::spawn(self.clone().renew(holder));
        Ok(holder)
    }

    /// Keeps renewing the lease, and gives recalled and unused claims back to the masters.
    async fn renew(self: Arc<Self>, holder: ClientId) {
        let mut pause = RENEW_BACKOFF_MIN;
        while let Some(left) = self.table.time_left(holder) {
            let (asked, until) = (boot_time(), Instant::now() + left);
            let renewed = tokio::time::timeout_at(until.into(), self.client.recalls(holder, until)).await;
            match renewed {
                Ok(Ok(recalls)) => {
                    pause = RENEW_BACKOFF_MIN;
                    self.table.renew(holder, asked);
                    for of in recalls {
                        self.clone().return_claim(of, true);
                    }
                    for of in self.table.unused(UNUSED) {
                        self.clone().return_claim(of, false);
                    }
                }
                Ok(Err(e)) if e.code() == Some(Code::ClientEnded) => self.table.lose(holder),
                // If renewals keep failing, the lease expires, which ends this loop.
                Ok(Err(error)) => {
                    if pause == RENEW_BACKOFF_MIN {
                        tracing::warn!(%error, "locks cannot be renewed: trying again");
                    }
                    tokio::time::sleep(pause.min(left)).await;
                    pause = (pause * 2).min(RENEW_BACKOFF_MAX);
                }
                Err(_) => {}
            }
        }
    }

    fn return_claim(self: Arc<Self>, of: Lockable, recalled: bool) {
        tokio::spawn(async move {
            if let Err(error) = self.trim_as(of, true, recalled).await {
                tracing::warn!(?error, file = %of.file, "data written under a lock is not durable");
            }
        });
    }

    /// Gives claimed ranges that no lock needs back to the masters, if other mounts may want them.
    async fn trim(&self, of: Lockable) -> Outcome<()> {
        self.trim_as(of, false, false).await
    }

    /// Gives claimed ranges that no lock needs back to the masters; with `all`, even if no other mount has
    /// requested them.
    async fn trim_as(&self, of: Lockable, all: bool, recalled: bool) -> Outcome<()> {
        if !self.table.has_more(of, all) {
            self.table.forget(of);
            return Ok(());
        }
        let gate = self.table.gate(of);
        let changing = gate.lock().await;
        // First stop granting locks in the ranges to be returned. Then flush all data written under locks,
        // since the next owner must see it.
        let kept = self.table.keep(of, all);
        let written = match self.handles.get(of.file) {
            Some(file) if kept.is_some() => {
                let reported = file.report().await;
                if matches!(reported, Err(Error::Unknown { .. })) {
                    // Discard the unsent data: once the claim is returned, no fence would stop late writes.
                    file.abandon();
                }
                reported.map_err(Errno::from)
            }
            _ => Ok(()),
        };
        if let Some((holder, keep)) = kept {
            self.unclaim(holder, of, keep, recalled).await;
        }
        drop(changing);
        drop(gate);
        self.table.forget(of);
        written
    }

    async fn unclaim(&self, holder: ClientId, of: Lockable, keep: LockRanges, recalled: bool) {
        if let Err(e) = self.client.unclaim(holder, of, keep, recalled).await {
            if e.code() != Some(Code::ClientEnded) {
                tracing::warn!(error = %e, "cannot return file locks to the masters; giving up all of them");
            }
            self.table.lose(holder);
        }
    }

    pub async fn unlock(&self, of: Lockable, owner: u64, first: u64, last: u64) -> Outcome<()> {
        self.table.unlock(of, owner, first, last)?;
        self.trim(of).await
    }

    /// Releases all locks held through a handle.
    pub async fn unlock_handle(&self, file: FileId, handle: u64) {
        self.table.unlock_handle(file, handle);
        for of in both(file) {
            // No program is left to which an error could be reported.
            let _ = self.trim(of).await;
        }
    }

    /// A lock that conflicts with the wanted one, and its process if that is on this machine.
    pub async fn find_conflict(self: &Arc<Self>, wanted: LockRequest) -> Outcome<Option<(LockRange, u32)>> {
        self.table.mark_used();
        loop {
            if let Some(conflict) = self.table.conflict(&wanted) {
                return Ok(conflict);
            }
            let holder = self.holder().await?;
            match interruptible(self.client.in_the_way(holder, wanted.of, wanted.range, false)).await? {
                Ok(other) => return Ok(other.map(|range| (range, 0))),
                Err(e) => self.not_claimed(holder, e, true)?,
            }
        }
    }

    /// Returns all claims, since the mount ends.
    pub async fn end(&self) {
        if let Some(holder) = self.table.end_lease()
            && let Err(error) = self.client.end_locks(holder).await
        {
            tracing::warn!(%error, "cannot tell the masters that all locks are released; they will expire");
        }
    }
}
