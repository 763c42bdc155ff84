//! The old data of a soak, which fills the cluster. It is read all the time, and slowly rewritten, so that what
//! was stored during one fault has to survive the later ones. It has coded files, a snapshot, and files in the
//! trash.

use crate::drill::load::seeded_bytes;
use crate::drill::outcome::verdict::DataFinding;
use crate::soak::run::{Phase, Run};
use crate::timeline::Operation;
use anyhow::{Context, anyhow, ensure};
use client::{Client, Code, FileKind};
use common::{ChunkHandle, StoreId};
use futures::{StreamExt, TryStreamExt, stream};
use ops::erasure::chunks;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub(in crate::soak) const KIND: &str = "old files";
const DIRECTORY: &str = "/archive";
const PLAIN: &str = "plain";
const CODED: &str = "coded";
const DELETED: &str = "/deleted";
const DELETED_FILES: usize = 10;
const REPLICAS: usize = 3;
/// Files are read and overwritten in blocks of this size.
const BLOCK_BYTES: usize = 1 << 20;
const FILE_BLOCKS_MAX: usize = 12;
/// Each block is a part of this many random bytes, at an offset of its own.
const POOL_BYTES: usize = 16 << 20;
const FILES_AT_ONCE: usize = 4;
const STEP_INTERVAL: Duration = Duration::from_millis(400);
const SNAPSHOT_INTERVAL: Duration = Duration::from_secs(60);

/// For each block of a file, its offset in the pool. After a refused write, that is unknown.
type Content = Vec<Option<usize>>;

pub(in crate::soak) struct Archive {
    rng: StdRng,
    pool: Vec<u8>,
    /// By their paths within the directory.
    files: BTreeMap<String, Content>,
    /// The name of the snapshot, and its files.
    snapshot: Option<(String, BTreeMap<String, Content>)>,
}

impl Archive {
    /// Stores files until they take this many bytes on the disks.
    pub fn fill(run: &Run<'_>, disk_bytes: u64) -> anyhow::Result<Archive> {
        let layout = &run.site.layout;
        run.insist(&format!("mkdir -p {DIRECTORY}/{PLAIN} {DIRECTORY}/{CODED}"))?;
        run.insist(&format!("admin policy {DIRECTORY} --chunk-mib 8 --trash off"))?;
        run.insist(&format!("admin quota {DIRECTORY} --bytes {disk_bytes}"))?;
        if let Some(data) = layout.data_strips() {
            run.insist(&format!("admin policy {DIRECTORY}/{CODED} --chunk-mib 4"))?;
            run.insist(&format!("admin policy {DIRECTORY}/{CODED} --erasure {data}+2 --after 2s"))?;
        }

        let mut archive = Archive {
            rng: StdRng::seed_from_u64(layout.seed),
            pool: seeded_bytes(layout.seed, POOL_BYTES + BLOCK_BYTES),
            files: BTreeMap::new(),
            snapshot: None,
        };
        let mut taken = 0;
        while taken < disk_bytes {
            let blocks = archive.rng.random_range(1..=FILE_BLOCKS_MAX);
            let bytes = blocks * BLOCK_BYTES;
            let (kind, stored) = match layout.data_strips() {
                Some(data) if archive.rng.random_bool(0.25) => (CODED, bytes * (data + 2) / data),
                _ => (PLAIN, bytes * REPLICAS),
            };
            let content = archive.random_content(blocks);
            archive.files.insert(format!("{kind}/{}", archive.files.len()), content);
            taken += stored as u64;
        }

        let files = stream::iter(&archive.files).map(Ok);
        run.wait(files.try_for_each_concurrent(FILES_AT_ONCE, |(name, content)| {
            archive.write(run.client(), name, content)
        }))?;
        Ok(archive)
    }

    fn random_content(&mut self, blocks: usize) -> Content {
        (0..blocks).map(|_| Some(self.rng.random_range(0..POOL_BYTES))).collect()
    }

    fn block(&self, offset: usize) -> &[u8] {
        &self.pool[offset..][..BLOCK_BYTES]
    }

    async fn write(&self, client: &Client, name: &str, content: &Content) -> client::Result<()> {
        let blocks = Vec::from_iter(content.iter().flatten().map(|offset| self.block(*offset)));
        client.write(format!("{DIRECTORY}/{name}"), blocks.concat()).await
    }

    /// Reads and changes files until the last checks begin.
    pub fn use_until_the_end(&mut self, run: &Run<'_>) {
        let mut next_snapshot = Duration::ZERO;
        while run.sleep_before(Phase::LastChecks, STEP_INTERVAL) {
            let began = run.now();
            let operation = Operation::begin(KIND);
            let done = if began >= next_snapshot {
                next_snapshot = began + SNAPSHOT_INTERVAL;
                run.wait(self.renew_snapshot(run.client(), began))
            } else {
                run.wait(self.step(run.client()))
            };
            match done {
                Ok(()) => _ = operation.done(),
                Err(error) => super::judge(run, KIND, super::Failure::of(&error), began),
            }
        }
    }

    async fn step(&mut self, client: &Client) -> anyhow::Result<()> {
        let index = self.rng.random_range(0..self.files.len());
        let (name, content) = self.files.iter().nth(index).context("no files")?;
        let blocks = content.len();
        let name = name.clone();
        let block = self.rng.random_range(0..blocks);
        match self.rng.random_range(0..100) {
            0..3 => {
                let content = self.random_content(blocks);
                self.write(client, &name, &content).await?;
                self.files.insert(name, content);
            }
            3..9 => {
                let offset = self.rng.random_range(0..POOL_BYTES);
                let path = format!("{DIRECTORY}/{name}");
                let written =
                    client.write_at(path.as_bytes(), (block * BLOCK_BYTES) as u64, self.block(offset)).await;
                self.files.entry(name).or_default()[block] = written.is_ok().then_some(offset);
                written?;
            }
            9..30 if let Some((snapshot, files)) = &self.snapshot => {
                let path = format!("{DIRECTORY}/.snapshot/{snapshot}/{name}");
                self.check(client, &path, &files[&name], block..block + 1).await?;
            }
            _ => {
                self.check(client, &format!("{DIRECTORY}/{name}"), &self.files[&name], block..block + 1)
                    .await?
            }
        }
        Ok(())
    }

    async fn renew_snapshot(&mut self, client: &Client, now: Duration) -> anyhow::Result<()> {
        let name = format!("at-{}", now.as_secs());
        client.admin().take_snapshot(DIRECTORY.as_bytes(), name.as_bytes()).await?;
        if let Some((former, _)) = self.snapshot.replace((name, self.files.clone())) {
            client.admin().delete_snapshot(DIRECTORY.as_bytes(), former.as_bytes()).await?;
        }
        Ok(())
    }

    async fn check(
        &self,
        client: &Client,
        path: &str,
        content: &Content,
        blocks: std::ops::Range<usize>,
    ) -> anyhow::Result<()> {
        let damaged = |what: String| anyhow!("{path} {what}").context(DataFinding::Damaged);
        let file = client.open(path.as_bytes()).await.with_context(|| format!("open {path}"))?;
        ensure!(
            file.len() == (content.len() * BLOCK_BYTES) as u64,
            damaged(format!("has {} bytes", file.len()))
        );
        for (block, offset) in blocks.filter_map(|block| Some((block, content[block]?))) {
            let found = file.read_at((block * BLOCK_BYTES) as u64, BLOCK_BYTES as u64).await;
            let found = found.with_context(|| format!("read {path}"))?;
            ensure!(found == self.block(offset), damaged(format!("has other data in MiB {block}")));
        }
        Ok(())
    }

    /// Reads all files. Of the snapshot, it reads those that have changed since.
    pub fn verify_all(&self, run: &Run<'_>) -> anyhow::Result<()> {
        let mut all =
            Vec::from_iter(self.files.iter().map(|(name, content)| (format!("{DIRECTORY}/{name}"), content)));
        for (snapshot, files) in self.snapshot.iter() {
            let changed = files.iter().filter(|(name, content)| self.files[*name] != **content);
            all.extend(
                changed.map(|(name, content)| (format!("{DIRECTORY}/.snapshot/{snapshot}/{name}"), content)),
            );
        }

        run.wait(stream::iter(&all).map(Ok).try_for_each_concurrent(FILES_AT_ONCE, |(path, content)| {
            self.check(run.client(), path, content, 0..content.len())
        }))?;
        run.count("old files verified", all.len() as u64);
        Ok(())
    }
}

/// The chunks of all live files, each with the path of its file.
fn all_chunks(run: &Run<'_>) -> anyhow::Result<Vec<(String, common::wire::ChunkConfig)>> {
    run.wait(async {
        let mut all = vec![];
        for kind in [PLAIN, CODED] {
            let directory = format!("{DIRECTORY}/{kind}");
            let entries = run.client().list(directory.as_bytes()).await?;
            for entry in entries.iter().filter(|entry| entry.attr.kind == FileKind::File) {
                let path = format!("{directory}/{}", String::from_utf8_lossy(&entry.name));
                let configs = chunks(run.client(), path.as_bytes()).await?;
                all.extend(configs.into_iter().map(|config| (path.clone(), config)));
            }
        }
        client::Result::Ok(all)
    })
}

/// Checks that each chunk has its replicas or strips in service on different hosts. This does not rely on the
/// masters' own count.
pub(in crate::soak) fn check_replicas(run: &Run<'_>) -> anyhow::Result<()> {
    let stores = run.stores()?;
    let host_of = |store: &StoreId| {
        stores.iter().find(|info| info.store == *store && info.up).map(|info| info.addr.ip())
    };
    let all = all_chunks(run)?;
    for (path, config) in &all {
        let strips = config.code().and(run.site.layout.data_strips()).map(|data| data + 2);
        let hosts = BTreeSet::from_iter(config.members.iter().filter_map(host_of)).len();
        let wanted = strips.unwrap_or(REPLICAS);
        ensure!(hosts >= wanted, "{path} has a chunk on {hosts} hosts instead of {wanted}: {config:?}");
    }
    run.count("chunks with all replicas on different hosts", all.len() as u64);
    Ok(())
}

/// The chunks with all their replicas that have one on these stores.
pub(in crate::soak) fn replicas_on(run: &Run<'_>, stores: &[StoreId]) -> anyhow::Result<Vec<ChunkHandle>> {
    let configs = all_chunks(run)?.into_iter().map(|(_, config)| config);
    let whole = configs.filter(|config| config.code().is_none() && config.members.len() >= REPLICAS);
    let concerned = whole.filter(|config| config.members.iter().any(|member| stores.contains(member)));
    Ok(concerned.map(|config| config.handle).collect())
}

/// Describes one of these chunks that would lack a replica without the stores.
pub(in crate::soak) fn find_lack(
    run: &Run<'_>,
    handles: &[ChunkHandle],
    stores: &[StoreId],
) -> anyhow::Result<Option<String>> {
    let is_lacking = |(_, config): &(String, common::wire::ChunkConfig)| {
        let others = config.members.iter().filter(|member| !stores.contains(member));
        handles.contains(&config.handle) && config.code().is_none() && others.count() < REPLICAS
    };
    let lacking = all_chunks(run)?.into_iter().find(is_lacking);
    Ok(lacking.map(|(path, config)| format!("{path} lacks a replica elsewhere: {config:?}")))
}

/// Restores each file in the trash, compares it, and deletes it again. One that is not there yet is made first.
/// Returns the number of those that were missing.
pub(in crate::soak) fn cycle_trash(run: &Run<'_>) -> anyhow::Result<usize> {
    run.wait(async {
        let client = run.client();
        client.mkdir(DELETED.as_bytes(), true, 0o755).await?;
        let mut missing = 0;
        for number in 0..DELETED_FILES {
            let path = format!("{DELETED}/{number}");
            let content = seeded_bytes(number as u64, BLOCK_BYTES / 4);
            match client.undelete(path.as_bytes(), path.as_bytes()).await {
                Err(error) if error.code() == Some(Code::NotInTrash) => {
                    missing += 1;
                    client.write(&path, &content).await?;
                }
                restored => restored?,
            }

            let damaged = || anyhow!("{path} has other data after `undelete`").context(DataFinding::Damaged);
            ensure!(client.read(&path).await? == content, damaged());
            client.unlink(path.as_bytes(), false).await?;
        }
        run.count("files restored from the trash", (DELETED_FILES - missing) as u64);
        Ok(missing)
    })
}
