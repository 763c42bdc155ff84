//! Caches of names and attributes in mounts. A mount may answer from its cache while it has a lease for that.
//! The leading master knows which directories each mount caches, and sends invalidations for entries that
//! another client is about to change.

use super::client_master::{Attr, ChunkInfo};
use crate::limits::{CACHE_MS, DRIFT_PERCENT, ELECTION_MS_MAX};
use crate::{ClientId, FileId};
use bincode::{Decode, Encode};

/// Maximum number of directories in a `CacheBegin`.
pub const CACHE_DIRECTORIES_MAX: usize = 256;
/// How long a master keeps a `CachePoll` open if there are no invalidations, in milliseconds.
pub const CACHE_POLL_MS: u64 = 150;
/// Kernel cache timeouts end this long before the lease does, to allow for a reply that reaches the kernel
/// late. In milliseconds.
pub const CACHE_ANSWER_MS: u64 = 50;

// Even with clock drift, all cache leases expire before followers can elect a new leader, which would not
// know of them.
const _: () = assert!(CACHE_MS * 100 < ELECTION_MS_MAX * (100 - DRIFT_PERCENT));
const _: () = assert!(2 * CACHE_POLL_MS + CACHE_ANSWER_MS < CACHE_MS);

/// The lease of a mount's cache. The leader that grants it chooses the numbers, so no other lease has them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct CacheLease {
    /// The id under which the mount caches.
    pub mount: ClientId,
    /// The leader's term.
    pub term: u64,
    /// A number within the term.
    pub number: u64,
}

/// Requests a lease, or registers more directories under one.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct CacheBegin {
    pub mount: ClientId,
    /// Increases with each lease that the mount requests, so that late messages do not end a later one.
    pub attempt: u64,
    /// The lease to which the directories are added. `None` requests a new lease and ends the previous one.
    pub lease: Option<CacheLease>,
    /// Directories that the mount has in its cache from an earlier lease, at most `CACHE_DIRECTORIES_MAX`.
    pub directories: Vec<FileId>,
    /// The cache reflects all changes up to this time of the masters' log.
    pub known_ns: u64,
}

/// A long poll for invalidations. The master replies as soon as there are any, or after `CACHE_POLL_MS`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct CachePoll {
    pub lease: CacheLease,
    /// Increases with each poll under the lease.
    pub number: u64,
    /// Number of the last invalidation that the mount has received.
    pub received: u64,
    /// Numbers of the received invalidations that the mount has not completed yet.
    pub unfinished: Vec<u64>,
    /// Directories that are not in the cache any more.
    pub returned: Vec<FileId>,
    /// Whether to renew the lease. An idle mount polls without renewing until the lease expires.
    pub renews: bool,
}

/// A message about the cache of a mount.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum CacheRequest {
    /// Requests a lease.
    Begin(CacheBegin),
    /// Renews the lease, and waits for invalidations.
    Poll(CachePoll),
}

/// An invalidation of cached entries that another client is about to change.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct CacheDrop {
    /// Increases with each invalidation under the lease.
    pub number: u64,
    /// The log time at which the invalidation was sent. Replies read up to that time do not reflect the
    /// change.
    pub sent_ns: u64,
    /// The affected directory. Its own attributes are invalidated, too.
    pub directory: FileId,
    /// The name that is created, replaced or removed, if any.
    pub name: Option<Vec<u8>>,
    /// The inode that has this name, or whose attributes change.
    pub inode: Option<FileId>,
    /// Whether to invalidate the whole directory, because it is being delegated to another client.
    pub is_all: bool,
    /// Whether the directory changes so often that the mount should cache only its subdirectories.
    pub is_hot: bool,
    /// The `CachedRequest::number` of the change, if this mount itself requested it under an earlier lease.
    pub own: Option<u64>,
}

/// Answers to `CacheBegin` and `CachePoll`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum CacheReply {
    /// The mount has no such lease, and may request one after a pause.
    NoLease {
        /// How long to wait before requesting a lease, in milliseconds.
        pause_ms: u64,
    },
    /// The mount has a lease.
    Begun {
        lease: CacheLease,
        /// Remaining time of the lease when the request arrived, in nanoseconds.
        left_ns: u64,
        /// Once `forget` is invalidated, the cache reflects all changes up to this log time.
        known_ns: u64,
        /// The inodes to invalidate, with all names in them. `None` invalidates the whole cache.
        forget: Option<Vec<FileId>>,
    },
    /// The lease is still valid.
    Renewed {
        /// Remaining time of the lease when the request arrived, in nanoseconds.
        left_ns: u64,
        /// The cache contains all changes until this log time.
        known_ns: u64,
        /// How many directories the mount may register.
        directories: u64,
        /// The invalidations that the mount has not completed yet, in order.
        drops: Vec<CacheDrop>,
    },
}

/// Which parts of a reply a mount may cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct MayCache {
    /// Whether the mount may cache the lookup result (positive or negative), or all names of a listing.
    pub name: bool,
    /// The registered directory to which the attributes belong. `None`: they may not be cached. In a listing,
    /// this applies to all entries except subdirectories.
    pub attr: Option<FileId>,
    /// Whether the attributes belong to a frequently changing directory, whose times and size are valid for
    /// `CACHE_MS` only.
    pub is_hot: bool,
}

/// The state of a name or inode, read after a change was applied.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct SeenAfter {
    /// The directory and the name, or an inode alone.
    pub place: (FileId, Option<Vec<u8>>),
    /// The attributes, and the last chunk as in a lookup. `None` if nothing is there.
    pub found: Option<(Attr, Option<ChunkInfo>)>,
    /// Which parts of `found` the mount may cache.
    pub may: MayCache,
}

/// The updates that a mount applies to its cache after its own change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ChangeSeen {
    /// The entries (directory and name) and inodes (no name) that may have changed. `None` if unknown,
    /// because the request was a retry.
    pub changed: Option<Vec<(FileId, Option<Vec<u8>>)>>,
    /// The new state of the names and directories that the request refers to.
    pub after: Vec<SeenAfter>,
}

/// Wraps a namespace read or a mutation from a mount that caches metadata.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct CachedRequest {
    pub mount: ClientId,
    /// The mount's cache lease, if it has one.
    pub lease: Option<CacheLease>,
    /// The number that the mount assigned to a mutation. Retries use the same number.
    pub number: u64,
    /// The id under which the mount has delegations of directories, if it has any.
    pub holder: Option<ClientId>,
    /// The encoded `MasterRequest`. It is not a `Box`, because a message that is nested many times would
    /// exhaust the decoder's stack.
    pub request: Vec<u8>,
}

/// The answer to a `CachedRequest`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct CachedReply {
    /// The encoded `MasterReply`.
    pub reply: Vec<u8>,
    /// The log time at which the master read the reply's contents, or the state after a mutation.
    pub read_ns: u64,
    /// For a namespace read: which parts of the reply the mount may cache.
    pub may: MayCache,
    /// For a mutation: how the mount must update its cache.
    pub seen: Option<ChangeSeen>,
}
