//! The role `controller`. Watches keep a copy of claims, volumes, Secrets and pods in `objects`. In each
//! round, `plan` decides what the volumes that have changed need next. A task reads its few objects again
//! before it does anything, since the copy can be old. Each task can be interrupted after any step, and
//! repeated.
//!
//! A volume is a directory with a quota, a PersistentVolume that names it, and a Secret with a client that is
//! limited to it:
//!
//! 1. An *attempt* is a directory in `ROOT/.new/INSTALLATION`. It gets its policy, the files of its source,
//!    and its quota.
//! 2. The PersistentVolume is created. It names the id of that directory, and decides among several attempts.
//! 3. That PersistentVolume is marked as the owner, and the directory is renamed to `ROOT/pvc-UID`. No pod
//!    has used it before that, so attempts can be removed.
//! 4. The volume gets its Secret, now or whenever that is missing.

mod assignment;
mod claims;
mod cluster;
mod condition;
mod creation;
mod credentials;
mod deletion;
mod growth;
mod join_tokens;
mod kubernetes;
mod lists;
mod objects;
mod plan;
mod rounds;
mod service;
mod snapshots;
mod tasks;
mod volume;

use anyhow::Context as _;
use cluster::Cluster;
use common::wire::path::Route;
use condition::{Health, LoopStats};
use kubernetes::Kubernetes;
use objects::{ObjectCache, WatchEvent};
use rounds::Reconciler;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tasks::TaskRunner;
use tokio::sync::{mpsc, watch};

/// Poll interval for the state that no watch covers: the controller's own Secret, and the cluster's
/// certificate authorities and masters.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const HTTP_PORT: u16 = 7200;
/// Minimum pause between two reconciliation rounds.
const ROUND_PAUSE_MIN: Duration = Duration::from_millis(100);
/// Maximum pause between two rounds. No watch reports the deletion of a snapshot.
const ROUND_PAUSE_MAX: Duration = Duration::from_secs(60);

#[derive(clap::Args)]
pub struct Args {
    /// Name of the driver
    #[arg(long)]
    driver: String,
    /// Directory of the cluster that contains the volumes
    #[arg(long, value_parser = root)]
    root: String,
    /// Secret of this namespace with the credential of an administrator
    #[arg(long)]
    secret: String,
    /// Make join tokens for the pods of the StatefulSets NAME-master and NAME-chunkserver
    #[arg(long, value_name = "NAME")]
    servers: Option<String>,
    /// Keep new ReadWriteOnce volumes on one node, and the source of a clone from being deleted. This needs
    /// the rights to list all pods and to patch claims, which earlier charts do not give
    #[arg(long)]
    guard_claims: bool,
    /// Serve /healthz, /readyz and /metrics at this IP address
    #[arg(long, value_name = "ADDRESS")]
    http: Option<IpAddr>,
    /// Serve the Controller service of CSI at this path, as the sidecar for snapshots needs it
    #[arg(long)]
    socket: Option<PathBuf>,
    /// End as by a crash after so many steps, for tests of recovery
    #[arg(long, hide = true)]
    crash_after: Option<u64>,
}

fn root(text: &str) -> Result<String, &'static str> {
    match Route::of(text.as_bytes()) {
        Ok(route) if text.starts_with('/') && !route.names.is_empty() => {
            Ok(text.trim_end_matches('/').into())
        }
        _ => Err("needs an absolute path below /, without `.` and `..`"),
    }
}

/// The connections and directory layout that all tasks share.
#[derive(Clone)]
struct Context {
    kubernetes: Arc<Kubernetes>,
    cluster: Arc<Cluster>,
    layout: Arc<volume::VolumeLayout>,
}

pub async fn run(args: Args) -> anyhow::Result<()> {
    let condition = Health::new();
    if let Some(address) = args.http {
        condition.clone().serve(SocketAddr::new(address, HTTP_PORT)).context("serve HTTP")?;
    }
    let kubernetes = Arc::new(Kubernetes::connect(&args.driver, args.crash_after).await?);
    let layout = Arc::new(volume::VolumeLayout::new(
        &args.driver,
        &args.root,
        &kubernetes.cluster_uid().await?,
        args.guard_claims,
    ));
    let (sender, mut events) = mpsc::unbounded_channel();
    let current = watch::Sender::new(None);
    if let Some(path) = &args.socket {
        service::listen(path, &args.driver, current.subscribe())?;
    }
    kubernetes.start_watches(&sender, args.guard_claims);
    tokio::spawn(follow_cluster(
        args.secret.clone(),
        kubernetes.clone(),
        current.clone(),
        sender,
        condition.clone(),
    ));
    if let Some(servers) = args.servers {
        tokio::spawn(join_tokens::supply_tokens(servers, kubernetes.clone(), current.subscribe()));
    }
    let mut objects = ObjectCache::new(&args.driver, kubernetes.namespace());
    let mut tasks = TaskRunner::new();
    let mut rounds = Reconciler::new(args.secret);
    let mut due = Instant::now();
    loop {
        tokio::select! {
            Some(first) = events.recv() => objects.on_event(first),
            () = tasks.wait_for_trigger() => due = Instant::now(),
            () = tokio::time::sleep_until(due.into()), if objects.is_synced() => {}
        }
        std::iter::from_fn(|| events.try_recv().ok()).for_each(|more| objects.on_event(more));
        let has_lists = objects.is_synced();
        condition.on_iteration(LoopStats {
            is_cache_synced: has_lists,
            volume_count: objects.volume_count(),
            failing_tasks: tasks.failing_count(),
        });
        if !has_lists || Instant::now() < due && !objects.has_changes() {
            continue;
        }
        let mut next = current.subscribe();
        let cluster = next.borrow_and_update().clone();
        if let Some(cluster) = cluster {
            let context = Context { kubernetes: kubernetes.clone(), cluster, layout: layout.clone() };
            let Err(error) = rounds.run_round(&context, &mut objects, &mut tasks).await else {
                due = Instant::now() + ROUND_PAUSE_MAX;
                tokio::time::sleep(ROUND_PAUSE_MIN).await;
                continue;
            };
            tracing::warn!(error = format!("{error:#}"), "cannot see what is to be done; trying again");
        }
        due = Instant::now();
        // The first contact with the masters takes a moment, which is no reason for a warning.
        if tokio::time::timeout(POLL_INTERVAL, next.changed()).await.is_err()
            && let Err(why) = condition.readiness()
        {
            rounds.report_outage(&why, &kubernetes, &layout, &mut objects).await;
        }
    }
}

async fn follow_cluster(
    secret: String,
    kubernetes: Arc<Kubernetes>,
    current: watch::Sender<Option<Arc<Cluster>>>,
    sender: mpsc::UnboundedSender<WatchEvent>,
    condition: Health,
) {
    loop {
        let known = current.borrow().clone();
        let refreshed = Cluster::refresh(known.as_deref(), &kubernetes, &secret).await;
        let connection_error = refreshed.as_ref().err().map(|error| format!("{error:#}"));
        if condition.set_connection_error(connection_error.clone())
            && let Some(error) = connection_error
        {
            tracing::warn!(error, "cannot use the cluster; trying again");
        }
        if let Ok(Some(cluster)) = refreshed {
            current.send_replace(Some(Arc::new(cluster)));
            // The receiver lives as long as the process.
            let _ = sender.send(WatchEvent::Cluster);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
