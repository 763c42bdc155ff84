//! Files: how they are created, and get their chunks and length.

use super::permissions;
use crate::chunks::placement::PlacementHint;
use crate::namespace::quota::admission::QuotaDemand;
use crate::namespace::quota::credit::Destination;
use crate::namespace::unnamed::UnnamedReason;
use crate::stores::fullness::FillLimit;
use crate::tree::inode::{Body, FilePart, Inode};
use crate::tree::totals::Totals;
use crate::tree::{refuse, require_at, route};
use crate::{Answer, Metadata, require};
use common::limits::CHUNK_BYTES_MAX;
use common::wire::client_master::{KEEP_ATTRIBUTES, MasterReply, Owner, Policy, WriteReport};
use common::wire::path::entry_path;
use common::{ChunkHandle, ClientId, Code, Feature, FileId, Refusal};

/// The mode and owner that a request gives a file. `mode` can contain flags besides the permission bits.
#[derive(Clone, Copy)]
pub(crate) struct ModeAndOwner {
    pub mode: u32,
    pub owner: Owner,
}

fn require_sealed(is_sealed: bool) -> Answer<()> {
    require(is_sealed, Code::WrongChunkIndex, "the last chunk is not sealed")
}

impl Metadata {
    pub(crate) fn create(
        &mut self,
        path: &[u8],
        ModeAndOwner { mode, owner }: ModeAndOwner,
        exclusive: bool,
        parents: bool,
        chunk: Option<PlacementHint>,
        now: i64,
    ) -> Answer<MasterReply> {
        let (parent, name) = self.parent_of(path, parents, now)?;
        let id = match self.tree.child(parent, &name) {
            Some(_) if exclusive => return refuse(Code::Exists, path),
            Some(id) if self.tree.is_directory(id) => return refuse(Code::IsADirectory, path),
            Some(id) => id,
            None => {
                let more = if chunk.is_some() { Totals::NEW_FILE } else { Totals::of_entries(1) };
                self.within_quotas(parent, Totals::NOTHING, more, |_| false)?;
                let inode =
                    Inode::file(permissions(mode), now, 0).with_owner(owner, &self.tree.inodes()[&parent]);
                let id = self.new_file_with_chunk(inode, self.tree.policy_of(parent), chunk)?;
                self.tree.link(parent, name, id, now);
                self.inherit_acl(parent, id);
                id
            }
        };
        self.ensure_first_chunk(id, chunk)?;
        self.attr_and_last_chunk(id)
    }

    /// Creates the unnamed file for a put to `path`. A writer that announces a length, even 0, must keep the
    /// file alive by renewals.
    pub(crate) fn begin_put(
        &mut self,
        path: &[u8],
        announced: Option<u64>,
        chunk: Option<PlacementHint>,
        now: i64,
    ) -> Answer<MasterReply> {
        let policy = self.stamp_for_put(path)?;
        let route = route(path)?;
        let destination = Destination::new(&self.tree, route.from, &route.names);
        self.check_new_put_quotas(&destination, announced.unwrap_or(0))?;
        let id = self.new_file_with_chunk(Inode::file(0o600, now, 0), policy, chunk)?;
        self.unnamed.put(id, self.clock_ns, announced.map_or(UnnamedReason::Upload, |_| UnnamedReason::Put));
        self.charge_put(id, destination, announced.unwrap_or(0));
        self.on_writer_seen(id);
        self.attr_and_last_chunk(id)
    }

    /// Creates a file with the policy of a directory, for a name that is not known yet.
    pub(crate) fn reserve_file(&mut self, like: &[u8], hint: PlacementHint, now: i64) -> Answer<MasterReply> {
        let policy = self.stamp_for_put(like)?;
        let id = self.new_file_with_chunk(Inode::file(0o600, now, 0), policy, Some(hint))?;
        self.unnamed.put(id, self.clock_ns, UnnamedReason::Upload);
        self.attr_and_last_chunk(id)
    }

    /// Creates an unnamed file, and its first chunk if requested. If the chunk is refused, the file and any
    /// newly interned policy are removed again.
    fn new_file_with_chunk(
        &mut self,
        mut inode: Inode,
        policy: Policy,
        chunk: Option<PlacementHint>,
    ) -> Answer<FileId> {
        let policies = self.file_policies.len();
        inode.policy = self.file_policies.intern(policy);
        let id = self.new_inode(inode);
        let Err(refusal) = self.ensure_first_chunk(id, chunk) else { return Ok(id) };
        self.tree.remove_inode(id);
        if self.rules.has(Feature::RefusalsChangeNothing) {
            self.next_file = id.0;
            self.file_policies.undo_intern(policies);
        }
        Err(refusal)
    }

    /// Gives a file its first chunk if one is wanted and it has none.
    fn ensure_first_chunk(&mut self, id: FileId, chunk: Option<PlacementHint>) -> Answer<()> {
        let Some(chunk) = chunk else { return Ok(()) };
        let Body::File(file) = &self.tree.inodes()[&id].body else { return Err(Code::BadArgument.into()) };
        if !file.parts().is_empty() {
            return Ok(());
        }
        let demand = QuotaDemand::new(Totals::NOTHING, Totals::NEW_CHUNK);
        let handle = self.new_chunk_for(id, demand, chunk, FillLimit::Ordinary)?;
        self.push_part(id, handle, 0);
        Ok(())
    }

    /// Creates a chunk for a file if its quotas allow `demand`, but does not add it to the file yet.
    pub(super) fn new_chunk_for(
        &mut self,
        id: FileId,
        demand: QuotaDemand,
        hint: PlacementHint,
        room: FillLimit,
    ) -> Answer<ChunkHandle> {
        let policy = self.stamp_of(&self.tree, id).clone();
        self.check_inode_quotas(id, demand)?;
        self.new_chunk(id, &policy, hint, room)
    }

    pub(crate) fn push_part(&mut self, id: FileId, handle: ChunkHandle, length: u64) {
        self.clear_object_metadata_if_tagged(id);
        self.tree.change_file(id, |inode| inode.push(handle, length));
    }

    pub(crate) fn may_grow(&self, id: FileId, more: Totals) -> Answer<()> {
        self.check_inode_quotas(id, QuotaDemand::new(Totals::NOTHING, more))
    }

    fn attr_and_last_chunk(&self, id: FileId) -> Answer<MasterReply> {
        let last = self.tree.file(id).and_then(|file| file.parts().len().checked_sub(1));
        let chunk = last.map(|index| self.chunk_info(id, index)).transpose()?;
        Ok(MasterReply::AttrAndChunk { attr: self.attr(id), chunk })
    }

    #[expect(clippy::too_many_arguments, reason = "the fields of one mutation")]
    pub(crate) fn publish(
        &mut self,
        file: FileId,
        path: &[u8],
        length: u64,
        ModeAndOwner { mode, owner }: ModeAndOwner,
        mtime_ns: i64,
        parents: bool,
        now: i64,
    ) -> Answer<MasterReply> {
        let can_be_named = self.tree.file(file).is_some() && self.unnamed.can_be_named(file);
        require_at(can_be_named, Code::NoSuchFileId, path)?;
        require_at(self.may_have_length(file, length), Code::BadArgument, path)?;
        let (parent, name) = self.parent_of(path, parents, now)?;
        let old = self.tree.child(parent, &name);
        require_at(old.is_none_or(|old| !self.tree.is_directory(old)), Code::IsADirectory, path)?;
        let minus = old.map_or(Totals::NOTHING, |old| self.quota_cost(old));
        let keeps = self.rules.has(Feature::KeepAttributes) && mode & KEEP_ATTRIBUTES != 0;
        let rewritten = old.filter(|old| keeps && self.tree.file(*old).is_some());
        let counted_in = rewritten.map_or(parent, |old| self.tree.inodes()[&old].parent);
        let attributes = rewritten.filter(|old| self.tree.has_xattrs(*old)).unwrap_or(file);
        let attributes = self.attribute_cost(self.tree.attribute_bytes(attributes));
        self.check_name_quotas(
            file,
            counted_in,
            minus,
            Totals { entries: 1, bytes: length.into() } + attributes,
        )?;
        self.declare_length(file, length);
        let mut inode = self.tree.inodes()[&file].clone();
        inode.mtime_ns = mtime_ns;
        inode.set_mode(permissions(mode));
        self.tree.put_inode(file, inode.with_owner(owner, &self.tree.inodes()[&parent]));
        let mut names = vec![(parent, name.clone())];
        // The old contents are deleted under one name, after they have lost the others.
        let mut last = (parent, name.clone());
        let mut last_path = path.to_vec();
        if let Some(old) = rewritten {
            names = self.tree.names_of(old, parent, &name);
            self.copy_attributes(file, old, owner);
            self.raise_replication(file, self.replication_floor(old));
            if let Some(other) = self.other_name_with_trash(parent, &names) {
                last = other.clone();
                last_path = entry_path(other.0, &other.1);
            }
            for (dir, other) in names.iter().filter(|other| **other != last) {
                self.tree.unlink(*dir, other, now);
            }
        }
        if old.is_some() {
            if self.rules.has(Feature::Replace) {
                self.delete_entry(last.0, &last.1, &last_path, now)
            } else {
                self.discard_entry(parent, &name, now)
            }
        }
        self.forget_unnamed(file);
        for (dir, name) in names {
            self.tree.link(dir, name, file, now);
        }
        if rewritten.is_none() {
            self.inherit_acl(parent, file);
        }
        Ok(MasterReply::Attr(self.attr(file)))
    }

    /// The name under which the trash keeps the old contents of a file, if a put replaces them through a
    /// directory that has no trash.
    fn other_name_with_trash<'a>(
        &self,
        through: FileId,
        names: &'a [(FileId, Vec<u8>)],
    ) -> Option<&'a (FileId, Vec<u8>)> {
        if !self.rules.has(Feature::TrashOfAnyPolicy) || self.keeps_deleted(through) {
            return None;
        }
        names.iter().find(|(at, _)| self.tree.is_live(*at) && self.tree.has_trash(*at))
    }

    /// Whether a writer's declared length is plausible. The masters know the lengths of all chunks but the
    /// last.
    pub(crate) fn may_have_length(&self, file: FileId, length: u64) -> bool {
        match self.tree.last_part(file) {
            Some((hole, start)) if self.rules.has(Feature::LongHoles) && hole.handle == ChunkHandle::HOLE => {
                length == start + hole.length
            }
            Some((_, start)) => length >= start && length - start <= CHUNK_BYTES_MAX,
            None => length == 0,
        }
    }

    /// Seals the last chunk so that the file has this length. The caller has checked `may_have_length`.
    pub(crate) fn declare_length(&mut self, file: FileId, length: u64) {
        if let Some((last, start)) =
            self.tree.last_part(file).filter(|(last, _)| last.handle != ChunkHandle::HOLE)
        {
            self.set_length(last.handle, length - start, true);
        }
    }

    /// Gives a file the owner, mode and extended attributes of the file that it replaces. As with write(2),
    /// the setuid and setgid bits are cleared unless the writer is root.
    fn copy_attributes(&mut self, file: FileId, old: FileId, writer: Owner) {
        const SET_ID_BITS: u16 = 0o6000;
        let Inode { uid, gid, .. } = self.tree.inodes()[&old];
        let mode = self.tree.inodes()[&old].mode();
        let mode = if writer.uid == 0 { mode } else { mode & !SET_ID_BITS };
        self.tree.change(file, |inode| {
            inode.uid = uid;
            inode.gid = gid;
            inode.set_mode(mode);
        });
        if let Some(xattrs) = self.tree.extras().get(&old).map(|extra| extra.xattrs.clone()) {
            self.tree.change_extra(file, |extra| extra.xattrs = xattrs);
            self.clear_object_metadata(file);
        }
    }

    pub(crate) fn add_chunk(
        &mut self,
        id: FileId,
        index: u32,
        declare: Option<u64>,
        hint: PlacementHint,
    ) -> Answer<MasterReply> {
        let file = self.tree.file(id).ok_or(Code::NoSuchFileId)?;
        let count = file.parts().len();
        if (index as usize) < count {
            return Ok(MasterReply::Chunk(self.chunk_info(id, index as usize)?));
        }
        let about = format_args!("the file has {count} chunks, not {index}");
        require(index as usize == count, Code::WrongChunkIndex, about)?;
        let mut minus = Totals::NOTHING;
        let mut plus = Totals::NEW_CHUNK;
        let mut declared = None;
        if let Some(last) = file.parts().last().copied().filter(|p| p.handle != ChunkHandle::HOLE) {
            let chunk = &self.chunks[&last.handle];
            match declare {
                Some(length) if !chunk.sealed && length <= CHUNK_BYTES_MAX => {
                    if !self.rules.has(Feature::RefusalsChangeNothing) {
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
        self.push_part(id, handle, 0);
        self.on_writer_seen(id);
        Ok(MasterReply::Chunk(self.chunk_info(id, count)?))
    }

    pub(crate) fn apply_write_report(&mut self, report: &WriteReport, by: Option<ClientId>, now: i64) {
        let Some(inode) =
            self.tree.inodes().get(&report.file).filter(|_| self.tree.file(report.file).is_some())
        else {
            return;
        };
        let mtime_ns = inode.mtime_ns;
        let ctime_ns = inode.ctime_ns;
        if !self.rules.has(Feature::WriterSetsTimes) {
            return crate::legacy::apply_write_report_v2(self, report, mtime_ns, now);
        }
        if let Some((handle, length)) = report.open {
            let _ = self.grow_chunk(handle, length);
        }
        if let Some(at_ns) = report.mtime_ns {
            self.clear_object_metadata_if_tagged(report.file);
            let (mtime_ns, later) = self.times_after_write(mtime_ns, ctime_ns, at_ns);
            let was_marked = self.overwriting.on_report(report.file, by, mtime_ns);
            self.tree.touch(report.file, mtime_ns, later.max(ctime_ns.saturating_add(was_marked.into())));
        }
    }

    /// Modification and change time of a file after a write at `at_ns`.
    pub(crate) fn times_after_write(&self, mtime_ns: i64, ctime_ns: i64, at_ns: i64) -> (i64, i64) {
        if self.rules.has(Feature::WritesRaiseTimes) {
            return common::time::after_write(mtime_ns, ctime_ns, at_ns);
        }
        crate::legacy::times_after_write_v9(mtime_ns, ctime_ns, at_ns)
    }

    pub(crate) fn report_length(
        &mut self,
        handle: ChunkHandle,
        length: u64,
        now: i64,
    ) -> Answer<MasterReply> {
        // The chunk may survive only in a snapshot, without its file.
        if let Some(file) =
            self.grow_chunk(handle, length)?.filter(|file| self.tree.inodes().contains_key(file))
        {
            self.tree.touch(file, now, now);
        }
        Ok(MasterReply::Done)
    }

    /// Raises the recorded length of an open chunk to `length`. Returns the chunk's file if the length grew.
    pub(crate) fn grow_chunk(&mut self, handle: ChunkHandle, length: u64) -> Answer<Option<FileId>> {
        let chunk = self.chunks.find(handle)?;
        let file = chunk.file;
        let grows = !chunk.sealed && length > chunk.length && length <= CHUNK_BYTES_MAX;
        if grows {
            self.set_length(handle, length, false);
        }
        Ok(grows.then_some(file))
    }

    pub(crate) fn truncate(&mut self, id: FileId, length: u64, now: i64) -> Answer<MasterReply> {
        let file = self.tree.file(id).ok_or(Code::NoSuchFileId)?;
        require(length <= i64::MAX as u64, Code::BadArgument, "a file has at most 2^63 - 1 bytes")?;
        let last_chunk = file.parts().last().and_then(|part| self.chunks.get(&part.handle));
        require_sealed(last_chunk.is_none_or(|chunk| chunk.sealed))?;
        let more = length.saturating_sub(file.length());
        self.may_grow(id, Totals::of_bytes(more))?;
        let file = self.tree.file(id).expect("just seen");
        let mut start = 0;
        let mut keep = 0;
        let mut last_length = None;
        for part in file.parts() {
            if start >= length {
                break;
            }
            keep += 1;
            if start + part.length > length {
                last_length = Some(length - start);
            }
            start += part.length;
        }
        let dropped: Vec<FilePart> = file.parts()[keep..].to_vec();
        let last = keep.checked_sub(1).map(|i| file.parts()[i]);
        let mut inode = self.tree.inodes()[&id].clone();
        let body = inode.file_mut();
        body.truncate_parts(keep, last_length);
        if let (Some(last_length), Some(last)) =
            (last_length, last.filter(|last| last.handle != ChunkHandle::HOLE))
        {
            self.record_truncation(last.handle);
            // Snapshots taken while the chunk was open read its length from the chunk record, so keep that
            // until the chunk is forked.
            if !self.snapshot_needs(last.handle) {
                self.chunks.change(last.handle, |chunk| chunk.length = last_length);
            }
        } else if length > start {
            body.push(ChunkHandle::HOLE, length - start);
        }
        self.put_shortened_file(id, inode, dropped.iter().map(|part| part.handle), now);
        Ok(MasterReply::Attr(self.attr(id)))
    }

    /// Stores a file that may have lost data, and releases the chunks that it has lost.
    pub(crate) fn put_shortened_file(
        &mut self,
        id: FileId,
        inode: Inode,
        lost: impl IntoIterator<Item = ChunkHandle>,
        now: i64,
    ) {
        self.tree.put_file(id, inode);
        self.tree.touch(id, now, now);
        // A writer aborts a put by emptying its file.
        self.ledger.forget_put(id);
        self.clear_object_metadata(id);
        for handle in lost.into_iter().filter(|handle| *handle != ChunkHandle::HOLE) {
            self.record_truncation(handle);
            self.release_chunk(handle);
        }
    }

    /// Adds a hole at the end of a file that is shorter than `length`.
    pub(crate) fn extend(&mut self, id: FileId, length: u64, now: i64) -> Answer<MasterReply> {
        let file = self.tree.file(id).ok_or(Code::NoSuchFileId)?;
        let is_valid = (1..=i64::MAX as u64).contains(&length);
        require(is_valid, Code::BadArgument, "a file is extended to 1 to 2^63 - 1 bytes")?;
        let missing = length.saturating_sub(file.length());
        if missing > 0 {
            // Only the primary knows how long an open chunk is.
            require_sealed(!self.tree.inodes()[&id].has_open_chunk)?;
            self.may_grow(id, Totals::of_bytes(missing))?;
            self.push_part(id, ChunkHandle::HOLE, missing);
            self.tree.touch(id, now, now);
        }
        let last = self.tree.file(id).expect("just seen").parts().len() - 1;
        Ok(MasterReply::Chunk(self.chunk_info(id, last)?))
    }

    /// Removes all data of a file that ends with the chunk `last`, and adds a new chunk if one is wanted.
    pub(crate) fn empty_file(
        &mut self,
        id: FileId,
        last: Option<ChunkHandle>,
        chunk: Option<PlacementHint>,
        now: i64,
    ) -> Answer<MasterReply> {
        let file = self.tree.file(id).ok_or(Code::NoSuchFileId)?;
        let has: Vec<ChunkHandle> = file.parts().iter().map(|part| part.handle).collect();
        // A trailing hole has no handle, so it cannot prove that the client knows all chunks.
        let takes_several = self.rules.has(Feature::EmptySeveralChunks) && last != Some(ChunkHandle::HOLE);
        if has.last() != last.as_ref() || has.len() > 1 && !takes_several {
            return Err(Refusal::new(Code::WrongChunkIndex, format!("the file has {} chunks", has.len())));
        }
        let length = file.length();
        let last = last.filter(|handle| *handle != ChunkHandle::HOLE);
        require_sealed(
            last.is_none_or(|handle| self.chunks[&handle].sealed || !self.snapshot_needs(handle)),
        )?;
        let demand = QuotaDemand::new(Totals::of_bytes(length), Totals::NEW_CHUNK);
        // Replacing a file's contents frees at least one chunk, so the new chunk may use the stores' reserve.
        let may_use_reserve = self.rules.has(Feature::EmptyUsesReserve)
            && has.iter().any(|handle| *handle != ChunkHandle::HOLE);
        let add = |chunk| match self.new_chunk_for(id, demand, chunk, FillLimit::Ordinary) {
            Err(refusal) if refusal.code == Code::NoServers && may_use_reserve => {
                self.new_chunk_for(id, demand, chunk, FillLimit::Capacity)
            }
            added => added,
        };
        let new = chunk.map(add).transpose()?;
        let mut inode = self.tree.inodes()[&id].clone();
        inode.file_mut().truncate_parts(0, None);
        inode.has_open_chunk = false;
        if let Some(handle) = new {
            inode.push(handle, 0);
        }
        self.put_shortened_file(id, inode, has, now);
        self.attr_and_last_chunk(id)
    }
}
