//! An open cluster gets certificates, is closed to everybody without one, and replaces its authority, all
//! while clients work that began before. The leading master is killed after each step. No operation may fail.

use super::Setup;
use super::faults::{DrillKind, FaultContext};
use super::load::{self, Load, LoadPlan, PutPattern, Report};
use super::mounted::mount_at;
use super::outcome::Outcome;
use crate::health;
use anyhow::{Context, bail, ensure};
use ops::cluster::{CLIENT_FILE, Security, Spec};
use ops::files;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// How long the load runs before the first step, and after each one.
const STEP_INTERVAL: Duration = Duration::from_secs(3);
/// Time limit for all clients to find their certificates. They look for them every 10 s.
const CERT_RELOAD_TIMEOUT: Duration = Duration::from_secs(60);
/// Size of a write through the mount, and number of places that it overwrites in turn.
const BLOCK_BYTES: usize = 64 * 1024;
const BLOCKS: u64 = 64;

/// Runs each repeat on a cluster of its own.
pub(super) async fn run(setup: Setup<'_>, outcome: &mut Outcome) -> anyhow::Result<()> {
    for round in 0..setup.repeats {
        let home = setup.home.join(round.to_string());
        run_round(&home, setup, round, outcome).await.with_context(|| format!("round {round}"))?;
    }
    Ok(())
}

async fn run_round(home: &Path, setup: Setup<'_>, round: u32, outcome: &mut Outcome) -> anyhow::Result<()> {
    let spec = Spec { security: Security::Open, ..Spec::small(3, 6) };
    let (mut cluster, _) = setup.start(&home.join("cluster"), &spec).await?;
    // For 3 s after its start, a leader does not remove replicas of stores that have not registered yet.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let plan = LoadPlan::of_round(round, PutPattern::USUAL);
    let load = Load::start(cluster.client_config()?, plan.clone()).await?;
    let mount = mount_at(home, "mnt", &cluster, setup.binary, &[])?;
    let path = mount.point().join("written");
    let stop = Arc::new(AtomicBool::new(false));
    let stops = stop.clone();
    let writer = tokio::task::spawn_blocking(move || write(&path, &stops));
    tokio::time::sleep(STEP_INTERVAL).await;
    load.mark_fault();

    let admin = |words: &[&str]| {
        let mut command = Command::new(setup.binary);
        command.arg("--cluster").arg(cluster.dir()).arg("admin").args(words);
        // Keep the command away from the user's own links to credential files.
        command.env("XDG_CONFIG_HOME", home.join("config"));
        command
    };
    let steps =
        [admin(&["security", "permissive"]), admin(&["security", "required"]), admin(&["certs", "rotate"])];
    for (n, command) in steps.into_iter().enumerate() {
        retry_command(command).await?;
        if n == 0 {
            // As if somebody had copied a new file to the machine of each client.
            let file = std::fs::read_to_string(cluster.dir().join("admin.toml"))?;
            files::write_private(&cluster.dir().join(CLIENT_FILE), &file)?;
        }
        let client = cluster.wait_until_healthy().await?;
        let mut context = FaultContext { cluster: &mut cluster, client: &client, load: &load };
        let killed = context.inject(DrillKind::LeaderKill).await?;
        tokio::time::sleep(STEP_INTERVAL).await;
        killed.iter().try_for_each(|name| cluster.start(name))?;
    }

    stop.store(true, Ordering::Relaxed);
    outcome.count("writes through a mount", writer.await??);
    mount.unmount()?;
    let Report { op_stats, acked, registers, .. } = load.stop().await?;
    outcome.count(load::LINEARIZABLE_LABEL, registers.check(cluster.dir())?);
    outcome.add_op_stats(op_stats);
    let client = cluster.wait_until_healthy().await?;
    outcome.count("operations acknowledged", acked.len() as u64);
    outcome.count("operations verified", load::verify(&client, &plan, &acked).await?);
    health::finish(&mut cluster).await
}

/// Retries a command until it succeeds. `security required` fails until all clients have certificates.
async fn retry_command(mut command: Command) -> anyhow::Result<()> {
    let began = Instant::now();
    loop {
        let (done, back) = tokio::task::spawn_blocking(move || (command.output(), command)).await?;
        command = back;
        let done = done?;
        if done.status.success() {
            return Ok(());
        }
        if began.elapsed() > CERT_RELOAD_TIMEOUT {
            let said = [done.stdout, done.stderr].concat();
            bail!("{command:?}: {}", String::from_utf8_lossy(&said));
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// Writes and syncs until the end. Returns the number of writes.
fn write(path: &Path, stop: &AtomicBool) -> anyhow::Result<u64> {
    let file = File::options().read(true).write(true).create_new(true).open(path)?;
    let mut written = 0;
    while !stop.load(Ordering::Relaxed) {
        let bytes = load::seeded_bytes(written, BLOCK_BYTES);
        file.write_all_at(&bytes, written % BLOCKS * BLOCK_BYTES as u64)
            .context("write through the mount")?;
        file.sync_data().context("sync through the mount")?;
        written += 1;
    }
    for n in written.saturating_sub(BLOCKS)..written {
        let mut found = vec![0; BLOCK_BYTES];
        file.read_exact_at(&mut found, n % BLOCKS * BLOCK_BYTES as u64)?;
        ensure!(found == load::seeded_bytes(n, BLOCK_BYTES), "{}: write {n} is lost", path.display());
    }
    Ok(written)
}
