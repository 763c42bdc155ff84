//! The leader's record of which mounts cache which directories. Before a change is logged, other mounts must
//! invalidate the cache entries that it affects. If a mount does not confirm that, the change waits until the
//! mount's lease expires.
//!
//! The record is not replicated: all leases expire before another master can lead (`CACHE_MS`). The leader
//! must read the state and register a mount's cache entries under one lock, or a change could come in
//! between.

mod changes;
#[cfg(test)]
mod tests;

use super::hot_directories::HotDirectories;
use crate::{CacheEffect, CacheableLookup, Metadata};
use changes::PendingChange;
use common::limits::CACHE_MS;
use common::wire::cache::{
    CACHE_ANSWER_MS, CACHE_DIRECTORIES_MAX, CACHE_POLL_MS, CacheBegin, CacheDrop, CacheLease, CachePoll,
    CacheReply, MayCache,
};
use common::{ClientId, FileId, Mutant, Span, Time};
use std::collections::{BTreeMap, BTreeSet};

const LEASE_TIME: Span = Span::from_ms(CACHE_MS);
/// A lease with less time left could expire while the mount's long poll is pending.
const RENEWAL_MARGIN: Span = Span::from_ms(CACHE_POLL_MS + CACHE_ANSWER_MS);
/// If a mount takes longer than this to confirm an invalidation, the directory becomes hot.
const SLOW_INVALIDATION: Span = Span::from_ms(50);
/// Retry delay for a mount that cannot get a lease at present.
const RETRY_DELAY: Span = Span::from_ms(20);

/// Limits on how much mounts cache, and thresholds for hot directories and slow mounts.
#[derive(Clone, Copy, Debug)]
pub struct CacheBounds {
    /// Maximum number of pairs of a mount and a directory. Each takes about 50 bytes.
    pub registrations_max: usize,
    pub directories_max: usize,
    /// After this many invalidations within a second, a directory is hot: mounts stop caching its files.
    pub hot_invalidations: u32,
    /// How long a directory stays hot the first time. The time doubles with each repeat, up to
    /// `hot_time_max`.
    pub hot_time_min: Span,
    pub hot_time_max: Span,
    /// A mount that makes changes wait for its lease to expire this often within `slow_within` is denied a
    /// lease.
    pub expiry_waits_max: usize,
    /// The window for `slow_waits`, and the time for which a slow mount gets no lease.
    pub expiry_wait_window: Span,
}

impl Default for CacheBounds {
    fn default() -> CacheBounds {
        CacheBounds {
            registrations_max: 4_000_000,
            directories_max: 8192,
            hot_invalidations: 16,
            hot_time_min: Span::from_ms(10_000),
            hot_time_max: Span::from_ms(600_000),
            expiry_waits_max: 3,
            expiry_wait_window: Span::from_ms(60_000),
        }
    }
}

/// The mount that requests a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChangeAuthor {
    pub mount: ClientId,
    /// The mount's lease when it sent the request. A mount invalidates its own cache for its own changes.
    pub lease: Option<CacheLease>,
    /// The mount's own number for the change.
    pub change_number: u64,
}

/// The cache leases of all mounts, and the changes that wait for invalidations.
#[derive(Clone, Debug)]
pub struct CacheLeases {
    term: u64,
    bounds: CacheBounds,
    /// The last number assigned. Leases and changes share this counter.
    last_number: u64,
    leases: BTreeMap<u64, Lease>,
    /// The present lease of each mount.
    lease_by_mount: BTreeMap<ClientId, u64>,
    /// The leases of clients that are limited to a directory.
    leases_by_root: BTreeSet<(FileId, u64)>,
    /// Pairs of a directory and the number of a lease under which it is cached.
    leases_by_dir: BTreeSet<(FileId, u64)>,
    changes: BTreeMap<u64, PendingChange>,
    /// Pairs of a directory and the number of a pending change that modifies it.
    changes_by_dir: BTreeSet<(FileId, u64)>,
    /// Pairs of a directory and a pending change whose path only traverses it. Near the root, that is nearly
    /// every change.
    traversals_by_dir: BTreeSet<(FileId, u64)>,
    hot_dirs: HotDirectories,
    /// For each mount, the times at which a change had to wait for its lease to expire.
    expiry_waits: BTreeMap<ClientId, Vec<Time>>,
    /// The leases with invalidations that the caller has yet to deliver.
    leases_to_wake: BTreeSet<u64>,
    /// Whether all leases are to end, because this master offers its leadership to another one.
    is_handing_over: bool,
}

#[derive(Clone, Debug)]
struct Lease {
    id: CacheLease,
    attempt: u64,
    /// The mount uses no cache after this time.
    until: Time,
    /// The directories that the mount caches. The value is true if it caches only the entries needed to
    /// resolve paths.
    directories: BTreeMap<FileId, bool>,
    /// The directory to which the client is limited.
    root: Option<FileId>,
    /// Whether the lease may not be renewed, because something was moved out of `root`.
    is_renewal_denied: bool,
    /// The number of the mount's last poll.
    last_poll: u64,
    /// The number of the last invalidation under this lease.
    last_invalidation: u64,
    /// The invalidations that the mount has not confirmed, by number, with the time at which each was issued.
    unconfirmed: BTreeMap<u64, (CacheDrop, Time)>,
}

impl CacheLeases {
    pub fn new(term: u64, bounds: CacheBounds) -> CacheLeases {
        CacheLeases {
            term,
            bounds,
            last_number: 0,
            leases: BTreeMap::new(),
            lease_by_mount: BTreeMap::new(),
            leases_by_root: BTreeSet::new(),
            leases_by_dir: BTreeSet::new(),
            changes: BTreeMap::new(),
            changes_by_dir: BTreeSet::new(),
            traversals_by_dir: BTreeSet::new(),
            hot_dirs: HotDirectories::new(bounds.hot_invalidations, bounds.hot_time_min, bounds.hot_time_max),
            expiry_waits: BTreeMap::new(),
            leases_to_wake: BTreeSet::new(),
            is_handing_over: false,
        }
    }

    pub(super) fn term(&self) -> u64 {
        self.term
    }

    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    // --- leases ----------------------------------------------------------------------------------

    /// A mount requests a lease, or registers further directories. `acked` is when this leader sent the last
    /// message that a majority of the masters has acknowledged. `root` is set if the client is limited to a
    /// directory.
    pub fn begin(
        &mut self,
        now: Time,
        acked: Time,
        state: &Metadata,
        root: Option<FileId>,
        request: &CacheBegin,
    ) -> CacheReply {
        let mount = request.mount;
        let known = self.lease_by_mount.get(&mount).map(|number| (*number, &self.leases[number]));
        let number = match (request.lease, known) {
            (Some(id), Some((number, lease))) if lease.id == id && lease.until > now => number,
            (Some(_), _) => return no_lease(Span::default()),
            // A delayed duplicate of an earlier request.
            (None, Some((_, lease))) if lease.attempt > request.attempt => return no_lease(RETRY_DELAY),
            (None, Some((number, lease))) if lease.attempt == request.attempt && lease.until > now => number,
            (None, before) => {
                if let Some((number, _)) = before {
                    self.end(number);
                }

                let is_left = |root| {
                    let mut places = self.changes_in(root).flat_map(|change| change.places.keys());
                    places.any(|place| place.kind == CacheEffect::MovedOut && place.directory == root)
                };
                if root.is_some_and(is_left) {
                    return no_lease(RETRY_DELAY);
                }

                let pause = self.lease_denied_for(now, mount);
                if pause > Span::default() || acked + LEASE_TIME <= now {
                    return no_lease(pause.max(RETRY_DELAY));
                }

                self.expire_leases(now);
                self.add_lease(mount, root, request.attempt)
            }
        };
        self.extend(now, acked, number);

        let known_ns = if Mutant::KeptUnchecked.on() { state.clock_ns() } else { request.known_ns };
        let may_see = |inode: &FileId| root.is_none_or(|root| state.trees().is_within(root, *inode));
        let mut forget = state.sharing().inodes_changed_since(state.step(), known_ns);
        forget.iter_mut().for_each(|forget| forget.retain(may_see));

        for directory in request.directories.iter().take(CACHE_DIRECTORIES_MAX) {
            let id = self.leases[&number].id;
            // A change that is already pending has sent no invalidation to this lease.
            let is_changing = self.is_changing(id, *directory, |_| true);
            // If the directory is hot, the mount may hold entries that it may no longer cache.
            let may = !is_changing
                && may_see(directory)
                && !self.hot_dirs.is_hot(*directory, now)
                && state.sharing().delegated_to(*directory).is_none()
                && state.namespace().tree().is_live(*directory)
                && self.register(now, number, *directory, false);
            if !may && let Some(forget) = &mut forget {
                forget.push(*directory);
            }
        }

        let lease = &self.leases[&number];
        let left_ns = lease.until.since(now).0;
        CacheReply::Begun { lease: lease.id, left_ns, known_ns: state.clock_ns(), forget }
    }

    fn add_lease(&mut self, mount: ClientId, root: Option<FileId>, attempt: u64) -> u64 {
        let number = self.next_number();
        let id = CacheLease { mount, term: self.term, number };
        let directories = BTreeMap::new();
        let unconfirmed = BTreeMap::new();
        let until = Time(0);
        let has_to_end = false;
        let new = Lease {
            id,
            attempt,
            until,
            directories,
            root,
            is_renewal_denied: has_to_end,
            last_poll: 0,
            last_invalidation: 0,
            unconfirmed,
        };

        self.leases.insert(number, new);
        self.leases_by_root.extend(root.map(|root| (root, number)));
        self.lease_by_mount.insert(mount, number);
        number
    }

    /// How long a mount must wait before it can get a lease. Zero if it can get one now.
    fn lease_denied_for(&mut self, now: Time, mount: ClientId) -> Span {
        let CacheBounds { expiry_waits_max: slow_waits, expiry_wait_window: slow_within, .. } = self.bounds;
        self.expiry_waits.retain(|_, waits| waits.last().is_some_and(|at| now.since(*at) < slow_within));
        match self
            .expiry_waits
            .get(&mount)
            .and_then(|waits| waits.last().filter(|_| waits.len() >= slow_waits))
        {
            Some(last) => (*last + slow_within).since(now),
            None if self.is_handing_over => RETRY_DELAY,
            None => Span::default(),
        }
    }

    /// Extends a lease, but to at most one lease period after its oldest unconfirmed invalidation, so that
    /// changes wait no longer than that.
    fn extend(&mut self, now: Time, acked: Time, number: u64) {
        if self.lease_denied_for(now, self.leases[&number].id.mount) > Span::default()
            || self.leases[&number].is_renewal_denied
        {
            return;
        }
        let lease = self.leases.get_mut(&number).expect("the caller found it");
        let unconfirmed = lease.unconfirmed.values().map(|(_, since)| *since + LEASE_TIME).min();
        let limit = unconfirmed.filter(|_| !Mutant::StuckRenewed.on()).unwrap_or(Time::NEVER);
        lease.until = lease.until.max((acked + LEASE_TIME).min(limit));
    }

    fn end(&mut self, number: u64) {
        let Some(lease) = self.leases.remove(&number) else { return };
        for directory in lease.directories.into_keys() {
            self.leases_by_dir.remove(&(directory, number));
        }
        if let Some(root) = lease.root {
            self.leases_by_root.remove(&(root, number));
        }
        if self.lease_by_mount.get(&lease.id.mount) == Some(&number) {
            self.lease_by_mount.remove(&lease.id.mount);
        }
    }

    /// The number of the lease, if it is still valid. Removes the lease if it has expired.
    fn valid_lease_number(&mut self, now: Time, id: CacheLease) -> Option<u64> {
        let number =
            self.lease_by_mount.get(&id.mount).copied().filter(|number| self.leases[number].id == id)?;
        if self.leases[&number].until > now {
            return Some(number);
        }
        self.end(number);
        None
    }

    /// Handles a poll, in which a mount confirms invalidations and returns directories. Returns whether
    /// waiting changes may now be able to proceed.
    pub fn on_poll(&mut self, now: Time, poll: &CachePoll) -> bool {
        let Some(number) = self.valid_lease_number(now, poll.lease) else { return true };
        let lease = self.leases.get_mut(&number).expect("it is live");
        // A delayed duplicate of a poll could return a directory that the mount caches again.
        if poll.number > lease.last_poll {
            lease.last_poll = poll.number;
            poll.returned.iter().for_each(|directory| self.unregister(*directory, number));
        }

        let lease = self.leases.get_mut(&number).expect("it is live");
        let is_done =
            |invalidation: &u64| *invalidation <= poll.received && !poll.unfinished.contains(invalidation);
        let done: Vec<u64> = lease.unconfirmed.keys().copied().filter(is_done).collect();
        let done: Vec<_> =
            done.iter().filter_map(|invalidation| lease.unconfirmed.remove(invalidation)).collect();
        let has_confirmed = !done.is_empty();

        for (invalidation, since) in done {
            if invalidation.is_all {
                self.unregister(invalidation.directory, number);
            }
            if invalidation.is_hot {
                self.hot_dirs.on_hot_confirmed(invalidation.directory, number, now + LEASE_TIME);
            }
            if now.since(since) > SLOW_INVALIDATION {
                self.hot_dirs.count_invalidations(invalidation.directory, now, u32::MAX);
            }
        }
        has_confirmed
    }

    fn unregister(&mut self, directory: FileId, number: u64) {
        self.leases.get_mut(&number).and_then(|lease| lease.directories.remove(&directory));
        self.leases_by_dir.remove(&(directory, number));
    }

    /// Records that a change has waited from `since` until the mount's lease expired.
    fn record_slow_mount(&mut self, now: Time, since: Time, mount: ClientId, directory: FileId) {
        self.hot_dirs.count_invalidations(directory, now, u32::MAX);
        let waits = self.expiry_waits.entry(mount).or_default();
        // Overlapping waits for several invalidations count once.
        if waits.last().is_none_or(|last| *last <= since) {
            waits.retain(|at| now.since(*at) < self.bounds.expiry_wait_window);
            waits.push(now);
        }
    }

    /// The reply to a long poll, or `None` to keep it pending. A reply is due if there are invalidations, if
    /// it renews a lease that is about to expire, or if the poll times out (`is_last`). `acked` is as for
    /// `begin`.
    pub fn answer_poll(
        &mut self,
        arrived: Time,
        now: Time,
        acked: Time,
        state: &Metadata,
        poll: &CachePoll,
        is_last: bool,
    ) -> Option<CacheReply> {
        let Some(number) = self.valid_lease_number(now, poll.lease) else {
            return Some(no_lease(Span::default()));
        };
        let drops = self.leases[&number].unconfirmed.range(poll.received + 1..);
        let drops: Vec<CacheDrop> = drops.map(|(_, (invalidation, _))| invalidation.clone()).collect();
        let is_ending = |lease: &Lease| lease.until.since(now) < RENEWAL_MARGIN;
        let was_ending = is_ending(&self.leases[&number]);
        let is_due = !drops.is_empty() || is_last;
        if poll.renews && (is_due || was_ending) {
            self.extend(now, acked, number);
        }
        if !is_due && was_ending == is_ending(&self.leases[&number]) {
            return None;
        }
        Some(CacheReply::Renewed {
            left_ns: self.leases[&number].until.since(arrived).0,
            known_ns: state.clock_ns(),
            directories: self.directories_per_mount() as u64,
            drops,
        })
    }

    /// Stops renewing leases, so that leadership can be transferred. Returns when the last lease expires, or
    /// `None` once all have expired.
    pub fn hand_over(&mut self, now: Time) -> Option<Time> {
        self.is_handing_over = true;
        self.expire_leases(now).filter(|_| !Mutant::OfferWithCaches.on())
    }

    /// Cancels `hand_over`: leases are granted and renewed again.
    pub fn cancel_hand_over(&mut self) {
        self.is_handing_over = false;
    }

    /// Removes expired leases, and returns when the last remaining one expires.
    fn expire_leases(&mut self, now: Time) -> Option<Time> {
        let over: Vec<u64> = self.leases.iter().filter(|(_, l)| l.until <= now).map(|(n, _)| *n).collect();
        over.into_iter().for_each(|number| self.end(number));
        self.leases.values().map(|lease| lease.until).max()
    }

    // --- registrations ---------------------------------------------------------------------------

    /// The number of directories that each mount may register.
    fn directories_per_mount(&self) -> usize {
        self.bounds.directories_max.min(self.bounds.registrations_max / self.leases.len().max(1))
    }

    /// Records that a directory is cached under a lease. Returns false if that would exceed the bounds.
    fn register(&mut self, now: Time, number: u64, directory: FileId, only_paths: bool) -> bool {
        let directories_per_mount = self.directories_per_mount();
        if self.leases_by_dir.len() >= self.bounds.registrations_max {
            self.expire_leases(now);
        }

        let is_full = self.leases_by_dir.len() >= self.bounds.registrations_max;
        let lease = self.leases.get_mut(&number).expect("the caller found it");
        let count = lease.directories.len();
        match lease.directories.get_mut(&directory) {
            Some(had_only_paths) => *had_only_paths &= only_paths,
            None if is_full || count >= directories_per_mount => return false,
            None => {
                lease.directories.insert(directory, only_paths);
                self.leases_by_dir.insert((directory, number));
            }
        }

        if !only_paths {
            self.hot_dirs.on_registered(directory, number);
            // The mount may have applied a hot-directory invalidation before this request. Its late
            // confirmation must not mark the directory as uncached.
            let unconfirmed = lease
                .unconfirmed
                .values_mut()
                .filter(|(invalidation, _)| invalidation.directory == directory);
            unconfirmed.for_each(|(invalidation, _)| invalidation.is_hot = false);
        }
        true
    }

    /// Decides which parts of a lookup's result a mount may cache, and registers them. `found` must come from
    /// the current `state`.
    pub fn may_cache(
        &mut self,
        now: Time,
        lease: Option<CacheLease>,
        state: &Metadata,
        found: &CacheableLookup,
    ) -> MayCache {
        let Some((id, number)) = lease.and_then(|id| Some((id, self.valid_lease_number(now, id)?))) else {
            return MayCache::default();
        };
        let is_delegated = |directory: FileId| state.sharing().delegated_to(directory).is_some();
        let mut may = MayCache::default();

        if let Some((directory, name)) = &found.name {
            let is_hot = self.hot_dirs.is_hot(*directory, now);
            let is_changing = self.is_changing(id, *directory, |place| place.name.as_ref() == Some(name));
            may.name = !is_changing
                && !is_delegated(*directory)
                && (!is_hot || found.is_directory)
                && self.register(now, number, *directory, is_hot);
        }

        if let Some((inode, home)) =
            found.inode.zip(found.attr_directory).filter(|(_, home)| !is_delegated(*home))
        {
            may.is_hot = self.hot_dirs.is_hot(home, now);
            let is_changing = self.is_changing(id, home, |place| match (found.is_directory, may.is_hot) {
                (true, false) => true,
                (true, true) => place.kind == CacheEffect::ChangedForPaths && place.inode == Some(inode),
                (false, _) => place.inode == Some(inode),
            });

            if is_changing && found.is_directory {
                // Count this towards the directory becoming hot: under constant changes, its attributes could
                // hardly ever be cached.
                self.hot_dirs.count_invalidations(home, now, 1);
            }
            let may_attr = !is_changing && (found.is_directory || !may.is_hot);
            may.attr = (may_attr && self.register(now, number, home, may.is_hot)).then_some(home);
        }
        may
    }

    /// Whether a directory changes so often that mounts cache only the entries needed to resolve paths
    /// through it.
    pub fn is_hot(&self, directory: FileId, now: Time) -> bool {
        self.hot_dirs.is_hot(directory, now)
    }

    /// Decides whether a mount may cache a listing from the current `state`: the names, and the attributes of
    /// everything but subdirectories.
    pub fn may_cache_listing(
        &mut self,
        now: Time,
        lease: Option<CacheLease>,
        state: &Metadata,
        directory: FileId,
    ) -> MayCache {
        let Some((id, number)) = lease.and_then(|id| Some((id, self.valid_lease_number(now, id)?))) else {
            return MayCache::default();
        };
        let may = !self.is_changing(id, directory, |_| true)
            && !self.hot_dirs.is_hot(directory, now)
            && state.sharing().delegated_to(directory).is_none()
            && state.namespace().tree().is_live(directory)
            && self.register(now, number, directory, false);
        MayCache { name: may, attr: may.then_some(directory), is_hot: false }
    }
}

fn no_lease(pause: Span) -> CacheReply {
    CacheReply::NoLease { pause_ms: pause.ms_up() }
}
