//! `cp`: copies files and trees within the cluster. Large parts of files are copied by reference.

mod attributes;
mod hard_links;
mod restore;

pub use restore::restore;

use crate::support::failures::FileFailures;
use crate::support::output::{format_bytes, print_json, printable};
use crate::support::paths::{
    Target, existing_path, join, name_in_target, report_new_parents, sources_and_target, with_parent_hint,
};
use crate::transfer::expiry::ExpiryWarning;
use crate::transfer::free_space::{self, CopySize};
use crate::transfer::parallel_files::ParallelFiles;
use crate::transfer::{
    CopyOptions, ExistingEntries, check_length, copied_mode, format_file_counts, list_source, make_directory,
    until_interrupted,
};
use anyhow::{Context, bail};
use client::{Attr, Client, Copied, DirEntry, FileKind, Restorer};
use common::{Code, FileId};
use hard_links::HardLinks;
use indicatif::ProgressBar;
use serde_json::json;
use std::ffi::{OsStr, OsString};
use std::io::IsTerminal;
use std::time::Instant;

/// What a copy keeps of its original, beside the contents.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Preserve {
    /// New files get the original's mode and modification time, and belong to the user who copies.
    ModeAndTime,
    /// Owner, mode, times, hard links and extended attributes.
    Everything,
    /// Like `Everything`, for restoring a snapshot. Files unchanged since the snapshot are skipped.
    ForRestore,
}

/// Copies files, or with `recursive` trees, to a path or into a directory.
pub async fn cp(
    client: Client,
    options: CopyOptions,
    keep: Preserve,
    paths: &[OsString],
    json: bool,
) -> anyhow::Result<()> {
    let (sources, to) = sources_and_target(&client, paths).await?;
    let mut copier = Copier::new(client.clone(), options, keep);
    let all = async {
        for source in sources {
            let done = copier.copy_source(source, &to).await;
            copier.failures.ok_or_print(done)?;
        }
        copier.finish().await
    };
    until_interrupted(report_new_parents(&client, &to.path, all)).await?;
    copier.report(json)
}

/// The state of one `cp` or `snapshot restore` command.
struct Copier {
    client: Client,
    options: CopyOptions,
    preserve: Preserve,
    /// Each running copy yields its source's id and the amount copied (`None` if already up to date).
    in_flight: ParallelFiles<(FileId, Option<Copied>)>,
    hard_links: HardLinks,
    /// Set for `snapshot restore`.
    restoration: Option<restore::Restoration>,
    expiry: ExpiryWarning,
    /// The copied directories, with the original attributes that `finish` applies.
    directories: Vec<(Vec<u8>, Attr)>,
    began: Instant,
    files: u64,
    skipped: u64,
    copied: Copied,
    failures: FileFailures,
}

impl Copier {
    fn new(client: Client, options: CopyOptions, keep: Preserve) -> Copier {
        Copier {
            client,
            options,
            preserve: keep,
            in_flight: ParallelFiles::new(),
            hard_links: HardLinks::default(),
            restoration: None,
            expiry: ExpiryWarning::default(),
            directories: vec![],
            began: Instant::now(),
            files: 0,
            skipped: 0,
            copied: Copied::default(),
            failures: FileFailures::new(ProgressBar::hidden()),
        }
    }

    /// Copies a source of the command line.
    async fn copy_source(&mut self, typed: &OsStr, to: &Target) -> anyhow::Result<()> {
        let client = &self.client;
        let source = existing_path(client, typed).await?;
        let attr = client.lookup(&source).await?;
        let target = to.path_for(name_in_target(typed, &source), attr.kind == FileKind::Directory)?;
        if target == source || client.lookup(&target).await.is_ok_and(|there| there.file == attr.file) {
            bail!("{} and {} are the same file", printable(&source), printable(&target));
        }
        match attr.kind {
            FileKind::File | FileKind::Symlink => {}
            FileKind::Directory if !self.options.recursive => {
                bail!("{}: is a directory; -r copies directories", printable(&source))
            }
            FileKind::Directory if target.starts_with(&join(&source, b"")) => {
                bail!("{}: is inside {}", printable(&target), printable(&source))
            }
            _ if !self.options.recursive => {
                bail!("{}: skipped, because it is a special file; -r copies it", printable(&source))
            }
            _ => {}
        }
        check_quota(client, &source, &target).await?;
        self.copy(source, attr, target).await
    }

    /// Copies a file or a tree. Hard links and directory attributes are left to `finish`.
    async fn copy(&mut self, from: Vec<u8>, attr: Attr, to: Vec<u8>) -> anyhow::Result<()> {
        if attr.kind == FileKind::Directory {
            self.copy_tree(from, to).await?;
        } else {
            let state = async |path| self.client.stat(path).await.ok().map(|at| (at.length, at.mtime_ns));
            let is_present = self.options.skip_unchanged
                && attr.kind == FileKind::File
                && matches!((state(&from).await, state(&to).await), (Some(a), Some(b)) if a == b);
            self.begin_file(from, attr, to, is_present).await?;
        }
        while let Some(file) = self.in_flight.join_next().await {
            self.record_result(file)?;
        }
        Ok(())
    }

    async fn copy_tree(&mut self, from: Vec<u8>, to: Vec<u8>) -> anyhow::Result<()> {
        let client = self.client.clone();
        let options = self.options;
        let mut left = vec![(from, to)];
        let mut linked = vec![];
        while let Some((from, to)) = left.pop() {
            let begun = match &mut self.restoration {
                Some(restoration) => restoration.begin_directory(&client, &from, &to, options).await,
                None => begin_directory(&client, &from, &to, options).await,
            };
            let Some((attr, entries, is_new)) = self.failures.ok_or_print(begun)? else { continue };
            if is_new {
                self.expiry.on_new_directory(&to);
            }
            let present = ExistingEntries::list(&client, &to, options.skip_unchanged && !is_new).await;
            for DirEntry { name, known, .. } in entries {
                let from = join(&from, &name);
                let to = join(&to, &name);
                let Attr { kind, length, mtime_ns, target, .. } = &known.attr;
                let is_present = match kind {
                    FileKind::Directory => {
                        left.push((from, to));
                        continue;
                    }
                    FileKind::File => !known.lacks_length() && present.has_file(&name, *length, *mtime_ns),
                    FileKind::Symlink => present.has_link(&name, target),
                    _ => false,
                };
                if self.restoration.is_some() && known.attr.links > 1 {
                    linked.push((from, known.attr, to));
                } else {
                    self.begin_file(from, known.attr, to, is_present).await?;
                }
            }
            if is_new || self.preserve != Preserve::ModeAndTime {
                self.directories.push((to, attr));
            }
        }
        // Restored data also appears under the other names of its file, so all directories must be guarded first.
        for (from, attr, to) in linked {
            self.begin_file(from, attr, to, false).await?;
        }
        Ok(())
    }

    /// Begins to copy anything but a directory.
    async fn begin_file(
        &mut self,
        from: Vec<u8>,
        attr: Attr,
        to: Vec<u8>,
        is_present: bool,
    ) -> anyhow::Result<()> {
        if attr.kind == FileKind::File && !is_present {
            self.expiry.check_file(&self.client, &to, attr.length, attr.mtime_ns).await;
        }
        if let Some(restoration) = self.restoration.as_mut().filter(|_| attr.links > 1) {
            restoration.add_link(&from, &to);
        }
        if self.preserve != Preserve::ModeAndTime && self.hard_links.defer_if_seen(&attr, &to) {
            return Ok(());
        }
        if is_present {
            return self.record_result(Ok((attr.file, None)));
        }
        while self.in_flight.is_full()
            && let Some(file) = self.in_flight.join_next().await
        {
            self.record_result(file)?;
        }
        let client = self.client.clone();
        let keep = self.preserve;
        let restorer = self.restoration.as_ref().map(restore::Restoration::restorer);
        self.in_flight.spawn(attr.length, async move {
            if keep == Preserve::ForRestore && !restore::prepare_target(&client, &attr, &to).await? {
                return Ok((attr.file, None));
            }
            let copied = copy_file(&client, restorer.as_ref(), &from, &attr, &to).await?;
            if keep != Preserve::ModeAndTime {
                attributes::preserve(&client, &attr, &to).await?;
            }
            Ok((attr.file, Some(copied)))
        });
        Ok(())
    }

    fn record_result(&mut self, file: anyhow::Result<(FileId, Option<Copied>)>) -> anyhow::Result<()> {
        let Some((original, copied)) = self.failures.ok_or_print(file)? else { return Ok(()) };
        self.hard_links.on_copied(original);
        match copied {
            Some(copied) => {
                self.files += 1;
                self.copied.bytes += copied.bytes;
                self.copied.by_reference += copied.by_reference;
            }
            None => self.skipped += 1,
        }
        Ok(())
    }

    /// Creates the deferred hard links, then sets directory attributes, since new entries change mtimes.
    async fn finish(&mut self) -> anyhow::Result<()> {
        for (copy, to) in self.hard_links.take_deferred() {
            let Some(copy) = copy else {
                self.failures
                    .add(format_args!("{}: skipped, because its file was not copied", printable(&to)));
                continue;
            };
            match self.failures.ok_or_print(link(&self.client, &copy, &to).await)? {
                Some(true) => self.files += 1,
                Some(false) => self.skipped += 1,
                None => {}
            }
        }
        if let Some(restoration) = self.restoration.take() {
            restoration.finish(&mut self.failures).await?;
        }
        while let Some((dir, attr)) = self.directories.pop() {
            let done = match self.preserve {
                Preserve::ModeAndTime => (self.client.set_attr(&dir, None, Some(attr.mtime_ns)).await)
                    .with_context(|| format!("set the time of {}", printable(&dir))),
                Preserve::Everything | Preserve::ForRestore => {
                    attributes::preserve(&self.client, &attr, &dir).await
                }
            };
            self.failures.ok_or_print(done)?;
        }
        Ok(())
    }

    fn report(self, json: bool) -> anyhow::Result<()> {
        let secs = self.began.elapsed().as_secs_f64();
        let Copied { bytes, by_reference } = self.copied;
        if json {
            print_json(
                &json!({"files": self.files, "bytes": bytes, "by_reference": by_reference, "seconds": secs,
                "skipped": self.skipped, "failed": self.failures.count}),
            );
        } else if std::io::stderr().is_terminal() {
            let bytes = format_bytes(bytes);
            let by_reference = format_bytes(by_reference);
            let files = format_file_counts(self.files, self.skipped);
            eprintln!("{files}, {bytes}, of which {by_reference} by reference, in {secs:.1} s");
        }
        self.failures.into_result()
    }
}

/// Checks that the whole copy fits into the quotas. Disk space is not checked, since the copy shares most of
/// its data.
async fn check_quota(client: &Client, from: &[u8], to: &[u8]) -> anyhow::Result<()> {
    let length = client.admin().usage(from).await.map_or(0, |usage| usage.bytes);
    free_space::check(client, to, &printable(from), CopySize { apparent_bytes: length, allocated_bytes: 0 })
        .await
}

async fn copy_file(
    client: &Client,
    restorer: Option<&Restorer>,
    from: &[u8],
    attr: &Attr,
    to: &[u8],
) -> anyhow::Result<Copied> {
    match attr.kind {
        FileKind::File => {
            let began = Instant::now();
            let copied = match restorer {
                Some(restorer) => restorer.copy(attr, to).await,
                None => client.copy(attr, to).await,
            };
            let copied = with_parent_hint(client, to, copied).await;
            let copied = copied.with_context(|| format!("copy {}", printable(from)))?;
            check_length(client, attr, copied.bytes, began).await.with_context(|| printable(from))?;
            return Ok(copied);
        }
        FileKind::Symlink => client.symlink(to, &attr.target).await.with_context(|| printable(to))?,
        kind => {
            let mode =
                if restorer.is_some() { Restorer::PRIVATE_FILE } else { copied_mode(attr.mode, false) };
            let make = || client.make_special(to.into(), kind, attr.device, mode, client.owner());
            create_or_replace(client, to, make).await?;
        }
    }
    Ok(Copied::default())
}

/// Creates a hard link. Returns `false` if `to` already refers to the file.
async fn link(client: &Client, file: &[u8], to: &[u8]) -> anyhow::Result<bool> {
    let id = client.lookup(file).await?.file;
    if client.lookup(to).await.is_ok_and(|there| there.file == id) {
        return Ok(false);
    }
    create_or_replace(client, to, || client.link(file.into(), to.into())).await.map(|()| true)
}

/// Calls `make`, which fails if `path` exists. In that case, moves the existing entry to the trash and
/// retries, unless it is a directory.
async fn create_or_replace<T, F>(client: &Client, path: &[u8], make: impl Fn() -> F) -> anyhow::Result<()>
where
    F: Future<Output = client::Result<T>>,
{
    let mut made = make().await.map(drop);
    if made.as_ref().is_err_and(|error| error.code() == Some(Code::Exists))
        && client.lookup(path).await?.kind != FileKind::Directory
    {
        client.unlink(path, false).await?;
        made = make().await.map(drop);
    }
    with_parent_hint(client, path, made).await
}

/// Lists `from` and creates `to`. Also returns whether `to` is new; an existing directory keeps its mode.
async fn begin_directory(
    client: &Client,
    from: &[u8],
    to: &[u8],
    options: CopyOptions,
) -> anyhow::Result<(Attr, Vec<DirEntry>, bool)> {
    let attr = client.lookup(from).await.with_context(|| printable(from))?;
    let owner = client.owner();
    let mode = copied_mode(attr.mode, (attr.uid, attr.gid) == (owner.uid, owner.gid));
    let is_new = make_directory(client, to, mode).await.with_context(|| printable(to))?;
    Ok((attr, list_source(client, from, options).await.with_context(|| printable(from))?, is_new))
}
