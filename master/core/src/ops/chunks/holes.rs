//! Holes of files: parts without a chunk that read as zeros. They are added at the end, filled when a client
//! writes to them, and replace whole chunks that are punched out. A part of a chunk never becomes a hole: all
//! replicas would have to free it as of the same moment, which needs an operation of its own in the data
//! path. With smaller chunks, punching frees more.

use super::ChunkOps;
use crate::state::namespace::quota::admission::QuotaDemand;
use crate::state::storage::placement::PlacementHint;
use crate::state::storage::stores::fullness::FillLimit;
use crate::tree::totals::Totals;
use crate::{Answer, require};
use common::limits::CHUNK_BYTES_MAX;
use common::wire::client_master::MasterReply;
use common::{ChunkHandle, Code, Feature, FileId};

impl ChunkOps<'_> {
    pub(crate) fn add_hole(&mut self, id: FileId, index: u32, length: u64) -> Answer<MasterReply> {
        let file = self.namespace.tree().file(id).ok_or(Code::NoSuchFileId)?;
        let count = file.parts().len();
        let last_open = file
            .parts()
            .last()
            .is_some_and(|p| self.storage.chunks().get(&p.handle).is_some_and(|c| !c.sealed));
        let fits = index as usize == count && !last_open && length <= i64::MAX as u64 - file.length();
        require(fits, Code::WrongChunkIndex, format_args!("the file has {count} chunks, not {index}"))?;
        self.namespace.quotas().check_growth(self.step, id, Totals::of_bytes(length))?;
        self.namespace.push_part(self.step, id, ChunkHandle::HOLE, length);
        Ok(MasterReply::Chunk(self.contents().chunk_info(id, count)?))
    }

    pub(crate) fn fill_hole(
        &mut self,
        id: FileId,
        offset: u64,
        hint: PlacementHint,
        now: i64,
    ) -> Answer<MasterReply> {
        let file = self.namespace.tree().file(id).ok_or(Code::NoSuchFileId)?;
        let mut start = 0;
        let index = file.parts().iter().position(|part| {
            start += part.length;
            offset < start
        });
        let Some(index) = index else { return self.add_chunk_behind_hole(id, offset, hint, now) };

        let hole = file.parts()[index];
        start -= hole.length;
        if hole.handle != ChunkHandle::HOLE {
            return Ok(MasterReply::Chunk(self.contents().chunk_info(id, index)?));
        }

        let policy = self.namespace.stamp_of(self.namespace.tree(), id).clone();
        let whole = policy.chunk_bytes.unwrap_or(CHUNK_BYTES_MAX);
        let from = (offset / whole * whole).max(start);
        let to = (offset / whole * whole + whole).min(start + hole.length);
        let handle = self.storage.new_chunk(self.step, id, &policy, hint, FillLimit::Ordinary)?;

        let mut inode = self.namespace.tree().inodes()[&id].clone();
        inode.file_mut().fill_hole(index, handle, from - start, to - from);
        self.namespace.tree_mut().put_inode(id, inode);
        self.namespace.clear_object_metadata_if_tagged(self.step, id);
        self.namespace.tree_mut().on_data_changed(id);
        self.storage.chunks_mut().change(handle, |chunk| {
            chunk.length = to - from;
            chunk.sealed = true;
        });

        let index = index + usize::from(from > start);
        Ok(MasterReply::Chunk(self.contents().chunk_info(id, index)?))
    }

    /// Adds a hole up to `offset` and an open chunk there, for a write beyond the end of a file. This is one
    /// step, so that a write that finds no space leaves the length unchanged.
    fn add_chunk_behind_hole(
        &mut self,
        id: FileId,
        offset: u64,
        hint: PlacementHint,
        now: i64,
    ) -> Answer<MasterReply> {
        let file = self.namespace.tree().file(id).ok_or(Code::NoSuchFileId)?;
        let gap = offset - file.length();
        let index = file.parts().len() + 1;
        // Only the primary knows how long an open chunk is.
        let is_possible =
            gap > 0 && offset < i64::MAX as u64 && !self.namespace.tree().inodes()[&id].has_open_chunk;
        let about = "the offset lies beyond the end of the file";
        require(is_possible && self.step.has(Feature::FillsBeyondEnd), Code::BeyondEnd, about)?;

        let demand = QuotaDemand::new(Totals::NOTHING, Totals::of_bytes(gap + 1));
        let handle = self.new_chunk_for(id, demand, hint, FillLimit::Ordinary)?;
        self.namespace.push_part(self.step, id, ChunkHandle::HOLE, gap);
        self.namespace.push_part(self.step, id, handle, 0);
        self.namespace.tree_mut().touch(id, now, now);
        self.namespace.on_writer_seen(self.step, id);
        Ok(MasterReply::Chunk(self.contents().chunk_info(id, index)?))
    }
}
