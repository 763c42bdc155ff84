//! The parts of the encoded state. Each has some rows of one table, and fits into a message between masters.
//! `image` decides their order, and each owner restores its own.

use crate::state::access::s3_keys::S3KeyRecord;
use crate::state::access::{ClientRecord, JoinToken, MemberRecord};
use crate::state::history::clones::PendingClone;
use crate::state::history::retention::{DirectoryPlan, SnapshotMarks};
use crate::state::history::snapshots::{PendingFork, SnapshotHead};
use crate::state::journal::answers::ClientAnswers;
use crate::state::journal::events::{OpenProblem, ProblemKey, RecordedEvent};
use crate::state::namespace::ledger::books::QuotaCharge;
use crate::state::namespace::lifecycle::Lifecycle;
use crate::state::namespace::trash::{TrashKey, TrashRecord};
use crate::state::namespace::unnamed::UnnamedReason;
use crate::state::sharing::delegations::DelegationHolder;
use crate::state::sharing::lapsed_claims::LapsedHolder;
use crate::state::sharing::locks::{Claim, Holder};
use crate::state::sharing::overwriting::OverwritePeriod;
use crate::state::storage::chunks::table::Coding;
use crate::state::storage::stores::AcceptedClusterSize;
use crate::tree::inode::RareAttrs;
use crate::tree::totals::Totals;
use crate::{AuthorityKey, Chunk, CodingJob, Inode, RepairAttempt, StoreRecord};
use bincode::{Decode, Encode};
use common::wire::caps::{Cap, Capped};
use common::wire::chunk_master::StoreDetails;
use common::wire::client_master::backups::BackupRecord;
use common::wire::client_master::{Policy, Quota};
use common::wire::erasure::ErasurePolicy;
use common::wire::figures::MinuteLoad;
use common::wire::figures::trends::MinuteTrend;
use common::wire::frame::Kind;
use common::wire::objects::ContentTag;
use common::wire::objects::lifecycle::LifecycleForm;
use common::wire::space::ColdPolicy;
use common::wire::{encoded_len, from_slice, to_vec};
use common::{
    ChunkHandle, ClientId, ClientNumber, Code, Epoch, FileId, Lockable, Principal, PublicKey, Secret,
    ServerId, SessionId, StoreId,
};
use std::sync::Arc;

/// Maximum size of an encoded part. The rest of a Raft message is reserved for the part's length.
pub const PART_BYTES_MAX: usize = Kind::Raft.payload_bytes_max() - 64;
const PART_ROWS_MAX: usize = 64;
/// Maximum size of a fragment, and of the rows of a part with more than one row.
const PART_BYTES_TARGET: usize = 1024 * 1024;

/// A sink has failed. `keeping_error` holds its error.
pub(crate) struct Stopped;

pub(crate) type Sink<'a, T> = dyn FnMut(T) -> Result<(), Stopped> + 'a;

/// Lets `encode` write to `emit` without knowing the type of its error, and returns that error.
pub(crate) fn keeping_error<E>(
    mut emit: impl FnMut(Vec<u8>) -> Result<(), E>,
    encode: impl FnOnce(&mut Sink<Vec<u8>>) -> Result<(), Stopped>,
) -> Result<(), E> {
    let mut failure = None;
    let outcome = encode(&mut |part| {
        emit(part).map_err(|error| {
            failure = Some(error);
            Stopped
        })
    });
    outcome.map_err(|Stopped| failure.expect("only the sink stops an encoding"))
}

pub(crate) fn parts<'a, K: Encode, V: Encode + Clone + 'a>(
    rows: impl Iterator<Item = (K, &'a V)>,
    part: fn(Vec<(K, V)>) -> Part,
    out: &mut Sink<Part>,
) -> Result<(), Stopped> {
    emit_rows(rows.map(|(key, value)| (key, value.clone())), part, out)
}

pub(crate) fn emit_rows<R: Encode>(
    rows: impl Iterator<Item = R>,
    part: fn(Vec<R>) -> Part,
    out: &mut Sink<Part>,
) -> Result<(), Stopped> {
    let mut list = vec![];
    let mut bytes = 0;
    for row in rows {
        let len = encoded_len(&row);
        if list.len() == PART_ROWS_MAX || !list.is_empty() && bytes + len > PART_BYTES_TARGET {
            out(part(std::mem::take(&mut list)))?;
            bytes = 0;
        }
        list.push(row);
        bytes += len;
    }
    if list.is_empty() { Ok(()) } else { out(part(list)) }
}

/// Splits an encoded part into fragments if it exceeds `PART_BYTES_MAX`. Earlier builds have saved
/// parts of any length.
pub fn bounded_parts(part: Vec<u8>) -> impl Iterator<Item = Vec<u8>> {
    let (whole, long) = if part.len() <= PART_BYTES_MAX { (Some(part), vec![]) } else { (None, part) };
    let fragments = (0..long.len()).step_by(PART_BYTES_TARGET).map(move |from| {
        let to = long.len().min(from + PART_BYTES_TARGET);
        to_vec(&Part::Fragment { bytes: long[from..to].to_vec(), is_last: to == long.len() })
    });
    whole.into_iter().chain(fragments)
}

/// The fragments of a part that have been read so far.
#[derive(Default)]
pub(crate) struct Fragments(Vec<u8>);

impl Fragments {
    /// Decodes the next part. Returns `None` if it is a fragment, and not the last one.
    pub fn decode(&mut self, encoded: &[u8]) -> Result<Option<Part>, Code> {
        match from_slice(encoded)? {
            Part::Fragment { bytes, is_last } => {
                self.0.extend(bytes);
                is_last.then(|| from_slice(&std::mem::take(&mut self.0))).transpose()
            }
            part if self.is_empty() => Ok(Some(part)),
            _ => Err(Code::BadBody),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[derive(Encode, Decode)]
pub(crate) struct StateHeader {
    /// An `EncodingVersion`.
    pub version: u16,
    pub clock_ns: u64,
    pub applied_entries: u64,
    pub digest: u64,
    pub checkpoint_digest: (u64, u64),
    pub generation: u16,
    pub next_ids: NextIds,
    pub store_table_version: u64,
}

/// The counters from which new ids are assigned. The order of the fields is part of the encoding.
#[derive(Encode, Decode)]
pub(crate) struct NextIds {
    pub file: u64,
    pub chunk: u64,
    pub store: u32,
    pub server: u32,
    pub session: u64,
    pub replica_set: u32,
}

pub(crate) type DirectoryAndName = (FileId, Vec<u8>);

/// Some rows of one table. A new variant goes at the end, and into `take_part` of its owner.
#[derive(Encode, Decode)]
pub(crate) enum Part {
    Head(StateHeader),
    Inodes(Vec<(FileId, Inode)>),
    Dentries(Vec<((FileId, Vec<u8>), FileId)>),
    Policies(Vec<(FileId, Policy)>),
    Chunks(Vec<(ChunkHandle, Chunk)>),
    ReplicaSets(Vec<(u32, Vec<StoreId>)>),
    Stores(Vec<(StoreId, StoreRecord)>),
    Servers(Vec<(u128, ServerId)>),
    Clients(Vec<(ClientId, ClientAnswers)>),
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
    /// The client roots of deleted inodes (`Namespace::orphan_roots`).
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
    /// `Sharing::overwriting`. Empty before `Feature::Overwriting`, because earlier builds cannot decode it.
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
    /// Empty before `Feature::LifecycleForms`.
    LifecycleForms(Vec<(FileId, Arc<LifecycleForm>)>),
    /// Empty before `Feature::StoreDrains`.
    DrainingStores(Vec<(StoreId, ())>),
    /// Empty before `Feature::Trends`.
    Trends(Vec<(i64, MinuteTrend)>),
    /// Empty before `Feature::Caps`.
    Caps(Vec<(Capped, Cap)>),
    /// Empty before `Feature::LapsedClaims`, like the next two.
    SilentHolders(Vec<(ClientId, ())>),
    LapsedHolders(Vec<(ClientId, LapsedHolder)>),
    LapsedClaims(Vec<((Lockable, ClientId), Claim)>),
    /// Absent before `Feature::BackupRecords`.
    Backups(BackupRecord),
}

pub(crate) fn rows_of<'a, K: Clone + 'a, V: 'a>(
    map: impl IntoIterator<Item = (&'a K, &'a V)>,
) -> impl Iterator<Item = (K, &'a V)> {
    map.into_iter().map(|(key, value)| (key.clone(), value))
}

/// The rows of a table, as its difference from an empty table.
pub(super) fn as_diff<K, V>(rows: Vec<(K, V)>) -> impl Iterator<Item = (K, Option<V>)> {
    rows.into_iter().map(|(key, value)| (key, Some(value)))
}
