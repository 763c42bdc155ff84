//! `cairn admin audit`: compares the replicas of chunks with each other, and checks the strips of coded ones.

mod coded;
mod files;

use crate::admin::replicas;
use crate::support::output::{format_bytes, plural, print, print_as, printable};
use anyhow::{Context, bail};
use client::{Client, Error};
use common::checksum::crc32c;
use common::limits::PIECE_BYTES_MAX;
use common::wire::ChunkConfig;
use common::{ChunkHandle, Code, StoreId};
use files::{AuditedFile, Files};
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
const CHUNKS_UNDER_WAY: usize = 4;
/// Number of attempts for a chunk that is written to meanwhile, or has a replica that does not answer, and
/// the pause after the first one. Each further pause is twice as long.
const TRIES: u32 = 6;
const TRY_AGAIN: Duration = Duration::from_millis(100);

pub struct Options {
    /// Files before this path are skipped.
    pub from: Option<Vec<u8>>,
    /// Maximum of data read per second, in MiB.
    pub rate: u64,
    /// Whether a replica that differs from the majority is replaced, and a wrong strip rebuilt.
    pub repair: bool,
    /// Directory for the versions of chunks that differ.
    pub save: Option<PathBuf>,
    pub json: bool,
}

#[derive(Default)]
struct AuditCounts {
    files: u64,
    chunks: u64,
    coded: u64,
    bytes: u64,
    differ: u64,
    damaged: u64,
    unread: u64,
}

/// The result of comparing a chunk's replicas.
enum Comparison {
    /// All replicas were read.
    Done(Compared),
    /// The strips of a coded chunk match their checksums, but not each other.
    WrongParity(coded::WrongParity),
    /// The chunk was deleted meanwhile.
    Gone,
    /// The chunk could not be compared, for this reason.
    Unread(String),
}

struct Compared {
    handle: ChunkHandle,
    bytes: u64,
    is_coded: bool,
    /// Stores whose data does not match its checksums.
    damaged: Vec<StoreId>,
    sound: usize,
    /// Set if the undamaged replicas differ from each other.
    difference: Option<Difference>,
}

struct Difference {
    config: ChunkConfig,
    /// Length of the chunk in bytes.
    length: u64,
    /// Offset of the first fragment that differs, in bytes.
    at: u64,
    /// The stores, grouped by equal data.
    camps: Vec<Vec<StoreId>>,
}

impl Difference {
    /// The stores that differ from a majority of replicas with equal data; none if there is no such majority.
    fn wrong(&self) -> Vec<StoreId> {
        let most = self.camps.iter().max_by_key(|camp| camp.len()).expect("they differ");
        match 2 * most.len() > self.config.members.len() {
            true => self.camps.iter().flatten().copied().filter(|m| !most.contains(m)).collect(),
            false => vec![],
        }
    }
}

/// Host and data directory of each store, formatted as ` (host:/data)`.
struct Places(BTreeMap<StoreId, String>);

impl Places {
    async fn of(client: &Client) -> Result<Places, Error> {
        let details = client.store_details().await?.into_iter();
        Ok(Places(details.map(|(id, at)| (id, format!(" ({}:{})", at.host, at.dir))).collect()))
    }

    fn list(&self, stores: &[StoreId]) -> String {
        let name = |id: &StoreId| format!("{id}{}", self.0.get(id).map_or("", String::as_str));
        printable(stores.iter().map(name).collect::<Vec<_>>().join(", ").as_bytes())
    }
}

/// Limits the data read to `rate` bytes per second.
struct ReadThrottle {
    rate: u64,
    next: Mutex<Instant>,
}

impl ReadThrottle {
    async fn pass(&self, bytes: u64) {
        let at = {
            let mut next = self.next.lock().await;
            let at = (*next).max(Instant::now());
            *next = at + Duration::from_nanos(bytes * 1_000_000_000 / self.rate);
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
        done = walk(client, root, &options, &bar, &mut found, &mut at) => done,
        _ = tokio::signal::ctrl_c() => Err(anyhow::anyhow!("interrupted")),
    };
    bar.finish_and_clear();
    let AuditCounts { files, chunks, coded, bytes, differ, damaged, unread } = found;
    if options.json {
        let at = done.is_err().then(|| printable(&at));
        print(
            &json!({"files": files, "chunks": chunks, "bytes": bytes, "differ": differ, "damaged": damaged,
            "unread": unread, "coded": coded, "stopped_at": at}),
        );
    } else {
        println!(
            "{}, {}, {} compared at every replica: {differ} differ, {damaged} damaged, {unread} could not be compared",
            plural(files, "file", "files"),
            replicas::chunks(chunks),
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
            bail!("{} could not be compared; `cairn admin repair` may say why", replicas::chunks(unread))
        }
        (0, ..) => {
            let chunks = replicas::chunks(damaged);
            bail!("{chunks} had damaged replicas or strips: audit again after `cairn admin repair --wait`")
        }
        _ => bail!(
            "{} replicas or strips that differ: docs/replace.md, \"Replicas that differ\", says what to do",
            replicas::chunks_have(differ)
        ),
    }
}

/// Compares the chunks of all files.
async fn walk(
    client: &Client,
    root: &[u8],
    options: &Options,
    bar: &ProgressBar,
    found: &mut AuditCounts,
    at: &mut Vec<u8>,
) -> anyhow::Result<()> {
    let pace = ReadThrottle { rate: options.rate << 20, next: Mutex::new(Instant::now()) };
    let places = Places::of(client).await?;
    let mut files = Files::below(client, root, options.from.as_deref()).await?;
    while let Some(AuditedFile { path, chunks }) = files.next().await? {
        at.clone_from(&path);
        bar.set_message(printable(&path));
        let compared = futures::stream::iter(chunks).map(async |handle| {
            let verdict = compare(client, handle, &pace).await;
            bar.inc(1);
            (handle, verdict)
        });
        let mut compared = compared.buffer_unordered(CHUNKS_UNDER_WAY);
        while let Some((handle, verdict)) = compared.next().await {
            match verdict {
                Comparison::Gone => continue,
                Comparison::Done(compared) => {
                    found.coded += u64::from(compared.is_coded && compared.damaged.is_empty());
                    if !compared.damaged.is_empty() {
                        found.damaged += 1;
                        tell_damage(&path, &compared, &places, options.json);
                    }
                    match &compared.difference {
                        None => found.bytes += compared.bytes,
                        Some(difference) => {
                            found.differ += 1;
                            if let Some(dir) = &options.save {
                                save(client, dir, difference).await?;
                            }
                            let repaired =
                                if options.repair { repair(client, difference).await? } else { None };
                            tell_difference(&path, difference, &places, repaired, options.json);
                        }
                    }
                }
                Comparison::WrongParity(wrong) => {
                    found.differ += 1;
                    let mending =
                        if options.repair { wrong.mend(client).await? } else { coded::Mending::NotAsked };
                    wrong.tell(&path, &places, mending, options.json);
                }
                Comparison::Unread(why) => {
                    found.unread += 1;
                    tell_unread(&path, handle, &why, options.json);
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
async fn compare(client: &Client, handle: ChunkHandle, pace: &ReadThrottle) -> Comparison {
    let mut pause = TRY_AGAIN;
    let mut why = String::new();
    for _ in 0..TRIES {
        match compare_once(client, handle, pace).await {
            Ok(Some(verdict)) => return verdict,
            Ok(None) => why = "it is written to all the time".into(),
            Err(e) if is_gone(&e) => return Comparison::Gone,
            Err(e) => why = e.to_string(),
        }
        tokio::time::sleep(pause).await;
        pause *= 2;
    }
    Comparison::Unread(why)
}

/// Compares the replicas of a chunk. Returns `None` if a concurrent write or reconfiguration invalidates the
/// result.
async fn compare_once(
    client: &Client,
    handle: ChunkHandle,
    pace: &ReadThrottle,
) -> Result<Option<Comparison>, Error> {
    let config = client.config(handle).await?;
    if let Some(code) = config.code() {
        return coded::check_once(client, code, &config, pace).await.map(Some);
    }
    let before = client.replica(&config, config.primary).await?;
    // Replicas discard truncated data asynchronously, so compare only up to the sealed length.
    let length = before.length.min(config.sealed.unwrap_or(u64::MAX));
    let mut served: BTreeMap<StoreId, Vec<u8>> = config.members.iter().map(|m| (*m, vec![])).collect();
    let mut damaged = vec![];
    let mut differ_at = None;
    let mut at = 0;
    while at < length && !served.is_empty() {
        let len = (length - at).min(PIECE_BYTES_MAX as u64);
        pace.pass(len * served.len() as u64).await;
        let reads = served.keys().map(async |member| {
            match client.read_replica(&config, *member, at, len as u32).await {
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
    let (handle, bytes, sound) = (config.handle, length, served.len());
    let mut camps: BTreeMap<Vec<u8>, Vec<StoreId>> = BTreeMap::new();
    for (member, digest) in served {
        camps.entry(digest).or_default().push(member);
    }
    // A replica that differed may have turned out to be damaged.
    let Some(at) = differ_at.filter(|_| camps.len() > 1) else {
        return Ok(Some(Comparison::Done(Compared {
            handle,
            bytes,
            is_coded: false,
            damaged,
            sound,
            difference: None,
        })));
    };
    let after = client.replica(&config, config.primary).await?;
    if after.committed != before.committed || client.config(handle).await?.epoch != config.epoch {
        return Ok(None);
    }
    let camps = camps.into_values().collect();
    let difference = Some(Difference { config, length: bytes, at, camps });
    Ok(Some(Comparison::Done(Compared { handle, bytes, is_coded: false, damaged, sound, difference })))
}

/// Writes each version of a chunk to a file that is named after the chunk and the stores with this version.
async fn save(client: &Client, dir: &Path, difference: &Difference) -> anyhow::Result<()> {
    std::fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
    let Difference { config, length, camps, .. } = difference;
    for camp in camps {
        let stores = camp.iter().map(|s| s.to_string()).collect::<Vec<_>>().join("-");
        let path = dir.join(format!("{}-{stores}", config.handle));
        let mut file = File::create(&path).with_context(|| format!("create {}", path.display()))?;
        for at in (0..*length).step_by(PIECE_BYTES_MAX) {
            let len = (length - at).min(PIECE_BYTES_MAX as u64) as u32;
            for bytes in client.read_replica(config, camp[0], at, len).await? {
                file.write_all(&bytes).with_context(|| format!("write {}", path.display()))?;
            }
        }
    }
    Ok(())
}

/// Replaces one replica that differs from the majority. This changes the chunk's epoch, so a second wrong replica has
/// to wait for the next audit.
async fn repair(client: &Client, difference: &Difference) -> Result<Option<StoreId>, Error> {
    let ChunkConfig { handle, epoch, .. } = difference.config;
    let wrong = difference.wrong().first().copied();
    if let Some(store) = wrong {
        client.condemn(handle, epoch, store).await?;
    }
    Ok(wrong)
}

fn tell_unread(path: &[u8], handle: ChunkHandle, why: &str, json: bool) {
    let text = format!("{}: {handle} could not be compared: {why}", printable(path));
    print_as(json, &json!({"path": printable(path), "handle": handle.to_string(), "unread": why}), text);
}

fn tell_damage(path: &[u8], found: &Compared, places: &Places, json: bool) {
    let Compared { handle, is_coded, damaged, sound, .. } = found;
    let path = printable(path);
    if json {
        let damaged: Vec<_> = damaged.iter().map(|s| s.0).collect();
        return print(&json!({"path": path, "handle": handle.to_string(), "damaged": damaged}));
    }
    println!("{path}: {handle} does not match its checksums on {}", places.list(damaged));
    match sound {
        _ if *is_coded => {
            println!("  Cairn rebuilds this strip from the others: `cairn admin explain {handle}` shows that")
        }
        0 => println!("  no other replica is left: restore the file from a snapshot or its source"),
        _ => println!("  Cairn replaces it: `cairn admin repair --wait` waits for that"),
    }
}

fn tell_difference(path: &[u8], found: &Difference, places: &Places, repaired: Option<StoreId>, json: bool) {
    let handle = found.config.handle;
    let wrong = found.wrong();
    let ids = |stores: &[StoreId]| stores.iter().map(|s| s.0).collect::<Vec<_>>();
    if json {
        let camps: Vec<_> = found.camps.iter().map(|camp| ids(camp)).collect();
        return print(
            &json!({"path": printable(path), "handle": handle.to_string(), "at": found.at, "camps": camps,
            "wrong": ids(&wrong), "made_anew": repaired.map(|s| s.0)}),
        );
    }
    let camps = found.camps.iter().map(|camp| replicas::names(camp)).collect::<Vec<_>>().join(" | ");
    let (path, at) = (printable(path), found.at);
    println!("{path}: the replicas of {handle} differ, first at byte {at} of the chunk: {camps}");
    match repaired {
        Some(store) => println!("  {store} gets a new copy"),
        None if wrong.is_empty() => println!(
            "  no majority agrees: see docs/replace.md, \"Replicas that differ\". They are {}",
            places.list(&found.config.members)
        ),
        None => println!("  the majority disagrees with {}: --repair replaces it", places.list(&wrong)),
    }
}
