//! The masters' metadata: a deterministic state machine without I/O.
//!
//! All changes go through `Metadata::apply`. The result depends only on the state and the entry, which
//! contains the time and a random number, so all masters that apply the same log have the same state. Cloning
//! takes constant time, because all large maps share their structure.
//!
//! This crate does not know Raft, sockets, clocks or files.

mod access;
mod answers;
mod chunks;
mod image;
pub mod leader;
mod namespace;
mod objects;
mod replicas;
mod requests;
mod sharing;
mod snapshots;
mod tree;

pub use access::{Access, ClientRecord, MemberRecord, RecoveredMaster};
pub use chunks::Chunk;
pub use chunks::placement;
pub use chunks::stores::{StoreRecord, StoreState};
pub use image::backup;
pub use image::recovery;
pub use image::{PART_BYTES_MAX, bounded_parts};
pub use leader::decisions::Decision;
pub use leader::failure_detector::{FailureDetector, FailureReport, StoreLiveness, Verdict};
pub use leader::health::{COPIES_FIRST, CORRUPTION_MS, LeaderView, MasterView, OLD_COPY_DOWN, REPLICA_DOWN};
pub use leader::members;
pub use namespace::trash::{CROWDED_PER_MILLE, open_before};
pub use replicas::repair::{Repair, RepairCursor};
pub use requests::command;
pub use requests::command::{
    AccessCommand, AuthorityKey, Command, ExpiredBefore, Founder, LogCommand, Reply,
};
pub use requests::{
    Answerer, Asker, Audit, DelegationConflict, Description, Limits, Need, describe, describe_mutation,
};
pub use sharing::cached_places::{CachedPlace, Found, PlaceKind};
pub use sharing::locks::LockConflict;
pub use sharing::truncations::RecentTruncations;
pub use tree::inode::{Body, Inode};

use common::limits::PAGE_BYTES_MAX;
use common::wire::chunk_master::{ReplicaRemoval, StoreDetails, StoreReply};
use common::wire::client_master::{MasterReply, Policy, Quota};
use common::{ChunkHandle, ClientId, Epoch, FileId, Lockable, Refusal, ServerId, SessionId, StoreId};
use imbl::OrdMap;
use snapshots::Snapshot;
use std::collections::{BTreeMap, BTreeSet};
use tree::Tree;
use tree::name::Name;
use tree::packed::{Number, Packed};

/// The latest state machine version that this build knows. A version defines what each entry does to the
/// state, placement included, and what the reply is. To change that, increase this number, and keep the old
/// behaviour for entries before (`Metadata::rules`): masters with different builds, and masters that start
/// from Raft snapshots of different age, must reach the same state.
pub const RULES: u16 = 10;

/// The requested value, or a refusal.
pub type Answer<T> = Result<T, Refusal>;

/// The root directory.
pub const ROOT: FileId = FileId::ROOT;

/// The whole state of the masters.
#[derive(Clone, Debug)]
pub struct Metadata {
    /// The state machine version in effect. It is 0, which means the same as 1, until the masters of a new
    /// cluster have agreed on one.
    rules: u16,
    /// The log's time in nanoseconds. Only the stamps of entries advance it.
    clock_ns: u64,
    /// The number of applied entries, and a digest of all replies to them. Equal on all masters.
    applied: u64,
    digest: u64,
    /// Number of entries and digest at the last multiple of `DIGEST_EVERY`.
    fixed_digest: (u64, u64),
    /// Increases when a cluster is recovered from one master or a backup.
    generation: u16,
    next_file: u64,
    next_chunk: u64,
    next_store: u32,
    next_server: u32,
    next_session: u64,
    next_set: u32,
    /// Increases with every change of the store table that clients can see.
    table: u64,
    tree: Tree,
    /// The policies that files were created with, by number. They are kept for good, since few are different.
    file_policies: OrdMap<u32, Policy>,
    file_policy_ids: OrdMap<Policy, u32>,
    chunks: Packed<ChunkHandle, Chunk>,
    /// The chunks of each replica set.
    chunk_index: chunks::index::ChunkIndex,
    /// Replica sets by number, so that a chunk refers to its replicas with 4 bytes.
    sets: OrdMap<u32, Vec<StoreId>>,
    set_ids: OrdMap<Vec<StoreId>, u32>,
    /// Pairs of stores that belong to the same replica set (`chunks::placement::SCATTER_WIDTH`).
    partners: OrdMap<(StoreId, StoreId), ()>,
    stores: OrdMap<StoreId, StoreRecord>,
    /// What stores have reported of their hosts, directories and disks.
    details: OrdMap<StoreId, StoreDetails>,
    /// How far their logs have come.
    positions: chunks::store_positions::StorePositions,
    servers: OrdMap<u128, ServerId>,
    clients: OrdMap<ClientId, answers::exactly_once::ClientAnswers>,
    /// The entries of the trash by their files.
    trashed: OrdMap<(FileId, u64), ()>,
    trash: OrdMap<(u64, FileId), namespace::trash::Trashed>,
    /// Trash from before this log time cannot be restored, and is deleted in bounded steps.
    emptied_ns: u64,
    /// Files without a name that are kept for now.
    unnamed: namespace::trash::Unnamed,
    /// Replicas that were removed from a chunk while their store had this lease, under which it might still
    /// serve them. An entry stays until the store confirms the removal or the lease ends.
    unconfirmed_removals: OrdMap<(StoreId, ChunkHandle), (Epoch, SessionId)>,
    /// Copies from before this epoch, which stores must delete. An entry stays until the store confirms it.
    deletions: OrdMap<(StoreId, ChunkHandle), Epoch>,
    /// `unconfirmed_removals` by chunk: the stores that a new epoch has to wait for.
    removed: OrdMap<(ChunkHandle, StoreId), SessionId>,
    /// Servers that are drained.
    draining: OrdMap<ServerId, ()>,
    /// Servers in maintenance, and the log time at which that ends.
    maintained: OrdMap<ServerId, u64>,
    /// The size of a cluster that is small on purpose.
    accepted_size: Option<chunks::stores::AcceptedSize>,
    /// Quotas of directories.
    quotas: OrdMap<FileId, Quota>,
    /// Stores that never come back: declared lost, or removed from the list.
    declared_lost: OrdMap<StoreId, ()>,
    /// Chunks that are being moved, and the store that each leaves.
    moving: OrdMap<ChunkHandle, StoreId>,
    /// Attempts to add replicas.
    repairs: OrdMap<ChunkHandle, Repair>,
    next_attempt: u64,
    /// Stores that may hold an old copy of a chunk of which they are no replica.
    old_copies: OrdMap<(ChunkHandle, StoreId), ()>,
    /// Snapshots by number.
    snapshots: OrdMap<u64, Snapshot>,
    next_snapshot: u64,
    /// Chunks that only snapshots need, with the number of the latest snapshot that does.
    kept: OrdMap<(u64, ChunkHandle), ()>,
    /// The fork that replaces a chunk in snapshots, up to the one with this number; and the reverse.
    forks: OrdMap<(ChunkHandle, u64), ChunkHandle>,
    fork_of: OrdMap<ChunkHandle, (ChunkHandle, u64)>,
    /// Unfinished forks for snapshots, and all stores that may hold an unfinished fork.
    forking: OrdMap<ChunkHandle, snapshots::Forking>,
    forking_at: OrdMap<(ChunkHandle, StoreId), ()>,
    /// Unfinished clones, by the handle of the fork.
    clones: OrdMap<ChunkHandle, namespace::clones::Cloning>,
    /// Clients that may have lock delegations, the delegations, and the same by client.
    holders: OrdMap<ClientId, sharing::locks::Holder>,
    claims: OrdMap<(Lockable, ClientId), sharing::locks::Claim>,
    claimed: OrdMap<(ClientId, Lockable), ()>,
    /// Log time at which a client last had to return a delegation.
    contended: OrdMap<Lockable, u64>,
    /// Delegations of directories.
    delegations: sharing::delegations::Delegations,
    /// Certificates and their members.
    access: Access,
    /// For an inode without a name: the nearest directory above it that a client was limited to when the inode
    /// lost its name. Empty while no client is limited.
    homes: OrdMap<FileId, FileId>,
    /// Files whose data changes without a report.
    overwriting: sharing::overwriting::Overwriting,
    /// Recent truncations.
    recent_truncations: RecentTruncations,
    /// Recent changes by clients.
    recent_changes: sharing::changes::RecentChanges,
}

impl Number for FileId {
    fn number(self) -> u64 {
        self.0
    }
    fn of(number: u64) -> FileId {
        FileId(number)
    }
}

impl Number for ChunkHandle {
    fn number(self) -> u64 {
        self.0
    }
    fn of(number: u64) -> ChunkHandle {
        ChunkHandle(number)
    }
}

/// The digest is kept at each multiple of this many entries, so that masters can be compared.
pub const DIGEST_EVERY: u64 = 256;

impl Default for Metadata {
    fn default() -> Self {
        Metadata::new()
    }
}

impl Metadata {
    /// The state before the first entry: an empty root.
    pub fn new() -> Metadata {
        Metadata {
            rules: 0,
            clock_ns: 0,
            emptied_ns: 0,
            applied: 0,
            digest: 0,
            fixed_digest: (0, 0),
            generation: 0,
            next_file: ROOT.0 + 1,
            next_chunk: 1,
            next_store: 1,
            next_server: 1,
            next_session: 1,
            next_set: 1,
            table: 1,
            tree: Tree::new(),
            file_policies: OrdMap::new(),
            file_policy_ids: OrdMap::new(),
            chunks: Packed::new(),
            chunk_index: chunks::index::ChunkIndex::default(),
            sets: OrdMap::new(),
            set_ids: OrdMap::new(),
            partners: OrdMap::new(),
            stores: OrdMap::new(),
            details: OrdMap::new(),
            positions: Default::default(),
            servers: OrdMap::new(),
            clients: OrdMap::new(),
            trash: OrdMap::new(),
            trashed: OrdMap::new(),
            unnamed: namespace::trash::Unnamed::default(),
            unconfirmed_removals: OrdMap::new(),
            deletions: OrdMap::new(),
            removed: OrdMap::new(),
            draining: OrdMap::new(),
            maintained: OrdMap::new(),
            accepted_size: None,
            declared_lost: OrdMap::new(),
            quotas: OrdMap::new(),
            moving: OrdMap::new(),
            repairs: OrdMap::new(),
            next_attempt: 1,
            old_copies: OrdMap::new(),
            snapshots: OrdMap::new(),
            next_snapshot: 1,
            kept: OrdMap::new(),
            forks: OrdMap::new(),
            fork_of: OrdMap::new(),
            forking: OrdMap::new(),
            forking_at: OrdMap::new(),
            clones: OrdMap::new(),
            holders: OrdMap::new(),
            claims: OrdMap::new(),
            claimed: OrdMap::new(),
            contended: OrdMap::new(),
            delegations: sharing::delegations::Delegations::default(),
            access: Access::default(),
            homes: OrdMap::new(),
            overwriting: Default::default(),
            recent_truncations: RecentTruncations::default(),
            recent_changes: Default::default(),
        }
    }

    /// Applies one entry of the log. The same entry on the same state gives the same reply and the same new
    /// state, on every machine.
    pub fn apply(&mut self, entry: &LogCommand) -> Reply {
        // No two entries have the same time.
        self.clock_ns = (self.clock_ns + 1).max(entry.stamp_ns);
        let next = self.next_file;
        if self.end_overwriting() {
            self.remember_changes(Some(ClientId(0)), next);
        }
        let reply = self.dispatch(entry);
        self.remember_changes(entry.command.request().map(|request| request.client), next);
        self.applied += 1;
        self.digest = mix(self.digest, &reply);
        if self.applied.is_multiple_of(DIGEST_EVERY) {
            self.fixed_digest = (self.applied, self.digest);
        }
        reply
    }

    fn dispatch(&mut self, entry: &LogCommand) -> Reply {
        let store = |answer: Answer<_>| Reply::Store(answer.unwrap_or_else(requests::command::refuse_store));
        match &entry.command {
            Command::Mutate { request, lowest, mutation } => {
                Reply::Client(self.mutate_once(entry, *request, *lowest, mutation, None))
            }
            Command::MutateFor { client, request, lowest, mutation } => {
                Reply::Client(self.mutate_for(entry, *client, *request, *lowest, mutation))
            }
            Command::Register(register) => store(self.register(register, None)),
            Command::RegisterBy { server, register } => store(self.register(register, Some(*server))),
            Command::Access(command) => {
                Reply::Client(self.change_access(command).unwrap_or_else(|Refusal { code, about }| {
                    MasterReply::Refused { code, about, leader: None }
                }))
            }
            Command::StoreDown { store: id, session } => store(self.store_down(*id, *session)),
            Command::Usage { stores } => store(self.usage(stores)),
            Command::Confirmed { store: id, session, removals: orders } => {
                store(self.confirmed(*id, *session, orders))
            }
            Command::Reconfigure { handle, epoch, remove, primary } => {
                store(self.reconfigure(*handle, *epoch, remove, *primary))
            }
            Command::Suspect { store: id, suspected } => store(self.set_suspected(*id, *suspected)),
            Command::Seal { handle, epoch, length } => store(self.seal(*handle, *epoch, *length)),
            Command::BeginRepair { handle, epoch } => store(self.begin_repair(*handle, *epoch, entry.salt)),
            Command::Move { handle, epoch, from } => store(self.begin_move(*handle, *epoch, *from)),
            Command::EndMove { handle } => {
                self.moving.remove(handle);
                store(Ok(StoreReply::Done))
            }
            Command::EndRepair { handle, attempt } => store(self.end_repair(*handle, *attempt)),
            Command::Join { handle, epoch, replica: learner, attempt } => {
                store(self.join(*handle, *epoch, *learner, *attempt))
            }
            Command::Fork { handle, epoch } => store(self.begin_fork(*handle, *epoch)),
            Command::Forked { handle, epoch, to, length } => {
                store(self.end_fork(*handle, *epoch, *to, *length))
            }
            Command::Condemn { handle, epoch, store: id } => store(self.condemn(*handle, *epoch, *id)),
            Command::Expire { before, budget } => {
                self.expire(before, *budget, entry.wall_ns);
                Reply::Client(MasterReply::Done)
            }
            Command::StoreDetails { store: id, details } => store(self.know_details(*id, details)),
            Command::StorePosition { store: id, session, position } => {
                store(self.record_position(*id, *session, *position))
            }
            Command::EndLocks { holder } => {
                self.end_locks(*holder);
                Reply::Client(MasterReply::Done)
            }
            Command::EndDelegations { holder } => {
                self.end_delegations(*holder);
                Reply::Client(MasterReply::Done)
            }
            Command::Rules { number } => {
                assert!(*number <= RULES, "the caller stops at a version that this build does not know");
                self.rules = self.rules.max(*number);
                Reply::Client(MasterReply::Done)
            }
        }
    }

    /// The state machine version in effect.
    pub fn rules(&self) -> u16 {
        self.rules
    }

    /// The log's time, in nanoseconds.
    pub fn clock_ns(&self) -> u64 {
        self.clock_ns
    }

    /// Number of entries and digest at the last multiple of `DIGEST_EVERY`.
    pub fn fixed_digest(&self) -> (u64, u64) {
        self.fixed_digest
    }

    /// The number of inodes, of chunks, and of chunks with fewer replicas in service than they want.
    pub fn counts(&self) -> (u64, u64, u64) {
        let degraded = self.replica_counts(|id| self.is_up(id)).into_iter().filter(|c| c.live < c.want);
        (self.tree.inodes.len() as u64, self.chunks.len() as u64, degraded.map(|c| c.chunks).sum())
    }

    /// Panics if an invariant does not hold. For tests and the simulator: it reads the whole state.
    pub fn check(&self) {
        let mut names: BTreeMap<FileId, u32> = BTreeMap::new();
        for ((parent, name), child) in self.tree.dentries.iter() {
            assert!(self.tree.inodes.contains_key(child), "{name:?} names a missing inode");
            assert!(self.tree.is_directory(*parent));
            *names.entry(*child).or_default() += 1;
            assert!(
                self.tree.parents(*child).contains(parent),
                "{name:?}: its directory is missing in the inode"
            );
        }
        for (id, inode) in self.tree.inodes.iter() {
            match &inode.body {
                Body::Directory { entries, directories } => {
                    let range = (id, Name::new(&[]))..=(FileId(id.0 + 1), Name::new(&[]));
                    let count = self.tree.dentries.range(range).filter(|((p, _), _)| *p == id).count();
                    assert_eq!(*entries, count as u64, "{id} counts its entries wrongly");
                    let range = (id, Name::new(&[]))..=(FileId(id.0 + 1), Name::new(&[]));
                    let named = self.tree.dentries.range(range).filter(|((p, _), _)| *p == id);
                    // An inode with several names counts in one directory, once.
                    let mut children: Vec<FileId> = named.map(|(_, child)| *child).collect();
                    let dirs = children.iter().filter(|child| self.tree.is_directory(**child)).count();
                    assert_eq!(*directories, dirs as u64, "{id} counts its directories wrongly");
                    children.sort();
                    children.dedup();
                    let sum = children
                        .into_iter()
                        .filter(|child| self.tree.inodes[child].parent == id)
                        .map(|child| self.tree.weight(child))
                        .fold((0, 0), |sum, w| (sum.0 + w.entries, sum.1 + w.bytes));
                    let totals = self.tree.totals_of(id);
                    assert_eq!((totals.entries, totals.bytes), sum, "{id}: wrong totals");
                }
                Body::File(file) => {
                    file.check();
                    let open = |h| self.chunks.get(&h).is_some_and(|c| !c.sealed);
                    let last = file.parts().last().is_some_and(|p| open(p.handle));
                    assert_eq!(inode.open, last, "{id}: `open` is wrong");
                    for part in file.parts() {
                        if part.handle != ChunkHandle::HOLE {
                            assert_eq!(self.chunks[&part.handle].file, id);
                        }
                    }
                }
                Body::Symlink { .. } | Body::Special { .. } => {}
            }
            let named = names.get(&id).copied().unwrap_or(0);
            assert_eq!(self.tree.names(id), named, "{id}: wrong number of names");
        }
        for (handle, chunk) in self.chunks.iter() {
            let members = self.members_of(chunk);
            assert!(!members.is_empty(), "{handle} has no replicas");
            assert!(members.contains(&chunk.primary), "{handle}: its primary is no replica");
        }
        assert!(self.chunk_index.is_index_of(self.chunks.iter()), "the index of chunks is wrong");
        for (handle, repair) in self.repairs.iter() {
            let chunk = self.chunks.get(handle).expect("what is repaired exists");
            assert_eq!(chunk.epoch, repair.epoch, "{handle}: a repair of an older epoch");
            assert!(
                !self.members_of(chunk).contains(&repair.target),
                "{handle}: the target of a repair is a replica already"
            );
        }
        for (handle, from) in self.moving.iter() {
            let chunk = self.chunks.get(handle).expect("what is moved exists");
            assert!(self.members_of(chunk).contains(from), "{handle} is moved off a store without a replica");
        }
        self.check_snapshots();
        self.check_clones();
        self.check_locks();
        self.check_delegations();
        self.check_homes();
        self.check_objects();
        for (at, file) in self.trash.keys() {
            let named = self.tree.inodes.get(file).is_some_and(|inode| inode.parent != FileId(0));
            let may_be_named = *at > 0 && self.rules >= namespace::trash::NAMES_RULES;
            assert!(!named || may_be_named, "{file} lies in the trash, and has a name");
        }
        let by_file = self.trash.keys().map(|(at, file)| (*file, *at)).collect::<BTreeSet<_>>();
        assert!(self.trashed.keys().eq(by_file.iter()), "the index of the trash is wrong");
        for (store, handle) in self.unconfirmed_removals.keys() {
            if let Some(chunk) = self.chunks.get(handle) {
                assert!(
                    !self.members_of(chunk).contains(store),
                    "{store} is a replica of {handle}, but shall give it up"
                );
            }
        }
    }

    /// The instructions that a store has not confirmed yet, at most `limit`: first removals, then deletions.
    /// Also says whether these are all removals, because the store's lease is extended only then. Deletions
    /// can wait.
    pub fn removals_for(&self, store: StoreId, limit: usize) -> (Vec<ReplicaRemoval>, bool) {
        let range = (store, ChunkHandle(0))..=(store, ChunkHandle(u64::MAX));
        let removals = self.unconfirmed_removals.range(range.clone());
        let mut removals = removals.map(|((_, handle), (epoch, _))| ReplicaRemoval {
            handle: *handle,
            epoch: *epoch,
            discard: false,
        });
        let mut instructions: Vec<ReplicaRemoval> = removals.by_ref().take(limit).collect();
        let all = removals.next().is_none();
        let deletions = self.deletions.range(range).take(limit - instructions.len());
        instructions.extend(deletions.map(|((_, handle), epoch)| ReplicaRemoval {
            handle: *handle,
            epoch: *epoch,
            discard: true,
        }));
        (instructions, all)
    }

    /// Stores that were removed from a chunk and may still serve it, and the leases under which they may.
    pub fn removed_from(&self, handle: ChunkHandle) -> Vec<(StoreId, SessionId)> {
        let range = (handle, StoreId(0))..=(handle, StoreId(u32::MAX));
        self.removed.range(range).map(|((_, store), session)| (*store, *session)).collect()
    }
}

fn mix(digest: u64, reply: &Reply) -> u64 {
    let crc = common::checksum::crc32c(&common::wire::to_vec(reply)) as u64;
    (digest.rotate_left(7) ^ crc).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// The entries that fit on a page: at most `limit`, and none that begins beyond `PAGE_BYTES_MAX`.
pub(crate) fn page<T>(all: impl Iterator<Item = T>, limit: usize, bytes: impl Fn(&T) -> usize) -> Vec<T> {
    /// Upper bound for the fields of fixed length in an entry.
    const ENTRY_BYTES: usize = 128;
    let mut taken = 0;
    let fits = |entry: &T| {
        let before = taken;
        taken += bytes(entry) + ENTRY_BYTES;
        before <= PAGE_BYTES_MAX
    };
    all.take(limit).take_while(fits).collect()
}
