//! Commands on files, directories and snapshots. They use the client library, and `transfer` for copies.

mod accounts;
pub(crate) mod owners;
mod sizes;
pub(crate) mod snapshot;
mod trash;
pub(crate) mod tree;
pub(crate) mod undelete;

use crate::args::Fs;
use crate::support::failures::{FileFailures, code_of};
use crate::support::output::{
    attr_json, format_bytes, format_mode, format_time, local_time, print_json, printable,
};
use crate::support::paths::{
    FollowLinks, Target, basename, existing_path, follow_path, join, parent, parse_path, report_new_parents,
    resolve, with_parent_hint,
};
use crate::transfer::copy::{self, Preserve};
use crate::transfer::expiry::ExpiryWarning;
use crate::transfer::{CopyOptions, get, put};
use anyhow::{Context, bail, ensure};
use client::{Attr, Client, Entry, FileKind};
use common::Code;
use futures::StreamExt;
use indicatif::ProgressBar;
use owners::OwnerFormatter;
use serde_json::json;
use std::ffi::{OsStr, OsString};
use std::io::{BufRead, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::time::{SystemTime, UNIX_EPOCH};

/// How many records `append` reads while an earlier one is being stored.
const APPEND_QUEUE_RECORDS: usize = 64;

pub async fn run(client: Client, command: Fs, json: bool) -> anyhow::Result<()> {
    match command {
        Fs::Put { recursive, update, paths } => {
            put::put(client, CopyOptions { recursive, skip_unchanged: update }, &paths, json).await
        }
        Fs::Get { recursive, update, paths } => {
            get::get(client, CopyOptions { recursive, skip_unchanged: update }, &paths, json).await
        }
        Fs::Cat { paths } => for_each_path(&paths, async |p| cat(&client, p).await).await,
        Fs::Ls { long, owners, numeric, human_readable, recursive, path: p, help: _, all: _ } => {
            let owners = (owners || numeric).then(|| OwnerFormatter::new(numeric));
            let form = match long || owners.is_some() {
                _ if json => ListFormat::Json,
                true => ListFormat::Long { human_readable, owners },
                false => ListFormat::Names,
            };
            ls(&client, &existing_path(&client, &or_default_dir(&client, p)).await?, recursive, form).await
        }
        Fs::Stat { paths } => for_each_path(&paths, async |p| stat(&client, p, json).await).await,
        Fs::Mkdir { parents, paths } => {
            for_each_path(&paths, async |p| mkdir(&client, p, parents).await).await
        }
        Fs::Cp { archive, preserve, recursive, update, paths } => {
            let keep = if archive || preserve { Preserve::Everything } else { Preserve::ModeAndTime };
            copy::cp(
                client,
                CopyOptions { recursive: recursive || archive, skip_unchanged: update },
                keep,
                &paths,
                json,
            )
            .await
        }
        Fs::Mv { no_clobber, from, to } => mv(&client, &from, &to, no_clobber).await,
        Fs::Ln { symbolic: true, force, target, name } => symlink(&client, &target, &name, force).await,
        Fs::Ln { symbolic: false, target, name, .. } => link(&client, &target, &name).await,
        Fs::Rm { recursive, force, paths } => {
            for_each_path(&paths, async |p| rm(&client, recursive, force, p).await).await
        }
        Fs::Tree { path: p } => {
            tree::tree(&client, &existing_path(&client, &or_default_dir(&client, p)).await?, json).await
        }
        Fs::Du { paths, depth, .. } if paths.is_empty() => {
            sizes::run(&client, &[or_default_dir(&client, None)], depth, json).await
        }
        Fs::Du { paths, depth, .. } => sizes::run(&client, &paths, depth, json).await,
        Fs::Df { accounts: true, .. } => accounts::list(&client, json).await,
        Fs::Df { path: p, .. } => {
            df(&client, &follow_path(&client, &or_default_dir(&client, p)).await?.0, json).await
        }
        Fs::Append { lines, path: p, text } => {
            let file = Target::find(&client, &p, FollowLinks::ToAll).await?.path_for(b"", false)?;
            append(&client, &file, text, lines, json).await
        }
        Fs::Touch { paths } => for_each_path(&paths, async |p| touch(&client, p).await).await,
        Fs::Truncate { path: p, length } => {
            let (full, attr) = follow_path(&client, &p).await?;
            ensure_regular(&full, &attr)?;
            Ok(client.truncate(&full, length).await.map(drop)?)
        }
        Fs::Undelete { path: Some(from), to, list: false } => {
            let from = resolve(&client, &from).await?;
            let to = match to {
                Some(to) => Target::find(&client, &to, FollowLinks::ToDirectories)
                    .await?
                    .path_for(basename(&from), true)?,
                None => from.clone(),
            };
            report_new_parents(&client, &to, undelete::run(&client, &from, &to, json)).await
        }
        Fs::Undelete { path: below, list, .. } => trash::list(&client, below.as_deref(), list, json).await,
    }
}

fn or_default_dir(client: &Client, path: Option<OsString>) -> OsString {
    path.unwrap_or_else(|| OsString::from_vec(client.directory().to_vec()))
}

/// Calls a function for each path. An error for one path does not prevent the others.
async fn for_each_path(
    paths: &[OsString],
    work: impl AsyncFn(&OsStr) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut failures = FileFailures::new(ProgressBar::hidden());
    for path in paths {
        failures.ok_or_print(work(path).await)?;
    }
    failures.into_result()
}

async fn cat(client: &Client, typed: &OsStr) -> anyhow::Result<()> {
    let (full, _) = follow_path(client, typed).await?;
    let file = client.open(&full).await?;
    let mut parts = Box::pin(file.stream(0, file.len()));
    let mut out = std::io::stdout().lock();
    while let Some(part) = parts.next().await {
        out.write_all(&part?).context("write to standard output")?;
    }
    out.flush().context("write to standard output")
}

enum ListFormat {
    Names,
    Long { human_readable: bool, owners: Option<OwnerFormatter> },
    Json,
}

async fn ls(client: &Client, dir: &[u8], recursive: bool, mut form: ListFormat) -> anyhow::Result<()> {
    let attr = client.lookup(dir).await?;
    if attr.kind != FileKind::Directory {
        print_entry(dir, &Entry { name: basename(dir).into(), attr: client.stat(dir).await? }, &mut form);
        return Ok(());
    }
    let mut dirs = vec![dir.to_vec()];
    while let Some(dir) = dirs.pop() {
        if recursive && !matches!(form, ListFormat::Json) {
            println!("{}:", printable(&dir));
        }
        let mut below = vec![];
        let entries = match form {
            ListFormat::Names => client.list(&dir).await?,
            ListFormat::Long { .. } | ListFormat::Json => {
                client.list_exact(&dir).await?.into_iter().map(Entry::from).collect()
            }
        };
        for entry in entries {
            let full = join(&dir, &entry.name);
            print_entry(&full, &entry, &mut form);
            if recursive && entry.attr.kind == FileKind::Directory {
                below.push(full);
            }
        }
        dirs.extend(below.into_iter().rev());
    }
    Ok(())
}

fn print_entry(full: &[u8], entry: &Entry, form: &mut ListFormat) {
    let attr = &entry.attr;
    let slash = if attr.kind == FileKind::Directory { "/" } else { "" };
    let (human_readable, owners) = match form {
        ListFormat::Json => return print_json(&attr_json(full, attr)),
        ListFormat::Names => return println!("{}{slash}", printable(&entry.name)),
        ListFormat::Long { human_readable, owners } => (*human_readable, owners),
    };
    let size = if human_readable { format_bytes(attr.length) } else { attr.length.to_string() };
    let owner = owners.as_mut().map_or("", |owners| owners.columns(attr));
    let target =
        if attr.target.is_empty() { String::new() } else { format!(" -> {}", printable(&attr.target)) };
    let time = local_time(attr.mtime_ns);
    let name = printable(&entry.name);
    println!("{}{owner} {size:>12} {time} {name}{slash}{target}", format_mode(attr));
}

/// Creates a directory. Like mkdir(1), follows symbolic links among its ancestors. With `parents`, also
/// accepts an existing directory or a link to one.
async fn mkdir(client: &Client, typed: &OsStr, parents: bool) -> anyhow::Result<()> {
    if parents
        && let Ok((_, attr)) = follow_path(client, typed).await
        && attr.kind == FileKind::Directory
    {
        return Ok(());
    }
    let path = resolve(client, typed).await?;
    with_parent_hint(client, &path, client.mkdir(&path, parents, 0o755).await).await
}

async fn stat(client: &Client, typed: &OsStr, json: bool) -> anyhow::Result<()> {
    let full = existing_path(client, typed).await?;
    let attr = client.stat(&full).await?;
    if json {
        print_json(&attr_json(&full, &attr));
        return Ok(());
    }
    println!("path    {}", printable(&full));
    println!("kind    {:?}", attr.kind);
    println!("mode    {} ({:04o})", format_mode(&attr), attr.mode);
    println!("length  {} ({})", attr.length, format_bytes(attr.length));
    println!("owner   {}:{}", attr.uid, attr.gid);
    println!("mtime   {} UTC", format_time(attr.mtime_ns));
    println!("ctime   {} UTC", format_time(attr.ctime_ns));
    println!("links   {}", attr.links);
    println!("id      {}", attr.file);
    let (what, open) = match attr.kind {
        FileKind::Directory => ("entries", ""),
        _ => ("chunks ", if attr.open.is_some() { " (the last is open)" } else { "" }),
    };
    println!("{what} {}{open}", attr.count);
    Ok(())
}

/// Fails unless `attr` is of a regular file, since no other kind has a length and chunks.
pub fn ensure_regular(path: &[u8], attr: &Attr) -> anyhow::Result<()> {
    let what = match attr.kind {
        FileKind::File => return Ok(()),
        FileKind::Directory => "a directory",
        FileKind::Symlink => "a symbolic link",
        _ => "a special file",
    };
    bail!("{}: it is {what}, not a regular file", printable(path))
}

async fn mv(client: &Client, from: &OsStr, to: &OsStr, no_clobber: bool) -> anyhow::Result<()> {
    let source = existing_path(client, from).await?;
    let to = Target::find(client, to, FollowLinks::ToDirectories).await?;
    let attr = client.lookup(&source).await?;
    let directory = attr.kind == FileKind::Directory;
    let to = to.path_for(basename(&source), directory)?;
    if directory && to.strip_prefix(&source[..]).is_some_and(|rest| rest.starts_with(b"/")) {
        bail!("{}: a directory cannot be moved into itself, to {}", printable(&source), printable(&to));
    }
    let done = if no_clobber {
        client.rename(&source, &to, false).await
    } else {
        client.replace(&source, &to).await
    };
    with_parent_hint(client, &to, done).await?;
    ExpiryWarning::default().check_new_name(client, &to, &attr).await;
    Ok(())
}

async fn link(client: &Client, target: &OsStr, to: &OsStr) -> anyhow::Result<()> {
    let target = existing_path(client, target).await?;
    let to = Target::find(client, to, FollowLinks::Never).await?.path_for(basename(&target), false)?;
    let linked = with_parent_hint(client, &to, client.link(target, to.clone()).await).await?;
    ExpiryWarning::default().check_new_name(client, &to, &linked.attr).await;
    Ok(())
}

/// Creates a symbolic link and its missing parents. With `replace`, overwrites anything but a directory.
async fn symlink(client: &Client, target: &OsStr, to: &OsStr, replace: bool) -> anyhow::Result<()> {
    let to =
        Target::find(client, to, FollowLinks::Never).await?.path_for(basename(&parse_path(target)), false)?;
    if replace {
        return Ok(report_new_parents(client, &to, client.symlink(&to, target.as_bytes())).await?);
    }
    let make = || client.make_symlink(to.clone(), target.as_bytes(), client.owner());
    let made = match make().await {
        Err(e) if e.code() == Some(Code::NotFound) => {
            report_new_parents(client, &to, client.mkdir(parent(&to), true, 0o755)).await?;
            make().await
        }
        done => done,
    };
    Ok(made.map(drop)?)
}

async fn rm(client: &Client, recursive: bool, force: bool, typed: &OsStr) -> anyhow::Result<()> {
    if matches!(typed.as_bytes().rsplit(|b| *b == b'/').next(), Some(b"." | b"..")) {
        bail!("{}: a directory is deleted by its name, not as `.` or `..`", printable(typed.as_bytes()));
    }
    let found = async {
        let full = existing_path(client, typed).await?;
        let attr = client.lookup(&full).await?;
        anyhow::Ok((full, attr))
    };
    let (full, attr) = match found.await {
        Err(e) if force && code_of(&e) == Some(Code::NotFound) => return Ok(()),
        found => found?,
    };
    ensure!(full != b"/", "/: the root directory cannot be deleted");
    if attr.kind == FileKind::Directory && !recursive {
        bail!("{}: is a directory; -r deletes directories", printable(&full));
    }
    Ok(client.unlink(&full, recursive).await?)
}

async fn df(client: &Client, dir: &[u8], json: bool) -> anyhow::Result<()> {
    let space = client.admin().space(dir).await?;
    let space =
        space.context("the masters are of an earlier build; `cairn admin servers` shows their disks")?;
    let total = space.total;
    let used = space.total.saturating_sub(space.free);
    let free = space.free;
    if json {
        print_json(&json!({"path": printable(dir), "total": total, "used": used, "free": free}));
        return Ok(());
    }
    let percent = if total == 0 { 100.0 } else { used as f64 * 100.0 / total as f64 };
    let [total, used, free] = [total, used, free].map(format_bytes);
    println!("{:>10} {:>10} {:>10} {:>6}  directory", "size", "used", "free", "full");
    println!("{total:>10} {used:>10} {free:>10} {percent:>5.1}%  {}", printable(dir));
    Ok(())
}

async fn append(
    client: &Client,
    file: &[u8],
    text: Option<OsString>,
    lines: bool,
    json: bool,
) -> anyhow::Result<()> {
    // Append each line as it arrives, because the producer may never close its output.
    let (tell, mut records) = tokio::sync::mpsc::channel(APPEND_QUEUE_RECORDS);
    let send = move |record| tell.blocking_send(record).map_err(std::io::Error::other);
    let read = tokio::task::spawn_blocking(move || match text {
        Some(text) => read_records(text.as_bytes(), lines, send),
        None => read_records(std::io::stdin().lock(), lines, send),
    });
    let mut appender = with_parent_hint(client, file, client.appender(file).await).await?;
    while let Some(record) = records.recv().await {
        let offset = appender.append(&record).await?;
        if json {
            print_json(&json!({"offset": offset, "bytes": record.len()}));
        }
    }
    appender.close().await?;
    read.await?.context("read standard input")
}

/// Calls `send` for each line if `lines` is set, or else once for the whole input.
fn read_records(
    mut input: impl BufRead,
    lines: bool,
    mut send: impl FnMut(Vec<u8>) -> std::io::Result<()>,
) -> std::io::Result<()> {
    loop {
        let mut record = vec![];
        if lines {
            input.read_until(b'\n', &mut record)?
        } else {
            input.read_to_end(&mut record)?
        };
        if record.is_empty() {
            return Ok(());
        }
        send(record)?;
    }
}

async fn touch(client: &Client, typed: &OsStr) -> anyhow::Result<()> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_nanos() as i64;
    let full = existing_path(client, typed).await?;
    match client.set_attr(&full, None, Some(now)).await {
        Err(e) if e.code() == Some(Code::NotFound) => {
            with_parent_hint(client, &full, client.create(&full, false).await).await.map(drop)
        }
        done => Ok(done?),
    }
}
