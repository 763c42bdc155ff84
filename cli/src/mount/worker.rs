//! A mount's worker process, which serves FUSE requests. It gets the arguments of its parent, the keeper.

use crate::args::Mount;
use crate::mount::{canonical_point, dev_fuse, options};
use crate::support::failures::AlreadyPrinted;
use crate::support::{background, find_cluster};
use anyhow::Context;
use client::{Client, Config, RepeatedRequests};
use common::metrics::{CLIENT_HEDGED_READS, CLIENT_REQUESTS, CLIENT_RETRIES, Page};
use common_net::http::{self, Routes};
use mount::{RequestMetrics, Worker};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;

/// Masters that do not answer a mount within this time count as unreachable.
const READINESS_TIMEOUT: Duration = Duration::from_secs(2);
/// Retries for binding the metrics port, which the previous worker may hold until it has exited.
const LISTEN_ATTEMPTS: u32 = 100;
const LISTEN_RETRY_DELAY: Duration = Duration::from_millis(100);

pub fn run(args: Mount, cluster: &Option<String>, keeper: u32) -> anyhow::Result<()> {
    chunkserver::parent::die_with_parent(keeper);
    // Set the process name: after an exec through a file descriptor, it is the descriptor's number.
    let _ = rustix::thread::set_name(c"cairn");
    // Avoid a deadlock in memory reclaim: the kernel may write back to this mount to free memory, so the
    // worker's allocations must not wait for that. Threads inherit this setting.
    if let Err(error) = rustix::process::configure_io_flusher_behavior(true) {
        tracing::debug!(%error, "the kernel gives this only to root");
    }
    let worker = Worker::attach()?;
    let runtime = mount::runtime()?;
    let served = runtime.block_on(serve(&worker, args, cluster));
    // This does not wait for threads: after a second signal, one is still blocked on `/dev/fuse`.
    runtime.shutdown_background();
    served.map_err(|error| {
        worker.report_error(&format!("{error:#}"));
        AlreadyPrinted.into()
    })
}

async fn serve(worker: &Worker, mut args: Mount, cluster: &Option<String>) -> anyhow::Result<()> {
    // Terminals and systemd signal both keeper and worker. Only the keeper acts on signals.
    let _ignored = ops::shutdown::service_signal()?;
    let (mut options, wait) = options::apply(&mut args)?;
    let mounted = worker.current_config()?;
    let (config, point) = match &mounted {
        // A replacement worker cannot resolve cluster and mount point again: the paths may be relative.
        Some(config) => (Config { owner: find_cluster::process_owner()?, ..config.clone() }, PathBuf::new()),
        None => {
            if let Some(dir) = find_cluster::running_cluster_dir(cluster).filter(|_| args.source.is_none()) {
                // `cairn down` recognizes the cluster's mounts by their source.
                options.source = dir.display().to_string();
            }
            let mut config = find_cluster::find_silently(cluster)?;
            // Make the path absolute, because a background process changes its working directory.
            config.credential_file = config.credential_file.map(std::path::absolute).transpose()?;
            (config, canonical_point(&args.point)?.context("the directory was removed")?)
        }
    };
    let owner = config.owner;
    let reads_here = !args.no_local_reads;
    let file = config.credential_file.clone();
    let connect = |config| Client::connect(Config { deadline: wait, reads_here, owner, ..config });
    let client = match connect(config).await {
        // Fall back to the saved credentials only after a refusal. A timeout does not prove the file invalid,
        // and without the file the mount would miss renewed certificates.
        Err(error @ client::Error::Refused(_))
            if let Some((file, saved)) = file.zip(worker.saved_config()?) =>
        {
            let client = connect(saved).await?;
            tracing::warn!(%error, file = %file.display(), "the credential file does not work, so the mount uses what it contained at first");
            client
        }
        connected => connected?,
    };
    if options.root.is_empty() {
        options.root = client.directory().to_vec();
    }
    let mut metrics = args.http.map(|addr| {
        let requests = options.metrics.insert(Arc::default()).clone();
        (addr, routes(client.clone(), requests, Handle::current()))
    });
    if let Some((addr, routes)) = metrics.take_if(|_| mounted.is_none()) {
        http::start(addr, routes)?;
    }
    let serving = || {
        if args.in_background
            && let Err(error) = background::detach_from_session()
        {
            tracing::warn!(%error, "the mount still belongs to the session in which it was started");
        }
        metrics.into_iter().for_each(|(addr, routes)| drop(tokio::spawn(listen_with_retries(addr, routes))));
    };
    let served = worker.serve(client.clone(), &point, options, Box::new(serving)).await;
    client.close().await;
    match dev_fuse::access_advice().filter(|_| served.is_err() && mounted.is_none()) {
        Some(remedy) => Err(anyhow::anyhow!(remedy)),
        None => Ok(served?),
    }
}

async fn listen_with_retries(addr: SocketAddr, routes: Routes) {
    for left in (0..LISTEN_ATTEMPTS).rev() {
        match http::start(addr, routes.clone()) {
            Ok(_) => return,
            Err(error) if left == 0 => tracing::warn!(%error, "this mount serves no metrics any more"),
            Err(_) => tokio::time::sleep(LISTEN_RETRY_DELAY).await,
        }
    }
}

/// The routes of the mount's HTTP server. The mount is ready if the masters answer.
fn routes(client: Client, requests: Arc<RequestMetrics>, runtime: Handle) -> Routes {
    Arc::new(move |request| {
        let is_ready = || {
            // Probe with `stores`, which unlike `status` needs a leader with a majority.
            let asked = async { tokio::time::timeout(READINESS_TIMEOUT, client.admin().stores()).await };
            match runtime.block_on(asked) {
                Ok(Ok(_)) => Ok(()),
                Ok(Err(error)) => Err(format!("the masters do not answer: {error}")),
                Err(_) => Err("the masters do not answer".into()),
            }
        };
        let export = |page: &mut Page| {
            requests.export(page);
            let RepeatedRequests { retries, hedged_reads } = client.repeated_requests();
            client
                .request_counts()
                .for_each(|((to, op), count)| page.add(&CLIENT_REQUESTS, &[to, op], count));
            page.add(&CLIENT_RETRIES, &[], retries);
            page.add(&CLIENT_HEDGED_READS, &[], hedged_reads);
        };
        http::answer(request, is_ready, export).unwrap_or_else(http::not_found)
    })
}
