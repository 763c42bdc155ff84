//! A mount's cache of names and attributes, and the lease under which the cache is valid. Before another
//! client changes an entry, the leading master sends an invalidation, and waits until both the mount and its
//! kernel have applied it.
//!
//! The caller sends the requests, replies to the kernel, and notifies the kernel.

mod affected;
mod kernel_entries;
mod tables;

use crate::write_behind::Page;
pub use affected::affected_entries;
use common::limits::{CACHE_MS, DRIFT_PERCENT, NAME_BYTES_MAX};
use common::wire::cache::{
    CACHE_ANSWER_MS, CACHE_DIRECTORIES_MAX, CacheBegin, CacheDrop, CacheLease, CachePoll, CacheReply,
    CacheRequest, ChangeSeen, MayCache, SeenAfter,
};
use common::wire::client_master::{FileKind, SNAPSHOT_DIR};
use common::{ChunkHandle, ClientId, FileId, Mutant, Span, Time};
use kernel_entries::KernelCacheEntries;
use std::collections::{BTreeMap, BTreeSet};
use tables::CacheTables;
pub use tables::{CachedInode, NameLookup};

const LEASE_DURATION: Span = Span::from_ms(CACHE_MS);
const LINK_COUNT_TTL: Span = Span::from_ms(1000);
/// The lease is extended for this long after a program has used a name or an attribute.
const CACHE_IDLE_AFTER: Span = Span::from_ms(1000);
/// Maximum number of directories that a new lease takes over from the previous lease.
const CARRIED_OVER_DIRS_MAX: usize = 4096;
/// Maximum number of cached directories, until the masters report their own limit.
const DIRECTORIES_MAX: usize = 8192;
/// Maximum size of `CachedNames::unregistered_dirs`. On overflow, none of the replies in flight is cached.
const UNREGISTERED_DIRS_MAX: usize = 4096;
/// A directory with up to this many entries is listed at its first lookup.
const SMALL_DIRECTORY_ENTRIES: u64 = 128;
/// A larger directory is listed after at least this many cache misses.
const MISSES_BEFORE_LISTING: u64 = 8;
/// A large directory is listed after one cache miss per this many entries. Listing 500 names costs about as
/// much as ten lookups.
const ENTRIES_PER_MISS: u64 = 32;
/// Directories with more entries than this are never prefetched by a listing.
const PREFETCH_ENTRIES_MAX: u64 = 10_000;

/// A directory and a name in it.
pub type NameIn = (FileId, Vec<u8>);
/// A directory and a borrowed name in it.
pub type NameRef<'a> = (FileId, &'a [u8]);

/// The masters' reply to a lookup, read at the log time `read_ns`.
pub struct LookupReply {
    /// `None` if the name does not exist.
    pub inode: Option<CachedInode>,
    pub read_ns: u64,
    pub may_cache: MayCache,
}

/// The entries of a directory that follow the name `after`, read at the log time `read_ns`.
pub struct ListingPage<'a> {
    pub after: &'a [u8],
    pub entries: &'a [(Vec<u8>, CachedInode)],
    pub has_more: bool,
    pub read_ns: u64,
    pub may_cache: MayCache,
}

/// The effects of a change by this mount, as the masters read them at the log time `read_ns`.
pub struct ChangeOutcome {
    pub effects: ChangeSeen,
    pub read_ns: u64,
}

/// How long the kernel may cache a reply. With zero, the reply serves only the current call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KernelTimes {
    /// Timeout of the directory entry, positive or negative.
    pub name: Span,
    pub attr: Span,
}

/// The cache's state when a request was sent to the masters. Decides whether the reply may be cached.
#[derive(Clone, Copy, Debug)]
pub struct PendingLookup {
    /// The lease to send with the request.
    pub lease: Option<CacheLease>,
    sent_at: Time,
    /// The value of `CachedNames::unregistrations` when the request was sent.
    unregistrations: u64,
}

/// A change by a local program that is in flight to the masters.
#[derive(Clone, Copy, Debug)]
pub struct OwnChange {
    /// Identifies the change in the request.
    pub number: u64,
    pub pending: PendingLookup,
}

/// Entries to invalidate in the kernel's cache. Call `CachedNames::on_invalidated` afterwards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KernelInvalidation {
    /// The sequence number of the invalidation under `lease`.
    pub number: u64,
    lease: Option<CacheLease>,
    /// Cached names that are about to change. Invalidating a name unmounts whatever is mounted on it.
    pub names: Vec<NameIn>,
    /// Names for the kernel to revalidate, unnoticed by programs, since they may still be correct.
    pub expired: Vec<NameIn>,
    /// By this time all replies about `expired` have reached the kernel. A reply that arrived after the
    /// expiry would make its name valid again.
    pub expire_from: Time,
    /// Inodes whose attributes to invalidate. If the kernel does not know an inode before the given time, the
    /// reply about that inode is still in flight.
    pub inodes: Vec<(FileId, Time)>,
    /// When all of these entries time out in the kernel anyway.
    pub until: Time,
    /// The number of the last reply that the kernel got before this invalidation.
    last_reply: u64,
}

#[derive(Debug)]
struct AffectedEntries {
    names: Vec<NameIn>,
    inodes: Vec<FileId>,
}

/// A mount's cache of names and attributes.
#[derive(Debug, Default)]
pub struct CachedNames {
    mount: ClientId,
    lease_attempt: u64,
    lease: Option<CacheLease>,
    /// The end of the lease. Afterwards neither this cache nor the kernel's serves any entry.
    lease_end: Time,
    /// Whether the lease is abandoned: no longer used or renewed, but still polled for invalidations.
    is_lease_abandoned: bool,
    /// The masters grant no lease before this time.
    no_lease_until: Time,
    last_used: Time,
    /// Whether the lease runs out although programs use the cache.
    is_paused: bool,
    /// The log time up to which this cache has seen all changes by other clients.
    current_as_of_ns: u64,
    directories_max: usize,
    tables: CacheTables,
    /// Directories from an earlier lease that are not registered yet.
    carried_over_dirs: Vec<FileId>,
    /// Evicted directories, each with the first poll that reports the eviction. Until the masters have that
    /// poll, the directory must not be cached again: the poll could cancel the new registration.
    evicted_dirs: BTreeMap<FileId, u64>,
    /// Directories that the masters no longer track for this mount, each with the value of `unregistrations`
    /// at that time. Replies to earlier requests rely on the old registration, and are not cached.
    unregistered_dirs: BTreeMap<FileId, u64>,
    unregistrations: u64,
    /// The value assumed for directories that are missing from `unregistered_dirs`.
    unregistered_default: u64,
    polls: u64,
    last_invalidation: u64,
    pending_invalidations: BTreeSet<u64>,
    own_changes: BTreeMap<u64, AffectedEntries>,
    last_change: u64,
    kernel_entries: KernelCacheEntries,
}

impl CachedNames {
    /// An empty cache. The mount must not send changes under this id: the masters send a client no
    /// invalidations for its own changes.
    pub fn new(mount: ClientId) -> CachedNames {
        CachedNames { mount, directories_max: DIRECTORIES_MAX, ..CachedNames::default() }
    }

    pub fn is_used(&self, now: Time) -> bool {
        !self.is_paused && now.since(self.last_used) < CACHE_IDLE_AFTER
    }

    /// Pauses or resumes caching. While paused, the lease expires and no new lease is requested.
    pub fn pause(&mut self, is_paused: bool) {
        self.is_paused = is_paused;
    }

    pub fn valid_until(&self) -> Time {
        self.lease_end
    }

    /// How often the masters were polled for invalidations under this lease.
    pub fn polls(&self) -> u64 {
        self.polls
    }

    pub fn mount(&self) -> ClientId {
        self.mount
    }

    // --- answers ---------------------------------------------------------------------------------

    pub fn is_valid(&self, now: Time) -> bool {
        self.lease.is_some() && !self.is_lease_abandoned && now < self.lease_end
    }

    pub fn look_up(&mut self, now: Time, directory: FileId, name: &[u8]) -> NameLookup {
        self.last_used = now;
        // A listing cannot prove these absent: `.snapshot` is hidden, and an overlong name is an error.
        let is_unlisted = name == SNAPSHOT_DIR || name.len() > NAME_BYTES_MAX;
        if !self.is_valid(now) || is_unlisted || self.is_changing(directory, name) {
            return NameLookup::Unknown;
        }
        self.tables.look_up(now, self.lease_attempt, directory, name)
    }

    /// The cached attributes of an inode, if they are valid.
    pub fn attr(&mut self, now: Time, inode: FileId) -> Option<&CachedInode> {
        self.last_used = now;
        if !self.is_valid(now) || self.own_changes.values().any(|own| own.inodes.contains(&inode)) {
            return None;
        }
        self.tables.inode(now, self.lease_attempt, inode).map(|(known, ..)| known)
    }

    /// Evicts a file that is unchanged, but whose cached chunk configuration names a former primary.
    pub fn evict_inode(&mut self, inode: FileId) {
        self.tables.invalidate(inode, None, 0);
    }

    /// Records that a chunk was sealed at this length. The masters send no invalidation for a seal.
    pub fn on_sealed(&mut self, file: FileId, handle: ChunkHandle, length: u64) {
        self.tables.on_sealed(file, handle, length);
    }

    /// Up to `limit` directory entries after the name `after`, or `None` unless all of them are cached.
    pub fn list(
        &mut self,
        now: Time,
        directory: FileId,
        after: &[u8],
        limit: usize,
    ) -> Option<Page<CachedInode>> {
        // A removed directory has no attributes here.
        self.attr(now, directory)?;
        if self.own_changes.values().any(|own| own.affects(directory)) {
            return None;
        }
        let (names, more) = self.tables.names_after(self.lease_attempt, directory, after, limit)?;
        let entries = names.into_iter().map(|(name, inode)| Some((name, self.attr(now, inode)?.clone())));
        Some((entries.collect::<Option<_>>()?, more))
    }

    /// The cached inodes of a directory, in name order. The list can be incomplete or stale.
    pub fn inodes_in(&self, directory: FileId) -> Vec<FileId> {
        self.tables.inodes_in(directory)
    }

    /// Counts a cache miss. Returns whether to list the whole directory, to save further lookups.
    pub fn should_list_after_miss(&mut self, now: Time, directory: FileId) -> bool {
        if !self.is_valid(now) {
            return false;
        }
        let count = self.tables.inode(now, self.lease_attempt, directory).map(|(known, ..)| known.attr.count);
        let Some(count) = count.filter(|count| *count <= PREFETCH_ENTRIES_MAX) else { return false };
        let misses = self.tables.count_miss(directory);
        misses == 1 && count <= SMALL_DIRECTORY_ENTRIES && !self.tables.is_listed(directory)
            || misses.is_multiple_of((count / ENTRIES_PER_MISS).max(MISSES_BEFORE_LISTING) as usize)
    }

    /// Records a reply to the kernel, and returns how long the kernel may cache it: until shortly before the
    /// lease ends, provided that this cache still agrees with the reply. `read_ns` is the log time at which
    /// the attributes were read.
    pub fn on_kernel_reply(
        &mut self,
        now: Time,
        place: Option<NameRef>,
        inode: Option<FileId>,
        read_ns: u64,
    ) -> KernelTimes {
        let mut times = KernelTimes::default();
        if !self.is_valid(now) {
            return times;
        }

        if let Some((directory, name)) = place {
            let entry = inode.map_or(NameLookup::Absent, NameLookup::Found);
            if self.look_up(now, directory, name) == entry {
                times.name = self.kernel_timeout(now, Time::NEVER);
                if times.name > Span::default() {
                    self.kernel_entries.add_name(now, (directory, name.to_vec()), self.lease_end);
                }
            }
        }

        if let Some(inode) = inode
            && !self.own_changes.values().any(|own| own.affects(inode))
            && let Some((known, home, until)) = self.tables.inode(now, self.lease_attempt, inode)
            && known.read_ns == read_ns
        {
            times.attr = self.kernel_timeout(now, until);
            if times.attr > Span::default() {
                self.kernel_entries.add_attr(now, inode, home, self.lease_end);
            }
        }

        times
    }

    /// The kernel's cache timeout for an entry that is valid up to `until`, capped by the lease.
    fn kernel_timeout(&self, now: Time, until: Time) -> Span {
        if Mutant::KernelOutlives.on() {
            return Span::from_ms(1000);
        }
        Span(until.min(self.lease_end).since(now).0.saturating_sub(Span::from_ms(CACHE_ANSWER_MS).0))
    }

    /// Records that the kernel caches a `name` in a delegated directory, or else `inode`'s attributes.
    pub fn on_delegated_kernel_reply(
        &mut self,
        now: Time,
        directory: FileId,
        name: Option<&[u8]>,
        inode: FileId,
        until: Time,
    ) {
        match name {
            Some(name) => self.kernel_entries.add_name(now, (directory, name.to_vec()), until),
            None => self.kernel_entries.add_attr(now, inode, directory, until),
        }
    }

    /// The kernel's entries to invalidate before other clients may change a directory.
    pub fn directory_invalidation(&self, now: Time, directory: FileId) -> KernelInvalidation {
        let mut drop = self.kernel_entries.invalidation(now, vec![], vec![]);
        self.kernel_entries.add_directory(&mut drop, directory);
        drop
    }

    /// Captures the state of the cache just before a request is sent to the masters.
    pub fn begin_lookup(&mut self, now: Time) -> PendingLookup {
        self.last_used = now;
        let lease = self.lease.filter(|_| self.is_valid(now));
        PendingLookup { lease, sent_at: now, unregistrations: self.unregistrations }
    }

    fn may_cache_reply(&self, now: Time, pending: &PendingLookup, directory: FileId) -> bool {
        let unregistrations =
            self.unregistered_dirs.get(&directory).copied().unwrap_or(self.unregistered_default);
        self.is_valid(now)
            && pending.lease == self.lease
            && pending.unregistrations >= unregistrations
            && !self.evicted_dirs.contains_key(&directory)
    }

    /// Caches the masters' reply to the lookup of a name or, without `name`, of the inode `directory` itself.
    pub fn on_lookup_reply(
        &mut self,
        now: Time,
        pending: &PendingLookup,
        directory: FileId,
        name: Option<&[u8]>,
        reply: LookupReply,
    ) {
        let LookupReply { inode: known, read_ns, may_cache: may } = reply;
        if let Some(name) = name.filter(|_| may.name && self.may_cache_reply(now, pending, directory)) {
            let inode = known.as_ref().map(|known| known.attr.file);
            self.tables.add_name(now, self.lease_attempt, directory, name, inode, read_ns);
        }

        // The masters send no invalidations for the timestamps of a frequently changed (hot) directory.
        if let Some((known, home)) = known.zip(may.attr).filter(|_| !may.is_hot)
            && self.may_cache_reply(now, pending, home)
        {
            // Link counts expire: the final deletion of a name in a removed directory invalidates nothing.
            let is_linked = known.attr.kind != FileKind::Directory && known.attr.links > 1;
            let until = if is_linked { pending.sent_at + LINK_COUNT_TTL } else { Time::NEVER };
            if known.attr.kind == FileKind::Directory && known.attr.count == 0 {
                // An entry count of zero is equivalent to an empty listing.
                let may = MayCache { name: true, ..may };
                let empty =
                    ListingPage { after: &[], entries: &[], has_more: false, read_ns, may_cache: may };
                self.tables.add_page(now, self.lease_attempt, home, empty, until);
            }
            self.tables.add_inode(now, self.lease_attempt, home, known, until);
        }

        self.evict_excess(now);
    }

    /// Caches one page of a directory listing from the masters.
    pub fn on_listing_page(
        &mut self,
        now: Time,
        pending: &PendingLookup,
        directory: FileId,
        page: ListingPage,
    ) {
        if self.may_cache_reply(now, pending, directory) {
            self.tables.add_page(now, self.lease_attempt, directory, page, pending.sent_at + LINK_COUNT_TTL);
            self.evict_excess(now);
        }
    }

    /// Evicts a directory that the masters no longer track for this mount.
    fn unregister(&mut self, directory: FileId) {
        self.tables.directories.remove(&directory);
        self.ignore_replies_in_flight(directory);
    }

    /// Prevents the replies in flight about a directory from being cached.
    fn ignore_replies_in_flight(&mut self, directory: FileId) {
        self.unregistrations += 1;
        if self.unregistered_dirs.len() >= UNREGISTERED_DIRS_MAX {
            self.unregistered_dirs.clear();
            self.unregistered_default = self.unregistrations;
        }
        self.unregistered_dirs.insert(directory, self.unregistrations);
    }

    /// Evicts the least recently used directories above the limit. The next poll reports the evictions.
    fn evict_excess(&mut self, now: Time) {
        let count = self.tables.directories.len();
        let limit = self.directories_max;
        if count <= limit {
            return;
        }
        // The kernel may still cache entries that it got less than one lease period ago.
        let unused =
            self.tables.directories.iter().filter(|(_, known)| now.since(known.last_used) > LEASE_DURATION);
        let mut unused: Vec<(Time, FileId)> = unused.map(|(at, known)| (known.last_used, *at)).collect();
        unused.sort();
        unused.truncate(count - limit * 7 / 8);
        for (_, directory) in unused {
            self.tables.directories.remove(&directory);
            self.evicted_dirs.insert(directory, self.polls + 1);
        }
    }

    // --- own changes -----------------------------------------------------------------------------

    fn is_changing(&self, directory: FileId, name: &[u8]) -> bool {
        self.own_changes.values().any(|own| own.names.iter().any(|(at, its)| *at == directory && its == name))
    }

    /// Registers a local change. Until `end_change`, lookups of the affected entries bypass the cache.
    pub fn begin_change(&mut self, now: Time, names: Vec<NameIn>, inodes: Vec<FileId>) -> OwnChange {
        self.last_change += 1;
        self.own_changes.insert(self.last_change, AffectedEntries { names, inodes });
        OwnChange { number: self.last_change, pending: self.begin_lookup(now) }
    }

    /// Completes a local change, whose `outcome` is `None` if it is unknown. Returns the entries to
    /// invalidate in the kernel, which applies only part of the change to its cache itself.
    pub fn end_change(
        &mut self,
        now: Time,
        change: OwnChange,
        outcome: Option<ChangeOutcome>,
    ) -> KernelInvalidation {
        let own = self.own_changes.remove(&change.number).expect("it has begun");
        let Some(ChangeOutcome { effects: ChangeSeen { changed, after }, read_ns }) = outcome else {
            // The change could still be applied much later, and this lease would get no invalidation for it.
            self.tables.forget_names();
            self.is_lease_abandoned = true;
            return self.kernel_entries.invalidation(now, own.names, own.inodes);
        };

        if changed.is_none() {
            self.tables.forget_names();
            for (at, name) in &own.names {
                self.tables.invalidate(*at, Some(name), read_ns);
                self.tables.invalidate(*at, None, read_ns);
            }
        }
        // The masters' reply omits unlinked inodes, and this mount may not know of the unlink.
        own.inodes.iter().for_each(|inode| self.tables.invalidate(*inode, None, read_ns));

        let mut inodes = vec![];
        for (at, name) in changed.into_iter().flatten() {
            self.tables.invalidate(at, name.as_deref(), read_ns);
            // The kernel itself invalidates the attributes of directories in which a program changes names,
            // and of inodes that the program changes or removes, but not of an inode that gets another name.
            if name.is_none()
                && own.names.len() != 1
                && !own.names.iter().any(|(directory, _)| *directory == at)
            {
                inodes.push(at);
            }
        }

        for SeenAfter { place: (directory, name), found, may } in after {
            let known = found.map(|(attr, chunk)| CachedInode { attr, chunk, lacks_xattrs: false, read_ns });
            let reply = LookupReply { inode: known, read_ns, may_cache: may };
            self.on_lookup_reply(now, &change.pending, directory, name.as_deref(), reply);
        }

        // Attributes cached under the new name can stay: the masters invalidate them on a change.
        inodes.retain(|inode| {
            own.names.is_empty() || self.tables.inode(now, self.lease_attempt, *inode).is_none()
        });
        self.kernel_entries.invalidation(now, vec![], inodes)
    }

    /// Records a rename in the kernel, which carries the entry's timeout over to the new name. Returns
    /// whether the new name must be invalidated, because the masters would not report changes to it.
    pub fn on_renamed(&mut self, now: Time, from: &NameIn, to: &NameIn) -> bool {
        let Some(until) = self.kernel_entries.name_expiry(now, from) else { return false };
        // An exchange calls this function once for each name, so keep the later expiry.
        let until = until.max(self.kernel_entries.name_expiry(now, to).unwrap_or(until));
        self.kernel_entries.add_name(now, to.clone(), until);
        self.tables.look_up(now, self.lease_attempt, to.0, &to.1) == NameLookup::Unknown
    }

    /// Records a local removal of a name. The kernel evicts the entry itself when it gets the reply.
    pub fn on_removed(&mut self, name: &NameIn) {
        self.kernel_entries.forget_name(name);
    }

    // --- the lease -------------------------------------------------------------------------------

    pub fn next_request(&mut self, now: Time) -> Option<CacheRequest> {
        let is_used = self.is_used(now);
        if let Some(lease) = self.lease
            && (now < self.lease_end
                || is_used && !self.is_lease_abandoned && now.since(self.lease_end) < LEASE_DURATION)
        {
            if !is_used && Mutant::DeafWhenIdle.on() {
                return None;
            }
            return Some(if self.carried_over_dirs.is_empty() {
                CacheRequest::Poll(self.poll_request(lease, is_used && !self.is_lease_abandoned))
            } else {
                CacheRequest::Begin(self.begin_request())
            });
        }

        if !is_used || now < self.no_lease_until || now < self.lease_end {
            return None;
        }

        self.lease = None;
        self.is_lease_abandoned = false;
        self.lease_attempt += 1;
        self.choose_carried_over();
        Some(CacheRequest::Begin(self.begin_request()))
    }

    fn choose_carried_over(&mut self) {
        let all = self.tables.directories.iter();
        let mut all: Vec<(Time, FileId)> = all.map(|(at, known)| (known.last_used, *at)).collect();
        all.sort_by_key(|known| std::cmp::Reverse(*known));
        for (_, directory) in all.split_off(all.len().min(CARRIED_OVER_DIRS_MAX)) {
            self.tables.directories.remove(&directory);
        }
        self.carried_over_dirs = all.into_iter().map(|(_, directory)| directory).collect();
    }

    fn begin_request(&self) -> CacheBegin {
        let directories = self.carried_over_dirs.iter().take(CACHE_DIRECTORIES_MAX).copied().collect();
        let mount = self.mount;
        let attempt = self.lease_attempt;
        let lease = self.lease;
        CacheBegin { mount, attempt, lease, directories, known_ns: self.current_as_of_ns }
    }

    fn poll_request(&mut self, lease: CacheLease, renews: bool) -> CachePoll {
        self.polls += 1;
        CachePoll {
            lease,
            number: self.polls,
            received: self.last_invalidation,
            unfinished: self.pending_invalidations.iter().copied().collect(),
            returned: self.evicted_dirs.keys().copied().collect(),
            renews,
        }
    }

    /// Handles the reply to a lease request sent at `sent`. Returns the invalidations for the kernel.
    pub fn on_lease_reply(
        &mut self,
        now: Time,
        sent: Time,
        request: &CacheRequest,
        reply: &CacheReply,
    ) -> Vec<KernelInvalidation> {
        let is_late = match request {
            CacheRequest::Begin(begin) => begin.attempt != self.lease_attempt || begin.lease != self.lease,
            CacheRequest::Poll(poll) => Some(poll.lease) != self.lease,
        };
        if is_late {
            return vec![];
        }

        match (request, reply) {
            (_, CacheReply::NoLease { pause_ms }) => {
                self.lease = None;
                self.no_lease_until = now + Span::from_ms(*pause_ms);
            }
            (CacheRequest::Begin(begin), CacheReply::Begun { lease, left_ns, known_ns, forget }) => {
                if self.lease.is_none() {
                    self.lease = Some(*lease);
                    self.polls = 0;
                    self.last_invalidation = 0;
                    self.pending_invalidations.clear();
                    self.evicted_dirs.clear();
                }
                self.extend_lease(now, sent, *left_ns);
                self.current_as_of_ns = *known_ns;
                self.on_lease_begun(&begin.directories, forget.as_deref());
            }
            (CacheRequest::Poll(poll), CacheReply::Renewed { left_ns, known_ns, directories, drops }) => {
                self.extend_lease(now, sent, *left_ns);
                self.current_as_of_ns = self.current_as_of_ns.max(*known_ns);
                self.directories_max = *directories as usize;
                self.on_evictions_acknowledged(poll.number);
                return drops.iter().filter_map(|drop| self.on_invalidation(now, drop)).collect();
            }
            _ => {}
        }
        vec![]
    }

    /// Completes the evictions that the masters have acknowledged by answering this poll.
    fn on_evictions_acknowledged(&mut self, poll: u64) {
        let known = self.evicted_dirs.iter().filter(|(_, first)| **first <= poll);
        let known: Vec<FileId> = known.map(|(directory, _)| *directory).collect();
        for directory in known {
            self.evicted_dirs.remove(&directory);
            self.unregister(directory);
        }
    }

    /// Extends the lease, which had `left_ns` to run when the masters got the request. To be safe, counts
    /// from `sent`, and allows for clock drift.
    fn extend_lease(&mut self, now: Time, sent: Time, left_ns: u64) {
        let from = if Mutant::CacheByReceipt.on() { now } else { sent };
        self.lease_end = self.lease_end.max(from + Span(left_ns / 100 * (100 - DRIFT_PERCENT)));
    }

    fn on_lease_begun(&mut self, registered: &[FileId], forget: Option<&[FileId]>) {
        let Some(forget) = forget else {
            self.carried_over_dirs.clear();
            // The whole cache is discarded, so no reply in flight may be cached either.
            self.unregistered_dirs.clear();
            self.unregistrations += 1;
            self.unregistered_default = self.unregistrations;
            return self.tables.forget_all();
        };
        forget.iter().for_each(|inode| self.tables.forget(*inode));
        for directory in registered {
            if let Some(known) = self.tables.directories.get_mut(directory) {
                known.lease_attempt = self.lease_attempt;
            }
        }
        self.carried_over_dirs.retain(|directory| !registered.contains(directory));
    }

    fn on_invalidation(&mut self, now: Time, drop: &CacheDrop) -> Option<KernelInvalidation> {
        if drop.number <= self.last_invalidation {
            return None;
        }
        self.last_invalidation = drop.number;

        let CacheDrop { directory, name, inode, .. } = drop;
        let from_ns = drop.sent_ns + 1;
        let mut names = vec![];
        let mut inodes = vec![*directory];

        if drop.is_all {
            self.unregister(*directory);
        }
        self.tables.invalidate(*directory, None, from_ns);
        if let Some(name) = name {
            self.tables.invalidate(*directory, Some(name), from_ns);
            names.push((*directory, name.clone()));
        }
        if let Some(inode) = inode.filter(|inode| inode != directory) {
            self.tables.invalidate(inode, None, from_ns);
            inodes.push(inode);
        }

        if drop.is_hot {
            // The masters send no more invalidations for files in a hot directory.
            self.ignore_replies_in_flight(*directory);
            self.tables.keep_subdirectories(*directory);
        }

        if drop.own.is_some_and(|own| self.own_changes.contains_key(&own)) {
            // The kernel applies this mount's own change to its cache when it gets the reply.
            return None;
        }
        if !Mutant::ConfirmBeforeKernel.on() {
            self.pending_invalidations.insert(drop.number);
        }

        let mut kernel = self.kernel_entries.remote_invalidation(now, names, inodes);
        if drop.is_all {
            self.kernel_entries.add_directory(&mut kernel, *directory);
        }
        Some(KernelInvalidation { number: drop.number, lease: self.lease, ..kernel })
    }

    /// Records that the kernel has applied an invalidation. The next poll acknowledges it to the masters.
    pub fn on_invalidated(&mut self, drop: &KernelInvalidation) {
        if drop.lease == self.lease {
            self.pending_invalidations.remove(&drop.number);
        }
        self.kernel_entries.on_invalidated(drop);
    }
}

impl AffectedEntries {
    fn affects(&self, inode: FileId) -> bool {
        self.inodes.contains(&inode) || self.names.iter().any(|(at, _)| *at == inode)
    }
}

#[cfg(test)]
mod tests;
