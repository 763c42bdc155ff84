//! Tracks the running `node` processes. Each locks a numbered file, and a newer process has a higher number.

use crate::records::{FileLock, private_directory};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

pub struct NodePresence {
    dir: PathBuf,
    start_order: u64,
    _lock: FileLock,
}

impl NodePresence {
    pub fn announce(state: &Path) -> io::Result<NodePresence> {
        let dir = private_directory(state.join("nodes"))?;
        // Serialize processes that start at the same time.
        let turn = fs::File::open(&dir)?;
        turn.lock()?;
        let mut rank = 0;
        for (other, path) in lock_files(&dir)? {
            if FileLock::is_held(&path) { rank = rank.max(other + 1) } else { fs::remove_file(path)? }
        }
        let new = tempfile::NamedTempFile::new_in(&dir)?;
        let lock =
            FileLock::exclusive(new.path()).ok_or_else(|| io::Error::other("cannot lock a new file"))?;
        new.persist(dir.join(rank.to_string()))?;
        Ok(NodePresence { dir, start_order: rank, _lock: lock })
    }

    pub fn is_newest(&self) -> io::Result<bool> {
        Ok(!lock_files(&self.dir)?
            .iter()
            .any(|(other, path)| *other > self.start_order && FileLock::is_held(path)))
    }
}

fn lock_files(dir: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let entries = fs::read_dir(dir)?.collect::<io::Result<Vec<_>>>()?;
    Ok(entries
        .iter()
        .filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path())))
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_to_start_is_the_newest_while_it_runs() {
        let state = tempfile::tempdir().unwrap();
        let [first, second, third] = [(); 3].map(|()| NodePresence::announce(state.path()).unwrap());
        let newest =
            |all: &[&NodePresence]| all.iter().map(|one| one.is_newest().unwrap()).collect::<Vec<_>>();
        assert_eq!(newest(&[&first, &second, &third]), [false, false, true]);
        drop(third);
        assert_eq!(newest(&[&first, &second]), [false, true]);
        drop(first);
        assert_eq!(newest(&[&second, &NodePresence::announce(state.path()).unwrap()]), [false, true]);
    }
}
