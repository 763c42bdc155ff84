//! Clones: a file gets a fork of another file's chunk as its next chunk, so that copying moves no data. The
//! masters name the fork, the client has all replicas of the source chunk create it as of one moment, and the
//! masters add it to the file. Until then it belongs to no file. If the clone fails or expires, all stores
//! that may have created the fork delete it.
//!
//! A fork lies on the stores of its source. So the file must want as many replicas, in racks that its policy
//! allows, and all of them must be live. Otherwise the clone is refused, and the client copies the data.

use crate::ops::chunks::ChunkOps;
use crate::ops::snapshots::SnapshotOps;
use crate::state::history::clones::PendingClone;
use crate::tree::totals::Totals;
use crate::{Answer, Contents, History, Namespace, Step, Storage, require};
use common::limits::{CHUNK_BYTES_MAX, CLONES_MAX};
use common::wire::client_master::MasterReply;
use common::{ChunkHandle, Code, Epoch, Feature, FileId, Refusal, StoreId};

/// Begins and ends clones of chunks.
pub(crate) struct CloneOps<'a> {
    pub(crate) namespace: &'a mut Namespace,
    pub(crate) storage: &'a mut Storage,
    pub(crate) history: &'a mut History,
    pub(crate) step: Step,
}

impl CloneOps<'_> {
    /// Begins a clone: assigns the handle of a fork that is to become the next chunk of `file`.
    pub(crate) fn begin_clone(
        &mut self,
        of: ChunkHandle,
        snapshot: u64,
        file: FileId,
        at: u64,
    ) -> Answer<MasterReply> {
        if self.step.has(Feature::NoClonesOfDeleted) {
            self.history.snapshots().require_readable(snapshot)?;
        }
        let of = self.history.chunk_as_of(snapshot, of);
        let chunk = self.storage.chunks().find(of)?;
        let epoch = chunk.epoch;
        let primary = chunk.primary;
        let members = self.storage.chunks().holders(chunk).replicas().to_vec();
        self.check_clone_target(file, at, chunk.length)?;

        let policy = self.namespace.stamp_of(self.namespace.tree(), file);
        let label = policy.label.as_deref().unwrap_or("");
        let suits = |id: &StoreId| {
            self.storage.stores().contains_key(id) && self.storage.stores().is_in_label(*id, label)
        };
        // A coded chunk has no replicas, and its `replication` fits no policy.
        let fits_policy = policy.replication == Some(chunk.replication) && members.iter().all(suits);
        require(fits_policy, Code::BadArgument, "the file's chunks must lie elsewhere")?;
        let are_up = members.iter().all(|id| self.storage.stores().is_up(*id));
        require(self.history.clones().len() < CLONES_MAX && are_up, Code::Busy, of)?;

        let to = self.storage.chunks_mut().allocate_handle();
        let snapshot = self.history.last_snapshot();
        let begun_ns = self.step.clock_ns;
        self.history.add_clone(to, PendingClone { source: of, epoch, file, offset: at, snapshot, begun_ns });
        let to = self.snapshot_ops().place_fork(to, primary, members);
        Ok(MasterReply::Clone { of: self.storage.config(of)?, to })
    }

    /// Ends a clone. With a length, all replicas have created the fork, and it is added to its file if
    /// nothing has changed that it depends on. Without a length, the clone has failed.
    pub(crate) fn end_clone(&mut self, to: ChunkHandle, length: Option<u64>) -> Answer<MasterReply> {
        let clone = self.history.take_clone(to).ok_or_else(|| Refusal::new(Code::NoSuchChunk, to))?;
        let Some(length) = length else {
            self.history.snapshots_mut().discard_fork(to, self.storage.removals_mut());
            return Ok(MasterReply::Done);
        };
        if let Err(refusal) = self.check_finished_clone(&clone, length) {
            self.history.snapshots_mut().discard_fork(to, self.storage.removals_mut());
            return Err(refusal);
        }

        self.history.snapshots_mut().take_fork_stores(to);
        let PendingClone { source: of, file, .. } = clone;
        let of = self.storage.chunks()[&of].clone();
        let epoch = Epoch::first(self.step.generation);
        self.remove_empty_last_chunk(file);
        self.storage.chunks_mut().put(to, crate::Chunk { epoch, file, length: 0, sealed: false, ..of });
        self.namespace.push_part(self.step, file, to, 0);
        self.chunk_ops().set_length(to, length, true);
        self.namespace.on_writer_seen(self.step, file);

        let index = self.namespace.tree().file(file).expect("a part was just added").parts().len() - 1;
        Ok(MasterReply::Chunk(self.contents().chunk_info(file, index)?))
    }

    /// Removes the last chunk of a file if it was sealed while it was empty.
    fn remove_empty_last_chunk(&mut self, file: FileId) {
        let parts = self.namespace.tree().file(file).expect("`takes_clone` found the file").parts();
        let count = parts.len();
        let Some(empty) = parts.last().filter(|p| p.length == 0).map(|p| p.handle) else { return };
        let mut inode = self.namespace.tree().inodes()[&file].clone();
        inode.file_mut().truncate_parts(count - 1, None);
        self.namespace.tree_mut().put_file(file, inode);
        self.snapshot_ops().release_chunk(empty);
    }

    /// Checks that the fork of a clone may be added to its file.
    fn check_finished_clone(&self, clone: &PendingClone, length: u64) -> Answer<()> {
        let PendingClone { source: of, epoch, file, offset: at, snapshot, .. } = clone;
        let has_same_epoch = self.storage.chunks().get(of).is_some_and(|chunk| chunk.epoch == *epoch);
        require(has_same_epoch && *snapshot == self.history.last_snapshot(), Code::StaleEpoch, of)?;
        require(length != 0 && length <= CHUNK_BYTES_MAX, Code::BadArgument, "a chunk has 1 byte to 64 MiB")?;
        let is_truncated = self.storage.chunks()[of].sealed && self.storage.chunks()[of].length < length;
        let is_refused = is_truncated && self.step.has(Feature::TruncationEndsClone);
        require(!is_refused, Code::BeyondEnd, format_args!("{of} was truncated"))?;
        self.check_clone_target(*file, *at, length)
    }

    /// Checks that a file ends at `at` with a sealed chunk or a hole, and may grow by `length`.
    fn check_clone_target(&self, file: FileId, at: u64, length: u64) -> Answer<()> {
        let body = self.namespace.tree().file(file).ok_or(Code::NoSuchFileId)?;
        if self.namespace.tree().inodes()[&file].has_open_chunk
            || body.length() != at
            || length > i64::MAX as u64 - at
        {
            let about = format!("the file has {} bytes, not {at}", body.length());
            return Err(Refusal::new(Code::WrongChunkIndex, about));
        }
        self.namespace.quotas().check_growth(self.step, file, Totals::of_bytes(length))
    }

    fn contents(&self) -> Contents<'_> {
        let Self { namespace, storage, history, step } = self;
        Contents { namespace, storage, history, step: *step }
    }

    fn chunk_ops(&mut self) -> ChunkOps<'_> {
        let Self { namespace, storage, history, step } = self;
        ChunkOps { namespace, storage, history, step: *step }
    }

    fn snapshot_ops(&mut self) -> SnapshotOps<'_> {
        let Self { namespace, storage, history, step } = self;
        SnapshotOps { namespace, storage, history, step: *step }
    }
}
