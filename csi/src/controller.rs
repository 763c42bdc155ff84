//! The role `controller`. In each round it lists claims, volumes and Secrets, lets `plan` decide what is missing, and starts a
//! task for each volume that needs one. Watches only wake it. Each task can be interrupted after any step, and repeated.
//!
//! A volume is a directory with a quota, a PersistentVolume that names it, and a Secret with a client that is limited to it:
//!
//! 1. An *attempt* is a directory in `ROOT/.new/INSTALLATION`. It gets its policy, the files of its source, and its quota.
//! 2. The PersistentVolume is created. It names the id of that directory, and decides among several attempts.
//! 3. That PersistentVolume is marked as the owner, and the directory is renamed to `ROOT/pvc-UID`. No pod has used
//!    it before that, so attempts can be removed.
//! 4. The volume gets its Secret, now or whenever that is missing.

mod claims;
mod cluster;
mod creation;
mod credentials;
mod deletion;
mod growth;
mod join_tokens;
mod kubernetes;
mod lists;
mod plan;
mod quantity;
mod snapshots;
mod tasks;
mod volume;

use anyhow::Context as _;
use cluster::Cluster;
use common::wire::path::Route;
use kubernetes::Kubernetes;
use plan::{Task, View};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tasks::Tasks;
use tokio::sync::{Notify, watch};

/// How often the controller asks for the few facts that no watch tells it: its own Secret, and the cluster's authorities and
/// masters.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// The least pause between two rounds.
const ROUNDS_APART: Duration = Duration::from_millis(100);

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
    /// Serve the sidecar for snapshots at this path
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

/// What tasks work with.
#[derive(Clone)]
struct Context {
    kubernetes: Arc<Kubernetes>,
    cluster: Arc<Cluster>,
    layout: Arc<volume::Layout>,
}

pub async fn run(args: Args) -> anyhow::Result<()> {
    let kubernetes = Arc::new(Kubernetes::connect(&args.driver, args.crash_after).await?);
    let layout = Arc::new(volume::Layout::new(&args.driver, &args.root, &kubernetes.cluster_uid().await?));
    let (wake, current) = (Arc::new(Notify::new()), watch::Sender::new(None));
    if let Some(path) = &args.socket {
        snapshots::listen(path, &args.driver, current.subscribe())?;
    }
    kubernetes.watch(&wake);
    tokio::spawn(follow_cluster(args.secret.clone(), kubernetes.clone(), current.clone(), wake.clone()));
    if let Some(servers) = args.servers {
        tokio::spawn(join_tokens::supply(servers, kubernetes.clone(), current.subscribe()));
    }
    let mut tasks = Tasks::new();
    loop {
        tokio::select! {
            () = wake.notified() => {}
            () = tasks.call_for_round() => {}
        }
        let (began, Some(cluster)) = (Instant::now(), current.borrow().clone()) else { continue };
        let context = Context { kubernetes: kubernetes.clone(), cluster, layout: layout.clone() };
        let mut pause = ROUNDS_APART;
        if let Err(error) = round(&context, &args.secret, &mut tasks).await {
            tracing::warn!(error = format!("{error:#}"), "cannot see what is to be done; trying again");
            wake.notify_one();
            pause = LOOK_EVERY;
        }
        // Long lists make for long pauses, so that the controller takes only a part of the API server's time.
        tokio::time::sleep(began.elapsed().clamp(pause, LOOK_EVERY)).await;
    }
}

async fn follow_cluster(
    secret: String,
    kubernetes: Arc<Kubernetes>,
    current: watch::Sender<Option<Arc<Cluster>>>,
    wake: Arc<Notify>,
) {
    let mut reported = String::new();
    loop {
        let known = current.borrow().clone();
        match Cluster::refresh(known.as_deref(), &kubernetes, &secret).await {
            Ok(changed) => {
                reported.clear();
                if let Some(cluster) = changed {
                    current.send_replace(Some(Arc::new(cluster)));
                    wake.notify_one();
                }
            }
            Err(error) if reported != format!("{error:#}") => {
                reported = format!("{error:#}");
                tracing::warn!(error = reported, "cannot use the cluster; trying again");
            }
            Err(_) => {}
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

async fn round(context: &Context, own_secret: &str, tasks: &mut Tasks) -> anyhow::Result<()> {
    tasks.begin_round();
    // In this order: the claim of an attempt existed before it, and its volume exists before the claim is bound.
    let attempts =
        context.cluster.entries(&context.layout.attempts()).await.context("list unfinished volumes")?;
    let kubernetes = &context.kubernetes;
    let view = View {
        attempts,
        claims: kubernetes.list().await?,
        volumes: kubernetes.list().await?,
        classes: kubernetes.list().await?,
        secrets: kubernetes.credential_secrets().await?,
    };
    let mut planned = plan::plan(&view, &context.layout, kubernetes.namespace());
    planned.extend([Task::Renew { own: own_secret.into(), secrets: view.secrets }, Task::Purge]);
    // A copy for a claim that is gone could go on for hours.
    let claims: BTreeSet<String> = view.claims.iter().filter_map(volume::name_for).collect();
    tasks.start(context, planned, &claims);
    Ok(())
}
