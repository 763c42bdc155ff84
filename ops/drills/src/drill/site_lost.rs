//! Loses the first of two sites under load, promotes its mirror, and comes back. It uses the commands of the
//! manual.

use super::Setup;
use super::outcome::Outcome;
use crate::health;
use crate::timeline::{self, MarkKind, Operation};
use anyhow::{Context, Result, bail, ensure};
use client::Client;
use ops::cluster::{Cluster, KilledOnDrop, Spec};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

const FIRST_COPY_TIMEOUT: Duration = Duration::from_secs(60);
/// The first site is lost at most this long after its first complete copy.
const LOAD_TIME_MAX: Duration = Duration::from_secs(4);
const STEPS_AT_SECOND_SITE: usize = 50;
/// Keeps the load below what a mirror on the same machine can carry.
const STEP_PAUSE: Duration = Duration::from_millis(10);

fn record(step: usize) -> String {
    format!("step {step:09}\n")
}

/// Appends a record to a log, and then makes a file with the same record.
async fn take_step(client: &Client, dir: &str, step: usize) -> Result<()> {
    let operation = Operation::begin("appends");
    client.appender(format!("{dir}/log").as_bytes()).await?.append(record(step).as_bytes()).await?;
    client.write(format!("{dir}/files/{step:09}"), record(step)).await?;
    operation.done();
    Ok(())
}

/// Takes steps, and notes when each was acknowledged.
async fn load(client: &Client, dir: &str, acknowledged: &mut Vec<Instant>) -> Result<!> {
    loop {
        take_step(client, dir, acknowledged.len()).await?;
        acknowledged.push(Instant::now());
        tokio::time::sleep(STEP_PAUSE).await;
    }
}

/// Checks that a directory is in a state that the load has really had. Returns the number of whole steps.
async fn steps_in(client: &Client, dir: &str) -> Result<usize> {
    let steps = client.list(format!("{dir}/files").as_bytes()).await?.len();
    for step in 0..steps {
        let path = format!("{dir}/files/{step:09}");
        ensure!(client.read(&path).await? == record(step).as_bytes(), "{path} has wrong data");
    }
    let log = client.read(format!("{dir}/log")).await?;
    let has_records = |count| log == (0..count).map(record).collect::<String>().as_bytes();
    ensure!(
        has_records(steps) || has_records(steps + 1),
        "{dir}: a log of {} bytes does not fit {steps} files",
        log.len()
    );
    Ok(steps)
}

pub(super) async fn run(setup: Setup<'_>, outcome: &mut Outcome) -> Result<()> {
    let (mut first, _) = setup.start(&setup.home.join("first"), &Spec::small(3, 3)).await?;
    let (mut second, client) = setup.start(&setup.home.join("second"), &Spec::small(3, 3)).await?;
    outcome.cluster = "two new ones on this machine".into();
    for round in 0..setup.repeats {
        let done = run_round(setup, &mut first, &client, &format!("/data{round}"), outcome).await;
        done.with_context(|| format!("round {round}"))?;
    }
    health::finish(&mut first).await.and(health::finish(&mut second).await)
}

fn command(setup: Setup<'_>, line: &str) -> Command {
    let mut command = Command::new(setup.binary);
    command.arg("--json").args(line.split(' ')).current_dir(setup.home);
    command
}

/// Runs a command, and returns the first object that it prints.
async fn cairn(setup: Setup<'_>, line: &str) -> Result<serde_json::Value> {
    let out = tokio::process::Command::from(command(setup, line)).kill_on_drop(true).output().await?;
    ensure!(out.status.success(), "cairn {line}: {}", String::from_utf8_lossy(&out.stderr).trim());
    Ok(serde_json::from_str(String::from_utf8_lossy(&out.stdout).lines().next().unwrap_or_default())?)
}

async fn wait_for_first_copy(second: &Client, dir: &str) -> Result<()> {
    let began = Instant::now();
    second.admin().wait_for_mirrors().await?;
    while !second
        .admin()
        .mirrors()
        .await?
        .iter()
        .any(|mirror| mirror.path == dir.as_bytes() && mirror.latest.is_some())
    {
        ensure!(began.elapsed() < FIRST_COPY_TIMEOUT, "no copy arrives; mirror.txt has the reason");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

async fn run_round(
    setup: Setup<'_>,
    first: &mut Cluster,
    second: &Client,
    dir: &str,
    outcome: &mut Outcome,
) -> Result<()> {
    let early = format!("{dir}/early");
    let late = format!("{dir}/late");
    let forward = format!("first:{dir} second:{dir}");
    let back = format!("second:{dir} first:{dir}");
    let client = first.wait_until_healthy().await?;
    client.mkdir(early.as_bytes(), true, 0o755).await?;
    take_step(&client, &early, 0).await?;
    let mut acknowledged = vec![Instant::now()];
    let mut mirror = command(setup, &format!("mirror {forward} --every 1s"));
    mirror.stdout(Stdio::null()).stderr(std::fs::File::create(setup.home.join("mirror.txt"))?);
    // This process outlives the first site, as it would at the second one.
    let mirror = KilledOnDrop(mirror.spawn()?);
    let until_loss = async {
        wait_for_first_copy(second, dir).await?;
        tokio::time::sleep(LOAD_TIME_MAX.mul_f64(rand::random())).await;
        anyhow::Ok(())
    };
    tokio::select! {
        Err(error) = load(&client, &early, &mut acknowledged) => return Err(error),
        due = until_loss => due?,
    }
    // The client must not report its writes after the first site has returned.
    client.close().await;
    timeline::mark_failure("all servers of the first site are killed");
    let lost_at = Instant::now();
    first.names()?.iter().try_for_each(|name| first.kill(name))?;

    cairn(setup, &format!("--cluster second mirror promote {dir}")).await?;
    timeline::mark_recovery(MarkKind::Step, "the copy is promoted");
    let promoted_after = lost_at.elapsed();
    let copied = steps_in(second, &early).await?;
    second.mkdir(late.as_bytes(), false, 0o755).await?;
    // Programs must stop before the way back. Until then, a client reports its appends up to a second later.
    let program = Client::open_cluster(setup.home.join("second")).await?;
    for step in 0..STEPS_AT_SECOND_SITE {
        take_step(&program, &late, step).await?;
    }
    program.close().await;

    first.start_all()?;
    let client = first.wait_until_healthy().await?;
    match cairn(setup, &format!("mirror {forward} --discard-changes")).await {
        Err(error) if error.to_string().contains("was promoted") => drop(mirror),
        other => bail!("the former source is not refused: {other:?}"),
    }
    let turned = cairn(setup, &format!("mirror {back} --discard-changes")).await?;
    let kept = match turned["diverged"].as_str() {
        Some(name) => steps_in(&client, &format!("{dir}/.snapshot/{name}/early")).await?,
        None => copied,
    };
    ensure!(
        kept >= acknowledged.len(),
        "{} steps were acknowledged, and only {kept} are kept",
        acknowledged.len()
    );
    cairn(setup, &format!("--cluster first mirror promote {dir}")).await?;
    timeline::mark_recovery(MarkKind::Step, "the first site is the source again");
    let found = (steps_in(&client, &early).await?, steps_in(&client, &late).await?);
    ensure!(found == (copied, STEPS_AT_SECOND_SITE), "the first site has {found:?} steps, unlike the second");
    take_step(&client, &late, STEPS_AT_SECOND_SITE).await?;
    cairn(setup, &format!("mirror {forward}")).await?;
    cairn(setup, &format!("mirror verify {forward}")).await?;
    ensure!(steps_in(second, &late).await? == STEPS_AT_SECOND_SITE + 1, "the last step has not arrived");

    outcome.count("steps verified", (kept + STEPS_AT_SECOND_SITE + 1) as u64);
    let behind = acknowledged.get(copied).map_or(Duration::ZERO, |first_missing| lost_at - *first_missing);
    outcome.notes.push(format!(
        "the copy lacked the last {:.1} s ({} steps, kept in a diverged snapshot), and could be used after {:.1} s",
        behind.as_secs_f64(),
        kept - copied,
        promoted_after.as_secs_f64()
    ));
    Ok(())
}
