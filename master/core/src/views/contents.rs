//! Reads files together with their chunks: which chunks a file has, now or in a snapshot, and who needs a
//! chunk.

pub(crate) mod adoption;
mod cluster_size;
pub(crate) mod comparison;
pub(crate) mod crowded;
pub(crate) mod decisions;
mod freed;
mod space;
pub(crate) mod survey;
pub(crate) mod tiers;
mod walk;

use crate::tree::inode::{FilePart, Inode};
use crate::{Answer, Body, Chunk, History, Namespace, Step, Storage, Trees};
use common::limits::LAYOUT_PAGE_MAX;
use common::wire::ChunkConfig;
use common::wire::client_master::{Attr, ChunkInfo, ChunkReport, MasterReply};
use common::{ChunkHandle, Code, Epoch, FileId, Refusal, StoreId};

/// Reads files together with their chunks and stores.
#[derive(Clone, Copy)]
pub struct Contents<'s> {
    pub(crate) namespace: &'s Namespace,
    pub(crate) storage: &'s Storage,
    pub(crate) history: &'s History,
    pub(crate) step: Step,
}

impl<'s> Contents<'s> {
    /// A report on a chunk from the replicated state. The leader adds `lacking`.
    pub fn explain_chunk(self, handle: ChunkHandle) -> Answer<ChunkReport> {
        let config = self.storage.config(handle)?;
        let chunk = &self.storage.chunks()[&handle];
        let stay = self.storage.staying_stores(handle, chunk);
        Ok(ChunkReport {
            want: self.storage.chunks().holders(chunk).full_redundancy() as u8,
            length: chunk.length,
            file: chunk.file,
            path: self.namespace.tree().path_of(chunk.file),
            kept: self.history.snapshots().snapshot_keeping(handle),
            fork_of: self.history.snapshots().origin_of(handle),
            forks: self.history.snapshots().forks_of(handle),
            leaving: config.members.iter().copied().filter(|m| !stay.contains(m)).collect(),
            target: self
                .storage
                .repair(handle)
                .map(|r| r.target)
                .or_else(|| self.storage.jobs().get(&handle)?.rebuild_target()),
            old: self.storage.removals().old_copies_of(handle),
            unconfirmed: self
                .storage
                .removals()
                .unconfirmed_stores(handle)
                .into_iter()
                .map(|(store, _)| store)
                .collect(),
            lacking: None,
            config,
        })
    }

    /// Panics unless files and their chunks agree.
    pub(crate) fn check_files(self) {
        for (id, inode) in self.namespace.tree().inodes().iter() {
            let Body::File(file) = &inode.body else { continue };
            let open = |h| self.storage.chunks().get(&h).is_some_and(|c| !c.sealed);
            let last = file.parts().last().is_some_and(|p| open(p.handle));
            assert_eq!(inode.has_open_chunk, last, "{id}: `open` is wrong");
            for part in file.parts() {
                if part.handle != ChunkHandle::HOLE {
                    assert_eq!(self.storage.chunks()[&part.handle].file, id);
                }
            }
        }
    }

    /// A reply with the attributes and, for a file, its last chunk if that is open or the only one.
    pub(crate) fn attr_and_chunk(self, attr: Attr) -> MasterReply {
        let chunk = self.last_chunk(&attr);
        MasterReply::AttrAndChunk { attr, chunk }
    }

    /// The last chunk of a live file, if that is open or the only one.
    pub(crate) fn last_chunk(self, attr: &Attr) -> Option<ChunkInfo> {
        let is_included = attr.file.snapshot_and_file().0 == 0 && (attr.open.is_some() || attr.count == 1);
        let file = self.namespace.tree().file(attr.file).filter(|_| is_included)?;
        self.chunk_info(attr.file, file.parts().len() - 1).ok()
    }

    /// A page of a file's chunks.
    pub fn layout(self, id: FileId, from: u32, limit: u32) -> Answer<MasterReply> {
        let gone = || Refusal::new(Code::NoSuchFileId, id);
        let (tree, inner) = self.trees().tree_of(id).ok_or_else(gone)?;
        let file = tree.file(inner).ok_or_else(gone)?;
        let number = id.snapshot_and_file().0;
        let open = self.open_chunk_in(number, &tree.inodes()[&inner]);

        let count = file.parts().len();
        let from = (from as usize).min(count);
        let to = (from + limit.clamp(1, LAYOUT_PAGE_MAX) as usize).min(count);
        let mut start: u64 = file.parts()[..from].iter().map(|p| p.length).sum();

        let mut chunks = vec![];
        for (at, part) in file.parts()[from..to].iter().enumerate() {
            let index = from + at;
            let handle = self.history.chunk_as_of(number, part.handle);
            let mut info = self.part_info(&FilePart { handle, ..*part }, index, start)?;
            if number > 0 {
                match open.filter(|_| index + 1 == count) {
                    Some((_, chunk)) => info.length = chunk.length,
                    // The length at the time of the snapshot: the chunk may have been truncated since.
                    None => info.config.sealed = Some(part.length),
                }
            }
            chunks.push(info);
            start += part.length;
        }
        Ok(MasterReply::Layout { chunks, count: count as u32 })
    }

    pub(crate) fn chunk_info(self, id: FileId, index: usize) -> Answer<ChunkInfo> {
        let file = self.namespace.tree().file(id).ok_or(Code::NoSuchFileId)?;
        let start = file.length() - file.parts()[index..].iter().map(|p| p.length).sum::<u64>();
        self.part_info(&file.parts()[index], index, start)
    }

    fn part_info(self, part: &FilePart, index: usize, start: u64) -> Answer<ChunkInfo> {
        let config = match part.handle {
            ChunkHandle::HOLE => ChunkConfig {
                handle: ChunkHandle::HOLE,
                epoch: Epoch(0),
                primary: StoreId(0),
                members: vec![],
                sealed: Some(part.length),
                wait_ms: 0,
            },
            handle => self.storage.config(handle)?,
        };
        Ok(ChunkInfo { index: index as u32, length: part.length, config, start })
    }

    /// The present state of the last chunk of a file that is open, or was when a snapshot was taken.
    pub(crate) fn open_chunk_in(self, number: u64, inode: &Inode) -> Option<(ChunkHandle, &'s Chunk)> {
        let Body::File(file) = &inode.body else { return None };
        let last = file.parts().last().filter(|_| inode.has_open_chunk)?;
        let handle = self.history.chunk_as_of(number, last.handle);
        Some((handle, self.storage.chunks().get(&handle)?))
    }

    /// Whether a snapshot needs a chunk of the live tree unchanged.
    pub fn snapshot_needs(self, handle: ChunkHandle) -> bool {
        self.history.snapshots().latest_needing(handle, self.storage.chunks()).is_some()
            || self.history.snapshots().is_forking(handle)
    }

    /// Whether a primary has to do something before its first write to a chunk since the latest snapshot:
    /// fork the chunk, or take note that it was truncated or removed.
    pub fn is_fork_due(self, handle: ChunkHandle) -> bool {
        self.snapshot_needs(handle) || self.part_of(handle).is_none_or(|part| self.is_truncated(part))
    }

    /// How much of a chunk its file still uses, if that is less than the chunk's length: the file was
    /// truncated while a snapshot needed the whole chunk.
    pub(crate) fn truncated_length(self, handle: ChunkHandle) -> Option<u64> {
        self.part_of(handle).filter(|part| self.is_truncated(part)).map(|part| part.length)
    }

    fn is_truncated(self, part: &FilePart) -> bool {
        self.storage
            .chunks()
            .get(&part.handle)
            .is_some_and(|chunk| chunk.sealed && part.length < chunk.length)
    }

    /// The entry for a chunk in its file's list. The search begins at the end, where files grow.
    pub(crate) fn part_of(self, handle: ChunkHandle) -> Option<&'s FilePart> {
        let file = self.namespace.tree().file(self.storage.chunks().get(&handle)?.file)?;
        file.parts().iter().rev().find(|part| part.handle == handle)
    }

    fn trees(self) -> Trees<'s> {
        Trees { namespace: self.namespace, history: self.history, step: self.step }
    }
}
