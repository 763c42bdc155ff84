//! The master: keeps the metadata (`master_core::Metadata`), and replicates it with Raft. It never handles
//! the data of files.

mod certificates;
pub mod config;
mod directory;
mod http;
mod leader;
pub mod raft;
mod rpc;
mod server;
mod tasks;

use anyhow::{Context, bail};
pub use certificates::founding;
use config::Config;
pub use directory::recover::{AcceptedLoss, CertificateSource, RecoveryProgress, recover};
pub use directory::seed::seed;
pub use directory::{ADMIN_FILE, backup, credential, init, prepare};
use leader::delegation_waits::DelegationRecaller;
use master_core::RULES;
pub use master_core::recovery::{LOST_FOUND, RecoveryReport, RescuedUpload};
use raft::RaftNode;
use raft::deferred_followers::Followers;
use raft::disk_space::DiskSpace;
use raft::log::LogStore;
use raft::network::{FollowerAcks, Network};
use raft::peers::{Peers, needs_credential};
use raft::state_machine::StateMachine;
use server::Master;
use server::contacts::RaftContacts;
use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::{self, ErrorKind};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// A killed master releases its directory, and then its port, only after its memory is freed. With millions
/// of files that takes about a second. Its successor waits up to this long.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause between the attempts of the successor.
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long the other masters in a new master's configuration have to say whether the cluster exists already.
const IDENTIFY_TIMEOUT: Duration = Duration::from_millis(500);

/// Runs a master until it is told to stop (SIGTERM, SIGINT) or fails.
pub fn run(config: Config) -> anyhow::Result<()> {
    raft::heap::share_between_threads();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(serve(config))
}

async fn serve(config: Config) -> anyhow::Result<()> {
    let started = Instant::now();
    if let Err(error) = directory::credential::restrict_to_owner(&config.dir) {
        tracing::warn!(
            error = format!("{error:#}"),
            "other users of this machine can read this master's files"
        );
    }
    if !directory::belongs_to_master(&config)? {
        bail!(
            "{} holds no master. If it should, mount its disk. The directory of a new master is made with --init; one whose disk is lost \
             comes back under another id, because others count on what it had (docs/deploy.md)",
            config.dir.display()
        );
    }

    // Start HTTP first: it must respond while the state is loaded, which can take long.
    let monitored = Arc::new(OnceLock::new());
    if let Some(addr) = &config.http {
        let addr = common_net::http::parse_address(addr).map_err(anyhow::Error::msg)?;
        let dashboard = master_dashboard::Dashboard::new(addr, config.http_token_file.clone());
        common_net::http::start(addr, http::routes(monitored.clone(), dashboard))?;
    }

    let credentials = directory::credential::load(&config)?;
    let founding = certificates::founding::read(&config.dir)?;

    let lock_path = config.dir.join("LOCK");
    let lock = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&lock_path)?;
    let began = Instant::now();
    while lock.try_lock().is_err() {
        if began.elapsed() > LOCK_TIMEOUT {
            bail!("another master serves {}; stop it first", config.dir.display());
        }
        tokio::time::sleep(LOCK_RETRY_DELAY).await;
    }

    let listener = loop {
        match tokio::net::TcpListener::bind(&config.listen).await {
            Err(error) if error.kind() == ErrorKind::AddrInUse && began.elapsed() < LOCK_TIMEOUT => {
                tokio::time::sleep(LOCK_RETRY_DELAY).await
            }
            bound => break bound,
        }
    };
    let listener = listener.map_err(|error| listen_error(&config.listen, &error))?;

    let directory = Arc::new(directory::DirectoryUuid::open(&config.dir)?);
    let disk_space = DiskSpace::open(&config.dir.join("snapshot")).context("take room for an image")?;
    // Load the snapshot and the log in parallel: each takes seconds with millions of files.
    let opening = disk_space.clone();
    let state_machine = std::thread::spawn(move || StateMachine::open(opening));
    let log =
        LogStore::open(&config.dir.join("log"), config.id, disk_space.clone()).context("open the Raft log");
    let state_machine = state_machine.join().expect("it does not panic").context("open the last image")?;
    let log = log?;
    log.ensure_continues(state_machine.applied())?;
    log.report_entries_after(state_machine.applied());
    disk_space.balance();

    let version_limits = directory::version_limits::load(&config.dir)?;
    let is_new = log.is_new();
    let last_majority = directory::last_majority::load(&config.dir, raft::last_term(log.clone()).await?);
    let group = leader::group_watch::GroupWatch::new(last_majority, config.time_scale);

    let state = state_machine.shared();
    let images = state_machine.images();
    let last_entry = state_machine.last_entry();
    if credentials.get().is_none() && state.read().access().has_authority() {
        bail!(directory::credential::missing_message(&config));
    }

    let cluster = config.cluster_id();
    let acknowledged = Arc::new(FollowerAcks::default());
    let watchdog = log.disk_watchdog();
    let segments = log.clone();
    let followers = Arc::new(Followers::new(watchdog.clone()));
    let configured = config.initial.iter().map(|member| (member.id, member.addr.clone())).collect();
    let peers = Arc::new(Peers::new(config.id, cluster, credentials.clone(), configured));
    let network =
        Network { peers: peers.clone(), acknowledged: acknowledged.clone(), followers: followers.clone() };
    let raft =
        openraft::Raft::new(config.id, raft::config(config.time_scale), network, log, state_machine).await?;

    let leader = leader::Leader::start(
        raft.clone(),
        state.clone(),
        acknowledged,
        followers,
        group,
        config.time_scale,
    )?;

    let rules_max = config.rules.map_or(RULES, |rules| rules.min(RULES));
    let master = Arc::new(Master {
        leader: leader.clone(),
        id: config.id,
        dir: config.dir.clone(),
        directory_uuid: directory.clone(),
        listen: config.listen.clone(),
        peers,
        membership_lock: Default::default(),
        contacts: RaftContacts::new(started, is_new, config.time_scale),
        disk_space: disk_space.clone(),
        images,
        rules_max,
        first_version: server::first_version::FirstVersion::new(rules_max),
        time_scale: config.time_scale,
        usage: Default::default(),
        cluster,
        credentials: credentials.clone(),
        callers: Arc::default(),
        gate: Arc::default(),
        last_uses: Default::default(),
        log: segments.clone(),
        load_histories: Default::default(),
        counters: Default::default(),
        last_health: Default::default(),
        event_log: Default::default(),
    });

    let rollout = Arc::new(certificates::enable::TlsRollout::new(config.dir.clone()));
    let delegations = Arc::new(DelegationRecaller::new(leader.clone(), master.gate.clone()));
    let rpc = Arc::new(rpc::Rpc::new(master.clone(), rollout.clone(), last_entry, delegations.clone()));
    // This is the only `set`, so it cannot fail.
    let _ = monitored.set(master.clone());
    let handler = Arc::new(rpc::RequestHandler(rpc));
    common_net::task::spawn(common_net::serve_as(listener, cluster, credentials, handler));

    // A master that has run without a certificate gets its certificate from `certificates/enable.rs`.
    if let Some(entry) = founding.filter(|_| !master.credentials.accept_plain()) {
        common_net::task::spawn(certificates::founding::run(master.clone(), entry));
    }

    common_net::task::spawn(directory.retry_until_saved());
    common_net::task::spawn(master.peers.clone().close_outdated_links());
    common_net::task::spawn(tasks::handover::watch_disk_stalls(leader.clone(), watchdog, config.time_scale));
    common_net::task::spawn(raft::compaction::run(
        raft.clone(),
        segments.clone(),
        disk_space.clone(),
        master.images.clone(),
        state,
    ));
    common_net::task::spawn(tasks::handover::watch_resources(leader.clone(), disk_space));
    common_net::task::spawn(segments.clone().keep_end_recorded());

    tokio::spawn(tasks::version_upgrade::run(master.clone(), config.rules, version_limits));
    common_net::task::spawn(tasks::membership::watch(master.clone()));
    common_net::task::spawn(certificates::rotation::follow(master.clone()));
    common_net::task::spawn(certificates::enable::run(master.clone(), rollout));
    if config.initial.is_empty() && master.credentials.get().is_some() {
        common_net::task::spawn(tasks::join_group::join_group(master.clone()));
    }

    common_net::task::spawn(tasks::run(master.clone()));
    common_net::task::spawn(tasks::outages::run(master.clone()));
    common_net::task::spawn(tasks::reclaim::run(master.clone()));
    common_net::task::spawn(tasks::watch::run(master.clone()));
    common_net::task::spawn(tasks::overload::run(master.clone()));
    common_net::task::spawn(tasks::schedules::run(master.clone(), delegations.clone()));
    common_net::task::spawn(tasks::lifecycle::run(master.clone(), delegations.clone()));
    common_net::task::spawn(delegations.watch());

    // The master with the lowest id founds a new cluster. The others wait until they hear from it.
    let founds = config.initial.iter().map(|m| m.id).min() == Some(config.id);
    // A master that was killed before its first vote has an entry already.
    if is_new && founds && !raft.is_initialized().await? && !is_founded(&config, &master.peers).await {
        let members: BTreeMap<u64, RaftNode> =
            config.initial.iter().map(|m| (m.id, RaftNode::new(&m.addr))).collect();
        raft.initialize(members).await.context("found the cluster")?;
    }
    tracing::info!(id = config.id, listen = %config.listen, "master started");

    wait_for_shutdown(&raft).await?;
    tasks::handover::step_down(&leader).await;
    raft.shutdown().await.context("stop Raft")?;
    segments.record_end();
    drop(lock);
    Ok(())
}

/// Whether other masters in a new master's configuration belong to a group already. If so, this master waits
/// to be added.
async fn is_founded(config: &Config, peers: &Peers) -> bool {
    let others = config.initial.iter().filter(|member| member.id != config.id);
    let asked = others.map(|member| peers.identify(&member.addr, IDENTIFY_TIMEOUT));
    let answers = futures::future::join_all(asked).await;
    let founded = answers.iter().flatten().find(|(_, found)| !found.members.is_empty());
    if let Some((_, other)) = founded {
        tracing::warn!(
            master = other.id,
            "another master says that the cluster exists: waiting to be added to it by `cairn admin master add`"
        );
    }
    let is_closed = answers.iter().any(|answer| answer.as_ref().is_err_and(needs_credential));
    if is_closed {
        tracing::error!("the other masters have certificates, and this one has none: it cannot take part");
    }
    founded.is_some() || is_closed
}

/// Explains why the master cannot listen on this address.
fn listen_error(listen: &str, error: &io::Error) -> anyhow::Error {
    let why = match error.kind() {
        ErrorKind::AddrNotAvailable => {
            "this machine has no such address; `ip address` shows those that it has"
        }
        ErrorKind::AddrInUse => "another process listens on this port",
        ErrorKind::PermissionDenied => "ports below 1024 are for root",
        _ => return anyhow::anyhow!("listen on {listen}: {error}"),
    };
    anyhow::anyhow!("listen on {listen}: {why} ({error})")
}

async fn wait_for_shutdown(raft: &raft::Raft) -> anyhow::Result<()> {
    use openraft::async_runtime::watch::WatchReceiver;
    let mut term = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    let broken = async {
        loop {
            tokio::time::sleep(Duration::from_millis(200)).await;
            if let Err(fatal) = &raft.metrics().borrow_watched().running_state {
                return fatal.to_string();
            }
        }
    };
    tokio::select! {
        _ = term.recv() => Ok(()),
        _ = tokio::signal::ctrl_c() => Ok(()),
        why = broken => bail!("Raft has stopped: {why}"),
    }
}
