//! `get`: fetches files and trees from the cluster. A local file gets its name when it is complete.

use crate::support::output::{print_created_dirs, printable, printable_path};
use crate::support::paths::{
    existing_path, follow_link, follow_path, has_dir_suffix, is_stdout, join, name_in_target,
};
use crate::transfer::destination::{Destination, PartialFile, dir_of, find_destination};
use crate::transfer::parallel_files::ParallelFiles;
use crate::transfer::self_copy;
use crate::transfer::{
    CopyOptions, TransferProgress, check_length, copied_mode, list_source, until_interrupted,
};
use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use client::{Attr, Client, FileKind, FileReader};
use common::Code;
use futures::StreamExt;
use indicatif::ProgressBar;
use std::ffi::{OsStr, OsString};
use std::fs::{File, FileTimes, OpenOptions, Permissions};
use std::io::{Seek, SeekFrom, Write};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tokio::sync::mpsc;

/// Maximum of parts fetched ahead of the local disk.
const PREFETCH_PARTS: usize = 16;
/// Size of writes to the local disk, in bytes.
const WRITE_BUFFER_BYTES: usize = 256 * 1024;

enum Target {
    Stdout,
    Path(PathBuf),
    /// A local directory that exists.
    Directory(PathBuf),
}

impl Target {
    fn new(typed: &OsStr) -> Target {
        let path = PathBuf::from(typed);
        match () {
            _ if is_stdout(typed) => Target::Stdout,
            _ if path.is_dir() => Target::Directory(path),
            _ => Target::Path(path),
        }
    }
}

/// Fetches files. Without a target, they go into the current directory.
pub async fn get(client: Client, options: CopyOptions, paths: &[OsString], json: bool) -> anyhow::Result<()> {
    let (sources, to) = match paths {
        [source] => (std::slice::from_ref(source), OsStr::new(".")),
        [sources @ .., to] => (sources, to.as_os_str()),
        [] => bail!("no path to fetch was given"),
    };
    let target = Target::new(to);
    if let (2.., Target::Path(path)) = (sources.len(), &target) {
        let what = if path.exists() { "not a directory" } else { "no such directory" };
        bail!("{}: {what}, and there are {} sources", printable_path(path), sources.len());
    }
    let mut total = TransferProgress::new();
    let all = async {
        if let Some(bytes) = total_bytes(&client, sources).await {
            total.set_total_bytes(bytes);
        }
        for source in sources {
            let done = get_source(&client, source, &target, options, &mut total).await;
            total.failures.ok_or_print(done)?;
        }
        anyhow::Ok(())
    };
    until_interrupted(all).await?;
    total.finish(json, matches!(target, Target::Stdout))
}

/// The total size of the sources. `None` if the masters do not report it, as for a `.snapshot` directory.
async fn total_bytes(client: &Client, sources: &[OsString]) -> Option<u64> {
    let mut bytes = 0u64;
    for source in sources {
        let (path, attr) = follow_path(client, source).await.ok()?;
        bytes += match attr.kind {
            FileKind::Directory => client.admin().usage(&path).await.ok()?.bytes,
            _ => attr.length,
        };
    }
    Some(bytes)
}

/// Whether following a link failed because its target is not in the cluster, as opposed to a timeout.
fn is_dangling_link(error: &anyhow::Error) -> bool {
    let code = error.downcast_ref::<client::Error>().map(client::Error::code);
    code.is_none_or(|code| matches!(code, Some(Code::NotFound | Code::NotADirectory | Code::BadName)))
}

/// Fetches one source of the command line. A symbolic link to a file is followed, unless `recursive` is set.
/// Other links are fetched as links.
async fn get_source(
    client: &Client,
    source: &OsStr,
    target: &Target,
    options: CopyOptions,
    total: &mut TransferProgress,
) -> anyhow::Result<()> {
    let named_path = existing_path(client, source).await?;
    let named_attr = client.lookup(&named_path).await?;
    let is_link = named_attr.kind == FileKind::Symlink && !matches!(target, Target::Stdout);
    let (from, attr) = match follow_link(client, named_path.clone(), named_attr.clone()).await {
        Ok((_, attr)) if is_link && (options.recursive || attr.kind != FileKind::File) => {
            (named_path, named_attr)
        }
        Err(e) if is_link && is_dangling_link(&e) => (named_path, named_attr),
        found => found?,
    };
    let directory = attr.kind == FileKind::Directory;
    if directory && !options.recursive {
        bail!("{}: is a directory; -r fetches directories", printable(&from));
    }
    // The name of the link itself, not of its target.
    let typed = crate::support::paths::parse_path(source);
    let name = name_in_target(source, &typed);
    let to = match target {
        Target::Stdout if directory => {
            bail!("{}: a directory cannot go to standard output", printable(&from))
        }
        Target::Stdout => {
            let bytes = write_stdout(client, attr, &total.bar).await;
            return total.record_result(bytes.with_context(|| format!("fetch {}", printable(&from))));
        }
        Target::Directory(dir) if !name.is_empty() => dir.join(OsStr::from_bytes(name)),
        Target::Directory(dir) => dir.clone(),
        Target::Path(path) if !directory && has_dir_suffix(path.as_os_str()) => {
            bail!("{}: no such directory", printable_path(path))
        }
        Target::Path(path) => path.clone(),
    };
    if directory {
        self_copy::refuse_get(client, &from, &to).await?;
        return get_tree(client, from, attr, &to, options, total).await;
    }
    let about = || format!("fetch {} to {}", printable(&from), printable_path(&to));
    if attr.kind == FileKind::Symlink {
        return total
            .record_result(get_entry(client, attr, &to, total.bar.clone()).await.with_context(about));
    }
    let place = find_destination(&to, true).with_context(about)?;
    if options.skip_unchanged && client.stat(&from).await.is_ok_and(|exact| is_up_to_date(&place, &exact)) {
        total.record_skipped(attr.length);
        return Ok(());
    }
    total.record_result(get_file(client, attr, place, total.bar.clone()).await.with_context(about))
}

async fn write_stdout(client: &Client, attr: Attr, bar: &ProgressBar) -> anyhow::Result<u64> {
    let file = open(client, attr).await?;
    copy_range(&file, 0..file.len(), || Ok(std::io::stdout()), bar).await
}

async fn get_tree(
    client: &Client,
    from: Vec<u8>,
    attr: Attr,
    to: &Path,
    options: CopyOptions,
    total: &mut TransferProgress,
) -> anyhow::Result<()> {
    let mut dirs = vec![(from, attr, to.to_path_buf())];
    let mut made = vec![];
    let mut in_flight = ParallelFiles::new();
    while let Some((from, attr, to)) = dirs.pop() {
        let is_new = make_local_dir(&to).with_context(|| format!("make {}", printable_path(&to)));
        let Some(is_new) = total.failures.ok_or_print(is_new)? else { continue };
        let listing =
            list_source(client, &from, options).await.with_context(|| format!("list {}", printable(&from)));
        let Some(listing) = total.failures.ok_or_print(listing)? else { continue };
        for entry in listing {
            let full = join(&from, &entry.name);
            let local = to.join(OsStr::from_bytes(&entry.name));
            if entry.known.attr.kind == FileKind::Directory {
                dirs.push((full, entry.known.attr, local));
                continue;
            }
            let has_length = !entry.known.lacks_length();
            if options.skip_unchanged
                && has_length
                && is_up_to_date(&Destination::File(local.clone()), &entry.known.attr)
            {
                total.record_skipped(entry.known.attr.length);
                continue;
            }
            total.wait_for_slot(&mut in_flight).await?;
            let client = client.clone();
            let bar = total.bar.clone();
            in_flight.spawn(entry.known.attr.length, async move {
                let about = || format!("fetch {} to {}", printable(&full), printable_path(&local));
                get_entry(&client, entry.known.attr, &local, bar).await.with_context(about)
            });
        }
        if is_new {
            made.push((to, attr));
        }
    }
    total.wait_for_all(&mut in_flight).await?;
    // Set directory attributes last, since each file fetched into a directory changes the directory's times.
    for (dir, attr) in made.into_iter().rev() {
        let done = File::open(&dir).and_then(|open| apply_attributes(&open, &attr));
        let about = || format!("set the mode and time of {}", printable_path(&dir));
        total.failures.ok_or_print(done.with_context(about))?;
    }
    Ok(())
}

/// Creates a local directory and its parents, and returns whether it is new. The directory stays private to
/// this user until its final mode is set.
fn make_local_dir(dir: &Path) -> std::io::Result<bool> {
    if dir.is_dir() {
        return Ok(false);
    }
    let above = dir_of(dir);
    let is_missing = |at: &&Path| !at.as_os_str().is_empty() && !at.exists();
    let mut missing: Vec<String> = above.ancestors().take_while(is_missing).map(printable_path).collect();
    missing.reverse();
    std::fs::create_dir_all(above)?;
    print_created_dirs(&missing);
    std::fs::DirBuilder::new().mode(0o700).create(dir).map(|()| true)
}

/// Whether a local file has the same length and modification time.
fn is_up_to_date(place: &Destination, attr: &Attr) -> bool {
    let Destination::File(at) = place else { return false };
    match at.symlink_metadata() {
        Ok(there) if there.is_symlink() => {
            at.read_link().is_ok_and(|text| text.as_os_str().as_bytes() == attr.target)
        }
        Ok(there) => {
            let mtime = there.modified().ok();
            there.is_file() && (there.len(), mtime) == (attr.length, Some(system_time(attr.mtime_ns)))
        }
        Err(_) => false,
    }
}

/// Fetches a file or a symbolic link of a tree.
async fn get_entry(client: &Client, attr: Attr, to: &Path, bar: ProgressBar) -> anyhow::Result<u64> {
    let place = find_destination(to, false)?;
    match (attr.kind, place) {
        (FileKind::Symlink, Destination::File(to)) => {
            PartialFile::create_symlink(OsStr::from_bytes(&attr.target), &to)?.rename()?;
            Ok(0)
        }
        (FileKind::Symlink, Destination::Stream(_)) => {
            bail!("the target is a device or pipe, which a symbolic link does not replace")
        }
        (_, place) => get_file(client, attr, place, bar).await,
    }
}

async fn get_file(client: &Client, attr: Attr, place: Destination, bar: ProgressBar) -> anyhow::Result<u64> {
    let began = Instant::now();
    let file = open(client, attr.clone()).await?;
    let to = match place {
        Destination::File(to) => to,
        Destination::Stream(to) => {
            // Opening a pipe waits for its reader, so this happens on another thread.
            let open = move || OpenOptions::new().write(true).truncate(true).open(to);
            return copy_range(&file, 0..file.len(), open, &bar).await;
        }
    };
    let (partial, local) = PartialFile::create(&to)?;
    local.set_len(file.len())?;
    let mut at = 0;
    for range in file.data_ranges() {
        let mut out = local.try_clone()?;
        out.seek(SeekFrom::Start(range.start))?;
        bar.inc(range.start - at);
        at = range.end;
        copy_range(&file, range, move || Ok(out), &bar).await?;
    }
    bar.inc(file.len() - at);
    apply_attributes(&local, &attr)?;
    tokio::task::spawn_blocking(move || partial.replace(local)).await??;
    check_length(client, &attr, file.len(), began).await?;
    Ok(file.len())
}

async fn open(client: &Client, attr: Attr) -> anyhow::Result<FileReader> {
    ensure!(attr.kind == FileKind::File, "skipped, because it is a special file");
    Ok(client.open_file(attr).await?)
}

/// Gives a local file the mode and time that it has in Cairn.
fn apply_attributes(local: &File, attr: &Attr) -> std::io::Result<()> {
    let meta = local.metadata()?;
    let mode = copied_mode(attr.mode, (meta.uid(), meta.gid()) == (attr.uid, attr.gid));
    local.set_times(FileTimes::new().set_modified(system_time(attr.mtime_ns)))?;
    local.set_permissions(Permissions::from_mode(mode))
}

/// Writes a part of a file to what `open` returns, on a thread that may block.
async fn copy_range<W: Write + 'static>(
    file: &FileReader,
    range: Range<u64>,
    open: impl FnOnce() -> std::io::Result<W> + Send + 'static,
    bar: &ProgressBar,
) -> anyhow::Result<u64> {
    let (send, mut parts) = mpsc::channel::<Bytes>(PREFETCH_PARTS);
    let writing = tokio::task::spawn_blocking(move || -> std::io::Result<()> {
        let mut out = std::io::BufWriter::with_capacity(WRITE_BUFFER_BYTES, open()?);
        while let Some(part) = parts.blocking_recv() {
            out.write_all(&part)?;
        }
        out.flush()
    });
    let mut bytes = 0;
    let len = range.end - range.start;
    let mut stream = Box::pin(file.stream(range.start, len));
    while let Some(part) = stream.next().await {
        let part = part?;
        bytes += part.len() as u64;
        bar.inc(part.len() as u64);
        if send.send(part).await.is_err() {
            break;
        }
    }
    drop(send);
    writing.await??;
    ensure!(bytes == len, "only {bytes} of {len} bytes were received");
    Ok(bytes)
}

fn system_time(ns: i64) -> SystemTime {
    match u64::try_from(ns) {
        Ok(ns) => UNIX_EPOCH + Duration::from_nanos(ns),
        Err(_) => UNIX_EPOCH - Duration::from_nanos(ns.unsigned_abs()),
    }
}
