//! `cairn`: one binary for servers, clients and administrators.

mod admin;
mod args;
mod files;
mod mirrors;
mod mount;
mod servers;
mod support;
mod through_mount;
mod tools;
mod transfer;

use anyhow::Context;
use args::{Cairn, Command, Fs};
use clap::CommandFactory;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::process::ExitCode;
use support::connect::with_client;
use support::find_cluster::find;
use support::log::{Log, Rotation};

fn main() -> ExitCode {
    common::set_commit(env!("CAIRN_COMMIT"));
    if tools::completions::complete_if_requested() {
        return ExitCode::SUCCESS;
    }
    if let Err(error) = raise_fd_limit() {
        eprintln!("cairn: cannot raise the limit on open files: {error}");
    }
    if let Err(error) = mount::helper::run_if_called() {
        eprintln!("mount.cairn: {error:#}");
        // The status that mount(8) defines for a system error.
        return ExitCode::from(2);
    }
    let args = args::parse();
    let has_own_log = matches!(&args.command, Command::Mount(mount) if mount.in_background && !mount.has_log_option() && mount.worker_of.is_none());
    match init_process(&args.command).and_then(|_log| run(args)) {
        Ok(()) => {
            if has_own_log {
                // Ignore errors: the log may belong to another user, or be gone.
                let _ = support::background::remove_empty_log();
            }
            // If this fails, the end of the process closes it.
            let _ = support::output::close_standard_output();
            ExitCode::SUCCESS
        }
        Err(error) if error.is::<support::failures::AlreadyPrinted>() => ExitCode::FAILURE,
        Err(error) => {
            support::output::eprint_line(format_args!("cairn: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

/// Raises the soft limit on open files to the hard limit. Servers need a descriptor for each connection and
/// disk segment, so the usual 1,024 are too few.
fn raise_fd_limit() -> std::io::Result<()> {
    let limit = getrlimit(Resource::Nofile);
    if limit.current == limit.maximum {
        return Ok(());
    }
    Ok(setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })?)
}

/// Starts the log of a command. Servers start their own.
fn init_process(command: &Command) -> anyhow::Result<Option<Log>> {
    survive_hangups(command);
    if matches!(command, Command::Up(_) | Command::Master(_) | Command::Chunkserver(_)) {
        return Ok(None);
    }
    // Mounts, gateways and mirrors must survive a closed pipe, and a drill must still clean up and report.
    if !matches!(
        command,
        Command::Mount(args::Mount { detach: false, .. })
            | Command::S3(_)
            | Command::Drill(_)
            | Command::Mirror(args::Mirror { command: None | Some(args::MirrorCommand::Verify(_)), .. })
    ) {
        chunkserver::parent::end_on_broken_pipe();
    }
    let level = match command {
        Command::Mount(_) => "warn",
        Command::S3(_) => servers::foreground::SERVER_LOG_FILTER,
        _ => "off",
    };
    // A background mount limits the size of its own log. `cairn up` does that for its servers.
    let is_own = matches!(command, Command::Mount(mount) if mount.in_background);
    let log =
        Log::start(level, if is_own { Rotation::BySize } else { Rotation::None }).context("start the log")?;
    if matches!(command, Command::Mount(mount) if mount.worker_of.is_some()) {
        log.abort_on_panic();
    }
    Ok(Some(log))
}

/// Makes a service without a terminal ignore SIGHUP, which can then only come from a program such as
/// logrotate.
fn survive_hangups(command: &Command) {
    let has_terminal = || std::fs::File::open("/dev/tty").is_ok();
    let survives = match command {
        Command::Up(up) => up.in_background || !up.detach && !has_terminal(),
        Command::Mount(mount) => mount.in_background,
        Command::Master(_) | Command::Chunkserver(_) | Command::S3(_) => !has_terminal(),
        _ => false,
    };
    if survives {
        chunkserver::parent::ignore_hangups();
    }
}

/// The program name shown in the list of clients. Arguments are omitted, since they contain file names.
fn program_name(command: &Command) -> &'static str {
    match command {
        Command::Up(_) => "cairn up",
        Command::Mount(_) => "cairn mount",
        Command::S3(_) => "cairn s3",
        Command::Admin { .. } => "cairn admin",
        Command::Mirror(_) => "cairn mirror",
        Command::Send(_) => "cairn send",
        Command::Receive(_) => "cairn receive",
        Command::Bench(_) => "cairn bench",
        Command::Drill(_) => "cairn drill",
        Command::Fs(Fs::Put { .. }) => "cairn put",
        Command::Fs(Fs::Get { .. }) => "cairn get",
        Command::Fs(Fs::Cp { .. }) => "cairn cp",
        Command::Fs(Fs::Append { .. }) => "cairn append",
        _ => "cairn",
    }
}

fn run(mut args: Cairn) -> anyhow::Result<()> {
    through_mount::translate(&mut args)?;
    let Cairn { command, cluster, json } = args;
    client::set_program_name(program_name(&command));
    match command {
        Command::Up(up) => servers::up::up(up, cluster.as_deref()),
        Command::Down { dir } => servers::up::down(&servers::up::dir_to_stop(dir, cluster)),
        Command::Master(master) => servers::foreground::master(master, json),
        Command::Chunkserver(server) => servers::foreground::chunkserver(server),
        Command::Completions { shell } => {
            tools::completions::print_script(shell).context("write the completions")
        }
        Command::ManPages { dir } => tools::man::write(Cairn::command(), &dir)
            .with_context(|| format!("write manual pages to {}", dir.display())),
        Command::Drill(options) => tools::drill::run(options, &cluster, json),
        Command::DrillJob => ops_drills::soak::serve_job(),
        Command::HardDisk { image, file } => ops_drills::hard_disk::serve(&image, &file),
        Command::Sim(options) => tools::simulate::run(options, json),
        Command::Node => sim::jsonl::run(std::io::BufReader::new(std::io::stdin()), std::io::stdout()),
        Command::Mount(options) => mount::run(options, &cluster),
        Command::S3(options) => servers::s3::run(options, &cluster),
        Command::Fs(command) => with_client(find(&cluster)?, |client| files::run(client, command, json)),
        Command::Snapshot { command } => {
            with_client(find(&cluster)?, |client| files::snapshot::run(client, command, json))
        }
        Command::Send(options) => {
            with_client(find(&cluster)?, |client| mirrors::streams::send(client, options))
        }
        Command::Receive(options) => mirrors::streams::receive(options, &cluster, json),
        Command::Mirror(options) => mirrors::run(options, &cluster, json),
        Command::Admin { command } => admin::run(command, &cluster, json),
        Command::Bench(bench) => tools::benchmark::run(&cluster, bench, json),
    }
}
