//! `cairn admin backup`: writes a copy of the masters' state to a file, completely or not at all, or checks one.

mod schedule;

use crate::args::BackupArgs;
use crate::support::output::{
    eprint_line, format_bytes, format_time, plural, print_as, printable_path, with_split_times,
};
use crate::transfer::destination::{PartialFile, dir_of};
use crate::transfer::until_interrupted;
use anyhow::{Context, bail, ensure};
use client::{BackupChange, BackupStatus, Client};
use common::Code;
use common::units::format_age;
use master::backup::BackupHeader;
use serde_json::{Value, json};
use std::fs::File;
use std::io::{Seek, Write};
use std::path::Path;

/// Maximum number of attempts. A change of leader restarts the download.
const ATTEMPTS_MAX: u32 = 5;
/// The name of a backup begins like this until it is complete.
const PARTIAL_PREFIX: &str = ".cairn-backup-";

pub async fn run(client: &Client, args: BackupArgs, json: bool) -> anyhow::Result<()> {
    match (args.file, args.every) {
        (None, _) => schedule::end(client, json).await,
        (Some(dir), Some(period_ms)) => {
            schedule::run(client, &dir, period_ms, args.keep as usize, json).await
        }
        (Some(file), None) => run_once(client, &file, args.replace, json).await,
    }
}

async fn run_once(client: &Client, path: &Path, replace: bool, json: bool) -> anyhow::Result<()> {
    ensure!(!path.is_dir(), "{} is a directory: give the name of a file, or --every", path.display());
    ensure!(replace || path.symlink_metadata().is_err(), exists_message(path));
    let (bytes, made) = write(client, path, replace).await?;
    let (object, text) = describe(path, bytes, &made);
    print_as(json, &object, text);
    let change = BackupChange::Made { taken_ns: made.taken_ns, is_scheduled: false };
    if let Err(error) = client.admin().record_backups(change).await {
        eprint_line(format_args!(
            "cairn: the backup is complete, but the masters have not recorded it: {error}"
        ));
    }
    Ok(())
}

/// Decodes the whole state, as a restore does.
pub fn check(path: &Path, json: bool) -> anyhow::Result<()> {
    ensure!(!path.is_dir(), "{} is a directory: give the name of one backup", printable_path(path));
    let (made, state) = master::backup::read(path)?;
    let (files, chunks, _) = state.inode_and_chunk_counts();
    let (mut object, text) = describe(path, path.metadata()?.len(), &made);
    object["files"] = files.into();
    object["chunks"] = chunks.into();
    let counts = format!(
        "{}, and {}",
        plural(files, "file or directory", "files and directories"),
        plural(chunks, "chunk", "chunks")
    );
    print_as(json, &object, format!("{text}\nthe backup is whole, with {counts}"));
    Ok(())
}

/// The line of `cairn admin status`, if the masters know of a backup or of a schedule.
pub fn status_line(BackupStatus { now_ns, record, .. }: &BackupStatus) -> Option<String> {
    let period =
        record.schedule.map(|schedule| format!(", scheduled every {}", format_age(schedule.period_ms)));
    match record.age_ms(*now_ns) {
        Some(ms) => Some(format!("last backup {} ago{}", format_age(ms), period.unwrap_or_default())),
        None => period.map(|period| format!("no backup yet{period}")),
    }
}

/// A backup as JSON and as text.
fn describe(path: &Path, bytes: u64, made: &BackupHeader) -> (Value, String) {
    let object = json!({"file": path.to_string_lossy(), "bytes": bytes, "cluster": made.cluster.to_string(),
        "taken_ns": made.taken_ns, "term": made.term, "applied": made.log_index});
    let file = printable_path(path);
    let taken = format_time(made.taken_ns);
    let text =
        format!("{file}: {}, the state of cluster {} at {taken} UTC", format_bytes(bytes), made.cluster);
    (with_split_times(object), text)
}

/// Makes a backup, and returns its size and its description.
async fn write(client: &Client, path: &Path, replace: bool) -> anyhow::Result<(u64, BackupHeader)> {
    // The backup is readable only by this user, since it contains the names of all files.
    let (part, file) = PartialFile::create_with_prefix(path, PARTIAL_PREFIX)?;
    // If interrupted, an incomplete file is removed.
    until_interrupted(write_verified(client, file, part, path, replace)).await
}

fn exists_message(path: &Path) -> String {
    format!("{} exists; --replace overwrites it", path.display())
}

/// Writes the copy, verifies it, and gives it its final name.
async fn write_verified(
    client: &Client,
    mut file: File,
    part: PartialFile,
    path: &Path,
    replace: bool,
) -> anyhow::Result<(u64, BackupHeader)> {
    let bytes = fetch(client, &mut file, path).await?;
    file.sync_all().with_context(|| format!("write {}", part.path().display()))?;
    let made = master::backup::verify(part.path())?;
    // A file of this name may have been created meanwhile.
    let renamed = if replace { part.rename().map(|()| true) } else { part.rename_if_free() };
    ensure!(renamed.with_context(|| format!("make {}", path.display()))?, exists_message(path));
    File::open(dir_of(path))?.sync_all()?;
    Ok((bytes, made))
}

async fn fetch(client: &Client, file: &mut File, path: &Path) -> anyhow::Result<u64> {
    for _ in 0..ATTEMPTS_MAX {
        file.set_len(0)?;
        file.rewind()?;
        let mut backup = client.admin().backup().await?;
        let mut bytes = 0;
        loop {
            match backup.next().await {
                Ok(piece) if piece.is_empty() => return Ok(bytes),
                Ok(piece) => {
                    file.write_all(&piece).with_context(|| format!("write {}", printable_path(path)))?;
                    bytes += piece.len() as u64;
                }
                Err(error) if error.code() == Some(Code::NotFound) => break,
                Err(error) => return Err(error.into()),
            }
        }
    }
    bail!("the leader of the masters changes too often, or too many backups run at once; try again later")
}
