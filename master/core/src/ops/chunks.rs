//! Gives files their chunks. Both a chunk and its file record its length, and the changes here keep them in
//! agreement.

mod adoption;
mod coding;
mod holes;

use crate::state::namespace::quota::admission::QuotaDemand;
use crate::state::storage::placement::PlacementHint;
use crate::state::storage::stores::fullness::FillLimit;
use crate::tree::inode::{Body, Inode};
use crate::tree::totals::Totals;
use crate::{Answer, Contents, History, Namespace, Step, Storage, require};
use common::limits::CHUNK_BYTES_MAX;
use common::wire::chunk_master::StoreReply;
use common::wire::client_master::{MasterReply, Policy};
use common::{ChunkHandle, Code, Epoch, Feature, FileId};

pub(crate) fn require_sealed(is_sealed: bool) -> Answer<()> {
    require(is_sealed, Code::WrongChunkIndex, "the last chunk is not sealed")
}

/// Changes a file and its chunks together.
pub(crate) struct ChunkOps<'a> {
    pub(crate) namespace: &'a mut Namespace,
    pub(crate) storage: &'a mut Storage,
    pub(crate) history: &'a History,
    pub(crate) step: Step,
}

impl ChunkOps<'_> {
    /// Seals a chunk, so that its length is final. If it is sealed already, it keeps its length.
    pub(crate) fn seal(&mut self, handle: ChunkHandle, epoch: Epoch, length: u64) -> Answer<StoreReply> {
        let chunk = self.storage.chunks().find(handle)?;
        if !chunk.sealed {
            require(chunk.epoch == epoch, Code::StaleEpoch, handle)?;
            require(length <= CHUNK_BYTES_MAX, Code::BadArgument, "a chunk has at most 64 MiB")?;
            self.set_length(handle, length, true);
        }
        self.storage.config_for_store(handle)
    }

    /// Sets a chunk's length, in the chunk and in its file.
    pub(crate) fn set_length(&mut self, handle: ChunkHandle, length: u64, sealed: bool) {
        let mut chunk = self.storage.chunks()[&handle].clone();
        chunk.length = length;
        chunk.sealed |= sealed;
        let file = chunk.file;
        self.storage.chunks_mut().put(handle, chunk);
        if self.namespace.tree().inodes().contains_key(&file) {
            self.namespace.tree_mut().change_file(file, |inode| inode.set_length(handle, length, sealed));
        }
    }

    /// Creates an unnamed file, and its first chunk if requested. If the chunk is refused, the file and any
    /// newly interned policy are removed again.
    pub(crate) fn new_file_with_chunk(
        &mut self,
        mut inode: Inode,
        policy: Policy,
        chunk: Option<PlacementHint>,
    ) -> Answer<FileId> {
        let policies = self.namespace.file_policies().len();
        inode.policy = self.namespace.file_policies_mut().intern(policy);
        let id = self.namespace.new_inode(inode);
        let Err(refusal) = self.ensure_first_chunk(id, chunk) else { return Ok(id) };
        self.namespace.tree_mut().remove_inode(id);
        if self.step.has(Feature::RefusalsChangeNothing) {
            self.namespace.give_back_inode_id(id);
            self.namespace.file_policies_mut().undo_intern(policies);
        }
        Err(refusal)
    }

    /// Gives a file its first chunk if one is wanted and it has none.
    pub(crate) fn ensure_first_chunk(&mut self, id: FileId, chunk: Option<PlacementHint>) -> Answer<()> {
        let Some(chunk) = chunk else { return Ok(()) };
        let Body::File(file) = &self.namespace.tree().inodes()[&id].body else {
            return Err(Code::BadArgument.into());
        };
        if !file.parts().is_empty() {
            return Ok(());
        }
        let demand = QuotaDemand::new(Totals::NOTHING, Totals::NEW_CHUNK);
        let handle = self.new_chunk_for(id, demand, chunk, FillLimit::Ordinary)?;
        self.namespace.push_part(self.step, id, handle, 0);
        Ok(())
    }

    /// Creates a chunk for a file if its quotas allow `demand`, but does not add it to the file yet.
    pub(crate) fn new_chunk_for(
        &mut self,
        id: FileId,
        demand: QuotaDemand,
        hint: PlacementHint,
        room: FillLimit,
    ) -> Answer<ChunkHandle> {
        let policy = self.namespace.stamp_of(self.namespace.tree(), id).clone();
        self.namespace.quotas().check_inode(self.step, id, demand)?;
        self.storage.new_chunk(self.step, id, &policy, hint, room)
    }

    /// Seals the last chunk so that the file has this length. The caller has checked `may_have_length`.
    pub(crate) fn declare_length(&mut self, file: FileId, length: u64) {
        if let Some((last, start)) =
            self.namespace.tree().last_part(file).filter(|(last, _)| last.handle != ChunkHandle::HOLE)
        {
            self.set_length(last.handle, length - start, true);
        }
    }

    pub(crate) fn add_chunk(
        &mut self,
        id: FileId,
        index: u32,
        declare: Option<u64>,
        hint: PlacementHint,
    ) -> Answer<MasterReply> {
        let file = self.namespace.tree().file(id).ok_or(Code::NoSuchFileId)?;
        let count = file.parts().len();
        if (index as usize) < count {
            return Ok(MasterReply::Chunk(self.contents().chunk_info(id, index as usize)?));
        }
        let about = format_args!("the file has {count} chunks, not {index}");
        require(index as usize == count, Code::WrongChunkIndex, about)?;

        let mut minus = Totals::NOTHING;
        let mut plus = Totals::NEW_CHUNK;
        let mut declared = None;
        if let Some(last) = file.parts().last().copied().filter(|p| p.handle != ChunkHandle::HOLE) {
            let chunk = &self.storage.chunks()[&last.handle];
            match declare {
                Some(length) if !chunk.sealed && length <= CHUNK_BYTES_MAX => {
                    if !self.step.has(Feature::RefusalsChangeNothing) {
                        self.set_length(last.handle, length, true);
                    } else {
                        declared = Some((last.handle, length));
                        minus = Totals::of_bytes(last.length);
                        plus = Totals::of_bytes(length + 1);
                    }
                }
                _ => require_sealed(chunk.sealed)?,
            }
        }

        let handle = self.new_chunk_for(id, QuotaDemand::new(minus, plus), hint, FillLimit::Ordinary)?;
        if let Some((last, length)) = declared {
            self.set_length(last, length, true);
        }
        self.namespace.push_part(self.step, id, handle, 0);
        self.namespace.on_writer_seen(self.step, id);
        Ok(MasterReply::Chunk(self.contents().chunk_info(id, count)?))
    }

    pub(crate) fn report_length(
        &mut self,
        handle: ChunkHandle,
        length: u64,
        now: i64,
    ) -> Answer<MasterReply> {
        // The chunk may survive only in a snapshot, without its file.
        if let Some(file) =
            self.grow_chunk(handle, length)?.filter(|file| self.namespace.tree().inodes().contains_key(file))
        {
            self.namespace.tree_mut().touch(file, now, now);
        }
        Ok(MasterReply::Done)
    }

    /// Raises the recorded length of an open chunk to `length`. Returns the chunk's file if the length grew.
    pub(crate) fn grow_chunk(&mut self, handle: ChunkHandle, length: u64) -> Answer<Option<FileId>> {
        let chunk = self.storage.chunks().find(handle)?;
        let file = chunk.file;
        let grows = !chunk.sealed && length > chunk.length && length <= CHUNK_BYTES_MAX;
        if grows {
            self.set_length(handle, length, false);
        }
        Ok(grows.then_some(file))
    }

    /// Adds a hole at the end of a file that is shorter than `length`.
    pub(crate) fn extend(&mut self, id: FileId, length: u64, now: i64) -> Answer<MasterReply> {
        let file = self.namespace.tree().file(id).ok_or(Code::NoSuchFileId)?;
        let is_valid = (1..=i64::MAX as u64).contains(&length);
        require(is_valid, Code::BadArgument, "a file is extended to 1 to 2^63 - 1 bytes")?;
        let missing = length.saturating_sub(file.length());
        if missing > 0 {
            // Only the primary knows how long an open chunk is.
            require_sealed(!self.namespace.tree().inodes()[&id].has_open_chunk)?;
            self.namespace.quotas().check_growth(self.step, id, Totals::of_bytes(missing))?;
            self.namespace.push_part(self.step, id, ChunkHandle::HOLE, missing);
            self.namespace.tree_mut().touch(id, now, now);
        }
        let last = self.namespace.tree().file(id).expect("just seen").parts().len() - 1;
        Ok(MasterReply::Chunk(self.contents().chunk_info(id, last)?))
    }

    fn contents(&self) -> Contents<'_> {
        let Self { namespace, storage, history, step } = self;
        Contents { namespace, storage, history, step: *step }
    }
}
