//! Sizes, limits and timeouts on which several parts of Cairn rely. The relations between them are checked at
//! compile time, at the end of this file.

#[expect(deprecated, reason = "programs may still use them")]
pub use crate::released::{
    ASIDE_MS, COPY_FLOOR_BYTES_PER_S, HALT_MS, HELD_BYTES_MAX, HELD_MAX, HELD_MS, LEARNERS_MAX,
    LOG_GROUP_BYTES_MAX, NAMELESS_MS, ORDERS_MAX, TAUGHT_MAX, UNHELD_MS, has_room,
};

/// Bytes of a block: the unit of checksums and of disk allocation.
pub const BLOCK_BYTES: usize = 4096;
/// Maximum payload of a frame, and so the maximum size of a fragment, in bytes.
pub const PIECE_BYTES_MAX: usize = 256 * 1024;
/// Maximum number of fragments of a write.
pub const PIECES_MAX: usize = 16;
/// Maximum size of a write, in bytes.
pub const WRITE_BYTES_MAX: usize = PIECE_BYTES_MAX * 4;
/// Streams read this many bytes from one replica, and a disk that seeks transfers as many in one turn.
pub const RUN_BYTES: u64 = LOCATED_BYTES_MAX as u64;
/// Maximum length of the range in one `ClientChunk::Locate` (direct reads on the same host), in bytes.
pub const LOCATED_BYTES_MAX: u32 = 4 * 1024 * 1024;
/// A write of at most this many bytes is sent inside the `Write` message. Larger ones are sent to the
/// replicas first.
pub const INLINE_BYTES_MAX: usize = 64 * 1024;
/// Maximum size of an appended record, in bytes.
pub const APPEND_BYTES_MAX: usize = WRITE_BYTES_MAX;
/// Maximum size of a chunk, in bytes. Masters and stores need memory for each chunk: 1 TiB has 16,384 of this
/// size, or 262,144 of 4 MiB. Larger ones would take too long to copy at the lowest rate (see the end of this
/// file).
pub const CHUNK_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// The chunk size of a directory policy is a multiple of this, in bytes.
pub const CHUNK_BYTES_UNIT: u64 = WRITE_BYTES_MAX as u64;
/// Maximum length of a name in a directory, in bytes.
pub const NAME_BYTES_MAX: usize = 255;
/// Maximum length of a path, in bytes.
pub const PATH_BYTES_MAX: usize = 4096;
/// Maximum number of names (hard links) of a file.
pub const LINKS_MAX: u32 = 65_000;
/// Maximum size of the value of an extended attribute, in bytes.
pub const XATTR_VALUE_BYTES_MAX: usize = 32 * 1024;
/// Maximum size of all extended attributes of an inode together, names and values, in bytes.
pub const XATTR_BYTES_MAX: usize = 64 * 1024;
/// A store that is fuller than this gets no new chunks, in thousandths of its capacity.
pub const FULL_PERMILLE: u64 = 950;
/// Whether a store gets new chunks of up to `chunk_bytes`. `capacity` is what it may use in all, `used` what
/// it uses, in bytes.
pub const fn has_space(capacity: u64, used: u64, chunk_bytes: u64) -> bool {
    let is_full = used as u128 * 1000 >= capacity as u128 * FULL_PERMILLE as u128;
    !is_full && capacity.saturating_sub(used) / 2 >= chunk_bytes
}
/// Replicas of a chunk, unless the directory's policy says otherwise.
pub const REPLICATION_DEFAULT: u8 = 3;
/// Maximum number of replicas of a chunk.
pub const REPLICATION_MAX: u8 = 5;
/// The masters never reduce a chunk to fewer live replicas than this, or than configured if that is less.
pub const MIN_REPLICAS: usize = 2;
/// Maximum number of entries in one page of a listing.
pub const LIST_PAGE_MAX: u32 = 4096;
/// Soft limit on the size of a listing page, in bytes: a page that exceeds it gets no further entry.
pub const PAGE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum number of chunks in one page of a file's layout.
pub const LAYOUT_PAGE_MAX: u32 = 1024;
/// Maximum length of the text in a refusal or in a response to an administrator, in bytes.
pub const TEXT_BYTES_MAX: usize = 1024;

/// Maximum number of changes that a client has in flight at the masters.
pub const CLIENT_WINDOW: u64 = 256;
/// Replaces `CLIENT_WINDOW` while a client returns directory delegations. It is larger because other clients,
/// and the client's own changes, may be waiting for the return.
pub const CLIENT_RETURN_WINDOW: u64 = 500;
/// Maximum number of replies that the masters cache per client to deduplicate retries.
pub const CLIENT_ANSWERS_MAX: u64 = 512;
/// How long the masters remember a client after its last change, in milliseconds.
pub const CLIENT_ANSWERS_MS: u64 = 3_600_000;
/// How long a client retries a metadata change, in milliseconds. Later, the masters may have evicted the
/// cached reply and would apply the change twice.
pub const CHANGE_RETRY_MS: u64 = 3_000_000;
/// Maximum number of writes that a client has in flight to one chunk.
pub const CHUNK_CLIENT_WINDOW: u64 = 64;
/// Maximum number of replies that a chunk caches per client to deduplicate retries.
pub const CHUNK_ANSWERS_MAX: usize = 256;
/// Maximum number of uncommitted writes of a chunk; its primary refuses more with `Busy`.
pub const CHUNK_WINDOW: usize = 128;
/// A chunk's commit point is logged after at most this many writes. After a restart, a replica may not know
/// whether this many records, plus those in flight, are committed.
pub const COMMIT_LOGGED_EVERY: u64 = 1024;
/// Maximum number of records that a replica has after its last known commit point.
pub const TAIL_MAX: usize = COMMIT_LOGGED_EVERY as usize + 4 * CHUNK_WINDOW;
/// Maximum number of requests that wait for a chunk's configuration or takeover.
pub const CHUNK_WAITING_MAX: usize = 256;
/// A chunk keeps the cached replies of this many most recent writers without a time limit.
pub const CHUNK_CLIENTS_MAX: usize = 64;
/// Minimum time for which a chunk keeps a client's cached replies after its last write, in milliseconds.
pub const CHUNK_ANSWERS_MS: u64 = 300_000;
/// How long a client retries a write, in milliseconds. Later, the chunk may have evicted the cached reply and
/// would apply the write twice.
pub const CLIENT_RETRY_MS: u64 = 240_000;
/// Maximum number of cached replies of a chunk, over all clients. At the limit the chunk refuses writes that
/// need another entry, and appends go to the next chunk.
pub const CHUNK_ANSWERS_KEPT: usize = 6144;

/// Maximum size of the staged fragments of a store, whose `Write` has not come yet, in bytes.
pub const STAGED_BYTES_MAX: usize = 256 * 1024 * 1024;
/// How long a store keeps a staged fragment without its `Write`, in milliseconds.
pub const STAGED_MS: u64 = 60_000;
/// Maximum size of the answers that a client has not read yet, in bytes. Above it, a master or store reads no
/// further requests from this client.
pub const CONN_ANSWERS_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Maximum size of the answers that all clients of a store have not read yet, in bytes. Above it, further
/// reads wait until clients have read some.
pub const ANSWERS_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Longest time for which a read waits because of `ANSWERS_BYTES_MAX`, in milliseconds.
pub const ANSWERS_WAIT_MS: u64 = 500;
/// Maximum size of the queue of a connection, in bytes. A master or store closes a connection that exceeds
/// it.
pub const CONN_QUEUE_BYTES_MAX: usize = 128 * 1024 * 1024;
/// Maximum number of connections of one port.
pub const CONNS_MAX: usize = 4096;
/// Maximum number of local connections to a store's socket. The store closes further ones at once, and these
/// clients read over the network.
pub const LOCAL_CONNS_MAX: usize = 1024;

/// Default size of a segment of a store's log, in bytes.
pub const LOG_SEGMENT_BYTES: u64 = 64 * 1024 * 1024;
/// Number of segments in the ring of a store's log.
pub const LOG_SEGMENTS: u64 = 4;
/// Maximum size of a batch of log records, in bytes.
pub const LOG_BATCH_BYTES_MAX: usize = 2 * 1024 * 1024;
/// A segment of extents that has been empty for this time returns its space to the host's file system. In
/// milliseconds.
pub const RELEASE_MS: u64 = 60_000;
/// Default size of a segment of extents, in bytes.
pub const EXTENT_SEGMENT_BYTES: u64 = 256 * 1024 * 1024;
/// Space that a store reserves for writes that a primary has already admitted, in bytes (a quarter of a
/// segment, if that is less). Without it, such a write could fail when the disk becomes full.
pub const PROMISED_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// Space in its file system that a store leaves free, in bytes (an eighth of a small file system). Below it,
/// the store allocates no new extents, so that other programs on this disk, such as a master, can go on.
pub const DISK_RESERVE_BYTES: u64 = 256 * 1024 * 1024;

/// Interval between the heartbeats of a chunkserver to the masters, in milliseconds.
pub const HEARTBEAT_MS: u64 = 250;
/// A store waits this long for the answer to a heartbeat, and sends no other one meanwhile.
pub const HEARTBEAT_WAIT_MS: u64 = 1000;
/// Heartbeat interval while chunks are being copied to the chunkserver, in milliseconds. Heartbeat replies
/// assign the next copies, and a small chunk takes less than `HEARTBEAT_MS`.
pub const HEARTBEAT_COPYING_MS: u64 = 40;
/// Length of a store's lease ("session"), in milliseconds.
pub const SESSION_MS: u64 = 2100;
/// Allowance for clocks that run at different rates, in percent of a lease.
pub const DRIFT_PERCENT: u64 = 5;
/// Allowance for the time that the leading master needs to confirm that it still leads, before it renews a
/// lease, in milliseconds.
pub const RENEWAL_BATCH_MS: u64 = 100;
/// If a chunk's handle was allocated longer ago than this, a store checks with the masters before it creates
/// the chunk for a client or peer. Tombstones of deleted chunks can therefore expire after this time. In
/// milliseconds.
pub const HORIZON_MS: u64 = 600_000;
/// How long the masters remember which files clients have changed, in milliseconds. It must be longer than
/// kernels cache names and attributes for a mount.
pub const CHANGES_KEPT_MS: u64 = 4000;
/// The lease of a chunk's primary in the responses of `cairn node`, in milliseconds. Real chunks have no
/// lease: the epoch names the primary, and the lease of its store ends its right to serve.
pub const CHUNK_LEASE_MS: u64 = 60_000;
/// Interval between Raft heartbeats, in milliseconds.
pub const RAFT_HEARTBEAT_MS: u64 = 100;
/// If nothing comes from the leading master for this time while a request is open, the other masters are
/// asked, too. A client that has just heard from the leader waits longer. In milliseconds.
pub const MASTER_SILENT_MS: u64 = 3 * RAFT_HEARTBEAT_MS;
/// The leader sends a client a notice when a request has waited for its turn for this time, in milliseconds.
pub const QUEUE_NOTICE_AFTER_MS: u64 = 400;
/// The leader repeats its notice to a waiting client no sooner than after this time, in milliseconds.
pub const QUEUE_NOTICE_MS: u64 = 1000;
/// Shortest election timeout, in milliseconds. A follower begins an election this long after the leader's
/// lease (`ELECTION_MS_MAX`) has ended, so 750-900 ms after it last heard from the leader. It does not wait
/// if it sees that the leader's process has exited.
pub const ELECTION_MS_MIN: u64 = 300;
/// Longest election timeout, and length of the Raft leader's lease, in milliseconds.
pub const ELECTION_MS_MAX: u64 = 450;
/// Length of the lease on a mount's metadata cache, in milliseconds. Changes by other clients wait at most
/// this long for an unresponsive mount.
pub const CACHE_MS: u64 = 400;
/// Allowance for a round of votes, in milliseconds.
pub const VOTE_MS: u64 = 300;
/// Allowance for the first commit of a new leader, in milliseconds.
pub const FIRST_COMMIT_MS: u64 = 300;
/// A client gives up an attempt of a write when the store has made no progress for this time, in milliseconds.
pub const WRITE_SILENT_MS: u64 = 700;
/// A store breaks a chain when the next one has made no progress for this time, in milliseconds.
pub const CHAIN_SILENT_MS: u64 = 600;
/// A primary reports a secondary that has made no progress for this time, in milliseconds.
pub const APPLY_TIMEOUT_MS: u64 = 500;
/// Replaces `APPLY_TIMEOUT_MS` while the secondary makes progress only with other chunks. Its notices may be
/// on their way, and stores of earlier builds send none.
pub const BUSY_TIMEOUT_MS: u64 = 2000;
/// How long a store may be down before its chunks get other replicas, in milliseconds.
pub const DEAD_MS: u64 = 20_000;
/// Longest maintenance of a server, in milliseconds: a week.
pub const MAINTENANCE_MS_MAX: u64 = 7 * 24 * 3600 * 1000;
/// Maximum number of chunks that are copied to a store at a time.
pub const COPIES_TO_STORE_MAX: usize = 16;
/// Maximum number of chunks that are copied from a store at a time.
pub const COPIES_FROM_STORE_MAX: usize = 16;
/// Lowest rate to which a store limits copies for the sake of its disk, in bytes per second.
pub const COPY_MIN_BYTES_PER_S: u64 = 16 << 20;
/// An attempt to add a replica ends after this time without progress, and a new one begins, possibly on
/// another store. In milliseconds.
pub const REPAIR_ATTEMPT_MS: u64 = 180_000;
/// How long a primary pauses writes for a joining replica that makes no progress, in milliseconds.
pub const WRITE_PAUSE_MS: u64 = 500;
/// Default period in which a store reads and checks all its data, in seconds: 14 days.
pub const SCRUB_PERIOD_S: u64 = 14 * 24 * 3600;
/// Masters, stores and clients avoid a suspected store for at least this time, in milliseconds.
pub const SUSPECTED_MS: u64 = 10_000;
/// A store reports a disk operation that takes longer than this to the masters, in milliseconds.
pub const DISK_LATE_MS: u64 = 100;
/// A store takes itself out of service when a disk operation takes longer than this, unless the disks of too
/// many other stores are slow as well. In milliseconds.
pub const SELF_FENCE_MS: u64 = 300;
/// A disk operation that takes longer than this counts as hung, in milliseconds.
pub const DISK_HUNG_MS: u64 = 1000;
/// A leading master transfers leadership when its disk has completed nothing for this time, in milliseconds.
pub const HANDOVER_MS: u64 = 300;
/// Default time without progress after which a client gives up a request, in milliseconds.
pub const CLIENT_DEADLINE_MS: u64 = 30_000;
/// Default time that deleted files stay in the trash, in milliseconds.
pub const TRASH_MS: u64 = 24 * 3600 * 1000;
/// How long an orphan (an open file without a name) is kept after a client last renewed it, in milliseconds.
pub const ORPHAN_MS: u64 = 600 * 1000;
/// How long an orphan is kept if no client has ever renewed it, in milliseconds.
pub const ORPHAN_UNEXTENDED_MS: u64 = 60 * 1000;
/// Replaces `ORPHAN_UNEXTENDED_MS` while a writer waits for space, and is also the minimum time in the trash.
/// Mounts renew their open files four times in this period; mounts of earlier builds do so every 15 s.
pub const ORPHAN_UNEXTENDED_FULL_MS: u64 = 20 * 1000;
/// A client loses its lock delegations when the masters have not heard from it for this time, in
/// milliseconds. The client itself counts `DRIFT_PERCENT` less.
pub const LOCK_LEASE_MS: u64 = 15_000;
/// Timeout of a long poll about locks, after which the master replies that nothing has changed, in
/// milliseconds.
pub const LOCK_WAIT_MS: u64 = 500;
/// How long a client may take to return a recalled directory delegation, in milliseconds. The client must
/// first flush its new files, which may have to wait for a store to restart.
pub const DELEGATION_RETURN_MS: u64 = 600_000;
/// Maximum number of clients with lock delegations.
pub const HOLDERS_MAX: usize = 65_536;
/// Maximum number of files in which one client has lock delegations.
pub const HOLDER_CLAIMS_MAX: u32 = 65_536;
/// Maximum number of ranges that are delegated to one client in one file.
pub const CLAIM_RANGES_MAX: usize = 1024;
/// The masters remember this many ranges of silent clients, which can have them back. Most claims are one range.
pub const LAPSED_RANGES_MAX: usize = 131_072;
/// Masters and stores keep this many fences of lock holders, and as many fences of workers. The oldest is
/// evicted first.
pub const FENCES_MAX: usize = 8192;
/// Maximum number of replica removals in one response to a heartbeat.
pub const REMOVALS_MAX: usize = 1024;
/// Maximum number of chunks in one message of a store to masters that are being recovered.
pub const REPORTED_CHUNKS_MAX: usize = 512;
/// Maximum number of clones in progress.
pub const CLONES_MAX: usize = 4096;
/// A clone that is not finished within this time is given up, in milliseconds of the masters' log time.
pub const CLONE_MS: u64 = 120_000;
/// Maximum number of snapshots in a cluster.
pub const SNAPSHOTS_MAX: usize = 1024;
/// Maximum number of stores in a cluster.
pub const STORES_MAX: usize = 16_384;
/// Replaces `STORES_MAX` while there are masters or stores of earlier builds, which need the whole store
/// table in the answer to one heartbeat.
pub const WHOLE_TABLE_STORES_MAX: usize = 4096;

/// When masters are recovered from a backup, the Raft term grows by this number: an upper bound for the terms
/// since that backup. A store remembers the term of the leader that it last followed.
pub const RECOVERY_TERMS: u64 = 1_000_000;
/// Length of a lease as the store counts it from sending the heartbeat, in milliseconds.
pub const SESSION_HELD_MS: u64 = SESSION_MS * (100 - DRIFT_PERCENT) / 100;

/// Time after a truncation by which every store has either lost its lease or learned of the truncation from a
/// renewal. In milliseconds of a client's clock.
pub const CUT_KNOWN_MS: u64 = SESSION_MS * (100 + DRIFT_PERCENT) / 100;

const _: () = assert!(WRITE_BYTES_MAX <= PIECE_BYTES_MAX * PIECES_MAX);
const _: () = assert!(INLINE_BYTES_MAX <= PIECE_BYTES_MAX);
const _: () = assert!(PIECE_BYTES_MAX.is_multiple_of(BLOCK_BYTES));
const _: () = assert!(CHUNK_BYTES_MAX.is_multiple_of(WRITE_BYTES_MAX as u64));
const _: () = assert!(WRITE_BYTES_MAX as u64 <= CHUNK_BYTES_MAX);
const _: () = assert!(LOG_BATCH_BYTES_MAX > 4 * INLINE_BYTES_MAX);
const _: () = assert!(LOG_SEGMENT_BYTES > 4 * LOG_BATCH_BYTES_MAX as u64);
// The masters cache the replies to all requests that a client can have in flight.
const _: () = assert!(CLIENT_WINDOW < CLIENT_RETURN_WINDOW && CLIENT_RETURN_WINDOW < CLIENT_ANSWERS_MAX);
const _: () = assert!((CHUNK_CLIENT_WINDOW as usize) < CHUNK_ANSWERS_MAX);
// A client stops retrying before chunks or masters evict the cached reply. The margin covers network delay
// and clock drift.
const _: () = assert!(CLIENT_DEADLINE_MS < CLIENT_RETRY_MS && CLIENT_RETRY_MS <= CHUNK_ANSWERS_MS / 5 * 4);
const _: () = assert!(CLIENT_DEADLINE_MS < CHANGE_RETRY_MS && CHANGE_RETRY_MS <= CLIENT_ANSWERS_MS / 6 * 5);
// Data stays available during an election: a store's remaining lease outlasts the election and the new
// leader's first commit. This does not hold with a `time_scale` above 1, which stretches elections but not
// leases.
const _: () = assert!(
    SESSION_HELD_MS - HEARTBEAT_MS - RENEWAL_BATCH_MS > 2 * ELECTION_MS_MAX + VOTE_MS + FIRST_COMMIT_MS
);
const _: () = assert!(RAFT_HEARTBEAT_MS * 3 <= ELECTION_MS_MIN);
const _: () =
    assert!(ORPHAN_UNEXTENDED_MS <= ORPHAN_MS && ORPHAN_UNEXTENDED_MS / 4 < ORPHAN_UNEXTENDED_FULL_MS);
// A writer that was refused for lack of space waits until files without names and their chunks are deleted.
const _: () = assert!(ORPHAN_UNEXTENDED_FULL_MS + 2 * SESSION_MS < CLIENT_DEADLINE_MS);
// A change of the leading master costs no client its locks: a client reaches the masters several times within
// its lease.
const _: () = assert!(
    LOCK_LEASE_MS * (100 - DRIFT_PERCENT) / 100
        > 4 * (LOCK_WAIT_MS + 2 * ELECTION_MS_MAX + VOTE_MS + FIRST_COMMIT_MS)
);
