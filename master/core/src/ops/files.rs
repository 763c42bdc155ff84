//! Creates files, gives them their names, and shortens them. `chunks` lets them grow.

use crate::ops::chunks::{ChunkOps, require_sealed};
use crate::ops::names::NameOps;
use crate::ops::permissions;
use crate::ops::snapshots::SnapshotOps;
use crate::state::namespace::quota::admission::{QuotaDemand, attribute_cost};
use crate::state::namespace::quota::credit::Destination;
use crate::state::namespace::unnamed::UnnamedReason;
use crate::state::storage::placement::PlacementHint;
use crate::state::storage::stores::fullness::FillLimit;
use crate::tree::inode::{FilePart, Inode};
use crate::tree::totals::Totals;
use crate::tree::{refuse, require_at, route};
use crate::{Access, Answer, Contents, History, Lookup, Namespace, Sharing, Step, Storage, require};
use common::wire::client_master::{KEEP_ATTRIBUTES, MasterReply, Owner};
use common::wire::path::entry_path;
use common::{ChunkHandle, Code, Feature, FileId, Refusal};
use std::collections::BTreeSet;

/// The mode and owner that a request gives a file. `mode` can contain flags besides the permission bits.
#[derive(Clone, Copy)]
pub(crate) struct ModeAndOwner {
    pub mode: u32,
    pub owner: Owner,
}

/// Creates, publishes and shortens files.
pub(crate) struct FileOps<'a> {
    pub(crate) namespace: &'a mut Namespace,
    pub(crate) storage: &'a mut Storage,
    pub(crate) history: &'a mut History,
    pub(crate) sharing: &'a mut Sharing,
    pub(crate) access: &'a Access,
    pub(crate) step: Step,
}

impl FileOps<'_> {
    pub(crate) fn create(
        &mut self,
        path: &[u8],
        ModeAndOwner { mode, owner }: ModeAndOwner,
        exclusive: bool,
        parents: bool,
        chunk: Option<PlacementHint>,
        now: i64,
    ) -> Answer<MasterReply> {
        let (parent, name) = self.namespace.parent_of(self.step, path, parents, now)?;
        let id = match self.namespace.tree().child(parent, &name) {
            Some(_) if exclusive => return refuse(Code::Exists, path),
            Some(id) if self.namespace.tree().is_directory(id) => return refuse(Code::IsADirectory, path),
            Some(id) => id,
            None => {
                let more = if chunk.is_some() { Totals::NEW_FILE } else { Totals::of_entries(1) };
                self.namespace.quotas().check_change(self.step, parent, Totals::NOTHING, more, |_| false)?;
                let inode = Inode::file(permissions(mode), now, 0)
                    .with_owner(owner, &self.namespace.tree().inodes()[&parent]);
                let policy = self.namespace.tree().policy_of(parent);
                let id = self.chunk_ops().new_file_with_chunk(inode, policy, chunk)?;
                self.namespace.tree_mut().link(parent, name, id, now);
                self.namespace.inherit_acl(self.step, parent, id);
                id
            }
        };
        self.chunk_ops().ensure_first_chunk(id, chunk)?;
        self.lookup().attr_and_last_chunk(id)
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
        let policy = self.namespace.stamp_for_put(self.step, path)?;
        let route = route(path)?;
        let destination = Destination::new(self.namespace.tree(), route.from, &route.names);
        self.namespace.quotas().check_new_put(self.step, &destination, announced.unwrap_or(0))?;
        let id = self.chunk_ops().new_file_with_chunk(Inode::file(0o600, now, 0), policy, chunk)?;
        self.namespace.unnamed_mut().put(
            id,
            self.step.clock_ns,
            announced.map_or(UnnamedReason::Upload, |_| UnnamedReason::Put),
        );
        self.namespace.quotas_mut().charge_put(self.step, id, destination, announced.unwrap_or(0));
        self.namespace.on_writer_seen(self.step, id);
        self.lookup().attr_and_last_chunk(id)
    }

    /// Creates a file with the policy of a directory, for a name that is not known yet.
    pub(crate) fn reserve_file(&mut self, like: &[u8], hint: PlacementHint, now: i64) -> Answer<MasterReply> {
        let policy = self.namespace.stamp_for_put(self.step, like)?;
        let id = self.chunk_ops().new_file_with_chunk(Inode::file(0o600, now, 0), policy, Some(hint))?;
        self.namespace.unnamed_mut().put(id, self.step.clock_ns, UnnamedReason::Upload);
        self.lookup().attr_and_last_chunk(id)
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
        let can_be_named =
            self.namespace.tree().file(file).is_some() && self.namespace.unnamed().can_be_named(file);
        require_at(can_be_named, Code::NoSuchFileId, path)?;
        require_at(self.namespace.may_have_length(self.step, file, length), Code::BadArgument, path)?;
        let (parent, name) = self.namespace.parent_of(self.step, path, parents, now)?;
        let old = self.namespace.tree().child(parent, &name);
        require_at(old.is_none_or(|old| !self.namespace.tree().is_directory(old)), Code::IsADirectory, path)?;

        let minus = old.map_or(Totals::NOTHING, |old| self.namespace.quotas().cost(self.step, old));
        let keeps = self.step.has(Feature::KeepAttributes) && mode & KEEP_ATTRIBUTES != 0;
        let rewritten = old.filter(|old| keeps && self.namespace.tree().file(*old).is_some());
        let counted_in = rewritten.map_or(parent, |old| self.namespace.tree().inodes()[&old].parent);
        let attributes = rewritten.filter(|old| self.namespace.tree().has_xattrs(*old)).unwrap_or(file);
        let attributes = attribute_cost(self.step, self.namespace.tree().attribute_bytes(attributes));
        self.namespace.quotas().check_name(
            self.step,
            file,
            counted_in,
            minus,
            Totals { entries: 1, bytes: length.into() } + attributes,
        )?;

        self.chunk_ops().declare_length(file, length);
        let mut inode = self.namespace.tree().inodes()[&file].clone();
        inode.mtime_ns = mtime_ns;
        inode.set_mode(permissions(mode));
        let inode = inode.with_owner(owner, &self.namespace.tree().inodes()[&parent]);
        self.namespace.tree_mut().put_inode(file, inode);

        let mut names = vec![(parent, name.clone())];
        // The old contents are deleted under one name, after they have lost the others.
        let mut last = (parent, name.clone());
        let mut last_path = path.to_vec();
        if let Some(old) = rewritten {
            names = self.namespace.tree().names_of(old, parent, &name);
            self.namespace.copy_attributes(self.step, file, old, owner);
            let floor = self.namespace.replication_floor(old);
            self.chunk_ops().raise_replication(file, floor);
            if let Some(other) = self.namespace.other_name_with_trash(self.step, parent, &names) {
                last = other.clone();
                last_path = entry_path(other.0, &other.1);
            }
            for (dir, other) in names.iter().filter(|other| **other != last) {
                self.namespace.tree_mut().unlink(*dir, other, now);
            }
        }

        if old.is_some() {
            if self.step.has(Feature::Replace) {
                self.name_ops().delete_entry(last.0, &last.1, &last_path, now)
            } else {
                self.name_ops().discard_entry(parent, &name, now)
            }
        }

        self.namespace.forget_unnamed(file);
        for (dir, name) in names {
            self.namespace.tree_mut().link(dir, name, file, now);
        }
        if rewritten.is_none() {
            self.namespace.inherit_acl(self.step, parent, file);
        }
        Ok(MasterReply::Attr(self.lookup().attr(file)))
    }

    pub(crate) fn truncate(&mut self, id: FileId, length: u64, now: i64) -> Answer<MasterReply> {
        let file = self.namespace.tree().file(id).ok_or(Code::NoSuchFileId)?;
        require(length <= i64::MAX as u64, Code::BadArgument, "a file has at most 2^63 - 1 bytes")?;
        let last_chunk = file.parts().last().and_then(|part| self.storage.chunks().get(&part.handle));
        require_sealed(last_chunk.is_none_or(|chunk| chunk.sealed))?;
        let more = length.saturating_sub(file.length());
        self.namespace.quotas().check_growth(self.step, id, Totals::of_bytes(more))?;

        let file = self.namespace.tree().file(id).expect("just seen");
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

        let mut inode = self.namespace.tree().inodes()[&id].clone();
        let body = inode.file_mut();
        body.truncate_parts(keep, last_length);
        if let (Some(last_length), Some(last)) =
            (last_length, last.filter(|last| last.handle != ChunkHandle::HOLE))
        {
            self.sharing.record_truncation(self.storage, last.handle);
            // Snapshots taken while the chunk was open read its length from the chunk record, so keep that
            // until the chunk is forked.
            if !self.contents().snapshot_needs(last.handle) {
                self.storage.chunks_mut().change(last.handle, |chunk| chunk.length = last_length);
            }
        } else if length > start {
            body.push(ChunkHandle::HOLE, length - start);
        }

        self.put_shortened_file(id, inode, dropped.iter().map(|part| part.handle), now);
        Ok(MasterReply::Attr(self.lookup().attr(id)))
    }

    /// Stores a file that may have lost data, and releases the chunks that it has lost.
    fn put_shortened_file(
        &mut self,
        id: FileId,
        inode: Inode,
        lost: impl IntoIterator<Item = ChunkHandle>,
        now: i64,
    ) {
        self.namespace.tree_mut().put_file(id, inode);
        self.namespace.tree_mut().touch(id, now, now);
        // A writer aborts a put by emptying its file.
        self.namespace.ledger_mut().forget_put(id);
        self.namespace.clear_object_metadata(self.step, id);
        for handle in lost.into_iter().filter(|handle| *handle != ChunkHandle::HOLE) {
            self.sharing.record_truncation(self.storage, handle);
            self.snapshot_ops().release_chunk(handle);
        }
    }

    /// Removes all data of a file that ends with the chunk `last`, and adds a new chunk if one is wanted.
    pub(crate) fn empty_file(
        &mut self,
        id: FileId,
        last: Option<ChunkHandle>,
        chunk: Option<PlacementHint>,
        now: i64,
    ) -> Answer<MasterReply> {
        let file = self.namespace.tree().file(id).ok_or(Code::NoSuchFileId)?;
        let has: Vec<ChunkHandle> = file.parts().iter().map(|part| part.handle).collect();
        // A trailing hole has no handle, so it cannot prove that the client knows all chunks.
        let takes_several = self.step.has(Feature::EmptySeveralChunks) && last != Some(ChunkHandle::HOLE);
        if has.last() != last.as_ref() || has.len() > 1 && !takes_several {
            return Err(Refusal::new(Code::WrongChunkIndex, format!("the file has {} chunks", has.len())));
        }
        let length = file.length();
        let last = last.filter(|handle| *handle != ChunkHandle::HOLE);
        require_sealed(last.is_none_or(|handle| {
            self.storage.chunks()[&handle].sealed || !self.contents().snapshot_needs(handle)
        }))?;

        let demand = QuotaDemand::new(Totals::of_bytes(length), Totals::NEW_CHUNK);
        // Replacing a file's contents frees at least one chunk, so the new chunk may use the stores' reserve.
        let may_use_reserve =
            self.step.has(Feature::EmptyUsesReserve) && has.iter().any(|handle| *handle != ChunkHandle::HOLE);
        let add = |chunk| match self.chunk_ops().new_chunk_for(id, demand, chunk, FillLimit::Ordinary) {
            Err(refusal) if refusal.code == Code::NoServers && may_use_reserve => {
                self.chunk_ops().new_chunk_for(id, demand, chunk, FillLimit::Capacity)
            }
            added => added,
        };
        let new = chunk.map(add).transpose()?;

        let mut inode = self.namespace.tree().inodes()[&id].clone();
        inode.file_mut().truncate_parts(0, None);
        inode.has_open_chunk = false;
        if let Some(handle) = new {
            inode.push(handle, 0);
        }
        self.put_shortened_file(id, inode, has, now);
        self.lookup().attr_and_last_chunk(id)
    }

    /// Turns whole chunks into holes, and releases them as a truncation does.
    pub(crate) fn punch(&mut self, id: FileId, chunks: &[ChunkHandle], now: i64) -> Answer<MasterReply> {
        let file = self.namespace.tree().file(id).ok_or(Code::NoSuchFileId)?;
        let wanted: BTreeSet<ChunkHandle> = chunks.iter().copied().collect();
        let may_go = |part: &&FilePart| {
            wanted.contains(&part.handle)
                && self.storage.chunks().get(&part.handle).is_some_and(|chunk| chunk.sealed)
        };
        let gone: BTreeSet<ChunkHandle> =
            file.parts().iter().filter(may_go).map(|part| part.handle).collect();
        let mut inode = self.namespace.tree().inodes()[&id].clone();
        inode.file_mut().punch(&gone);
        self.put_shortened_file(id, inode, gone, now);
        Ok(MasterReply::Done)
    }

    fn contents(&self) -> Contents<'_> {
        let Self { namespace, storage, history, step, .. } = self;
        Contents { namespace, storage, history, step: *step }
    }

    fn lookup(&self) -> Lookup<'_> {
        let Self { namespace, storage, history, sharing, step, .. } = self;
        Lookup { namespace, storage, history, sharing, step: *step }
    }

    fn name_ops(&mut self) -> NameOps<'_> {
        let Self { namespace, storage, history, sharing, access, step } = self;
        NameOps { namespace, storage, history, sharing, access, step: *step }
    }

    fn chunk_ops(&mut self) -> ChunkOps<'_> {
        let Self { namespace, storage, history, step, .. } = self;
        ChunkOps { namespace, storage, history, step: *step }
    }

    fn snapshot_ops(&mut self) -> SnapshotOps<'_> {
        let Self { namespace, storage, history, step, .. } = self;
        SnapshotOps { namespace, storage, history, step: *step }
    }
}
