//! `snapshot restore`: copies files from a snapshot back to their places.

use super::{Copier, Preserve, attributes, check_quota};
use crate::support::failures::refusal;
use crate::support::output::printable;
use crate::support::paths::{follow_path, join, parent, resolve};
use crate::transfer::{CopyOptions, make_directory, until_interrupted};
use anyhow::{Context, bail};
use client::{Attr, Client, FileKind};
use common::Code;
use common::wire::path::inode_path;
use ops::shell::shell_quote;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

/// Restores paths below a directory from one of its snapshots, or without paths all of it.
pub async fn restore(
    client: Client,
    dir: &OsStr,
    name: &OsStr,
    paths: &[OsString],
    json: bool,
) -> anyhow::Result<()> {
    let (dir, _) = follow_path(&client, dir).await?;
    let snapshot = Snapshot::find(&client, dir, name.as_bytes()).await?;
    let mut targets = if paths.is_empty() { vec![snapshot.dir.clone()] } else { vec![] };
    for path in paths {
        targets.push(resolve(&client, path).await?);
    }
    // Look up all paths first, so that a wrong path fails before anything is changed.
    let mut originals = vec![];
    for target in &targets {
        originals.push(snapshot.lookup_original(&client, target).await?);
    }
    let mut copier = Copier::new(
        client.clone(),
        CopyOptions { recursive: true, skip_unchanged: false },
        Preserve::ForRestore,
    );
    let all = async {
        for (target, (source, attr)) in targets.into_iter().zip(originals) {
            let done = async {
                check_quota(&client, &source, &target).await?;
                snapshot.make_parents(&mut copier, &target).await?;
                copier.copy(source, attr, target).await
            };
            let done = done.await;
            copier.failures.ok_or_print(done)?;
        }
        copier.finish().await
    };
    until_interrupted(all).await?;
    copier.report(json)
}

struct Snapshot {
    /// The directory of which the snapshot was taken.
    dir: Vec<u8>,
    /// The snapshot's own path: `DIR/.snapshot/NAME`.
    path: Vec<u8>,
}

impl Snapshot {
    async fn find(client: &Client, dir: Vec<u8>, name: &[u8]) -> anyhow::Result<Snapshot> {
        let list = join(&dir, b".snapshot");
        if !client.list(&list).await?.iter().any(|entry| entry.name == name) {
            let dir = printable(&dir);
            let name = printable(name);
            let why = format!("{dir} has no snapshot {name}; `cairn snapshot list` shows all snapshots");
            return Err(refusal(Code::NotFound, why));
        }
        Ok(Snapshot { dir, path: join(&list, name) })
    }

    /// The path and attributes of the snapshot's version of a live path.
    async fn lookup_original(&self, client: &Client, path: &[u8]) -> anyhow::Result<(Vec<u8>, Attr)> {
        let source = match path.strip_prefix(&join(&self.dir, b"")[..]) {
            _ if path == self.dir => self.path.clone(),
            Some(names) => join(&self.path, names),
            None => bail!(
                "{} is not in {}; name the whole path, such as {}",
                printable(path),
                printable(&self.dir),
                shell_quote(OsStr::from_bytes(&join(&self.dir, b"FILE")))
            ),
        };
        let attr = client.lookup(&source).await.with_context(|| format!("restore {}", printable(path)))?;
        Ok((source, attr))
    }

    /// Makes the missing directories above a path as they were, so that their owners can use them.
    async fn make_parents(&self, copier: &mut Copier, path: &[u8]) -> anyhow::Result<()> {
        let above = std::iter::successors(Some(parent(path)), |at| Some(parent(at)));
        let above: Vec<&[u8]> = above.take_while(|at| at.len() > self.dir.len()).collect();
        for dir in above.into_iter().rev() {
            let (_, attr) = self.lookup_original(&copier.client, dir).await?;
            if make_directory(&copier.client, dir, attr.mode).await.with_context(|| printable(dir))? {
                attributes::preserve(&copier.client, &attr, dir).await?;
                copier.directories.push((dir.into(), attr));
            }
        }
        Ok(())
    }
}

/// Prepares `to` for being restored. Returns `false` if the file has not changed since the snapshot.
pub(super) async fn prepare_target(client: &Client, original: &Attr, to: &[u8]) -> client::Result<bool> {
    let now = match client.lookup(to).await {
        Err(error) if error.code() == Some(Code::NotFound) => return Ok(true),
        now => now?,
    };
    if now.file != original.file.snapshot_and_file().1 {
        // The path now names a different file. Unlink it, so that its other hard links keep their contents.
        if now.kind == FileKind::File && now.links > 1 {
            client.unlink(to, false).await?;
        }
        return Ok(true);
    }
    if now.ctime_ns != original.ctime_ns {
        return Ok(true);
    }
    // Equal ctimes prove nothing, since the masters may not know the latest writes yet. Compare the exact
    // states.
    let state = async |file| {
        let exact = client.stat_with_layout(&inode_path(file)).await.ok()?;
        Some((exact.version()?, exact.attr.length, exact.serial))
    };
    let (then, now) = tokio::join!(state(original.file), state(now.file));
    Ok(then.is_none() || then != now)
}
