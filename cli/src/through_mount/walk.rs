//! Follows a local path as the kernel does, but also if its last names do not exist.

use super::table::{Mount, MountTable};
use crate::support::paths::SYMLINKS_MAX;
use rustix::io::Errno;
use std::ffi::{OsStr, OsString};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// A resolved local path, split into its existing and missing parts.
#[derive(Debug, PartialEq, Eq)]
pub struct ResolvedPath {
    /// The part that exists, without `.`, `..` and symbolic links. Only its last name can be a link.
    pub existing: PathBuf,
    /// The components after `found`, which do not exist.
    pub missing: Vec<OsString>,
}

/// Resolves a path relative to `start`. `follows` decides whether a final symbolic link is followed.
pub fn walk(start: &Path, typed: &OsStr, follows: impl Fn(&Path) -> bool) -> io::Result<ResolvedPath> {
    walk_until(start, typed, follows, |_| false)
}

/// The first Cairn mount that an absolute path enters. Accesses neither that mount nor any remote file
/// system: most absolute paths are cluster paths, and must not block on a hung mount.
pub fn entered_mount<'a>(table: &'a MountTable, typed: &OsStr, follows: bool) -> Option<&'a Mount> {
    if !Path::new(typed).is_absolute() || !table.has_clusters() {
        return None;
    }
    let stops = |next: &Path| table.cluster_at(next).is_some() || table.is_remote(next);
    table.cluster_at(&walk_until(Path::new("/"), typed, |_| follows, stops).ok()?.existing)
}

fn walk_until(
    start: &Path,
    typed: &OsStr,
    follows: impl Fn(&Path) -> bool,
    stops: impl Fn(&Path) -> bool,
) -> io::Result<ResolvedPath> {
    let mut at = start.to_owned();
    let mut left = reversed_components(typed);
    let mut links = 0;
    while let Some(name) = left.pop() {
        if name == ".." {
            at.pop();
        }
        if name == "." || name == ".." {
            continue;
        }
        let next = at.join(&name);
        if stops(&next) {
            return Ok(ResolvedPath { existing: next, missing: vec![] });
        }
        match next.symlink_metadata() {
            Ok(meta) if meta.is_symlink() && (!left.is_empty() || follows(&next)) => {
                links += 1;
                if links > SYMLINKS_MAX {
                    return Err(Errno::LOOP.into());
                }
                let target = next.read_link()?;
                if target.is_absolute() {
                    at = "/".into();
                }
                left.extend(reversed_components(target.as_os_str()));
            }
            Ok(meta) if meta.is_dir() || left.is_empty() => at = next,
            Ok(_) => return Err(Errno::NOTDIR.into()),
            // `..` cannot be resolved after a missing directory.
            Err(error) if error.kind() == ErrorKind::NotFound && !left.iter().any(|name| name == "..") => {
                let rest = left.into_iter().rev().filter(|name| name != ".");
                return Ok(ResolvedPath {
                    existing: at,
                    missing: std::iter::once(name).chain(rest).collect(),
                });
            }
            Err(error) => return Err(error),
        }
    }
    Ok(ResolvedPath { existing: at, missing: vec![] })
}

fn reversed_components(path: &OsStr) -> Vec<OsString> {
    let names = path.as_bytes().rsplit(|b| *b == b'/').filter(|name| !name.is_empty());
    names.map(|name| OsStr::from_bytes(name).into()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn a_path_leads_where_the_kernel_goes() {
        let dir = tempfile::tempdir().unwrap();
        let top = dir.path().canonicalize().unwrap();
        std::fs::create_dir_all(top.join("a/b")).unwrap();
        std::fs::write(top.join("file"), "").unwrap();
        symlink("a/b", top.join("near")).unwrap();
        symlink(top.join("a"), top.join("far")).unwrap();
        symlink("loop", top.join("loop")).unwrap();
        let leads = |typed: &str, follows: bool| walk(&top, typed.as_ref(), |_| follows);
        for (typed, follows, found, missing) in [
            ("near/..", false, "a", &[][..]),
            ("near", false, "near", &[]),
            ("near", true, "a/b", &[]),
            ("near/.", false, "a/b", &[]),
            ("far//b/new/./x/", false, "a/b", &["new", "x"]),
        ] {
            let place =
                ResolvedPath { existing: top.join(found), missing: missing.iter().map(Into::into).collect() };
            assert_eq!(leads(typed, follows).unwrap(), place, "{typed}");
        }
        for typed in ["new/../file", "file/..", "loop/x"] {
            assert!(leads(typed, false).is_err(), "{typed}");
        }

        // The mount point does not exist, so accessing it would fail.
        symlink("mnt/x", top.join("into")).unwrap();
        let table =
            MountTable::parse(format!("2 1 0:4 / {}/mnt rw - fuse.cairn cairn rw", top.display()).as_bytes());
        let enters =
            |typed: &str, follows| entered_mount(&table, top.join(typed).as_os_str(), follows).is_some();
        assert!(enters("mnt/x", false) && enters("into/y", false) && enters("into", true));
        assert!(!enters("into", false) && !enters("a/mnt", true));
    }
}
