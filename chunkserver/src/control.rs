//! The control thread, which uses ordinary tokio: all communication with the masters, and its metrics. This
//! folder owns `Server`, which the stores share. It reaches a shard only through its `ShardHandle`.
//!
//! This thread sends the heartbeats of all stores, so it never waits for a disk. It reaches a data directory
//! only through its `DirThreads`.

mod background_cap;
pub(crate) mod callers_file;
pub(crate) mod certificate;
mod condition;
pub(crate) mod details;
pub(crate) mod enrolment;
pub(crate) mod heartbeat;
mod host_traffic;
pub(crate) mod load;
pub(crate) mod master_state_file;
pub(crate) mod monitor;
pub(crate) mod moved_disk;
pub(crate) mod position;
mod store;

pub use store::{repeat_failure, store};

use crate::config::Config;
use crate::directory::capacity::StoreDevices;
use crate::directory::credential::{self, CredentialCopy, OwnCredential};
use crate::io::descriptors::FdLimits;
use crate::io::dir_threads::DirThreads;
use crate::now;
use crate::shard::ShardHandle;
use crate::shard::siblings::ServerLink;
use callers_file::KnownCallers;
use chunkserver_core::server::LogThrottle;
use common::ClusterId;
use common::Rules;
use common::limits::HEARTBEAT_WAIT_MS;
use common::wire::chunk_master::{StoreReply, StoreRequest};
use common::wire::client_master::{MasterReply, MasterRequest};
use common_net::{Masters, Unanswered, Wait};
use monitor::Monitor;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};

/// A heartbeat without a response within this time is replaced by the next one.
pub(crate) const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(HEARTBEAT_WAIT_MS);
/// Timeout of a store's request to the masters.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The remedy if the masters refuse the certificate of a chunkserver.
pub(crate) const REJOIN_HINT: &str = "To use its disks again, stop it, give the command `cairn chunkserver --config FILE --init \
                                     --join TOKEN`, and start it again; `cairn admin token` makes a token";

/// Sends a request to the leading master, and waits for the response at most this long.
pub(crate) async fn ask(
    masters: &Masters,
    request: &StoreRequest,
    limit: Duration,
) -> Result<StoreReply, Unanswered> {
    masters.ask(request, Wait::Short, Instant::now() + limit).await
}

/// The state machine version that is in effect at the masters. `None` if they do not answer by the deadline.
pub(crate) async fn fetch_rules(masters: &Masters, deadline: Instant) -> Option<Rules> {
    let reply = masters.ask(&MasterRequest::Status, Wait::Short, deadline).await;
    if let Ok(MasterReply::Status(status)) = reply { Some(Rules(status.rules.0)) } else { None }
}

/// The kernel's random id for this boot of the machine; 0 if it is unknown.
pub(crate) fn boot_id() -> u128 {
    common_net::boot_id().unwrap_or(0)
}

/// What the stores of a server share.
pub struct Server {
    pub config: Arc<Config>,
    /// The data directories, in the order of the configuration.
    pub dirs: Vec<DirThreads>,
    /// Limits on the open files of each store.
    pub fd_limits: FdLimits,
    /// Which stores share a file system.
    pub devices: StoreDevices,
    pub link: ServerLink,
    /// The chunkserver's certificates; empty in an open cluster.
    pub credential: OwnCredential,
    /// Notified when the masters report a change of certificates or rights.
    pub access_changed: Notify,
    /// The clients and revoked chunkservers in the latest access list.
    pub callers: Mutex<Option<KnownCallers>>,
    /// Whether the masters can send an access list. Those of earlier builds cannot.
    pub has_access_lists: AtomicBool,
    /// 128 random bits that identify the server.
    pub uuid: u128,
    /// Whether the masters have given a lease to one of the stores, and so accept this process as that server.
    pub is_confirmed: watch::Sender<bool>,
    /// The connection for leases, so that heartbeats do not wait behind other requests.
    pub lease_conn: Arc<Masters>,
    /// The connection for all other requests.
    pub masters: Arc<Masters>,
    /// Limits how often it is logged that no master answers, for all stores together.
    pub no_answer_log: Mutex<LogThrottle>,
    /// The last reports of the stores, for the HTTP server.
    pub monitor: Arc<Monitor>,
}

impl Server {
    /// `discovered_masters` are addresses saved in the data directories that the configuration lacks.
    /// `credential` also comes from these directories, and is `None` in an open cluster.
    pub fn new(
        config: Arc<Config>,
        dirs: Vec<DirThreads>,
        discovered_masters: Vec<String>,
        cluster: ClusterId,
        uuid: Option<u128>,
        credential: Option<CredentialCopy>,
    ) -> Server {
        let has_access_lists = AtomicBool::new(credential.is_some());
        let credential = OwnCredential::new(credential);
        let addrs = [&config.masters[..], &discovered_masters].concat();
        let masters = || Arc::new(credential::masters(cluster, credential.to_masters.clone(), addrs.clone()));
        Server {
            devices: StoreDevices::default(),
            link: ServerLink::default(),
            fd_limits: FdLimits::for_stores(dirs.len()),
            uuid: uuid.unwrap_or_else(rand::random),
            is_confirmed: watch::Sender::new(false),
            lease_conn: masters(),
            masters: masters(),
            access_changed: Notify::new(),
            callers: Mutex::default(),
            has_access_lists,
            no_answer_log: Mutex::default(),
            monitor: Arc::new(Monitor::new(dirs.len())),
            credential,
            config,
            dirs,
        }
    }

    /// The data directory of a store.
    pub(crate) fn dir_of(&self, shard: &ShardHandle) -> &DirThreads {
        &self.dirs[shard.store_index]
    }

    /// Logs from time to time that no master answers, and which ones were asked. Returns the response
    /// unchanged.
    pub(crate) fn log_if_unanswered<T>(&self, answer: Result<T, Unanswered>) -> Result<T, Unanswered> {
        let mut reminder = self.no_answer_log.lock();
        match &answer {
            Err(Unanswered::Late { last, .. }) if reminder.is_due(now()) => {
                let masters = self.config.masters.join(", ");
                tracing::warn!(%masters, %last, "no leading master answers; check the addresses of the masters");
            }
            Err(_) => {}
            Ok(_) => reminder.reset(),
        }
        answer
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    /// Code that has no path cannot wait for a disk, not even within a function that it calls. Tokio's pool
    /// is no way out, since all stores need it for name lookups and handshakes.
    #[test]
    fn the_control_thread_gets_paths_only_within_jobs_of_their_directory() {
        const BANNED: [&str; 8] = [
            "config.data",
            ".path",
            ".dir()",
            "PathBuf",
            "Path::new",
            "spawn_blocking",
            "tokio::fs",
            "println!",
        ];
        let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
        let own = std::fs::read_dir(src.join("control")).unwrap().map(|entry| entry.unwrap().path());
        let others = ["control.rs", "shard/direct_read.rs"].map(|name| src.join(name));

        for file in own.filter(|file| file.is_file()).chain(others) {
            let text = std::fs::read_to_string(&file).unwrap();
            let product = text.split("\n#[cfg(test)]\nmod tests {").next().unwrap();
            for word in BANNED {
                assert!(!product.contains(word), "{} has `{word}`: use `DirThreads`", file.display());
            }
        }
    }
}
