//! `cairn sim`: runs seeds on several threads, prints a table, and saves a short plan of each failure.

use crate::args::Sim;
use crate::support::output::{print_as, print_json};
use anyhow::{Context, bail, ensure};
use serde_json::json;
use sim::load;
use sim::run::{Failure, RunStats, run as run_plan, run_with, shrink};
use sim::world::plan::{Options, Plan};
use sim::world::scenarios::scenarios;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// After this many failed seeds of a scenario, no more are run.
const FAILURES_MAX: usize = 5;

enum Scenario {
    Faults(Box<Options>),
    Load(load::Scenario),
}

impl Scenario {
    fn all() -> Vec<(&'static str, Scenario)> {
        let faults = scenarios().into_iter().map(|(name, options)| (name, Scenario::Faults(options.into())));
        faults.chain(load::SCENARIOS.map(|scenario| (scenario.name, Scenario::Load(scenario)))).collect()
    }

    fn describe(&self) -> String {
        match self {
            Scenario::Faults(options) => describe(options),
            Scenario::Load(scenario) => scenario.description.into(),
        }
    }

    fn run(&self, name: &str, seed: u64, fingerprint: bool) -> Result<RunStats, Failure> {
        match self {
            Scenario::Faults(options) => {
                run_with(&Plan::new(name, Options::clone(options), seed), fingerprint)
            }
            Scenario::Load(scenario) => Ok(load::run((scenario.plan_of_seed)(seed), fingerprint)?.stats),
        }
    }

    /// Saves what helps to understand a failed seed, and returns a line that says where.
    fn save(&self, name: &str, seed: u64, failure: &Failure, dir: &Path) -> anyhow::Result<String> {
        std::fs::create_dir_all(dir).with_context(|| format!("make {}", dir.display()))?;
        match self {
            Scenario::Faults(options) => {
                let plan = Plan::new(name, Options::clone(options), seed);
                let whole = plan.faults.len();
                Ok(format!("made smaller ({whole} faults before): {}", save_failure(&shrink(&plan), dir)?))
            }
            Scenario::Load(_) => {
                let trace = save_trace(dir, &format!("cairn-sim-{name}-{seed}"), failure)?;
                let again = format!("cairn sim --scenario {name} --seed {seed} --seeds 1");
                Ok(format!("`{again}` runs it again; its trace: {}", trace.display()))
            }
        }
    }
}

pub fn run(options: Sim, json: bool) -> anyhow::Result<()> {
    if let Some(path) = &options.replay {
        return replay(path, json);
    }
    options.lifetime.end_with_parent()?;
    let all = Scenario::all();
    if options.scenario == "list" {
        for (name, scenario) in &all {
            let what = scenario.describe();
            print_as(json, &json!({"name": name, "what": what}), format!("{name:<18} {what}"));
        }
        return Ok(());
    }
    let chosen: Vec<_> =
        all.into_iter().filter(|(name, _)| options.scenario == "all" || options.scenario == *name).collect();
    if chosen.is_empty() {
        bail!("unknown scenario {}; `cairn sim --scenario list` lists them", options.scenario);
    }
    let jobs = match options.jobs {
        Some(jobs) => jobs.max(1),
        None => std::thread::available_parallelism()?.get(),
    };
    let mut failed = 0;
    for (name, scenario) in chosen {
        failed += run_scenario(name, &scenario, &options, jobs, json)?;
    }
    ensure!(failed == 0, "{failed} seeds failed; `cairn sim --replay FILE` runs a saved plan again");
    Ok(())
}

fn describe(o: &Options) -> String {
    let Options { stores, chunks, replicas, writers, writes, span_ms, .. } = o;
    let Options { kills, pauses, cuts, deafs, islands, elections, drains, checkpoints, .. } = o;
    let up_to = if o.varied { "up to " } else { "" };
    let kind = if o.append { "appends" } else { "overwrites" };
    let power = if o.power { " (power)" } else { "" };
    let clients = if o.client_cuts > 0 { ", faulty clients" } else { "" };
    format!(
        "{up_to}{stores} stores, {chunks} chunks x {replicas}, {writers} writers x {writes} {kind}, {span_ms} ms; \
         {kills} kills{power}, {pauses} pauses, {cuts} cuts, {deafs} deaf, {islands} islands, \
         {elections} elections, {drains} drains, {checkpoints} checkpoints{clients}"
    )
}

#[derive(Default)]
struct ScenarioTotals {
    seeds: u64,
    stats: RunStats,
    failures: Vec<(u64, Failure)>,
}

/// Runs all seeds of a scenario. Returns how many have failed.
fn run_scenario(
    name: &str,
    scenario: &Scenario,
    options: &Sim,
    jobs: usize,
    json: bool,
) -> anyhow::Result<usize> {
    let began = Instant::now();
    let next = AtomicU64::new(options.seed);
    let end = options.seed.saturating_add(options.seeds);
    let sum = Mutex::new(ScenarioTotals::default());
    let bar = if std::io::stderr().is_terminal() && !json {
        indicatif::ProgressBar::new(options.seeds)
    } else {
        indicatif::ProgressBar::hidden()
    };
    bar.enable_steady_tick(Duration::from_millis(200));
    std::thread::scope(|threads| {
        for _ in 0..jobs {
            threads.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    let enough = || sum.lock().expect("never poisoned").failures.len() >= FAILURES_MAX;
                    if seed >= end || enough() {
                        return;
                    }
                    let outcome = scenario.run(name, seed, options.fingerprint);
                    bar.inc(1);
                    let mut sum = sum.lock().expect("never poisoned");
                    sum.seeds += 1;
                    match outcome {
                        Ok(done) => sum.stats = sum.stats + done,
                        Err(failure) => sum.failures.push((seed, failure)),
                    }
                }
            });
        }
    });
    bar.finish_and_clear();
    let ScenarioTotals { seeds, stats: done, mut failures } = sum.into_inner().expect("never poisoned");
    failures.sort_by_key(|(seed, _)| *seed);
    let wall = began.elapsed().as_secs_f64();
    if json {
        print_json(
            &json!({"scenario": name, "first_seed": options.seed, "seeds": seeds, "failed": failures.len(), "acknowledged": done.acked_writes, "reads": done.reads, "repairs": done.repairs, "within_servers": done.intra_server_moves, "compacted_bytes": done.compacted_bytes, "lost": done.lost_chunks, "clones": done.clones, "coded": done.coded_chunks, "decoded": done.decoded_chunks, "rebuilt": done.rebuilt_strips, "virtual_ms": done.duration_ms, "wall_s": wall, "fingerprint": options.fingerprint.then(|| format!("{:016x}", done.fingerprint))}),
        )
    } else {
        println!(
            "{name:<18} {seeds:>7} seeds {:>3} failed {:>9} acknowledged {:>9} reads {:>7} repairs {:>5} lost {:>6} clones {:>6} coded {:>7.0} s virtual {wall:>6.1} s {:>7.0} seeds/min",
            failures.len(),
            done.acked_writes,
            done.reads,
            done.repairs,
            done.lost_chunks,
            done.clones,
            done.coded_chunks,
            done.duration_ms as f64 / 1e3,
            seeds as f64 / wall * 60.0
        )
    }
    if options.fingerprint && !json {
        println!("{name:<18} fingerprint {:016x}", done.fingerprint);
    }
    for (seed, failure) in &failures {
        eprintln!("seed {seed} of {name}: {}", failure.message);
        eprintln!("  {}", scenario.save(name, *seed, failure, &options.save)?);
    }
    Ok(failures.len())
}

fn save_failure(plan: &Plan, dir: &Path) -> anyhow::Result<String> {
    let name = format!("cairn-sim-{}-{}", plan.scenario, plan.seed);
    let path = write_unique(dir, &name, "json", &serde_json::to_string_pretty(plan)?)?;
    let Err(failure) = run_plan(plan) else { bail!("a plan fails only sometimes: the simulator is broken") };
    save_trace(dir, &name, &failure)?;
    Ok(format!("{} faults, {} writes each: {}", plan.faults.len(), plan.options.writes, path.display()))
}

fn save_trace(dir: &Path, name: &str, failure: &Failure) -> anyhow::Result<PathBuf> {
    write_unique(dir, name, "trace", &format!("{}\n{}\n", failure.trace.join("\n"), failure.message))
}

/// Writes `text` to NAME.ENDING, or to NAME-2.ENDING and so on if that file has other contents.
fn write_unique(dir: &Path, name: &str, ending: &str, text: &str) -> anyhow::Result<PathBuf> {
    let mut path = dir.join(format!("{name}.{ending}"));
    for n in 2.. {
        if path.symlink_metadata().is_err() {
            ops::files::create_new(&path, text)?;
            break;
        }
        if std::fs::read(&path).is_ok_and(|found| found == text.as_bytes()) {
            break;
        }
        path = dir.join(format!("{name}-{n}.{ending}"));
    }
    Ok(path)
}

fn replay(path: &Path, json: bool) -> anyhow::Result<()> {
    let text = std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;
    let plan: Plan = serde_json::from_str(&text).with_context(|| format!("read {}", path.display()))?;
    plan.check().map_err(anyhow::Error::msg).with_context(|| format!("read {}", path.display()))?;
    match run_plan(&plan) {
        Ok(done) => {
            let text = format!("no guarantee was broken; {} writes acknowledged", done.acked_writes);
            print_as(json, &json!({"failed": false, "acknowledged": done.acked_writes}), text);
            Ok(())
        }
        Err(failure) => {
            if json {
                print_json(&json!({"failed": true, "what": failure.message, "trace": failure.trace}))
            } else {
                failure.trace.iter().for_each(|line| println!("{line}"))
            }
            bail!("{}", failure.message)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plans_saved_by_earlier_runs_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let write_unique = |text| write_unique(dir.path(), "plan", "json", text).unwrap();
        for (text, name) in
            [("a", "plan.json"), ("b", "plan-2.json"), ("a", "plan.json"), ("c", "plan-3.json")]
        {
            assert_eq!(write_unique(text), dir.path().join(name));
            assert_eq!(std::fs::read_to_string(dir.path().join(name)).unwrap(), text);
        }
    }
}
