//! Keeps the stores of a server in service, each independently of the others: a store that cannot be opened,
//! or has failed, is opened again from time to time while the others serve. The server ends when no store is
//! left (`chunkserver_core::server`).

mod identity;

use crate::config::Config;
use crate::control::monitor::{self, Monitor};
use crate::control::{self, Server, certificate, enrolment};
use crate::directory;
use crate::io::dir_threads::DirThreads;
use crate::now;
use crate::shard::{self, ShardHandle};
use anyhow::Context;
use chunkserver_core::server::{AfterFailure, StoreStatuses};
use common_net::http;
use identity::{ServerIdentity, identity};
use parking_lot::Mutex;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinSet;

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
        identity(&dirs, &config).await?;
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
        let dir = directory::open(path, config, server.masters.cluster())
            .with_context(|| format!("open data directory {}", path.display()))?;
        let credentials = server.credential.to_peers.clone();
        shard::start(
            store,
            dir,
            config,
            server.fd_limits,
            credentials,
            server.devices.clone(),
            server.link.clone(),
        )
    };
    threads.run(open).await
}
