//! Local files and contents that tests compare.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use tempfile::TempDir;

/// Bytes that depend only on the seed.
pub fn seeded(len: usize, seed: u64) -> Vec<u8> {
    random(len, &mut StdRng::seed_from_u64(seed))
}

pub fn random(len: usize, rng: &mut StdRng) -> Vec<u8> {
    let mut bytes = vec![0; len];
    rng.fill(&mut bytes[..]);
    bytes
}

/// A directory with the files `p` and `q`.
pub fn scratch() -> (TempDir, PathBuf) {
    let dir = TempDir::new().unwrap();
    let path = dir.path().to_path_buf();
    std::fs::write(path.join("p"), "precious").unwrap();
    std::fs::write(path.join("q"), "quick").unwrap();
    (dir, path)
}

/// The sorted names in a directory.
pub fn names(directory: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(directory).unwrap();
    let mut names: Vec<String> =
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

/// A file: path, content, mode, modification time.
pub type Found = (PathBuf, Option<Vec<u8>>, u32, i64, i64);

/// Everything below a directory.
pub fn tree(root: &Path) -> Vec<Found> {
    use std::os::unix::fs::MetadataExt;
    let mut all = vec![];
    let mut dirs = vec![root.to_path_buf()];
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            let meta = std::fs::symlink_metadata(&path).unwrap();
            let content = match () {
                _ if meta.is_dir() => None,
                _ if meta.is_symlink() => {
                    Some(std::fs::read_link(&path).unwrap().as_os_str().as_bytes().to_vec())
                }
                _ => Some(std::fs::read(&path).unwrap()),
            };
            let times = if meta.is_symlink() { (0, 0) } else { (meta.mtime(), meta.mtime_nsec()) };
            all.push((
                path.strip_prefix(root).unwrap().to_path_buf(),
                content,
                meta.mode(),
                times.0,
                times.1,
            ));
            if meta.is_dir() {
                dirs.push(path);
            }
        }
    }
    all.sort();
    all
}

/// Copies a range by `copy_file_range`, as the standard library does. Returns the number of bytes.
pub fn copy_range(from: &mut File, from_at: usize, to: &mut File, to_at: usize, len: usize) -> u64 {
    from.seek(SeekFrom::Start(from_at as u64)).unwrap();
    to.seek(SeekFrom::Start(to_at as u64)).unwrap();
    std::io::copy(&mut from.take(len as u64), to).unwrap()
}
