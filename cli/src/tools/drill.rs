//! `cairn drill`.

use crate::args;
use crate::support::connect::runtime;
use crate::support::find_cluster::find;
use crate::support::output::{eprint_line, local_time, now_ns, print_line};
use crate::support::paths::parse_path;
use anyhow::{Context, bail, ensure};
use ops_drills::drill::{DRILLS, DiskOptions, Drill, Outcome, WatchDrill};
use std::time::Duration;

/// Maximum duration of `cairn drill watch`, which records every write in memory and reads it back at the end.
const WATCH_SECONDS_MAX: u64 = 3600;

pub fn run(args: args::Drill, cluster: &Option<String>, json: bool) -> anyhow::Result<()> {
    args.lifetime.end_with_parent()?;
    let is_watch = args.name == "watch";
    ensure!(
        is_watch || args.seconds.is_none() && args.path.is_none(),
        "--seconds and --path are for `cairn drill watch`"
    );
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
    let config = find(cluster)?;
    let below = args.path.as_ref().map_or_else(|| config.directory.clone(), |typed| parse_path(typed));
    let tell = |kind: &str, text: &str| {
        let line = format!("{}  {kind:<8}  {text}", local_time(now_ns()));
        if json { eprint_line(format_args!("{line}")) } else { print_line(format_args!("{line}")) }
    };
    let time = Duration::from_secs(args.seconds.unwrap_or(WATCH_SECONDS_MAX));
    WatchDrill { config, parent_dir: &below, duration: time, on_progress: &tell }.run().await
}
