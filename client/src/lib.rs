//! The client library: everything that a program does with a Cairn cluster. It runs on tokio, and knows
//! nothing of FUSE.

mod admin;
mod chunk;
mod file;
mod masters;
mod metadata;
pub mod objects;
mod released;
mod support;

pub use admin::backup::Backup;
pub use admin::certificates::Security;
pub use admin::probe::Probe;
/// The former name of `LocalRead`. An alias could not be used to import its variants.
pub use chunk::direct_read::LocalRead as Here;
pub use chunk::direct_read::{LARGE_BYTES, LocalRead, Uncached};
pub use chunk::early_read::EarlyRead;
pub use client_core::file_view;
pub use client_core::names::{KernelDrop, KernelTimes};
pub use client_core::write_behind;
pub use common::Code;
pub use common::wire::chunk_master::StoreDetails;
pub use common::wire::client_master::{
    Attr, ChangedFiles, ChunkInfo, ChunkReport, DrainItem, Entry, FileKind, HEALTH_RULES, Health, LockItem,
    Loss, MaintenanceItem, MasterChange, MasterIdentity, Owner, Policy, Quota, QuotaItem, Remaining,
    RepairItem, ReplicaCount, SetTime, SnapshotInfo, Space, Status, TrashEntry, Usage,
};
pub use common::wire::figures::StoreScrub;
pub use common::wire::health::{HealthReport, Problem, Severity};
pub use common_net::Credentials;
pub use file::clones::Copied;
pub use file::open::{Gathered, KnownErrors, OpenFile, PersistentWrites, StateVersion};
pub use file::tokio_file::File;
pub use file::{Appender, FileReader, FileWriter, HOLE_BYTES_MIN};
pub use masters::credentials::{CredentialFile as ClientFile, credentials_dir, read_client_file};
pub use metadata::name_cache::DropInKernel;
pub use metadata::posix::Changes;
#[expect(deprecated, reason = "programs may still use them")]
pub use released::{Found, Known, Moment, Seen, Story};
pub use support::boot_time::boot_time;
pub use support::counts::RepeatedRequests;
pub use support::error::Error;
pub use support::inline_start::begin;

use chunk::RETRY;
use chunk::connections::Conns;
use client_core::Layout;
use common::limits::{CHUNK_CLIENT_WINDOW, CLIENT_DEADLINE_MS, LIST_PAGE_MAX};
use common::wire::chunk_master::DETAILS_RULES;
use common::wire::client_master::{
    EntryPlus, ExpectedKind, MasterReply, MasterRequest, Mutation, OVERWRITING, REPLACE_RULES, WriteReport,
};
use common::wire::path::{Route, inode_path};
use common::wire::slow::SlowRequest;
use common::wire::{Caller, StoreInfo};
use common::{ChunkHandle, ClusterId, FileId, Refusal, Serial, ServerId, StoreId};
use common_net::Introduction;
use file::open::has_chunk_changed;
use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use masters::Masters;
use masters::certificate::Certificate;
use metadata::open_lengths::ReportedLength;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};
use support::in_flight::Requests;
use support::waits::Waits;

/// State machine version from which on all masters accept `MasterRequest::ChangeMasters`.
const CHANGE_RULES: u16 = 3;
/// Time limit for adding a master. It may have to receive a Raft snapshot with a hundred million files.
const CHANGE_LIMIT: Duration = Duration::from_secs(700);

/// Number of primaries that are asked for lengths at the same time.
const LENGTHS_AT_ONCE: usize = 64;

/// A result of this library.
pub type Result<T> = std::result::Result<T, Error>;

/// How to reach a cluster, and how to use it.
#[derive(Clone, Debug)]
pub struct Config {
    /// Addresses of masters. One that answers is enough.
    pub masters: Vec<String>,
    /// The expected cluster. If it is set, masters of another one are refused.
    pub cluster: Option<ClusterId>,
    /// Rack of this client. It prefers replicas there.
    pub rack: String,
    /// Owner of new files and directories.
    pub owner: Owner,
    /// Time after which a request is given up.
    pub deadline: Duration,
    /// Whether to read the files of stores on this host directly, if possible.
    pub reads_here: bool,
    /// The certificate with which the client introduces itself. Without one, the client looks for a file in
    /// `~/.config/cairn` that lists one of the addresses and contains a certificate.
    pub credentials: Credentials,
    /// The file that contains this certificate. The client keeps it up to date.
    pub credential_file: Option<PathBuf>,
    /// The directory of the cluster where commands and mounts begin that name none: `/`, or the one to which the
    /// client is limited.
    pub directory: Vec<u8>,
}

impl Config {
    /// A configuration with default values.
    pub fn new(masters: Vec<String>) -> Config {
        Config {
            masters,
            cluster: None,
            rack: String::new(),
            owner: Owner::default(),
            deadline: Duration::from_millis(CLIENT_DEADLINE_MS),
            reads_here: true,
            credentials: Credentials::default(),
            credential_file: None,
            directory: b"/".into(),
        }
    }
}

/// A client of a cluster. Clones share its connections and caches.
#[derive(Clone)]
pub struct Client {
    inner: Arc<Inner>,
}

pub(crate) struct Inner {
    pub config: Config,
    pub certificate: Arc<Certificate>,
    pub masters: Masters,
    pub conns: Conns,
    pub writes: Requests,
    pub hedge: Mutex<client_core::Hedge>,
    pub counts: support::counts::Counts,
    /// Timeout for sending data along a chain of stores.
    pub pushing: Mutex<client_core::Timeout>,
    /// Stores on this machine.
    pub local: Arc<chunk::direct_read::LocalStores>,
    /// Limits for the memory of open files.
    pub budget: file::open::Budget,
    /// Sends what was written to files that stay open.
    pub timer: file::open::Timer,
    /// See `look_before_sending`.
    before_sending: OnceLock<Box<dyn Fn() + Send + Sync>>,
    /// The open last chunks of files that were looked up recently.
    pub last_chunks: metadata::open_lengths::LastChunks,
    /// Lengths and times of written files that the masters do not know yet.
    pub reports: metadata::length_reports::Reports,
    /// Files that this client writes, and that have no name yet.
    pub uploads: file::abandoned::Uploads,
    /// Files that must stay although they have no name.
    pub holds: objects::Holds,
    /// For the deadlines of changes.
    pub leader_clock: metadata::deadlines::LeaderClock,
    /// Reports long waits to the user.
    pub waits: support::waits::Waits,
}

/// What the masters know of a path.
#[derive(Clone, Debug)]
pub struct CachedStat {
    /// The attributes. The length of an open file may be out of date.
    pub attr: Attr,
    /// For a file: its last chunk, if that is open or the only one.
    chunk: Option<ChunkInfo>,
    /// The length that the primary of an open last chunk has reported since then.
    reported_length: Option<ReportedLength>,
    /// The log time at which the masters have read this for a mount with a cache; else 0.
    read_ns: u64,
}

impl CachedStat {
    /// Whether a later answer has the same length and last sequence number as the primary has reported.
    pub fn agrees(&self, seen: &ExactStat) -> bool {
        self.reported_length.is_some_and(|l| (l.length, l.serial) == (seen.attr.length, seen.serial))
    }

    /// Whether the length must still be requested from the primary of an open last chunk.
    pub fn lacks_length(&self) -> bool {
        let is_open = self.chunk.as_ref().is_some_and(|chunk| chunk.config.sealed.is_none());
        is_open && self.reported_length.is_none()
    }
}

impl From<Attr> for CachedStat {
    fn from(attr: Attr) -> CachedStat {
        CachedStat { attr, chunk: None, reported_length: None, read_ns: 0 }
    }
}

impl CachedStat {
    /// For a file that was just created or emptied, so that it has no data yet.
    fn into_new(self) -> ExactStat {
        let layout = Some(Layout::new(self.chunk.into_iter().collect(), 0));
        ExactStat { layout, ..ExactStat::from(self.attr) }
    }
}

/// An entry of a directory.
#[derive(Clone, Debug)]
pub struct DirEntry {
    /// Its name.
    pub name: Vec<u8>,
    /// What the masters know of it.
    pub known: CachedStat,
    /// Whether it may have extended attributes.
    pub may_have_xattrs: bool,
}

impl From<EntryPlus> for DirEntry {
    fn from(EntryPlus { name, attr, chunk, has_xattrs }: EntryPlus) -> DirEntry {
        DirEntry {
            name,
            known: CachedStat { attr, chunk, reported_length: None, read_ns: 0 },
            may_have_xattrs: has_xattrs,
        }
    }
}

impl From<Entry> for DirEntry {
    fn from(Entry { name, attr }: Entry) -> DirEntry {
        DirEntry { name, known: CachedStat::from(attr), may_have_xattrs: true }
    }
}

impl From<DirEntry> for Entry {
    fn from(DirEntry { name, known, .. }: DirEntry) -> Entry {
        Entry { name, attr: known.attr }
    }
}

/// The state of a path at one moment.
#[derive(Clone, Debug)]
pub struct ExactStat {
    /// Its attributes, with the exact length.
    pub attr: Attr,
    /// Sequence number of the open last chunk, which changes with each write to it; 0 if there is none.
    pub serial: Serial,
    /// Modification and change time as the masters know them, in nanoseconds since 1970. `attr` can contain
    /// the time of a later write by this client.
    pub reported_times: (i64, i64),
    /// The log time at which the masters have read this for a mount with a cache; else 0.
    pub read_ns: u64,
    /// The chunks, if they are known.
    layout: Option<Layout>,
}

/// Sets the length of the open last chunk, as its primary has reported it.
fn exactly(mut layout: Layout, length: u64, serial: Serial) -> Layout {
    let known = layout.chunks().last().map_or(0, |chunk| chunk.length);
    layout.set_last_length(length.max(known));
    layout.set_serial(serial);
    layout
}

impl From<Attr> for ExactStat {
    fn from(attr: Attr) -> ExactStat {
        let (reported_times, serial) = ((attr.mtime_ns, attr.ctime_ns), Serial(0));
        ExactStat { reported_times, attr, serial, read_ns: 0, layout: None }
    }
}

impl ExactStat {
    /// The times by which a later answer shows whether the file has changed. `None` if its data can change without that.
    pub fn version(&self) -> Option<(i64, i64)> {
        let overwriting = self.attr.kind == FileKind::File && self.attr.device & OVERWRITING != 0;
        (!overwriting).then_some(self.reported_times)
    }

    /// The state of a new file without data, and with this chunk.
    pub fn of_new(attr: Attr, chunk: Option<ChunkInfo>) -> ExactStat {
        CachedStat { attr, chunk, reported_length: None, read_ns: 0 }.into_new()
    }
}

/// The state of one replica of a chunk.
pub use chunk::ReplicaView;

impl Client {
    /// Connects to a cluster.
    pub async fn connect(config: Config) -> Result<Client> {
        Client::connect_with(config, Waits::default()).await
    }

    /// Connects to a cluster. If something takes longer than a second, `tell` is called with what the client
    /// waits for.
    pub async fn connect_telling(
        config: Config,
        tell: impl Fn(&dyn std::fmt::Display) + Send + Sync + 'static,
    ) -> Result<Client> {
        Client::connect_with(config, Waits::told(tell)).await
    }

    fn connect_with(config: Config, waits: Waits) -> BoxFuture<'static, Result<Client>> {
        Box::pin(async move {
            let client = Client::unconnected(config, waits)?;
            client.stores().await?;
            Ok(client)
        })
    }

    /// Creates a client that connects when it is first used. So it can also send requests that need no
    /// leader.
    pub fn new(config: Config) -> Result<Client> {
        Client::unconnected(config, Waits::default())
    }

    fn unconnected(config: Config, waits: Waits) -> Result<Client> {
        if config.masters.is_empty() {
            return Err(Refusal::new(Code::BadArgument, "no master's address is given").into());
        }
        let config = config.with_own_credential()?;
        let introduction = Introduction {
            caller: Caller::Client,
            cluster: config.cluster.unwrap_or_default(),
            credentials: config.credentials.clone(),
            snapshot: Arc::default(),
        };
        let certificate = Arc::new(Certificate::new(config.clone()));
        let masters = Masters::new(introduction.clone(), config.masters.clone(), certificate.clone());
        let inner = Inner {
            conns: Conns::new(introduction, certificate.clone(), masters.distances().clone()),
            masters,
            certificate,
            writes: Requests::new(CHUNK_CLIENT_WINDOW),
            hedge: Mutex::default(),
            counts: support::counts::Counts::default(),
            pushing: Mutex::new(client_core::Timeout::new(chunk::PUSH_QUIET_MS)),
            local: Default::default(),
            budget: Default::default(),
            timer: Default::default(),
            before_sending: Default::default(),
            uploads: Default::default(),
            holds: Default::default(),
            last_chunks: Default::default(),
            reports: Default::default(),
            leader_clock: Default::default(),
            waits,
            config,
        };
        Ok(Client { inner: Arc::new(inner) })
    }

    /// Waits for something that needs the masters; `None` if that takes too long. `floor` is the time limit on a local
    /// network. It grows with the distance of the masters.
    pub async fn within<T>(&self, floor: Duration, work: impl Future<Output = T>) -> Option<T> {
        common_net::within(|| self.inner.masters.round_trip().for_transfer(floor), work).await
    }

    fn deadline(&self) -> Instant {
        Instant::now() + self.inner.config.deadline
    }

    async fn ask(&self, request: MasterRequest) -> Result<MasterReply> {
        self.for_masters(self.inner.masters.ask(&request, self.deadline())).await
    }

    async fn mutate(&self, mutation: Mutation) -> Result<MasterReply> {
        self.for_masters(self.inner.masters.mutate(mutation, self.deadline())).await
    }

    fn for_masters<T>(&self, answer: impl Future<Output = T>) -> impl Future<Output = T> {
        self.keep_file();
        let addrs = std::fmt::from_fn(|f| write!(f, "the masters {}", self.inner.config.masters.join(", ")));
        self.inner.waits.on(addrs, answer)
    }

    // --- metadata --------------------------------------------------------------------------

    /// Attributes of a path. The length of an open file comes from its primary.
    pub async fn stat(&self, path: &[u8]) -> Result<Attr> {
        Ok(self.stat_with_layout(path).await?.attr)
    }

    /// Attributes and chunks of a path. The length of an open file comes from its primary.
    pub async fn stat_with_layout(&self, path: &[u8]) -> Result<ExactStat> {
        self.exact_stat(self.lookup_with_chunk(path).await?).await
    }

    /// What the masters know of a path.
    pub async fn lookup_with_chunk(&self, path: &[u8]) -> Result<CachedStat> {
        match self.ask(MasterRequest::Lookup { path: path.into() }).await? {
            MasterReply::AttrAndChunk { attr, chunk } => {
                self.inner.last_chunks.remember(attr.file, chunk.as_ref());
                Ok(CachedStat { attr, chunk, reported_length: None, read_ns: 0 })
            }
            _ => Err(Error::unexpected("look")),
        }
    }

    /// Completes a lookup with the length of an open file from its primary. If the file was truncated in the
    /// meantime, it is looked up again.
    pub async fn exact_stat(&self, mut known: CachedStat) -> Result<ExactStat> {
        let (file, deadline) = (known.attr.file, self.deadline());
        loop {
            match self.measured(known).await {
                Err(e) if has_chunk_changed(&e) && Instant::now() < deadline => {
                    known = self.lookup_with_chunk(&inode_path(file)).await?
                }
                done => return done,
            }
        }
    }

    async fn measured(&self, known: CachedStat) -> Result<ExactStat> {
        let CachedStat { mut attr, chunk, reported_length: said, read_ns } = known;
        let is_one = attr.count == 1;
        let layout = match chunk {
            Some(chunk) => match said {
                Some(said) => exactly(Layout::new(vec![chunk], 0), said.length, said.serial),
                None => {
                    let (last, asked) = (chunk.clone(), Instant::now());
                    let layout = self.exact(Layout::new(vec![chunk], 0)).await?;
                    if let Some(now) = layout.chunks().last() {
                        if now.config.epoch != last.config.epoch {
                            // Otherwise the next request would go to a store that may be dead, too.
                            self.forget_known(attr.file);
                        }
                        let length = ReportedLength { length: now.length, serial: layout.serial() };
                        self.inner.last_chunks.set_length(attr.file, now, length, asked);
                    }
                    layout
                }
            },
            None if attr.open.is_some() => self.layout(attr.file).await?,
            None => {
                let is_empty = attr.kind == FileKind::File && attr.count == 0;
                let layout = is_empty.then(|| Layout::new(vec![], attr.file.snapshot_and_file().0));
                return Ok(ExactStat { layout, read_ns, ..ExactStat::from(attr) });
            }
        };
        attr.length = layout.len();
        let serial = layout.serial();
        let layout = Some(layout).filter(|_| is_one);
        Ok(ExactStat { serial, layout, read_ns, ..ExactStat::from(attr) })
    }

    /// Attributes as the masters have them. The length of an open file may be out of date.
    pub async fn lookup(&self, path: &[u8]) -> Result<Attr> {
        match self.ask(MasterRequest::Stat { path: path.into() }).await? {
            MasterReply::Attr(attr) => Ok(attr),
            _ => Err(Error::unexpected("stat")),
        }
    }

    /// One page of a directory, in byte order: the names after `after`, and whether there are more.
    pub async fn list_page(&self, path: &[u8], after: &[u8], limit: u32) -> Result<(Vec<Entry>, bool)> {
        let request = MasterRequest::List { path: path.into(), after: after.into(), limit };
        match self.ask(request).await? {
            MasterReply::Entries { entries, more } => Ok((entries, more)),
            _ => Err(Error::unexpected("list")),
        }
    }

    /// Like `list_page`, with a lookup of each entry and whether it has extended attributes.
    pub async fn list_page_plus(
        &self,
        path: &[u8],
        after: &[u8],
        limit: u32,
    ) -> Result<(Vec<DirEntry>, bool)> {
        if let Some(cache) = self.inner.masters.names().get()
            && let Ok(Route { from, names }) = Route::of(path)
            && names.is_empty()
        {
            return self.list_page_cached(cache, from, (after, limit)).await;
        }
        let request = MasterRequest::ListPlus { path: path.into(), after: after.into(), limit };
        let MasterReply::EntriesPlus { entries, more } = self.ask(request).await? else {
            return Err(Error::unexpected("look in"));
        };
        for EntryPlus { attr, chunk, .. } in &entries {
            self.inner.last_chunks.remember(attr.file, chunk.as_ref());
        }
        Ok((entries.into_iter().map(DirEntry::from).collect(), more))
    }

    /// All entries of a directory.
    pub async fn list(&self, path: &[u8]) -> Result<Vec<Entry>> {
        let mut all: Vec<Entry> = vec![];
        loop {
            let after = all.last().map(|e| e.name.clone()).unwrap_or_default();
            let (page, more) = self.list_page(path, &after, LIST_PAGE_MAX).await?;
            all.extend(page);
            if !more {
                return Ok(all);
            }
        }
    }

    /// The same with exact lengths. The masters may not know yet how much was appended to a file, and learn it from
    /// this client then. An entry still lacks its length (`CachedStat::lacks_length`) if no primary has answered.
    pub async fn list_exact(&self, path: &[u8]) -> Result<Vec<DirEntry>> {
        let mut all: Vec<DirEntry> = vec![];
        let is_silent = AtomicBool::new(false);
        loop {
            let after = all.last().map(|e| e.name.clone()).unwrap_or_default();
            let (page, more) = self.list_page_plus(path, &after, LIST_PAGE_MAX).await?;
            let exact = page.into_iter().map(|entry| self.with_exact_length(entry, &is_silent));
            all.extend(stream::iter(exact).buffered(LENGTHS_AT_ONCE).collect::<Vec<_>>().await);
            if !more {
                return Ok(all);
            }
        }
    }

    /// Once a primary was silent, no further ones are asked: a listing must not wait for each of its files.
    async fn with_exact_length(&self, mut entry: DirEntry, is_silent: &AtomicBool) -> DirEntry {
        let known = &mut entry.known;
        if known.lacks_length() && !is_silent.load(Ordering::Relaxed) {
            self.ask_length(known).await;
            is_silent.fetch_or(known.lacks_length(), Ordering::Relaxed);
        }
        if let (Some(reported), Some(chunk)) = (known.reported_length, &known.chunk) {
            let length = chunk.start + reported.length;
            if length > known.attr.length {
                let open = Some((chunk.config.handle, reported.length));
                self.report_later(WriteReport { file: known.attr.file, open, mtime_ns: None }).await;
                known.attr.length = length;
            }
        }
        entry
    }

    /// Creates a directory. With `parents`, missing parents are created, and an existing directory is no
    /// error.
    pub async fn mkdir(&self, path: &[u8], parents: bool, mode: u32) -> Result<()> {
        let (path, owner) = (path.into(), self.inner.config.owner);
        self.mutate(Mutation::Mkdir { path, parents, mode, owner }).await.map(drop)
    }

    /// Renames a file or directory, atomically.
    pub async fn rename(&self, from: &[u8], to: &[u8], replace: bool) -> Result<()> {
        self.mutate_in_time(Mutation::Rename { from: from.into(), to: to.into(), replace }).await.map(drop)
    }

    /// Renames a file or directory atomically. A file that is replaced goes into the trash, if all masters
    /// support that.
    pub async fn replace(&self, from: &[u8], to: &[u8]) -> Result<()> {
        if self.status().await?.rules.0 < REPLACE_RULES {
            return self.rename(from, to, true).await;
        }
        self.mutate_in_time(Mutation::Replace { from: from.into(), to: to.into() }).await.map(drop)
    }

    /// Moves a file or directory into the trash.
    pub async fn unlink(&self, path: &[u8], recursive: bool) -> Result<()> {
        let (path, only) = (path.into(), ExpectedKind::Anything);
        self.mutate_in_time(Mutation::Unlink { path, recursive, only }).await.map(drop)
    }

    /// Restores the newest entry of the trash that had this path.
    pub async fn undelete(&self, path: &[u8], to: &[u8]) -> Result<()> {
        self.mutate(Mutation::Undelete { path: path.into(), to: to.into() }).await.map(drop)
    }

    /// All entries of the trash, oldest first.
    pub async fn trash(&self) -> Result<Vec<TrashEntry>> {
        let mut all: Vec<TrashEntry> = vec![];
        loop {
            let after = all.last().map_or((0, FileId(0)), TrashEntry::key);
            match self.ask(MasterRequest::Trash { after, limit: LIST_PAGE_MAX }).await? {
                MasterReply::Trash(page) if page.is_empty() => return Ok(all),
                MasterReply::Trash(page) => all.extend(page),
                _ => return Err(Error::unexpected("trash")),
            }
        }
    }

    /// Under-replicated chunks, those with the fewest live replicas first, and their total number.
    pub async fn repairs(&self) -> Result<(Vec<RepairItem>, u64)> {
        match self.ask(MasterRequest::Repairs).await? {
            MasterReply::Repairs { items, count } => Ok((items, count)),
            _ => Err(Error::unexpected("repairs")),
        }
    }

    /// How many chunks have how many live replicas. Masters of earlier versions do not answer this
    /// (`HEALTH_RULES`).
    pub async fn health(&self) -> Result<Health> {
        match self.ask(MasterRequest::Health).await? {
            MasterReply::Health(health) => Ok(health),
            _ => Err(Error::unexpected("health")),
        }
    }

    /// Usage and quota of a path, including everything below it.
    pub async fn usage(&self, path: &[u8]) -> Result<Usage> {
        match self.ask(MasterRequest::Usage { path: path.into() }).await? {
            MasterReply::Usage(usage) => Ok(usage),
            _ => Err(Error::unexpected("usage")),
        }
    }

    /// All directories that have a quota, in the order of their paths. A client that is limited to a
    /// directory gets those within it.
    pub async fn quotas(&self) -> Result<Vec<QuotaItem>> {
        let mut all: Vec<QuotaItem> = vec![];
        loop {
            let after = all.last().map_or(FileId(0), |item| item.directory);
            match self.ask(MasterRequest::Quotas { after, limit: LIST_PAGE_MAX }).await {
                Ok(MasterReply::Quotas(page)) if page.is_empty() => break,
                Ok(MasterReply::Quotas(page)) => all.extend(page),
                Ok(_) => return Err(Error::unexpected("quotas")),
                Err(Error::Refused(refusal)) if refusal.code == Code::BadBody => {
                    let about = "the leading master is of an earlier build, which cannot list quotas: name a \
                                 directory, or upgrade the masters";
                    return Err(Refusal::new(Code::UnknownVersion, about).into());
                }
                Err(error) => return Err(error),
            }
        }
        all.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(all)
    }

    /// Sets the quota of a directory, including everything below it. An empty quota removes the limits.
    pub async fn set_quota(&self, path: &[u8], quota: Quota) -> Result<Usage> {
        match self.mutate(Mutation::SetQuota { path: path.into(), quota }).await? {
            MasterReply::Usage(usage) => Ok(usage),
            _ => Err(Error::unexpected("quota")),
        }
    }

    /// What would be lost if a store were declared lost, counting only live stores.
    pub async fn remaining(&self, store: StoreId) -> Result<Remaining> {
        if self.status().await?.rules.1 < HEALTH_RULES {
            return Ok(Remaining { loss: self.loss(store).await?, ..Remaining::default() });
        }
        match self.ask(MasterRequest::Remaining { store }).await? {
            MasterReply::Remaining(remaining) => Ok(remaining),
            _ => Err(Error::unexpected("remaining")),
        }
    }

    /// Total and free space for a directory; `None` if the masters are of an earlier version that does not
    /// report it.
    pub async fn space(&self, path: &[u8]) -> Result<Option<Space>> {
        if self.status().await?.rules.1 < HEALTH_RULES {
            return Ok(None);
        }
        match self.ask(MasterRequest::Space { path: path.into() }).await? {
            MasterReply::Space(space) => Ok(Some(space)),
            _ => Err(Error::unexpected("space")),
        }
    }

    /// What would be lost if a store were declared lost.
    pub async fn loss(&self, store: StoreId) -> Result<Loss> {
        match self.ask(MasterRequest::Loss { store }).await? {
            MasterReply::Lost(loss) => Ok(loss),
            _ => Err(Error::unexpected("loss")),
        }
    }

    /// Declares a store lost, which must be out of service. Its chunks go on without it.
    pub async fn give_up(&self, store: StoreId) -> Result<()> {
        self.mutate(Mutation::DeclareLost { store }).await.map(drop)
    }

    /// Announces that a server will be down for some time, so that its chunks are not copied elsewhere. Zero
    /// ends this.
    pub async fn maintain(&self, server: ServerId, time: Duration) -> Result<()> {
        self.mutate(Mutation::Maintain { server, ms: time.as_millis() as u64 }).await.map(drop)
    }

    /// The servers in maintenance.
    pub async fn maintained(&self) -> Result<Vec<MaintenanceItem>> {
        match self.ask(MasterRequest::Maintenance).await? {
            MasterReply::Maintained(items) => Ok(items),
            _ => Err(Error::unexpected("maintenance")),
        }
    }

    /// Everything that the leader knows of a chunk.
    pub async fn explain(&self, handle: ChunkHandle) -> Result<ChunkReport> {
        match self.ask(MasterRequest::Explain { handle }).await? {
            MasterReply::Explained(story) => Ok(story),
            _ => Err(Error::unexpected("explain")),
        }
    }

    /// Starts or ends the drain of a server.
    pub async fn drain(&self, server: ServerId, on: bool) -> Result<()> {
        self.mutate(Mutation::Drain { server, on }).await.map(drop)
    }

    /// The servers that are being drained, and what is left on them.
    pub async fn drains(&self) -> Result<Vec<DrainItem>> {
        match self.ask(MasterRequest::Drains).await? {
            MasterReply::Drains(items) => Ok(items),
            _ => Err(Error::unexpected("drains")),
        }
    }

    /// Takes a snapshot of a directory. It contains everything that was acknowledged before this call, and
    /// nothing that is begun after it returns. Its files are visible below `path/.snapshot/name`.
    pub async fn take_snapshot(&self, path: &[u8], name: &[u8]) -> Result<SnapshotInfo> {
        let mutation = Mutation::Snapshot { path: path.into(), name: name.into() };
        match self.mutate(mutation).await? {
            MasterReply::Snapshots(mut taken) if taken.len() == 1 => Ok(taken.remove(0)),
            _ => Err(Error::unexpected("snapshot")),
        }
    }

    /// All snapshots, oldest first.
    pub async fn snapshots(&self) -> Result<Vec<SnapshotInfo>> {
        let mut all: Vec<SnapshotInfo> = vec![];
        loop {
            let after = all.last().map_or(0, |s| s.number);
            match self.ask(MasterRequest::Snapshots { after, limit: LIST_PAGE_MAX }).await? {
                MasterReply::Snapshots(page) if page.is_empty() => return Ok(all),
                MasterReply::Snapshots(page) => all.extend(page),
                _ => return Err(Error::unexpected("snapshots")),
            }
        }
    }

    /// Deletes a snapshot, and the data that only this one needed.
    pub async fn delete_snapshot(&self, path: &[u8], name: &[u8]) -> Result<()> {
        let mutation = Mutation::DeleteSnapshot { path: path.into(), name: name.into() };
        self.mutate(mutation).await.map(drop)
    }

    /// Deletes everything in the trash for good.
    pub async fn empty_trash(&self) -> Result<()> {
        self.mutate(Mutation::EmptyTrash { before_ns: u64::MAX }).await.map(drop)
    }

    /// Creates a symlink. A file with this path is replaced.
    pub async fn symlink(&self, path: &[u8], target: &[u8]) -> Result<()> {
        let owner = self.inner.config.owner;
        let mutation = Mutation::Symlink { path: path.into(), target: target.into(), parents: true, owner };
        self.mutate(mutation).await.map(drop)
    }

    /// Sets permission bits and modification time.
    pub async fn set_attr(&self, path: &[u8], mode: Option<u32>, mtime_ns: Option<i64>) -> Result<()> {
        let mtime = mtime_ns.map_or(SetTime::Keep, SetTime::At);
        if mtime_ns.is_some() {
            // Later, the times of earlier writes would replace this one.
            self.send_reports().await?;
        }
        self.change(path.into(), Changes { mode, mtime, ..Default::default() }).await.map(drop)
    }

    /// Creates an empty file if there is none.
    pub async fn create(&self, path: &[u8], exclusive: bool) -> Result<Attr> {
        Ok(self.create_file(path.into(), 0o644, self.inner.config.owner, exclusive, false).await?.attr)
    }

    /// The effective policy of a path.
    pub async fn policy(&self, path: &[u8]) -> Result<Policy> {
        match self.ask(MasterRequest::Policy { path: path.into() }).await? {
            MasterReply::Policy(policy) => Ok(policy),
            _ => Err(Error::unexpected("policy")),
        }
    }

    /// Sets the policy of a directory.
    pub async fn set_policy(&self, path: &[u8], policy: Policy) -> Result<Policy> {
        match self.mutate(Mutation::SetPolicy { path: path.into(), policy }).await? {
            MasterReply::Policy(policy) => Ok(policy),
            _ => Err(Error::unexpected("set policy")),
        }
    }

    // --- files -----------------------------------------------------------------------------

    /// Opens a file for reading. The reader sees everything that was acknowledged before.
    pub async fn open(&self, path: &[u8]) -> Result<FileReader> {
        let attr = self.lookup(path).await?;
        match attr.kind {
            FileKind::File => {}
            FileKind::Directory => {
                return Err(Refusal::new(Code::IsADirectory, String::from_utf8_lossy(path)).into());
            }
            FileKind::Symlink => {
                return Err(Refusal::new(Code::BadArgument, "it is a symlink").into());
            }
            _ => return Err(Refusal::new(Code::BadArgument, "it is a special file").into()),
        }
        self.open_file(attr).await
    }

    /// Opens a file whose attributes were just read.
    pub async fn open_file(&self, attr: Attr) -> Result<FileReader> {
        let layout = match attr.length == 0 && attr.open.is_none() {
            true => Default::default(),
            false => self.layout(attr.file).await?,
        };
        Ok(FileReader::new(self.clone(), attr, layout))
    }

    /// Writes a new file, which gets its name when it is finished and then replaces a file of this name. No
    /// request is sent before the first data, so errors come no earlier either.
    pub fn put(&self, path: &[u8]) -> FileWriter {
        FileWriter::new(self.clone(), path)
    }

    /// Creates a small file with this content. It is visible at once, and durable when this returns.
    pub async fn create_with(&self, path: &[u8], data: &[u8]) -> Result<()> {
        file::create_with(self, path, data).await
    }

    /// Opens a file for appending records, and creates it if necessary.
    pub async fn appender(&self, path: &[u8]) -> Result<Appender> {
        Appender::open(self.clone(), path).await
    }

    /// Writes at an offset of an existing file, and extends it if necessary.
    pub async fn write_at(&self, path: &[u8], offset: u64, data: &[u8]) -> Result<()> {
        file::write_at(self, path, offset, data).await
    }

    /// All chunks of a file, with the exact length of the last one.
    pub async fn layout(&self, file: FileId) -> Result<Layout> {
        let deadline = self.deadline();
        loop {
            match self.exact(self.chunks(file).await?).await {
                // Another client has truncated the file since the masters answered.
                Err(e) if has_chunk_changed(&e) && Instant::now() < deadline => {}
                done => return done,
            }
        }
    }

    /// Like `layout`, but with the length of an open last chunk as the masters know it.
    pub async fn reported_layout(&self, file: FileId) -> Result<Layout> {
        self.chunks(file).await
    }

    async fn chunks(&self, file: FileId) -> Result<Layout> {
        let mut chunks: Vec<ChunkInfo> = vec![];
        loop {
            let limit = common::limits::LAYOUT_PAGE_MAX;
            let request = MasterRequest::Layout { file, from: chunks.len() as u32, limit };
            let MasterReply::Layout { chunks: page, count } = self.ask(request).await? else {
                return Err(Error::unexpected("layout"));
            };
            // A hole was filled or punched between two pages.
            let end = chunks.last().map_or(0, |last| last.start + last.length);
            if page.first().is_some_and(|next| next.start != end) {
                chunks.clear();
                continue;
            }
            let done = page.is_empty() || chunks.len() + page.len() >= count as usize;
            chunks.extend(page);
            if done {
                return Ok(Layout::new(chunks, file.snapshot_and_file().0));
            }
        }
    }

    /// The same layout with the length of an open last chunk as its primary knows it.
    async fn exact(&self, mut layout: Layout) -> Result<Layout> {
        let last = layout.chunks().last().filter(|c| c.config.sealed.is_none());
        if let Some(mut config) = last.map(|last| last.config.clone()) {
            let (length, serial) = self.chunk_length(&mut config, layout.snapshot()).await?;
            layout.set_config(config);
            return Ok(exactly(layout, length, serial));
        }
        Ok(layout)
    }

    // --- the cluster -----------------------------------------------------------------------

    /// All stores.
    pub async fn stores(&self) -> Result<Vec<StoreInfo>> {
        match self.ask(MasterRequest::Stores).await? {
            MasterReply::Stores { stores, .. } => {
                self.inner.conns.set_table(&stores);
                Ok(stores)
            }
            _ => Err(Error::unexpected("stores")),
        }
    }

    /// Location and version of stores, as far as these have reported them. Empty until all masters support
    /// the request.
    pub async fn store_details(&self) -> Result<Vec<(StoreId, StoreDetails)>> {
        let mut all: Vec<(StoreId, StoreDetails)> = vec![];
        if self.status().await?.rules.0 < DETAILS_RULES {
            return Ok(all);
        }
        loop {
            let after = all.last().map_or(StoreId(0), |(id, _)| *id);
            match self.ask(MasterRequest::StoreDetails { after, limit: LIST_PAGE_MAX }).await? {
                MasterReply::StoreDetails(page) if page.is_empty() => return Ok(all),
                MasterReply::StoreDetails(page) => all.extend(page),
                _ => return Err(Error::unexpected("details of stores")),
            }
        }
    }

    /// Removes a store that will never return from the list of stores. No chunk may name it.
    pub async fn forget_store(&self, store: StoreId) -> Result<()> {
        if self.status().await?.rules.0 < DETAILS_RULES {
            let about = "not all masters know how to forget a store: upgrade them first";
            return Err(Refusal::new(Code::UnknownVersion, about).into());
        }
        self.mutate(Mutation::Forget { store }).await.map(drop)
    }

    /// The state of the cluster, from the leading master.
    pub async fn status(&self) -> Result<Status> {
        let MasterReply::Status(status) = self.ask(MasterRequest::Status).await? else {
            return Err(Error::unexpected("status"));
        };
        Ok(status)
    }

    /// The state of one master; `None` if it does not answer.
    pub async fn status_of(&self, addr: &str) -> Option<Status> {
        self.inner.masters.status_of(addr).await
    }

    /// The version of one master's build; `None` if it does not answer, or is of an earlier build.
    pub async fn version_of(&self, addr: &str) -> Option<String> {
        self.inner.masters.version_of(addr).await
    }

    /// The states of all masters that answer, by id. This needs no leader.
    pub async fn statuses(&self) -> BTreeMap<u64, Status> {
        self.inner.masters.statuses(self.masters()).await
    }

    /// Time after which a request is given up.
    pub fn time_limit(&self) -> Duration {
        self.inner.config.deadline
    }

    /// The rack of this client.
    pub fn rack(&self) -> &str {
        &self.inner.config.rack
    }

    /// The directory of the cluster where commands and mounts begin that name none.
    pub fn directory(&self) -> &[u8] {
        &self.inner.config.directory
    }

    /// The addresses of masters in this client's configuration.
    pub fn masters(&self) -> &[String] {
        &self.inner.config.masters
    }

    /// The identity of the master at an address; `None` if there is none.
    pub async fn identity_of(&self, addr: &str) -> Option<MasterIdentity> {
        self.inner.masters.identity_of(addr).await
    }

    /// The requests that took long at the master at an address, the latest first; `None` if it does not answer, or is
    /// of an earlier build.
    pub async fn slow_requests_of(&self, addr: &str) -> Option<Vec<SlowRequest>> {
        self.list_slow_requests(addr).await.ok()
    }

    /// The same, with the reason if there is no answer.
    pub async fn list_slow_requests(&self, addr: &str) -> Result<Vec<SlowRequest>> {
        self.inner.masters.slow_of(addr).await
    }

    /// Adds a running master without data.
    pub async fn add_master(&self, id: u64, addr: String) -> Result<()> {
        self.change_masters(MasterChange::Add { id, addr }, false).await
    }

    /// Removes a master.
    pub async fn remove_master(&self, id: u64) -> Result<()> {
        self.change_masters(MasterChange::Remove { id }, false).await
    }

    /// Makes another master the leader.
    pub async fn transfer_leader(&self, id: u64) -> Result<()> {
        self.change_masters(MasterChange::Lead { id }, false).await
    }

    /// Changes the group of masters. With `force` it does so even if no majority of live masters remains, or
    /// if nothing answers at a new address. A new master may take minutes to catch up.
    pub async fn change_masters(&self, change: MasterChange, force: bool) -> Result<()> {
        // Masters of an earlier build cannot decode the new request, and one of them may be the leader.
        let is_known = self.status().await?.rules.0 >= CHANGE_RULES;
        let deadline = match change {
            MasterChange::Add { .. } => Instant::now() + CHANGE_LIMIT,
            _ => self.deadline(),
        };
        let request = match change {
            change if is_known => MasterRequest::ChangeMasters { change, force },
            MasterChange::Add { id, addr } if !force => MasterRequest::AddMaster { id, addr },
            MasterChange::Remove { id } if !force => MasterRequest::RemoveMaster { id },
            MasterChange::Lead { id } => MasterRequest::TransferLeader { id },
            _ => {
                let why = "not all masters know this change yet; `cairn admin status` names those that are waited for";
                return Err(Refusal::new(Code::UnknownVersion, why).into());
            }
        };
        self.inner.masters.ask(&request, deadline).await.map(drop)
    }

    /// The configuration of a chunk.
    pub async fn config(&self, handle: ChunkHandle) -> Result<common::wire::ChunkConfig> {
        match self.ask(MasterRequest::Config { handle, snapshot: 0 }).await? {
            MasterReply::Config(config) => Ok(config),
            _ => Err(Error::unexpected("config")),
        }
    }

    /// Reads a range of a chunk from one of its replicas: at most `PIECE_BYTES_MAX`, or less if the chunk
    /// ends before. The data is verified. `Code::Corrupt` means that the replica is damaged.
    pub async fn read_replica(
        &self,
        config: &common::wire::ChunkConfig,
        store: StoreId,
        offset: u64,
        len: u32,
    ) -> Result<Vec<bytes::Bytes>> {
        let read = self.read_from(config, store, offset, len).await;
        let what = format!("{} on {store}", config.handle);
        read.map_err(|(code, last)| match code {
            Some(Code::Corrupt) => common::Refusal::new(Code::Corrupt, what).into(),
            _ => Error::Unreadable { what, last },
        })
    }

    /// Reports a replica that differs from the others. The masters remove it and add a new one.
    pub async fn condemn(&self, handle: ChunkHandle, epoch: common::Epoch, store: StoreId) -> Result<()> {
        self.ask(MasterRequest::Condemn { handle, epoch, store }).await.map(drop)
    }

    /// The state of a chunk at one of its replicas.
    pub async fn replica(&self, config: &common::wire::ChunkConfig, store: StoreId) -> Result<ReplicaView> {
        self.replica_view(config, store).await
    }

    /// Number of bytes that this client has read directly from stores on its host.
    pub fn bytes_read_here(&self) -> u64 {
        self.inner.local.bytes()
    }

    /// Ends this client at the masters, after it has deleted the data of failed uploads. It sends no further
    /// requests.
    pub async fn close(self) {
        self.abandoned_are_deleted().await;
        self.send_reports_with_patience().await;
        let end = async {
            self.for_masters(self.inner.masters.end(self.deadline())).await;
            self.file_was_checked().await;
        };
        self.within(Duration::from_millis(500), end).await;
    }
}
