//! `cairn up`: the process that owns the servers of a directory, from their start until it is asked to stop.

mod down;
mod named;
mod notices;
mod s3_gateway;
mod start;
mod start_notice;
mod started;

pub use down::down;
pub use named::dir_to_stop;

use crate::args::Up;
use crate::servers::host::has_external_address;
use crate::servers::join;
use crate::servers::spec::{check_master_count, is_for_several_hosts, spec};
use crate::support::output::{eprint_line, format_age, print_line};
use crate::support::{background, find_cluster, log, own_clusters};
use anyhow::{Context, bail};
use client::{Client, Config};
use notices::{print_dashboard_url, print_join_hint, status_line, warn_of_few_replicas, warn_of_mounts};
use ops::cluster::{self, Cluster, Spec};
use ops::shell::shell_quote;
use s3_gateway::Gateway;
use start::{accept_size, reduced_replication, set_up_new_cluster, start};
use start_notice::StartNotice::{JoinIncomplete, NoDashboard, NoGateway, WaitsForHosts};
use start_notice::{READY_FILE, record_ready};
use std::io::{IsTerminal, Write};
use std::path::Path;
use std::time::{Duration, Instant};

/// Timeout of the request that marks a small cluster as intentional.
const ACCEPT_SIZE_TIMEOUT: Duration = Duration::from_secs(15);
/// Interval at which the masters' addresses are written to `cluster.toml`.
const RECORD_MASTERS_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout of status requests to the masters.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a running cluster checks whether its directory was deleted, and whether a log is too large.
const DIR_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const BACKGROUND_LOG: &str = "up.log";

pub fn up(mut args: Up, cluster: Option<&str>) -> anyhow::Result<()> {
    args.dir = named::dir_to_start(&args, cluster)?;
    if let Some(token) = &args.join {
        match join::join_host(&args, token)? {}
    }
    let spec = spec(&args)?;
    spec.check()?;
    cluster::check_directory(&args.dir)?;
    if !matches!(cluster::running_pid(&args.dir), Ok(Some(_))) {
        if !args.dir.join(cluster::CLIENT_FILE).exists() {
            spec.ports.check(spec.bind)?;
        }
        s3_gateway::check_address(&args.dir, args.s3)?;
    }
    if args.detach {
        return detach(&args);
    }
    // A single thread, since servers live only as long as the thread that starts them.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(run(&args, &spec))
}

async fn run(args: &Up, spec: &Spec) -> anyhow::Result<()> {
    let mut signals = ops::shutdown::service_signal()?;
    let mut cluster = Cluster::open(&args.dir, spec, &std::env::current_exe()?)?;
    if args.in_background {
        background::detach_from_session().context("leave the terminal")?;
    }
    for line in &cluster.notices {
        eprint_line(format_args!("cairn: {line}"));
    }
    started::check_masters(&cluster)?;
    check_master_count(&cluster, args.masters)?;
    if let Err(error) = own_clusters::link(&cluster.dir().join(cluster::CLIENT_FILE), &cluster.client_file()?)
    {
        eprint_line(format_args!(
            "cairn: {error:#}. Programs must name this cluster by its directory, not by addresses"
        ));
    }
    let began = Instant::now();
    let is_new = cluster::is_new(cluster.dir());
    let mut has_dashboard = true;
    let started = async {
        cluster.check_addresses_free().await?;
        if let Some((addr, true)) = cluster.dashboard_address() {
            has_dashboard = false;
            NoDashboard.report(cluster.dir(), &format!("{addr} is in use by another program"));
        }
        let (client, is_up) = start(&mut cluster, spec, args).await?;
        let few = match &client {
            Some(client) if is_new => {
                set_up_new_cluster(&cluster, client, is_for_several_hosts(args)).await?
            }
            _ => None,
        };
        if let Some(client) = client.as_ref().filter(|_| is_up) {
            match tokio::time::timeout(ACCEPT_SIZE_TIMEOUT, accept_size(&cluster, client, args)).await {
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
        let seconds = began.elapsed().as_secs_f64();
        print_line(format_args!("cluster is up after {seconds:.1} s in {}", cluster.dir().display()));
        if is_new && is_for_several_hosts(args) {
            print_line(format_args!(
                "  it is new and empty; if you expected your cluster here, type `cairn down`, and mount its disk"
            ));
        }
    }
    warn_of_few_replicas(few, is_new && is_for_several_hosts(args));
    match &client {
        Some(client) => {
            print_line(format_args!("  use it: cairn --cluster {} ls /", shell_quote(cluster.dir())));
            print_join_hint(cluster.dir(), client).await;
            let security = tokio::time::timeout(STATUS_TIMEOUT, client.admin().security()).await;
            if let Ok(Ok(security)) = security
                && let Some(line) = crate::admin::security::mode_advice(security)
            {
                print_line(format_args!("  {line}"));
            }
        }
        None => print_line(format_args!("  use it: by a file that `cairn admin client add` has written")),
    }
    if gateway.is_some() {
        s3_gateway::print_usage(cluster.dir());
    }
    if has_dashboard {
        print_dashboard_url(cluster.dir());
    }
    print_line(format_args!("  stop it: Ctrl-C, or cairn down --dir {}", shell_quote(cluster.dir())));
    let live = std::io::stdout().is_terminal();
    let mut masters = tokio::time::interval(RECORD_MASTERS_INTERVAL);
    let mut ticks = tokio::time::interval(Duration::from_millis(20));
    let mut dir_checks = tokio::time::interval(DIR_CHECK_INTERVAL);
    let mut shown = Instant::now();
    let mut answered = Instant::now();
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            _ = masters.tick() => {
                if let Some(client) = client.as_ref().filter(|_| has_external_address(cluster.dir())) {
                    record_masters(&cluster, client).await;
                }
            }
            _ = dir_checks.tick() => {
                if cluster.is_deleted() {
                    // Returning kills the servers, whose data directories are gone.
                    bail!("{} was deleted, so its servers end", cluster.dir().display());
                }
                limit_logs(cluster.dir());
            }
            _ = &mut signals => break,
        }
        while let Some(name) = cluster.take_exited() {
            print_line(format_args!("{name} has ended; see {}/{name}/log.txt", cluster.dir().display()));
            report_exit(&cluster, &name);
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
    warn_of_mounts(cluster.dir());
    print_line(format_args!("\nstopping"));
    // Ignore errors: the user may have deleted the directory.
    let _ = record_ready(cluster.dir(), false);
    if let Some(gateway) = gateway {
        gateway.stop().await?;
    }
    cluster.stop_all()
}

/// Limits the size of all logs in the directory. Skips logs that are missing or not writable.
fn limit_logs(dir: &Path) {
    let of_servers =
        cluster::names(dir).unwrap_or_default().into_iter().map(|name| format!("{name}/log.txt"));
    for name in of_servers.chain([BACKGROUND_LOG.into(), s3_gateway::LOG_FILE.into()]) {
        let _ = log::rotate_if_large(&dir.join(name));
    }
}

/// Saves the current masters in `cluster.toml`, so that commands work while this host's master is down.
async fn record_masters(cluster: &Cluster, client: &Client) {
    let Ok(Some(masters)) = tokio::time::timeout(STATUS_TIMEOUT, client.admin().reached_masters()).await
    else {
        return;
    };
    if let Err(error) = cluster.record_masters(masters) {
        eprint_line(format_args!("cairn: {error:#}"));
    }
}

/// Reports a chunkserver's exit to the masters. Its supervisor process normally does that, but has exited,
/// too.
fn report_exit(cluster: &Cluster, name: &str) {
    if !name.starts_with("cs") {
        return;
    }
    let path = cluster.config_path(name);
    let name = name.to_owned();
    std::thread::spawn(move || {
        let reported = chunkserver::config::Config::read(&path).map_err(anyhow::Error::msg);
        if let Err(error) = reported.and_then(|config| chunkserver::parent::report_exit(&config)) {
            eprint_line(format_args!("cannot report the end of {name}: {error:#}"));
        }
    });
}

/// Runs the same command in the background, and waits until the cluster is healthy.
fn detach(args: &Up) -> anyhow::Result<()> {
    std::fs::create_dir_all(&args.dir).with_context(|| format!("make {}", args.dir.display()))?;
    if let Ok(Some(_)) = cluster::running_pid(&args.dir) {
        bail!(
            "a cluster is already running in {}; `cairn down --dir {}` stops it, and another one needs another --dir",
            args.dir.display(),
            shell_quote(&args.dir)
        );
    }
    let is_new = cluster::is_new(&args.dir);
    record_ready(&args.dir, false)?;
    let ready = args.dir.join(READY_FILE);
    let log_path = args.dir.join(BACKGROUND_LOG);
    // Limit the log now, so that it is not truncated while the child's startup messages are read from it.
    let _ = log::rotate_if_large(&log_path);
    let log = background::open_log(&log_path)?;
    let began = Instant::now();
    let within = cluster::HEALTHY_WITHIN + Duration::from_secs(10);
    let output = background::start(log, &log_path, within, || Ok(ready.exists()))?;
    for line in output.lines().filter(|line| line.starts_with("cairn: ")) {
        eprint_line(format_args!("{line}"));
    }
    if JoinIncomplete.was_reported(&args.dir)? {
        bail!("its servers keep trying; `cairn down --dir {}` stops them", shell_quote(&args.dir));
    }
    if !WaitsForHosts.was_reported(&args.dir)? {
        println!("cluster is up after {:.1} s in {}", began.elapsed().as_secs_f64(), args.dir.display());
    }
    if !NoGateway.was_reported(&args.dir)? {
        s3_gateway::print_usage(&args.dir);
    }
    if !NoDashboard.was_reported(&args.dir)? {
        print_dashboard_url(&args.dir);
    }
    let others_join = is_for_several_hosts(args);
    let replicas = reduced_replication(&args.dir)?.filter(|_| is_new && !others_join);
    warn_of_few_replicas(replicas, is_new && others_join);
    // Print the join token from this process, so that it stays out of the background process's log.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let file = find_cluster::read_client_file(&args.dir.join(cluster::CLIENT_FILE))?;
        if file.certificate.is_some() {
            print_join_hint(&args.dir, &Client::new(Config::of_file(&file).map_err(anyhow::Error::msg)?)?)
                .await;
        }
        Ok(())
    })
}
