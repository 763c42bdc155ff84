//! `cairn`: one binary for servers, clients and administrators.

mod admin;
mod args;
mod files;
mod mount;
mod servers;
mod support;
mod through_mount;
mod tools;
mod transfer;

use anyhow::Context;
use args::measure::{Bench, BenchCommand};
use args::{Cairn, Command};
use clap::CommandFactory;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::process::ExitCode;
use std::time::Duration;

/// How long commands wait for the masters that only show the present state. An election takes less.
const LOOK_WITHIN: Duration = Duration::from_secs(10);
/// How long tasks of a failed command may take to end.
const CLEAN_UP: Duration = Duration::from_millis(500);

fn main() -> ExitCode {
    if tools::completions::answer_shell() {
        return ExitCode::SUCCESS;
    }
    if let Err(error) = raise_open_files() {
        eprintln!("cairn: cannot raise the limit on open files: {error}");
    }
    if let Err(error) = mount::helper::run_if_called() {
        eprintln!("mount.cairn: {error:#}");
        // The status that mount(8) defines for a system error.
        return ExitCode::from(2);
    }
    let args = args::parse();
    let has_own_log =
        matches!(&args.command, Command::Mount(mount) if mount.in_background && !mount.names_log());
    match begin(&args.command).and_then(|_log| run(args)) {
        Ok(()) => {
            if has_own_log {
                // It may belong to another user, or be gone.
                let _ = support::background::remove_empty_log();
            }
            ExitCode::SUCCESS
        }
        Err(error) if error.is::<support::failures::AlreadyPrinted>() => ExitCode::FAILURE,
        Err(error) => {
            support::output::eprint_line(format_args!("cairn: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

/// Raises the limit of open files to what the system allows. Servers have one open for each connection and
/// each segment of their disks. The usual limit of 1,024 is meant for programs that do not ask for more.
fn raise_open_files() -> std::io::Result<()> {
    let limit = getrlimit(Resource::Nofile);
    if limit.current == limit.maximum {
        return Ok(());
    }
    Ok(setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })?)
}

/// Starts the log of a command. Servers start their own.
fn begin(command: &Command) -> anyhow::Result<Option<support::log::Log>> {
    support::background::survive_hangups(command);
    if matches!(command, Command::Up(_) | Command::Master(_) | Command::Chunkserver(_)) {
        return Ok(None);
    }
    // A mount and a gateway go on when nobody reads their log any more.
    if !matches!(command, Command::Mount(args::Mount { detach: false, .. }) | Command::S3(_)) {
        chunkserver::parent::end_on_broken_pipe();
    }
    let level = match command {
        Command::Mount(_) => "warn",
        Command::S3(_) => servers::foreground::SERVER_LOG,
        _ => "off",
    };
    support::log::Log::start(level, support::background::bound_of_log(command))
        .context("start the log")
        .map(Some)
}

fn run(mut args: Cairn) -> anyhow::Result<()> {
    through_mount::translate(&mut args)?;
    match args.command {
        Command::Up(up) => servers::up::up(up, args.cluster.as_deref()),
        Command::Down { dir } => servers::up::down(&servers::up::local_dir(dir, args.cluster)),
        Command::Master(master) => servers::foreground::master(master, args.json),
        Command::Chunkserver(server) => servers::foreground::chunkserver(server),
        Command::Completions { shell } => {
            tools::completions::print_script(shell).context("write the completions")
        }
        Command::ManPages { dir } => tools::man::write(Cairn::command(), &dir)
            .with_context(|| format!("write manual pages to {}", dir.display())),
        Command::Drill(options) => drill(options, args.json),
        Command::Sim(options) => tools::simulate::run(options, args.json),
        Command::Node => sim::jsonl::run(std::io::BufReader::new(std::io::stdin()), std::io::stdout()),
        Command::Mount(options) => mount::run(options, &args.cluster),
        Command::S3(options) => servers::s3::run(options, &args.cluster),
        Command::Fs(command) => with_client(&args.cluster, |client| files::run(client, command, args.json)),
        Command::Snapshot { command } => {
            with_client(&args.cluster, |client| files::snapshot::run(client, command, args.json))
        }
        Command::Admin { command: args::Admin::Status } => {
            runtime()?.block_on(admin::status::run(support::find_cluster::find(&args.cluster)?, args.json))
        }
        Command::Admin { command: args::Admin::Health { lasting } } => runtime()?
            .block_on(admin::health::run(support::find_cluster::find(&args.cluster)?, lasting, args.json)),
        Command::Admin { command: args::Admin::Diag { file, names } } => {
            runtime()?.block_on(admin::diag::run(&args.cluster, file, names, args.json))
        }
        Command::Admin { command: args::Admin::Doctor { config } } => {
            runtime()?.block_on(admin::doctor::run(&args.cluster, &config, args.json))
        }
        Command::Admin { command: args::Admin::Security { command } } => {
            runtime()?.block_on(admin::security::run(command, &args.cluster, args.json))
        }
        Command::Admin { command: args::Admin::Slow { request } } => runtime()?.block_on(admin::slow::run(
            support::find_cluster::find(&args.cluster)?,
            request.as_deref(),
            args.json,
        )),
        Command::Admin { command } => {
            let mut config = support::find_cluster::find(&args.cluster)?;
            if matches!(command, args::Admin::Servers | args::Admin::Top { .. }) {
                config.deadline = config.deadline.min(LOOK_WITHIN);
            }
            with_config(config, |client| admin::run(client, command, args.json))
                .map_err(support::failures::with_remedy)
        }
        Command::Bench(bench) => measure(&args.cluster, bench, args.json),
    }
}

fn measure(cluster: &Option<String>, args: Bench, json: bool) -> anyhow::Result<()> {
    args.life.end_with_parent()?;
    let (job, plan) = match args.what {
        BenchCommand::Memory { files } => return bench::memory(files, json),
        BenchCommand::Repair { chunks } => return bench::repair(chunks, json),
        BenchCommand::Gfs { servers, clients, seconds, link, trunk, unencrypted, dir } => {
            ops::net::enter_namespace()?;
            let links = ops::net::Links { host_mbit: link, trunk_mbit: trunk };
            let experiment =
                bench::gfs::Experiment { servers, clients, links, seconds, is_encrypted: !unencrypted };
            let dir = dir.unwrap_or_else(std::env::temp_dir);
            return runtime()?.block_on(experiment.run(&dir, &std::env::current_exe()?, json));
        }
        BenchCommand::GfsPart { part, round, client, of, seconds } => {
            let part = bench::gfs::Part::named(&part).with_context(|| format!("{part}: no part of it"))?;
            let run = bench::gfs::Run { round, client, of, seconds };
            return runtime()?.block_on(bench::gfs::part(support::find_cluster::find(cluster)?, part, run));
        }
        what => what.job().expect("all others are loads"),
    };
    let scratch = support::find_cluster::cluster_dir(cluster).unwrap_or_else(std::env::temp_dir);
    let show = bench::OutputOptions { json, report: args.report, scratch };
    runtime()?.block_on(bench::run(support::find_cluster::find(cluster)?, job, plan, show))
}

fn drill(args: args::Drill, json: bool) -> anyhow::Result<()> {
    use ops::drill::{DRILLS, Drill};
    args.life.end_with_parent()?;
    let chosen: Vec<&'static Drill> = match args.name.as_str() {
        "list" => {
            for drill in DRILLS {
                match json {
                    true => support::output::print(
                        &serde_json::json!({"name": drill.name, "what": drill.description}),
                    ),
                    false => println!("{:<16} {}", drill.name, drill.description),
                }
            }
            return Ok(());
        }
        "all" => DRILLS.iter().filter(|drill| drill.in_all()).collect(),
        one => vec![Drill::named(one)?],
    };
    if chosen.iter().any(|drill| drill.needs_network()) {
        ops::net::enter_namespace()?;
    }
    let dir = args.dir.unwrap_or_else(std::env::temp_dir);
    let binary = std::env::current_exe()?;
    // Servers live only as long as the thread that starts them. That is the main thread, which runs the
    // drill.
    let runtime = runtime()?;
    let mut outcomes = vec![];
    for drill in chosen {
        let outcome =
            runtime.block_on(ops::drill::run(drill, args.repeats, &dir, args.file_system, &binary))?;
        match json {
            true => println!("{}", outcome.json()),
            false => print!("{}", outcome.text()),
        }
        outcomes.push(outcome);
    }
    match args.table {
        Some(path) => ops::drill::write_table(&path, &outcomes),
        None => Ok(()),
    }
}

fn runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    Ok(tokio::runtime::Builder::new_multi_thread().enable_all().build()?)
}

fn with_client<F>(cluster: &Option<String>, work: impl FnOnce(client::Client) -> F) -> anyhow::Result<()>
where
    F: Future<Output = anyhow::Result<()>>,
{
    with_config(support::find_cluster::find(cluster)?, work)
}

fn with_config<F>(config: client::Config, work: impl FnOnce(client::Client) -> F) -> anyhow::Result<()>
where
    F: Future<Output = anyhow::Result<()>>,
{
    let runtime = runtime()?;
    let done = runtime.block_on(async {
        let tell = support::output::waiting(&config);
        let client = client::Client::connect_telling(config, tell).await?;
        let done = work(client.clone()).await;
        client.close().await;
        done
    });
    // Tasks that were interrupted clean up. A thread that reads standard input or a pipe may never end, so
    // there is a limit.
    runtime.shutdown_timeout(CLEAN_UP);
    done
}
