//! Encodes the whole state, for Raft snapshots and backups, and decodes it. Encoding works on a clone, in the
//! background. Only this folder builds the parts of `Metadata` from their tables.
//!
//! The state is a sequence of parts, each with some rows of one table. A row can have any size: that of a
//! file lists all its chunks. So parts are bounded by bytes (`parts.rs`), and decoded whatever their size.
//! Raft snapshots save the largest tables as pages instead (`pages.rs`).

pub mod backup;
pub mod disk_budget;
mod freed_files;
pub(crate) mod pages;
mod parts;
pub mod recovery;
pub(crate) mod saved_pages;
mod surveyed_strips;
#[cfg(test)]
mod tests;

pub use parts::{PART_BYTES_MAX, bounded_parts};

use crate::access::{ClientRecord, JoinToken, MemberRecord, S3KeyRecord};
use crate::answers::exactly_once;
use crate::chunks::attempts::RepairAttempts;
use crate::chunks::removals::RemovalTables;
use crate::chunks::table::{ChunkTables, Chunks, Coding};
use crate::events::{OpenProblem, ProblemKey, RecordedEvent};
use crate::namespace::clones::PendingClone;
use crate::namespace::ledger::books::QuotaCharge;
use crate::namespace::trash::{TrashKey, TrashRecord};
use crate::namespace::unnamed::UnnamedReason;
use crate::objects::lifecycle::Lifecycle;
use crate::sharing::changes::RecentChanges;
use crate::sharing::delegations::DelegationHolder;
use crate::sharing::locks::{Claim, Holder, LockTables};
use crate::sharing::overwriting::OverwritePeriod;
use crate::snapshots::retention::{DirectoryPlan, SnapshotMarks};
use crate::snapshots::table::{PendingFork, Snapshot, SnapshotHead, SnapshotTables, Snapshots};
use crate::stores::AcceptedClusterSize;
use crate::tree::Tree;
use crate::tree::inode::RareAttrs;
use crate::tree::tables::PagedTables;
use crate::tree::totals::Totals;
use crate::{
    AuthorityKey, Body, Chunk, CodingJob, Inode, Locks, Metadata, RULES, Removals, RepairAttempt,
    StoreRecord, Stores,
};
use bincode::{Decode, Encode};
use common::fence::Fence;
use common::wire::chunk_master::StoreDetails;
use common::wire::client_master::{Policy, Quota};
use common::wire::erasure::ErasurePolicy;
use common::wire::figures::MinuteLoad;
use common::wire::objects::ContentTag;
use common::wire::space::ColdPolicy;
use common::{
    ChunkHandle, ClientId, ClientNumber, Code, Epoch, FileId, Lockable, Principal, PublicKey, Rules, Secret,
    ServerId, SessionId, StoreId,
};
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use parts::{Fragments, Sink, Stopped, emit_rows, keeping_error, parts};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Versions of the encoding, newest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u16)]
enum EncodingVersion {
    /// Has owners, hard links, access and change times, and extended attributes. Earlier versions are not
    /// read.
    V2 = 2,
}

#[derive(Encode, Decode)]
struct StateHeader {
    /// An `EncodingVersion`.
    version: u16,
    clock_ns: u64,
    applied_entries: u64,
    digest: u64,
    checkpoint_digest: (u64, u64),
    generation: u16,
    next_ids: NextIds,
    store_table_version: u64,
}

/// The counters from which new ids are assigned. The order of the fields is part of the encoding.
#[derive(Encode, Decode)]
struct NextIds {
    file: u64,
    chunk: u64,
    store: u32,
    server: u32,
    session: u64,
    replica_set: u32,
}

type DirectoryAndName = (FileId, Vec<u8>);

#[derive(Encode, Decode)]
enum Part {
    Head(StateHeader),
    Inodes(Vec<(FileId, Inode)>),
    Dentries(Vec<((FileId, Vec<u8>), FileId)>),
    Policies(Vec<(FileId, Policy)>),
    Chunks(Vec<(ChunkHandle, Chunk)>),
    ReplicaSets(Vec<(u32, Vec<StoreId>)>),
    Stores(Vec<(StoreId, StoreRecord)>),
    Servers(Vec<(u128, ServerId)>),
    Clients(Vec<(ClientId, exactly_once::ClientAnswers)>),
    Trash(Vec<((u64, FileId), TrashRecord)>),
    UnnamedFiles(Vec<(FileId, (u64, UnnamedReason))>),
    UnconfirmedRemovals(Vec<((StoreId, ChunkHandle), (Epoch, SessionId))>),
    Deletions(Vec<((StoreId, ChunkHandle), Epoch)>),
    Repairs(Vec<(ChunkHandle, RepairAttempt)>),
    NextAttempt(u64),
    OldCopies(Vec<((ChunkHandle, StoreId), ())>),
    DrainingServers(Vec<(ServerId, ())>),
    MovingChunks(Vec<(ChunkHandle, StoreId)>),
    FilePolicies(Vec<(u32, Policy)>),
    /// A snapshot, the latest first. Its tree is encoded as the difference to the tree before it, which is
    /// the live one for the first snapshot. The `...Diff` parts that follow contain this difference.
    Snapshot(u64, SnapshotHead),
    InodesDiff(Vec<(FileId, Option<Inode>)>),
    DentriesDiff(Vec<(DirectoryAndName, Option<FileId>)>),
    PoliciesDiff(Vec<(FileId, Option<Policy>)>),
    NextSnapshot(u64),
    KeptChunks(Vec<((u64, ChunkHandle), ())>),
    Forks(Vec<((ChunkHandle, u64), ChunkHandle)>),
    PendingFork(Vec<(ChunkHandle, PendingFork)>),
    ForkStores(Vec<((ChunkHandle, StoreId), ())>),
    MaintainedServers(Vec<(ServerId, u64)>),
    LostStores(Vec<(StoreId, ())>),
    TrashEmptiedNs(u64),
    Totals(Vec<(FileId, Totals)>),
    TotalsDiff(Vec<(FileId, Option<Totals>)>),
    Quotas(Vec<(FileId, Quota)>),
    Extra(FileId, Arc<RareAttrs>),
    ExtraDiff(FileId, Option<Arc<RareAttrs>>),
    LockHolders(Vec<(ClientId, Holder)>),
    Claims(Vec<((Lockable, ClientId), Claim)>),
    ContendedLocks(Vec<(Lockable, u64)>),
    Clones(Vec<(ChunkHandle, PendingClone)>),
    Rules(u16),
    /// Missing before `Feature::StoreDetails`, because earlier builds cannot decode it.
    StoreDetails(Vec<(StoreId, StoreDetails)>),
    /// Certificates: version, authorities, and the number of the next client. This part and the following are
    /// missing in open clusters, because earlier builds cannot decode them.
    Access(u64, Vec<AuthorityKey>, u32),
    CertifiedMasters(Vec<(u64, MemberRecord)>),
    UsedMasterIds(Vec<(u64, ())>),
    CertifiedServers(Vec<(ServerId, MemberRecord)>),
    CertifiedClients(Vec<(ClientNumber, ClientRecord)>),
    JoinTokens(Vec<([u8; 32], JoinToken)>),
    /// Whether the cluster is permissive, and the secrets for capabilities.
    Security(bool, Vec<(u8, u64, Secret)>),
    RemovedServers(Vec<(ServerId, ())>),
    /// The client roots of deleted inodes (`Metadata::orphan_roots`).
    OrphanRoots(Vec<(FileId, FileId)>),
    /// Members with a certificate of the latest authority. Missing before `Feature::LimitedClients`, because
    /// earlier builds cannot decode it.
    RenewedMembers(Vec<(Principal, ())>),
    /// The keys that masters had before a rotation. Missing before `Feature::LimitedClients`.
    OldMasterKeys(Vec<(u64, PublicKey)>),
    /// Delegations of directories. Empty before `Feature::Delegations`, because earlier builds cannot decode
    /// these parts.
    DelegationHolders(Vec<(ClientId, DelegationHolder)>),
    Delegations(Vec<(FileId, ClientId)>),
    ContendedDirectories(Vec<(FileId, u64)>),
    /// `Metadata::overwriting`. Empty before `Feature::Overwriting`, because earlier builds cannot decode it.
    Overwriting(Vec<(FileId, OverwritePeriod)>),
    /// Empty before `Feature::Objects`, like the next one, because earlier builds cannot decode them.
    S3Keys(Vec<(ClientNumber, S3KeyRecord)>),
    Gateways(Vec<(ClientNumber, ())>),
    /// `Tree::tags`. Empty before `Feature::Objects`, because earlier builds cannot decode these parts.
    Tags(Vec<(FileId, ContentTag)>),
    TagsDiff(Vec<(FileId, Option<ContentTag>)>),
    /// A slice of a part that exceeds `PART_BYTES_MAX`. Earlier builds can decode neither the slice nor such
    /// a part.
    Fragment {
        bytes: Vec<u8>,
        is_last: bool,
    },
    /// Empty before `Feature::LogPositions`, because earlier builds cannot decode it.
    StorePositions(Vec<(StoreId, (SessionId, u64))>),
    /// Missing before `Feature::AcceptSize`, because earlier builds cannot decode it.
    AcceptedSize(AcceptedClusterSize),
    /// Empty before `Feature::HistoryKeepers`, because earlier builds cannot decode it.
    HistoryKeepers(Vec<(ClientNumber, ())>),
    /// Empty before `Feature::Erasure`, like the next three, because earlier builds cannot decode them.
    StripSets(Vec<(u32, Vec<StoreId>)>),
    Codings(Vec<(ChunkHandle, Coding)>),
    Jobs(Vec<(ChunkHandle, CodingJob)>),
    ErasurePolicies(Vec<(FileId, ErasurePolicy)>),
    /// Fences by their numbers. Empty before `Feature::Fences`, because earlier builds cannot decode it.
    Fences(Vec<(u64, ClientId)>),
    /// Empty before `Feature::Ledger`, like the next two, because earlier builds cannot decode them.
    Charges(Vec<(FileId, QuotaCharge)>),
    /// Must be encoded after `Charges`.
    OpenFileReports(Vec<((FileId, FileId), u64)>),
    TrashQuotas(Vec<(TrashKey, FileId)>),
    /// Empty before `Feature::Tiers`, like the next two, because earlier builds cannot decode them.
    StoreLabels(Vec<(StoreId, String)>),
    ColdPolicies(Vec<(FileId, ColdPolicy)>),
    DataTimes(Vec<(FileId, u32)>),
    /// Empty before `Feature::Events`, like the next two, because earlier builds cannot decode them.
    Events(Vec<RecordedEvent>),
    OpenProblems(Vec<(ProblemKey, OpenProblem)>),
    LoadHistory(Vec<(i64, MinuteLoad)>),
    /// Empty before `Feature::MasterMaintenance`, because earlier builds cannot decode it.
    MaintainedMasters(Vec<(u64, u64)>),
    /// A page of the rows that `Extra` has singly. Missing before `Feature::Pages`.
    Extras(Vec<(FileId, Arc<RareAttrs>)>),
    /// Empty before `Feature::Mirrors`, like the next one, because earlier builds cannot decode them.
    SnapshotMarks(Vec<(u64, SnapshotMarks)>),
    DirectoryPlans(Vec<(FileId, DirectoryPlan)>),
    /// Empty before `Feature::Lifecycles`.
    Lifecycles(Vec<(FileId, Lifecycle)>),
}

/// The tables that an encoding contains.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Tables {
    All,
    Unpaged,
}

impl Metadata {
    /// Encodes the state as a sequence of parts, each of at most `PART_BYTES_MAX` bytes. Stops at the first
    /// error of `emit`.
    pub fn encode<E>(&self, emit: impl FnMut(Vec<u8>) -> Result<(), E>) -> Result<(), E> {
        keeping_error(emit, |emit| self.emit_state(Tables::All, emit))
    }

    /// Like `encode`, but without the rows that `pages` returns.
    pub fn encode_unpaged<E>(&self, emit: impl FnMut(Vec<u8>) -> Result<(), E>) -> Result<(), E> {
        keeping_error(emit, |emit| self.emit_state(Tables::Unpaged, emit))
    }

    /// Encodes the state. This function is not generic, so that the code for all tables is compiled once.
    fn emit_state(&self, tables: Tables, emit: &mut Sink<Vec<u8>>) -> Result<(), Stopped> {
        let mut out = |part: Part| bounded_parts(common::wire::to_vec(&part)).try_for_each(&mut *emit);
        self.emit_head(&mut out)?;
        if tables == Tables::All {
            self.emit_paged_tables(&mut out)?;
        }
        self.emit_other_tables(&mut out)
    }

    fn emit_head(&self, out: &mut Sink<Part>) -> Result<(), Stopped> {
        let chunks = self.chunks.tables();
        let stores = self.stores.tables();
        out(Part::Head(StateHeader {
            version: EncodingVersion::V2 as u16,
            clock_ns: self.clock_ns,
            applied_entries: self.applied_entries,
            digest: self.digest,
            checkpoint_digest: self.checkpoint_digest,
            generation: self.generation,
            next_ids: NextIds {
                file: self.next_file,
                chunk: chunks.next_chunk,
                store: stores.next_store,
                server: stores.next_server,
                session: stores.next_session,
                replica_set: chunks.next_set,
            },
            store_table_version: stores.version,
        }))?;
        out(Part::Rules(self.rules.0))
    }

    fn emit_paged_tables(&self, out: &mut Sink<Part>) -> Result<(), Stopped> {
        parts(self.tree.inodes().iter(), Part::Inodes, out)?;
        emit_rows(self.tree.dentries().iter().map(pages::dentry_row), Part::Dentries, out)?;
        parts(self.tree.totals().iter(), Part::Totals, out)?;
        for (id, extra) in self.tree.extras().iter() {
            // One inode per part, because extended attributes can be large.
            out(Part::Extra(id, extra.clone()))?;
        }
        emit_rows(self.tree.tags().iter(), Part::Tags, out)?;
        emit_rows(self.tree.data_times().iter(), Part::DataTimes, out)?;
        parts(self.chunks.tables().chunks.iter(), Part::Chunks, out)?;
        parts(self.chunks.tables().codings.iter(), Part::Codings, out)
    }

    fn emit_other_tables(&self, out: &mut Sink<Part>) -> Result<(), Stopped> {
        let chunks = self.chunks.tables();
        let stores = self.stores.tables();
        let removals = self.removals.tables();
        let repairs = self.repairs.tables();
        let snapshots = self.snapshots.tables();
        let locks = self.locks.tables();
        parts(rows_of(self.tree.policies()), Part::Policies, out)?;
        parts(rows_of(&self.quotas), Part::Quotas, out)?;
        parts(rows_of(&*self.file_policies), Part::FilePolicies, out)?;
        parts(rows_of(&chunks.sets), Part::ReplicaSets, out)?;
        parts(rows_of(&stores.records), Part::Stores, out)?;
        parts(rows_of(&stores.servers), Part::Servers, out)?;
        for client in self.clients.all() {
            // One client per part, because it may have many remembered answers.
            out(Part::Clients(vec![(*client.0, client.1.clone())]))?;
        }
        parts(rows_of(self.trash.entries()), Part::Trash, out)?;
        parts(self.unnamed.iter(), Part::UnnamedFiles, out)?;
        parts(rows_of(&removals.unconfirmed), Part::UnconfirmedRemovals, out)?;
        parts(rows_of(&removals.deletions), Part::Deletions, out)?;
        parts(rows_of(&repairs.repairs), Part::Repairs, out)?;
        out(Part::NextAttempt(repairs.next_attempt))?;
        parts(rows_of(&removals.old_copies), Part::OldCopies, out)?;
        parts(rows_of(&stores.draining), Part::DrainingServers, out)?;
        parts(rows_of(&repairs.moves), Part::MovingChunks, out)?;
        out(Part::NextSnapshot(snapshots.next_snapshot))?;
        let mut base = &self.tree;
        for (number, snapshot) in snapshots.snapshots.iter().rev() {
            out(Part::Snapshot(*number, snapshot.head.clone()))?;
            let tree = &snapshot.tree;
            let inodes = tree.inodes().diff_from(base.inodes()).map(|(id, inode)| (id, inode.cloned()));
            emit_rows(inodes, Part::InodesDiff, out)?;
            let dentries = tree.dentries().diff_from(base.dentries());
            let dentries = dentries.map(|((dir, name), child)| ((dir, name.to_vec()), child));
            emit_rows(dentries, Part::DentriesDiff, out)?;
            emit_rows(diff_from(tree.policies(), base.policies()), Part::PoliciesDiff, out)?;
            let totals = tree.totals().diff_from(base.totals()).map(|(id, totals)| (id, totals.copied()));
            emit_rows(totals, Part::TotalsDiff, out)?;
            emit_rows(tree.tags().diff_from(base.tags()), Part::TagsDiff, out)?;
            for (id, extra) in tree.extras().diff_from(base.extras()) {
                out(Part::ExtraDiff(id, extra.cloned()))?;
            }
            base = tree;
        }
        parts(rows_of(&snapshots.kept_chunks), Part::KeptChunks, out)?;
        parts(rows_of(&snapshots.forks), Part::Forks, out)?;
        parts(rows_of(&snapshots.pending_forks), Part::PendingFork, out)?;
        parts(rows_of(&snapshots.fork_stores), Part::ForkStores, out)?;
        parts(rows_of(&stores.maintained_servers), Part::MaintainedServers, out)?;
        parts(rows_of(&stores.declared_lost), Part::LostStores, out)?;
        out(Part::TrashEmptiedNs(self.trash.emptied_ns()))?;
        parts(rows_of(&locks.holders), Part::LockHolders, out)?;
        for claim in &locks.claims {
            // One delegation per part, because it may have many ranges.
            out(Part::Claims(vec![(*claim.0, claim.1.clone())]))?;
        }
        parts(rows_of(&locks.contended), Part::ContendedLocks, out)?;
        parts(rows_of(&self.clones), Part::Clones, out)?;
        parts(rows_of(&stores.details), Part::StoreDetails, out)?;
        let access = &self.access;
        if access.version > 0 {
            out(Part::Access(access.version, access.authorities.clone(), access.next_client))?;
        }
        parts(rows_of(&access.masters), Part::CertifiedMasters, out)?;
        parts(rows_of(&access.used_master_ids), Part::UsedMasterIds, out)?;
        parts(rows_of(&access.servers), Part::CertifiedServers, out)?;
        parts(rows_of(&access.clients), Part::CertifiedClients, out)?;
        parts(rows_of(&access.tokens), Part::JoinTokens, out)?;
        if access.is_permissive || !access.secrets.is_empty() {
            out(Part::Security(access.is_permissive, access.secrets.clone()))?;
        }
        parts(rows_of(&access.removed_servers), Part::RemovedServers, out)?;
        parts(rows_of(&self.orphan_roots), Part::OrphanRoots, out)?;
        parts(rows_of(&access.renewed_members), Part::RenewedMembers, out)?;
        parts(rows_of(&access.old_master_keys), Part::OldMasterKeys, out)?;
        parts(rows_of(self.delegations.holders()), Part::DelegationHolders, out)?;
        parts(rows_of(self.delegations.directories()), Part::Delegations, out)?;
        parts(rows_of(self.delegations.contended()), Part::ContendedDirectories, out)?;
        parts(rows_of(self.overwriting.all()), Part::Overwriting, out)?;
        parts(rows_of(&access.s3_keys), Part::S3Keys, out)?;
        parts(rows_of(&access.gateways), Part::Gateways, out)?;
        parts(rows_of(access.history_keepers.all()), Part::HistoryKeepers, out)?;
        parts(rows_of(&stores.log_positions), Part::StorePositions, out)?;
        parts(rows_of(&chunks.strip_sets), Part::StripSets, out)?;
        parts(rows_of(&*self.jobs), Part::Jobs, out)?;
        parts(rows_of(&self.erasure_policies), Part::ErasurePolicies, out)?;
        emit_rows(locks.fences.after(0).map(|fence| (fence.number, fence.last_id)), Part::Fences, out)?;
        parts(self.ledger.charges(), Part::Charges, out)?;
        parts(rows_of(self.ledger.open_reports()), Part::OpenFileReports, out)?;
        parts(rows_of(self.trash.quotas_of_entries()), Part::TrashQuotas, out)?;
        parts(rows_of(&stores.labels), Part::StoreLabels, out)?;
        parts(rows_of(&self.cold_policies), Part::ColdPolicies, out)?;
        emit_rows(self.events.recorded(), Part::Events, out)?;
        parts(rows_of(self.events.open()), Part::OpenProblems, out)?;
        parts(rows_of(self.load_history.all()), Part::LoadHistory, out)?;
        parts(rows_of(&stores.maintained_masters), Part::MaintainedMasters, out)?;
        parts(rows_of(self.retention.marks()), Part::SnapshotMarks, out)?;
        parts(rows_of(self.retention.plans()), Part::DirectoryPlans, out)?;
        parts(rows_of(self.lifecycles.all()), Part::Lifecycles, out)?;
        stores.accepted_size.map(Part::AcceptedSize).map_or(Ok(()), out)
    }

    pub fn decode(parts: impl Iterator<Item = impl AsRef<[u8]>>) -> Result<Metadata, Code> {
        Metadata::load(std::iter::empty(), parts)
    }

    /// Builds a state from tables that may have rows already, and from the parts with all other rows.
    fn from_parts(
        tree: PagedTables,
        mut chunks: ChunkTables,
        parts: &mut dyn Iterator<Item = Result<Part, Code>>,
    ) -> Result<Metadata, Code> {
        let mut state = Metadata { tree: Tree::restore(tree), ..Metadata::new() };
        let mut stores = state.stores.tables().clone();
        let mut repairs = state.repairs.tables().clone();
        let mut snapshots = state.snapshots.tables().clone();
        let mut removals = RemovalTables::default();
        let mut locks = LockTables::default();
        let mut has_head = false;
        // Policies that inodes refer to, in all trees. Snapshots are encoded as differences, so this does not
        // visit every inode of every tree.
        let mut policies = BTreeSet::new();
        let mut last_policy = None;
        let mut name_policy = |inode: &Inode| {
            if matches!(inode.body, Body::File(_)) && last_policy.replace(inode.policy) != Some(inode.policy)
            {
                policies.insert(inode.policy);
            }
        };
        state.tree.inodes().iter().for_each(|(_, inode)| name_policy(inode));
        // The snapshot whose tree is being decoded.
        let mut latest: Option<u64> = None;
        for part in parts {
            match part? {
                Part::Fragment { .. } => return Err(Code::BadBody),
                Part::Head(head) if head.version != EncodingVersion::V2 as u16 => {
                    return Err(Code::UnknownVersion);
                }
                Part::Head(head) => {
                    has_head = true;
                    state.clock_ns = head.clock_ns;
                    state.generation = head.generation;
                    state.applied_entries = head.applied_entries;
                    state.digest = head.digest;
                    state.checkpoint_digest = head.checkpoint_digest;
                    stores.version = head.store_table_version;
                    state.next_file = head.next_ids.file;
                    chunks.next_chunk = head.next_ids.chunk;
                    stores.next_store = head.next_ids.store;
                    stores.next_server = head.next_ids.server;
                    stores.next_session = head.next_ids.session;
                    chunks.next_set = head.next_ids.replica_set;
                }
                Part::Inodes(list) => {
                    list.iter().for_each(|(_, inode)| name_policy(inode));
                    state.tree.restore_inodes(as_diff(list));
                }
                Part::Dentries(list) => state.tree.restore_dentries(as_diff(list)),
                Part::Policies(list) => state.tree.restore_policies(as_diff(list)),
                Part::Chunks(list) => chunks.chunks.extend(list),
                Part::StripSets(list) => chunks.strip_sets.extend(list),
                Part::Codings(list) => chunks.codings.extend(list),
                Part::Jobs(list) => state.jobs.extend(list),
                Part::ErasurePolicies(list) => state.erasure_policies.extend(list),
                Part::ReplicaSets(list) => chunks.sets.extend(list),
                Part::Stores(list) => stores.records.extend(list),
                Part::Servers(list) => stores.servers.extend(list),
                Part::Clients(list) => state.clients.restore(list),
                Part::Trash(list) => {
                    list.into_iter().for_each(|(key, trashed)| state.trash.put(key, trashed))
                }
                Part::UnnamedFiles(list) => {
                    for (file, (seen, why)) in list {
                        state.unnamed.put(file, seen, why);
                    }
                }
                Part::Charges(list) => list.into_iter().for_each(|(id, charge)| state.ledger.add(id, charge)),
                Part::OpenFileReports(list) => list
                    .into_iter()
                    .for_each(|((top, file), at_ns)| state.ledger.report_open(top, file, at_ns)),
                Part::TrashQuotas(list) => {
                    list.into_iter().for_each(|(key, quota)| state.trash.set_quota(key, Some(quota)))
                }
                Part::Extra(id, extra) => state.tree.restore_extra(id, Some(extra)),
                Part::Extras(list) => {
                    list.into_iter().for_each(|(id, extra)| state.tree.restore_extra(id, Some(extra)))
                }
                Part::ExtraDiff(id, extra) => tree_of(&mut snapshots, latest)?.restore_extra(id, extra),
                Part::UnconfirmedRemovals(list) => removals.unconfirmed.extend(list),
                Part::Deletions(list) => removals.deletions.extend(list),
                Part::Repairs(list) => repairs.repairs.extend(list),
                Part::NextAttempt(next) => repairs.next_attempt = next,
                Part::OldCopies(list) => removals.old_copies.extend(list),
                Part::DrainingServers(list) => stores.draining.extend(list),
                Part::MovingChunks(list) => repairs.moves.extend(list),
                Part::FilePolicies(list) => {
                    list.into_iter().for_each(|(n, policy)| state.file_policies.put(n, policy))
                }
                Part::NextSnapshot(next) => snapshots.next_snapshot = next,
                Part::Snapshot(number, head) => {
                    let base = latest.map_or(&state.tree, |n| &snapshots.snapshots[&n].tree);
                    let snapshot = Snapshot { head, tree: base.clone() };
                    snapshots.snapshots.insert(number, snapshot);
                    latest = Some(number);
                }
                Part::InodesDiff(list) => {
                    list.iter().flat_map(|(_, inode)| inode).for_each(&mut name_policy);
                    tree_of(&mut snapshots, latest)?.restore_inodes(list);
                }
                Part::DentriesDiff(list) => tree_of(&mut snapshots, latest)?.restore_dentries(list),
                Part::PoliciesDiff(list) => tree_of(&mut snapshots, latest)?.restore_policies(list),
                Part::Totals(list) => state.tree.restore_totals(as_diff(list)),
                Part::TotalsDiff(list) => tree_of(&mut snapshots, latest)?.restore_totals(list),
                Part::Quotas(list) => state.quotas.extend(list),
                Part::KeptChunks(list) => snapshots.kept_chunks.extend(list),
                Part::Forks(list) => snapshots.forks.extend(list),
                Part::PendingFork(list) => snapshots.pending_forks.extend(list),
                Part::ForkStores(list) => snapshots.fork_stores.extend(list),
                Part::MaintainedServers(list) => stores.maintained_servers.extend(list),
                Part::AcceptedSize(size) => stores.accepted_size = Some(size),
                Part::LostStores(list) => stores.declared_lost.extend(list),
                Part::TrashEmptiedNs(ns) => state.trash.empty_before(ns),
                Part::LockHolders(list) => locks.holders.extend(list),
                Part::Claims(list) => locks.claims.extend(list),
                Part::Fences(list) => {
                    let fences = Arc::make_mut(&mut locks.fences);
                    list.into_iter()
                        .for_each(|(number, last)| fences.restore(Fence { number, last_id: last }));
                }
                Part::ContendedLocks(list) => locks.contended.extend(list),
                Part::Clones(list) => state.clones.extend(list),
                Part::MaintainedMasters(list) => stores.maintained_masters.extend(list),
                Part::SnapshotMarks(list) => state.retention.restore_marks(list),
                Part::DirectoryPlans(list) => state.retention.restore_plans(list),
                Part::Lifecycles(list) => state.lifecycles.restore(list),
                Part::StoreLabels(list) => stores.labels.extend(list),
                Part::ColdPolicies(list) => state.cold_policies.extend(list),
                Part::DataTimes(list) => state.tree.restore_data_times(list),
                Part::Events(list) => list.into_iter().for_each(|recorded| state.events.put(recorded)),
                Part::OpenProblems(list) => state.events.restore_problems(list),
                Part::LoadHistory(list) => state.load_history.restore(list),
                Part::StoreDetails(list) => stores.details.extend(list),
                Part::StorePositions(list) => stores.log_positions.extend(list),
                Part::Access(version, authorities, next_client) => {
                    let access = &mut state.access;
                    access.version = version;
                    access.authorities = authorities;
                    access.next_client = next_client;
                }
                Part::CertifiedMasters(list) => state.access.masters.extend(list),
                Part::UsedMasterIds(list) => state.access.used_master_ids.extend(list),
                Part::CertifiedServers(list) => state.access.servers.extend(list),
                Part::CertifiedClients(list) => state.access.clients.extend(list),
                Part::JoinTokens(list) => state.access.tokens.extend(list),
                Part::Security(is_permissive, secrets) => {
                    state.access.is_permissive = is_permissive;
                    state.access.secrets = secrets;
                }
                Part::RemovedServers(list) => state.access.removed_servers.extend(list),
                Part::OrphanRoots(list) => state.orphan_roots.extend(list),
                Part::RenewedMembers(list) => state.access.renewed_members.extend(list),
                Part::OldMasterKeys(list) => state.access.old_master_keys.extend(list),
                Part::DelegationHolders(list) => state.delegations.restore_holders(list),
                Part::Delegations(list) => state.delegations.restore_directories(list),
                Part::ContendedDirectories(list) => state.delegations.restore_contended(list),
                Part::Overwriting(list) => {
                    list.into_iter().for_each(|(file, mark)| state.overwriting.put(file, mark))
                }
                Part::S3Keys(list) => state.access.s3_keys.extend(list),
                Part::Gateways(list) => state.access.gateways.extend(list),
                Part::HistoryKeepers(list) => {
                    list.into_iter().for_each(|(id, ())| state.access.history_keepers.add(id))
                }
                Part::Tags(list) => list.into_iter().for_each(|(id, tag)| state.tree.set_tag(id, Some(tag))),
                Part::TagsDiff(list) => {
                    let tree = tree_of(&mut snapshots, latest)?;
                    list.into_iter().for_each(|(id, tag)| tree.set_tag(id, tag));
                }
                Part::Rules(number) if number > RULES => return Err(Code::UnknownVersion),
                Part::Rules(number) => state.rules = Rules(number),
            }
        }
        // Replica sets and policies come after what refers to them, so references are checked at the end.
        let sound = state.jobs.keys().all(|handle| chunks.chunks.contains_key(handle))
            && policies.iter().all(|policy| state.file_policies.contains_key(policy));
        if !has_head || !sound || !state.tree.inodes().contains_key(&FileId::ROOT) {
            return Err(Code::BadBody);
        }
        state.chunks = Chunks::restore(chunks).ok_or(Code::BadBody)?;
        state.stores = Stores::restore(stores);
        state.repairs = RepairAttempts::restore(repairs);
        state.snapshots = Snapshots::restore(snapshots);
        state.removals = Removals::restore(removals);
        state.locks = Locks::restore(locks);
        state.recent_changes = RecentChanges::from(state.clock_ns);
        state.tree.rebuild_indexes();
        state.settle_ledger();
        state.access.count_roots();
        Ok(state)
    }
}

fn tree_of(tables: &mut SnapshotTables, snapshot: Option<u64>) -> Result<&mut Tree, Code> {
    let snapshot = snapshot.and_then(|number| tables.snapshots.get_mut(&number));
    snapshot.map(|s| &mut s.tree).ok_or(Code::BadBody)
}

fn rows_of<'a, K: Clone + 'a, V: 'a>(
    map: impl IntoIterator<Item = (&'a K, &'a V)>,
) -> impl Iterator<Item = (K, &'a V)> {
    map.into_iter().map(|(key, value)| (key.clone(), value))
}

/// The changes that turn `other` into `this`: values to insert, and keys to remove.
fn diff_from<'a, K: Ord + Clone, V: PartialEq + Clone>(
    this: &'a OrdMap<K, V>,
    other: &'a OrdMap<K, V>,
) -> impl Iterator<Item = (K, Option<V>)> + 'a {
    other.diff(this).map(|item| match item {
        DiffItem::Add(key, value) => (key.clone(), Some(value.clone())),
        DiffItem::Update { new, .. } => (new.0.clone(), Some(new.1.clone())),
        DiffItem::Remove(key, _) => (key.clone(), None),
    })
}

/// The rows of a table, as its difference from an empty table.
fn as_diff<K, V>(rows: Vec<(K, V)>) -> impl Iterator<Item = (K, Option<V>)> {
    rows.into_iter().map(|(key, value)| (key, Some(value)))
}
