//! Searches files for private keys, as somebody would who has copied them.

use common::Secret;
use std::path::Path;

/// All private keys in a file, or in the files of a directory.
pub fn private_keys_in(path: &Path) -> Vec<Secret> {
    if path.is_dir() {
        let files = std::fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path());
        return files.flat_map(|file| private_keys_in(&file)).collect();
    }
    let example = common_net::new_key().0.0;
    // Version, algorithm and length. They are the same in each key.
    let begin = &example[..16];
    let bytes = std::fs::read(path).unwrap();
    let starts = (0..bytes.len()).filter(|at| bytes[*at..].starts_with(begin));
    starts.filter_map(|at| bytes.get(at..at + example.len())).map(|key| Secret(key.into())).collect()
}
