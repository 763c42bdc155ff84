//! Commands that create, schedule, compare, restore and delete snapshots.

mod diff;

use crate::args::{Hold, Snapshot};
use crate::support::failures::refusal;
use crate::support::output::{
    format_bytes, format_time, local_time, notice, now_ns, print_as, printable, with_split_times,
};
use crate::support::paths::follow_path;
use anyhow::{Context, bail, ensure};
use client::{Client, FileKind, SnapshotInfo};
use common::limits::{NAME_BYTES_MAX, SNAPSHOTS_MAX};
use common::wire::client_master::differences::TreeVersion;
use common::wire::client_master::snapshots::{DirectorySnapshots, Schedule, SnapshotChange, SnapshotDetails};
use common::{Code, Feature};
use futures::TryStreamExt;
use mirror::{Directory, Received};
use ops::shell::shell_quote;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Instant;

pub async fn run(client: Client, command: Snapshot, json: bool) -> anyhow::Result<()> {
    match command {
        Snapshot::Create { dir, name } => {
            let name = name.map_or_else(|| default_name().into_bytes(), |n| n.as_bytes().to_vec());
            let began = Instant::now();
            let (dir, attr) = follow_path(&client, &dir).await?;
            if attr.kind != FileKind::Directory {
                bail!("{}: not a directory, and only directories have snapshots", printable(&dir));
            }
            let taken = client.admin().take_snapshot(&dir, &name).await;
            let taken = taken.map_err(|error| explain_error(error, &dir, &name))?;
            let ms = began.elapsed().as_millis() as u64;
            print_as(
                json,
                &info_json(&taken, Some(ms)),
                format!("{} ({ms} ms)", printable(&snapshot_path(&taken))),
            );
            Ok(())
        }
        Snapshot::List { dir } => list(&client, dir, json).await,
        Snapshot::Diff { dir, from, to } => {
            let (directory, path) = open_directory(&client, &dir).await?;
            let all = directory.snapshots().await?;
            let find =
                |name: OsString| find_snapshot(&all, &path, &name).map(|it| TreeVersion::Snapshot(it.number));
            let mut differences = directory.differences(find(from)?, to.map_or(Ok(TreeVersion::Live), find)?);
            while let Some(difference) = differences.try_next().await? {
                diff::print(&path, &difference, json);
            }
            Ok(())
        }
        Snapshot::Rollback { dir, name } => {
            let (directory, path) = open_directory(&client, &dir).await?;
            let all = directory.snapshots().await?;
            let reached = mirror::roll_back(&directory, find_snapshot(&all, &path, &name)?).await;
            print_reached(&path, "equals its snapshot", &reached.with_context(|| printable(&path))?, json);
            Ok(())
        }
        Snapshot::Schedule { dir: None, .. } => {
            let all = client
                .admin()
                .schedules()
                .await?
                .context("the masters are of an earlier build; name a directory")?;
            if all.is_empty() && !json {
                println!("no schedules");
            }
            all.iter().for_each(|entry| print_schedule(&entry.path, entry.schedule, json));
            Ok(())
        }
        Snapshot::Schedule { dir: Some(dir), hourly, daily, weekly } => {
            schedule(&client, &dir, [hourly, daily, weekly], json).await
        }
        Snapshot::Hold(Hold { dir, name, hold }) => {
            manage(&client, &dir, &name, |snapshot| SnapshotChange::Hold { snapshot, hold, ms: None }).await
        }
        Snapshot::Release(Hold { dir, name, hold }) => {
            manage(&client, &dir, &name, |snapshot| SnapshotChange::Release { snapshot, hold }).await
        }
        Snapshot::Restore { dir, name, paths } => {
            crate::transfer::copy::restore(client, &dir, &name, &paths, json).await
        }
        Snapshot::Delete { mut dir, mut names, force } => {
            if let Some((above, name)) = split_snapshot(Path::new(&dir)).filter(|_| names.is_empty()) {
                dir = above;
                names = vec![name];
            }
            let (dir, attr) = follow_path(&client, &dir).await?;
            if names.is_empty() {
                let dir = printable(&dir);
                bail!("name the snapshots of {dir} to delete; `cairn snapshot list` lists them");
            }
            let mut seen = BTreeSet::new();
            names.retain(|name| seen.insert(name.clone()));
            if names.len() > 1 && client.admin().status().await?.has(Feature::Mirrors) {
                check_deletions(&client.admin().snapshots_of(attr.file).await?, &dir, &names, force)?;
            }

            for name in names {
                match client.admin().delete_snapshot(&dir, name.as_bytes()).await {
                    Err(error) if force && error.code() == Some(Code::NotForProduction) => {
                        let delete = |snapshot| SnapshotChange::DeleteByForce { snapshot };
                        manage(&client, OsStr::from_bytes(&dir), &name, delete).await?
                    }
                    deleted => deleted.map_err(|error| explain_error(error, &dir, name.as_bytes()))?,
                }
            }
            Ok(())
        }
    }
}

/// Fails if one of the snapshots is missing or held, before any other is deleted.
fn check_deletions(
    all: &DirectorySnapshots,
    dir: &[u8],
    names: &[OsString],
    force: bool,
) -> anyhow::Result<()> {
    for name in names {
        let holds = &find_snapshot(all, dir, name)?.holds;
        if !force && !holds.is_empty() {
            let why = format!("the snapshot {} is held by {}", name.to_string_lossy(), holds.join(", "));
            let held = common::Refusal::new(Code::NotForProduction, why);
            return Err(explain_error(held.into(), dir, name.as_bytes()));
        }
    }
    Ok(())
}

async fn list(client: &Client, dir: Option<OsString>, json: bool) -> anyhow::Result<()> {
    let mut all = client.admin().snapshots().await?;
    if let Some(dir) = dir {
        let (dir, _) = follow_path(client, &dir).await?;
        all.retain(|s| s.path == dir);
    }
    let mut details = BTreeMap::new();
    if client.admin().status().await?.has(Feature::Mirrors) {
        for path in all.iter().map(|s| &s.path).collect::<BTreeSet<_>>() {
            match async { client.admin().snapshots_of(client.lookup(path).await?.file).await }.await {
                Ok(found) => details.extend(found.snapshots.into_iter().map(|it| (it.number, it))),
                // The directory has just been moved, or its path is too long for a request.
                Err(client::Error::Refused(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
    if !json {
        println!("{:<20} {:>10} {:>8}  seen as", "taken", "kept", "chunks");
    }
    for s in &all {
        let details = details.get(&s.number);
        let mut value = info_json(s, None);
        let holds = details.map_or(&[][..], |details| &details.holds);
        value["identity"] = json!(details.map(|details| details.identity.to_string()));
        value["holds"] = json!(holds);
        let held = if holds.is_empty() {
            String::new()
        } else {
            format!("  (held: {})", printable(holds.join(", ").as_bytes()))
        };
        let taken = local_time(s.taken_ns);
        let kept = format_bytes(s.bytes);
        let path = printable(&snapshot_path(s));
        print_as(json, &value, format_args!("{taken:<20} {kept:>10} {:>8}  {path}{held}", s.chunks));
    }
    Ok(())
}

/// Sets the counts that are given, and prints the schedule.
async fn schedule(client: &Client, dir: &OsStr, counts: [Option<u16>; 3], json: bool) -> anyhow::Result<()> {
    let (directory, path) = open_directory(client, dir).await?;
    let mut schedule = directory.snapshots().await?.schedule;
    if counts != [None; 3] {
        schedule.0.iter_mut().zip(counts).for_each(|(count, new)| *count = new.unwrap_or(*count));
        let total: usize = schedule.0.into_iter().map(usize::from).sum();
        ensure!(
            total < SNAPSHOTS_MAX,
            "{schedule}: keep fewer, since a cluster has at most {SNAPSHOTS_MAX} snapshots"
        );
        directory.manage(SnapshotChange::Schedule(schedule)).await?;
    }
    print_schedule(&path, schedule, json);
    Ok(())
}

fn print_schedule(path: &[u8], schedule: Schedule, json: bool) {
    let dir = printable(path);
    let [hourly, daily, weekly] = schedule.0;
    let value = json!({"dir": dir, "hourly": hourly, "daily": daily, "weekly": weekly});
    print_as(json, &value, format_args!("{dir}: {schedule}"));
}

/// Makes the change that `change` returns for the name of a snapshot.
async fn manage(
    client: &Client,
    dir: &OsStr,
    name: &OsStr,
    change: impl FnOnce(Vec<u8>) -> SnapshotChange,
) -> anyhow::Result<()> {
    let (directory, path) = open_directory(client, dir).await?;
    let all = directory.snapshots().await?;
    let snapshot = find_snapshot(&all, &path, name)?;
    let change = change(snapshot.name.clone());
    match &change {
        SnapshotChange::Hold { hold, .. } | SnapshotChange::Release { hold, .. } if hold == "mirror" => {
            bail!("the hold `mirror` belongs to mirrors and transfers; `cairn mirror end` ends those")
        }
        SnapshotChange::Hold { hold, .. } => {
            ensure!(
                (1..=NAME_BYTES_MAX).contains(&hold.len()),
                "the name of a hold has 1 to {NAME_BYTES_MAX} bytes"
            )
        }
        SnapshotChange::Release { hold, .. } => {
            let name = printable(&snapshot.name);
            let shown = printable(hold.as_bytes());
            ensure!(
                snapshot.holds.contains(hold),
                "{name} has no hold {shown}; `cairn snapshot list` shows its holds"
            )
        }
        _ => {}
    }
    Ok(directory.manage(change).await?)
}

/// The directory that a user has named, and its path.
pub async fn open_directory(client: &Client, typed: &OsStr) -> anyhow::Result<(Directory, Vec<u8>)> {
    let (path, _) = follow_path(client, typed).await?;
    Ok((Directory::open(client, &path, false).await?.telling(tell), path))
}

pub fn find_snapshot<'a>(
    all: &'a DirectorySnapshots,
    dir: &[u8],
    name: &OsStr,
) -> anyhow::Result<&'a SnapshotDetails> {
    let missing = || common::Refusal::new(Code::NotFound, name.to_string_lossy()).into();
    all.named(name.as_bytes()).ok_or_else(|| explain_error(missing(), dir, name.as_bytes()))
}

/// Prints the result of a rollback or a promotion. `words` stand between the directory and the snapshot.
pub fn print_reached(dir: &[u8], words: &str, reached: &Received, json: bool) {
    let snapshot = printable(&reached.snapshot);
    let diverged = reached.diverged.as_deref().map(printable);
    print_as(
        json,
        &json!({"snapshot": snapshot, "diverged": diverged}),
        format_args!("{} {words} {snapshot}", printable(dir)),
    );
}

/// Prints what the crate `mirror` tells the user.
pub fn tell(text: &str) {
    notice(format_args!("{text}"));
}

/// The directory and the name in `DIR/.snapshot/NAME`.
fn split_snapshot(path: &Path) -> Option<(OsString, OsString)> {
    let dir = path.parent().filter(|above| above.ends_with(".snapshot"))?.parent()?;
    Some((Path::new("/").join(dir).into(), path.file_name()?.into()))
}

/// Adds the directory and a hint to an error of the masters that mentions only the snapshot's name.
fn explain_error(error: client::Error, dir: &[u8], name: &[u8]) -> anyhow::Error {
    let code = match &error {
        client::Error::Refused(held) if held.code == Code::NotForProduction => {
            let why = format!(
                "{}: {}; --force deletes it nevertheless",
                printable(dir),
                printable(held.about.as_bytes())
            );
            return refusal(held.code, why);
        }
        client::Error::Refused(refused) if refused.about == String::from_utf8_lossy(name) => refused.code,
        _ => return error.into(),
    };
    let shown = printable(dir);
    let word = shell_quote(OsStr::from_bytes(dir));
    let name = printable(name);
    let why = match code {
        Code::Exists => format!("{shown} has a snapshot {name} already; choose another name"),
        Code::NotFound => {
            format!("{shown} has no snapshot {name}; `cairn snapshot list {word}` shows those that it has")
        }
        Code::BadName => format!("{name}: a snapshot is named like a directory, so without `/`"),
        _ => return error.into(),
    };
    refusal(code, why)
}

/// A default name: the time in UTC, so that names sort by time.
fn default_name() -> String {
    format_time(now_ns()).replace([' ', ':'], "-")
}

/// The path under which a snapshot can be read.
fn snapshot_path(s: &SnapshotInfo) -> Vec<u8> {
    let dir = if s.path == b"/" { &[][..] } else { &s.path };
    [dir, b"/.snapshot/", &s.name].concat()
}

fn info_json(s: &SnapshotInfo, ms: Option<u64>) -> serde_json::Value {
    with_split_times(
        json!({"number": s.number, "dir": printable(&s.path), "name": printable(&s.name), "seen_as": printable(&snapshot_path(s)),
           "taken_ns": s.taken_ns, "kept_chunks": s.chunks, "kept_bytes": s.bytes, "ms": ms}),
    )
}
