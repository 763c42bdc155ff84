//! Clones: a file gets a fork of another file's chunk as its next chunk, so that copying moves no data. The
//! masters name the fork, the client has all replicas of the source chunk create it as of one moment, and the
//! masters add it to the file. Until then it belongs to no file. If the clone fails or expires, all stores
//! that may have created the fork delete it.
//!
//! A fork lies on the stores of its source. So the file must want as many replicas, in racks that its policy
//! allows, and all of them must be live. Otherwise the clone is refused, and the client copies the data.

use crate::tree::totals::Totals;
use crate::{Answer, Metadata, require};
use bincode::{Decode, Encode};
use common::limits::{CHUNK_BYTES_MAX, CLONE_MS, CLONES_MAX};
use common::wire::client_master::MasterReply;
use common::{ChunkHandle, Code, Epoch, Feature, FileId, Refusal, StoreId};

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct PendingClone {
    /// The source chunk and its epoch. The clone fails in a later epoch, which has other replicas or another
    /// primary.
    source: ChunkHandle,
    epoch: Epoch,
    /// The target file, and its length: the fork is added at its end.
    pub(crate) file: FileId,
    offset: u64,
    /// The latest snapshot when the clone began. The clone fails if there is a later one, which would include
    /// the fork.
    snapshot: u64,
    /// Log time when the clone began.
    begun_ns: u64,
}

impl Metadata {
    /// Begins a clone: assigns the handle of a fork that is to become the next chunk of `file`.
    pub(crate) fn begin_clone(
        &mut self,
        of: ChunkHandle,
        snapshot: u64,
        file: FileId,
        at: u64,
    ) -> Answer<MasterReply> {
        if self.rules.has(Feature::NoClonesOfDeleted) {
            self.snapshots.require_readable(snapshot)?;
        }
        let of = self.chunk_as_of(snapshot, of);
        let chunk = self.chunks.find(of)?;
        let epoch = chunk.epoch;
        let primary = chunk.primary;
        let members = self.chunks.holders(chunk).replicas().to_vec();
        self.check_clone_target(file, at, chunk.length)?;
        let policy = self.stamp_of(&self.tree, file);
        let label = policy.label.as_deref().unwrap_or("");
        let suits = |id: &StoreId| self.stores.contains_key(id) && self.stores.is_in_label(*id, label);
        // A coded chunk has no replicas, and its `replication` fits no policy.
        let fits_policy = policy.replication == Some(chunk.replication) && members.iter().all(suits);
        require(fits_policy, Code::BadArgument, "the file's chunks must lie elsewhere")?;
        let are_up = members.iter().all(|id| self.stores.is_up(*id));
        require(self.clones.len() < CLONES_MAX && are_up, Code::Busy, of)?;
        let to = self.chunks.allocate_handle();
        let snapshot = self.last_snapshot();
        let begun_ns = self.clock_ns;
        self.clones.insert(to, PendingClone { source: of, epoch, file, offset: at, snapshot, begun_ns });
        let to = self.place_fork(to, primary, members);
        Ok(MasterReply::Clone { of: self.config(of)?, to })
    }

    /// Ends a clone. With a length, all replicas have created the fork, and it is added to its file if
    /// nothing has changed that it depends on. Without a length, the clone has failed.
    pub(crate) fn end_clone(&mut self, to: ChunkHandle, length: Option<u64>) -> Answer<MasterReply> {
        let clone = self.clones.remove(&to).ok_or_else(|| Refusal::new(Code::NoSuchChunk, to))?;
        let Some(length) = length else {
            self.snapshots.discard_fork(to, &mut self.removals);
            return Ok(MasterReply::Done);
        };
        if let Err(refusal) = self.check_finished_clone(&clone, length) {
            self.snapshots.discard_fork(to, &mut self.removals);
            return Err(refusal);
        }
        self.snapshots.take_fork_stores(to);
        let PendingClone { source: of, file, .. } = clone;
        let of = self.chunks[&of].clone();
        let epoch = Epoch::first(self.generation);
        self.remove_empty_last_chunk(file);
        self.chunks.put(to, crate::Chunk { epoch, file, length: 0, sealed: false, ..of });
        self.push_part(file, to, 0);
        self.set_length(to, length, true);
        self.on_writer_seen(file);
        let index = self.tree.file(file).expect("a part was just added").parts().len() - 1;
        Ok(MasterReply::Chunk(self.chunk_info(file, index)?))
    }

    /// Removes the last chunk of a file if it was sealed while it was empty.
    fn remove_empty_last_chunk(&mut self, file: FileId) {
        let parts = self.tree.file(file).expect("`takes_clone` found the file").parts();
        let count = parts.len();
        let Some(empty) = parts.last().filter(|p| p.length == 0).map(|p| p.handle) else { return };
        let mut inode = self.tree.inodes()[&file].clone();
        inode.file_mut().truncate_parts(count - 1, None);
        self.tree.put_file(file, inode);
        self.release_chunk(empty);
    }

    /// Checks that the fork of a clone may be added to its file.
    fn check_finished_clone(&self, clone: &PendingClone, length: u64) -> Answer<()> {
        let PendingClone { source: of, epoch, file, offset: at, snapshot, .. } = clone;
        let has_same_epoch = self.chunks.get(of).is_some_and(|chunk| chunk.epoch == *epoch);
        require(has_same_epoch && *snapshot == self.last_snapshot(), Code::StaleEpoch, of)?;
        require(length != 0 && length <= CHUNK_BYTES_MAX, Code::BadArgument, "a chunk has 1 byte to 64 MiB")?;
        let is_truncated = self.chunks[of].sealed && self.chunks[of].length < length;
        let is_refused = is_truncated && self.rules.has(Feature::TruncationEndsClone);
        require(!is_refused, Code::BeyondEnd, format_args!("{of} was truncated"))?;
        self.check_clone_target(*file, *at, length)
    }

    /// Checks that a file ends at `at` with a sealed chunk or a hole, and may grow by `length`.
    fn check_clone_target(&self, file: FileId, at: u64, length: u64) -> Answer<()> {
        let body = self.tree.file(file).ok_or(Code::NoSuchFileId)?;
        if self.tree.inodes()[&file].has_open_chunk || body.length() != at || length > i64::MAX as u64 - at {
            let about = format!("the file has {} bytes, not {at}", body.length());
            return Err(Refusal::new(Code::WrongChunkIndex, about));
        }
        self.may_grow(file, Totals::of_bytes(length))
    }

    pub(crate) fn drop_clones(&mut self) {
        for (to, _) in std::mem::take(&mut self.clones) {
            self.snapshots.discard_fork(to, &mut self.removals);
        }
    }

    /// Drops clones that were not finished in time (`CLONE_MS`).
    pub(crate) fn expire_clones(&mut self, budget: u32) {
        for _ in 0..budget {
            let Some(to) = self.expired_clone() else { return };
            self.clones.remove(&to);
            self.snapshots.discard_fork(to, &mut self.removals);
        }
    }

    /// The oldest clone, if it has expired. Handles increase, so it is the one with the lowest handle.
    pub(crate) fn expired_clone(&self) -> Option<ChunkHandle> {
        let (to, clone) = self.clones.get_min()?;
        (clone.begun_ns + CLONE_MS * 1_000_000 < self.clock_ns).then_some(*to)
    }
}
