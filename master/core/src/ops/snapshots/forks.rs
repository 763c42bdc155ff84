//! Forks the chunks that snapshots need before they are written, and deletes chunks when nothing needs them.

use super::SnapshotOps;
use crate::{Answer, Chunk};
use common::wire::ChunkConfig;
use common::wire::chunk_master::StoreReply;
use common::{ChunkHandle, Code, Epoch, Feature, Refusal, StoreId};

impl SnapshotOps<'_> {
    /// Deletes a chunk. Its stores get the instruction to delete their copies until they confirm it.
    fn delete_chunk(&mut self, handle: ChunkHandle) {
        if !self.storage.chunks().contains_key(&handle) {
            return;
        }
        self.storage.remove_chunk(handle);
        self.history.snapshots_mut().end_forks_of(handle, self.storage.removals_mut());
    }

    pub(super) fn drop_clones(&mut self) {
        for (to, _) in self.history.take_all_clones() {
            self.history.snapshots_mut().discard_fork(to, self.storage.removals_mut());
        }
    }

    /// Drops clones that were not finished in time (`CLONE_MS`).
    pub(crate) fn expire_clones(&mut self, budget: u32) {
        for _ in 0..budget {
            let Some(to) = self.history.expired_clone(self.step) else { return };
            self.history.take_clone(to);
            self.history.snapshots_mut().discard_fork(to, self.storage.removals_mut());
        }
    }

    /// Releases a chunk that the live tree no longer needs. It stays if a snapshot needs it.
    pub(crate) fn release_chunk(&mut self, handle: ChunkHandle) {
        match self.history.snapshots().latest_needing(handle, self.storage.chunks()) {
            Some(number) => self.history.snapshots_mut().keep_chunk(number, handle, self.storage.chunks()),
            None => self.delete_chunk(handle),
        }
    }

    /// A primary is about to write to a chunk: says whether it has to fork the chunk first. If not, the
    /// answer is valid until the next snapshot.
    pub(crate) fn begin_fork(&mut self, handle: ChunkHandle, epoch: Epoch) -> Answer<StoreReply> {
        let snapshot = self.history.last_snapshot();
        let chunk = self.storage.chunks().find(handle)?;
        if chunk.epoch != epoch || chunk.code().is_some() {
            return self.storage.config_for_store(handle);
        }
        let members = self.storage.chunks().holders(chunk).replicas().to_vec();
        let primary = chunk.primary;
        self.refuse_write_if_dropped(handle)?;

        if self.history.snapshots().latest_needing(handle, self.storage.chunks()).is_none() {
            self.history.snapshots_mut().abandon_fork(handle, self.storage.removals_mut());
            // The snapshot that needed the whole chunk is gone, so the file's truncation now applies to the
            // chunk. The primary has to learn that before it asks again.
            if let Some(length) = self.contents().truncated_length(handle) {
                self.storage.chunks_mut().change(handle, |chunk| chunk.length = length);
                if self.step.has(Feature::Erasure) {
                    // A truncation of a coded chunk was acknowledged before this point. Start a new epoch, so
                    // that a primary that misses this reply is not allowed to write on its retry.
                    self.storage.attempts_mut().cancel(handle);
                    self.storage.abandon_job(handle);
                    self.storage.chunks_mut().change(handle, |chunk| chunk.epoch = epoch.next());
                }
                return self.storage.config_for_store(handle);
            }
            return Ok(StoreReply::Fork { to: None, snapshot });
        }

        let to = self.history.snapshots().pending_fork_in(handle, epoch).unwrap_or_else(|| {
            self.history.snapshots_mut().abandon_fork(handle, self.storage.removals_mut());
            let to = self.storage.chunks_mut().allocate_handle();
            self.history.snapshots_mut().begin_fork(handle, epoch, to);
            to
        });
        Ok(StoreReply::Fork { to: Some(self.place_fork(to, primary, members)), snapshot })
    }

    /// Refuses writes to a chunk that no file has any more. The writer does not know yet that its file was
    /// truncated. Snapshots since then contain the file without this chunk.
    fn refuse_write_if_dropped(&mut self, handle: ChunkHandle) -> Answer<()> {
        if self.contents().part_of(handle).is_some() {
            return Ok(());
        }
        self.history.snapshots_mut().abandon_fork(handle, self.storage.removals_mut());
        Err(Refusal::new(Code::NoSuchChunk, handle))
    }

    /// Records that these stores may create the fork `to`, and returns its configuration.
    pub(crate) fn place_fork(
        &mut self,
        to: ChunkHandle,
        primary: StoreId,
        members: Vec<StoreId>,
    ) -> ChunkConfig {
        self.history.snapshots_mut().add_fork_stores(to, &members);
        let epoch = Epoch::first(self.step.generation);
        ChunkConfig { handle: to, epoch, primary, members, sealed: None, wait_ms: 0 }
    }

    /// All replicas have created the fork durably, and nothing was written meanwhile. So it replaces the
    /// chunk in the snapshots. The chunk gets a new epoch, so that clients which read it for a snapshot have
    /// to ask again.
    pub(crate) fn end_fork(
        &mut self,
        handle: ChunkHandle,
        epoch: Epoch,
        to: ChunkHandle,
        length: u64,
    ) -> Answer<StoreReply> {
        let chunk = self.storage.chunks().find(handle)?;
        if chunk.epoch != epoch || self.history.snapshots().pending_fork_in(handle, epoch) != Some(to) {
            return self.storage.config_for_store(handle);
        }
        let mut chunk = chunk.clone();
        self.refuse_write_if_dropped(handle)?;
        match self.history.snapshots().latest_needing(handle, self.storage.chunks()) {
            None => self.history.snapshots_mut().abandon_fork(handle, self.storage.removals_mut()),
            Some(number) => {
                let epoch = Epoch::first(self.step.generation);
                self.storage.chunks_mut().put(to, Chunk { epoch, length, sealed: true, ..chunk.clone() });
                self.history.snapshots_mut().complete_fork(handle, number, to, self.storage.chunks());
            }
        }
        chunk.length = self.contents().truncated_length(handle).unwrap_or(chunk.length);
        chunk.epoch = epoch.next();
        self.storage.chunks_mut().put(handle, chunk);
        self.storage.attempts_mut().cancel(handle);
        self.storage.abandon_job(handle);
        self.storage.config_for_store(handle)
    }

    /// Releases chunks of deleted snapshots, at most `budget`. Each passes to the next older snapshot that
    /// needs it, or is deleted.
    pub(crate) fn sweep_snapshots(&mut self, budget: u32) {
        for _ in 0..budget {
            let Some((number, handle)) = self.history.snapshots().leftover_chunk() else { return };
            if !self.history.snapshots_mut().pass_to_older_snapshot(number, handle, self.storage.chunks()) {
                self.delete_chunk(handle);
            }
        }
    }
}
