//! `cairn drill`.

use crate::args;
use crate::support::connect::runtime;
use crate::support::find_cluster::find;
use crate::support::output::{eprint_line, local_time, now_ns, print_line};
use crate::support::paths::parse_path;
use anyhow::{Context, bail, ensure};
use nix::sys::statfs::FUSE_SUPER_MAGIC;
use ops_drills::drill::{DRILLS, DiskOptions, Drill, FileSystem, Outcome, WatchDrill};
use ops_drills::soak::{Plan, SOAK, SoakDrill};
use std::time::Duration;

const WATCH_SECONDS: u64 = 3600;
const SOAK_SECONDS: u64 = 900;

pub fn run(args: args::Drill, cluster: &Option<String>, json: bool) -> anyhow::Result<()> {
    args.lifetime.end_with_parent()?;
    let is_watch = args.name == "watch";
    let is_soak = args.name == SOAK.name;
    ensure!(is_watch || is_soak || args.seconds.is_none(), "--seconds is for `cairn drill watch` and `soak`");
    ensure!(
        is_watch || args.path.is_none() && args.verify_every.is_none(),
        "--path, --mount and --verify-every are for `cairn drill watch`"
    );
    ensure!(
        is_soak || args.soak == Default::default(),
        "--seed, --plan, --program and --keep-going are for `cairn drill soak`"
    );
    if is_soak {
        return soak(&args, json);
    }
    ensure!(
        !is_watch || args.repeats == 1 && args.dir.is_none() && args.table.is_none(),
        "`cairn drill watch` takes none of --repeats, --dir and --table; --path names a directory in the cluster"
    );
    let fits_disks = |drill: &&Drill| !args.hard_disks || drill.supports_hard_disks();
    let chosen: Vec<&'static Drill> = match args.name.as_str() {
        "list" => {
            for drill in DRILLS.iter().filter(fits_disks) {
                let name = drill.name;
                let what = drill.description;
                let line = if json {
                    serde_json::json!({"name": name, "what": what}).to_string()
                } else {
                    format!("{name:<20} {what}")
                };
                print_line(format_args!("{line}"));
            }
            return Ok(());
        }
        "watch" => vec![],
        "all" => DRILLS.iter().filter(|drill| drill.is_in_default_set()).filter(fits_disks).collect(),
        one => vec![Drill::named(one)?],
    };
    ensure!(
        !args.hard_disks || !is_watch && chosen.iter().all(fits_disks),
        "the drill {} does not take --hard-disks; `cairn drill list --hard-disks` shows those that do",
        args.name
    );
    // Check the output paths before the drill, which takes minutes.
    args.report.iter().try_for_each(|path| ops::files::check_writable(path))?;
    args.table.iter().try_for_each(|path| ops_drills::drill::check_table(path))?;
    let network = if chosen.iter().any(|drill| drill.needs_network()) {
        ops::net::enter_namespace().context("create the drill's network")
    } else {
        Ok(())
    };
    let dir = args.dir.clone().unwrap_or_else(std::env::temp_dir);
    let binary = std::env::current_exe()?;
    let disks = DiskOptions { file_system: args.file_system, are_hard: args.hard_disks };
    // Run drills on the main thread, since servers live only as long as the thread that starts them.
    let runtime = runtime()?;
    let mut outcomes = vec![];
    if is_watch {
        outcomes.push(print_outcome(runtime.block_on(watch(&args, cluster, json))?, json));
    }
    for drill in chosen {
        if outcomes.iter().all(|outcome| outcome.failure().is_none()) {
            let outcome = match &network {
                Err(error) if drill.needs_network() => Outcome::could_not_run(drill, args.repeats, error),
                _ => runtime.block_on(ops_drills::drill::run(drill, args.repeats, &dir, disks, &binary))?,
            };
            outcomes.push(print_outcome(outcome, json));
        }
    }
    if let Some(path) = &args.report {
        std::fs::write(path, ops_drills::drill::report(&outcomes))
            .with_context(|| format!("write {}", path.display()))?;
    }
    args.table.iter().try_for_each(|path| ops_drills::drill::write_table(path, &outcomes))?;
    if let Some(why) = outcomes.iter().find_map(Outcome::failure) {
        bail!("{why}");
    }
    Ok(())
}

fn print_outcome(outcome: Outcome, json: bool) -> Outcome {
    let text = if json { outcome.json() } else { outcome.text() };
    print_line(format_args!("{}", text.trim_end()));
    outcome
}

async fn watch(args: &args::Drill, cluster: &Option<String>, json: bool) -> anyhow::Result<Outcome> {
    if let Some(dir) = &args.mount {
        let refusal =
            || format!("--mount needs a directory in a mount of Cairn, and {} is none", dir.display());
        ensure!(
            nix::sys::statfs::statfs(dir).with_context(refusal)?.filesystem_type() == FUSE_SUPER_MAGIC,
            refusal()
        );
    }
    let config = find(cluster)?;
    let below = args.path.as_ref().map_or_else(|| config.directory.clone(), |typed| parse_path(typed));
    let drill = WatchDrill {
        config,
        parent_dir: &below,
        mounted_dir: args.mount.as_deref(),
        duration: Duration::from_secs(args.seconds.unwrap_or(WATCH_SECONDS)),
        shift: Duration::from_secs(args.verify_every.unwrap_or(WATCH_SECONDS)),
        report: args.report.as_deref(),
        on_progress: &|kind, text| print_progress(kind, text, json),
    };
    drill.run().await
}

fn soak(args: &args::Drill, json: bool) -> anyhow::Result<()> {
    ensure!(
        args.repeats == 1 && args.table.is_none() && !args.hard_disks,
        "`cairn drill soak` takes none of --repeats, --table and --hard-disks; --seconds says how long it runs"
    );
    ensure!(
        args.file_system != FileSystem::Btrfs,
        "`cairn drill soak` cannot cut the power of btrfs; choose ext4 or xfs"
    );
    let plan = match &args.soak.plan {
        Some(path) => {
            let read = || Plan::parse(&std::fs::read_to_string(path)?);
            read().with_context(|| format!("read the plan {}", path.display()))?
        }
        None => Plan::of_seed(args.soak.seed.unwrap_or_else(|| rand::random::<u32>().into())),
    };
    args.report.iter().try_for_each(|path| ops::files::check_writable(path))?;

    let network = ops::net::enter_namespace().map_err(|error| format!("{error:#}"));
    let drill = SoakDrill {
        duration: args.seconds.or((!plan.is_saved()).then_some(SOAK_SECONDS)).map(Duration::from_secs),
        plan,
        program: &args.soak.program.clone().map_or_else(std::env::current_exe, Ok)?,
        dir: &args.dir.clone().unwrap_or_else(std::env::temp_dir),
        file_system: args.file_system,
        report: args.report.as_deref(),
        keeps_going: args.soak.keep_going,
        network,
        on_progress: &|kind, text| print_progress(kind, text, json),
    };
    let outcome = print_outcome(drill.run(runtime()?.handle())?, json);
    outcome.failure().map_or(Ok(()), |why| bail!("{why}"))
}

fn print_progress(kind: &str, text: &str, json: bool) {
    let line = format!("{}  {kind:<8}  {text}", local_time(now_ns()));
    if json { eprint_line(format_args!("{line}")) } else { print_line(format_args!("{line}")) }
}
