//! The file `log-end` says how far the Raft log reaches at least, since a log that has lost its end looks
//! like a shorter one. The file lies beside the log's directory, so that it outlasts the loss of that, too.
//!
//! It records only what is durable, and positions only grow, even when Raft truncates entries. So an outdated
//! record is still true: after a crash, a failed write, or a run of an earlier build, which ignores the file.

use super::checksummed;
use super::segment::{self, REPLACE_ADVICE};
use anyhow::{Context, bail};
use parking_lot::Mutex;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LogEnd {
    /// The number of the newest segment, or 0 if there is none.
    pub segment: u64,
    pub next_batch: u64,
}

impl LogEnd {
    fn encode(self) -> Vec<u8> {
        checksummed::wrap(&[self.segment.to_le_bytes(), self.next_batch.to_le_bytes()].concat())
    }

    fn decode(file: &[u8]) -> Option<LogEnd> {
        let ([segment, next_batch], []) = checksummed::verify(file)?.as_chunks() else { return None };
        Some(LogEnd { segment: u64::from_le_bytes(*segment), next_batch: u64::from_le_bytes(*next_batch) })
    }
}

pub(super) struct LogEndFile {
    path: PathBuf,
    recorded: Mutex<LogEnd>,
}

impl LogEndFile {
    /// Reads the record of the log in `dir`, which ends at `found`.
    ///
    /// # Errors
    /// The log lacks more than its last batch.
    pub fn open(dir: &Path, found: LogEnd) -> anyhow::Result<LogEndFile> {
        let path = dir.with_file_name("log-end");
        let recorded = match std::fs::read(&path) {
            Ok(bytes) => LogEnd::decode(&bytes).unwrap_or_else(|| {
                // A power cut can leave the file incomplete, and it has nothing that the log lacks.
                tracing::warn!(path = %path.display(), "this file does not match its checksum, and is written again");
                LogEnd::default()
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => LogEnd::default(),
            Err(error) => return Err(error).with_context(|| format!("read {}", path.display())),
        };

        let lost_batches = recorded.next_batch.saturating_sub(found.next_batch);
        let fault = if found.segment < recorded.segment {
            "is missing".into()
        } else if lost_batches > 1 {
            format!("lacks its last {lost_batches} batches")
        } else {
            return Ok(LogEndFile { path, recorded: Mutex::default() });
        };
        bail!(
            "segment {} of the Raft log {fault}; {REPLACE_ADVICE}, or recover if it is the only master (docs/backup.md)",
            segment::path(dir, recorded.segment).display()
        )
    }

    /// Records an end that is durable. Only the first record of a segment waits for a flush.
    pub fn record(&self, end: LogEnd) {
        let mut recorded = self.recorded.lock();
        if end <= *recorded {
            return;
        }
        match self.write(end, end.segment > recorded.segment) {
            Ok(()) => *recorded = end,
            Err(error) => {
                tracing::debug!(%error, path = %self.path.display(), "cannot record the end of the Raft log")
            }
        }
    }

    /// Overwrites the file in place, which needs no free space.
    fn write(&self, end: LogEnd, flushes: bool) -> io::Result<()> {
        let file = File::options().write(true).create(true).truncate(false).open(&self.path)?;
        let bytes = end.encode();
        file.write_all_at(&bytes, 0)?;
        if flushes {
            file.set_len(bytes.len() as u64)?;
            file.sync_all()?;
        }
        Ok(())
    }
}
