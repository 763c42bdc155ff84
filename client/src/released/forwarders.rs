//! Calls that were released as methods of `Client`, and now belong to one of its handles.

use crate::objects::S3Key;
use crate::*;
use client_core::names::{NameIn, NameRef};
use common::fence::WriterIds;
use common::wire::access::{MemberItem, PlainCaller, Role};
use common::wire::client_master::differences::{Difference, DifferenceQuery, InodeAttributes};
use common::wire::client_master::snapshots::{DirectorySnapshots, MirrorStatus, SnapshotChange};
use common::wire::delegation::{DelegationReply, DelegationRequest, DirectoryRecalls};
use common::wire::figures::{StoreHistory, clients::ClientLoad};
use common::wire::health::events::{EventPage, EventQuery};
use common::wire::s3_keys::{NewS3Key, S3KeyItem};
use common::wire::slow::SlowRequest;
use common::wire::{ChunkConfig, StoreInfo};
use common::{
    ChunkHandle, ClientId, FileId, LockRange, LockRanges, Lockable, Principal, ServerId, StoreId, Time,
};
use common::{ClientNumber, PublicKey, Secret};
use futures::stream::BoxStream;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Gives `Client` deprecated methods, which call those of the same name on a handle.
macro_rules! forward {
    (to $handle:ident, $note:literal; $(async fn $name:ident($($arg:ident: $type:ty),*) $(-> $result:ty)?;)+) => {
        #[doc(hidden)]
        impl Client {
            $(#[deprecated = $note]
            pub async fn $name(&self, $($arg: $type),*) $(-> $result)? {
                self.$handle().$name($($arg),*).await
            })+
        }
    };
    (to $handle:ident, $note:literal; $(fn $name:ident($($arg:ident: $type:ty),*) $(-> $result:ty)?;)+) => {
        #[doc(hidden)]
        impl Client {
            $(#[deprecated = $note]
            pub fn $name(&self, $($arg: $type),*) $(-> $result)? {
                self.$handle().$name($($arg),*)
            })+
        }
    };
}

forward! {
    to admin, "use `Client::admin`";
    async fn events(query: EventQuery) -> Result<EventPage>;
    async fn client_loads() -> Result<Option<Vec<ClientLoad>>>;
    async fn apply_policy_to_existing(path: &[u8]) -> Result<u64>;
    async fn backup() -> Result<Backup<'_>>;

    async fn admit(name: &str, role: Role) -> Result<(Principal, ClientFile)>;
    async fn admit_with_key(name: &str, role: Role, secret: &Secret) -> Result<(Principal, ClientFile)>;
    async fn members() -> Result<Vec<MemberItem>>;
    async fn history_keepers() -> Result<Vec<ClientNumber>>;
    async fn paths_of_directories(directories: &[FileId]) -> Result<BTreeMap<FileId, Vec<u8>>>;
    async fn remove_member(who: Principal) -> Result<()>;

    async fn rotate_authority() -> Result<()>;
    async fn finish_rotation(anyway: bool) -> Result<()>;
    async fn security() -> Result<Security>;
    async fn require_certificates(required: bool) -> Result<()>;
    async fn callers_without_certificate() -> Result<Vec<PlainCaller>>;
    async fn make_join_token(masters: bool) -> Result<String>;
    async fn renew_now() -> std::result::Result<(), String>;
    async fn trusted_authorities() -> Result<Vec<PublicKey>>;

    async fn usage(path: &[u8]) -> Result<Usage>;
    async fn space(path: &[u8]) -> Result<Option<Space>>;
    async fn quotas() -> Result<Vec<QuotaItem>>;
    async fn accounts() -> Result<AccountsPage>;
    async fn set_quota(path: &[u8], quota: Quota) -> Result<Usage>;
    async fn policy(path: &[u8]) -> Result<Policy>;
    async fn set_policy(path: &[u8], policy: Policy) -> Result<Policy>;
    async fn set_erasure(path: &[u8], policy: Option<ErasurePolicy>) -> Result<()>;
    async fn erasure(path: &[u8]) -> Result<ErasureReport>;

    async fn take_snapshot(path: &[u8], name: &[u8]) -> Result<SnapshotInfo>;
    async fn snapshots() -> Result<Vec<SnapshotInfo>>;
    async fn delete_snapshot(path: &[u8], name: &[u8]) -> Result<()>;

    async fn accept_size(is_accepted: bool) -> Result<()>;
    async fn health_report() -> Result<HealthReport>;
    async fn evict(holder: ClientId) -> Result<()>;
    async fn locks() -> Result<Vec<LockItem>>;

    async fn status() -> Result<Status>;
    async fn status_of(addr: &str) -> Option<Status>;
    async fn version_of(addr: &str) -> Option<String>;
    async fn statuses() -> BTreeMap<u64, Status>;
    async fn identity_of(addr: &str) -> Option<MasterIdentity>;
    async fn slow_requests_of(addr: &str) -> Option<Vec<SlowRequest>>;
    async fn list_slow_requests(addr: &str) -> Result<Vec<SlowRequest>>;
    async fn add_master(id: u64, addr: String) -> Result<()>;
    async fn remove_master(id: u64) -> Result<()>;
    async fn transfer_leader(id: u64) -> Result<()>;
    async fn change_masters(change: MasterChange, force: bool) -> Result<()>;

    async fn probe(store: StoreId) -> Probe;
    async fn repairs() -> Result<(Vec<RepairItem>, u64)>;
    async fn health() -> Result<Health>;
    async fn explain(handle: ChunkHandle) -> Result<ChunkReport>;
    async fn config(handle: ChunkHandle) -> Result<ChunkConfig>;
    async fn replica(config: &ChunkConfig, store: StoreId) -> Result<ReplicaView>;
    async fn read_replica(config: &ChunkConfig, store: StoreId, offset: u64, len: u32) -> Result<Vec<bytes::Bytes>>;
    async fn read_strip(config: &ChunkConfig, store: StoreId, offset: u64, len: u32) -> Result<Vec<bytes::Bytes>>;
    async fn condemn(handle: ChunkHandle, epoch: common::Epoch, store: StoreId) -> Result<()>;

    async fn s3_keys() -> Result<Vec<S3Key>>;
    async fn add_s3_key(key: NewS3Key) -> Result<ClientNumber>;
    async fn list_s3_keys(known_to: Option<ClientNumber>) -> Result<Vec<S3KeyItem>>;
    async fn gateways() -> Result<Vec<ClientNumber>>;

    async fn wait_for_mirrors() -> Result<()>;
    async fn snapshots_of(directory: FileId) -> Result<DirectorySnapshots>;
    async fn manage_snapshots(directory: FileId, change: SnapshotChange) -> Result<()>;
    async fn mirrors() -> Result<Vec<MirrorStatus>>;
    async fn restore_attributes(path: &[u8], attributes: InodeAttributes) -> Result<()>;
    async fn seal_file(path: &[u8]) -> Result<()>;
    async fn revoke(fence: ClientId) -> Result<()>;

    async fn plan_stop(who: Principal, wish: StopAction) -> Result<StopVerdict>;
    async fn planned_stops() -> Result<Vec<StopVerdict>>;
    async fn stores() -> Result<Vec<StoreInfo>>;
    async fn store_details() -> Result<Vec<(StoreId, StoreDetails)>>;
    async fn forget_store(store: StoreId) -> Result<()>;
    async fn remaining(store: StoreId) -> Result<Remaining>;
    async fn loss(store: StoreId) -> Result<Loss>;
    async fn give_up(store: StoreId) -> Result<()>;

    async fn maintain(server: ServerId, time: Duration) -> Result<()>;
    async fn maintained() -> Result<Vec<MaintenanceItem>>;
    async fn drain(server: ServerId, on: bool) -> Result<()>;
    async fn drains() -> Result<Vec<DrainItem>>;
    async fn figures(limit: u32) -> Result<Vec<StoreHistory>>;
    async fn scrubs() -> Result<Vec<StoreScrub>>;
    async fn frees_space() -> bool;

    async fn set_cold_policy(path: &[u8], policy: Option<ColdPolicy>) -> Result<()>;
    async fn tiers(path: &[u8]) -> Result<TierReport>;
}

forward! {
    to admin, "use `Client::admin`";
    fn has_certificate() -> bool;
    fn principal() -> Option<Principal>;
    fn differences(query: DifferenceQuery) -> BoxStream<'static, Result<Difference>>;
    fn revocable() -> Result<(Client, ClientId)>;
}

forward! {
    to cached_names, "use `Client::cached_names`";
    async fn look_up(directory: FileId, name: &[u8]) -> Result<CachedStat>;
    async fn look_up_inode(inode: FileId) -> Result<CachedStat>;
    async fn drop_in_kernel(directories: &[FileId]);
}

forward! {
    to cached_names, "use `Client::cached_names`";
    fn cache_names(drop_in_kernel: InvalidateInKernel);
    fn pause_cache(is_paused: bool);
    fn cached_until() -> Time;
    fn known_name(directory: FileId, name: &[u8]) -> Option<Option<(Attr, u64)>>;
    fn known_page(directory: FileId, after: &[u8], limit: u32) -> Option<(Vec<DirEntry>, bool)>;
    fn known_inodes(directory: FileId) -> Vec<FileId>;
    fn known_stat(inode: FileId) -> Option<CachedStat>;

    fn kernel_times(place: Option<NameRef>, inode: Option<FileId>, read_ns: u64) -> KernelTimes;
    fn record_kernel_entry(directory: FileId, name: Option<&[u8]>, inode: FileId, until: Time);
    fn lacks_xattrs(inode: FileId) -> bool;
    fn known_attr(inode: FileId) -> Option<(Attr, u64)>;
}

forward! {
    to lock_claims, "use `Client::lock_claims`";
    async fn begin_locks(name: String) -> Result<ClientId>;
    async fn claim(holder: ClientId, of: Lockable, range: LockRange, patient: bool) -> Result<(LockRanges, bool)>;
    async fn unclaim(holder: ClientId, of: Lockable, keep: LockRanges, recalled: bool) -> Result<()>;
    async fn end_locks(holder: ClientId) -> Result<()>;
    async fn recalls(holder: ClientId, deadline: Instant) -> Result<Vec<Lockable>>;
    async fn lock_conflict(holder: ClientId, of: Lockable, range: LockRange, patient: bool) -> Result<Option<LockRange>>;
}

forward! {
    to lock_claims, "use `Client::lock_claims`";
    fn doubt_writes_in_flight();
}

forward! {
    to delegations, "use `Client::delegations`";
    async fn begin_delegations(name: String) -> Result<ClientId>;
    async fn delegation(request: DelegationRequest) -> Result<Option<DelegationReply>>;
    async fn delegation_recalls(holder: ClientId, deadline: Instant) -> Result<DirectoryRecalls>;
}

forward! {
    to seals, "use `Client::seals`";
    async fn send_seals();
}

forward! {
    to seals, "use `Client::seals`";
    fn seal_if_idle(known: &CachedStat);
    fn cancel_seal(file: FileId);
}

forward! {
    to open_lengths, "use `Client::open_lengths`";
    async fn ask_length(known: &mut CachedStat);
    async fn ask_length_and_bytes(known: &mut CachedStat, len: u32) -> Option<EarlyRead>;
    async fn lookup_with_length(path: &[u8], file: FileId) -> Result<CachedStat>;
}

forward! {
    to open_lengths, "use `Client::open_lengths`";
    fn add_recent_length(known: &mut CachedStat);
}

forward! {
    to succession, "use `Client::succession`";
    async fn fence_writes(ended: WriterIds) -> Result<()>;
    async fn fence(ended: ClientId) -> Result<()>;
}

forward! {
    to succession, "use `Client::succession`";
    fn watch_id(watcher: impl Fn(ClientId) + Send + Sync + 'static);
}

forward! {
    to write_reports, "use `Client::write_reports`";
    async fn report_written(files: &[FileId]) -> Result<()>;
    async fn forget_mtime(file: FileId);
}

forward! {
    to write_reports, "use `Client::write_reports`";
    fn reported_mtime(file: FileId) -> Option<i64>;
    fn unconfirmed_mtime(file: FileId, asked: Instant) -> Option<i64>;
    fn reported_since(file: FileId, since: Instant) -> bool;
}

#[doc(hidden)]
impl Client {
    #[deprecated = "use `Client::cached_names`, and `on_removed`"]
    pub fn has_removed(&self, name: &NameIn) {
        self.cached_names().on_removed(name);
    }

    #[deprecated = "use `Client::cached_names`, and `on_moved`"]
    pub fn has_moved(&self, from: &NameIn, to: &NameIn) -> bool {
        self.cached_names().on_moved(from, to)
    }

    #[deprecated = "use `Client::write_reports`, and `send`"]
    pub async fn send_reports(&self) -> Result<()> {
        self.write_reports().send().await
    }

    #[deprecated = "use `Client::succession`"]
    pub fn write_under<T: Send + Sync + 'static>(
        &self,
        ids: Option<WriterIds>,
        watcher: impl Fn(WriterIds) -> T + Send + Sync + 'static,
    ) {
        self.succession().write_under(ids, watcher);
    }
}
