//! `snapshot restore`: copies files from a snapshot back to their places.

use super::{Copier, Preserve, attributes, check_quota};
use crate::support::failures::{FileFailures, refusal};
use crate::support::output::printable;
use crate::support::paths::{follow_path, join, parent, resolve};
use crate::transfer::{CopyOptions, list_source, make_directory, until_interrupted};
use anyhow::{Context, bail};
use client::{Attr, Client, DirEntry, FileKind, Restorer};
use common::wire::path::inode_path;
use common::{Code, FileId};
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
    let restorer = Restorer::new(&client).await?;
    copier.restoration = Some(Restoration { restorer, new_directories: vec![], links: vec![] });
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

/// What a restore does beyond a copy, in the order that `Restorer` describes.
pub(super) struct Restoration {
    restorer: Restorer,
    /// The directories that were made, each with its original.
    new_directories: Vec<(Vec<u8>, FileId)>,
    /// The names of files that have several: in the snapshot, and as restored.
    links: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Restoration {
    pub fn restorer(&self) -> Restorer {
        self.restorer.clone()
    }

    pub fn add_link(&mut self, from: &[u8], to: &[u8]) {
        self.links.push((from.into(), to.into()));
    }

    /// Makes a missing directory like its original, and returns whether it was missing. It is empty, so it can
    /// have its rights at once, and keeps them if the command is killed.
    async fn make_directory(
        &mut self,
        client: &Client,
        original: &Attr,
        path: &[u8],
    ) -> anyhow::Result<bool> {
        let made = make_directory(client, path, Restorer::PRIVATE_DIRECTORY).await;
        let is_new = made.with_context(|| printable(path))?;
        if is_new {
            self.restorer
                .inherit_settings(path, original.file, false)
                .await
                .with_context(|| printable(path))?;
            attributes::preserve(client, original, path).await?;
            self.new_directories.push((path.into(), original.file));
        }
        Ok(is_new)
    }

    /// Lists `from`, and prepares `to` for its entries. Also returns whether `to` is new.
    pub async fn begin_directory(
        &mut self,
        client: &Client,
        from: &[u8],
        to: &[u8],
        options: CopyOptions,
    ) -> anyhow::Result<(Attr, Vec<DirEntry>, bool)> {
        let attr = client.lookup(from).await.with_context(|| printable(from))?;
        let entries = list_source(client, from, options).await.with_context(|| printable(from))?;
        let is_new = self.make_directory(client, &attr, to).await?;
        if !is_new {
            self.restorer.guard(to, &attr).await.with_context(|| printable(to))?;
        }
        Ok((attr, entries, is_new))
    }

    /// Gives files their homes, and new directories their quotas.
    pub async fn finish(self, failures: &mut FileFailures) -> anyhow::Result<()> {
        for (from, to) in &self.links {
            match self.restorer.on_named(to, Some(from)).await {
                // The failure to restore this name has been reported.
                Err(error) if error.code() == Some(Code::NotFound) => {}
                done => _ = failures.ok_or_print(done.with_context(|| printable(to)))?,
            }
        }
        for (path, original) in &self.new_directories {
            let done = self.restorer.inherit_settings(path, *original, true).await;
            failures.ok_or_print(done.with_context(|| printable(path)))?;
        }
        Ok(())
    }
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
            if let Some(restoration) = &mut copier.restoration
                && restoration.make_directory(&copier.client, &attr, dir).await?
            {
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
