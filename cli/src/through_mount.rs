//! Replaces paths that lead through a mount by paths in the cluster, before a command begins. The commands
//! themselves know only the latter. This folder changes no file, and imports `args` and `support`.
//!
//! - In a working directory within a mount, a relative path means the file that it means to the shell.
//! - So does an absolute path through a mount, unless the cluster has that path itself.
//! - Every other path starts at the root of the cluster.
//!
//! Nothing is guessed: the masters confirm by an inode number that each new path leads to the directory that
//! the mount shows. If a path cannot be replaced, the whole command is refused before it has changed
//! anything.

mod arguments;
pub mod same_directory;
mod table;
mod translator;
mod walk;

use crate::args::{Cairn, Command, Fs};
use crate::support::connect::with_client;
use crate::support::find_cluster::{self, DEFAULT_DIR};
use crate::support::output::printable;
use anyhow::{Context, bail};
use arguments::PathArgument;
use common::wire::path::Route;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use table::{Mount, MountTable};
use translator::PathTranslator;

/// `FUSE_SUPER_MAGIC` of statfs(2).
const FUSE_MAGIC: rustix::fs::FsWord = 0x6573_5546;

/// Whether the working directory is inside a Cairn mount.
enum WorkingDirectory {
    OutsideMount,
    InMount(PathBuf),
    /// In a mount, but the directory has no path any more: it was deleted, or unmounted with `umount -l`.
    Gone,
}

impl WorkingDirectory {
    fn find(table: &MountTable) -> WorkingDirectory {
        match std::env::current_dir() {
            Ok(dir) if table.cluster_at(&dir).is_some() => WorkingDirectory::InMount(dir),
            Ok(_) => WorkingDirectory::OutsideMount,
            Err(_) if rustix::fs::statfs(".").is_ok_and(|fs| fs.f_type != FUSE_MAGIC) => {
                WorkingDirectory::OutsideMount
            }
            Err(_) => WorkingDirectory::Gone,
        }
    }

    fn mount<'a>(&self, table: &'a MountTable) -> Option<&'a Mount> {
        let WorkingDirectory::InMount(dir) = self else { return None };
        table.cluster_at(dir)
    }

    /// The local path at which relative paths begin.
    fn base_path(&self) -> anyhow::Result<&Path> {
        let inode = |path: &Path| path.metadata().map(|meta| (meta.dev(), meta.ino()));
        let WorkingDirectory::InMount(dir) = self else {
            bail!("the working directory was deleted or unmounted; leave it, or use an absolute path")
        };
        let here = inode(Path::new(".")).context("look at the working directory")?;
        if inode(dir).ok() != Some(here) {
            bail!(
                "the working directory was moved, or a mount hides it; enter it again, or use an absolute path"
            );
        }
        Ok(dir)
    }

    /// Whether `typed` is a path relative to a working directory inside a mount.
    fn is_base_of(&self, typed: &OsStr) -> bool {
        let first = typed.as_bytes().split(|b| *b == b'/').next().unwrap_or_default();
        // `@f7` is an inode, unless a file here has that name.
        let is_inode =
            || Route::of(first).is_ok() && Path::new(OsStr::from_bytes(first)).symlink_metadata().is_err();
        !matches!(self, WorkingDirectory::OutsideMount) && !first.is_empty() && !is_inode()
    }
}

/// Rewrites paths through a mount as cluster paths, and defaults `--cluster` to the mount's cluster.
pub fn translate(args: &mut Cairn) -> anyhow::Result<()> {
    let is_client = matches!(
        args.command,
        Command::Fs(_)
            | Command::Snapshot { .. }
            | Command::Admin { .. }
            | Command::Send(_)
            | Command::Receive(_)
            | Command::Mirror(_)
            | Command::Drill(crate::args::Drill { mount: Some(_), .. })
    );
    if !is_client && arguments::cluster_paths(&mut args.command).is_empty() {
        return Ok(());
    }
    let table = MountTable::read().context("read /proc/self/mountinfo")?;
    let here = WorkingDirectory::find(&table);
    if !matches!(here, WorkingDirectory::OutsideMount) {
        arguments::default_to_working_directory(&mut args.command);
    }
    if let (Command::Fs(Fs::Undelete { .. }), Some(mount)) = (&args.command, here.mount(&table)) {
        // Flush the mount's write-behind changes, so that recent deletions are in the trash. Unlike reading a
        // directory, reading the trash does not force that. If the flush fails, list the trash anyway.
        let _ = mount.flush_changes();
    }
    let mut paths = arguments::cluster_paths(&mut args.command);
    paths.retain(|path| here.is_base_of(path.text) || path.entered_mount(&table).is_some());
    if is_client && args.cluster.is_none() && !Path::new(DEFAULT_DIR).exists() {
        let mount = paths.first().and_then(|path| path.entered_mount(&table)).or(here.mount(&table));
        args.cluster = mount.and_then(Mount::cluster_option);
    }
    if paths.is_empty() {
        return Ok(());
    }
    if let Some(path) = paths.iter().find(|path| here.is_base_of(path.text))
        && matches!(here, WorkingDirectory::Gone)
    {
        here.base_path().with_context(|| printable(path.text.as_bytes()))?;
    }
    let config = find_cluster::find_silently(&args.cluster)?;
    with_client(config, async |client| {
        translate_paths(PathTranslator::new(client, &table), &here, paths).await
    })
}

async fn translate_paths(
    mut translator: PathTranslator<'_>,
    here: &WorkingDirectory,
    paths: Vec<PathArgument<'_>>,
) -> anyhow::Result<()> {
    for path in paths {
        let new = async {
            if Path::new(path.text).is_absolute() {
                translator.translate_absolute(path.text, path.usage).await
            } else {
                translator.translate_relative(here.base_path()?, path.text, path.usage).await
            }
        };
        *path.text = new.await.with_context(|| printable(path.text.as_bytes()))?;
    }
    Ok(())
}

/// Where shell completion looks up the candidates for a path.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum CompletionSource {
    Cluster,
    Mount,
    Both,
}

/// Where to look for the names that complete what a user has typed.
pub fn completion_source(typed: &OsStr) -> CompletionSource {
    let Ok(table) = MountTable::read() else { return CompletionSource::Cluster };
    match Path::new(typed).is_absolute() {
        true if walk::entered_mount(&table, typed, true).is_some() => CompletionSource::Both,
        false if WorkingDirectory::find(&table).mount(&table).is_some() => CompletionSource::Mount,
        _ => CompletionSource::Cluster,
    }
}
