//! `cairn admin backup`: writes a copy of the masters' state to a file, completely or not at all.

use crate::support::output::{format_bytes, format_time, print_as, with_split_times};
use crate::transfer::destination::{PartialFile, dir_of};
use crate::transfer::until_interrupted;
use anyhow::{Context, bail, ensure};
use client::Client;
use common::Code;
use serde_json::json;
use std::fs::File;
use std::io::{Seek, Write};
use std::path::Path;

/// Maximum number of attempts. A change of leader restarts the download.
const ATTEMPTS_MAX: u32 = 5;

pub async fn run(client: &Client, path: &Path, replace: bool, json: bool) -> anyhow::Result<()> {
    ensure!(!path.is_dir(), "{} is a directory: give the name of a file", path.display());
    ensure!(replace || path.symlink_metadata().is_err(), exists_message(path));
    // The backup is readable only by this user, since it contains the names of all files.
    let (part, file) = PartialFile::create(path)?;
    // If interrupted, an incomplete file is removed.
    let (bytes, made) = until_interrupted(write_verified(client, file, part, path, replace)).await?;
    let object = json!({"file": path.to_string_lossy(), "bytes": bytes, "cluster": made.cluster.to_string(),
        "taken_ns": made.taken_ns, "term": made.term, "applied": made.log_index});
    let file = path.display();
    let taken = format_time(made.taken_ns);
    let text =
        format!("{file}: {}, the state of cluster {} at {taken} UTC", format_bytes(bytes), made.cluster);
    print_as(json, &with_split_times(object), text);
    Ok(())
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
) -> anyhow::Result<(u64, master::backup::BackupHeader)> {
    let bytes = fetch(client, &mut file).await?;
    file.sync_all().with_context(|| format!("write {}", part.path().display()))?;
    let made = master::backup::verify(part.path())?;
    // A file of this name may have been created meanwhile.
    let renamed = if replace { part.rename().map(|()| true) } else { part.rename_if_free() };
    ensure!(renamed.with_context(|| format!("make {}", path.display()))?, exists_message(path));
    File::open(dir_of(path))?.sync_all()?;
    Ok((bytes, made))
}

async fn fetch(client: &Client, file: &mut File) -> anyhow::Result<u64> {
    for _ in 0..ATTEMPTS_MAX {
        file.set_len(0)?;
        file.rewind()?;
        let mut backup = client.backup().await?;
        let mut bytes = 0;
        loop {
            match backup.next().await {
                Ok(piece) if piece.is_empty() => return Ok(bytes),
                Ok(piece) => {
                    file.write_all(&piece).context("write the backup")?;
                    bytes += piece.len() as u64;
                }
                Err(error) if error.code() == Some(Code::NotFound) => break,
                Err(error) => return Err(error.into()),
            }
        }
    }
    bail!("the leader of the masters changes too often; try again later")
}
