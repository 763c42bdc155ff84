//! `cairn up` and `cairn down`.

mod down;
pub mod host;
mod named;
mod s3_gateway;
mod started;

pub use down::down;
pub use named::local_dir;

use crate::args::Up;
use crate::servers::join;
use crate::support::background;
use crate::support::find_cluster::owner;
use crate::support::log;
use crate::support::output::{eprint_line, format_age, print_line};
use crate::support::own_clusters;
use anyhow::{Context, bail};
use client::{Changes, Client, Config, Owner, Policy};
use common::limits::REPLICATION_DEFAULT;
use ops::cluster::{self, Cluster, Ports, Security, Spec};
use ops::shell::word;
use s3_gateway::{Gateway, NO_GATEWAY};
use started::{NOT_JOINED, Newcomers, WAITS};
use std::collections::BTreeSet;
use std::io::{IsTerminal, Write};
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::time::{Duration, Instant};

/// Number of masters of a new cluster.
const MASTERS: u32 = 3;
/// Number of chunkservers of a new cluster, and of the racks over which they are spread.
const CHUNKSERVERS: u32 = 5;
const RACKS: u32 = 3;
/// Time limit for the masters to accept the size of a small cluster.
const ACCEPTED_WITHIN: Duration = Duration::from_secs(15);
/// How often the addresses of the masters are recorded.
const MASTERS_EVERY: Duration = Duration::from_secs(10);
/// Time limit for the state of the masters.
const STATUS_WITHIN: Duration = Duration::from_secs(2);
/// Said if another program uses the port of the dashboard.
const NO_DASHBOARD: &str = "the dashboard waits for its port";
/// How often a running cluster checks whether its directory was deleted, and whether a log is too large.
const DELETED_EVERY: Duration = Duration::from_secs(1);
/// A file that exists while the cluster is up.
const READY: &str = "up.ready";
/// The log of the process that `--detach` starts.
const LOG: &str = "up.log";

pub fn up(mut args: Up, cluster: Option<&str>) -> anyhow::Result<()> {
    args.dir = named::dir_to_start(&args, cluster)?;
    if let Some(token) = &args.join {
        match join::host(&args, token)? {}
    }
    let spec = spec(&args)?;
    spec.check()?;
    cluster::check_directory(&args.dir)?;
    if !matches!(cluster::running_pid(&args.dir), Ok(Some(_))) {
        if !args.dir.join(cluster::CLIENT_FILE).exists() {
            spec.ports.check(spec.bind)?;
        }
        s3_gateway::check(&args.dir, args.s3)?;
    }
    if args.detach {
        return detach(&args);
    }
    // A single thread, since servers live only as long as the thread that starts them.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(run(&args, &spec))
}

/// Whether a new cluster begins with one master and one chunkserver on this host, and others shall join.
fn is_for_several_hosts(args: &Up) -> bool {
    let is_reached = args.bind.is_some_and(|bind| !bind.is_loopback());
    is_reached && args.masters.is_none() && args.chunkservers.is_none() && args.racks.is_none()
}

/// The properties of a new cluster, or of new chunkservers of an existing one.
fn spec(args: &Up) -> anyhow::Result<Spec> {
    let existing = a_chunkserver(&args.dir);
    let bind = args.bind.or(existing.as_ref().map(|config| config.bind));
    let bind = bind.unwrap_or(Ipv4Addr::LOCALHOST.into());
    if existing.is_none() && is_for_several_hosts(args) {
        return spec_with(args, bind, Ports::Fixed, (1, 1, 0));
    }
    let chunkservers = args.chunkservers.unwrap_or(CHUNKSERVERS);
    // The rack of a host that is one of several is its address.
    let is_rack = existing.is_some_and(|config| config.rack == bind.to_string());
    let racks = if is_rack { 0 } else { RACKS.min(chunkservers) };
    let ports = if bind.is_loopback() { Ports::Any } else { Ports::Next };
    spec_with(args, bind, ports, (args.masters.unwrap_or(MASTERS), chunkservers, racks))
}

/// The properties of the servers of a host that joins a cluster.
pub fn spec_of_joined(args: &Up, bind: IpAddr) -> anyhow::Result<Spec> {
    let ports = if bind.is_loopback() { Ports::Any } else { Ports::Fixed };
    spec_with(args, bind, ports, (1, 1, 0))
}

fn spec_with(
    args: &Up,
    bind: IpAddr,
    ports: Ports,
    (masters, chunkservers, racks): (u32, u32, u32),
) -> anyhow::Result<Spec> {
    let racks = args.racks.unwrap_or(racks);
    if racks > chunkservers {
        bail!("--racks {racks}: more racks than chunkservers ({chunkservers})");
    }
    let mut extra = String::new();
    if let Some(bytes) = args.segment_bytes {
        extra += &format!("segment_bytes = {bytes}\n");
    }
    if let Some(bytes) = args.log_segment_bytes {
        extra += &format!("log_segment_bytes = {bytes}\n");
    }
    Ok(Spec {
        masters,
        chunkservers,
        racks,
        bind,
        ports,
        chunkserver_extra: extra,
        time_scale: args.time_scale.unwrap_or(1),
        security: security()?,
    })
}

/// Whether the members of a new cluster need certificates. For tests, `CAIRN_SECURITY` can be `open` or `closed`.
fn security() -> anyhow::Result<Security> {
    match std::env::var_os("CAIRN_SECURITY") {
        None => Ok(Security::Closed),
        Some(value) if value == "open" => Ok(Security::Open),
        Some(value) if value == "closed" => Ok(Security::Closed),
        Some(value) => bail!("CAIRN_SECURITY={}: needs `open` or `closed`", value.display()),
    }
}

/// The configuration of a chunkserver that an existing cluster has in this directory.
pub fn a_chunkserver(dir: &Path) -> Option<chunkserver::config::Config> {
    if !dir.join(cluster::CLIENT_FILE).exists() {
        return None;
    }
    let name = cluster::names(dir).ok()?.into_iter().find(|name| name.starts_with("cs"))?;
    chunkserver::config::Config::read(&dir.join(name).join("config.toml")).ok()
}

async fn run(args: &Up, spec: &Spec) -> anyhow::Result<()> {
    let mut signals = ops::shutdown::service_signal()?;
    let mut cluster = Cluster::open(&args.dir, spec, &std::env::current_exe()?)?;
    if args.in_background {
        background::leave_starter().context("leave the terminal")?;
    }
    for line in &cluster.notices {
        eprint_line(format_args!("cairn: {line}"));
    }
    started::check_masters(&cluster)?;
    refuse_other_masters(&cluster, args.masters)?;
    if let Err(error) = own_clusters::link(&cluster.dir().join(cluster::CLIENT_FILE), &cluster.client_file()?)
    {
        eprint_line(format_args!(
            "cairn: {error:#}. Programs must name this cluster by its directory, not by addresses"
        ));
    }
    let (began, is_new) = (Instant::now(), cluster::is_new(cluster.dir()));
    let mut has_dashboard = true;
    let started = async {
        cluster.addresses_are_free().await?;
        if let Some((addr, true)) = cluster.dashboard() {
            has_dashboard = false;
            eprint_line(format_args!("cairn: {NO_DASHBOARD}: {addr} is in use by another program"));
        }
        let (client, is_up) = start(&mut cluster, spec, args).await?;
        let few = match &client {
            Some(client) if is_new => {
                set_up_new_cluster(&cluster, client, is_for_several_hosts(args)).await?
            }
            _ => None,
        };
        if let Some(client) = client.as_ref().filter(|_| is_up) {
            match tokio::time::timeout(ACCEPTED_WITHIN, accept_size(&cluster, client, args)).await {
                Ok(Ok(())) => {}
                _ => eprint_line(format_args!(
                    "cairn: health warns that this cluster is small, until `cairn admin accept-size` has succeeded"
                )),
            }
        }
        let gateway = Gateway::start(cluster.dir(), args.s3, client.as_ref().filter(|_| is_up)).await?;
        anyhow::Ok((client, is_up, few, gateway))
    };
    let started = tokio::select! {
        started = started => Some(started?),
        _ = &mut signals => None,
    };
    let Some((client, is_up, few, mut gateway)) = started else {
        bail!("interrupted before the cluster was up; the same command completes it");
    };
    record_ready(cluster.dir(), true)?;
    if is_up {
        print_line(format_args!(
            "cluster is up after {:.1} s in {}",
            began.elapsed().as_secs_f64(),
            cluster.dir().display()
        ));
    }
    tell_of_few(few, is_new && is_for_several_hosts(args));
    match &client {
        Some(client) => {
            print_line(format_args!("  use it: cairn --cluster {} ls /", word(cluster.dir())));
            invite(cluster.dir(), client).await;
            let security = tokio::time::timeout(STATUS_WITHIN, client.security()).await;
            if let Ok(Ok(security)) = security
                && let Some(line) = crate::admin::security::advice(security)
            {
                print_line(format_args!("  {line}"));
            }
        }
        None => print_line(format_args!("  use it: by a file that `cairn admin client add` has written")),
    }
    if gateway.is_some() {
        s3_gateway::tell(cluster.dir());
    }
    if has_dashboard {
        tell_of_dashboard(cluster.dir());
    }
    print_line(format_args!("  stop it: Ctrl-C, or cairn down --dir {}", word(cluster.dir())));
    let live = std::io::stdout().is_terminal();
    let mut masters = tokio::time::interval(MASTERS_EVERY);
    let mut ticks = tokio::time::interval(Duration::from_millis(20));
    let mut looks = tokio::time::interval(DELETED_EVERY);
    let (mut shown, mut answered) = (Instant::now(), Instant::now());
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            _ = masters.tick() => {
                if let Some(client) = client.as_ref().filter(|_| is_reached(cluster.dir())) {
                    record_masters(&cluster, client).await;
                }
            }
            _ = looks.tick() => {
                if cluster.is_deleted() {
                    // Its servers are killed: they have nothing left to write to.
                    bail!("{} was deleted, so its servers end", cluster.dir().display());
                }
                limit_logs(cluster.dir());
            }
            _ = &mut signals => break,
        }
        while let Some(name) = cluster.exited() {
            print_line(format_args!("{name} has ended; see {}/{name}/log.txt", cluster.dir().display()));
            report(&cluster, &name);
        }
        gateway.take_if(Gateway::has_ended);
        if let Some(client) = client.as_ref().filter(|_| live && shown.elapsed() > Duration::from_secs(1)) {
            shown = Instant::now();
            let line = status_line(client).await.inspect(|_| answered = Instant::now());
            let silent = format_age(answered.elapsed().as_millis() as u64);
            let line = line.unwrap_or_else(|| format!("no leading master has answered for {silent}"));
            // The terminal may be gone.
            let _ = write!(std::io::stdout(), "\r\x1b[K{line}").and_then(|()| std::io::stdout().flush());
        }
    }
    tell_of_mounts(cluster.dir());
    print_line(format_args!("\nstopping"));
    // This fails if the user has deleted the directory.
    let _ = record_ready(cluster.dir(), false);
    if let Some(gateway) = gateway {
        gateway.stop().await?;
    }
    cluster.stop_all()
}

/// Limits the logs of all processes in the directory. One that is missing, or cannot be changed, is left alone.
fn limit_logs(dir: &Path) {
    let of_servers =
        cluster::names(dir).unwrap_or_default().into_iter().map(|name| format!("{name}/log.txt"));
    for name in of_servers.chain([LOG.into(), s3_gateway::LOG.into()]) {
        let _ = log::limit(&dir.join(name));
    }
}

/// Tells the masters that the cluster is small on purpose, if the command line has asked for its size, and all of its
/// servers are in this directory.
async fn accept_size(cluster: &Cluster, client: &Client, args: &Up) -> anyhow::Result<()> {
    let chunkservers = cluster.chunkservers()?.len();
    let masters = cluster.names()?.len() - chunkservers;
    let is_small = masters < MASTERS as usize || chunkservers < REPLICATION_DEFAULT.into();
    if !is_small || args.masters.is_none() && args.chunkservers.is_none() {
        return Ok(());
    }
    let (status, stores) = (client.status().await?, client.stores().await?);
    let servers: BTreeSet<_> = stores.iter().filter(|store| store.up).map(|store| store.server).collect();
    if (status.masters.len(), servers.len()) == (masters, chunkservers) {
        client.accept_size(true).await?;
    }
    Ok(())
}

/// Names the directories of this machine where the cluster is mounted, before it stops.
fn tell_of_mounts(dir: &Path) {
    let is_own = |source: &str| {
        // As `mount.cairn` gets it: with a directory of the cluster.
        let named = Path::new(source.split_once(":/").map_or(source, |(named, _)| named));
        named.is_absolute()
            && named.canonicalize().is_ok_and(|path| path == dir || path.parent() == Some(dir))
    };
    let mounts = mount::mounts().unwrap_or_default();
    for (point, _) in mounts.into_iter().filter(|(_, source)| is_own(source)) {
        eprint_line(format_args!(
            "cairn: still mounted on {}: `umount {}`, since programs there wait for the servers",
            point.display(),
            word(&point)
        ));
    }
}

/// Prints where a master in this directory serves the dashboard.
fn tell_of_dashboard(dir: &Path) {
    let http = |name: &String| master::config::Config::read(&dir.join(name).join("config.toml")).ok()?.http;
    let names = cluster::names(dir).unwrap_or_default();
    if let Some(addr) = names.iter().filter(|name| name.starts_with('m')).find_map(http) {
        print_line(format_args!("  watch it: http://{addr}/"));
    }
}

/// Refuses a number of masters that differs from the cluster's. Only the existing masters can add or remove
/// one.
fn refuse_other_masters(cluster: &Cluster, wanted: Option<u32>) -> anyhow::Result<()> {
    let masters = cluster.names()?.len() - cluster.chunkservers()?.len();
    match wanted {
        Some(wanted) if wanted as usize != masters => bail!(
            "--masters {wanted}: the cluster in {} has {masters}. `cairn admin master add` and `remove` change that while it runs",
            cluster.dir().display()
        ),
        _ => Ok(()),
    }
}

/// Starts all servers, and adds chunkservers up to the requested number. Also returns whether the cluster is up;
/// if not, it waits for other hosts. A host without a master gets no client, since its chunkserver may not use
/// files.
async fn start(cluster: &mut Cluster, spec: &Spec, args: &Up) -> anyhow::Result<(Option<Client>, bool)> {
    let names = cluster.chunkservers()?;
    let more = args.chunkservers.map_or(0, |wanted| i64::from(wanted) - names.len() as i64);
    if let (true, Some(last)) = (more < 0, names.last()) {
        bail!(
            "there are {} chunkservers. To have fewer: `cairn admin drain {last} --wait`, `cairn down`, and remove {}",
            names.len(),
            cluster.dir().join(last).display()
        );
    }
    let has_master = cluster.names()?.len() > names.len();
    if more > 0 && !has_master {
        bail!(
            "--chunkservers: only a host with a master can add some. Here, edit `data` in the configuration of {names:?}"
        );
    }
    if more > 0 {
        cluster.set_stores_on_disk(spec.chunkservers)?;
    } else if !cluster::is_new(cluster.dir()) {
        for option in of_new_servers(args, cluster)? {
            eprint_line(format_args!(
                "cairn: {option} has no effect: it applies to new servers, and {} has a cluster already. For a new \
                 cluster, name another directory with --dir",
                args.dir.display()
            ));
        }
    }
    let newcomers = Newcomers::of(cluster)?;
    cluster.start_all_interruptibly().await?;
    if !has_master {
        tell_of_lost_master(cluster.dir()).await;
        return Ok((None, newcomers.wait(cluster).await?));
    }
    let Some(mut client) = started::wait_until_healthy(cluster).await? else {
        return Ok((Some(Client::new(cluster.client_config()?)?), false));
    };
    if !newcomers.wait(cluster).await? {
        return Ok((Some(client), false));
    }
    for _ in 0..more {
        cluster.add_chunkserver(spec, &client).await?;
        client = cluster.wait_until_healthy().await?;
    }
    Ok((Some(client), true))
}

/// Says what to do if the directory of this host's master was deleted, but the cluster still counts on that master.
async fn tell_of_lost_master(dir: &Path) {
    let (Some(credential), Some(config)) = (host::chunkserver_credential(dir), a_chunkserver(dir)) else {
        return;
    };
    if let Some(advice) = host::lost_master(&credential, config.bind, None).await {
        eprint_line(format_args!("cairn: {advice}"));
    }
}

/// Whether other hosts reach the servers in this directory.
fn is_reached(dir: &Path) -> bool {
    a_chunkserver(dir).is_some_and(|config| !config.bind.is_loopback())
}

/// Writes the present masters into `cluster.toml`, so that commands on this host also work while its own
/// master is down.
async fn record_masters(cluster: &Cluster, client: &Client) {
    let Ok(Ok(status)) = tokio::time::timeout(STATUS_WITHIN, client.status()).await else { return };
    let masters = status.masters.into_iter().map(|(_, addr, _)| addr).collect();
    if let Err(error) = cluster.record_masters(masters) {
        eprint_line(format_args!("cairn: {error:#}"));
    }
}

/// Says how other hosts can join, until there are enough masters. Only a terminal may show the token: whoever
/// reads a log could use it.
async fn invite(dir: &Path, client: &Client) {
    let is_closed = client::read_client_file(&dir.join(cluster::CLIENT_FILE))
        .is_ok_and(|file| file.certificate.is_some());
    if !is_closed || !is_reached(dir) {
        return;
    }
    let masters = tokio::time::timeout(STATUS_WITHIN, client.status()).await;
    if !matches!(masters, Ok(Ok(status)) if status.masters.len() < MASTERS as usize) {
        return;
    }
    if !std::io::stdout().is_terminal() {
        print_line(format_args!("  add a host: `cairn admin token --master` prints the token for it"));
        return;
    }
    match client.make_join_token(true).await {
        Ok(token) => print_line(format_args!("  add a host, within an hour: cairn up --join {token}")),
        Err(error) => eprint_line(format_args!("cairn: no join token could be made: {error}")),
    }
}

/// Options for new servers that differ from what the existing servers have.
fn of_new_servers(args: &Up, cluster: &Cluster) -> anyhow::Result<Vec<&'static str>> {
    let configs = cluster
        .chunkservers()?
        .into_iter()
        .map(|name| chunkserver::config::Config::read(&cluster.config_of(&name)));
    let configs = configs.collect::<Result<Vec<_>, _>>().map_err(anyhow::Error::msg)?;
    let master = cluster.names()?.into_iter().find(|name| name.starts_with('m'));
    let master = master.map(|name| cluster.master_config(&name)).transpose()?;
    let racks: BTreeSet<&str> = configs.iter().map(|c| c.rack.as_str()).collect();
    let differs = [
        ("--bind", args.bind.is_some_and(|bind| configs.iter().any(|c| c.bind != bind))),
        ("--racks", args.racks.is_some_and(|n| racks.len() != n as usize)),
        ("--segment-bytes", args.segment_bytes.is_some_and(|n| configs.iter().any(|c| c.segment_bytes != n))),
        (
            "--log-segment-bytes",
            args.log_segment_bytes.is_some_and(|n| configs.iter().any(|c| c.log_segment_bytes != n)),
        ),
        (
            "--time-scale",
            args.time_scale.is_some_and(|n| master.is_some_and(|master| master.time_scale != n)),
        ),
    ];
    Ok(differs.into_iter().filter(|(_, differs)| *differs).map(|(name, _)| name).collect())
}

/// Initializes a new cluster. The root directory gets this user as its owner, who can then write to it
/// through a mount. If there are fewer chunkservers than files usually have replicas, files get one replica
/// per chunkserver, unless other hosts shall join.
async fn set_up_new_cluster(
    cluster: &Cluster,
    client: &Client,
    others_join: bool,
) -> anyhow::Result<Option<u8>> {
    let few = few_replicas(cluster.dir())?.filter(|_| !others_join);
    if few.is_some() {
        client.set_policy(b"/", Policy { replication: few, ..Policy::default() }).await?;
    }
    let Owner { uid, gid } = owner()?;
    client.change(b"/".into(), Changes { uid: Some(uid), gid: Some(gid), ..Changes::default() }).await?;
    cluster.record_setup_done()?;
    Ok(few)
}

/// The number of replicas in a cluster with too few chunkservers for the usual number; otherwise none.
fn few_replicas(dir: &Path) -> anyhow::Result<Option<u8>> {
    let chunkservers = cluster::names(dir)?.iter().filter(|name| name.starts_with("cs")).count();
    Ok(u8::try_from(chunkservers).ok().filter(|n| *n < REPLICATION_DEFAULT))
}

/// Warns the user about too few chunkservers.
fn tell_of_few(replicas: Option<u8>, others_join: bool) {
    if others_join {
        print_line(format_args!(
            "  files can be stored when a second host has joined. If this host stays alone: `cairn down`, then `cairn up --chunkservers 3`"
        ));
    }
    if let Some(n) = replicas {
        print_line(format_args!(
            "files have {n} of {REPLICATION_DEFAULT} replicas; `cairn admin policy /` changes that when there are more chunkservers"
        ));
    }
}

/// Records whether the cluster is up. The file is renamed, which needs no space on a full disk.
fn record_ready(dir: &Path, is_ready: bool) -> std::io::Result<()> {
    let (starting, ready) = (dir.join("up.starting"), dir.join(READY));
    let (from, to) = if is_ready { (starting, ready) } else { (ready, starting) };
    match std::fs::rename(from, &to) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound && !to.exists() => std::fs::write(to, ""),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(()),
        done => done,
    }
}

/// Reports to the masters that a chunkserver has ended. Usually its parent process does that, but this has
/// been killed, too.
fn report(cluster: &Cluster, name: &str) {
    if !name.starts_with("cs") {
        return;
    }
    let path = cluster.config_of(name);
    let name = name.to_owned();
    std::thread::spawn(move || {
        let reported = chunkserver::config::Config::read(&path).map_err(anyhow::Error::msg);
        if let Err(error) = reported.and_then(|config| chunkserver::parent::report_exit(&config)) {
            eprint_line(format_args!("cannot report the end of {name}: {error:#}"));
        }
    });
}

/// The state of the cluster in one line, if the leading master answers at once.
async fn status_line(client: &Client) -> Option<String> {
    // A leader that was just elected answers the second request only when it has heard from the stores.
    let asked = async { anyhow::Ok((client.status().await?, client.health().await?)) };
    let (s, health) = tokio::time::timeout(Duration::from_millis(500), asked).await.ok()?.ok()?;
    let fewest = health.replicas.iter().find(|c| c.live < c.want);
    let replicas = match (health.lacking(), fewest) {
        (0, _) | (_, None) => "all replicas live".into(),
        (lacking, Some(fewest)) => {
            format!("{lacking} with too few live replicas, some with {}", fewest.live)
        }
    };
    let leader = s.leader.map_or("none".into(), |l| format!("m{l}"));
    Some(format!(
        "leader {leader} (term {})  stores {}/{}  files {}  chunks {} ({replicas})",
        s.term, s.stores.1, s.stores.0, s.files, s.chunks
    ))
}

/// Runs the same command in the background, and waits until the cluster is healthy.
fn detach(args: &Up) -> anyhow::Result<()> {
    std::fs::create_dir_all(&args.dir).with_context(|| format!("make {}", args.dir.display()))?;
    if let Ok(Some(_)) = cluster::running_pid(&args.dir) {
        bail!(
            "a cluster is already running in {}; `cairn down --dir {}` stops it, and another one needs another --dir",
            args.dir.display(),
            word(&args.dir)
        );
    }
    let is_new = cluster::is_new(&args.dir);
    record_ready(&args.dir, false)?;
    let ready = args.dir.join(READY);
    let log_path = args.dir.join(LOG);
    // What the new process says is read from the log, so that must not be emptied meanwhile.
    let _ = log::limit(&log_path);
    let log = background::open_log(&log_path)?;
    let began = Instant::now();
    let within = cluster::HEALTHY_WITHIN + Duration::from_secs(10);
    let said = background::start(log, &log_path, within, || Ok(ready.exists()))?;
    for line in said.lines().filter(|line| line.starts_with("cairn: ")) {
        eprint_line(format_args!("{line}"));
    }
    if said.contains(NOT_JOINED) {
        bail!("its servers keep trying; `cairn down --dir {}` stops them", word(&args.dir));
    }
    if !said.contains(WAITS) {
        println!("cluster is up after {:.1} s in {}", began.elapsed().as_secs_f64(), args.dir.display());
    }
    if !said.contains(NO_GATEWAY) {
        s3_gateway::tell(&args.dir);
    }
    if !said.contains(NO_DASHBOARD) {
        tell_of_dashboard(&args.dir);
    }
    let others_join = is_for_several_hosts(args);
    tell_of_few(few_replicas(&args.dir)?.filter(|_| is_new && !others_join), is_new && others_join);
    // Its log must not contain a token.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let file =
            client::read_client_file(&args.dir.join(cluster::CLIENT_FILE)).map_err(anyhow::Error::msg)?;
        if file.certificate.is_some() {
            invite(&args.dir, &Client::new(Config::of_file(&file).map_err(anyhow::Error::msg)?)?).await;
        }
        Ok(())
    })
}
