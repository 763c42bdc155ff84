//! Tracks files that are being overwritten in place. A writer announces a period of overwrites in advance, so
//! the file's times change even if the writer dies before it reports them.

use crate::Metadata;
use bincode::{Decode, Encode};
use common::wire::client_master::OVERWRITING_MS;
use common::{ChunkHandle, ClientId, FileId};
use imbl::OrdMap;

/// The files that are being overwritten, whose cached data clients must not trust.
#[derive(Clone, Debug, Default)]
pub(crate) struct OverwritePeriods {
    files: OrdMap<FileId, OverwritePeriod>,
    /// An index of `files` by expiry. The keys are unique, because no two log entries have the same time.
    by_expiry: OrdMap<u64, FileId>,
}

/// An announced period of overwrites to one file.
#[derive(Clone, Copy, Debug, Encode, Decode)]
pub(crate) struct OverwritePeriod {
    /// Log time at which the period ends.
    until_ns: u64,
    /// The writer; `None` if there are several.
    sole_writer: Option<ClientId>,
    /// The modification time, unless a program has set it.
    mtime_ns: Option<i64>,
}

impl OverwritePeriods {
    pub fn put(&mut self, file: FileId, period: OverwritePeriod) {
        self.remove(file);
        self.files.insert(file, period);
        self.by_expiry.insert(period.until_ns, file);
    }

    fn remove(&mut self, file: FileId) -> Option<OverwritePeriod> {
        let period = self.files.remove(&file)?;
        self.by_expiry.remove(&period.until_ns);
        Some(period)
    }

    pub fn all(&self) -> &OrdMap<FileId, OverwritePeriod> {
        &self.files
    }

    /// Handles a write report, which ends the overwrite period if the reporter is the only writer. Returns
    /// whether the file was being overwritten.
    pub fn on_report(&mut self, file: FileId, by: Option<ClientId>, mtime_ns: i64) -> bool {
        let Some(period) = self.remove(file) else { return false };
        if period.sole_writer.is_none() || period.sole_writer != by {
            self.put(file, OverwritePeriod { mtime_ns: Some(mtime_ns), ..period });
        }
        true
    }
}

impl Metadata {
    /// Begins a period in which a client may overwrite a file without reporting each write.
    pub(crate) fn begin_overwriting(
        &mut self,
        file: FileId,
        by: Option<ClientId>,
        mtime_ns: Option<i64>,
        now: i64,
    ) {
        let Some(inode) = self.tree.inodes().get(&file).filter(|_| self.tree.file(file).is_some()) else {
            return;
        };
        let before = inode.mtime_ns;
        let ctime_ns = inode.ctime_ns;
        let (new, later) =
            mtime_ns.map_or((before, now), |at_ns| self.times_after_write(before, ctime_ns, at_ns));
        self.clear_object_metadata_if_tagged(file);
        self.tree.touch(file, new, later.max(ctime_ns + 1));
        let by =
            by.filter(|_| self.overwriting.all().get(&file).is_none_or(|period| period.sole_writer == by));
        let until_ns = self.clock_ns + OVERWRITING_MS * 1_000_000;
        self.overwriting
            .put(file, OverwritePeriod { until_ns, sole_writer: by, mtime_ns: mtime_ns.map(|_| new) });
    }

    /// Ends the expired overwrite periods. Their last writes may never be reported, so this advances the
    /// files' times, for the sake of caches and incremental backups. Returns whether any file changed.
    pub(crate) fn end_overwriting(&mut self) -> bool {
        let mut any = false;
        while let Some((until_ns, file)) = self.overwriting.by_expiry.get_min().copied()
            && until_ns <= self.clock_ns
        {
            let period = self.overwriting.remove(file).expect("both lists have the same files");
            if let Some(inode) = self.tree.inodes().get(&file) {
                let mtime_ns = inode.mtime_ns;
                let ctime_ns = inode.ctime_ns;
                let is_of_write = period.mtime_ns == Some(mtime_ns);
                self.tree.touch(file, mtime_ns + i64::from(is_of_write), ctime_ns + 1);
                any = true;
            }
        }
        any
    }

    /// Handles a primary's report that a sealed chunk was overwritten. Advances the change time by 1 ns, and
    /// the modification time too, since mounts of build 7d5ff7c compare only that. The client's own report
    /// sets the real time later.
    pub(crate) fn on_overwritten(&mut self, handle: ChunkHandle) {
        let Some(file) = self.chunks.get(&handle).map(|chunk| chunk.file) else { return };
        // The chunk may survive only in a snapshot, without its file.
        let Some(inode) = self.tree.inodes().get(&file) else { return };
        let before = inode.mtime_ns;
        let ctime_ns = inode.ctime_ns;
        let mtime_ns = before.saturating_add(1);
        self.clear_object_metadata_if_tagged(file);
        self.tree.touch(file, mtime_ns, ctime_ns.saturating_add(1));
        if let Some(period) =
            self.overwriting.files.get_mut(&file).filter(|period| period.mtime_ns == Some(before))
        {
            period.mtime_ns = Some(mtime_ns);
        }
    }

    /// Whether a file's data can change without a change of its times.
    pub(crate) fn is_overwriting(&self, file: FileId) -> bool {
        self.overwriting.all().contains_key(&file)
    }
}
