//! Snapshots of directories. The tree of names is persistent: keeping a copy takes no time, and it never
//! changes. File contents are kept in two ways. A chunk that the live tree no longer needs stays as long as a
//! snapshot needs it. A chunk that is about to be written to is forked first: each of its replicas creates
//! another chunk that refers to the same blocks. (Copy-on-write by reference is the idea of GFS, section 3.4.
//! Here the new chunk belongs to the snapshot, so that the live file keeps its own.)
//!
//! Later snapshots have higher numbers. The fork of a chunk that was made for snapshot N has the contents for
//! all snapshots up to N that have no older fork.
//!
//! This folder owns `Snapshots` and `Retention`. It reads the live tree, and creates and deletes chunks.

pub(crate) mod comparison;
pub(crate) mod retention;
pub(crate) mod rollbacks;
pub(crate) mod table;
pub(crate) mod transfers;
mod walk;

use crate::tree::inode::{Body, FilePart, Inode};
use crate::tree::{Tree, or_not_found, refuse, require_at, route};
use crate::{Answer, Chunk, ClientScope, Metadata, page};
use common::wire::ChunkConfig;
use common::wire::chunk_master::StoreReply;
use common::wire::client_master::snapshots::is_snapshot_of_mirror;
use common::wire::client_master::{Attr, FileKind, MasterReply, SNAPSHOT_DIR, SnapshotInfo};
use common::wire::path::{Route, is_name};
use common::{ChunkHandle, Code, Epoch, Feature, FileId, Refusal, StoreId};
use table::{Snapshot, SnapshotHead};

pub(crate) enum PathTarget {
    /// An inode of the live tree, or of a snapshot's.
    Inode(FileId),
    /// The list of a directory's snapshots.
    Snapshots(FileId),
}

fn require_snapshot_name(name: &[u8]) -> Answer<()> {
    require_at(is_name(name), Code::BadName, name)
}

impl Metadata {
    pub(crate) fn take_snapshot(&mut self, path: &[u8], name: &[u8], now: i64) -> Answer<MasterReply> {
        require_snapshot_name(name)?;
        let root = self.tree.directory_at(path)?;
        require_at(self.tree.is_live(root), Code::NotFound, path)?;
        if is_snapshot_of_mirror(name) {
            transfers::refuse_beside_rollback(self, root)?;
        }
        let next_chunk = self.chunks.tables().next_chunk;
        let name = name.to_vec();
        let head = SnapshotHead { root, name, taken_ns: now, next_chunk, kept_chunks: 0, kept_bytes: 0 };
        let number = self.snapshots.add(Snapshot { head, tree: self.tree.clone() })?;
        Ok(MasterReply::Snapshots(vec![self.snapshot_info(number)]))
    }

    pub(crate) fn delete_snapshot(&mut self, path: &[u8], name: &[u8], now: i64) -> Answer<MasterReply> {
        let root = self.tree.resolve(path)?;
        let number = or_not_found(self.snapshots.find(root, name), name)?;
        self.refuse_if_held(root, number, now)?;
        self.remove_snapshot(number);
        Ok(MasterReply::Done)
    }

    /// Deletes a snapshot. The chunks that only it needed are deleted later, in bounded steps.
    fn remove_snapshot(&mut self, number: u64) {
        self.snapshots.remove(number);
        self.retention.forget_snapshot(number);
        if self.rules.has(Feature::EndedClones) {
            // A pending clone from this snapshot is no longer protected from writes to its source. The state
            // does not record which clones these are, so cancel all; their clients copy the data instead.
            self.drop_clones();
        }
        if self.rules.has(Feature::AbandonedForks) {
            // Abandon forks that no snapshot needs now. After a restart or failover, their primary would not
            // resume them before the next write.
            let forking = self.snapshots.tables().pending_forks.keys().copied();
            let unneeded =
                forking.filter(|handle| self.snapshots.latest_needing(*handle, &self.chunks).is_none());
            for handle in unneeded.collect::<Vec<_>>() {
                self.snapshots.abandon_fork(handle, &mut self.removals);
            }
        }
    }

    /// Refuses to remove a directory with snapshots below it: nobody could find them any more.
    pub(crate) fn refuse_with_snapshots(&self, id: FileId, path: &[u8]) -> Answer<()> {
        let within = |snapshot: &Snapshot| self.tree.encloses(id, snapshot.head.root);
        if self.snapshots.values().any(within) { refuse(Code::HasSnapshots, path) } else { Ok(()) }
    }

    /// The number of the last snapshot that was ever taken.
    pub fn last_snapshot(&self) -> u64 {
        self.snapshots.tables().next_snapshot - 1
    }

    /// A page of the snapshots, oldest first. A limited client gets only those within its root.
    pub(crate) fn snapshots_for(
        &self,
        by: Option<&ClientScope>,
        after: u64,
        limit: usize,
    ) -> Vec<SnapshotInfo> {
        let rest = self.snapshots.range(after.saturating_add(1)..);
        let info = |(number, snapshot): (&u64, &Snapshot)| match by {
            None => Some(self.snapshot_info(*number)),
            // How many chunks only a snapshot needs also depends on files that have left the directory since.
            Some(by) => self.is_within(by.root, snapshot.head.root).then(|| SnapshotInfo {
                chunks: 0,
                bytes: 0,
                ..self.snapshot_info(*number)
            }),
        };
        page(rest.filter_map(info), limit, |s| s.path.len() + s.name.len())
    }

    fn snapshot_info(&self, number: u64) -> SnapshotInfo {
        let SnapshotHead { root, name, taken_ns, kept_chunks, kept_bytes, .. } =
            &self.snapshots[&number].head;
        let path = self.tree.path_of(*root).expect("a directory with snapshots stays");
        let chunks = *kept_chunks;
        let bytes = *kept_bytes;
        SnapshotInfo { number, path, name: name.clone(), taken_ns: *taken_ns, chunks, bytes }
    }

    // --- names ---------------------------------------------------------------------------

    /// Resolves a path. `DIRECTORY/.snapshot/NAME/...` leads into a snapshot.
    pub(crate) fn resolve_path(&self, path: &[u8]) -> Answer<PathTarget> {
        let Route { from, names } = route(path)?;
        let (number, from) = from.snapshot_and_file();
        let (root, names) = match number {
            FileId::SNAPSHOT_MAX => (self.tree.walk(from, &[], path)?, &names[..]),
            0 => match names.iter().position(|name| *name == SNAPSHOT_DIR) {
                None => return self.tree.walk(from, &names, path).map(PathTarget::Inode),
                Some(at) => (self.tree.walk(from, &names[..at], path)?, &names[at + 1..]),
            },
            _ => return self.resolve_in_snapshot(number, from, &names, path),
        };
        let Some((name, names)) = names.split_first() else { return Ok(PathTarget::Snapshots(root)) };
        let Some(number) = self.snapshots.find(root, name) else { return refuse(Code::NotFound, path) };
        self.resolve_in_snapshot(number, root, names, path)
    }

    fn resolve_in_snapshot(
        &self,
        number: u64,
        from: FileId,
        names: &[&[u8]],
        path: &[u8],
    ) -> Answer<PathTarget> {
        let snapshot = self.snapshots.get(&number).map_or_else(|| refuse(Code::NoSuchFileId, path), Ok)?;
        let id = snapshot.tree.walk(from, names, path)?;
        Ok(PathTarget::Inode(id.in_snapshot(number)))
    }

    /// The tree that contains an inode, and the inode's id in it.
    pub(crate) fn tree_of(&self, id: FileId) -> Option<(&Tree, FileId)> {
        match id.snapshot_and_file() {
            (0, id) => Some((&self.tree, id)),
            (number, id) => Some((&self.snapshots.get(&number)?.tree, id)),
        }
    }

    /// The list of a directory's snapshots, as a directory.
    pub(crate) fn snapshots_attr(&self, root: FileId) -> Attr {
        let count = self.snapshots.values().filter(|s| s.head.root == root).count() as u64;
        let dir = self.attr(root);
        let file = root.in_snapshot(FileId::SNAPSHOT_MAX);
        Attr { file, mode: 0o555, count, kind: FileKind::Directory, links: 2, ..dir }
    }

    /// The present state of the last chunk of a file that is open, or was when a snapshot was taken.
    pub(crate) fn open_chunk_in(&self, number: u64, inode: &Inode) -> Option<(ChunkHandle, &Chunk)> {
        let Body::File(file) = &inode.body else { return None };
        let last = file.parts().last().filter(|_| inode.has_open_chunk)?;
        let handle = self.chunk_as_of(number, last.handle);
        Some((handle, self.chunks.get(&handle)?))
    }

    // --- chunks --------------------------------------------------------------------------

    /// Whether a snapshot needs a chunk of the live tree unchanged.
    pub fn snapshot_needs(&self, handle: ChunkHandle) -> bool {
        self.snapshots.latest_needing(handle, &self.chunks).is_some() || self.snapshots.is_forking(handle)
    }

    /// Whether a primary has to do something before its first write to a chunk since the latest snapshot:
    /// fork the chunk, or take note that it was truncated or removed.
    pub fn is_fork_due(&self, handle: ChunkHandle) -> bool {
        self.snapshot_needs(handle) || self.part_of(handle).is_none_or(|part| self.is_truncated(part))
    }

    /// How much of a chunk its file still uses, if that is less than the chunk's length: the file was
    /// truncated while a snapshot needed the whole chunk.
    fn truncated_length(&self, handle: ChunkHandle) -> Option<u64> {
        self.part_of(handle).filter(|part| self.is_truncated(part)).map(|part| part.length)
    }

    fn is_truncated(&self, part: &FilePart) -> bool {
        self.chunks.get(&part.handle).is_some_and(|chunk| chunk.sealed && part.length < chunk.length)
    }

    /// The entry for a chunk in its file's list. The search begins at the end, where files grow.
    pub(crate) fn part_of(&self, handle: ChunkHandle) -> Option<&FilePart> {
        let file = self.tree.file(self.chunks.get(&handle)?.file)?;
        file.parts().iter().rev().find(|part| part.handle == handle)
    }

    /// Releases a chunk that the live tree no longer needs. It stays if a snapshot needs it.
    pub(crate) fn release_chunk(&mut self, handle: ChunkHandle) {
        match self.snapshots.latest_needing(handle, &self.chunks) {
            Some(number) => self.snapshots.keep_chunk(number, handle, &self.chunks),
            None => self.delete_chunk(handle),
        }
    }

    /// A primary is about to write to a chunk: says whether it has to fork the chunk first. If not, the
    /// answer is valid until the next snapshot.
    pub(crate) fn begin_fork(&mut self, handle: ChunkHandle, epoch: Epoch) -> Answer<StoreReply> {
        let snapshot = self.last_snapshot();
        let chunk = self.chunks.find(handle)?;
        if chunk.epoch != epoch || chunk.code().is_some() {
            return self.config_for_store(handle);
        }
        let members = self.chunks.holders(chunk).replicas().to_vec();
        let primary = chunk.primary;
        self.refuse_write_if_dropped(handle)?;
        if self.snapshots.latest_needing(handle, &self.chunks).is_none() {
            self.snapshots.abandon_fork(handle, &mut self.removals);
            // The snapshot that needed the whole chunk is gone, so the file's truncation now applies to the
            // chunk. The primary has to learn that before it asks again.
            if let Some(length) = self.truncated_length(handle) {
                self.chunks.change(handle, |chunk| chunk.length = length);
                if self.rules.has(Feature::Erasure) {
                    // A truncation of a coded chunk was acknowledged before this point. Start a new epoch, so
                    // that a primary that misses this reply is not allowed to write on its retry.
                    self.repairs.cancel(handle);
                    self.abandon_job(handle);
                    self.chunks.change(handle, |chunk| chunk.epoch = epoch.next());
                }
                return self.config_for_store(handle);
            }
            return Ok(StoreReply::Fork { to: None, snapshot });
        }
        let to = self.snapshots.pending_fork_in(handle, epoch).unwrap_or_else(|| {
            self.snapshots.abandon_fork(handle, &mut self.removals);
            let to = self.chunks.allocate_handle();
            self.snapshots.begin_fork(handle, epoch, to);
            to
        });
        Ok(StoreReply::Fork { to: Some(self.place_fork(to, primary, members)), snapshot })
    }

    /// Refuses writes to a chunk that no file has any more. The writer does not know yet that its file was
    /// truncated. Snapshots since then contain the file without this chunk.
    fn refuse_write_if_dropped(&mut self, handle: ChunkHandle) -> Answer<()> {
        if self.part_of(handle).is_some() {
            return Ok(());
        }
        self.snapshots.abandon_fork(handle, &mut self.removals);
        Err(Refusal::new(Code::NoSuchChunk, handle))
    }

    /// Records that these stores may create the fork `to`, and returns its configuration.
    pub(crate) fn place_fork(
        &mut self,
        to: ChunkHandle,
        primary: StoreId,
        members: Vec<StoreId>,
    ) -> ChunkConfig {
        self.snapshots.add_fork_stores(to, &members);
        let epoch = Epoch::first(self.generation);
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
        let chunk = self.chunks.find(handle)?;
        if chunk.epoch != epoch || self.snapshots.pending_fork_in(handle, epoch) != Some(to) {
            return self.config_for_store(handle);
        }
        let mut chunk = chunk.clone();
        self.refuse_write_if_dropped(handle)?;
        match self.snapshots.latest_needing(handle, &self.chunks) {
            None => self.snapshots.abandon_fork(handle, &mut self.removals),
            Some(number) => {
                let epoch = Epoch::first(self.generation);
                self.chunks.put(to, Chunk { epoch, length, sealed: true, ..chunk.clone() });
                self.snapshots.complete_fork(handle, number, to, &self.chunks);
            }
        }
        chunk.length = self.truncated_length(handle).unwrap_or(chunk.length);
        chunk.epoch = epoch.next();
        self.chunks.put(handle, chunk);
        self.repairs.cancel(handle);
        self.abandon_job(handle);
        self.config_for_store(handle)
    }

    /// Releases chunks of deleted snapshots, at most `budget`. Each passes to the next older snapshot that
    /// needs it, or is deleted.
    pub(crate) fn sweep_snapshots(&mut self, budget: u32) {
        for _ in 0..budget {
            let Some((number, handle)) = self.snapshots.leftover_chunk() else { return };
            if !self.snapshots.pass_to_older_snapshot(number, handle, &self.chunks) {
                self.delete_chunk(handle);
            }
        }
    }
}
