//! `Locks` owns the file locks of programs on this machine. The mount decides which program locks which
//! range, within what the masters have delegated to it (its *claims*). Mostly that is the whole file, and
//! locks need no request. This module requests, renews and returns the claims. It may import `handles`,
//! `kernel` and `journal`.

mod fencing;
mod lease;
mod lockers;
mod processes;
mod renewal;
pub(crate) mod table;
pub(crate) mod ticket;

use crate::handles::Handles;
use crate::handles::unfinished::Subject;
use crate::journal::{InheritedRecords, Journal};
use crate::kernel::{CallingProcess, Errno, Outcome, interruptible, is_killed};
use client::{Client, Error, OpenFile, boot_time};
use common::{ClientId, Code, FileId, LockRange, LockRanges, Lockable};
use futures::future::{BoxFuture, join_all};
use lockers::Descent;
use std::sync::Arc;
use std::time::Duration;
use table::{LockAttempt, LockRequest, LockTable, both_lock_kinds};
use tokio::sync::Semaphore;

/// Maximum of simultaneous requests that wait for locks of other mounts.
const REMOTE_WAITS_MAX: usize = 64;

/// Callback that revalidates the file after each new claim, since other machines may have changed it.
type Revalidate<'a> = &'a (dyn Fn() -> BoxFuture<'a, Outcome<()>> + Sync);
/// Callback that has the kernel write back the pages of a file that were changed through mappings.
pub type WriteBack = Box<dyn Fn(FileId) -> BoxFuture<'static, ()> + Send + Sync>;

pub struct Locks {
    client: Client,
    handles: Arc<Handles>,
    /// The name of this mount in the masters' lists of locks.
    mount_name: String,
    table: LockTable,
    write_back: WriteBack,
    wait_permits: Semaphore,
    /// Held while a lease is requested or reclaimed.
    lease_request_lock: tokio::sync::Mutex<()>,
}

impl Locks {
    /// Also installs a lease check in the client, so that no data written under a lost lock is sent.
    pub fn new(
        client: &Client,
        journal: Arc<Journal>,
        handles: Arc<Handles>,
        name: String,
        write_back: WriteBack,
    ) -> Arc<Locks> {
        let table = LockTable::new(journal, handles.clone());
        let waits = Semaphore::new(REMOTE_WAITS_MAX);
        let lease_request_lock = Default::default();
        let locks = Arc::new(Locks {
            client: client.clone(),
            handles,
            mount_name: name,
            table,
            write_back,
            wait_permits: waits,
            lease_request_lock,
        });
        let weak = Arc::downgrade(&locks);
        client.look_before_sending(move || weak.upgrade()?.suspension());
        locks
    }

    /// Restores the previous worker's locks, and returns the claimed ranges that they do not need to the
    /// masters.
    pub fn resume(self: &Arc<Self>, inherited: &mut InheritedRecords) {
        let claims = self.table.resume(inherited);
        let Some(holder) = self.table.holder() else { return };
        client::task::spawn(self.clone().keep_lease(holder));
        for (target, keep) in claims {
            let changing = self.table.claim_mutex(target).try_lock_owned().expect("no request has come yet");
            let locks = self.clone();
            client::task::spawn(async move {
                if let Err(error) = locks.write_out(target).await {
                    tracing::warn!(?error, file = %target.file, "data written under a lock is not durable");
                }
                locks.unclaim(holder, target, keep, false).await;
                drop(changing);
                locks.table.forget_if_unused(target);
            });
        }
    }

    pub fn table(&self) -> &LockTable {
        &self.table
    }

    pub async fn lock(self: &Arc<Self>, request: LockRequest, revalidate: Revalidate<'_>) -> Outcome<()> {
        self.table.mark_used();
        let request = LockRequest { descent: self.descent_of(&request).await, ..request };
        let locked = self.acquire(&request, revalidate).await;
        // The claim may now exceed the locked ranges, as after a failed request or a downgraded lock.
        locked.and(self.return_if_contended(request.target).await)
    }

    /// Reads `/proc` only for the first lock that a process takes under a claim.
    async fn descent_of(&self, request: &LockRequest) -> Option<Descent> {
        let caller = CallingProcess(request.pid);
        match self.table.descent_of(request, caller.session()) {
            Some(known) => known,
            None => client::task::spawn_blocking(move || Descent::of(caller)).await.ok()?,
        }
    }

    async fn acquire(self: &Arc<Self>, request: &LockRequest, revalidate: Revalidate<'_>) -> Outcome<()> {
        let table = &self.table;
        // Like Linux, release the owner's `flock` lock before converting it, so two upgrades cannot deadlock.
        if request.target.flock
            && !matches!(self.try_lock(request)?, LockAttempt::Locked)
            && table.has_locked(request.target, request.owner)
        {
            self.unlock(request.target, request.owner, 0, u64::MAX).await?;
        }

        loop {
            interruptible(self.handles.unfinished().wait_for([Subject::Inode(request.target.file)])).await?;
            self.wait_for_lease().await?;
            let changed = table.changed();
            tokio::pin!(changed);
            changed.as_mut().enable();
            match self.try_lock(request)? {
                LockAttempt::Locked => return Ok(()),
                LockAttempt::Conflict(_) if !request.is_blocking => return Err(Errno::EAGAIN),
                LockAttempt::Conflict(others) => {
                    table.begin_wait(request, others)?;
                    let waited = interruptible(changed).await;
                    table.end_wait(request.owner);
                    waited?;
                }
                LockAttempt::Unclaimed => {
                    if self.claim(request, revalidate).await? {
                        return Ok(());
                    }
                }
            }
        }
    }

    async fn wait_for_lease(self: &Arc<Self>) -> Outcome<()> {
        let Some(suspension) = self.suspension() else { return Ok(()) };
        Ok(interruptible(suspension).await??)
    }

    /// A killed program gets no lock, since a later process can have its owner.
    fn try_lock(&self, request: &LockRequest) -> Outcome<LockAttempt> {
        if is_killed() { Err(Errno::EINTR) } else { self.table.try_lock(request) }
    }

    /// Requests the delegation of a range from the masters. Returns whether the program now has its lock; if
    /// not, the caller retries.
    async fn claim(self: &Arc<Self>, request: &LockRequest, revalidate: Revalidate<'_>) -> Outcome<bool> {
        let LockRequest { target, is_blocking: waits, .. } = *request;
        let claim_lock = self.table.claim_mutex(target);
        let changing = claim_lock.lock().await;
        match self.try_lock(request)? {
            LockAttempt::Locked => return Ok(true),
            LockAttempt::Unclaimed => {}
            LockAttempt::Conflict(_) => return Ok(false),
        }

        let holder = self.ensure_holder().await?;
        match self.client.lock_claims().claim(holder, target, request.range, waits).await {
            Ok((ranges, is_wide)) => {
                revalidate().await.inspect_err(|_| self.table.set_unconfirmed(target))?;
                self.table.set_claimed(holder, target, ranges, is_wide);
                // `changing` is still held, so no other task can return the claim before the lock is taken.
                let step = self.try_lock(request)?;
                drop(changing);
                if matches!(step, LockAttempt::Locked) {
                    return Ok(true);
                }
                self.return_if_contended(target).await?;
                return Ok(false);
            }
            Err(e) if e.code() == Some(Code::TooManyLocks) => {
                drop(changing);
                return if self.return_idle_claims().await? { Ok(false) } else { Err(e.into()) };
            }
            Err(e) if e.code().is_none() => {
                self.table.set_unconfirmed(target);
                return Err(e.into());
            }
            Err(e) => self.on_claim_refused(holder, e, waits)?,
        }

        drop(changing);
        let permit = interruptible(self.wait_permits.acquire()).await?.expect("it is never closed");
        let other =
            interruptible(self.client.lock_claims().lock_conflict(holder, target, request.range, waits))
                .await?;
        drop(permit);
        match other {
            Ok(Some(_)) if !waits => Err(Errno::EAGAIN),
            Ok(_) => Ok(false),
            Err(e) => self.on_claim_refused(holder, e, true).map(|()| false),
        }
    }

    /// Gives some unused claims back, because the masters' limit is reached. Returns whether there were any.
    async fn return_idle_claims(&self) -> Outcome<bool> {
        let unused = self.table.idle_claims(Duration::ZERO);
        for target in &unused {
            self.return_unlocked_ranges(*target, true, false).await?;
        }
        Ok(!unused.is_empty())
    }

    /// Handles a refused claim. `Ok` means that the caller should retry.
    fn on_claim_refused(&self, holder: ClientId, error: Error, waits: bool) -> Outcome<()> {
        match error.code() {
            Some(Code::Recalled) => Ok(()),
            Some(Code::Locked) if waits => Ok(()),
            Some(Code::ClientEnded) => {
                self.table.on_holder_refused(holder);
                Ok(())
            }
            _ => Err(error.into()),
        }
    }

    /// The holder id for this mount's lock claims. Starts a lease if there is none.
    async fn ensure_holder(self: &Arc<Self>) -> Outcome<ClientId> {
        if let Some(holder) = self.table.holder() {
            return Ok(holder);
        }
        let _one = self.lease_request_lock.lock().await;
        if let Some(holder) = self.table.holder() {
            return Ok(holder);
        }
        let requested_at = boot_time();
        let holder = self.client.lock_claims().begin_locks(self.mount_name.clone()).await?;
        self.table.begin_lease(holder, requested_at);
        client::task::spawn(self.clone().keep_lease(holder));
        Ok(holder)
    }

    fn return_claim(self: Arc<Self>, target: Lockable, recalled: bool) {
        client::task::spawn(async move {
            if let Err(error) = self.return_unlocked_ranges(target, true, recalled).await {
                tracing::warn!(?error, file = %target.file, "data written under a lock is not durable");
            }
        });
    }

    /// Gives claimed ranges that no lock needs back to the masters, if other mounts may want them.
    pub async fn return_if_contended(&self, target: Lockable) -> Outcome<()> {
        self.return_unlocked_ranges(target, false, false).await
    }

    /// Gives claimed ranges that no lock needs back to the masters; with `all`, even if no other mount has
    /// requested them.
    async fn return_unlocked_ranges(&self, target: Lockable, all: bool, recalled: bool) -> Outcome<()> {
        if !self.table.has_excess_claim(target, all) {
            self.table.forget_if_unused(target);
            return Ok(());
        }

        let claim_lock = self.table.claim_mutex(target);
        let changing = claim_lock.lock().await;
        // First stop granting locks in the ranges to be returned. Then flush all data written under locks,
        // since the next owner must see it.
        let kept = self.table.shrink_claim(target, all);
        let written = if kept.is_some() { self.write_out(target).await } else { Ok(()) };
        if let Some((holder, keep)) = kept {
            self.unclaim(holder, target, keep, recalled).await;
        }
        drop(changing);
        drop(claim_lock);
        self.table.forget_if_unused(target);
        written
    }

    /// Has the kernel send what programs have changed through mappings of locked files.
    pub async fn write_back_mappings(&self) {
        join_all(self.table.targets().into_iter().map(|target| self.write_back_mapping(target))).await;
    }

    async fn write_back_mapping(&self, target: Lockable) {
        if self.table.take_exclusive_use(target) && self.handles.can_be_mapped(target.file) {
            (self.write_back)(target.file).await;
        }
    }

    /// Makes all that was changed under the locks of a file visible to their next holder.
    async fn write_out(&self, target: Lockable) -> Outcome<()> {
        self.handles.unfinished().wait_for([Subject::Inode(target.file), Subject::Locks]).await;
        self.write_back_mapping(target).await;
        let Some(file) = self.handles.get(target.file) else { return Ok(()) };
        let reported = file.report().await;
        if matches!(reported, Err(Error::Unknown { .. })) {
            self.give_up_writes(&file);
        }
        Ok(reported?)
    }

    /// Stops the writes to a claimed file for which nobody waits any more, since they could outlast the claim.
    pub fn give_up_writes(&self, file: &OpenFile) {
        if self.table.has_claim(file.file()) {
            file.abandon();
            self.client.lock_claims().doubt_writes_in_flight();
        }
    }

    async fn unclaim(&self, holder: ClientId, target: Lockable, keep: LockRanges, recalled: bool) {
        if self.table.is_suspended() {
            return self.table.set_unconfirmed(target);
        }
        let Err(e) = self.client.lock_claims().unclaim(holder, target, keep, recalled).await else {
            return self.table.on_returned(holder, target);
        };
        if e.code() == Some(Code::ClientEnded) {
            self.table.on_holder_refused(holder);
        } else {
            // The request could still arrive, after the mount has claimed the ranges again.
            tracing::warn!(error = %e, "cannot return file locks to the masters; giving up all of them");
            self.table.lose_lease(holder);
        }
        // If the mount gets the claim back, it returns it again.
        self.table.set_unconfirmed(target);
    }

    pub async fn unlock(&self, target: Lockable, owner: u64, first: u64, last: u64) -> Outcome<()> {
        self.table.unlock(target, owner, first, last)?;
        self.return_if_contended(target).await
    }

    pub async fn unlock_handle(&self, file: FileId, handle: u64) {
        self.table.unlock_handle(file, handle);
        for target in both_lock_kinds(file) {
            // No program is left to which an error could be reported.
            let _ = self.return_if_contended(target).await;
        }
    }

    /// A lock that conflicts with the wanted one, and its process if that is on this machine.
    pub async fn find_conflict(self: &Arc<Self>, request: LockRequest) -> Outcome<Option<(LockRange, u32)>> {
        self.table.mark_used();
        loop {
            self.wait_for_lease().await?;
            if let Some(conflict) = self.table.conflict(&request) {
                return Ok(conflict);
            }
            let holder = self.ensure_holder().await?;
            match self.client.lock_claims().lock_conflict(holder, request.target, request.range, false).await
            {
                Ok(other) => return Ok(other.map(|range| (range, 0))),
                Err(e) => self.on_claim_refused(holder, e, true)?,
            }
        }
    }

    /// Returns all claims, since the mount ends.
    pub async fn end_lease(&self) {
        if let Some(holder) = self.table.end_lease()
            && let Err(error) = self.client.lock_claims().end_locks(holder).await
        {
            tracing::warn!(%error, "cannot tell the masters that all locks are released; they will expire");
        }
    }
}
