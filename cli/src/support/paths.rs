//! Resolves paths in the cluster, and decides where a command puts its results.

use crate::support::failures::refusal;
use crate::support::output::{print_created_dirs, printable};
use anyhow::{Context, bail};
use client::{Attr, Client, FileKind};
use common::Code;
use common::wire::path::Route;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

/// Maximum of symbolic links followed in a row, as in the kernel.
pub const SYMLINKS_MAX: usize = 40;

/// Normalizes a cluster path typed by a user, resolving `.` and `..`. The path starts at an inode (`@f7/b`),
/// or else at the root, even without a leading slash.
pub fn parse_path(typed: &OsStr) -> Vec<u8> {
    let mut names: Vec<&[u8]> = vec![];
    for name in typed.as_bytes().split(|b| *b == b'/') {
        match name {
            b"" | b"." => {}
            b".." => drop(names.pop()),
            name => names.push(name),
        }
    }
    let names = names.join(&b'/');
    let is_of_inode = !names.is_empty() && !typed.as_bytes().starts_with(b"/") && Route::of(&names).is_ok();
    if is_of_inode { names } else { join(b"/", &names) }
}

pub fn join(dir: &[u8], name: &[u8]) -> Vec<u8> {
    [dir.strip_suffix(b"/").unwrap_or(dir), b"/", name].concat()
}

/// The last name of a path; empty for the root.
pub fn basename(path: &[u8]) -> &[u8] {
    path.rsplit(|b| *b == b'/').next().unwrap_or_default()
}

/// The name that a source gets in a target directory. Empty if `typed` ends with `.` or `..`, which as in
/// cp(1) copies only the contents.
pub fn name_in_target<'a>(typed: &OsStr, path: &'a [u8]) -> &'a [u8] {
    match typed.as_bytes().rsplit(|b| *b == b'/').next() {
        Some(b"." | b"..") => b"",
        _ => basename(path),
    }
}

pub fn parent(path: &[u8]) -> &[u8] {
    match path.iter().rposition(|b| *b == b'/') {
        None | Some(0) => b"/",
        Some(at) => &path[..at],
    }
}

/// Whether `dir` lies above the directory to which the client is limited. Optional checks skip it, since the
/// masters would refuse the request, and record that as an event.
pub fn is_above_own_directory(client: &Client, dir: &[u8]) -> bool {
    client.directory().strip_prefix(&join(dir, b"")[..]).is_some_and(|rest| !rest.is_empty())
}

/// Runs a command that creates the missing parent directories of `target`, and reports which it created.
pub async fn report_new_parents<T>(client: &Client, target: &[u8], command: impl Future<Output = T>) -> T {
    let mut missing = vec![];
    let mut dir = parent(target);
    while dir != b"/" && is_missing(client, dir).await {
        missing.insert(0, dir);
        dir = parent(dir);
    }
    let done = command.await;
    let mut made = vec![];
    for dir in missing {
        // If the command has failed, the directory may still be missing.
        if client.lookup(dir).await.is_err() {
            break;
        }
        made.push(printable(dir));
    }
    print_created_dirs(&made);
    done
}

/// If creating `path` failed because its parent is missing, says so in the error. The masters only report
/// `NotFound`.
pub async fn with_parent_hint<T>(client: &Client, path: &[u8], done: client::Result<T>) -> anyhow::Result<T> {
    let dir = parent(path);
    match done {
        Err(error) if error.code() == Some(Code::NotFound) && is_missing(client, dir).await => {
            let path = printable(path);
            let shown = printable(dir);
            let word = ops::shell::shell_quote(OsStr::from_bytes(dir));
            let why = format!("{path}: there is no directory {shown}; `cairn mkdir -p {word}` makes it");
            Err(refusal(Code::NotFound, why))
        }
        done => Ok(done?),
    }
}

pub async fn is_missing(client: &Client, path: &[u8]) -> bool {
    client.lookup(path).await.is_err_and(|error| error.code() == Some(Code::NotFound))
}

/// Whether a path can only refer to a directory: it ends with a slash, `.` or `..`.
pub fn has_dir_suffix(typed: &OsStr) -> bool {
    matches!(typed.as_bytes().rsplit(|b| *b == b'/').next(), Some(b"" | b"." | b".."))
}

/// Resolves symbolic links among the directories of a path, which the masters do not follow. Missing
/// components stay as typed.
pub async fn resolve(client: &Client, typed: &OsStr) -> anyhow::Result<Vec<u8>> {
    let path = parse_path(typed);
    match client.lookup(&path).await {
        Err(e) if e.code() == Some(Code::NotADirectory) && path.starts_with(b"/") => {}
        _ => return Ok(path),
    }
    let mut at = b"/".to_vec();
    let names: Vec<&[u8]> = path.split(|b| *b == b'/').filter(|name| !name.is_empty()).collect();
    let (last, dirs) = names.split_last().context("the root is a directory")?;
    for name in dirs {
        let next = join(&at, name);
        at = match client.lookup(&next).await {
            Err(e) if e.code() == Some(Code::NotFound) => next,
            found => follow_link(client, next, found?).await?.0,
        };
    }
    Ok(join(&at, last))
}

/// The path of an existing file or directory.
///
/// # Errors
/// The path ends with a slash, and does not refer to a directory.
pub async fn existing_path(client: &Client, typed: &OsStr) -> anyhow::Result<Vec<u8>> {
    let path = resolve(client, typed).await?;
    if has_dir_suffix(typed) && client.lookup(&path).await?.kind != FileKind::Directory {
        bail!("{}: not a directory", printable(typed.as_bytes()));
    }
    Ok(path)
}

/// Follows symbolic links within the cluster, and returns the final path and its attributes.
pub async fn follow_path(client: &Client, typed: &OsStr) -> anyhow::Result<(Vec<u8>, Attr)> {
    let at = existing_path(client, typed).await?;
    let attr = client.lookup(&at).await?;
    follow_link(client, at, attr).await
}

/// Like `follow_path`, for a path whose attributes were already looked up.
pub async fn follow_link(
    client: &Client,
    mut at: Vec<u8>,
    mut attr: Attr,
) -> anyhow::Result<(Vec<u8>, Attr)> {
    let first = at.clone();
    for _ in 0..SYMLINKS_MAX {
        if attr.kind != FileKind::Symlink {
            return Ok((at, attr));
        }
        let dir: &[u8] = if attr.target.starts_with(b"/") { b"/" } else { parent(&at) };
        at = parse_path(OsStr::from_bytes(&join(dir, &attr.target)));
        attr = client.lookup(&at).await.with_context(|| {
            format!("{} is a symbolic link to {}", printable(&first), printable(&attr.target))
        })?;
    }
    bail!("{}: too many levels of symbolic links", printable(&first));
}

/// The destination operand of a command such as `cp`, `mv` or `put`.
#[derive(Debug)]
pub struct Target {
    pub path: Vec<u8>,
    /// Whether `path` is an existing directory, which will contain the results.
    pub is_directory: bool,
    /// Whether the typed path ends with `/`, `.` or `..`, and so must be a directory.
    has_dir_suffix: bool,
}

/// Which symbolic links are followed at the end of a target's path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FollowLinks {
    /// None: the command replaces the link itself.
    Never,
    /// Links to directories, as for mv(1).
    ToDirectories,
    /// Also links to files, as for cp(1): the data goes to the file.
    ToAll,
}

impl Target {
    /// Finds out what exists at a path.
    ///
    /// # Errors
    /// The path must refer to a directory, but something else exists there.
    pub async fn find(client: &Client, typed: &OsStr, links: FollowLinks) -> anyhow::Result<Target> {
        let mut path = resolve(client, typed).await?;
        let wants_directory = has_dir_suffix(typed);
        let attr = match client.lookup(&path).await {
            Ok(attr) => attr,
            Err(e) if e.code() == Some(Code::NotFound) => {
                return Ok(Target { path, is_directory: false, has_dir_suffix: wants_directory });
            }
            Err(e) => return Err(e.into()),
        };
        let mut is_directory = attr.kind == FileKind::Directory;
        if attr.kind == FileKind::Symlink && (links != FollowLinks::Never || wants_directory) {
            match follow_link(client, path.clone(), attr).await {
                Ok((end, attr)) if attr.kind == FileKind::Directory => (path, is_directory) = (end, true),
                Ok((end, _)) if links == FollowLinks::ToAll => path = end,
                // The link leads nowhere, or to a file: the link itself is replaced.
                _ => {}
            }
        }
        if wants_directory && !is_directory {
            bail!("{}: not a directory", printable(typed.as_bytes()));
        }
        Ok(Target { path, is_directory, has_dir_suffix: wants_directory })
    }

    /// The path for a result that comes from a source with this name.
    ///
    /// # Errors
    /// The source is not a directory, and the target was typed as a directory that does not exist.
    pub fn path_for(&self, name: &[u8], directory: bool) -> anyhow::Result<Vec<u8>> {
        match self {
            // For a source without a name, such as `DIR/.`, the contents go directly into the target.
            Target { is_directory: true, path, .. } if !name.is_empty() => Ok(join(path, name)),
            Target { has_dir_suffix: true, is_directory: false, path } if !directory => {
                Err(no_such_directory(path))
            }
            Target { path, .. } => Ok(path.clone()),
        }
    }
}

fn no_such_directory(path: &[u8]) -> anyhow::Error {
    let word = ops::shell::shell_quote(OsStr::from_bytes(path));
    anyhow::anyhow!("{}/: no such directory; `cairn mkdir -p {word}` makes it", printable(path))
}

/// Splits arguments into sources and the target, which must be a directory if there are several sources.
pub async fn sources_and_target<'a>(
    client: &Client,
    paths: &'a [OsString],
) -> anyhow::Result<(&'a [OsString], Target)> {
    let (to, sources) = paths.split_last().context("no target is named")?;
    let to = Target::find(client, to, FollowLinks::ToAll).await?;
    if sources.len() > 1 && !to.is_directory && is_missing(client, &to.path).await {
        return Err(no_such_directory(&to.path));
    }
    if sources.len() > 1 && !to.is_directory {
        bail!("{}: not a directory, and there are {} sources", printable(&to.path), sources.len());
    }
    Ok((sources, to))
}

/// Whether a local target means standard output.
pub fn is_stdout(target: &OsStr) -> bool {
    target == "-" || target == "/dev/stdout"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slash_or_a_dot_at_the_end_names_a_directory() {
        for typed in ["/", "a/", "/a//", "/a/.", "a/..", ".", ".."] {
            assert!(has_dir_suffix(typed.as_ref()), "{typed}");
        }
        for typed in ["a", "/a", "/a/..b", "/a/b."] {
            assert!(!has_dir_suffix(typed.as_ref()), "{typed}");
        }
    }

    #[test]
    fn only_a_directory_gets_a_path_with_a_slash() {
        let new = |wants_directory| Target {
            path: b"/new".into(),
            is_directory: false,
            has_dir_suffix: wants_directory,
        };
        assert_eq!(new(false).path_for(b"f", false).unwrap(), b"/new");
        assert_eq!(new(true).path_for(b"d", true).unwrap(), b"/new");
        assert!(new(true).path_for(b"f", false).unwrap_err().to_string().contains("no such directory"));
        let old = Target { path: b"/old".into(), is_directory: true, has_dir_suffix: true };
        assert_eq!(old.path_for(b"f", false).unwrap(), b"/old/f");
    }

    #[test]
    fn a_dot_at_the_end_stands_for_the_contents() {
        for (typed, name) in [("site", "site"), ("site/", "site"), ("site/.", ""), (".", ""), ("a/..", "")] {
            assert_eq!(name_in_target(typed.as_ref(), b"/site"), name.as_bytes(), "{typed}");
        }
    }

    #[test]
    fn parents_and_names_are_those_of_the_path() {
        for (path, dir, last) in [("/a/b", "/a", "b"), ("/a", "/", "a"), ("/", "/", "")] {
            assert_eq!(
                (parent(path.as_bytes()), basename(path.as_bytes())),
                (dir.as_bytes(), last.as_bytes())
            );
        }
    }
}
