//! Reads files with backups of the masters' state, in the format of `master_core::backup`.

use anyhow::Context;
use master_core::Metadata;
use master_core::backup::{self, ReadBytes as ReadNext};
pub use master_core::backup::{BackupHeader, InvalidBackup};
use std::fs::File;
use std::io::{BufReader, Read};
use std::path::Path;

/// Bytes that are read at a time.
const READ_BYTES: usize = 1024 * 1024;

fn with_reader<T>(
    path: &Path,
    work: impl FnOnce(&mut ReadNext) -> Result<T, InvalidBackup>,
) -> anyhow::Result<T> {
    let file = File::open(path).with_context(|| format!("open {}", path.display()))?;
    let mut file = BufReader::with_capacity(READ_BYTES, file);
    let mut next = |len: usize| {
        let mut bytes = vec![];
        let read = file.by_ref().take(len as u64).read_to_end(&mut bytes);
        read.map(|_| bytes).map_err(|error| error.to_string())
    };
    work(&mut next).with_context(|| format!("read {}", path.display()))
}

pub fn read(path: &Path) -> anyhow::Result<(BackupHeader, Metadata)> {
    with_reader(path, backup::decode)
}

/// Checks that a backup is complete and undamaged.
pub fn verify(path: &Path) -> anyhow::Result<BackupHeader> {
    with_reader(path, backup::verify)
}
