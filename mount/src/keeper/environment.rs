//! Keeps a new worker from looking for files in its own mount, where it would wait for itself.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Component, Path, PathBuf};

/// The variables whose paths the loader, the C library or the worker use, besides all that begin with `LD_`.
const PATH_VARIABLES: [&str; 5] = ["GCONV_PATH", "HOSTALIASES", "LOCPATH", "TMPDIR", "TZDIR"];
/// Linux's limit on symbolic links in the resolution of one path.
const SYMLINKS_MAX: usize = 40;

/// Variables and their new values. `None` removes one.
pub type EnvChanges = Vec<(OsString, Option<OsString>)>;

/// How the environment of this process has to change for a worker that takes over the mount at `point`.
pub fn without_mount(point: &Path) -> EnvChanges {
    let mut changes = EnvChanges::new();
    for (name, value) in std::env::vars_os() {
        if !name.as_bytes().starts_with(b"LD_") && !PATH_VARIABLES.iter().any(|known| name == *known) {
            continue;
        }
        let separators: &[u8] = if name == "LD_PRELOAD" { b": " } else { b":;" };
        let all: Vec<&[u8]> = value.as_bytes().split(|byte| separators.contains(byte)).collect();
        let is_outside = |path: &&[u8]| !leads_into(OsStr::from_bytes(path).as_ref(), point);
        let kept: Vec<&[u8]> = all.iter().copied().filter(is_outside).collect();
        if kept.len() < all.len() {
            changes.push((name, (!kept.is_empty()).then(|| OsString::from_vec(kept.join(&b':')))));
        }
    }
    if client::credentials_dir().is_some_and(|directory| leads_into(&directory, point)) {
        // Without this variable, the client would find the same directory by the user's name.
        changes.push(("XDG_CONFIG_HOME".into(), Some("/dev/null".into())));
    }
    changes
}

/// Whether resolving `path` would traverse `point`. Never accesses the mount itself.
fn leads_into(path: &Path, point: &Path) -> bool {
    let Ok(mut path) = std::path::absolute(path) else { return false };
    'links: for _ in 0..SYMLINKS_MAX {
        let mut reached = PathBuf::new();
        let mut rest = path.components();
        while let Some(part) = rest.next() {
            if part == Component::ParentDir {
                reached.pop();
                continue;
            }

            reached.push(part);
            if reached == point {
                return true;
            }
            if let Ok(target) = reached.read_link() {
                reached.pop();
                path = reached.join(target).join(rest.as_path());
                continue 'links;
            }
        }
        break;
    }
    false
}
