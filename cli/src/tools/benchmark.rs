//! `cairn bench`.

use crate::args::{Bench, BenchCommand};
use crate::support::connect::runtime;
use crate::support::find_cluster;
use anyhow::{Context, ensure};

pub fn run(cluster: &Option<String>, args: Bench, json: bool) -> anyhow::Result<()> {
    args.lifetime.end_with_parent()?;
    let what = args.what.or(args.compare.as_ref().map(|_| BenchCommand::All { mib: BenchCommand::ALL_MIB }));
    let what = what.context("name a load, as in `cairn bench all`; `cairn bench --help` lists them")?;
    ensure!(
        what.job().is_some() || args.compare.is_none(),
        "--compare is for the loads on a running cluster, such as `all`"
    );
    let earlier = args.compare.as_deref().map(bench::Results::read).transpose()?;
    let (job, plan) = match what {
        BenchCommand::Memory { files, master } => return bench::memory(files, &master.setup()?, json),
        BenchCommand::Start { files, master } => return bench::start(files, &master.setup()?, json),
        BenchCommand::Repair { chunks } => return bench::repair(chunks, json),
        BenchCommand::Stores { stores } => return bench::stores(stores, json),
        BenchCommand::Erasure { chunks, dir } => {
            let dir = dir.unwrap_or_else(std::env::temp_dir);
            return runtime()?.block_on(bench::erasure(chunks, &dir, &std::env::current_exe()?, json));
        }
        BenchCommand::Space { chunks, dir } => {
            let dir = dir.unwrap_or_else(std::env::temp_dir);
            return runtime()?.block_on(bench::space(chunks, &dir, &std::env::current_exe()?, json));
        }
        BenchCommand::Ceilings(options) => {
            ops::net::enter_namespace()?;
            return runtime()?.block_on(options.benchmark()?.run(json, args.report));
        }
        BenchCommand::Gfs { servers, clients, seconds, link, trunk, unencrypted, dir } => {
            ops::net::enter_namespace()?;
            let links = ops::net::LinkRates { host_mbit: link, trunk_mbit: trunk };
            let experiment =
                bench::gfs::Experiment { servers, clients, links, seconds, is_encrypted: !unencrypted };
            let dir = dir.unwrap_or_else(std::env::temp_dir);
            return runtime()?.block_on(experiment.run(&dir, &std::env::current_exe()?, json));
        }
        BenchCommand::GfsPart { part, round, client, of, seconds } => {
            let part = bench::gfs::Phase::named(&part).with_context(|| format!("{part}: no part of it"))?;
            let run = bench::gfs::ClientRun { round, client_index: client, client_count: of, seconds };
            return runtime()?.block_on(bench::gfs::run_client(find_cluster::find(cluster)?, part, run));
        }
        what => what.job().expect("all others are loads"),
    };
    let scratch = find_cluster::cluster_dir(cluster).unwrap_or_else(std::env::temp_dir);
    let show = bench::OutputOptions { json, report: args.report, baseline: earlier, scratch_dir: scratch };
    runtime()?.block_on(bench::run(find_cluster::find(cluster)?, job, plan, show))
}
