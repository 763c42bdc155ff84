//! Translates a local path into a cluster path, and verifies the result with the masters.

use super::arguments::{FinalSymlink, PathUse};
use super::same_directory::{self, MOUNT_ROOT_INODE};
use super::table::{Mount, MountTable};
use super::walk::{ResolvedPath, entered_mount, walk};
use crate::support::output::{notice, printable, printable_path};
use crate::support::paths::{self, has_dir_suffix, join, parent};
use anyhow::{Context, bail};
use client::{Attr, Client, FileKind};
use common::wire::path::inode_path;
use common::{Code, FileId};
use mount::MountIdentity;
use ops::shell::shell_quote;
use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

pub struct PathTranslator<'a> {
    client: Client,
    table: &'a MountTable,
    /// The local directories that the masters have confirmed, and their paths in the cluster.
    verified_dirs: HashMap<PathBuf, Vec<u8>>,
}

struct TranslatedPath {
    path: Vec<u8>,
    missing_components: usize,
}

impl TranslatedPath {
    /// Restores the trailing `/` or `/.` of the typed path, which is significant to commands.
    fn with_suffix_of(self, typed: &OsStr) -> OsString {
        OsString::from_vec(match typed.as_bytes().last() {
            Some(b'/') => join(&self.path, b""),
            _ if has_dir_suffix(typed) => join(&self.path, b"."),
            _ => self.path,
        })
    }
}

impl<'a> PathTranslator<'a> {
    pub fn new(client: Client, table: &'a MountTable) -> PathTranslator<'a> {
        PathTranslator { client, table, verified_dirs: HashMap::new() }
    }

    /// Translates a path that begins at a directory in a mount.
    pub async fn translate_relative(
        &mut self,
        start: &Path,
        typed: &OsStr,
        how: PathUse,
    ) -> anyhow::Result<OsString> {
        Ok(self.translate(start, typed, how).await?.with_suffix_of(typed))
    }

    /// Translates an absolute path that leads into a mount, unless the same path exists in the cluster. If
    /// the cluster has the mount point's path but not the whole path, the interpretation with fewer missing
    /// components wins.
    pub async fn translate_absolute(&mut self, typed: &OsStr, how: PathUse) -> anyhow::Result<OsString> {
        let own = paths::parse_path(typed);
        let (existing, missing) = self.existing_prefix(&own).await?;
        if missing == 0 || how.in_trash && self.client.trash().await?.iter().any(|entry| entry.path == own) {
            return Ok(typed.into());
        }
        let translated = self.translate(Path::new("/"), typed, how).await;
        // For error messages: a path from the root's inode, which is never taken for a path through a mount.
        let from_root =
            shell_quote(OsStr::from_bytes(&[&inode_path(FileId::ROOT)[..], &own].concat())).to_string();
        if entered_mount(self.table, OsStr::from_bytes(existing), true).is_none() {
            return match translated {
                Ok(translated) => Ok(translated.with_suffix_of(typed)),
                Err(error) => bail!("{error:#}. To name this path in the cluster itself, write {from_root}"),
            };
        }
        let Some(translated) = translated.ok().filter(|t| t.missing_components < missing && t.path != own)
        else {
            return Ok(typed.into());
        };
        let shown = printable(&translated.path);
        if missing == 1 && how.modifies {
            bail!(
                "through the mount this is {shown}, but the cluster has a directory {}, too; write {} or {from_root}",
                printable(existing),
                shell_quote(OsStr::from_bytes(&translated.path))
            );
        }
        notice(format_args!("{} leads through a mount to {shown}", printable(&own)));
        Ok(translated.with_suffix_of(typed))
    }

    /// The longest prefix of `path` that exists in the cluster, and the number of remaining components.
    async fn existing_prefix<'p>(&self, path: &'p [u8]) -> anyhow::Result<(&'p [u8], usize)> {
        let mut at = path;
        let mut missing = 0;
        while at != b"/" {
            // `resolve` fails on a dangling symbolic link. The lookup of the unresolved path then fails, too.
            let resolved = paths::resolve(&self.client, OsStr::from_bytes(at)).await;
            if self.lookup(resolved.as_deref().unwrap_or(at)).await?.is_ok() {
                break;
            }
            at = parent(at);
            missing += 1;
        }
        Ok((at, missing))
    }

    /// Looks up a path. The inner error means that the path does not exist or is inaccessible to this client.
    async fn lookup(&self, path: &[u8]) -> client::Result<Result<Attr, Code>> {
        use Code::{BadName, NoRight, NoSuchFileId, NotADirectory, NotFound};
        match self.client.lookup(path).await {
            Ok(attr) => Ok(Ok(attr)),
            Err(error) => match error.code() {
                Some(code @ (NotFound | NotADirectory | NoSuchFileId | NoRight | BadName)) => Ok(Err(code)),
                _ => Err(error),
            },
        }
    }

    async fn translate(
        &mut self,
        start: &Path,
        typed: &OsStr,
        how: PathUse,
    ) -> anyhow::Result<TranslatedPath> {
        let table = self.table;
        let follows = |link: &Path| match how.link {
            _ if table.cluster_at(link).is_none() => how.follows_local_link(),
            FinalSymlink::Followed => true,
            FinalSymlink::FollowedToDirectory => link.is_dir(),
            FinalSymlink::NotFollowed | FinalSymlink::ReadThrough => !how.modifies && has_dir_suffix(typed),
        };
        let place = walk(start, typed, follows)?;
        let translated = self.cluster_path(&place).await?;
        // Refuse a link that has different targets in the mount and in the cluster, where `/` is the
        // cluster's root.
        if how.link != FinalSymlink::NotFollowed
            && place.existing.is_symlink()
            && let Ok((there, attr)) =
                paths::follow_path(&self.client, OsStr::from_bytes(&translated.path)).await
            && (how.link == FinalSymlink::ReadThrough || attr.kind == FileKind::Directory)
            && !self.cluster_path(&walk(start, typed, |_| true)?).await.is_ok_and(|here| here.path == there)
        {
            bail!(
                "this symbolic link leads to {} in the cluster, but elsewhere in the mount; name its target",
                printable(&there)
            );
        }
        Ok(translated)
    }

    async fn cluster_path(
        &mut self,
        ResolvedPath { existing: found, missing }: &ResolvedPath,
    ) -> anyhow::Result<TranslatedPath> {
        let Some(mount) = self.table.cluster_at(found) else {
            bail!("this path leaves the mount for {}, which is in no cluster", printable_path(found));
        };
        let is_anchor = *found == mount.point || found.symlink_metadata()?.is_dir();
        let dir = found.parent().filter(|_| !is_anchor).unwrap_or(found);
        if !self.verified_dirs.contains_key(dir) {
            let path = self.verify_dir(mount, dir).await?;
            self.verified_dirs.insert(dir.into(), path);
        }
        let path = join_components(&self.verified_dirs[dir], found.strip_prefix(dir)?);
        let path = missing.iter().fold(path, |path, name| join(&path, name.as_bytes()));
        Ok(TranslatedPath { path, missing_components: missing.len() })
    }

    /// Finds the cluster path of the mounted directory `dir`, and verifies it with the masters.
    async fn verify_dir(&self, mount: &Mount, dir: &Path) -> anyhow::Result<Vec<u8>> {
        let point = printable_path(&mount.point);
        let identity =
            MountIdentity::of_mount(&mount.point).with_context(|| format!("ask the mount at {point}"))?;
        let own = self.client.cluster_id();
        if let Some(other) = identity.as_ref().map(|identity| identity.cluster).filter(|id| *id != own) {
            bail!(
                "{point} is a mount of cluster {other}, but this command uses cluster {own}; \
                 name the mount's cluster with --cluster"
            );
        }
        mount.flush_changes().with_context(|| format!("send the delayed changes of the mount at {point}"))?;
        let id_of = |dir: &Path| {
            dir.metadata().map(|meta| match meta.ino() {
                MOUNT_ROOT_INODE => identity.as_ref().map(|identity| identity.root_id),
                ino => Some(FileId(ino)),
            })
        };
        let roots = match &identity {
            Some(identity) => vec![identity.root_path.clone()],
            None => [vec![self.client.directory().into(), b"/".into()], roots_of_running_mounts()].concat(),
        };
        // If the mounted directory was renamed, its id still leads to it.
        let by_id = id_of(&mount.point)?.map(inode_path);
        let id = id_of(dir)?;
        let mut is_forbidden = false;
        for top in roots.iter().map(|root| join_components(root, &mount.bind_root)).chain(by_id) {
            let path = join_components(&top, dir.strip_prefix(&mount.point)?);
            let found = self.lookup(&path).await?;
            is_forbidden |= matches!(found, Err(Code::NoRight));
            let is_same = match identity {
                Some(_) => found.is_ok_and(|attr| Some(attr.file) == id),
                // An older mount may belong to another cluster with the same file ids, so compare times, too.
                None => same_directory::is_same_dir(&self.client, dir, &path).await?,
            };
            if is_same {
                return Ok(path);
            }
        }
        let dir = printable_path(dir);
        match identity {
            Some(_) if is_forbidden => bail!(
                "{dir} lies outside of {}, to which this client is limited",
                printable(self.client.directory())
            ),
            Some(_) => bail!("{dir} was moved or deleted a moment ago; repeat the command"),
            None => bail!(
                "{dir} was not found in this cluster, and an earlier build has mounted {point}, which does not name its \
                 cluster; mount it again, or use the path from the root of the cluster"
            ),
        }
    }
}

/// The `--root` arguments of local mount processes. Older mounts expose their root in no other way.
fn roots_of_running_mounts() -> Vec<Vec<u8>> {
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let lines = processes.filter_map(|process| std::fs::read(process.path().join("cmdline")).ok());
    lines.filter_map(|line| root_option(&line)).collect()
}

/// Extracts `--root` from the NUL-separated command line of `cairn mount`.
fn root_option(line: &[u8]) -> Option<Vec<u8>> {
    let words = line.split(|b| *b == 0).skip_while(|word| *word != b"mount");
    let mut words = words.skip_while(|word| !word.starts_with(b"--root"));
    let root = words.next()?.strip_prefix(b"--root=").or_else(|| words.next())?;
    Some(paths::parse_path(OsStr::from_bytes(root)))
}

/// Appends the names of a local path to a path in the cluster.
fn join_components(dir: &[u8], names: &Path) -> Vec<u8> {
    let names = names.components().filter(|name| matches!(name, Component::Normal(_)));
    names.fold(dir.into(), |path, name| join(&path, name.as_os_str().as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mounted_directory_is_found_in_a_command_line() {
        let root = |line: &str| root_option(line.replace(' ', "\0").as_bytes());
        assert_eq!(root("cairn --cluster c mount --root /home/ m"), Some(b"/home".into()));
        assert_eq!(root("cairn mount m --root=home"), Some(b"/home".into()));
        assert_eq!((root("cairn mount m"), root("cairn s3 --root /home")), (None, None));
    }
}
