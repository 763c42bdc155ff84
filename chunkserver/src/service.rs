//! Keeps the stores of a server in service, each independently of the others: a store that cannot be opened,
//! or has failed, is opened again from time to time while the others serve. The server ends when no store is
//! left (`chunkserver_core::server`).

use crate::config::Config;
use crate::control::master_state_file::MasterAddrs;
use crate::control::monitor::{self, Monitor};
use crate::control::{self, Server, certificate, enrolment};
use crate::directory::credential::{self, CredentialCopy};
use crate::directory::{self, Meta};
use crate::io::dir_threads::DirThreads;
use crate::now;
use crate::shard::{self, ShardHandle};
use anyhow::Context;
use chunkserver_core::server::{AfterFailure, DirOwner, StoreStatuses, server_uuid, wait_for_directories};
use common::ClusterId;
use common_net::http;
use parking_lot::Mutex;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinSet;

/// If a starting server waits longer than this for its disks, it logs that.
const SLOW_DISK_WARN_AFTER: Duration = Duration::from_secs(3);
/// Maximum time to wait for the thread of a store when the server stops. Only a disk that hangs needs longer.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs a chunkserver until it gets SIGTERM or SIGINT, or until none of its stores can serve.
pub fn run(config: Config) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let outcome = runtime.block_on(serve(Arc::new(config)));
    // Do not wait for threads, since one may be blocked by a disk that hangs.
    runtime.shutdown_background();
    outcome
}

async fn serve(config: Arc<Config>) -> anyhow::Result<()> {
    let (stop, stopped) = watch::channel(false);
    // Start the HTTP server first, since it must answer even while a disk hangs.
    let monitor = Arc::new(Monitor::new(config.data.len()));
    if let Some(addr) = &config.http {
        let addr = http::parse_address(addr).map_err(anyhow::Error::msg)?;
        http::start(addr, monitor::routes(monitor.clone()))?;
    }
    let dirs: std::io::Result<Vec<_>> = config.data.iter().map(|path| DirThreads::start(path)).collect();
    let dirs = dirs.context("start the threads of the data directories")?;
    let ServerIdentity { cluster, uuid, credential, has_pending_key, discovered_masters } =
        identity(&dirs, &config.masters).await?;
    let server = Server {
        monitor,
        ..Server::new(config.clone(), dirs, discovered_masters, cluster, uuid, credential)
    };
    let server = Arc::new(server);
    if has_pending_key {
        enrolment::resume_pending(&server).await;
    }
    let stores = Arc::new(Mutex::new(StoreStatuses::new(config.data.len())));
    let mut tasks = JoinSet::new();
    for store in 0..config.data.len() {
        tasks.spawn(supervise_store(server.clone(), stores.clone(), store, stopped.clone()));
    }
    let mut term = signal(SignalKind::terminate())?;
    let outcome = tokio::select! {
        _ = term.recv() => Ok(()),
        _ = tokio::signal::ctrl_c() => Ok(()),
        Some(ended) = tasks.join_next() => ended?,
        never = certificate::keep_current(&server) => match never {},
    };
    stop.send_replace(true);
    while tasks.join_next().await.is_some() {}
    outcome
}

/// To which cluster and server the directories belong, as far as they are recorded there.
struct ServerIdentity {
    cluster: ClusterId,
    uuid: Option<u128>,
    credential: Option<CredentialCopy>,
    /// Whether an earlier process has requested the first certificate, and may not have saved it.
    has_pending_key: bool,
    /// Masters' addresses that the stores have saved, and that are not in the configuration.
    discovered_masters: Vec<String>,
}

async fn identity(dirs: &[DirThreads], masters: &[String]) -> anyhow::Result<ServerIdentity> {
    let mut reads = JoinSet::new();
    for (at, dir) in dirs.iter().cloned().enumerate() {
        let masters = masters.to_vec();
        let read = move |path: &Path| {
            let has_pending_key = path.join(credential::PENDING_KEY_FILE).exists();
            let discovered_masters = MasterAddrs::saved(path, &masters);
            (at, read_identity(path), credential::read(path), has_pending_key, discovered_masters)
        };
        reads.spawn(async move { dir.run(read).await });
    }
    let mut unanswered: BTreeMap<usize, &DirThreads> = dirs.iter().enumerate().collect();
    let mut clusters = BTreeMap::new();
    let mut owners = BTreeMap::new();
    let mut copies = BTreeMap::new();
    let belongs =
        |owners: &BTreeMap<usize, DirOwner>| -> Vec<DirOwner> { owners.values().copied().collect() };
    let began = now();
    let mut quiet_for = Some(SLOW_DISK_WARN_AFTER);
    let mut has_pending_key = false;
    let mut discovered_masters: Vec<String> = vec![];
    while let Some(left) = wait_for_directories(&belongs(&owners), unanswered.len(), now().since(began)) {
        let left = Duration::from_nanos(left.0);
        match tokio::time::timeout(quiet_for.map_or(left, |quiet| quiet.min(left)), reads.join_next()).await {
            Ok(Some(Ok((at, answer, copy, begun, others)))) => {
                unanswered.remove(&at);
                has_pending_key |= begun;
                discovered_masters.extend(others);
                if let Err(error) = &copy {
                    tracing::warn!("{error:#}");
                }
                copies.extend(copy.transpose().map(|copy| (at, copy)));
                // Errors in a directory are reported when it is opened.
                if let Ok((meta, belongs)) = answer {
                    owners.insert(at, belongs);
                    clusters.extend(u64::from_str_radix(&meta.cluster, 16).map(|cluster| (at, cluster)));
                }
            }
            Ok(_) => break,
            Err(_) => {
                if quiet_for.take().is_some() {
                    let paths: Vec<_> = unanswered.values().map(ToString::to_string).collect();
                    tracing::warn!(
                        ?paths,
                        "waits for disks that do not answer: they may say which server this is; check them with dmesg"
                    );
                }
            }
        }
    }
    let uuid = server_uuid(&belongs(&owners));
    let is_ours = |at: &usize| owners.get(at).is_none_or(|dir| dir.server.is_none() || dir.server == uuid);
    let mut copies: Vec<_> = copies.into_iter().map(|(at, copy)| (is_ours(&at), copy)).collect();
    // Prefer the newest copy: a disk that was offline during a renewal has an old certificate.
    common::cold::sort_by_key(&mut copies, |(_, copy)| {
        Reverse(copy.as_ref().ok().and_then(|copy| copy.modified_at))
    });
    let credential = choose_credential(copies)?;
    let cluster = clusters.into_values().next().map(ClusterId);
    let cluster = cluster.or_else(|| credential.as_ref().map(|copy| copy.latest.credential.cluster()));
    let cluster = cluster.unwrap_or(ClusterId(0));
    has_pending_key &= credential.is_none();
    discovered_masters.retain(|addr| !masters.contains(addr));
    common::cold::sort(&mut discovered_masters);
    discovered_masters.dedup();
    Ok(ServerIdentity { cluster, uuid, credential, has_pending_key, discovered_masters })
}

/// Chooses the server's credential: the first intact copy, preferably from one of its own disks (`true`).
/// Fails if all copies are damaged, since without a credential the server's ports would be open to everybody.
fn choose_credential<T>(mut copies: Vec<(bool, anyhow::Result<T>)>) -> anyhow::Result<Option<T>> {
    common::cold::sort_by_key(&mut copies, |(is_ours, copy)| (copy.is_err(), !is_ours));
    copies.into_iter().next().map(|(_, copy)| copy).transpose()
}

fn read_identity(path: &Path) -> anyhow::Result<(Meta, DirOwner)> {
    let meta = directory::read_meta(path)?;
    let belongs = directory::read_owner(path, &meta)?;
    Ok((meta, belongs))
}

/// Keeps a store in service until the server stops. Returns an error if none of the server's stores is left.
async fn supervise_store(
    server: Arc<Server>,
    stores: Arc<Mutex<StoreStatuses>>,
    store: usize,
    mut stopped: watch::Receiver<bool>,
) -> anyhow::Result<()> {
    let path = server.config.data[store].display().to_string();
    loop {
        let opened = tokio::select! {
            opened = open(server.clone(), store) => opened,
            _ = stopped.wait_for(|stop| *stop) => return Ok(()),
        };
        let (why, ended) = match opened {
            Err(why) => (why, None),
            Ok(mut shard) => {
                stores.lock().on_opened(store, now());
                let ended = std::mem::replace(&mut shard.thread_ended, tokio::sync::oneshot::channel().1);
                match control::store(&server, shard, stopped.clone()).await {
                    Err(why) => (why, Some(ended)),
                    Ok(()) => {
                        let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, ended).await;
                        return Ok(());
                    }
                }
            }
        };
        server.monitor.on_failed(store);
        let next = stores.lock().on_failed(store, format!("{why:#}"), now());
        let pause = match next {
            AfterFailure::Reopen(pause) => Duration::from_nanos(pause.0),
            AfterFailure::Exit(reasons) if reasons.len() == 1 => return Err(why),
            AfterFailure::Exit(reasons) => {
                anyhow::bail!("no store is left that could serve: {}", reasons.join("; "))
            }
        };
        let why = format!("{why:#}");
        let again_in_s = pause.as_secs();
        tracing::error!(%path, %why, again_in_s, "this store is out of service; trying again later. Other stores of the server are not affected");
        let pause = async {
            if let Some(ended) = ended {
                // Wait for the shard's thread to end, which releases its files and its port.
                let _ = ended.await;
            }
            tokio::time::sleep(pause).await;
        };
        tokio::select! {
            () = pause => {}
            never = control::repeat_failure(&server, store) => match never {},
            _ = stopped.wait_for(|stop| *stop) => return Ok(()),
        }
    }
}

/// Opens a store and starts its shard. This includes recovery, so it can take long. It begins after all
/// writes of state files that the store has left behind when it failed.
async fn open(server: Arc<Server>, store: usize) -> anyhow::Result<ShardHandle> {
    let threads = server.dirs[store].clone();
    let open = move |path: &Path| -> anyhow::Result<ShardHandle> {
        let config = &server.config;
        let dir = directory::open(path, config, server.uuid, server.credential.copy().as_ref())
            .with_context(|| format!("open data directory {}", path.display()))?;
        let credentials = server.credential.to_peers.clone();
        shard::start(store, dir, config, server.fd_limits, credentials, server.devices.clone())
    };
    threads.run(open).await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn meta(uuid: u128) -> String {
        let meta = Meta {
            format: directory::FORMAT,
            cluster: "1f".into(),
            uuid: format!("{uuid:032x}"),
            store: uuid as u32,
            incarnation: 1,
            segment_bytes: 0,
            log_segment_bytes: 0,
            generation: 0,
            stores: vec![],
        };
        toml::to_string(&meta).unwrap()
    }

    /// The directories are from a build that did not record the server's uuid, so the lowest uuid of the
    /// directories is that of the server.
    #[test]
    fn a_disk_that_answers_late_does_not_change_which_server_it_is() {
        let dir = tempfile::TempDir::new().unwrap();
        let dirs = ["fast", "slow"].map(|name| dir.path().join(name));
        dirs.iter().for_each(|dir| std::fs::create_dir(dir).unwrap());
        std::fs::write(dirs[0].join("meta.toml"), meta(7)).unwrap();
        // A reader of a pipe waits until something is written to it.
        let slow = dirs[1].join("meta.toml");
        rustix::fs::mkfifoat(rustix::fs::CWD, &slow, rustix::fs::Mode::RWXU).unwrap();
        let answers = std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(2500));
            std::fs::write(slow, meta(5)).unwrap();
        });
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let dirs = dirs.map(|dir| DirThreads::start(&dir).unwrap());
        let found = runtime.block_on(identity(&dirs, &[])).unwrap();
        answers.join().unwrap();
        assert_eq!((found.cluster, found.uuid), (ClusterId(0x1f), Some(5)));
    }

    #[test]
    fn a_server_uses_its_own_credential_and_does_not_start_with_a_damaged_one_alone() {
        let damaged = || Err(anyhow::anyhow!("damaged"));
        let used = |copies| choose_credential::<u32>(copies).map_err(|error| error.to_string());
        assert_eq!(used(vec![]), Ok(None));
        assert_eq!(used(vec![(true, damaged()), (false, Ok(1)), (true, Ok(2)), (true, Ok(3))]), Ok(Some(2)));
        assert_eq!(used(vec![(true, damaged()), (false, Ok(1))]), Ok(Some(1)));
        assert_eq!(used(vec![(true, damaged())]), Err("damaged".into()));
    }
}
