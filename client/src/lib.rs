//! The client library: everything that a program does with a Cairn cluster. It runs on tokio, and knows
//! nothing of FUSE.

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
pub use chunk::control::ReplicaView;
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
pub use config::Config;
pub use file::appender::Appender;
pub use file::open::{Gathered, KnownErrors, OpenFile, PersistentWrites, StateVersion};
pub use file::reader::FileReader;
pub use file::tokio_file::File;
pub use file::whole_files::Copied;
pub use file::writer::{FileWriter, HOLE_BYTES_MIN};
pub use masters::credentials::{CredentialFile as ClientFile, credentials_dir, read_client_file};
pub use masters::name_cache::DropInKernel;
pub use metadata::posix::Changes;
#[expect(deprecated, reason = "programs may still use them")]
pub use released::{Found, Known, Moment, Seen, Story};
pub use stat::{CachedStat, DirEntry, ExactStat};
pub use support::boot_time::boot_time;
pub use support::counts::RepeatedRequests;
pub use support::error::Error;
pub use support::inline_start::begin;

use chunk::connections::Conns;
use common::limits::CHUNK_CLIENT_WINDOW;
use common::wire::Caller;
use common::wire::client_master::{MasterReply, MasterRequest, Mutation};
use common::{ClusterId, Refusal};
use common_net::Introduction;
use futures::future::BoxFuture;
use masters::Masters;
use masters::certificate::Certificate;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};
use support::in_flight::Requests;
use support::waits::Waits;

/// A result of this library.
pub type Result<T> = std::result::Result<T, Error>;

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
    pub leader_clock: masters::deadlines::LeaderClock,
    /// Reports long waits to the user.
    pub waits: support::waits::Waits,
}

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
            pushing: Mutex::new(client_core::Timeout::new(chunk::write::PUSH_QUIET_MS)),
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

    /// The id of the cluster. It is 0 until a master has answered, unless the configuration names it.
    pub fn cluster_id(&self) -> ClusterId {
        self.inner.masters.cluster()
    }

    /// The credential file of this client, if it has one.
    pub fn credential_file(&self) -> Option<PathBuf> {
        self.inner.certificate.file()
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
