//! Decides which program locks which range. It sends no requests.

mod records;

use super::processes::{HolderToken, LockingProcesses};
use crate::handles::{Handles, is_writer};
use crate::journal::{Journal, Record};
use crate::kernel::{CallingProcess, Errno, Outcome};
use client::boot_time;
use common::fence::WriterIds;
use common::limits::{CLAIM_RANGES_MAX, DRIFT_PERCENT, LOCK_LEASE_MS};
use common::{ClientId, FileId, LockRange, LockRanges, Lockable, Span, Time};
use fuser::FileHandle;
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

/// How long claims last after a renewal, by the clock of this machine.
const LEASE_SPAN: Span = Span::from_ms(LOCK_LEASE_MS * (100 - DRIFT_PERCENT) / 100);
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
    pub is_blocking: bool,
}

/// The result of an attempt to lock, without requests to the masters.
#[derive(Debug)]
pub(super) enum LockAttempt {
    Locked,
    /// These owners on this mount hold conflicting locks.
    Conflict(Vec<u64>),
    /// This mount has not claimed the range.
    Unclaimed,
}

/// Which owner holds which range, and what the mount has claimed for that.
pub struct LockTable {
    journal: Arc<Journal>,
    handles: Arc<Handles>,
    state: Mutex<LockState>,
    /// Notified when locks are released or lost.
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

struct Lease {
    holder: ClientId,
    expires_at: Time,
    record: Record,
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
            _record: record,
        }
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
    /// Drops the lease and all locks, fails the affected handles, and discards their unsent data.
    fn lose_lease(&mut self, journal: &Arc<Journal>, handles: &Handles) {
        self.lease = None;
        for (target, file) in self.files.drain().filter(|(_, file)| file.was_claimed) {
            if !file.owners.is_empty() {
                tracing::error!(file = %target.file, "file locks are lost: the masters did not hear from this mount for too long, or it was evicted");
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
        self.files.entry(target).or_insert_with(|| FileLocks::new(records::claim_record(journal, target)))
    }

    fn try_lock(&mut self, journal: &Arc<Journal>, request: &LockRequest) -> LockAttempt {
        let file = self.file(journal, request.target);
        file.used_at = Instant::now();
        let others = file.conflicts(request);
        if !others.is_empty() {
            return LockAttempt::Conflict(others.into_iter().map(|(owner, ..)| owner).collect());
        }
        if !file.may_grant(&request.range) {
            return LockAttempt::Unclaimed;
        }

        file.was_locked_for_writing |= request.range.exclusive;
        let process = self.processes.on_locked(request.pid, request.target.file);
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

    /// Locks the state. If the lease has expired, first marks all file locks as lost.
    fn state(&self) -> MutexGuard<'_, LockState> {
        let mut state = self.state.lock();
        if state.lease.as_ref().is_some_and(|lease| boot_time() >= lease.expires_at) {
            state.lose_lease(&self.journal, &self.handles);
            self.changed.notify_waiters();
        }
        state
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
        self.state().lease.as_ref().map(|lease| lease.holder)
    }

    /// The lease on which a call relies, if `file` has a claim or the process of `thread` a lock. The inner `None`
    /// means that this lease has ended.
    pub(super) fn lease_relied_on(
        &self,
        file: Option<FileId>,
        thread: Option<CallingProcess>,
    ) -> Option<Option<ClientId>> {
        let state = self.was_used.load(Ordering::Relaxed).then(|| self.state())?;
        let pid = thread.filter(|_| !state.processes.is_empty()).and_then(CallingProcess::process_id);
        if pid.is_some_and(|pid| state.processes.has_lost_lock(pid)) {
            return Some(None);
        }
        let mut claims = file.into_iter().flat_map(both_lock_kinds).filter_map(|of| state.files.get(&of));
        let relies =
            claims.any(|file| file.was_claimed) || pid.is_some_and(|pid| state.processes.holds_lock(pid));
        relies.then(|| state.lease.as_ref().map(|lease| lease.holder))
    }

    /// Records that a thread has closed a descriptor of this handle; with `None`, that all of them are closed.
    pub fn on_closed(&self, handle: u64, by: Option<CallingProcess>) {
        if self.was_used.load(Ordering::Relaxed) && self.state().processes.has_losses() {
            let pid = by.map(|thread| thread.process_id().unwrap_or(0));
            self.state().processes.on_closed(handle, pid);
        }
    }

    pub(super) fn begin_lease(&self, holder: ClientId, requested_at: Time) {
        self.state().lease = Some(Lease::new(&self.journal, holder, requested_at + LEASE_SPAN));
    }

    pub(super) fn end_lease(&self) -> Option<ClientId> {
        self.state().lease.take().map(|lease| lease.holder)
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
        (conflict.is_some() || file.may_grant(&request.range)).then_some(conflict)
    }

    /// If the lease has expired, discards the data written under its locks.
    pub fn check_lease(&self) {
        if self.was_used.load(Ordering::Relaxed) {
            drop(self.state());
        }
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

    /// Stores the ranges that the masters have delegated, unless the lease has changed.
    pub(super) fn set_claimed(&self, holder: ClientId, target: Lockable, ranges: LockRanges, is_wide: bool) {
        let mut state = self.state();
        if state.lease.as_ref().is_some_and(|lease| lease.holder == holder) {
            let file = state.file(&self.journal, target);
            file.claimed = ranges;
            file.has_wide_claim = is_wide;
            file.was_claimed = true;
            file.is_unconfirmed = false;
        }
    }

    /// Records that the masters may have delegated any range of a file, unless the lease has changed.
    pub(super) fn set_unconfirmed(&self, holder: ClientId, target: Lockable) {
        let mut state = self.state();
        if state.lease.as_ref().is_some_and(|lease| lease.holder == holder) {
            let file = state.file(&self.journal, target);
            file.claimed.add(LockRange::ALL);
            file.has_wide_claim = true;
            file.is_unconfirmed = true;
        }
    }

    /// Shrinks the claim to the locked ranges, and returns these for the masters. `None` if there is nothing
    /// to give back.
    pub(super) fn shrink_claim(&self, target: Lockable, recalled: bool) -> Option<(ClientId, LockRanges)> {
        let mut state = self.state();
        let holder = state.lease.as_ref()?.holder;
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
        let mut state = self.state.lock();
        if state.lease.as_ref().is_some_and(|lease| lease.holder == holder) {
            state.lose_lease(&self.journal, &self.handles);
            self.changed.notify_waiters();
        }
    }

    /// Called when the client switches to new writer ids. Ids that do not belong to the lease mean that a
    /// store has fenced the lease, so the locks are lost.
    pub(super) fn on_new_writer(&self, ids: WriterIds) {
        if let Some(holder) = self.holder().filter(|holder| !ids.belong_to(*holder)) {
            self.lose_lease(holder);
        }
    }

    pub(super) fn lease_time_left(&self, holder: ClientId) -> Option<Duration> {
        let state = self.state();
        let lease = state.lease.as_ref().filter(|lease| lease.holder == holder)?;
        Some(Duration::from_nanos(lease.expires_at.since(boot_time()).0))
    }

    pub(super) fn renew_lease(&self, holder: ClientId, requested_at: Time) {
        let mut state = self.state();
        state.processes.forget_idle();
        if let Some(lease) = state.lease.as_mut().filter(|lease| lease.holder == holder) {
            lease.extend(requested_at + LEASE_SPAN);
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
mod tests {
    use super::*;
    use crate::journal::RecordKind;
    use client::{Client, Config, OpenFile};

    const FILE: Lockable = Lockable { file: FileId(7), flock: false };

    fn request(owner: u64, first: u64, last: u64, exclusive: bool) -> LockRequest {
        LockRequest {
            target: FILE,
            range: LockRange { first, last, exclusive },
            owner,
            handle: owner * 10,
            pid: owner as u32,
            is_blocking: false,
        }
    }

    /// The table of the next worker, and the ranges that it keeps claimed.
    fn resumed(journal: &Journal) -> (LockTable, Vec<LockRanges>) {
        let (journal, mut inherited) = journal.after_crash();
        let handles = Handles::new(journal.clone());
        let client = Client::new(Config::new(vec!["127.0.0.1:1".into()])).unwrap();
        handles
            .resume(&mut inherited, |file, chunk_bytes| OpenFile::resumed(&client, file, chunk_bytes, false));
        let locks = LockTable::new(journal, handles);
        let kept = locks.resume(&mut inherited).into_iter().map(|(_, kept)| kept).collect();
        (locks, kept)
    }

    fn is_lost(locks: &LockTable, handle: u64) -> bool {
        locks.check_lease();
        locks.handles.check_not_lost(FILE.file, handle).is_err()
    }

    /// A table in which the whole file is claimed.
    fn locks() -> LockTable {
        let journal = Journal::empty();
        for owner in 1..=3 {
            std::mem::forget(journal.add(RecordKind::Handle, &[FILE.file.0, owner * 10, 0, 1, 0], &[]));
        }
        let (locks, _) = resumed(&journal);
        locks.mark_used();
        locks.begin_lease(ClientId(1), boot_time() + Span::from_ms(60_000));
        let all = [LockRange::ALL].into_iter().collect();
        locks.set_claimed(ClientId(1), FILE, all, true);
        assert!(matches!(locks.try_lock(&request(1, 0, 9, true)).unwrap(), LockAttempt::Locked));
        locks
    }

    #[test]
    fn programs_of_one_machine_exclude_each_other() {
        let locks = locks();
        let is_locked =
            |request: LockRequest| matches!(locks.try_lock(&request).unwrap(), LockAttempt::Locked);
        assert!(!is_locked(request(2, 5, 15, false)));
        assert!(is_locked(request(2, 10, 15, false)) && is_locked(request(3, 12, 20, false)));
        assert!(is_locked(request(1, 0, 9, false)), "a weaker lock replaces its own");
        assert!(is_locked(request(2, 5, 15, false)));
        locks.unlock(FILE, 2, 0, u64::MAX).unwrap();
        assert!(is_locked(request(1, 0, 11, true)));
        assert!(!locks.has_excess_claim(FILE, false), "no other mount has requested the rest");

        assert!(locks.idle_claims(Duration::ZERO).is_empty());

        // A recall returns what is not locked.
        let (_, kept) = locks.shrink_claim(FILE, true).expect("there is more than is needed");
        let needed: Vec<LockRange> =
            [request(1, 0, 11, true), request(3, 12, 20, false)].map(|w| w.range).into();
        assert_eq!(kept.iter().copied().collect::<Vec<_>>(), needed);
        assert!(matches!(locks.try_lock(&request(2, 30, 31, false)).unwrap(), LockAttempt::Unclaimed));
        assert!(!locks.has_excess_claim(FILE, true));
        locks.unlock_handle(FILE.file, 30);
        assert!(locks.has_excess_claim(FILE, false), "after a recall, unlocked ranges are returned at once");
    }

    #[test]
    fn a_handle_that_lost_its_lock_fails_until_it_is_closed() {
        let locks = locks();
        assert!(!is_lost(&locks, 10) && locks.has_lock_through(FILE.file, 10));
        locks.state.lock().lease.as_mut().unwrap().expires_at = boot_time();
        assert!(is_lost(&locks, 10) && !is_lost(&locks, 20), "the lease is over");
        assert!(locks.try_lock(&request(1, 0, 9, true)).is_err());
        assert!(matches!(locks.try_lock(&request(2, 0, 9, true)).unwrap(), LockAttempt::Unclaimed));
        locks.set_claimed(ClientId(1), FILE, [LockRange::ALL].into_iter().collect(), true);
        let late = locks.try_lock(&request(2, 0, 9, true)).unwrap();
        assert!(matches!(late, LockAttempt::Unclaimed), "the answer belongs to the lease that is over");
        assert!(is_lost(&resumed(&locks.journal).0, 10), "also for the next worker");
    }

    #[test]
    fn a_late_release_leaves_the_locks_of_a_new_file_that_has_the_same_owner() {
        let locks = locks();
        let conflict = |locks: &LockTable, at| {
            locks.conflict(&request(3, at, at, true)).flatten().map(|(range, _)| range)
        };
        let new = LockRequest { handle: 20, ..request(1, 5, 14, true) };
        assert!(matches!(locks.try_lock(&new).unwrap(), LockAttempt::Locked));
        assert_eq!(conflict(&locks, 7), Some(request(1, 0, 14, true).range));
        for locks in [&resumed(&locks.journal).0, &locks] {
            locks.unlock_handle(FILE.file, 10);
            assert_eq!((conflict(locks, 4), conflict(locks, 7)), (None, Some(new.range)));
        }
    }

    #[test]
    fn the_next_worker_has_the_locks_until_the_lease_ends() {
        let locks = locks();
        let is_locked =
            |locks: &LockTable, request| matches!(locks.try_lock(&request).unwrap(), LockAttempt::Locked);
        assert!(is_locked(&locks, request(2, 20, 29, false)) && is_locked(&locks, request(3, 40, 49, true)));
        locks.unlock(FILE, 1, 3, 5).unwrap();
        locks.unlock_handle(FILE.file, 30);

        let (next, kept) = resumed(&locks.journal);
        let needed = [request(1, 0, 2, true), request(1, 6, 9, true), request(2, 20, 29, false)];
        assert_eq!(kept, [needed.iter().map(|request| request.range).collect()]);
        assert_eq!(next.conflict(&request(2, 7, 7, false)), Some(Some((needed[1].range, 1))));
        assert!(is_locked(&next, request(3, 20, 21, false)) && !is_locked(&next, request(3, 40, 49, true)));
        assert!(
            next.holder() == Some(ClientId(1)) && next.has_lock_through(FILE.file, 10) && !is_lost(&next, 10)
        );

        next.state().lease = Some(Lease::new(&next.journal, ClientId(1), boot_time()));
        assert!(is_lost(&resumed(&next.journal).0, 10), "the lease is over");
        locks.end_lease();
        assert!(is_lost(&resumed(&locks.journal).0, 10), "the lease was returned");
    }

    #[test]
    fn a_file_has_no_more_ranges_than_the_masters_take() {
        let locks = locks();
        let lock = |owner, n: u64| locks.try_lock(&request(owner, n * 20, n * 20 + 9, false)).map(drop);
        (1..CLAIM_RANGES_MAX as u64).for_each(|n| lock(1, n).unwrap());
        assert_eq!(lock(2, 5000), Err(Errno::ENOLCK));
        assert_eq!(locks.unlock(FILE, 1, 24, 25), Err(Errno::ENOLCK), "it would split a range");
        assert_eq!(lock(2, 7), Ok(()), "the range is locked already");
        locks.unlock(FILE, 1, 20, 29).unwrap();
        assert_eq!(lock(2, 5000), Ok(()));
        assert_eq!(locks.shrink_claim(FILE, true).unwrap().1.len(), CLAIM_RANGES_MAX);
    }

    #[test]
    fn an_unconfirmed_claim_grants_nothing_and_is_returned() {
        let locks = locks();
        locks.set_unconfirmed(ClientId(1), FILE);
        let wanted = request(2, 20, 29, true);
        assert!(matches!(locks.try_lock(&wanted).unwrap(), LockAttempt::Unclaimed));
        assert_eq!((locks.conflict(&wanted), locks.idle_claims(Duration::MAX)), (None, vec![FILE]));
        let (_, kept) = locks.shrink_claim(FILE, true).unwrap();
        assert_eq!(kept, [request(1, 0, 9, true).range].into_iter().collect());
        assert_eq!(locks.idle_claims(Duration::MAX), []);
    }

    #[test]
    fn a_process_relies_on_its_lock_until_it_unlocks_or_closes_it() {
        let locks = locks();
        let me = CallingProcess(std::process::id());
        let lock = || locks.try_lock(&LockRequest { pid: me.0, ..request(2, 20, 29, true) }).unwrap();
        let lease = |locks: &LockTable| locks.lease_relied_on(None, Some(me));

        lock();
        assert_eq!([lease(&locks), lease(&resumed(&locks.journal).0)], [Some(Some(ClientId(1))); 2]);
        locks.unlock(FILE, 2, 0, u64::MAX).unwrap();
        assert_eq!(lease(&locks), None);

        lock();
        locks.lose_lease(ClientId(1));
        locks.begin_lease(ClientId(2), boot_time());
        assert_eq!([lease(&locks), lease(&resumed(&locks.journal).0)], [Some(None); 2]);
        locks.on_closed(20, Some(me));
        assert_eq!(lease(&locks), None);
    }

    #[test]
    fn deadlocks_are_detected() {
        let mut state = LockState::default();
        state.waits_for.insert(2, vec![3, 4]);
        state.waits_for.insert(4, vec![5, 1]);
        state.waits_for.insert(5, vec![4]);
        assert!(state.is_deadlock(1, &[2]));
        assert!(!state.is_deadlock(6, &[2]));
    }
}
