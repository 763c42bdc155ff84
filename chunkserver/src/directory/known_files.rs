//! Notices that files of a running store were deleted, moved or replaced. The store has them open, so its reads and
//! writes would go on without an error, and all its data would be gone at its next start.

use crate::directory::SUBDIRECTORIES;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How often the directory is compared with what it had.
const LOOK_EVERY: Duration = Duration::from_secs(5);

/// The files that a store needs at its next start. It never deletes or replaces any of them, except `meta.toml`.
struct KnownFiles {
    dir: PathBuf,
    inodes: BTreeMap<PathBuf, u64>,
}

impl KnownFiles {
    fn new(dir: PathBuf) -> KnownFiles {
        KnownFiles { dir, inodes: BTreeMap::new() }
    }

    /// Returns a file that is no longer there. If there is none, remembers the new files.
    fn missing(&mut self) -> io::Result<Option<PathBuf>> {
        let mut inodes = BTreeMap::new();
        for sub in SUBDIRECTORIES.map(|sub| self.dir.join(sub)) {
            match list(&sub, &mut inodes) {
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Some(sub)),
                listed => listed?,
            }
        }
        if let Some((path, _)) = self.inodes.iter().find(|(path, inode)| inodes.get(*path) != Some(inode)) {
            return Ok(Some(path.clone()));
        }
        self.inodes = inodes;
        let meta = self.dir.join("meta.toml");
        Ok((!meta.try_exists()?).then_some(meta))
    }
}

fn list(dir: &Path, inodes: &mut BTreeMap<PathBuf, u64>) -> io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        // The store's own files have numbers as names. Other programs may leave files here for a while.
        if entry.file_name().as_encoded_bytes().iter().all(u8::is_ascii_digit) {
            inodes.insert(entry.path(), entry.metadata()?.ino());
        }
    }
    Ok(())
}

/// Calls `on_lost` with the reason when a file of the store in this directory is gone.
pub async fn watch(dir: PathBuf, on_lost: impl Fn(String)) -> Infallible {
    let mut known = KnownFiles::new(dir);
    // The thread is only cancelled when the process ends.
    while let Ok((missing, looked)) = tokio::task::spawn_blocking(move || (known.missing(), known)).await {
        known = looked;
        // Ignore errors here: if the disk has failed, its next operation reports that.
        if let Ok(Some(path)) = missing {
            let why = format!("{} was deleted, moved or replaced while the store ran", path.display());
            // This is repeated, since a store hears nothing before its first lease.
            on_lost(why);
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn a_file_is_missed_if_it_is_deleted_moved_or_replaced() {
        type Harm = fn(&Path);
        let harms: [(&str, Harm); 5] = [
            ("extents/000001", |path| fs::remove_file(path).unwrap()),
            ("meta.toml", |path| fs::remove_file(path).unwrap()),
            ("log", |path| fs::remove_dir_all(path).unwrap()),
            ("log/0000", |path| fs::rename(path, path.with_extension("old")).unwrap()),
            ("checkpoint/1", |path| {
                fs::copy(path, path.with_extension("new")).unwrap();
                fs::rename(path.with_extension("new"), path).unwrap();
            }),
        ];
        for (name, harm) in harms {
            let dir = tempfile::TempDir::new().unwrap();
            let mut known = KnownFiles::new(dir.path().into());
            SUBDIRECTORIES.iter().for_each(|sub| fs::create_dir(dir.path().join(sub)).unwrap());
            for new in ["meta.toml", "log/0000", "checkpoint/1", "extents/000001"] {
                fs::write(dir.path().join(new), "").unwrap();
                assert_eq!(known.missing().unwrap(), None);
            }
            let foreign = dir.path().join("extents/.notes.swp");
            fs::write(&foreign, "").unwrap();
            assert_eq!(known.missing().unwrap(), None);
            fs::remove_file(foreign).unwrap();
            assert_eq!(known.missing().unwrap(), None);
            harm(&dir.path().join(name));
            for _ in 0..2 {
                assert_eq!(known.missing().unwrap(), Some(dir.path().join(name)));
            }
        }
    }
}
