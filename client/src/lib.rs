//! The client library: everything that a program does with a Cairn cluster. It runs on tokio, and knows
//! nothing of FUSE. The methods of `Client` lie in the folders of their subjects.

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

pub use admin::backup::Backup;
pub use admin::certificates::Security;
pub use admin::probe::Probe;
pub use chunk::RepeatedRequests;
pub use chunk::control::ReplicaView;
/// The former name of `LocalRead`. An alias could not be used to import its variants.
pub use chunk::direct_read::LocalRead as Here;
pub use chunk::direct_read::{LARGE_BYTES, LocalRead, Uncached};
pub use chunk::early_read::EarlyRead;
pub use client_core::ReadAhead;
pub use client_core::file_view;
pub use client_core::names::{KernelInvalidation, KernelTimes};
pub use client_core::write_behind;
pub use common::wire::chunk_master::StoreDetails;
pub use common::wire::client_master::{
    Attr, ChangedFiles, ChunkInfo, ChunkReport, DrainItem, Entry, FileKind, HEALTH_RULES, Health, LockItem,
    Loss, MaintenanceItem, MasterChange, MasterIdentity, Owner, Policy, Quota, QuotaItem, Remaining,
    RepairItem, ReplicaCount, SetTime, SnapshotInfo, Space, Status, TrashEntry, Usage,
};
pub use common::wire::erasure::{CodedTotals, ErasurePolicy, ErasureReport, WaitingChunks};
pub use common::wire::figures::StoreScrub;
pub use common::wire::health::stops::{StopCost, StopVerdict, StopWish};
pub use common::wire::health::{HealthReport, Problem, Severity};
pub use common::wire::space::{Accounts, AccountsPage, ColdPolicy, QuotaAccounts, TierReport};
pub use common::{Code, ErasureCode};
pub use common_net::Credentials;
pub use config::Config;
pub use file::appender::Appender;
pub use file::open::{Gathered, KnownErrors, OpenFile, PersistentWrites, StateVersion, Unsaved};
pub use file::reader::FileReader;
pub use file::tokio_file::File;
pub use file::whole_files::Copied;
pub use file::writer::{FileWriter, HOLE_BYTES_MIN};
pub use masters::activity::set_program_name;
pub use masters::credentials::{CredentialFile as ClientFile, credentials_dir, read_client_file};
pub use masters::name_cache::InvalidateInKernel;
pub use metadata::posix::Changes;
#[expect(deprecated, reason = "programs may still use them")]
pub use released::{DropInKernel, Found, KernelDrop, Known, Moment, Seen, Story};
pub use stat::{CachedStat, DirEntry, ExactStat};
pub use support::boot_time::boot_time;
pub use support::error::Error;
pub use support::inline_start::begin;

use chunk::ChunkIo;
use common::wire::client_master::{MasterReply, MasterRequest, Mutation};
use common::{ClusterId, Refusal};
use file::abandoned::Uploads;
use file::holds::Holds;
use file::open::{Budget, Timer};
use futures::future::BoxFuture;
use layout::Layouts;
use masters::Masters;
use metadata::length_reports::Reports;
use metadata::open_lengths::LastChunks;
use metadata::seals::Seals;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use support::waits::WaitReporter;

/// A result of this library.
pub type Result<T> = std::result::Result<T, Error>;

/// A client of a cluster. Clones share its connections and caches.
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
    reports: Arc<Reports>,
    last_chunks: LastChunks,
    seals: Seals,
    budget: Budget,
    timer: Arc<Timer>,
    uploads: Uploads,
    holds: Holds,
}

impl Client {
    /// Connects to a cluster.
    pub async fn connect(config: Config) -> Result<Client> {
        Client::connect_with(config, WaitReporter::default()).await
    }

    /// Connects to a cluster. If something takes longer than a second, `tell` is called with what the client
    /// waits for.
    pub async fn connect_telling(
        config: Config,
        tell: impl Fn(&dyn std::fmt::Display) + Send + Sync + 'static,
    ) -> Result<Client> {
        Client::connect_with(config, WaitReporter::with_callback(tell)).await
    }

    fn connect_with(config: Config, waits: WaitReporter) -> BoxFuture<'static, Result<Client>> {
        Box::pin(async move {
            let client = Client::unconnected(config, waits)?;
            client.stores().await?;
            Ok(client)
        })
    }

    /// Creates a client that connects when it is first used. So it can also send requests that need no
    /// leader.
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
            reports: Arc::new(Reports::new(masters.clone())),
            last_chunks: LastChunks::default(),
            seals: Seals::default(),
            budget: Budget::default(),
            timer: Arc::default(),
            uploads: Uploads::default(),
            holds: Holds::default(),
            config,
            masters,
            io,
        };
        Ok(Client { inner: Arc::new(inner) })
    }

    /// Waits for something that needs the masters; `None` if that takes too long. `floor` is the time limit on a local
    /// network. It grows with the distance of the masters.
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
        self.within(Duration::from_millis(500), self.inner.masters.end()).await;
    }

    /// How many requests were sent, by kind of server and kind of request.
    pub fn request_counts(&self) -> impl Iterator<Item = ((&'static str, &'static str), u64)> {
        self.inner.masters.counts().all()
    }

    /// How often requests to stores were repeated.
    pub fn repeated_requests(&self) -> RepeatedRequests {
        self.inner.io.repeated_requests()
    }
}
