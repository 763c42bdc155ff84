//! The data directory of a store: to which server it belongs, which process holds it, and its first content.
//! This folder owns the small files in it. It knows neither the masters nor a running shard.

pub(crate) mod capacity;
pub mod credential;
pub(crate) mod faults;
pub(crate) mod last_scrub;
pub(crate) mod scrub_cursor;

use crate::config::Config;
use crate::io::disk::{DiskSpace, SUBDIRECTORIES, allocate, disk_space, path_of, private_file_options};
use crate::io::known_files::KnownFiles;
use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use chunkserver_core::io::FileRef;
use chunkserver_core::server::DirOwner;
use chunkserver_core::store::checkpoint::first_checkpoint;
use chunkserver_core::store::recover::{ReadFn, recover};
use chunkserver_core::store::{Recovered, StoreConfig};
use common::ClusterId;
use common::limits::{BLOCK_BYTES, LOG_SEGMENTS};
use credential::CredentialCopy;
use rustix::fs::{CWD, FlockOperation, RenameFlags};
use serde::{Deserialize, Serialize};
use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Version of the directory's format, see `chunkserver/FORMAT.md`. Directories of earlier versions are
/// read as they are, and get the new number when they are opened.
pub const FORMAT: u16 = 2;
/// The format of a directory that has taken part in an erasure-coding job. Builds without strips refuse it.
/// Other directories keep `FORMAT`, so that a cluster without an erasure policy can return to such a build.
pub const FORMAT_WITH_STRIPS: u16 = 3;

/// File with the uuid of the server to which the directory belongs. It is not in `meta.toml`, since earlier
/// builds refuse unknown keys there.
const SERVER_UUID_FILE: &str = "server";
/// With this file in its directory, a store registers although it lacks writes. It then deletes the file.
pub(crate) const ACCEPT_LOSS_FILE: &str = "accept-loss";
/// With `ACCEPT_LOSS_FILE`, a start raises the incarnation by this much. So the masters accept a disk image
/// from many starts ago, and afterwards refuse the replaced directory, whose log may be longer.
const ACCEPT_LOSS_INCARNATIONS: u64 = 4096;
/// Names that may exist in a directory in which a store is created: what an interrupted attempt leaves, and
/// what a new file system contains.
const NEW_STORE_ENTRIES: [&str; 14] = [
    "LOCK",
    "log",
    "extents",
    "checkpoint",
    "meta.toml.tmp",
    SERVER_UUID_FILE,
    "server.tmp",
    credential::FILE,
    "credential.toml.tmp",
    credential::EARLIER_FILE,
    "credential-earlier.toml.tmp",
    credential::REJOIN_FILE,
    "credential-new.toml.tmp",
    "lost+found",
];
/// Maximum time until the writes of a dead process have ended.
const PENDING_WRITES_TIMEOUT: Duration = Duration::from_secs(30);
/// The store logs a warning after waiting this long for the writes of a dead process.
const PENDING_WRITES_WARN_AFTER: Duration = Duration::from_secs(1);

/// The content of `meta.toml`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Meta {
    /// Version of the directory's format.
    pub format: u16,
    /// Id of the cluster in hexadecimal. Empty until it is known.
    pub cluster: String,
    /// 128 random bits that identify the directory.
    pub uuid: String,
    /// The id that the masters gave the store. 0 until then.
    pub store: u32,
    /// Increases with each start.
    pub incarnation: u64,
    /// Bytes of an extent segment.
    pub segment_bytes: u64,
    /// Bytes of a log segment.
    pub log_segment_bytes: u64,
    /// How often the masters had been recovered when the store last registered. Masters with a lower
    /// number are outdated, and the store ignores them.
    #[serde(default, skip_serializing_if = "is_first")]
    pub generation: u16,
    /// From `FORMAT_WITH_STRIPS` on, the stores of the cluster. A recovery of the masters waits for them,
    /// since strips do not record where the others of their chunk have moved.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stores: Vec<u32>,
}

impl Meta {
    pub fn cluster_id(&self) -> Option<ClusterId> {
        u64::from_str_radix(&self.cluster, 16).ok().map(ClusterId)
    }
}

fn is_first(generation: &u16) -> bool {
    *generation == 0
}

/// A directory that is locked by this process.
pub struct DataDir {
    pub path: PathBuf,
    pub meta: Meta,
    pub recovered: Recovered,
    /// Files that are open for I/O, with their locks.
    pub locked_files: Vec<(FileRef, File)>,
    /// The store's files, watched for deletion, replacement and truncation.
    pub files: KnownFiles,
    /// The lock on the file `LOCK`, which names the process that holds the directory.
    pub lock: Arc<File>,
    pub dev_ino: (u64, u64),
}

/// Tries to take an exclusive lock. Returns false if another process has one.
pub fn try_lock(file: &File) -> bool {
    rustix::fs::flock(file, FlockOperation::NonBlockingLockExclusive).is_ok()
}

/// Takes the lock within a second. Another process may hold it for a moment, only to see whether it is free.
fn lock_with_retry(file: &File) -> bool {
    const TRIES: u32 = 100;
    (0..TRIES).any(|_| {
        try_lock(file) || {
            std::thread::sleep(std::time::Duration::from_millis(10));
            false
        }
    })
}

/// Opens a data directory of this server, and creates a store in it if it is empty. The directory stays
/// locked as long as the result exists.
pub fn open(path: &Path, config: &Config, cluster: ClusterId) -> anyhow::Result<DataDir> {
    match std::fs::metadata(path) {
        Ok(found) => ensure!(found.is_dir(), "it is no directory"),
        Err(e) if e.kind() == ErrorKind::NotFound => {
            bail!("the directory does not exist; make it first (this protects against an unmounted disk)")
        }
        Err(e) => return Err(e).context("look at the directory"),
    }
    if !path.join("meta.toml").try_exists().context("look for meta.toml")? {
        // Refuse a foreign directory before the lock file is created in it.
        ensure_no_foreign_files(path)?;
    }
    ensure_of_cluster(path, cluster)?;
    let lock_path = path.join("LOCK");
    let lock = private_file_options().read(true).write(true).create(true).truncate(false).open(&lock_path)?;
    if !lock_with_retry(&lock) {
        let holder = std::fs::read_to_string(&lock_path).unwrap_or_default();
        bail!("another process serves it ({}); two servers cannot share a directory", holder.trim());
    }
    overwrite(&lock, format!("pid {}\n", std::process::id()).as_bytes())?;
    let mut meta = match std::fs::read_to_string(path.join("meta.toml")) {
        Ok(text) => toml::from_str::<Meta>(&text).context("read meta.toml")?,
        Err(e) if e.kind() == ErrorKind::NotFound => format(path, config)?,
        Err(e) => return Err(e).context("read meta.toml"),
    };
    let found = meta.format;
    ensure!(
        (1..=FORMAT_WITH_STRIPS).contains(&found),
        "it has format {found}, this build reads formats up to {FORMAT_WITH_STRIPS}"
    );
    wait_for_writes(path)?;
    // Refuse a missing or short log segment, which recovery would mistake for the end of the log.
    for slot in 0..LOG_SEGMENTS as u32 {
        let len = match std::fs::metadata(path_of(path, FileRef::Log(slot))) {
            Err(e) if e.kind() == ErrorKind::NotFound => 0,
            file => file.with_context(|| format!("look at log/{slot:04}"))?.len(),
        };
        if len < meta.log_segment_bytes {
            bail!(
                "log/{slot:04} is missing or too short: put that very file back, never an older copy, or move the directory away \
                 and start with an empty one"
            );
        }
    }
    let log = path_of(path, FileRef::Log(0));
    let log =
        common_net::disk::open_direct(OpenOptions::new().read(true), 0, &log).context("open the log")?;
    ensure!(lock_with_retry(&log), "another process holds its log");
    make_durable(&log).context("flush the disk")?;
    // From now on, earlier builds refuse the directory, since they could not read it.
    meta.format = found.max(FORMAT);
    let accepts_loss = accepts_loss(path);
    meta.incarnation += if accepts_loss { ACCEPT_LOSS_INCARNATIONS } else { 1 };
    write_meta(path, &meta)?;
    let DiskSpace { total, free } = disk_space(path)?;
    let files = KnownFiles::new(path.into());
    let used = files.find_all().context("list the files of the store")?;
    let room = (free + used).min(total) * 15 / 16;
    let capacity = match config.capacity_bytes {
        0 => room,
        asked => asked.min(room),
    };
    let segments_max = (capacity / meta.segment_bytes).clamp(1, u32::MAX as u64) as u32;
    let store = StoreConfig {
        tag: u128::from_str_radix(&meta.uuid, 16).context("uuid in meta.toml")? as u64,
        accepts_loss,
        incarnation: meta.incarnation,
        log_segment_bytes: meta.log_segment_bytes,
        log_segments: LOG_SEGMENTS,
        extent_segment_bytes: meta.segment_bytes,
        segments_max,
        scrub_period_s: config.scrub_period_s,
        ..StoreConfig::default()
    };
    let recovered = recover_store(path, store);
    // Other stores of the server may need the memory for their recovery, also if this one has failed.
    crate::io::buffers::trim_heap();
    let recovered = recovered?;
    let stat = std::fs::metadata(path)?;
    let dev_ino = (stat.dev(), stat.ino());
    Ok(DataDir {
        path: path.into(),
        files,
        meta,
        recovered,
        locked_files: vec![(FileRef::Log(0), log)],
        lock: Arc::new(lock),
        dev_ino,
    })
}

/// Refuses a directory of another cluster. Cluster 0 stands for one that is not known yet.
pub(crate) fn ensure_of_cluster(path: &Path, cluster: ClusterId) -> anyhow::Result<()> {
    let of_credential = || Some(credential::read(path).ok()??.latest.credential.cluster());
    match read_meta(path).ok().and_then(|meta| meta.cluster_id()).or_else(of_credential) {
        Some(other) if cluster != ClusterId(0) && other != cluster => bail!(
            "it belongs to the cluster {other}, and this server to {cluster}, so it is left as it is. Put the disk back \
             into its machine, or empty the directory to use it here"
        ),
        _ => Ok(()),
    }
}

/// Records that a directory belongs to this server, after the masters have accepted its store. A failure is not fatal,
/// since the server's other directories have the same records, and the next start tries again.
pub(crate) fn record_owner(path: &Path, server: u128, credential: Option<&CredentialCopy>) {
    if let Err(error) = write_server_uuid(path, server) {
        tracing::warn!(%error, path = %path.display(), "cannot write the identity of the disk");
    }
    if let Some(Err(error)) = credential.map(|credential| credential::replace(path, credential)) {
        tracing::warn!(%error, path = %path.display(), "cannot write a copy of the server's credential");
    }
}

/// Whether an administrator has accepted that the store in this directory lacks writes.
pub(crate) fn accepts_loss(dir: &Path) -> bool {
    dir.join(ACCEPT_LOSS_FILE).exists()
}

/// Waits until all writes of the store's previous process have ended. The kernel keeps a file open until its
/// last write has ended, and with it the lock that the process had taken.
fn wait_for_writes(path: &Path) -> anyhow::Result<()> {
    let began = Instant::now();
    let mut has_warned = false;
    for sub in SUBDIRECTORIES {
        for entry in std::fs::read_dir(path.join(sub)).with_context(|| format!("list {sub}"))? {
            let at = entry?.path();
            let file = File::open(&at).with_context(|| format!("open {}", at.display()))?;
            while !try_lock(&file) {
                let path = at.display();
                ensure!(
                    began.elapsed() <= PENDING_WRITES_TIMEOUT,
                    "writes to {path} of the process that served it before are still under way"
                );
                if began.elapsed() > PENDING_WRITES_WARN_AFTER && !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(%path, "waiting for writes of the previous process to end; if they do not, check the disk with dmesg");
                }
                std::thread::sleep(Duration::from_millis(5));
            }
        }
    }
    Ok(())
}

/// Makes everything durable that a dead process has written. It may be only in memory or in the disk's cache,
/// but recovery reports what it finds to others as durable.
pub fn make_durable(log: &File) -> std::io::Result<()> {
    rustix::fs::syncfs(log)?;
    // If XFS has nothing to write, `syncfs` does not flush the disk's cache, but `fdatasync` does.
    log.sync_data()
}

fn recover_store(path: &Path, store: StoreConfig) -> anyhow::Result<Recovered> {
    // Only one file is open at a time, since the log can refer to any number of segments.
    let mut last: Option<(FileRef, File)> = None;
    let mut read = |file: FileRef, offset: u64, len: u32| -> Result<Bytes, String> {
        let mut buf = vec![0; len as usize];
        let handle = match last.take().filter(|(open, _)| *open == file) {
            Some((_, handle)) => handle,
            None => match File::open(path_of(path, file)) {
                Ok(handle) => handle,
                Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(buf.into()),
                Err(e) => return Err(e.to_string()),
            },
        };
        let mut at = 0;
        while at < buf.len() {
            match handle.read_at(&mut buf[at..], offset + at as u64).map_err(|e| e.to_string())? {
                0 => break,
                n => at += n,
            }
        }
        last = Some((file, handle));
        Ok(buf.into())
    };
    let read: &mut ReadFn = &mut read;
    let started = std::time::Instant::now();
    let bytes = store.extent_segment_bytes;
    let has_room = |segment| {
        std::fs::metadata(path_of(path, FileRef::Extents(segment))).is_ok_and(|file| file.len() >= bytes)
    };
    let recovered = recover(store, read, &has_room)?;
    tracing::info!(
        path = %path.display(),
        chunks = recovered.chunks.len(),
        replayed = recovered.replayed_records,
        ms = started.elapsed().as_millis() as u64,
        "store recovered"
    );
    Ok(recovered)
}

/// Refuses a directory without `meta.toml` that contains more than an interrupted creation leaves.
fn ensure_no_foreign_files(path: &Path) -> anyhow::Result<()> {
    for entry in std::fs::read_dir(path).context("list the directory")? {
        let name = entry?.file_name();
        let is_known = NEW_STORE_ENTRIES.iter().any(|known| name == *known);
        ensure!(is_known, "it is not empty ({name:?} is in it) and holds no store");
    }
    // Extent segments are only created while a store serves, so this one was in use.
    let extents = std::fs::read_dir(path.join("extents"));
    if extents.is_ok_and(|mut extents| extents.next().is_some()) {
        bail!("it holds data of a store, but no meta.toml: if a backup has that file, put it back");
    }
    Ok(())
}

/// Creates a new store. `meta.toml` is written last: without it, the next start creates the store again.
fn format(path: &Path, config: &Config) -> anyhow::Result<Meta> {
    for sub in SUBDIRECTORIES {
        DirBuilder::new().recursive(true).mode(0o700).create(path.join(sub))?;
        if let Err(error) = common_net::disk::overwrite_in_place(&path.join(sub)) {
            tracing::warn!(%error, path = %path.display(), "small writes will be slow");
        }
    }
    let uuid: u128 = rand::random();
    let meta = Meta {
        format: FORMAT,
        cluster: String::new(),
        uuid: format!("{uuid:032x}"),
        store: 0,
        incarnation: 0,
        segment_bytes: config.segment_bytes,
        log_segment_bytes: config.log_segment_bytes,
        generation: 0,
        stores: vec![],
    };
    for slot in 0..LOG_SEGMENTS as u32 {
        allocate(path, FileRef::Log(slot), meta.log_segment_bytes).context("make the log")?;
    }
    let store = StoreConfig { tag: uuid as u64, ..StoreConfig::default() };
    let checkpoint = first_checkpoint(&store);
    assert!(checkpoint.len().is_multiple_of(BLOCK_BYTES));
    write_durably(&path_of(path, FileRef::Checkpoint(1)), &checkpoint)?;
    Ok(meta)
}

/// Replaces `meta.toml` atomically. The old file is kept as `meta.toml.tmp`, and the next version is written
/// in its place. So this also works on a full disk.
pub fn write_meta(path: &Path, meta: &Meta) -> anyhow::Result<()> {
    let text = toml::to_string(meta).context("encode meta.toml")?;
    let aside = path.join("meta.toml.tmp");
    let at = path.join("meta.toml");
    let file = private_file_options().write(true).create(true).truncate(false).open(&aside)?;
    overwrite(&file, text.as_bytes())?;
    file.sync_all()?;
    if rustix::fs::renameat_with(CWD, &aside, CWD, &at, RenameFlags::EXCHANGE).is_err() {
        // There was no old file, or the file system cannot exchange two files.
        std::fs::rename(&aside, &at)?;
    }
    Ok(File::open(path)?.sync_all()?)
}

/// Overwrites a small file in place. If it had a block before, this needs no space.
fn overwrite(file: &File, bytes: &[u8]) -> std::io::Result<()> {
    file.write_all_at(bytes, 0)?;
    file.set_len(bytes.len() as u64)
}

/// Reads `meta.toml` without locking the directory.
pub fn read_meta(path: &Path) -> anyhow::Result<Meta> {
    Ok(toml::from_str(&std::fs::read_to_string(path.join("meta.toml"))?)?)
}

/// The server to which the directory belongs, as recorded there.
pub fn read_owner(path: &Path, meta: &Meta) -> anyhow::Result<DirOwner> {
    let server = std::fs::read_to_string(path.join(SERVER_UUID_FILE)).ok();
    Ok(DirOwner {
        uuid: u128::from_str_radix(&meta.uuid, 16).context("uuid in meta.toml")?,
        has_store_id: meta.store != 0,
        server: server.and_then(|text| u128::from_str_radix(text.trim(), 16).ok()),
    })
}

/// Records the server to which the directory belongs, unless that has been done.
fn write_server_uuid(path: &Path, server: u128) -> anyhow::Result<()> {
    let text = format!("{server:032x}\n");
    if std::fs::read_to_string(path.join(SERVER_UUID_FILE)).is_ok_and(|there| there == text) {
        return Ok(());
    }
    write_atomically(path, SERVER_UUID_FILE, &text)
}

/// Replaces a small file atomically. Only the store's user can read it.
pub(crate) fn write_atomically(path: &Path, name: &str, text: &str) -> anyhow::Result<()> {
    Ok(common_net::write_private(&path.join(name), text.as_bytes())?)
}

fn write_durably(path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    let mut file = private_file_options().write(true).create(true).truncate(true).open(path)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    File::open(path.parent().expect("in a directory"))?.sync_all()?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_of_an_earlier_format_is_opened_and_one_of_a_later_is_not() {
        let path = std::env::temp_dir().join(format!("cairn-format-{}", std::process::id()));
        std::fs::create_dir_all(&path).unwrap();
        let text = format!("masters = []\nrack = \"r1\"\ndata = [{path:?}]\nlog_segment_bytes = {}", 4 << 20);
        let config: Config = toml::from_str(&text).unwrap();
        let opened = || open(&path, &config, ClusterId(0)).map(|dir| dir.meta);
        let made = opened().unwrap();
        let with_format = |format| write_meta(&path, &Meta { format, ..made.clone() }).unwrap();
        with_format(1);
        let again = opened().unwrap();
        assert_eq!((again.format, again.incarnation), (FORMAT, made.incarnation + 1));
        with_format(FORMAT_WITH_STRIPS + 1);
        let refused = opened().unwrap_err().to_string();
        std::fs::remove_dir_all(&path).unwrap();
        assert!(
            refused.contains(&format!("format 4, this build reads formats up to {FORMAT_WITH_STRIPS}")),
            "{refused}"
        );
    }

    /// An empty directory, and a configuration to open it with.
    fn small() -> (tempfile::TempDir, Config) {
        let dir = tempfile::TempDir::new().unwrap();
        let text = format!("masters = []\nrack = \"r1\"\ndata = []\nlog_segment_bytes = {}", 4 << 20);
        (dir, toml::from_str(&text).unwrap())
    }

    fn opened(path: &Path, config: &Config) -> anyhow::Result<DataDir> {
        open(path, config, ClusterId(0))
    }

    #[test]
    fn an_interrupted_creation_is_repeated_at_the_next_start() {
        let (dir, config) = small();
        std::fs::create_dir(dir.path().join("log")).unwrap();
        std::fs::write(dir.path().join("log/0000"), b"part").unwrap();
        std::fs::write(dir.path().join("meta.toml.tmp"), b"").unwrap();
        assert_eq!(opened(dir.path(), &config).unwrap().meta.incarnation, 1);
        // A directory with data in extents has held a store.
        std::fs::remove_file(dir.path().join("meta.toml")).unwrap();
        std::fs::write(dir.path().join("extents/000000"), b"data").unwrap();
        let why = opened(dir.path(), &config).err().unwrap().to_string();
        assert!(why.contains("no meta.toml"), "{why}");
        assert_eq!(std::fs::read(dir.path().join("extents/000000")).unwrap(), b"data");
    }

    #[test]
    fn a_directory_that_lacks_a_part_of_its_log_is_refused() {
        let (dir, config) = small();
        drop(opened(dir.path(), &config).unwrap());
        std::fs::remove_file(dir.path().join("log/0002")).unwrap();
        let why = opened(dir.path(), &config).err().unwrap().to_string();
        assert!(why.contains("log/0002 is missing"), "{why}");
    }

    /// A disk that comes from another server brings that server's credential along.
    #[test]
    fn a_directory_gets_a_copy_of_the_credential_unless_it_has_that_of_another_server() {
        use common::{Principal, ServerId};
        let authority = common_net::Authority::new();
        let text = |id| {
            let file = authority.credential(ClusterId(0xaa), &[], Principal::Server(ServerId(id))).0;
            toml::to_string(&file).unwrap()
        };
        let (old, config) = small();
        std::fs::write(old.path().join(credential::FILE), text(1)).unwrap();
        let copy = credential::read(old.path()).unwrap().unwrap();
        let (new, _) = small();
        drop(opened(new.path(), &config).unwrap());
        assert!(!new.path().join(SERVER_UUID_FILE).exists(), "the masters have not accepted it yet");
        record_owner(new.path(), 7, Some(&copy));
        assert_eq!(std::fs::read_to_string(new.path().join(credential::FILE)).unwrap(), copy.latest.text);
        let other = text(2);
        std::fs::write(new.path().join(credential::FILE), &other).unwrap();
        credential::save(new.path(), &copy).unwrap();
        assert_eq!(std::fs::read_to_string(new.path().join(credential::FILE)).unwrap(), other);
        let why = open(new.path(), &config, ClusterId(0xbb)).err().unwrap().to_string();
        assert!(why.contains("belongs to the cluster 00000000000000aa"), "{why}");

        let damaged = other.replace("key = \"", "key = \"x");
        std::fs::write(new.path().join(credential::FILE), &damaged).unwrap();
        let why = format!("{:#}", credential::read(new.path()).err().unwrap());
        assert!(
            why.contains("credential.toml is damaged") && !why.contains(&damaged[damaged.len() - 20..]),
            "{why}"
        );
    }

    #[test]
    fn nothing_is_made_in_a_directory_that_is_refused() {
        let (dir, config) = small();
        std::fs::write(dir.path().join("holiday.jpg"), b"x").unwrap();
        let why = opened(dir.path(), &config).err().unwrap().to_string();
        assert!(why.contains("not empty"), "{why}");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn files_of_a_store_are_private_to_its_user() {
        use std::os::unix::fs::PermissionsExt;
        let (dir, config) = small();
        opened(dir.path(), &config).unwrap();
        let mut left = vec![dir.path().to_owned()];
        while let Some(at) = left.pop() {
            for entry in std::fs::read_dir(at).unwrap() {
                let path = entry.unwrap().path();
                let mode = path.metadata().unwrap().permissions().mode() & 0o777;
                assert_eq!(mode, if path.is_dir() { 0o700 } else { 0o600 }, "{}", path.display());
                left.extend(path.is_dir().then_some(path));
            }
        }
    }

    /// After a process was killed, its file stays open until the kernel has ended the write. This simulates
    /// that.
    #[test]
    fn a_store_is_read_only_after_the_last_write_of_its_previous_process() {
        use crate::io::disk::{Disk, Engine};
        use chunkserver_core::io::DiskKind;
        use std::sync::atomic::{AtomicBool, Ordering};
        let (dir, config) = small();
        opened(dir.path(), &config).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        for file in [FileRef::Log(2), FileRef::Checkpoint(0), FileRef::Extents(3)] {
            let at = path_of(dir.path(), file);
            File::options().write(true).create(true).truncate(false).open(&at).unwrap();
            let before = Disk::new(Engine::Threads, KnownFiles::new(dir.path().into()), vec![], 1);
            let write = DiskKind::Write { offset: 0, data: vec![0; BLOCK_BYTES].into(), durable: false };
            runtime.block_on(before.perform(file, write)).unwrap();
            let landed = AtomicBool::new(false);
            std::thread::scope(|scope| {
                let next = scope.spawn(|| {
                    opened(dir.path(), &config).unwrap();
                    landed.load(Ordering::SeqCst)
                });
                std::thread::sleep(Duration::from_millis(100));
                landed.store(true, Ordering::SeqCst);
                drop(before);
                assert!(next.join().unwrap(), "{file:?} was not waited for");
            });
        }
    }

    #[test]
    fn the_capacity_does_not_depend_on_the_limit_on_open_files() {
        let name = "directory::tests::the_capacity_does_not_depend_on_the_limit_on_open_files";
        if !crate::tests::is_alone_with_few_files(name) {
            return;
        }
        let (dir, config) = small();
        let config = Config { segment_bytes: 16 << 20, capacity_bytes: 1 << 30, ..config };
        let store = opened(dir.path(), &config).unwrap();
        assert_eq!(chunkserver_core::Stats::of(&store.recovered.store).segments_left, 64);
    }
}
