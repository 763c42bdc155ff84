//! `put`: stores local files and trees in the cluster.

use crate::support::output::{notice, now_ns, printable, printable_path};
use crate::support::paths::{Target, join, name_in_target, report_new_parents, sources_and_target};
use crate::transfer::expiry::ExpiryWarning;
use crate::transfer::free_space::{self, CopySize, size_of};
use crate::transfer::parallel_files::ParallelFiles;
use crate::transfer::self_copy;
use crate::transfer::sparse::data_ranges;
use crate::transfer::{
    CopyOptions, ExistingEntries, TransferProgress, copied_mode, make_directory, until_interrupted,
};
use anyhow::{Context, bail, ensure};
use bytes::{Bytes, BytesMut};
use client::{Client, FileWriter, WriteFromError};
use common::limits::WRITE_BYTES_MAX;
use indicatif::ProgressBar;
use std::ffi::{OsStr, OsString};
use std::fs::{File, Metadata};
use std::io::{Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;
use tokio::sync::mpsc;

/// Maximum of blocks read from the local disk ahead of the network.
const READ_AHEAD_BLOCKS: usize = 4;
/// Shorter ranges are read in order. That includes the files of `/proc` and `/sys`, whose lengths mean nothing.
const PARALLEL_BYTES_MIN: u64 = 16 * 1024 * 1024;
/// The mode of a file whose data comes from a pipe or a device.
const PIPED_FILE_MODE: u32 = 0o644;
/// Another name of standard input. It is not opened by this name, since it may be a socket.
const STDIN: &str = "/dev/stdin";

pub async fn put(client: Client, options: CopyOptions, paths: &[OsString], json: bool) -> anyhow::Result<()> {
    let (sources, to) = sources_and_target(&client, paths).await?;
    let sizes: Vec<Option<CopySize>> = sources.iter().map(|source| local_size(source, options)).collect();
    let mut total = TransferProgress::new();
    if let Some(sizes) = sizes.iter().copied().collect::<Option<Vec<CopySize>>>() {
        total.set_total_bytes(sizes.iter().map(|size| size.apparent_bytes).sum());
    }
    let mut expiry = ExpiryWarning::default();
    let all = async {
        for (source, size) in sources.iter().zip(sizes) {
            let done = put_source(&client, source, size, &to, options, &mut total, &mut expiry).await;
            total.failures.ok_or_print(done)?;
        }
        anyhow::Ok(())
    };
    until_interrupted(report_new_parents(&client, &to.path, all)).await?;
    total.finish(json, false)
}

/// The size of a source. `None` for a stream, whose size is unknown in advance.
fn local_size(source: &OsStr, options: CopyOptions) -> Option<CopySize> {
    match std::fs::metadata(source) {
        _ if is_stdin(source) => None,
        Ok(meta) if meta.is_dir() && !options.recursive => Some(CopySize::default()),
        Ok(meta) if !meta.is_dir() && !meta.is_file() => None,
        _ => Some(size_of(Path::new(source))),
    }
}

fn is_stdin(source: &OsStr) -> bool {
    source == "-" || source == STDIN
}

/// Stores one source. If the user named a symbolic link, it is followed.
async fn put_source(
    client: &Client,
    source: &OsStr,
    size: Option<CopySize>,
    to: &Target,
    options: CopyOptions,
    total: &mut TransferProgress,
    expiry: &mut ExpiryWarning,
) -> anyhow::Result<()> {
    if is_stdin(source) {
        if source == "-" && to.is_directory {
            bail!("{}: it is a directory; standard input needs a file's name", printable(&to.path));
        }
        let target = to.path_for(b"stdin", false)?;
        let bar = total.bar.clone();
        let read = |send: BlockSender| _ = read_blocks(&mut std::io::stdin(), u64::MAX, &send);
        let bytes = put_blocks(client, read, &target, PIPED_FILE_MODE, now_ns(), bar).await;
        if let Ok(length) = bytes {
            expiry.check_file(client, &target, length, now_ns()).await;
        }
        return total.record_result(bytes.context("store standard input"));
    }
    let local = Path::new(source);
    let meta = std::fs::metadata(local).with_context(|| format!("read {}", printable_path(local)))?;
    let target = to.path_for(&target_name(source), meta.is_dir())?;
    if meta.is_dir() {
        ensure!(options.recursive, "{}: is a directory; -r stores directories", printable_path(local));
        self_copy::refuse_put(client, local, &target).await?;
    }
    free_space::check(client, &target, &printable_path(local), size.unwrap_or_default()).await?;
    if meta.is_dir() {
        return put_tree(client, local, &target, options, total, expiry).await;
    }
    if options.skip_unchanged && meta.is_file() {
        let there = client.stat(&target).await;
        if there.is_ok_and(|there| (there.length, there.mtime_ns) == (meta.len(), mtime_ns(&meta))) {
            total.record_skipped(meta.len());
            return Ok(());
        }
    }
    let bytes = put_file(client, local, &target, total.bar.clone()).await;
    if let Ok(length) = bytes {
        let stored_ns = if meta.is_file() { mtime_ns(&meta) } else { now_ns() };
        expiry.check_file(client, &target, length, stored_ns).await;
    }
    total.record_result(bytes)
}

/// The name that a source gets in a target directory. Empty for `DIR/.`, which means the contents.
fn target_name(source: &OsStr) -> Vec<u8> {
    let name = Path::new(source).file_name().unwrap_or_default();
    name_in_target(source, name.as_bytes()).to_vec()
}

async fn put_tree(
    client: &Client,
    root: &Path,
    to: &[u8],
    options: CopyOptions,
    total: &mut TransferProgress,
    expiry: &mut ExpiryWarning,
) -> anyhow::Result<()> {
    let mut dirs = vec![(root.to_path_buf(), to.to_vec())];
    let mut made = vec![];
    let mut in_flight = ParallelFiles::new();
    while let Some((dir, to)) = dirs.pop() {
        let begun = total.failures.ok_or_print(begin_directory(client, &dir, &to).await)?;
        let Some((listing, is_new)) = begun else { continue };
        if is_new {
            expiry.on_new_directory(&to);
        }
        let present = ExistingEntries::list(client, &to, options.skip_unchanged && !is_new).await;
        for entry in listing {
            let entry = entry.with_context(|| format!("read {}", printable_path(&dir)));
            let Some(entry) = total.failures.ok_or_print(entry)? else { break };
            let local = entry.path();
            let name = entry.file_name();
            let target = join(&to, name.as_bytes());
            let meta = entry.metadata().with_context(|| format!("read {}", printable_path(&local)));
            let Some(meta) = total.failures.ok_or_print(meta)? else { continue };
            if meta.is_dir() && self_copy::is_running_cluster(&local) {
                let why = "left out, because it contains the data of a running cluster";
                notice(format_args!("{}: {why}", printable_path(&local)));
                continue;
            }
            if meta.is_dir() {
                dirs.push((local, target));
                continue;
            }
            if !meta.is_file() && !meta.is_symlink() {
                let why = "skipped, because it is a special file";
                total.failures.add(format_args!("{}: {why}", printable_path(&local)));
                continue;
            }
            if meta.is_file() && present.has_file(name.as_bytes(), meta.len(), mtime_ns(&meta)) {
                total.record_skipped(meta.len());
                continue;
            }
            let text = if meta.is_symlink() { std::fs::read_link(&local).ok() } else { None };
            if text.is_some_and(|text| present.has_link(name.as_bytes(), text.as_os_str().as_bytes())) {
                total.record_skipped(0);
                continue;
            }
            if meta.is_file() {
                expiry.check_file(client, &target, meta.len(), mtime_ns(&meta)).await;
            }
            total.wait_for_slot(&mut in_flight).await?;
            let client = client.clone();
            let bar = total.bar.clone();
            in_flight.spawn(meta.len(), async move {
                if meta.is_symlink() {
                    put_link(&client, &local, &target).await
                } else {
                    put_file(&client, &local, &target, bar).await
                }
            });
        }
        if is_new {
            made.push((dir, to));
        }
    }
    total.wait_for_all(&mut in_flight).await?;
    // Set directory times last, since each file stored in a directory changes the directory's times.
    for (dir, to) in made.into_iter().rev() {
        total.failures.ok_or_print(copy_dir_mtime(client, &dir, &to).await)?;
    }
    Ok(())
}

/// Opens the listing of the local `dir`, and creates `to` in the cluster. Also returns whether `to` is new. A
/// new directory gets its mode at once, so that its files are never more exposed than the originals.
async fn begin_directory(client: &Client, dir: &Path, to: &[u8]) -> anyhow::Result<(std::fs::ReadDir, bool)> {
    let about = || format!("read {}", printable_path(dir));
    let listing = std::fs::read_dir(dir).with_context(about)?;
    let mode = mode_for(client, &std::fs::metadata(dir).with_context(about)?);
    let is_new = make_directory(client, to, mode).await;
    Ok((listing, is_new.with_context(|| format!("store {}", printable_path(dir)))?))
}

async fn copy_dir_mtime(client: &Client, dir: &Path, to: &[u8]) -> anyhow::Result<()> {
    let about = || format!("store the time of {}", printable_path(dir));
    let meta = std::fs::metadata(dir).with_context(about)?;
    client.set_attr(to, None, Some(mtime_ns(&meta))).await.with_context(about)
}

fn mode_for(client: &Client, meta: &Metadata) -> u32 {
    let owner = client.owner();
    copied_mode(meta.mode(), (meta.uid(), meta.gid()) == (owner.uid, owner.gid))
}

async fn put_link(client: &Client, local: &Path, to: &[u8]) -> anyhow::Result<u64> {
    let about = || format!("store {}", printable_path(local));
    let target = std::fs::read_link(local).with_context(about)?;
    client.symlink(to, target.as_os_str().as_bytes()).await.with_context(about)?;
    Ok(0)
}

async fn put_file(client: &Client, local: &Path, to: &[u8], bar: ProgressBar) -> anyhow::Result<u64> {
    let about = || format!("store {}", printable_path(local));
    let file = File::open(local).with_context(about)?;
    let meta = file.metadata().with_context(about)?;
    if !meta.is_file() {
        let read = move |send: BlockSender| _ = read_blocks(&mut &file, u64::MAX, &send);
        return put_blocks(client, read, to, PIPED_FILE_MODE, now_ns(), bar).await.with_context(about);
    }
    let file = Arc::new(file);
    let again = file.clone();
    let len = meta.len();
    let mode = mode_for(client, &meta);
    let read = move |send| read_file(&file, len, &send);
    let bytes = put_blocks(client, read, to, mode, mtime_ns(&meta), bar).await.with_context(about)?;
    let after = again.metadata().with_context(about)?;
    if (after.len(), mtime_ns(&after)) != (meta.len(), mtime_ns(&meta)) {
        let local = printable_path(local);
        let copy = printable(to);
        bail!("{local}: changed while it was read, so {copy} may lack a part of it; store it again");
    }
    Ok(bytes)
}

enum Block {
    Data(Bytes),
    /// A hole of this many bytes.
    Hole(u64),
    /// A long range, which the writer reads in the order that suits it.
    Range(Arc<File>, Range<u64>),
}

type BlockSender = mpsc::Sender<std::io::Result<Block>>;

/// Stores what `read` sends from a thread of its own. The file gets its name when all data is durable.
async fn put_blocks(
    client: &Client,
    read: impl FnOnce(BlockSender) + Send + 'static,
    to: &[u8],
    mode: u32,
    mtime_ns: i64,
    bar: ProgressBar,
) -> anyhow::Result<u64> {
    let (send, mut blocks) = mpsc::channel(READ_AHEAD_BLOCKS);
    let reading = tokio::task::spawn_blocking(move || read(send));
    let mut file = client.put(to);
    while let Some(block) = blocks.recv().await {
        match block? {
            Block::Data(data) => {
                bar.inc(data.len() as u64);
                file.write_block(data).await?;
            }
            Block::Hole(bytes) => {
                bar.inc(bytes);
                file.write_hole(bytes).await?;
            }
            Block::Range(source, range) => write_range(&mut file, source, range, bar.clone()).await?,
        }
    }
    reading.await?;
    let bytes = file.len();
    file.finish(mode, mtime_ns, true).await?;
    Ok(bytes)
}

async fn write_range(
    file: &mut FileWriter,
    source: Arc<File>,
    range: Range<u64>,
    bar: ProgressBar,
) -> anyhow::Result<()> {
    let read_at = move |block: &mut [u8], offset: u64| {
        bar.inc(block.len() as u64);
        source.read_exact_at(block, offset)
    };
    match file.write_from(range, read_at).await {
        Ok(()) => Ok(()),
        Err(WriteFromError::Source(error)) if error.kind() == std::io::ErrorKind::UnexpectedEof => {
            bail!("it became shorter while it was read, so nothing was stored; store it again")
        }
        Err(WriteFromError::Source(error)) => Err(error.into()),
        Err(WriteFromError::Cluster(error)) => Err(error.into()),
    }
}

/// Sends the data and holes of a regular file. Data at its end is read to the real end, even beyond `len`.
fn read_file(source: &Arc<File>, len: u64, send: &BlockSender) {
    let mut file: &File = source;
    let ranges = data_ranges(file, len);
    let mut at = 0;
    for mut range in ranges {
        if range.start > at && send.blocking_send(Ok(Block::Hole(range.start - at))).is_err() {
            return;
        }
        if range.end - range.start >= PARALLEL_BYTES_MIN {
            if send.blocking_send(Ok(Block::Range(source.clone(), range.clone()))).is_err() {
                return;
            }
            range.start = range.end;
        }
        if let Err(e) = file.seek(SeekFrom::Start(range.start)) {
            // A send fails only if the upload has already failed.
            let _ = send.blocking_send(Err(e));
            return;
        }
        let wanted = if range.end == len { u64::MAX } else { range.end - range.start };
        let expected = range.end - range.start;
        if !read_blocks(&mut file.take(wanted), expected, send) {
            return;
        }
        at = range.end;
    }
    if at < len {
        // A send fails only if the upload has already failed.
        let _ = send.blocking_send(Ok(Block::Hole(len - at)));
    }
}

/// Sends all data of `reader` in blocks; `len` is a size hint. Returns `false` if reading or sending failed.
fn read_blocks(reader: &mut impl Read, len: u64, send: &BlockSender) -> bool {
    // Read one byte more than expected, so that a short first block reveals the end of the file.
    let mut size = len.saturating_add(1).min(WRITE_BYTES_MAX as u64) as usize;
    loop {
        let mut block = BytesMut::zeroed(size);
        let mut at = 0;
        while at < block.len() {
            match reader.read(&mut block[at..]) {
                Ok(0) => break,
                Ok(n) => at += n,
                Err(e) if e.kind() == std::io::ErrorKind::Interrupted => {}
                Err(e) => {
                    // A send fails only if the upload has already failed.
                    let _ = send.blocking_send(Err(e));
                    return false;
                }
            }
        }
        block.truncate(at);
        let end = at < size;
        size = WRITE_BYTES_MAX;
        if at > 0 && send.blocking_send(Ok(Block::Data(block.freeze()))).is_err() {
            return false;
        }
        if end {
            return true;
        }
    }
}

fn mtime_ns(meta: &Metadata) -> i64 {
    meta.mtime().saturating_mul(1_000_000_000).saturating_add(meta.mtime_nsec())
}
