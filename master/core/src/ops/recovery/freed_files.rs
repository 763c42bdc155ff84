//! Repeats, after a recovery, the deletions that the lost masters had completed.
//!
//! A backup contains files that were deleted already, and whose data was freed later: the trash, orphans,
//! and abandoned uploads. If they stayed, their chunks would be reported as lost data.

use super::Recovery;
use common::{ChunkHandle, FileId};
use std::collections::BTreeSet;

impl Recovery<'_> {
    /// Deletes the files that have no name in the live tree, and whose chunks are all in `freed`. Returns
    /// the paths of their entries in the trash. A file with any data left stays, since it may have been
    /// restored after the backup.
    pub(super) fn purge_freed_files(&mut self, freed: &BTreeSet<ChunkHandle>, wall_ns: i64) -> Vec<Vec<u8>> {
        // A chunk that was never written is on no store either, but it does not count as lost.
        let lost = freed.iter().filter(|handle| self.storage.is_lost(**handle));
        let mut files: BTreeSet<FileId> = lost.map(|handle| self.storage.chunks()[handle].file).collect();
        files.retain(|file| self.is_deleted_and_freed(*file, freed));
        let paths = self.expiry_ops().purge(&files, wall_ns);
        self.snapshot_ops().sweep_snapshots(u32::MAX);
        paths
    }

    pub(super) fn lost_chunks_outside_live_files(&self) -> u64 {
        let lost = self.storage.chunks().iter().filter(|(handle, _)| self.storage.is_lost(*handle));
        lost.filter(|(handle, chunk)| {
            self.is_deleted(chunk.file) || self.contents().part_of(*handle).is_none()
        })
        .count() as u64
    }

    fn is_deleted(&self, file: FileId) -> bool {
        !self
            .namespace
            .tree()
            .parents(file)
            .into_iter()
            .any(|directory| self.namespace.tree().is_live(directory))
    }

    fn is_deleted_and_freed(&self, file: FileId, freed: &BTreeSet<ChunkHandle>) -> bool {
        let Some(body) = self.namespace.tree().file(file) else { return false };
        let mut chunks = body.parts().iter().filter(|part| part.handle != ChunkHandle::HOLE).peekable();
        chunks.peek().is_some() && chunks.all(|part| freed.contains(&part.handle)) && self.is_deleted(file)
    }
}
