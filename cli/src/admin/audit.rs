//! `cairn admin audit`: compares the replicas of chunks with each other, and checks the strips of coded ones.

mod coded;
mod files;

use crate::admin::replicas;
use crate::support::output::{format_bytes, plural, print_as, print_json, printable};
use anyhow::{Context, bail};
use client::{Client, Error};
use common::checksum::crc32c;
use common::limits::PIECE_BYTES_MAX;
use common::wire::ChunkConfig;
use common::{ChunkHandle, Code, StoreId};
use files::{AuditedFile, FileWalk};
use futures::future::try_join_all;
use futures::stream::StreamExt;
use indicatif::ProgressBar;
use serde_json::json;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{IsTerminal, Write, stderr};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// Chunks of a file that are compared at the same time.
const CONCURRENT_CHUNKS: usize = 4;
/// A chunk is compared again if it was written to meanwhile, or if a replica did not answer. The delay
/// doubles after each attempt.
const ATTEMPTS_MAX: u32 = 6;
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(100);

pub struct Options {
    pub resume_from: Option<Vec<u8>>,
    pub mib_per_s: u64,
    /// Whether a replica that differs from the majority is replaced, and a wrong strip rebuilt.
    pub repair: bool,
    /// Directory for the versions of chunks that differ.
    pub save_dir: Option<PathBuf>,
    pub json: bool,
}

#[derive(Default)]
struct AuditCounts {
    files: u64,
    chunks: u64,
    coded_chunks: u64,
    bytes: u64,
    mismatched_chunks: u64,
    damaged_chunks: u64,
    unread_chunks: u64,
}

enum ChunkVerdict {
    Compared(ComparedChunk),
    /// The strips of a coded chunk match their checksums, but not each other.
    WrongParity(coded::WrongParity),
    Deleted,
    /// The chunk could not be compared, for this reason.
    Unreadable(String),
}

struct ComparedChunk {
    handle: ChunkHandle,
    bytes: u64,
    is_coded: bool,
    /// Stores whose data does not match its checksums.
    damaged: Vec<StoreId>,
    intact_count: usize,
    /// Set if the undamaged replicas differ from each other.
    difference: Option<ReplicaMismatch>,
}

struct ReplicaMismatch {
    config: ChunkConfig,
    length: u64,
    /// Offset of the first fragment that differs, in bytes.
    first_offset: u64,
    /// The stores, grouped by equal data.
    agreeing_groups: Vec<Vec<StoreId>>,
}

impl ReplicaMismatch {
    /// The stores that differ from a majority of replicas with equal data; none if there is no such majority.
    fn minority_stores(&self) -> Vec<StoreId> {
        let most = self.agreeing_groups.iter().max_by_key(|group| group.len()).expect("they differ");
        if 2 * most.len() > self.config.members.len() {
            self.agreeing_groups.iter().flatten().copied().filter(|m| !most.contains(m)).collect()
        } else {
            vec![]
        }
    }
}

/// Host and data directory of each store, formatted as ` (host:/data)`.
struct StoreLocations(BTreeMap<StoreId, String>);

impl StoreLocations {
    async fn of(client: &Client) -> Result<StoreLocations, Error> {
        let details = client.admin().store_details().await?.into_iter();
        Ok(StoreLocations(details.map(|(id, at)| (id, format!(" ({}:{})", at.host, at.dir))).collect()))
    }

    fn format_stores(&self, stores: &[StoreId]) -> String {
        let name = |id: &StoreId| format!("{id}{}", self.0.get(id).map_or("", String::as_str));
        printable(stores.iter().map(name).collect::<Vec<_>>().join(", ").as_bytes())
    }
}

/// Limits the rate at which the audit reads data.
struct ReadThrottle {
    bytes_per_s: u64,
    next_read_at: Mutex<Instant>,
}

impl ReadThrottle {
    async fn acquire(&self, bytes: u64) {
        let at = {
            let mut next = self.next_read_at.lock().await;
            let at = (*next).max(Instant::now());
            *next = at + Duration::from_nanos(bytes * 1_000_000_000 / self.bytes_per_s);
            at
        };
        tokio::time::sleep_until(at).await;
    }
}

pub async fn run(client: &Client, root: &[u8], options: Options) -> anyhow::Result<()> {
    let bar = if stderr().is_terminal() { ProgressBar::new_spinner() } else { ProgressBar::hidden() };
    let mut found = AuditCounts::default();
    let mut at = root.to_vec();
    let done = tokio::select! {
        done = audit_files(client, root, &options, &bar, &mut found, &mut at) => done,
        _ = tokio::signal::ctrl_c() => Err(anyhow::anyhow!("interrupted")),
    };
    bar.finish_and_clear();
    let AuditCounts {
        files,
        chunks,
        coded_chunks: coded,
        bytes,
        mismatched_chunks: differ,
        damaged_chunks: damaged,
        unread_chunks: unread,
    } = found;
    if options.json {
        let at = done.is_err().then(|| printable(&at));
        print_json(
            &json!({"files": files, "chunks": chunks, "bytes": bytes, "differ": differ, "damaged": damaged,
            "unread": unread, "coded": coded, "stopped_at": at}),
        );
    } else {
        println!(
            "{}, {}, {} compared at every replica: {differ} differ, {damaged} damaged, {unread} could not be compared",
            plural(files, "file", "files"),
            replicas::format_chunks(chunks),
            format_bytes(bytes)
        );
        if coded > 0 {
            println!(
                "{} coded: all strips were read, and the parity matches the data",
                plural(coded, "sound chunk is", "sound chunks are")
            );
        }
    }
    if let Err(e) = done {
        bail!("{e}; continue with --from {}", printable(&at));
    }
    match (differ, damaged, unread) {
        (0, 0, 0) => Ok(()),
        (0, 0, _) => {
            bail!(
                "{} could not be compared; `cairn admin repair` may say why",
                replicas::format_chunks(unread)
            )
        }
        (0, ..) => {
            let chunks = replicas::format_chunks(damaged);
            bail!("{chunks} had damaged replicas or strips: audit again after `cairn admin repair --wait`")
        }
        _ => bail!(
            "{} replicas or strips that differ: docs/lost-data.md, \"Replicas that differ\", says what to do",
            replicas::chunks_have(differ)
        ),
    }
}

async fn audit_files(
    client: &Client,
    root: &[u8],
    options: &Options,
    bar: &ProgressBar,
    found: &mut AuditCounts,
    at: &mut Vec<u8>,
) -> anyhow::Result<()> {
    let throttle =
        ReadThrottle { bytes_per_s: options.mib_per_s << 20, next_read_at: Mutex::new(Instant::now()) };
    let places = StoreLocations::of(client).await?;
    let mut files = FileWalk::below(client, root, options.resume_from.as_deref()).await?;
    while let Some(AuditedFile { path, chunks }) = files.next().await? {
        at.clone_from(&path);
        bar.set_message(printable(&path));
        let compared = futures::stream::iter(chunks).map(async |handle| {
            let verdict = compare_replicas(client, handle, &throttle).await;
            bar.inc(1);
            (handle, verdict)
        });
        let mut compared = compared.buffer_unordered(CONCURRENT_CHUNKS);
        while let Some((handle, verdict)) = compared.next().await {
            match verdict {
                ChunkVerdict::Deleted => continue,
                ChunkVerdict::Compared(compared) => {
                    found.coded_chunks += u64::from(compared.is_coded && compared.damaged.is_empty());
                    if !compared.damaged.is_empty() {
                        found.damaged_chunks += 1;
                        print_damage(&path, &compared, &places, options.json);
                    }
                    match &compared.difference {
                        None => found.bytes += compared.bytes,
                        Some(difference) => {
                            found.mismatched_chunks += 1;
                            if let Some(dir) = &options.save_dir {
                                save_versions(client, dir, difference).await?;
                            }
                            let repaired =
                                if options.repair { repair(client, difference).await? } else { None };
                            print_difference(&path, difference, &places, repaired, options.json);
                        }
                    }
                }
                ChunkVerdict::WrongParity(wrong) => {
                    found.mismatched_chunks += 1;
                    let rebuild = if options.repair {
                        wrong.request_rebuild(client).await?
                    } else {
                        coded::RebuildStatus::NotRequested
                    };
                    wrong.print(&path, &places, rebuild, options.json);
                }
                ChunkVerdict::Unreadable(why) => {
                    found.unread_chunks += 1;
                    print_unreadable(&path, handle, &why, options.json);
                }
            }
            found.chunks += 1;
        }
        found.files += 1;
    }
    Ok(())
}

fn is_gone(e: &Error) -> bool {
    matches!(e.code(), Some(Code::NotFound | Code::NotADirectory | Code::NoSuchFileId | Code::NoSuchChunk))
}

/// Compares the replicas of a chunk. Tries again if the chunk is written to meanwhile.
async fn compare_replicas(client: &Client, handle: ChunkHandle, throttle: &ReadThrottle) -> ChunkVerdict {
    let mut pause = FIRST_RETRY_DELAY;
    let mut why = String::new();
    for _ in 0..ATTEMPTS_MAX {
        match compare_once(client, handle, throttle).await {
            Ok(Some(verdict)) => return verdict,
            Ok(None) => why = "it is written to all the time".into(),
            Err(e) if is_gone(&e) => return ChunkVerdict::Deleted,
            Err(e) => why = e.to_string(),
        }
        tokio::time::sleep(pause).await;
        pause *= 2;
    }
    ChunkVerdict::Unreadable(why)
}

/// Returns `None` if a concurrent write or reconfiguration invalidates the comparison.
async fn compare_once(
    client: &Client,
    handle: ChunkHandle,
    throttle: &ReadThrottle,
) -> Result<Option<ChunkVerdict>, Error> {
    let config = client.admin().config(handle).await?;
    if let Some(code) = config.code() {
        return coded::check_strips(client, code, &config, throttle).await.map(Some);
    }
    let before = client.admin().replica(&config, config.primary).await?;
    // Replicas discard truncated data asynchronously, so compare only up to the sealed length.
    let length = before.length.min(config.sealed.unwrap_or(u64::MAX));
    let mut served: BTreeMap<StoreId, Vec<u8>> = config.members.iter().map(|m| (*m, vec![])).collect();
    let mut damaged = vec![];
    let mut differ_at = None;
    let mut at = 0;
    while at < length && !served.is_empty() {
        let len = (length - at).min(PIECE_BYTES_MAX as u64);
        throttle.acquire(len * served.len() as u64).await;
        let reads = served.keys().map(async |member| {
            match client.admin().read_replica(&config, *member, at, len as u32).await {
                Ok(bytes) => Ok((*member, Some(bytes.concat()))),
                Err(e) if e.code() == Some(Code::Corrupt) => Ok((*member, None)),
                Err(e) => Err(e),
            }
        });
        let mut first = None;
        for (member, bytes) in try_join_all(reads).await? {
            let Some(bytes) = bytes else {
                served.remove(&member);
                damaged.push(member);
                continue;
            };
            served.entry(member).or_default().extend(crc32c(&bytes).to_le_bytes());
            if *first.get_or_insert_with(|| bytes.clone()) != bytes {
                differ_at.get_or_insert(at);
            }
        }
        at += len;
    }
    let handle = config.handle;
    let bytes = length;
    let intact_count = served.len();
    let mut groups: BTreeMap<Vec<u8>, Vec<StoreId>> = BTreeMap::new();
    for (member, digest) in served {
        groups.entry(digest).or_default().push(member);
    }
    // Ignore the difference if the only replicas that differed later failed their checksums.
    let differ_at = differ_at.filter(|_| groups.len() > 1);
    if differ_at.is_some() {
        let after = client.admin().replica(&config, config.primary).await?;
        if after.committed != before.committed || client.admin().config(handle).await?.epoch != config.epoch {
            return Ok(None);
        }
    }
    let groups = groups.into_values().collect();
    let difference =
        differ_at.map(|at| ReplicaMismatch { config, length, first_offset: at, agreeing_groups: groups });
    let chunk = ComparedChunk { handle, bytes, is_coded: false, damaged, intact_count, difference };
    Ok(Some(ChunkVerdict::Compared(chunk)))
}

/// Writes each version of a chunk to a file that is named after the chunk and the stores with this version.
async fn save_versions(client: &Client, dir: &Path, difference: &ReplicaMismatch) -> anyhow::Result<()> {
    std::fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
    let ReplicaMismatch { config, length, agreeing_groups: groups, .. } = difference;
    for group in groups {
        let stores = group.iter().map(|s| s.to_string()).collect::<Vec<_>>().join("-");
        let path = dir.join(format!("{}-{stores}", config.handle));
        let mut file = File::create(&path).with_context(|| format!("create {}", path.display()))?;
        for at in (0..*length).step_by(PIECE_BYTES_MAX) {
            let len = (length - at).min(PIECE_BYTES_MAX as u64) as u32;
            for bytes in client.admin().read_replica(config, group[0], at, len).await? {
                file.write_all(&bytes).with_context(|| format!("write {}", path.display()))?;
            }
        }
    }
    Ok(())
}

/// Replaces one replica that differs from the majority. This changes the chunk's epoch, so a second wrong
/// replica has to wait for the next audit.
async fn repair(client: &Client, difference: &ReplicaMismatch) -> Result<Option<StoreId>, Error> {
    let ChunkConfig { handle, epoch, .. } = difference.config;
    let wrong = difference.minority_stores().first().copied();
    if let Some(store) = wrong {
        client.admin().condemn(handle, epoch, store).await?;
    }
    Ok(wrong)
}

fn print_unreadable(path: &[u8], handle: ChunkHandle, why: &str, json: bool) {
    let text = format!("{}: {handle} could not be compared: {why}", printable(path));
    print_as(json, &json!({"path": printable(path), "handle": handle.to_string(), "unread": why}), text);
}

fn print_damage(path: &[u8], found: &ComparedChunk, places: &StoreLocations, json: bool) {
    let ComparedChunk { handle, is_coded, damaged, intact_count, .. } = found;
    let path = printable(path);
    if json {
        let damaged: Vec<_> = damaged.iter().map(|s| s.0).collect();
        return print_json(&json!({"path": path, "handle": handle.to_string(), "damaged": damaged}));
    }
    println!("{path}: {handle} does not match its checksums on {}", places.format_stores(damaged));
    match intact_count {
        _ if *is_coded => {
            println!("  Cairn rebuilds this strip from the others: `cairn admin explain {handle}` shows that")
        }
        0 => println!("  no other replica is left: restore the file from a snapshot or its source"),
        _ => println!("  Cairn replaces it: `cairn admin repair --wait` waits for that"),
    }
}

fn print_difference(
    path: &[u8],
    found: &ReplicaMismatch,
    places: &StoreLocations,
    repaired: Option<StoreId>,
    json: bool,
) {
    let handle = found.config.handle;
    let wrong = found.minority_stores();
    let ids = |stores: &[StoreId]| stores.iter().map(|s| s.0).collect::<Vec<_>>();
    if json {
        let groups: Vec<_> = found.agreeing_groups.iter().map(|group| ids(group)).collect();
        return print_json(
            &json!({"path": printable(path), "handle": handle.to_string(), "at": found.first_offset, "camps": groups,
            "wrong": ids(&wrong), "made_anew": repaired.map(|s| s.0)}),
        );
    }
    let groups = found
        .agreeing_groups
        .iter()
        .map(|group| replicas::format_stores(group))
        .collect::<Vec<_>>()
        .join(" | ");
    let path = printable(path);
    let at = found.first_offset;
    println!("{path}: the replicas of {handle} differ, first at byte {at} of the chunk: {groups}");
    match repaired {
        Some(store) => println!("  {store} gets a new copy"),
        None if wrong.is_empty() => println!(
            "  no majority agrees: see docs/lost-data.md, \"Replicas that differ\". They are {}",
            places.format_stores(&found.config.members)
        ),
        None => {
            println!("  the majority disagrees with {}: --repair replaces it", places.format_stores(&wrong))
        }
    }
}
