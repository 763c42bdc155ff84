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
pub mod events;
mod image;
pub mod leader;
pub mod legacy;
mod namespace;
mod objects;
pub mod planner;
mod policies;
mod replicas;
mod requests;
mod sharing;
mod small_map;
mod snapshots;
mod stores;
mod strips;
mod tiers;
mod tree;

pub use access::{Access, ClientRecord, MemberRecord, RecoveredMaster};
pub use chunks::attempts::RepairAttempt;
pub use chunks::holders::ChunkStores;
pub use chunks::jobs::CodingJob;
pub use chunks::placement;
pub use chunks::record::Chunk;
pub use chunks::removals::Removals;
pub use image::pages::Page;
pub use image::saved_pages::{CommitStep, PageList, PageLocation, SavedPages};
pub use image::{PART_BYTES_MAX, backup, bounded_parts, disk_budget, recovery};
pub use leader::decisions::Decision;
pub use leader::failure_detector::{FailureDetector, FailureKind, StoreLiveness, Verdict};
pub use leader::health::conditions::StoreConditions;
pub use leader::health::findings;
pub use leader::health::{CORRUPTION_WINDOW_MS, HealthCheck, LeaderView, MasterView};
pub use leader::members;
pub use namespace::ledger::crowded::{ReclaimFinding, ReclaimSearch};
pub use namespace::sizes::{largest_entries, paths_of_directories};
pub use namespace::unnamed::{orphan_cutoff_ns, report_cutoff_ns};
pub use policies::survey::survey_policies;
pub use requests::command;
pub use requests::command::{
    AccessCommand, AuthorityKey, Command, ExpiryCutoffs, InitialMember, JobPlan, LogCommand, NewEvent,
    Reclaim, Reply,
};
pub use requests::{
    Answerer, ClientScope, DelegationConflict, Description, Need, Requester, describe, describe_mutation,
};
pub use sharing::cached_places::{AffectedEntry, CacheEffect, CacheableLookup};
pub use sharing::locks::{LockConflict, Locks};
pub use sharing::truncations::RecentTruncations;
pub use snapshots::comparison::Comparison;
pub use stores::fullness::CROWDED_PER_MILLE;
pub use stores::{StoreRecord, StoreState, Stores};
pub use strips::policy::erasure_report;
pub use tree::inode::{Body, Inode};

use chunks::attempts::{AttemptTables, RepairAttempts};
use chunks::table::{ChunkTables, Chunks};
use common::limits::PAGE_BYTES_MAX;
use common::wire::chunk_master::StoreReply;
use common::wire::client_master::{MasterReply, Quota};
use common::wire::erasure::ErasurePolicy;
use common::wire::space::ColdPolicy;
use common::{ChunkHandle, Code, Feature, FileId, Principal, Refusal, Rules};
use imbl::OrdMap;
use namespace::ledger::books::Ledger;
use namespace::trash::Trash;
use namespace::unnamed::UnnamedFiles;
use snapshots::table::{SnapshotTables, Snapshots};
use std::collections::BTreeMap;
use stores::StoreTables;
use tree::Tree;
use tree::names::Dentry;
use tree::packed::Number;
use tree::policies::FilePolicies;

/// The latest state machine version that this build knows. `common::rules` says what each version is.
pub const RULES: u16 = Rules::LATEST.0;

pub type Answer<T> = Result<T, Refusal>;

pub const ROOT: FileId = FileId::ROOT;

/// The whole state of the masters, with the operations that span several components. Each component keeps its
/// tables private, and gets the other components that it needs as arguments.
#[derive(Clone, Debug)]
pub struct Metadata {
    /// The state machine version in effect. It is 0, which means the same as 1, until the masters of a new
    /// cluster have agreed on one.
    rules: Rules,
    /// The log's time in nanoseconds. Only the stamps of entries advance it.
    clock_ns: u64,
    /// The number of applied entries, and a digest of all replies to them. Equal on all masters.
    applied_entries: u64,
    digest: u64,
    /// Number of entries and digest at the last multiple of `DIGEST_EVERY_ENTRIES`.
    checkpoint_digest: (u64, u64),
    /// Increases when a cluster is recovered from one master or a backup.
    generation: u16,
    next_file: u64,
    tree: Tree,
    file_policies: FilePolicies,
    quotas: OrdMap<FileId, Quota>,
    trash: Trash,
    unnamed: UnnamedFiles,
    ledger: Ledger,
    /// For each unnamed inode, the nearest client root above it when it lost its name. Empty while no client
    /// is limited.
    orphan_roots: OrdMap<FileId, FileId>,
    stores: Stores,
    chunks: Chunks,
    removals: Removals,
    repairs: RepairAttempts,
    jobs: chunks::jobs::CodingJobs,
    /// The erasure policies of directories, which the files below them inherit.
    erasure_policies: OrdMap<FileId, ErasurePolicy>,
    cold_policies: OrdMap<FileId, ColdPolicy>,
    snapshots: Snapshots,
    retention: snapshots::retention::Retention,
    lifecycles: objects::lifecycle::Lifecycles,
    /// Unfinished clones, by the handle of the fork.
    clones: OrdMap<ChunkHandle, namespace::clones::PendingClone>,
    clients: answers::exactly_once::AnswerCache,
    locks: Locks,
    delegations: sharing::delegations::Delegations,
    access: Access,
    overwriting: sharing::overwriting::OverwritePeriods,
    recent_truncations: RecentTruncations,
    recent_changes: sharing::changes::RecentChanges,
    events: events::Events,
    load_history: events::LoadHistory,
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
pub const DIGEST_EVERY_ENTRIES: u64 = 256;

impl Default for Metadata {
    fn default() -> Self {
        Metadata::new()
    }
}

impl Metadata {
    /// The state before the first entry: an empty root.
    pub fn new() -> Metadata {
        let stores =
            StoreTables { next_store: 1, next_server: 1, next_session: 1, version: 1, ..Default::default() };
        Metadata {
            rules: Rules::default(),
            clock_ns: 0,
            applied_entries: 0,
            digest: 0,
            checkpoint_digest: (0, 0),
            generation: 0,
            next_file: ROOT.0 + 1,
            tree: Tree::new(),
            file_policies: Default::default(),
            quotas: OrdMap::new(),
            trash: Trash::default(),
            unnamed: UnnamedFiles::default(),
            ledger: Ledger::default(),
            orphan_roots: OrdMap::new(),
            stores: Stores::restore(stores),
            chunks: Chunks::restore(ChunkTables::new()).expect("empty tables are consistent"),
            jobs: Default::default(),
            erasure_policies: OrdMap::new(),
            cold_policies: OrdMap::new(),
            removals: Removals::default(),
            repairs: RepairAttempts::restore(AttemptTables { next_attempt: 1, ..Default::default() }),
            snapshots: Snapshots::restore(SnapshotTables { next_snapshot: 1, ..Default::default() }),
            retention: Default::default(),
            lifecycles: Default::default(),
            clones: OrdMap::new(),
            clients: Default::default(),
            locks: Locks::default(),
            delegations: Default::default(),
            access: Access::default(),
            overwriting: Default::default(),
            recent_truncations: RecentTruncations::default(),
            recent_changes: Default::default(),
            events: Default::default(),
            load_history: Default::default(),
        }
    }

    /// Applies one entry of the log. The same entry on the same state gives the same reply and the same new
    /// state, on every machine.
    pub fn apply(&mut self, entry: &LogCommand) -> Reply {
        // No two entries have the same time.
        self.clock_ns = (self.clock_ns + 1).max(entry.log_time_ns);
        let next = self.next_file;
        self.tree.record_data_times(self.has_age_policies());
        if self.end_overwriting() {
            self.remember_changes(Some(requests::command::NO_CLIENT), next);
        }
        let reply = self.dispatch(entry);
        self.settle_ledger();
        self.remember_changes(entry.command.author(), next);
        self.applied_entries += 1;
        self.digest = add_to_digest(self.digest, &reply);
        if self.applied_entries.is_multiple_of(DIGEST_EVERY_ENTRIES) {
            self.checkpoint_digest = (self.applied_entries, self.digest);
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
                Reply::Client(self.mutate_for_limited(entry, *client, *request, *lowest, mutation))
            }
            Command::Register(register) => store(self.register_store(register, None)),
            Command::RegisterBy { server, register } => store(self.register_store(register, Some(*server))),
            Command::Access(command) => {
                if let AccessCommand::Remove { who: Principal::Client(client) } = command {
                    objects::lifecycle::before_removal_of(self, *client);
                }
                Reply::Client(self.change_access(command).unwrap_or_else(|Refusal { code, about }| {
                    MasterReply::Refused { code, about, leader: None }
                }))
            }
            Command::StoreDown { store: id, session } => store(self.end_store_lease(*id, *session)),
            Command::Usage { stores } => store(self.stores.set_usage(stores)),
            Command::Confirmed { store: id, session, removals } => {
                store(self.removals.confirm(&self.stores, *id, *session, removals))
            }
            Command::Reconfigure { handle, epoch, remove, primary } => {
                store(self.reconfigure(*handle, *epoch, remove, *primary))
            }
            Command::Suspect { store: id, suspected } => store(self.stores.set_suspected(*id, *suspected)),
            Command::Seal { handle, epoch, length } => store(self.seal(*handle, *epoch, *length)),
            Command::BeginRepair { handle, epoch } => {
                store(legacy::begin_repair_v13(self, *handle, *epoch, entry.salt))
            }
            Command::Move { handle, epoch, from } => store(self.begin_move(*handle, *epoch, *from)),
            Command::EndMove { handle } => {
                self.end_move(*handle);
                store(Ok(StoreReply::Done))
            }
            Command::Copy { handle, epoch, target, replaces } => {
                store(self.begin_copy(*handle, *epoch, *target, *replaces))
            }
            Command::EndRepair { handle, attempt } => {
                if self.repairs.end(*handle, *attempt).is_some() {
                    // A failed attempt also ends the move that it was part of.
                    self.repairs.end_move(*handle);
                }
                store(Ok(StoreReply::Done))
            }
            Command::Join { handle, epoch, replica, attempt } => {
                store(self.join_replica(*handle, *epoch, *replica, *attempt))
            }
            Command::Recode { handle, epoch, plan } => {
                store(strips::jobs::begin(self, *handle, *epoch, plan))
            }
            Command::Recoded { handle, epoch, store: id, report } => {
                store(strips::jobs::on_report(self, *handle, *epoch, *id, *report))
            }
            Command::Overwritten { handle } => {
                self.on_overwritten(*handle);
                store(Ok(StoreReply::Done))
            }
            Command::Fork { handle, epoch } => store(self.begin_fork(*handle, *epoch)),
            Command::Forked { handle, epoch, to, length } => {
                store(self.end_fork(*handle, *epoch, *to, *length))
            }
            Command::Condemn { handle, epoch, store: id } => {
                store(self.remove_corrupt_replica(*handle, *epoch, *id))
            }
            Command::Expire { before, budget } => {
                self.expire(before, *budget, entry.wall_ns);
                Reply::Client(MasterReply::Done)
            }
            Command::Reclaim(reclaim) => {
                self.reclaim(reclaim);
                Reply::Client(MasterReply::Done)
            }
            Command::StoreDetails { store: id, details } => {
                store(self.stores.record_details(self.rules, *id, details))
            }
            Command::StoreLabel { store: id, label } => {
                store(self.stores.record_label(self.rules, *id, label))
            }
            Command::StorePosition { store: id, session, position } => {
                store(self.stores.record_position(self.rules, *id, *session, *position))
            }
            Command::EndLocks { holder } => {
                self.locks.remove_holder(*holder);
                Reply::Client(MasterReply::Done)
            }
            Command::Fence { holder } => {
                self.locks.fence(*holder);
                Reply::Client(MasterReply::Done)
            }
            Command::EndDelegations { holder } => {
                self.delegations.remove_holder(*holder);
                Reply::Client(MasterReply::Done)
            }
            Command::Event(event) => {
                let NewEvent { note, path, change } = &**event;
                let roots = events::client_roots_above(self, path.as_deref());
                let is_repeated = entry.command.request().is_some_and(|request| self.is_answered(request));
                let reply = match change.clone() {
                    Some(command) => self.dispatch(&LogCommand { command, ..*entry }),
                    None => Reply::Client(MasterReply::Done),
                };
                if !is_repeated && !matches!(reply, Reply::Client(MasterReply::Refused { .. })) {
                    self.events.add(note, roots, entry.wall_ns, self.clock_ns);
                }
                reply
            }
            Command::Load(minute) => {
                self.load_history.add(entry.wall_ns, *minute);
                Reply::Client(MasterReply::Done)
            }
            Command::ScheduledSnapshot { directory, interval, name } => {
                if self.conflict_below(*directory).is_none() {
                    self.take_scheduled_snapshot(*directory, *interval, name, entry.wall_ns);
                }
                Reply::Client(MasterReply::Done)
            }
            Command::ExpireObjects { bucket, revision, deletions } => {
                let answer = objects::lifecycle::expire(self, *bucket, *revision, deletions, entry.wall_ns);
                Reply::Client(answer.unwrap_or_else(|why| MasterReply::refused(why.code, why.about)))
            }
            Command::Rules { number } => {
                assert!(*number <= RULES, "the caller stops at a version that this build does not know");
                if Rules(*number).has(Feature::GuardedTransfers) && !self.has(Feature::GuardedTransfers) {
                    // Nothing has recorded whether others have written beside them.
                    self.retention.forbid_resuming();
                }
                self.rules = Rules(self.rules.0.max(*number));
                Reply::Client(MasterReply::Done)
            }
        }
    }

    /// The state machine version in effect.
    pub fn rules(&self) -> u16 {
        self.rules.0
    }

    /// Whether the state machine version in effect has a feature.
    pub fn has(&self, feature: Feature) -> bool {
        self.rules.has(feature)
    }

    /// The log's time, in nanoseconds.
    pub fn clock_ns(&self) -> u64 {
        self.clock_ns
    }

    /// Number of entries and digest at the last multiple of `DIGEST_EVERY_ENTRIES`.
    pub fn checkpoint_digest(&self) -> (u64, u64) {
        self.checkpoint_digest
    }

    pub fn locks(&self) -> &Locks {
        &self.locks
    }

    /// The number of inodes, of chunks, and of chunks with fewer replicas in service than they want.
    pub fn inode_and_chunk_counts(&self) -> (u64, u64, u64) {
        let degraded =
            self.replica_counts(|id| self.stores.is_up(id)).into_iter().filter(|c| c.live < c.want);
        (self.tree.inodes().len() as u64, self.chunks.len() as u64, degraded.map(|c| c.chunks).sum())
    }

    /// Panics if an invariant does not hold. For tests and the simulator: it reads the whole state.
    pub fn check(&self) {
        let mut names: BTreeMap<FileId, u32> = BTreeMap::new();
        for Dentry { directory, name, child } in self.tree.dentries().iter() {
            let name = name.escape_ascii();
            assert!(self.tree.inodes().contains_key(&child), "{name} names a missing inode");
            assert!(self.tree.is_directory(directory));
            *names.entry(child).or_default() += 1;
            assert!(
                self.tree.parents(child).contains(&directory),
                "{name}: its directory is missing in the inode"
            );
        }
        for (id, inode) in self.tree.inodes().iter() {
            match &inode.body {
                Body::Directory { entries, directories } => {
                    // An inode with several names counts in one directory, once.
                    let mut children: Vec<FileId> = self.tree.entries(id).map(|(child, _)| child).collect();
                    assert_eq!(*entries, children.len() as u64, "{id} counts its entries wrongly");
                    let dirs = children.iter().filter(|child| self.tree.is_directory(**child)).count();
                    assert_eq!(*directories, dirs as u64, "{id} counts its directories wrongly");
                    common::cold::sort(&mut children);
                    children.dedup();
                    let sum = children
                        .into_iter()
                        .filter(|child| self.tree.inodes()[child].parent == id)
                        .map(|child| self.tree.subtree_totals(child))
                        .fold((0, 0), |sum, w| (sum.0 + w.entries, sum.1 + w.bytes));
                    let totals = self.tree.totals_of(id);
                    assert_eq!((totals.entries, totals.bytes), sum, "{id}: wrong totals");
                }
                Body::File(file) => {
                    file.check();
                    let open = |h| self.chunks.get(&h).is_some_and(|c| !c.sealed);
                    let last = file.parts().last().is_some_and(|p| open(p.handle));
                    assert_eq!(inode.has_open_chunk, last, "{id}: `open` is wrong");
                    for part in file.parts() {
                        if part.handle != ChunkHandle::HOLE {
                            assert_eq!(self.chunks[&part.handle].file, id);
                        }
                    }
                }
                Body::Symlink { .. } | Body::Special { .. } => {}
            }
            let named = names.get(&id).copied().unwrap_or(0);
            assert_eq!(self.tree.link_count(id), named, "{id}: wrong number of names");
        }
        for (handle, chunk) in self.chunks.iter() {
            let members = self.chunks.holders(chunk).stores();
            assert!(!members.is_empty(), "{handle} has no replicas");
            assert!(members.contains(&chunk.primary), "{handle}: its primary is no replica");
        }
        assert!(self.chunks.index().is_index_of(self.chunks.iter()), "the index of chunks is wrong");
        for (handle, repair) in &self.repairs.tables().repairs {
            let chunk = self.chunks.get(handle).expect("what is repaired exists");
            assert_eq!(chunk.epoch, repair.epoch, "{handle}: a repair of an older epoch");
            assert!(
                !self.chunks.holders(chunk).stores().contains(&repair.target),
                "{handle}: the target of a repair is a replica already"
            );
        }
        for (handle, from) in &self.repairs.tables().moves {
            let chunk = self.chunks.get(handle).expect("what is moved exists");
            assert!(
                self.chunks.holders(chunk).stores().contains(from),
                "{handle} is moved off a store without a replica"
            );
        }
        self.repairs.check();
        strips::jobs::check(self);
        self.check_snapshots();
        self.locks.check();
        self.delegations.check(&self.tree);
        self.check_orphan_roots();
        self.tree.check_indexes();
        self.check_objects();
        self.check_ledger();
        self.check_tiers();
        self.trash.check(&self.tree, self.rules);
        for (store, handle) in self.removals.tables().unconfirmed.keys() {
            if self.chunks.contains_key(&handle.chunk()) {
                assert!(
                    !self.chunks.copies(handle.chunk()).contains(&(*store, *handle)),
                    "{store} is needed for {handle}, but shall give it up"
                );
            }
        }
    }
}

/// Returns a refusal with this code unless the condition holds.
pub fn require(holds: bool, code: Code, about: impl std::fmt::Display) -> Answer<()> {
    if holds { Ok(()) } else { Err(Refusal::new(code, about)) }
}

/// Refuses `what` unless the state machine version in effect has the feature.
fn require_rules(rules: Rules, feature: Feature, what: &str) -> Answer<()> {
    require(rules.has(feature), Code::UnknownVersion, format_args!("not all masters know {what} yet"))
}

fn add_to_digest(digest: u64, reply: &Reply) -> u64 {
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
