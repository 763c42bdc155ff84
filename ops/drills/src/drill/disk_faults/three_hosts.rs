//! The layout of `docs/deploy.md`, three hosts with two disks each, loses a disk while it is 60 % full. The disk is
//! replaced, and then two disks are put into each other's hosts. No call may fail, the trash has to stay, and all
//! chunks have to end with three replicas on three hosts.

use crate::drill::faults::wait_until_repaired;
use crate::drill::load::{self, Load, LoadPlan, PutPattern, block, put_blocks};
use crate::drill::outcome::Outcome;
use crate::drill::{REPAIR_TIMEOUT, Setup, WARM_UP};
use crate::health;
use crate::timeline::{self, MarkKind};
use anyhow::{Context, ensure};
use client::{Absence, Client, PartKind, RepairOutlook};
use common::wire::StoreInfo;
use common::{ChunkHandle, ServerId};
use ops::cluster::{Cluster, Spec};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const HOSTS: [&str; 3] = ["cs1", "cs2", "cs3"];
const DISKS: [&str; 2] = ["data", "data2"];
const DISK_BYTES: u64 = 512 << 20;
const FULL_PERCENT: u64 = 60;
const FILE_BLOCKS: u64 = 8;
const DELETED_FILES: u64 = 10;
/// The load is light, so that it adds little to the disks.
const PUTS: PutPattern = PutPattern { blocks: 1, pause: Duration::from_secs(4) };
const OP_INTERVAL: Duration = Duration::from_millis(200);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(in crate::drill) async fn run(setup: Setup<'_>, outcome: &mut Outcome) -> anyhow::Result<()> {
    for round in 0..setup.repeats {
        let home = setup.home.join(round.to_string());
        run_round(&home, setup, outcome).await.with_context(|| format!("round {round}"))?;
    }
    Ok(())
}

async fn run_round(home: &Path, setup: Setup<'_>, outcome: &mut Outcome) -> anyhow::Result<()> {
    let mut cluster = new_cluster(home, setup)?;
    let client = health::begin(&mut cluster).await?;
    wait_for_six_disks(&client).await?;
    let files = fill(&client).await.context("fill the cluster")?;
    let trash = fill_trash(&client).await.context("fill the trash")?;
    let plan = LoadPlan { op_interval: OP_INTERVAL, ..LoadPlan::of_round(0, PUTS) };
    let load = Load::start(cluster.client_config()?, plan.clone()).await.context("start the load")?;

    tokio::time::sleep(WARM_UP).await;
    load.mark_fault();
    let struck = Instant::now();
    lose_disk(&cluster, &client, &trash).await.context("after the loss of a disk")?;
    replace_disk(&cluster, &client).await.context("after the replacement of the disk")?;
    outcome.repair_times.push(struck.elapsed());
    swap_disks(&mut cluster, &client).await.context("after the swap of two disks")?;

    let report = load.stop_or_verify(&client).await.context("finish the load")?;
    wait_until_repaired(&client).await?;
    outcome.add_op_stats(report.op_stats);
    outcome.count("operations verified", load::verify(&client, &plan, &report.acked).await?);
    for n in 0..DELETED_FILES {
        let path = deleted_path(n);
        client.undelete(&path, &path).await.context("restore a deleted file")?;
        ensure!(client.read(&path).await? == block(n), "the restored file {n} has other data");
    }
    for n in 0..files {
        let wanted: Vec<u8> = (0..FILE_BLOCKS).flat_map(|i| block(n * FILE_BLOCKS + i)).collect();
        ensure!(client.read(&path(n)).await? == wanted, "file {n} has other data");
    }
    outcome.count("files verified", files);
    outcome.count("files restored from the trash", DELETED_FILES);
    health::finish(&mut cluster).await
}

fn path(n: u64) -> Vec<u8> {
    format!("/file-{n}").into_bytes()
}

fn deleted_path(n: u64) -> Vec<u8> {
    format!("/deleted-{n}").into_bytes()
}

fn disk(cluster: &Cluster, host: usize, slot: usize) -> PathBuf {
    cluster.dir().join(HOSTS[host]).join(DISKS[slot])
}

/// Each chunkserver has an IP address of its own, by which the masters tell hosts apart.
fn new_cluster(home: &Path, setup: Setup<'_>) -> anyhow::Result<Cluster> {
    let chunkserver_extra =
        format!("segment_bytes = 16777216\nlog_segment_bytes = 8388608\ncapacity_bytes = {DISK_BYTES}\n");
    let mut cluster = Cluster::open(home, &Spec { chunkserver_extra, ..Spec::small(3, 3) }, setup.binary)?;
    for (host, name) in HOSTS.iter().enumerate() {
        std::fs::create_dir(disk(&cluster, host, 1))?;
        cluster.configure(name, "data", &format!("{DISKS:?}"))?;
        cluster.configure(name, "bind", &format!("\"127.0.1.{}\"", host + 1))?;
    }
    cluster.start_all()?;
    Ok(cluster)
}

async fn wait_for(what: &str, holds: impl AsyncFn() -> anyhow::Result<bool>) -> anyhow::Result<()> {
    let began = Instant::now();
    while !holds().await? {
        ensure!(
            began.elapsed() <= REPAIR_TIMEOUT,
            "after {} s, it is not so that {what}",
            REPAIR_TIMEOUT.as_secs()
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

async fn wait_for_six_disks(client: &Client) -> anyhow::Result<()> {
    wait_for("three servers have two disks each", async || {
        let up: Vec<StoreInfo> =
            client.admin().stores().await?.into_iter().filter(|store| store.up).collect();
        let is_pair = |store: &StoreInfo| {
            let own = up.iter().filter(|other| other.server == store.server);
            own.filter(|other| other.addr.ip() == store.addr.ip()).count() == DISKS.len()
        };
        let servers: BTreeSet<ServerId> = up.iter().map(|store| store.server).collect();
        Ok(servers.len() == HOSTS.len() && up.iter().all(is_pair))
    })
    .await
}

/// Returns the number of files. The masters have to say beforehand that a lost disk would not fit into the other.
async fn fill(client: &Client) -> anyhow::Result<u64> {
    let total = client.admin().space(b"/").await?.context("the masters know no space")?.total;
    let files = total * FULL_PERCENT / 100 / (FILE_BLOCKS << 20);
    for n in 0..files {
        put_blocks(client, &path(n), n, FILE_BLOCKS).await?;
    }
    wait_for("the masters foresee the lack of space", async || {
        let stores = vec![client.admin().stores().await?[0].store];
        let disk = client.admin().what_if(Absence { stores, masters: vec![] }).await?;
        Ok(disk.is_harmless() && matches!(disk.repair, RepairOutlook::NoSpace { .. }))
    })
    .await?;
    Ok(files)
}

/// Returns the chunks of the deleted files.
async fn fill_trash(client: &Client) -> anyhow::Result<Vec<ChunkHandle>> {
    let mut handles = vec![];
    for n in 0..DELETED_FILES {
        let path = deleted_path(n);
        put_blocks(client, &path, n, 1).await?;
        let layout = client.layout(client.stat(&path).await?.file).await?;
        handles.extend(layout.chunks().iter().map(|chunk| chunk.config.handle));
        client.unlink(&path, false).await?;
    }
    Ok(handles)
}

/// Waits until the repair has filled the host's other disk, which then has given up its part of the trash.
async fn lose_disk(cluster: &Cluster, client: &Client, trash: &[ChunkHandle]) -> anyhow::Result<()> {
    timeline::mark_failure("a disk of the third host fails");
    let failed = disk(cluster, 2, 1);
    std::fs::rename(&failed, failed.with_extension("failed"))?;
    std::fs::remove_dir_all(failed.with_extension("failed"))?;
    wait_for("health names the disk", async || {
        let incidents = client.admin().incidents().await?.incidents;
        Ok(matches!(&incidents[..], [only] if only.title.starts_with("A disk of")))
    })
    .await?;
    wait_for("the trash has left the third host", async || {
        for handle in trash {
            if client.admin().explain(*handle).await.context("look for a deleted file")?.config.members.len()
                != 2
            {
                return Ok(false);
            }
        }
        Ok(true)
    })
    .await?;

    let free = client.admin().space(b"/").await?.context("the masters know no space")?.free;
    ensure!(free >= FILE_BLOCKS << 20, "only {free} bytes count as free, although two hosts have space");
    put_blocks(client, b"/meanwhile", 0, FILE_BLOCKS).await.context("store a file")?;
    Ok(())
}

async fn replace_disk(cluster: &Cluster, client: &Client) -> anyhow::Result<()> {
    let failed =
        client.admin().stores().await?.into_iter().find(|store| !store.up).context("no store is down")?;
    timeline::mark_recovery(MarkKind::Step, "the disk is replaced");
    std::fs::create_dir(disk(cluster, 2, 1))?;
    wait_for_six_disks(client).await?;
    wait_until_repaired(client).await?;
    Ok(client.admin().forget_store(failed.store).await?)
}

async fn swap_disks(cluster: &mut Cluster, client: &Client) -> anyhow::Result<()> {
    HOSTS[..2].iter().try_for_each(|name| cluster.stop_server(name))?;
    let one = disk(cluster, 0, 1);
    let other = disk(cluster, 1, 0);
    let hand = one.with_extension("moved");
    for (from, to) in [(&one, &hand), (&other, &one), (&hand, &other)] {
        std::fs::rename(from, to)?;
    }
    HOSTS[..2].iter().try_for_each(|name| cluster.start(name))?;
    wait_for_six_disks(client).await?;
    wait_for("each host can be spared again", async || {
        let impacts = client.admin().what_if_each().await?;
        let mut hosts = impacts.iter().filter(|impact| impact.kind == PartKind::Host && impact.chunks > 0);
        Ok(hosts.all(|host| host.is_harmless() && host.replicas_left == Some(2)))
    })
    .await
}
