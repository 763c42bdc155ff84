//! Several programs change files at random, each through two mounts: they write, truncate, clone, rename,
//! link and unlink files, keep some of them open, and take snapshots. Meanwhile, servers are killed.
//! Everything that the programs read is compared with a model.

pub(crate) mod program;

use super::faults::wait_until_repaired;
use super::mounted::mount_at;
use super::outcome::Outcome;
use super::{Setup, env_number, kill_and_report, leader};
use crate::health;
use crate::timeline::Operation;
use anyhow::Context;
use client::{Client, Policy};
use ops::cluster::{Cluster, Spec};
use ops::mount::LocalMount;
use program::Program;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Number of programs in each repeat.
const PROGRAMS: u64 = 3;
/// Number of additional programs whose mounts use `--strict`. They change files through one mount that they
/// have open through the other.
const STRICT_PROGRAMS: u64 = 2;
/// Chunk size for these files in bytes. It is so small that most files have several chunks.
pub(crate) const CHUNK_BYTES: u64 = 1024 * 1024;
/// Number of kills in each repeat, alternating between a chunkserver and the leading master.
const KILLS: usize = 4;
const DOWNTIME: Duration = Duration::from_secs(2);
const KILL_INTERVAL: Duration = Duration::from_secs(3);

/// Runs all repeats on one cluster. The environment variable `SEED` sets the seed of the first program, and
/// the others use the next ones. `STRICT` sets the number of programs with strict mounts.
pub(super) async fn run(setup: Setup<'_>, outcome: &mut Outcome) -> anyhow::Result<()> {
    let seed = env_number("SEED", || rand::random::<u32>().into())?;
    let strict = env_number("STRICT", || STRICT_PROGRAMS)?;
    outcome.notes.push(format!("seed {seed}"));
    let (mut cluster, client) = setup.start(&setup.home.join("cluster"), &Spec::small(3, 4)).await?;
    client.mkdir(b"/files", true, 0o755).await?;
    let policy = Policy { chunk_bytes: Some(CHUNK_BYTES), ..Policy::default() };
    client.admin().set_policy(b"/files", policy).await?;
    let two = |names: [&str; 2], options: &[&str]| {
        let [first, second] = names.map(|name| mount_at(setup.home, name, &cluster, setup.binary, options));
        anyhow::Ok([first?, second?])
    };
    let mounts = [two(["mnt", "second"], &[])?, two(["strict", "second-strict"], &["--strict"])?];
    for round in 0..u64::from(setup.repeats) {
        let seed = seed + round * (PROGRAMS + strict);
        let done = run_round(setup.home, &mut cluster, &mounts, seed, strict, outcome).await;
        done.with_context(|| format!("SEED={seed}"))?;
    }
    mounts.into_iter().flatten().try_for_each(LocalMount::unmount)?;
    health::finish(&mut cluster).await
}

async fn run_round(
    home: &Path,
    cluster: &mut Cluster,
    mounts: &[[LocalMount; 2]; 2],
    seed: u64,
    strict: u64,
    outcome: &mut Outcome,
) -> anyhow::Result<()> {
    let over = Arc::new(AtomicBool::new(false));
    let mut running = vec![];
    for n in 0..PROGRAMS + strict {
        let client = Client::connect(cluster.client_config()?).await?;
        let is_strict = n >= PROGRAMS;
        let mounts = mounts[usize::from(is_strict)].each_ref().map(|mount| mount.point().to_owned());
        let mut program = Program::new(seed + n, mounts, is_strict, "files", home, client)?;
        let over = over.clone();
        running.push(tokio::task::spawn_blocking(move || {
            while !over.load(Ordering::Relaxed) {
                let operation = Operation::begin("steps of programs");
                program.step()?;
                operation.done();
            }
            program.verify_all()
        }));
    }
    for n in 0..KILLS {
        tokio::time::sleep(KILL_INTERVAL).await;
        let victim = match n % 2 {
            0 => format!("cs{}", seed as usize % 4 + 1),
            _ => leader(&cluster.wait_until_healthy().await?).await?,
        };
        if n % 2 == 0 {
            kill_and_report(cluster, &victim).await?
        } else {
            cluster.kill(&victim)?
        }
        tokio::time::sleep(DOWNTIME).await;
        cluster.start(&victim)?;
        if running.iter().any(|program| program.is_finished()) {
            break;
        }
    }
    over.store(true, Ordering::Relaxed);
    for program in running {
        let report = program.await??;
        outcome.count("changes acknowledged", report.changes);
        outcome.count("files verified", report.verified_files);
    }
    wait_until_repaired(&cluster.wait_until_healthy().await?).await
}
