//! Writes small files atomically, so that only their owner can read them. Many contain private keys.

use super::staged_file::{StagedFile, directory_of};
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::Path;

/// Atomically creates or replaces a file that is never readable by anyone but its owner. After a crash it has
/// either the old or the new content.
pub fn write_private(path: &Path, bytes: &[u8]) -> io::Result<()> {
    StagedFile::begin_as_only_writer(path, StagedFile::PRIVATE)?.replace(bytes)
}

/// Like `write_private`, but the file belongs to the directory's owner from the moment it appears.
pub fn write_for_owner_of_directory(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let new = StagedFile::begin_as_only_writer(path, StagedFile::PRIVATE)?;
    copy_owner(&directory_of(path).metadata()?, new.file())?;
    new.replace(bytes)
}

/// Maximum number of attempts to lock a file that other processes keep replacing.
const LOCK_ATTEMPTS_MAX: usize = 100;

/// Updates a file with a private key under a file lock. `change` gets the text, and returns the new text or
/// `None` to keep it. Returns the text that was written.
pub fn change_private(
    path: &Path,
    change: impl FnOnce(&str) -> Result<Option<String>, String>,
) -> io::Result<Option<String>> {
    let _locked = lock(path)?;
    let new = change(&std::fs::read_to_string(path)?).map_err(io::Error::other)?;
    if let Some(new) = &new {
        replace_private(path, new.as_bytes())?;
    }
    Ok(new)
}

/// Locks the file at `path`, retrying if it was replaced while this process waited for the lock.
fn lock(path: &Path) -> io::Result<File> {
    // NFS locks only files that are open for writing.
    let open = || File::options().read(true).write(true).open(path).or_else(|_| File::open(path));
    let mut file = open()?;
    for _ in 0..LOCK_ATTEMPTS_MAX {
        // Some file systems have no locks. There, two processes can still change the file at the same time.
        let _ = file.lock();
        let locked = file.metadata()?;
        let now = path.metadata()?;
        if (locked.dev(), locked.ino()) == (now.dev(), now.ino()) {
            break;
        }
        file = open()?;
    }
    Ok(file)
}

/// Replaces a file with a private key. Owner and mode stay: the user of this process may be another one.
fn replace_private(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let old = path.metadata()?;
    let new = StagedFile::begin(path, StagedFile::PRIVATE)?;
    copy_owner(&old, new.file())?;
    new.file().set_permissions(old.permissions())?;
    new.replace(bytes)
}

fn copy_owner(from: &Metadata, to: &File) -> io::Result<()> {
    let current = to.metadata()?;
    if (current.uid(), current.gid()) != (from.uid(), from.gid()) {
        fchown(to, Some(from.uid()), Some(from.gid()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn only_the_owner_can_read_the_file_whatever_was_there_before() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        for before in [None, Some("old")] {
            if let Some(text) = before {
                std::fs::write(&path, text).unwrap();
                std::fs::write(dir.path().join("key.tmp"), text).unwrap();
            }
            write_private(&path, b"new").unwrap();
            assert_eq!(std::fs::read(&path).unwrap(), b"new");
            assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).unwrap();
        }
    }

    #[test]
    fn a_replaced_file_keeps_its_owner_and_mode() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        std::fs::write(&path, "old").unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o640)).unwrap();
        // Only root can give a file away.
        let owner =
            if std::os::unix::fs::chown(&path, Some(7), Some(8)).is_ok() { (7, 8) } else { own(&path) };
        replace_private(&path, b"new").unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"new");
        assert_eq!((path.metadata().unwrap().permissions().mode() & 0o777, own(&path)), (0o640, owner));
        assert!(replace_private(&dir.path().join("none"), b"new").is_err());
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1, "nothing is left");
    }

    #[test]
    fn no_change_is_lost_if_several_are_made_at_the_same_time() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        std::fs::write(&path, "").unwrap();
        let add = || change_private(&path, |text| Ok(Some(format!("{text}x")))).unwrap();
        std::thread::scope(|scope| {
            (0..4).for_each(|_| drop(scope.spawn(|| (0..10).for_each(|_| drop(add())))));
        });
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "x".repeat(40));
        assert_eq!(change_private(&path, |_| Ok(None)).unwrap(), None);
    }

    #[test]
    fn the_owner_of_the_directory_gets_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        // Only root can give a directory away.
        let owner = if std::os::unix::fs::chown(dir.path(), Some(7), Some(8)).is_ok() {
            (7, 8)
        } else {
            own(dir.path())
        };
        write_for_owner_of_directory(&path, b"new").unwrap();
        assert_eq!((path.metadata().unwrap().permissions().mode() & 0o777, own(&path)), (0o600, owner));
    }

    fn own(path: &Path) -> (u32, u32) {
        let found = path.metadata().unwrap();
        (found.uid(), found.gid())
    }
}
