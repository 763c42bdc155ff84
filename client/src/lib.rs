//! The client library of the Cairn distributed file system. It runs on tokio, and needs no mount.
//!
//! This program runs in the directory in which `cairn up` has started a cluster:
//!
//! ```no_run
#![doc = include_str!("../examples/notes.rs")]
//! ```
//!
//! Start at [`Client`], which lists its methods by task. [`File`] implements tokio's I/O traits, and
//! [`objects`] offers conditional puts by key. [`Admin`] has the calls of administrators.
//! `client/examples/tour.rs` shows more.
//!
//! The library retries requests until [`Config::deadline`], and a retried change takes effect only once.
//! [`Error::Refused`] means that the request changed nothing, and [`Error::code`] says why. After
//! [`Error::Unknown`] the change may have been made, so check before you repeat it.

#![warn(missing_docs)]

mod admin;
mod chunk;
mod config;
mod file;
mod layout;
mod masters;
mod metadata;
pub mod objects;
mod released;
mod stat;
mod support;

pub use admin::Admin;
pub use admin::adoption::SpaceLack;
pub use admin::backup::Backup;
pub use admin::certificates::Security;
pub use common::wire::caps::{Cap, CapItem, Capped};
pub use common::wire::chunk_master::StoreDetails;
pub use common::wire::client_master::backups::{BackupChange, BackupRecord, BackupSchedule, BackupStatus};
pub use common::wire::client_master::{
    Attr, ChunkReport, DrainItem, Entry, FileKind, Health, LockItem, Loss, MaintenanceItem, MasterChange,
    Owner, Policy, Quota, QuotaItem, Remaining, RepairItem, ReplicaCount, SetTime, SnapshotInfo, Space,
    Status, StoreDrainItem, TrashEntry, Usage,
};
pub use common::wire::erasure::{CodedTotals, ErasurePolicy, ErasureReport, WaitingChunks};
pub use common::wire::figures::StoreScrub;
pub use common::wire::health::outlook::{Absence, Impact, PartKind, RepairOutlook};
pub use common::wire::health::stops::{StopAction, StopCost, StopVerdict};
pub use common::wire::health::{HealthReport, Incident, IncidentReport, Problem, Severity};
pub use common::wire::space::{Accounts, AccountsPage, ColdPolicy, PolicySetting, QuotaAccounts, TierReport};
pub use common::{Code, ErasureCode};
pub use common_net::Credentials;
pub use config::Config;
pub use file::appender::Appender;
pub use file::open::OpenFile;
pub use file::reader::FileReader;
pub use file::tokio_file::File;
pub use file::whole_files::Copied;
pub use file::writer::seekable::WriteFromError;
pub use file::writer::{FileWriter, HOLE_BYTES_MIN};
pub use masters::activity::set_program_name;
pub use masters::credentials::{CredentialFile as ClientFile, credentials_dir, read_client_file};
pub use metadata::posix::Changes;
#[expect(deprecated, reason = "programs may still use them")]
#[doc(hidden)]
pub use released::{DropInKernel, Found, KernelDrop, Known, Moment, Seen, Story};
pub use stat::{CachedStat, DirEntry, ExactStat};
pub use support::error::Error;

// For the mount, the gateway and Cairn's own tools. `Here` is the former name of `LocalRead`; a deprecated
// type alias could not be used to import the variants.
#[doc(hidden)]
pub use admin::probe::Probe;
#[doc(hidden)]
pub use chunk::direct_read::disk::{DiskRead, LocalDisk};
#[doc(hidden)]
pub use chunk::direct_read::{LARGE_BYTES, LocalRead, LocalRead as Here, Uncached};
#[doc(hidden)]
pub use chunk::{RepeatedRequests, control::ReplicaView, early_read::EarlyRead};
#[doc(hidden)]
pub use client_core::{ReadAhead, file_view, names::KernelInvalidation, names::KernelTimes, write_behind};
#[doc(hidden)]
pub use common::wire::client_master::{ChangedFiles, ChunkInfo, HEALTH_RULES, MasterIdentity};
#[doc(hidden)]
pub use common_net::{resolver, task};
#[doc(hidden)]
pub use file::open::{Gathered, KnownErrors, PersistentWrites, StateVersion, Unsaved};
#[doc(hidden)]
pub use file::{restorer::Restorer, settled::SettledFile};
#[doc(hidden)]
pub use masters::call_ticket::{CallTicket, KillNotice, LockTicket, Suspension, check_ticket, with_ticket};
#[doc(hidden)]
pub use masters::name_cache::InvalidateInKernel;
#[doc(hidden)]
pub use metadata::{
    delegations::Delegations, locks::LockClaims, name_cache::CachedNames, succession::Succession,
};
#[doc(hidden)]
pub use metadata::{length_reports::WriteReports, open_lengths::OpenLengths, seals::Seals};
#[doc(hidden)]
pub use support::{boot_time::boot_time, inline_start::begin, user::for_user};

use chunk::ChunkIo;
use common::wire::client_master::{MasterReply, MasterRequest, Mutation};
use common::{ClusterId, Refusal};
use file::abandoned::Uploads;
use file::holds::OrphanHolds;
use file::open::{FlushTimer, WriteMemoryBudget};
use futures::future::BoxFuture;
use layout::Layouts;
use masters::Masters;
use metadata::open_lengths::LastChunks;
use metadata::seals::SealQueue;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use support::waits::WaitReporter;

/// A result of this library.
pub type Result<T> = std::result::Result<T, Error>;

/// A client of a cluster. Clones share its connections and caches.
///
/// Paths are byte strings that begin at the root of the cluster, such as `b"/logs/today"`.
///
/// | Task | Start with |
/// |---|---|
/// | Connect and disconnect | [`Self::open_cluster`], [`Self::connect`], [`Self::close`] |
/// | Read, replace or copy a whole file | [`Self::read`], [`Self::write`], [`Self::copy`] |
/// | Read ranges, or a stream | [`Self::open`], [`File::open`] |
/// | Write a large file that appears atomically | [`Self::put`] |
/// | Change a file in place | [`Self::write_at`], [`Self::truncate`], [`File`] |
/// | Append records from many clients | [`Self::appender`] |
/// | Inspect paths | [`Self::stat`], [`Self::list`], [`Self::list_page`], [`Self::xattrs`] |
/// | Change names | [`Self::mkdir`], [`Self::rename`], [`Self::symlink`], [`Self::link`] |
/// | Change attributes | [`Self::set_attr`], [`Self::change`], [`Self::set_xattr`] |
/// | Delete and restore | [`Self::unlink`], [`Self::trash`], [`Self::undelete`] |
/// | Use a directory as an object store | [`Self::bucket`] |
/// | Keep snapshots, limit space, or run the cluster | [`Self::admin`] |
#[derive(Clone)]
pub struct Client {
    inner: Arc<Inner>,
}

/// The components of a client. Each depends only on the components passed to its constructor.
struct Inner {
    config: Arc<Config>,
    masters: Arc<Masters>,
    io: Arc<ChunkIo>,
    layouts: Layouts,
    reports: Arc<WriteReports>,
    last_chunks: LastChunks,
    seals: SealQueue,
    write_budget: WriteMemoryBudget,
    flush_timer: Arc<FlushTimer>,
    uploads: Uploads,
    orphan_holds: OrphanHolds,
}

impl Client {
    /// Connects to a cluster.
    pub async fn connect(config: Config) -> Result<Client> {
        Client::connect_with(config, WaitReporter::default()).await
    }

    /// Like [`Self::connect`]. Whenever a wait exceeds a second, `tell` is called with its subject.
    pub async fn connect_telling(
        config: Config,
        tell: impl Fn(&dyn std::fmt::Display) + Send + Sync + 'static,
    ) -> Result<Client> {
        Client::connect_with(config, WaitReporter::with_callback(tell)).await
    }

    fn connect_with(config: Config, waits: WaitReporter) -> BoxFuture<'static, Result<Client>> {
        Box::pin(async move {
            let client = Client::unconnected(config, waits)?;
            client.admin().stores().await?;
            // The answer arrives while the program looks up its first file.
            client.inner.io.caps().check_if_due();
            Ok(client)
        })
    }

    /// Creates a client that connects on first use, and so can be created while there is no leader.
    pub fn new(config: Config) -> Result<Client> {
        Client::unconnected(config, WaitReporter::default())
    }

    fn unconnected(config: Config, waits: WaitReporter) -> Result<Client> {
        if config.masters.is_empty() {
            return Err(Refusal::new(Code::BadArgument, "no master's address is given").into());
        }
        let config = Arc::new(config.with_own_credential()?);
        let masters = Arc::new(Masters::new(config.clone(), waits));
        let io = Arc::new(ChunkIo::new(config.clone(), masters.clone()));
        let inner = Inner {
            layouts: Layouts::new(masters.clone(), io.clone(), config.rack.clone()),
            reports: Arc::new(WriteReports::new(masters.clone())),
            last_chunks: LastChunks::default(),
            seals: SealQueue::default(),
            write_budget: WriteMemoryBudget::default(),
            flush_timer: Arc::default(),
            uploads: Uploads::default(),
            orphan_holds: OrphanHolds::default(),
            config,
            masters,
            io,
        };
        Ok(Client { inner: Arc::new(inner) })
    }

    /// Waits for something that needs the masters; `None` if that takes too long. `floor` is the time limit
    /// on a local network. It grows with the distance of the masters.
    #[doc(hidden)]
    pub async fn within<T>(&self, floor: Duration, work: impl Future<Output = T>) -> Option<T> {
        self.inner.masters.within(floor, work).await
    }

    fn ask(&self, request: MasterRequest) -> impl Future<Output = Result<MasterReply>> {
        self.inner.masters.ask(request)
    }

    fn mutate(&self, mutation: Mutation) -> impl Future<Output = Result<MasterReply>> {
        self.inner.masters.mutate(mutation)
    }

    /// Time after which a request is given up.
    pub fn time_limit(&self) -> Duration {
        self.inner.config.deadline
    }

    /// The rack of this client.
    pub fn rack(&self) -> &str {
        &self.inner.config.rack
    }

    /// The default directory for commands and mounts: `/`, or the directory to which the client is limited.
    pub fn directory(&self) -> &[u8] {
        &self.inner.config.directory
    }

    /// The addresses of masters in this client's configuration.
    pub fn masters(&self) -> &[String] {
        &self.inner.config.masters
    }

    /// The id of the cluster. It is 0 until a master has answered, unless the configuration names it.
    pub fn cluster_id(&self) -> ClusterId {
        self.inner.masters.cluster()
    }

    /// The credential file of this client, if it has one.
    pub fn credential_file(&self) -> Option<PathBuf> {
        self.inner.masters.certificate().file()
    }

    /// Shuts the client down: deletes the data of failed uploads, sends pending reports, and ends the session
    /// at the masters. Send no further requests through its clones.
    pub async fn close(self) {
        self.inner.uploads.wait_for_deletions().await;
        self.inner.reports.send_with_timeout().await;
        self.within(Duration::from_millis(500), self.inner.masters.end_session()).await;
    }

    /// How many requests were sent, by kind of server and kind of request.
    #[doc(hidden)]
    pub fn request_counts(&self) -> impl Iterator<Item = ((&'static str, &'static str), u64)> {
        self.inner.masters.counts().all()
    }

    #[doc(hidden)]
    pub fn repeated_requests(&self) -> RepeatedRequests {
        self.inner.io.repeated_requests()
    }
}
