//! Pending changes: which cache entries mounts must invalidate for them, and when they may be logged.

use super::{CacheLeases, ChangeAuthor};
use crate::{AffectedEntry, CacheEffect, Metadata};
use common::wire::cache::{CacheDrop, CacheLease, ChangeSeen, MayCache, SeenAfter};
use common::wire::path::{entry_path, inode_path};
use common::{FileId, Mutant, Span, Time};
use std::collections::{BTreeMap, BTreeSet};

/// A change that has been blocked by conflicting changes for longer than this takes priority over later ones.
const PRIORITY_AFTER_WAIT: Span = Span::from_ms(5);

/// A change that is not applied yet. Only its author may cache the entries that it affects.
#[derive(Clone, Debug)]
pub(super) struct PendingChange {
    author: Option<ChangeAuthor>,
    /// The entries that the change affects, and whether invalidations were issued for each.
    pub places: BTreeMap<AffectedEntry, bool>,
    /// The unconfirmed invalidations, each as lease number and invalidation number.
    awaited_invalidations: BTreeSet<(u64, u64)>,
    /// Since when conflicting changes have blocked this change.
    blocked_since: Option<Time>,
    is_proposed: bool,
}

impl PendingChange {
    fn is_by(&self, lease: CacheLease) -> bool {
        self.author.is_some_and(|by| by.lease == Some(lease))
    }
}

impl CacheLeases {
    fn index_of(&mut self, place: &AffectedEntry) -> &mut BTreeSet<(FileId, u64)> {
        if place.kind == CacheEffect::Traversed {
            &mut self.traversals_by_dir
        } else {
            &mut self.changes_by_dir
        }
    }

    pub(super) fn changes_in(&self, directory: FileId) -> impl Iterator<Item = &PendingChange> {
        let changes = self.changes_by_dir.range((directory, 0)..=(directory, u64::MAX));
        // A change is missing from the map while `advance_change` works on it.
        changes.filter_map(|(_, change)| self.changes.get(change))
    }

    /// Whether another client is changing a matching entry of the directory, or the directory is being
    /// delegated to any client.
    pub(super) fn is_changing(
        &self,
        lease: CacheLease,
        at: FileId,
        is_match: impl Fn(&AffectedEntry) -> bool,
    ) -> bool {
        let affects = |change: &PendingChange, place: &AffectedEntry| match place.kind {
            kind if !kind.needs_invalidation() => false,
            CacheEffect::Delegated => place.directory == at,
            _ => place.directory == at && !change.is_by(lease) && is_match(place),
        };
        !Mutant::GrantWhileChanging.on()
            && self.changes_in(at).any(|change| change.places.keys().any(|place| affects(change, place)))
    }

    /// Registers a pending change. Call `end_change` once it is applied, or can no longer be applied.
    pub fn begin_change(&mut self, by: Option<ChangeAuthor>) -> u64 {
        let number = self.next_number();
        let places = BTreeMap::new();
        let awaited = BTreeSet::new();
        let new = PendingChange {
            author: by,
            places,
            awaited_invalidations: awaited,
            blocked_since: None,
            is_proposed: false,
        };
        self.changes.insert(number, new);
        number
    }

    /// Asks other mounts to invalidate the entries that a change affects in the current state. Returns the
    /// latest time to call again, or `None` if the change can be logged now.
    ///
    /// A change without effect (`Metadata::has_no_effect`) needs no invalidations. It is still logged, so
    /// that its refusal is remembered and a delayed duplicate is not applied.
    ///
    /// Two changes of the same name or inode are never in flight together. The first could make the second
    /// succeed, or affect another inode, which no mount has invalidated.
    pub fn advance_change(
        &mut self,
        now: Time,
        number: u64,
        state: &Metadata,
        places: Vec<AffectedEntry>,
        is_harmless: impl Fn() -> bool,
    ) -> Option<Time> {
        let mut change = self.changes.remove(&number).expect("it has begun");
        let mut harmless = None;
        let mut ends = None;
        for place in places {
            let mut is_invalidated = change.places.get(&place).copied().unwrap_or(false);
            if place.kind == CacheEffect::MovedOut {
                ends = ends.max(self.end_leases_limited_to(now, place.directory));
            } else if !is_invalidated && place.kind.needs_invalidation() {
                let leases = self.leases_to_invalidate(now, &change, &place);
                is_invalidated = leases.is_empty() || !*harmless.get_or_insert_with(&is_harmless);
                if is_invalidated && !leases.is_empty() {
                    self.invalidate(now, state.clock_ns(), &mut change, &place, leases);
                }
            }
            self.index_of(&place).insert((place.directory, number));
            change.places.insert(place, is_invalidated);
        }

        let mut wait = ends.or_else(|| self.wait_deadline(now, &mut change));
        if Mutant::DropAfterApply.on() {
            wait = None;
        }
        if wait.is_none() && !Mutant::SameNameTogether.on() && self.has_conflict(now, number, &change) {
            change.blocked_since = change.blocked_since.or(Some(now));
            wait = Some(now + Span::from_ms(1));
        }

        change.is_proposed = wait.is_none();
        self.changes.insert(number, change);
        wait
    }

    /// Stops renewing the leases of clients that are limited to this directory. Returns when the last one
    /// expires, if any is left.
    fn end_leases_limited_to(&mut self, now: Time, root: FileId) -> Option<Time> {
        let leases = self.leases_by_root.range((root, 0)..=(root, u64::MAX));
        let leases: Vec<u64> = leases.map(|(_, number)| *number).collect();
        let mut last = None;
        for number in leases {
            let lease = self.leases.get_mut(&number).expect("it is in the list");
            lease.is_renewal_denied = true;
            if lease.until > now { last = last.max(Some(lease.until)) } else { self.end(number) }
        }
        last
    }

    /// Takes the leases with undelivered invalidations. The caller replies to their polls.
    pub fn take_leases_to_wake(&mut self) -> BTreeSet<u64> {
        std::mem::take(&mut self.leases_to_wake)
    }

    /// Whether another change of the same name or inode is being logged, or has waited long enough to have
    /// priority.
    fn has_conflict(&self, now: Time, number: u64, change: &PendingChange) -> bool {
        let is_passed = |place: &AffectedEntry| !place.kind.needs_invalidation();
        let is_whole = |place: &AffectedEntry| {
            // A change to the directory itself conflicts with all its entries: it can only be removed while
            // empty.
            !is_passed(place)
                && place.name.is_none()
                && place.inode.is_none_or(|inode| inode == place.directory)
        };
        let is_same = |one: &AffectedEntry, other: &AffectedEntry| {
            one.directory == other.directory
                && !(is_passed(one) && is_passed(other))
                && (one.name.is_some() && one.name == other.name
                    || one.inode.is_some() && one.inode == other.inode
                    || is_whole(one)
                    || is_whole(other))
        };

        change.places.keys().any(|place| {
            let here = (place.directory, 0)..=(place.directory, u64::MAX);
            let traversing = self.traversals_by_dir.range(here.clone()).take_while(|_| !is_passed(place));
            let others = self.changes_by_dir.range(here).chain(traversing);
            let others = others.filter_map(|(_, other)| Some((*other, self.changes.get(other)?)));
            let before = others.filter(|(other, its)| {
                its.is_proposed
                    || *other < number
                        && its.blocked_since.is_some_and(|since| now.since(since) > PRIORITY_AFTER_WAIT)
            });
            let theirs = before.flat_map(|(_, other)| other.places.keys());
            theirs.clone().any(|there| is_same(place, there)) || may_empty_directory(place, theirs)
        })
    }

    /// The leases that need an invalidation for this cache entry. Removes expired leases on the way.
    fn leases_to_invalidate(&mut self, now: Time, change: &PendingChange, place: &AffectedEntry) -> Vec<u64> {
        let directory = place.directory;
        let leases = self.leases_by_dir.range((directory, 0)..=(directory, u64::MAX));
        let leases: Vec<u64> = leases.map(|(_, number)| *number).collect();
        let mut must_invalidate = |number: &u64| {
            let lease = &self.leases[number];
            if lease.until <= now {
                self.end(*number);
                return false;
            }
            let only_paths =
                lease.directories[&directory] || self.hot_dirs.caches_only_paths(directory, *number, now);
            match place.kind {
                // A delegation invalidates the author's cache, too, or the author would hold the names twice.
                CacheEffect::Delegated => true,
                kind => !change.is_by(lease.id) && (!only_paths || kind == CacheEffect::ChangedForPaths),
            }
        };
        leases.into_iter().filter(|number| must_invalidate(number)).collect()
    }

    fn invalidate(
        &mut self,
        now: Time,
        sent_ns: u64,
        change: &mut PendingChange,
        place: &AffectedEntry,
        leases: Vec<u64>,
    ) {
        let directory = place.directory;
        let is_hot = self.hot_dirs.is_hot(directory, now);
        for number in leases {
            let lease = self.leases.get_mut(&number).expect("it is registered");
            if Mutant::DropOnce.on() && !lease.unconfirmed.is_empty() {
                continue;
            }

            let only_paths =
                lease.directories[&directory] || self.hot_dirs.caches_only_paths(directory, number, now);
            lease.last_invalidation += 1;
            let invalidation = CacheDrop {
                number: lease.last_invalidation,
                sent_ns,
                directory,
                name: place.name.clone(),
                inode: place.inode,
                is_all: place.kind == CacheEffect::Delegated,
                is_hot: is_hot && !only_paths,
                own: change.author.filter(|by| by.mount == lease.id.mount).map(|by| by.change_number),
            };

            lease.unconfirmed.insert(invalidation.number, (invalidation, now));
            change.awaited_invalidations.insert((number, lease.last_invalidation));
            self.leases_to_wake.insert(number);
        }

        self.hot_dirs.count_invalidations(directory, now, 1);
    }

    /// The earliest expiry among the leases with unconfirmed invalidations for this change. `None` if there
    /// are none.
    fn wait_deadline(&mut self, now: Time, change: &mut PendingChange) -> Option<Time> {
        let mut first = None;
        for (number, invalidation) in std::mem::take(&mut change.awaited_invalidations) {
            let Some(lease) = self.leases.get(&number) else { continue };
            let Some((unconfirmed, since)) = lease.unconfirmed.get(&invalidation) else { continue };
            let until = lease.until;
            let mount = lease.id.mount;
            let directory = unconfirmed.directory;
            let since = *since;
            if until > now {
                change.awaited_invalidations.insert((number, invalidation));
                first = Some(first.map_or(until, |first: Time| first.min(until)));
            } else {
                self.end(number);
                self.record_slow_mount(now, since, mount, directory);
            }
        }
        first
    }

    /// Forgets a change that was applied, or can no longer be. `term` is the term in which it began, since
    /// each term restarts the numbering.
    pub fn end_change(&mut self, term: u64, number: u64) {
        if term != self.term {
            return;
        }
        let Some(change) = self.changes.remove(&number) else { return };
        for place in change.places.into_keys() {
            self.index_of(&place).remove(&(place.directory, number));
        }
    }

    /// The entries that the author of an applied change must invalidate, and the new values that it may
    /// cache. `state` must be current: other clients may have changed the same names since.
    pub fn author_cache_update(
        &mut self,
        now: Time,
        lease: Option<CacheLease>,
        state: &Metadata,
        places: &[AffectedEntry],
    ) -> ChangeSeen {
        let mut seen = ChangeSeen { changed: Some(vec![]), after: vec![] };
        let is_changed = |place: &&AffectedEntry| place.kind.needs_invalidation();
        let changed = places.iter().filter(is_changed);
        let named = changed.clone().filter(|place| place.name.is_some());
        let directories: BTreeSet<FileId> = named.clone().map(|place| place.directory).collect();
        let inodes = changed.filter_map(|place| place.inode).chain(directories.iter().copied());
        let inodes: BTreeSet<FileId> = inodes.collect();
        let names = named.map(|place| (place.directory, place.name.clone()));
        seen.changed = Some(names.clone().chain(inodes.iter().map(|inode| (*inode, None))).collect());

        for place in names.chain(directories.iter().map(|inode| (*inode, None))) {
            let path = place.1.as_ref().map_or_else(|| inode_path(place.0), |name| entry_path(place.0, name));
            let Some(found) = state.caches().cacheable_lookup(&path) else { continue };
            let may = self.may_cache(now, lease, state, &found);
            if may != MayCache::default() {
                seen.after.push(SeenAfter {
                    place,
                    found: found.inode.map(|inode| state.lookup().attr_with_chunk(inode)),
                    may,
                });
            }
        }
        seen
    }
}

/// Whether this change and the pending changes in `others` could together remove all entries of a directory.
fn may_empty_directory<'a>(place: &AffectedEntry, others: impl Iterator<Item = &'a AffectedEntry>) -> bool {
    let CacheEffect::Shrinks { by, of } = place.kind else { return false };
    let taken = |other: &AffectedEntry| match other.kind {
        CacheEffect::Shrinks { by, .. } if other.directory == place.directory => by,
        _ => 0,
    };
    let by_others: u64 = others.map(taken).sum();
    by_others > 0 && by + by_others >= of
}
