//! Kills all servers, or cuts their power, while a master writes a Raft snapshot of a million files. Afterwards
//! each master leads in turn, and must list exactly the names that were acknowledged.

use super::disk::LoopDisk;
use super::many::for_each_file;
use super::outcome::Outcome;
use super::{POWER_LOSS_DISK_BYTES, Setup};
use crate::health;
use crate::timeline::Operation;
use anyhow::{Context, bail, ensure};
use client::Client;
use futures::future::try_join_all;
use ops::cluster::{Cluster, Spec};
use rand::RngExt;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io::Read;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

const DIRECTORIES: usize = 1000;
const FILES_PER_DIRECTORY: usize = 1000;
const CREATING_CLIENTS: u64 = 256;
/// Each round renames files in this many directories, so that most pages stay in the files of earlier Raft
/// snapshots.
const CHANGED_DIRECTORIES: usize = 64;
/// Entries of this size fill the log quickly.
const FILLER_BYTES: usize = 32 * 1024;
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(60);
/// The fault comes at most this long after a master has begun or committed a Raft snapshot.
const FAULT_DELAY_MAX: Duration = Duration::from_millis(20);

/// What the clients know of the files in one directory.
#[derive(Clone)]
struct Directory {
    /// How often each file was renamed. That number ends its name.
    renames: Vec<u32>,
    /// The file whose last rename had no answer.
    unanswered: Option<usize>,
}

fn name(file: usize, renames: u32) -> String {
    format!("{file}.{renames}")
}

fn path(directory: usize, file: usize, renames: u32) -> Vec<u8> {
    format!("/{directory}/{}", name(file, renames)).into_bytes()
}

/// Runs all repeats on one cluster. Every second one cuts the power.
pub(super) async fn run(setup: Setup<'_>, outcome: &mut Outcome) -> anyhow::Result<()> {
    std::fs::create_dir_all(setup.home)?;
    // The disk is dropped after the cluster, whose servers use it.
    let disk = LoopDisk::new(&setup.home.join("disk"), POWER_LOSS_DISK_BYTES, setup.disks.file_system)?;
    let spec = Spec::small(3, 1);
    let mut cluster = Cluster::open(&setup.home.join("cluster"), &spec, setup.binary)?;
    spec.names().iter().try_for_each(|name| disk.move_data_here(&cluster, name))?;
    cluster.start_all()?;
    let client = health::begin(&mut cluster).await?;
    for directory in 0..DIRECTORIES {
        client.mkdir(format!("/{directory}").as_bytes(), false, 0o755).await?;
    }
    let create = |client: Client, n| async move {
        let path = path(n as usize / FILES_PER_DIRECTORY, n as usize % FILES_PER_DIRECTORY, 0);
        Ok(client.create(&path, true).await.map(drop)?)
    };
    let files = (DIRECTORIES * FILES_PER_DIRECTORY) as u64;
    for_each_file(&cluster.client_config()?, files, CREATING_CLIENTS, create).await?;
    let new = Directory { renames: vec![0; FILES_PER_DIRECTORY], unanswered: None };
    let model = vec![RefCell::new(new); DIRECTORIES];
    for round in 0..setup.repeats {
        let power = (round % 2 == 0).then_some(&disk);
        run_round(&mut cluster, power, &model, outcome).await.with_context(|| format!("round {round}"))?;
    }
    health::finish(&mut cluster).await
}

async fn run_round(
    cluster: &mut Cluster,
    power: Option<&LoopDisk>,
    model: &[RefCell<Directory>],
    outcome: &mut Outcome,
) -> anyhow::Result<()> {
    let client = cluster.wait_until_healthy().await?;
    let changed = rand::seq::index::sample(&mut rand::rng(), DIRECTORIES, CHANGED_DIRECTORIES);
    let renames =
        try_join_all(changed.iter().map(|directory| rename_files(&client, directory, &model[directory])));
    let snapshots =
        cluster.master_config(&format!("m{}", rand::rng().random_range(1..=3)))?.dir.join("snapshot");
    tokio::select! {
        Err(error) = renames => return Err(error),
        Err(error) = fill_log(&client) => return Err(error),
        due = wait_for_snapshot(&snapshots) => due?,
    }
    // The client must not repeat its requests after the start.
    drop(client);
    for name in cluster.names()? {
        cluster.kill(&name)?;
    }
    if let Some(disk) = power {
        disk.unplug()?;
        disk.remount()?;
    }
    let began = Instant::now();
    cluster.start_all()?;
    let client = cluster.wait_until_healthy().await?;
    outcome.recovery_times.push(began.elapsed());
    // An entry of the new leader decides the outcome of all earlier ones.
    client.set_xattr(b"/".to_vec(), b"user.filler", Some(&[]), None).await?;
    for master in 1..=3 {
        make_leader(&client, master).await?;
        for (number, directory) in model.iter().enumerate() {
            verify(&client, number, directory)
                .await
                .with_context(|| format!("master {master}, /{number}"))?;
            outcome.count("names verified", FILES_PER_DIRECTORY as u64);
        }
    }
    Ok(())
}

/// Renames random files of a directory, one after another.
async fn rename_files(client: &Client, number: usize, directory: &RefCell<Directory>) -> anyhow::Result<!> {
    loop {
        let file = rand::rng().random_range(0..FILES_PER_DIRECTORY);
        let renames = directory.borrow().renames[file];
        directory.borrow_mut().unanswered = Some(file);
        let operation = Operation::begin("metadata");
        client.rename(&path(number, file, renames), &path(number, file, renames + 1), false).await?;
        operation.done();
        directory.borrow_mut().renames[file] += 1;
    }
}

async fn fill_log(client: &Client) -> anyhow::Result<!> {
    loop {
        client.set_xattr(b"/".to_vec(), b"user.filler", Some(&[0; FILLER_BYTES]), None).await?;
    }
}

/// Waits for one or two Raft snapshots in this directory, and then until the next one is being written or was
/// just committed.
async fn wait_for_snapshot(dir: &Path) -> anyhow::Result<()> {
    let committed =
        || -> Option<SystemTime> { std::fs::metadata(dir.join("snapshot")).ok()?.modified().ok() };
    // The space that is reserved for a Raft snapshot has only zeros.
    let is_begun = || {
        let mut first = [0];
        let read =
            std::fs::File::open(dir.join("snapshot.tmp")).and_then(|mut file| file.read_exact(&mut first));
        read.is_ok() && first != [0]
    };
    let began = Instant::now();
    let last: bool = rand::random();
    for ends_at_begin in std::iter::repeat_n(false, rand::rng().random_range(1..=2)).chain([last]) {
        let before = committed();
        while committed() == before && !(ends_at_begin && is_begun()) {
            ensure!(began.elapsed() < SNAPSHOT_TIMEOUT, "no Raft snapshot is written to {}", dir.display());
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
    tokio::time::sleep(FAULT_DELAY_MAX.mul_f64(rand::random())).await;
    Ok(())
}

async fn make_leader(client: &Client, master: u64) -> anyhow::Result<()> {
    let began = Instant::now();
    while client.admin().status().await?.leader != Some(master) {
        let asked = client.admin().transfer_leader(master).await;
        ensure!(began.elapsed() < TRANSFER_TIMEOUT, "master {master} does not lead: {asked:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

/// Compares a directory with the model. The first master that lists it decides an unanswered rename.
async fn verify(client: &Client, number: usize, directory: &RefCell<Directory>) -> anyhow::Result<()> {
    let entries = client.list(format!("/{number}").as_bytes()).await?;
    let listed: BTreeSet<String> =
        entries.iter().map(|entry| String::from_utf8_lossy(&entry.name).into()).collect();
    let Directory { renames, unanswered } = &mut *directory.borrow_mut();
    if let Some(file) = unanswered.take() {
        renames[file] += u32::from(listed.contains(&name(file, renames[file] + 1)));
    }
    let expected: BTreeSet<String> =
        renames.iter().enumerate().map(|(file, renames)| name(file, *renames)).collect();
    if let Some(name) = listed.symmetric_difference(&expected).next() {
        bail!("{name} is {}", if listed.contains(name) { "listed, but should be gone" } else { "missing" });
    }
    Ok(())
}
