//! Commands that create, list, restore and delete snapshots.

use crate::args::Snapshot;
use crate::support::failures::refusal;
use crate::support::output::{
    format_bytes, format_time, local_time, now_ns, print_as, print_json, printable, with_split_times,
};
use crate::support::paths::follow_path;
use anyhow::bail;
use client::{Client, FileKind, SnapshotInfo};
use common::Code;
use ops::shell::shell_quote;
use serde_json::json;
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
            let taken = client.take_snapshot(&dir, &name).await;
            let taken = taken.map_err(|error| explain_error(error, &dir, &name))?;
            let ms = began.elapsed().as_millis() as u64;
            print_as(
                json,
                &info_json(&taken, Some(ms)),
                format!("{} ({ms} ms)", printable(&snapshot_path(&taken))),
            );
            Ok(())
        }
        Snapshot::List { dir } => {
            let mut all = client.snapshots().await?;
            if let Some(dir) = dir {
                let (dir, _) = follow_path(&client, &dir).await?;
                all.retain(|s| s.path == dir);
            }
            if json {
                all.iter().for_each(|s| print_json(&info_json(s, None)));
                return Ok(());
            }
            println!("{:<20} {:>10} {:>8}  seen as", "taken", "kept", "chunks");
            for s in &all {
                let (taken, kept) = (local_time(s.taken_ns), format_bytes(s.bytes));
                println!("{taken:<20} {kept:>10} {:>8}  {}", s.chunks, printable(&snapshot_path(s)));
            }
            Ok(())
        }
        Snapshot::Restore { dir, name, paths } => {
            crate::transfer::copy::restore(client, &dir, &name, &paths, json).await
        }
        Snapshot::Delete { mut dir, mut names } => {
            if let Some((above, name)) = split_snapshot(Path::new(&dir)).filter(|_| names.is_empty()) {
                (dir, names) = (above, vec![name]);
            }
            let (dir, _) = follow_path(&client, &dir).await?;
            if names.is_empty() {
                let dir = printable(&dir);
                bail!("name the snapshots of {dir} to delete; `cairn snapshot list` lists them");
            }
            for name in names {
                let deleted = client.delete_snapshot(&dir, name.as_bytes()).await;
                deleted.map_err(|error| explain_error(error, &dir, name.as_bytes()))?;
            }
            Ok(())
        }
    }
}

/// The directory and the name in `DIR/.snapshot/NAME`.
fn split_snapshot(path: &Path) -> Option<(OsString, OsString)> {
    let dir = path.parent().filter(|above| above.ends_with(".snapshot"))?.parent()?;
    Some((Path::new("/").join(dir).into(), path.file_name()?.into()))
}

/// Adds the directory and a hint to an error of the masters that mentions only the snapshot's name.
fn explain_error(error: client::Error, dir: &[u8], name: &[u8]) -> anyhow::Error {
    let code = match &error {
        client::Error::Refused(refused) if refused.about == String::from_utf8_lossy(name) => refused.code,
        _ => return error.into(),
    };
    let (shown, word, name) = (printable(dir), shell_quote(OsStr::from_bytes(dir)), printable(name));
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
