//! Decides which program locks which range. It sends no requests.

mod records;

use super::lease::{Lease, LeaseStep, Tenure};
use super::lockers::{self, Descent, Lockers};
use super::processes::{HolderToken, LockingProcesses};
use crate::handles::{Handles, is_writer};
use crate::journal::{Journal, Record};
use crate::kernel::{CallingProcess, Errno, Outcome};
use client::{KnownErrors, Unsaved, boot_time};
use common::fence::WriterIds;
use common::limits::CLAIM_RANGES_MAX;
use common::{ClientId, FileId, LockRange, LockRanges, Lockable, Time};
use fuser::FileHandle;
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

/// Maximum of claims returned at a time.
const RETURNED_CLAIMS_MAX: usize = 64;

#[derive(Clone, Copy, Debug)]
pub struct LockRequest {
    pub target: Lockable,
    pub range: LockRange,
    /// The owner of the lock, as the kernel identifies it.
    pub owner: u64,
    /// The file handle through which the lock is requested.
    pub handle: u64,
    pub pid: u32,
    /// `Locks::lock` looks this up.
    pub descent: Option<Descent>,
    pub is_blocking: bool,
}

/// The result of an attempt to lock, without requests to the masters.
#[derive(Debug)]
pub(super) enum LockAttempt {
    Locked,
    /// These owners on this mount hold conflicting locks.
    Conflict(Vec<u64>),
    /// This mount has not claimed the range, or its claims are suspended.
    Unclaimed,
}

/// Which owner holds which range, and what the mount has claimed for that.
pub struct LockTable {
    journal: Arc<Journal>,
    handles: Arc<Handles>,
    state: Mutex<LockState>,
    /// Notified when locks are released or lost, and at the end of a suspension.
    changed: Notify,
    /// Whether any lock was ever requested. If not, checks can skip the mutex.
    was_used: AtomicBool,
}

#[derive(Default)]
struct LockState {
    lease: Option<Lease>,
    files: HashMap<Lockable, FileLocks>,
    /// The wait-for graph: for each blocked owner, the owners that block it.
    waits_for: HashMap<u64, Vec<u64>>,
    processes: LockingProcesses,
}

struct FileLocks {
    owners: HashMap<u64, OwnerLocks>,
    claimed: LockRanges,
    /// Whether the masters have delegated a wider range than was requested.
    has_wide_claim: bool,
    /// Whether any range was ever claimed. Unlocking does not flush, so data written under a lock can stay
    /// unsent until the claim is returned.
    was_claimed: bool,
    /// Whether a program may have changed a mapping under an exclusive lock since the claim last shrank.
    was_locked_for_writing: bool,
    /// Set if the last request for a claim got no answer, or the file could not be revalidated after it. Such a
    /// claim grants no lock, and is kept only to be returned.
    is_unconfirmed: bool,
    /// Must be held to change the claim.
    claim_mutex: Arc<tokio::sync::Mutex<()>>,
    used_at: Instant,
    /// The programs that have taken a lock since the mount got this claim.
    lockers: Lockers,
    tenure: Tenure,
    /// Shows the next worker that this file may have a claim.
    _record: Record,
}

/// The locks of one owner in a file.
#[derive(Default)]
struct OwnerLocks {
    /// The ranges, keyed by the handle that last locked them. The owner alone is ambiguous for `flock` and
    /// OFD locks: it is a kernel address, which a new file can reuse before the old handle is released.
    ranges: BTreeMap<u64, LockRanges>,
    pid: u32,
    _process: HolderToken,
    record: Option<Record>,
}

impl OwnerLocks {
    fn all_ranges(&self) -> impl Iterator<Item = LockRange> {
        self.ranges.values().flat_map(LockRanges::iter).copied()
    }

    fn conflict(&self, request: &LockRange) -> Option<LockRange> {
        match self.ranges.first_key_value().filter(|_| self.ranges.len() == 1) {
            Some((_, ranges)) => ranges.conflict(request),
            // Programs see adjacent ranges as one.
            None => self.all_ranges().collect::<LockRanges>().conflict(request),
        }
    }

    fn lock(&mut self, request: &LockRequest) {
        self.unlock(request.range.first, request.range.last);
        self.ranges.entry(request.handle).or_default().lock(request.range);
        self.pid = request.pid;
    }

    fn unlock(&mut self, first: u64, last: u64) {
        self.ranges.values_mut().for_each(|ranges| ranges.unlock(first, last));
        self.ranges.retain(|_, ranges| !ranges.is_empty());
    }
}

impl FileLocks {
    fn new(record: Record) -> FileLocks {
        FileLocks {
            owners: HashMap::new(),
            claimed: LockRanges::default(),
            has_wide_claim: false,
            was_claimed: false,
            was_locked_for_writing: false,
            is_unconfirmed: false,
            claim_mutex: Arc::default(),
            used_at: Instant::now(),
            lockers: Lockers::NONE,
            tenure: Tenure::default(),
            _record: record,
        }
    }

    fn set_unconfirmed(&mut self) {
        self.claimed.add(LockRange::ALL);
        self.has_wide_claim = true;
        self.is_unconfirmed = true;
    }

    fn may_grant(&self, range: &LockRange) -> bool {
        !self.is_unconfirmed && self.claimed.covers(range)
    }

    /// The ranges that must stay claimed for the locks that programs hold.
    fn locked_ranges(&self) -> LockRanges {
        self.owners.values().flat_map(OwnerLocks::all_ranges).collect()
    }

    /// Returns `ENOLCK` if a change of an owner's locks could make the claim exceed `CLAIM_RANGES_MAX`. The
    /// number of distinct locked ranges bounds the claim, whichever locks are released later.
    fn check_range_limit(&self, owner: u64, change: impl FnOnce(&mut OwnerLocks)) -> Outcome<()> {
        let count: usize =
            self.owners.values().flat_map(|held| held.ranges.values()).map(LockRanges::len).sum();
        // A change adds at most two ranges.
        if count + 2 <= CLAIM_RANGES_MAX {
            return Ok(());
        }
        let ranges = self.owners.get(&owner).map(|held| held.ranges.clone()).unwrap_or_default();
        let mut changed = OwnerLocks { ranges, ..OwnerLocks::default() };
        let before = changed.all_ranges().count();
        change(&mut changed);
        let others =
            self.owners.iter().filter(|(other, _)| **other != owner).flat_map(|(_, held)| held.all_ranges());
        let different: HashSet<_> =
            others.chain(changed.all_ranges()).map(|r| (r.first, r.last, r.exclusive)).collect();
        let is_refused = different.len() > CLAIM_RANGES_MAX && changed.all_ranges().count() > before;
        if is_refused { Err(Errno::ENOLCK) } else { Ok(()) }
    }

    fn conflicts(&self, request: &LockRequest) -> Vec<(u64, LockRange, u32)> {
        let others = self.owners.iter().filter(|(other, _)| **other != request.owner);
        let in_the_way =
            others.filter_map(|(other, held)| Some((*other, held.conflict(&request.range)?, held.pid)));
        in_the_way.collect()
    }
}

impl LockState {
    fn is_suspended(&self) -> bool {
        self.lease.as_ref().is_some_and(Lease::is_suspended)
    }

    fn lease_of(&mut self, holder: ClientId) -> Option<&mut Lease> {
        self.lease.as_mut().filter(|lease| lease.holder() == holder)
    }

    /// The claims of a file under which its data may have been written.
    fn claims_of(&self, file: FileId) -> impl Iterator<Item = &FileLocks> {
        both_lock_kinds(file).into_iter().filter_map(|of| self.files.get(&of)).filter(|file| file.was_claimed)
    }

    /// The claims of `kept` that are not lost together with another one. A loss discards the unsent data of its
    /// file, so it also ends the claim of the other kind.
    fn untainted(&self, mut kept: HashSet<Lockable>) -> HashSet<Lockable> {
        loop {
            let is_lost =
                |of: &Lockable| self.files.get(of).is_some_and(|file| file.was_claimed) && !kept.contains(of);
            let stays = |of: &Lockable| kept.contains(of) && !both_lock_kinds(of.file).iter().any(is_lost);
            let all = self.files.iter().map(|(target, file)| (*target, &file.lockers));
            let (staying, lost): (Vec<_>, Vec<_>) = all.partition(|(target, _)| stays(target));
            let left = lockers::unrelated(lost.into_iter().map(|(_, lockers)| lockers), staying);
            if left.len() == kept.len() {
                return kept;
            }
            kept = left.into_iter().collect();
        }
    }

    fn lose_lease(&mut self, journal: &Arc<Journal>, handles: &Handles) {
        self.lease.take().inspect(|lease| lease.tenure().lose());
        self.lose_claims_except(&HashSet::new(), journal, handles);
        self.files.clear();
    }

    /// Drops claims with their locks, fails the affected handles, and discards their unsent data.
    fn lose_claims_except(&mut self, kept: &HashSet<Lockable>, journal: &Arc<Journal>, handles: &Handles) {
        for (target, file) in self.files.extract_if(|target, file| file.was_claimed && !kept.contains(target))
        {
            file.tenure.lose();
            if !file.owners.is_empty() {
                tracing::error!(file = %target.file, "file locks are lost: another machine has taken one during an outage, the outage was longer than --wait, or this mount was evicted");
                // A program can write through another descriptor than the one with the lock.
                let has_lock = |handle| file.owners.values().any(|held| held.ranges.contains_key(&handle));
                handles
                    .mark_lock_lost(target.file, |handle| has_lock(handle) || is_writer(FileHandle(handle)));
            }
            for held in file.owners.values() {
                held.ranges
                    .keys()
                    .for_each(|handle| self.processes.on_lost(journal, held.pid, target.file, *handle));
            }
            if let Some(open) = handles.get(target.file) {
                // Another machine may have locked the file, and written to it.
                open.abandon();
            }
        }
    }

    fn file(&mut self, journal: &Arc<Journal>, target: Lockable) -> &mut FileLocks {
        self.files
            .entry(target)
            .or_insert_with(|| FileLocks::new(records::claim_record(journal, target, false)))
    }

    fn try_lock(&mut self, journal: &Arc<Journal>, request: &LockRequest) -> LockAttempt {
        let is_suspended = self.is_suspended();
        let file = self.file(journal, request.target);
        file.used_at = Instant::now();
        let others = file.conflicts(request);
        if !others.is_empty() {
            return LockAttempt::Conflict(others.into_iter().map(|(owner, ..)| owner).collect());
        }
        if is_suspended || !file.may_grant(&request.range) {
            return LockAttempt::Unclaimed;
        }

        file.lockers.add(request.pid, request.descent);
        file.was_locked_for_writing |= request.range.exclusive;
        let claim = file.tenure.clone();
        let process = self.processes.on_locked(request.pid, request.target.file, &claim);
        let held = self.file(journal, request.target).owners.entry(request.owner).or_default();
        held._process = process;
        held.lock(request);
        held.save(journal, request.target, request.owner);
        LockAttempt::Locked
    }

    /// Whether one of `others` waits for `owner`, directly or not: to wait for them would be a deadlock.
    fn is_deadlock(&self, owner: u64, others: &[u64]) -> bool {
        let mut seen = HashSet::new();
        let mut todo = others.to_vec();
        while let Some(other) = todo.pop() {
            if other == owner {
                return true;
            }
            if seen.insert(other) {
                todo.extend(self.waits_for.get(&other).into_iter().flatten());
            }
        }
        false
    }
}

impl LockTable {
    pub(super) fn new(journal: Arc<Journal>, handles: Arc<Handles>) -> LockTable {
        LockTable {
            journal,
            handles,
            state: Mutex::default(),
            changed: Notify::new(),
            was_used: AtomicBool::new(false),
        }
    }

    /// Locks the state. If the lease has run out, first suspends the claims.
    fn state(&self) -> MutexGuard<'_, LockState> {
        let mut state = self.state.lock();
        if state.lease.as_ref().is_some_and(|lease| lease.has_run_out(boot_time())) {
            self.suspend(&mut state);
        }
        state
    }

    /// Without claims, nothing is worth a wait, and the lease just ends.
    fn suspend(&self, state: &mut LockState) {
        if !state.files.values().any(|file| file.was_claimed) {
            state.lose_lease(&self.journal, &self.handles);
            return self.changed.notify_waiters();
        }
        if !state.is_suspended() {
            tracing::warn!(
                "the lease of the file locks has ended: programs wait until the masters give them back"
            );
        }
        state.lease.iter_mut().for_each(Lease::lapse);
    }

    /// Call this before the first lease or lock.
    pub(super) fn mark_used(&self) {
        self.was_used.store(true, Ordering::Relaxed);
    }

    pub(super) fn changed(&self) -> Notified<'_> {
        self.changed.notified()
    }

    /// The id of the current lease.
    pub(super) fn holder(&self) -> Option<ClientId> {
        self.state().lease.as_ref().map(Lease::holder)
    }

    /// The lease and the claims on which a call relies, if `file` has a claim or the process of `thread` a lock.
    pub(super) fn tenures_relied_on(
        &self,
        file: Option<FileId>,
        thread: Option<CallingProcess>,
    ) -> Option<Vec<Tenure>> {
        let state = self.was_used.load(Ordering::Relaxed).then(|| self.state())?;
        let pid = thread.filter(|_| !state.processes.is_empty()).and_then(CallingProcess::process_id);
        if pid.is_some_and(|pid| state.processes.has_lost_lock(pid)) {
            return Some(vec![Tenure::lost()]);
        }
        let of_file = file.into_iter().flat_map(|file| state.claims_of(file)).map(|file| file.tenure.clone());
        let of_process = pid.into_iter().flat_map(|pid| state.processes.claims_of(pid));
        let mut claims = of_file.chain(of_process).peekable();
        claims.peek()?;
        let lease = state.lease.as_ref().map_or_else(Tenure::lost, |lease| lease.tenure().clone());
        Some(claims.chain([lease]).collect())
    }

    pub(super) fn has_claim(&self, file: FileId) -> bool {
        self.state().claims_of(file).next().is_some()
    }

    pub(super) fn is_suspended(&self) -> bool {
        self.was_used.load(Ordering::Relaxed) && self.state().is_suspended()
    }

    pub(super) async fn end_of_suspension(&self) {
        loop {
            let changed = self.changed();
            if !self.is_suspended() {
                return;
            }
            changed.await;
        }
    }

    /// Records that a thread has closed a descriptor of this handle; with `None`, that all of them are closed.
    pub fn on_closed(&self, handle: u64, by: Option<CallingProcess>) {
        if self.was_used.load(Ordering::Relaxed) && self.state().processes.has_losses() {
            let pid = by.map(|thread| thread.process_id().unwrap_or(0));
            self.state().processes.on_closed(handle, pid);
        }
    }

    pub(super) fn begin_lease(&self, holder: ClientId, requested_at: Time) {
        self.state().lease = Some(Lease::begin(&self.journal, holder, requested_at));
    }

    /// The files in which this mount has locks or a claim.
    pub(super) fn targets(&self) -> Vec<Lockable> {
        self.state().files.keys().copied().collect()
    }

    pub(super) fn end_lease(&self) -> Option<ClientId> {
        let mut state = self.state();
        let holder = state.lease.as_ref()?.holder();
        if state.is_suspended() {
            // Writes that wait must not go on.
            state.lose_lease(&self.journal, &self.handles);
            self.changed.notify_waiters();
        }
        state.lease = None;
        Some(holder)
    }

    /// Records that an owner waits for the owners `others`, or returns `EDEADLK`.
    pub(super) fn begin_wait(&self, request: &LockRequest, others: Vec<u64>) -> Outcome<()> {
        let mut state = self.state();
        if !request.target.flock && state.is_deadlock(request.owner, &others) {
            return Err(Errno::EDEADLK);
        }
        state.waits_for.insert(request.owner, others);
        Ok(())
    }

    pub(super) fn end_wait(&self, owner: u64) {
        self.state().waits_for.remove(&owner);
    }

    /// A conflicting lock and its process, if there is one. The outer `None` means that only the masters
    /// know.
    pub(super) fn conflict(&self, request: &LockRequest) -> Option<Option<(LockRange, u32)>> {
        let state = self.state();
        let file = state.files.get(&request.target)?;
        let conflict = file.conflicts(request).pop().map(|(_, range, pid)| (range, pid));
        (conflict.is_some() || !state.is_suspended() && file.may_grant(&request.range)).then_some(conflict)
    }

    /// See `Lockers::descent_of`.
    pub(super) fn descent_of(&self, request: &LockRequest, session: u32) -> Option<Option<Descent>> {
        self.state().files.get(&request.target)?.lockers.descent_of(request.pid, session)
    }

    pub fn has_locked(&self, target: Lockable, owner: u64) -> bool {
        let used = self.was_used.load(Ordering::Relaxed);
        used && self.state().files.get(&target).is_some_and(|file| file.owners.contains_key(&owner))
    }

    pub fn has_lock_through(&self, file: FileId, handle: u64) -> bool {
        if !self.was_used.load(Ordering::Relaxed) {
            return false;
        }
        let state = self.state();
        let locked = |file: &FileLocks| file.owners.values().any(|held| held.ranges.contains_key(&handle));
        both_lock_kinds(file).iter().any(|target| state.files.get(target).is_some_and(locked))
    }

    pub(super) fn try_lock(&self, request: &LockRequest) -> Outcome<LockAttempt> {
        let mut state = self.state();
        self.handles.check_not_lost(request.target.file, request.handle)?;
        if let Some(file) = state.files.get(&request.target) {
            file.check_range_limit(request.owner, |held| held.lock(request))?;
        }
        Ok(state.try_lock(&self.journal, request))
    }

    pub(super) fn claim_mutex(&self, target: Lockable) -> Arc<tokio::sync::Mutex<()>> {
        self.state().file(&self.journal, target).claim_mutex.clone()
    }

    /// Stores the ranges that the masters have delegated. If the holder has changed since, the claim is doubtful.
    pub(super) fn set_claimed(&self, holder: ClientId, target: Lockable, ranges: LockRanges, is_wide: bool) {
        let mut state = self.state();
        if state.lease_of(holder).is_none() {
            drop(state);
            return self.set_unconfirmed(target);
        }
        let file = state.file(&self.journal, target);
        file.claimed = ranges;
        file.has_wide_claim = is_wide;
        file.set_was_claimed(&self.journal, target, true);
        file.is_unconfirmed = false;
    }

    /// Records that the masters may have delegated any range of a file.
    pub(super) fn set_unconfirmed(&self, target: Lockable) {
        let mut state = self.state();
        if state.lease.is_some() {
            state.file(&self.journal, target).set_unconfirmed();
        }
    }

    /// Shrinks the claim to the locked ranges, and returns these for the masters. `None` if there is nothing
    /// to give back.
    pub(super) fn shrink_claim(&self, target: Lockable, recalled: bool) -> Option<(ClientId, LockRanges)> {
        let mut state = self.state();
        let holder = state.lease.as_ref()?.holder();
        let file = state.files.get_mut(&target)?;
        let needed = file.locked_ranges();
        if file.has_wide_claim && !recalled || needed == file.claimed {
            return None;
        }
        file.claimed = needed.clone();
        file.has_wide_claim = false;
        file.is_unconfirmed = false;
        Some((holder, needed))
    }

    /// Records that the masters have taken back all of a claim. The entry can stay for a program that waits for the
    /// file, and must not count as a claim that was lost.
    pub(super) fn on_returned(&self, holder: ClientId, target: Lockable) {
        let mut state = self.state();
        if state.lease_of(holder).is_some()
            && let Some(file) = state.files.get_mut(&target).filter(|file| file.claimed.is_empty())
        {
            file.set_was_claimed(&self.journal, target, false);
            file.lockers = Lockers::NONE;
        }
    }

    /// Whether a file has had an exclusive lock since the last call.
    pub(super) fn take_exclusive_use(&self, target: Lockable) -> bool {
        let mut state = self.state();
        let Some(file) = state.files.get_mut(&target) else { return false };
        let is_still = file.owners.values().flat_map(OwnerLocks::all_ranges).any(|range| range.exclusive);
        std::mem::replace(&mut file.was_locked_for_writing, is_still)
    }

    /// Whether the claim has unlocked ranges that should be given back to the masters.
    pub(super) fn has_excess_claim(&self, target: Lockable, recalled: bool) -> bool {
        let state = self.state();
        let file = state.files.get(&target);
        file.is_some_and(|file| (recalled || !file.has_wide_claim) && file.locked_ranges() != file.claimed)
    }

    /// Forgets a file without locks and claims.
    pub(super) fn forget_if_unused(&self, target: Lockable) {
        let mut state = self.state();
        let is_empty = |file: &FileLocks| {
            file.owners.is_empty() && file.claimed.is_empty() && Arc::strong_count(&file.claim_mutex) == 1
        };
        if state.files.get(&target).is_some_and(is_empty) {
            state.files.remove(&target);
        }
    }

    pub fn unlock(&self, target: Lockable, owner: u64, first: u64, last: u64) -> Outcome<()> {
        let mut state = self.state();
        if let Some(file) = state.files.get(&target) {
            file.check_range_limit(owner, |held| held.unlock(first, last))?;
        }
        if let Some(file) = state.files.get_mut(&target)
            && let Some(held) = file.owners.get_mut(&owner)
        {
            held.unlock(first, last);
            if held.ranges.is_empty() {
                drop(file.owners.remove(&owner))
            } else {
                held.save(&self.journal, target, owner)
            }
            file.used_at = Instant::now();
        }
        self.changed.notify_waiters();
        Ok(())
    }

    /// A handle was closed: releases all locks held through it, of both kinds.
    pub(super) fn unlock_handle(&self, file: FileId, handle: u64) {
        let mut state = self.state();
        for target in both_lock_kinds(file) {
            if let Some(file) = state.files.get_mut(&target) {
                file.owners.retain(|owner, held| {
                    if held.ranges.remove(&handle).is_some() && !held.ranges.is_empty() {
                        held.save(&self.journal, target, *owner);
                    }
                    !held.ranges.is_empty()
                });
            }
        }
        self.changed.notify_waiters();
    }

    pub(super) fn lose_lease(&self, holder: ClientId) {
        let mut state = self.state();
        if state.lease_of(holder).is_some() {
            state.lose_lease(&self.journal, &self.handles);
            self.changed.notify_waiters();
        }
    }

    /// Suspends the claims, since the masters have fenced or forgotten their holder.
    pub(super) fn on_holder_refused(&self, holder: ClientId) {
        let mut state = self.state();
        if state.lease_of(holder).is_some() {
            self.suspend(&mut state);
        }
    }

    /// Called when the client switches to new writer ids. Ids that do not belong to the lease mean that a
    /// store has refused the former ones.
    pub(super) fn on_new_writer(&self, ids: WriterIds) {
        let mut state = self.state();
        if state.lease.as_mut().is_some_and(|lease| !lease.on_new_writer(ids)) {
            self.suspend(&mut state);
        }
    }

    /// The masters have said that the lease goes on under the id `next`, with the claims `kept`.
    /// Writes are given up after `write_limit`, and a lock must not come back without them.
    pub(super) fn on_reclaimed(
        &self,
        holder: ClientId,
        next: ClientId,
        kept: &HashSet<Lockable>,
        write_limit: Duration,
    ) {
        let mut state = self.state();
        let Some(lease) = state.lease_of(holder) else { return };
        let is_late = lease.time_since_renewal(boot_time()) >= write_limit;
        let may_lack_data = |target: &Lockable| {
            let file = self.handles.get(target.file).filter(|_| is_late);
            // An error counts although a program has got it, since that may not have been the holder.
            file.is_some_and(|file| file.unsaved(KnownErrors::default()) == Unsaved::Data)
        };
        if lease.reclaim(&self.journal, next) {
            let usable =
                state.untainted(kept.iter().copied().filter(|target| !may_lack_data(target)).collect());
            state.lose_claims_except(&usable, &self.journal, &self.handles);
            kept.difference(&usable).for_each(|target| state.file(&self.journal, *target).set_unconfirmed());
        } else {
            state.lose_lease(&self.journal, &self.handles);
        }
        self.changed.notify_waiters();
    }

    pub(super) fn next_lease_step(&self, holder: ClientId) -> Option<LeaseStep> {
        self.state().lease_of(holder).map(|lease| lease.next_step(boot_time()))
    }

    pub(super) fn renew_lease(&self, holder: ClientId, requested_at: Time) {
        let mut state = self.state();
        state.processes.forget_idle();
        let was_suspended = state.is_suspended();
        state.lease_of(holder).into_iter().for_each(|lease| lease.renew(requested_at));
        if was_suspended && !state.is_suspended() {
            tracing::warn!(files = state.files.len(), "the file locks are back");
            self.changed.notify_waiters();
        }
    }

    /// Claims that no program has used for this long, or that none can use.
    pub(super) fn idle_claims(&self, since: Duration) -> Vec<Lockable> {
        let state = self.state();
        let unused = |file: &FileLocks| {
            file.is_unconfirmed
                || file.owners.is_empty() && !file.claimed.is_empty() && file.used_at.elapsed() >= since
        };
        let files = state.files.iter().filter(|(_, file)| unused(file)).map(|(target, _)| *target);
        files.take(RETURNED_CLAIMS_MAX).collect()
    }
}

pub(super) fn both_lock_kinds(file: FileId) -> [Lockable; 2] {
    [Lockable { file, flock: false }, Lockable { file, flock: true }]
}

#[cfg(test)]
mod tests;
