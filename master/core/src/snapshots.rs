//! Snapshots of directories. The tree of names is persistent: keeping a copy takes no time, and it never
//! changes. File contents are kept in two ways. A chunk that the live tree no longer needs stays as long as a
//! snapshot needs it. A chunk that is about to be written to is forked first: each of its replicas creates
//! another chunk that refers to the same blocks. (Copy-on-write by reference is the idea of GFS, section 3.4.
//! Here the new chunk belongs to the snapshot, so that the live file keeps its own.)
//!
//! Later snapshots have higher numbers. The fork of a chunk that was made for snapshot N has the contents for
//! all snapshots up to N that have no older fork.

use crate::requests::{Description, FileUse};
use crate::tree::inode::{Body, FilePart, Inode};
use crate::tree::{Tree, refuse, route};
use crate::{Answer, Chunk, Limits, Metadata, page};
use bincode::{Decode, Encode};
use common::limits::{NAME_BYTES_MAX, SNAPSHOTS_MAX};
use common::wire::ChunkConfig;
use common::wire::chunk_master::StoreReply;
use common::wire::client_master::{Attr, FileKind, MasterReply, SNAPSHOT_DIR, SnapshotInfo};
use common::wire::path::Route;
use common::{ChunkHandle, Code, Epoch, FileId, Refusal, StoreId};

/// Since this version, the deletion of a snapshot drops the unfinished forks that only it needed.
const ABANDONED_FORKS_RULES: u16 = 10;

/// A snapshot of a directory.
#[derive(Clone, Debug)]
pub(crate) struct Snapshot {
    pub head: SnapshotHead,
    /// The whole tree at that time, not only the part below the directory.
    pub tree: Tree,
}

/// What a snapshot has besides its tree.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct SnapshotHead {
    pub root: FileId,
    pub name: Vec<u8>,
    /// Wall clock, nanoseconds since 1970.
    pub taken_ns: i64,
    /// Chunks with this handle and later ones are newer than the snapshot.
    pub next_chunk: u64,
    /// Number and bytes of the chunks that only snapshots need, this one being the latest of them.
    pub kept: (u64, u64),
}

impl Snapshot {
    /// Whether the snapshot contains a file.
    pub(crate) fn holds_file(&self, file: FileId) -> bool {
        let under_root =
            |dir: FileId| dir == self.head.root || self.tree.above(dir).any(|d| d == self.head.root);
        self.tree.file(file).is_some() && self.tree.parents(file).into_iter().any(under_root)
    }

    /// Whether the snapshot contains a chunk that the live tree has, or had until now.
    fn holds_live(&self, handle: ChunkHandle, file: FileId) -> bool {
        handle.counter() < self.head.next_chunk && self.holds_file(file)
    }

    /// The same for any chunk: it may have left its file before the snapshot was taken.
    pub(crate) fn holds(&self, handle: ChunkHandle, file: FileId) -> bool {
        let part_of = |body: &crate::tree::inode::FileBody| body.parts().iter().any(|p| p.handle == handle);
        self.holds_live(handle, file) && self.tree.file(file).is_some_and(part_of)
    }

    /// Whether an inode is the snapshot's directory, or lies below it.
    pub(crate) fn contains(&self, inode: FileId) -> bool {
        let is_below =
            |dir: FileId| dir == self.head.root || self.tree.above(dir).any(|d| d == self.head.root);
        inode == self.head.root || self.tree.parents(inode).into_iter().any(is_below)
    }
}

/// An unfinished fork of a chunk.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Forking {
    /// The chunk's epoch when the fork began. In another epoch a new one begins, with another handle.
    epoch: Epoch,
    pub(crate) to: ChunkHandle,
}

/// What a path leads to.
pub(crate) enum PathTarget {
    /// An inode of the live tree, or of a snapshot's.
    Inode(FileId),
    /// The list of a directory's snapshots.
    Snapshots(FileId),
}

impl Metadata {
    /// Refuses changes in snapshots, which are read-only.
    pub(crate) fn refuse_in_snapshot(&self, change: &Description) -> Answer<()> {
        let in_one = |path: &&[u8]| {
            Route::of(path).is_ok_and(|r| r.from.snapshot_and_file().0 > 0 || r.names.contains(&SNAPSHOT_DIR))
        };
        if let Some(path) = change.paths.iter().map(|used| &*used.path).find(in_one) {
            return refuse(Code::ReadOnly, path);
        }
        match change.files.iter().any(|(file, how)| *how != FileUse::Reads && file.snapshot_and_file().0 > 0)
        {
            true => Err(Refusal::new(Code::ReadOnly, "a file of a snapshot")),
            false => Ok(()),
        }
    }

    /// Takes a snapshot of a directory's tree.
    pub(crate) fn take_snapshot(&mut self, path: &[u8], name: &[u8], now: i64) -> Answer<MasterReply> {
        let bad = name.is_empty()
            || name.len() > NAME_BYTES_MAX
            || name.contains(&b'/')
            || name.contains(&0)
            || [&b"."[..], b"..", SNAPSHOT_DIR].contains(&name);
        if bad {
            return refuse(Code::BadName, name);
        }
        let root = self.tree.resolve(path)?;
        if !self.tree.is_directory(root) {
            return refuse(Code::NotADirectory, path);
        }
        if !self.tree.is_live(root) {
            return refuse(Code::NotFound, path);
        }
        if self.find_snapshot(root, name).is_some() {
            return refuse(Code::Exists, name);
        }
        if self.snapshots.len() >= SNAPSHOTS_MAX || self.next_snapshot >= FileId::SNAPSHOT_MAX {
            return Err(Refusal::new(Code::TooManySnapshots, SNAPSHOTS_MAX));
        }
        let number = self.next_snapshot;
        self.next_snapshot += 1;
        let head = SnapshotHead {
            root,
            name: name.to_vec(),
            taken_ns: now,
            next_chunk: self.next_chunk,
            kept: (0, 0),
        };
        self.snapshots.insert(number, Snapshot { head, tree: self.tree.clone() });
        Ok(MasterReply::Snapshots(vec![self.snapshot_info(number)]))
    }

    /// Deletes a snapshot. The chunks that only it needed are deleted later, in bounded steps.
    pub(crate) fn delete_snapshot(&mut self, path: &[u8], name: &[u8]) -> Answer<MasterReply> {
        let root = self.tree.resolve(path)?;
        let number = self.find_snapshot(root, name).map_or_else(|| refuse(Code::NotFound, name), Ok)?;
        self.snapshots.remove(&number);
        if self.rules >= ABANDONED_FORKS_RULES {
            // A primary that has restarted or was replaced does not return to its fork before the next write.
            let unneeded = self.forking.keys().copied().filter(|handle| self.needed_by(*handle).is_none());
            for handle in unneeded.collect::<Vec<_>>() {
                self.abandon_fork(handle);
            }
        }
        Ok(MasterReply::Done)
    }

    pub(crate) fn find_snapshot(&self, root: FileId, name: &[u8]) -> Option<u64> {
        let found = self.snapshots.iter().find(|(_, s)| s.head.root == root && s.head.name == name);
        found.map(|(number, _)| *number)
    }

    /// Refuses to remove a directory with snapshots below it: nobody could find them any more.
    pub(crate) fn refuse_with_snapshots(&self, id: FileId, path: &[u8]) -> Answer<()> {
        let roots = || self.snapshots.values().map(|s| s.head.root);
        let within = |root: FileId| root == id || self.tree.above(root).any(|dir| dir == id);
        if roots().any(within) { refuse(Code::HasSnapshots, path) } else { Ok(()) }
    }

    /// The number of the last snapshot that was ever taken.
    pub fn last_snapshot(&self) -> u64 {
        self.next_snapshot - 1
    }

    /// A page of the snapshots, oldest first.
    pub fn list_snapshots(&self, after: u64, limit: usize) -> Vec<SnapshotInfo> {
        self.snapshots_for(None, after, limit)
    }

    /// The same, with only what a limited client may see.
    pub(crate) fn snapshots_for(&self, by: Option<&Limits>, after: u64, limit: usize) -> Vec<SnapshotInfo> {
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
        let SnapshotHead { root, name, taken_ns, kept, .. } = &self.snapshots[&number].head;
        let path = self.tree.path_of(*root).expect("a directory with snapshots stays");
        let (chunks, bytes) = *kept;
        SnapshotInfo { number, path, name: name.clone(), taken_ns: *taken_ns, chunks, bytes }
    }

    // --- names ---------------------------------------------------------------------------

    /// Resolves a path. `DIRECTORY/.snapshot/NAME/...` leads into a snapshot.
    pub(crate) fn find(&self, path: &[u8]) -> Answer<PathTarget> {
        let Route { from, names } = route(path)?;
        let (number, from) = from.snapshot_and_file();
        let (root, names) = match number {
            FileId::SNAPSHOT_MAX => (self.tree.walk(from, &[], path)?, &names[..]),
            0 => match names.iter().position(|name| *name == SNAPSHOT_DIR) {
                None => return self.tree.walk(from, &names, path).map(PathTarget::Inode),
                Some(at) => (self.tree.walk(from, &names[..at], path)?, &names[at + 1..]),
            },
            _ => return self.find_in(number, from, &names, path),
        };
        let Some((name, names)) = names.split_first() else { return Ok(PathTarget::Snapshots(root)) };
        let Some(number) = self.find_snapshot(root, name) else { return refuse(Code::NotFound, path) };
        self.find_in(number, root, names, path)
    }

    fn find_in(&self, number: u64, from: FileId, names: &[&[u8]], path: &[u8]) -> Answer<PathTarget> {
        let snapshot = self.snapshots.get(&number).map_or_else(|| refuse(Code::NoSuchFileId, path), Ok)?;
        let id = snapshot.tree.walk(from, names, path)?;
        Ok(PathTarget::Inode(id.in_snapshot(number)))
    }

    /// The tree that contains an inode, and the inode's id in it.
    pub(crate) fn view(&self, id: FileId) -> Option<(&Tree, FileId)> {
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

    /// The names and ids of a directory's snapshots, sorted by name.
    pub(crate) fn snapshots_of(&self, root: FileId) -> Vec<(Vec<u8>, FileId)> {
        let of_root = self.snapshots.iter().filter(|(_, s)| s.head.root == root);
        let mut list: Vec<_> = of_root.map(|(n, s)| (s.head.name.clone(), root.in_snapshot(*n))).collect();
        list.sort();
        list
    }

    /// The present state of the last chunk of a file that is open, or was when a snapshot was taken.
    pub(crate) fn open_in(&self, number: u64, inode: &Inode) -> Option<(ChunkHandle, &Chunk)> {
        let Body::File(file) = &inode.body else { return None };
        let last = file.parts().last().filter(|_| inode.open)?;
        let handle = self.as_of(number, last.handle);
        Some((handle, self.chunks.get(&handle)?))
    }

    /// The chunk with the contents that `handle` had when a snapshot was taken. For number 0, the chunk
    /// itself.
    pub fn as_of(&self, number: u64, handle: ChunkHandle) -> ChunkHandle {
        if number == 0 {
            // Forks belong to snapshots.
            return handle;
        }
        let later = self.forks.range((handle, number)..=(handle, u64::MAX)).next();
        later.map_or(handle, |(_, fork)| *fork)
    }

    // --- chunks --------------------------------------------------------------------------

    /// The latest snapshot that needs this chunk of the live tree itself, because no fork replaces it.
    fn needed_by(&self, handle: ChunkHandle) -> Option<u64> {
        let file = self.chunks.get(&handle)?.file;
        let young = |s: &Snapshot| handle.counter() >= s.head.next_chunk;
        let mut older = self.snapshots.iter().rev().take_while(|(_, s)| !young(s));
        let (number, _) = older.find(|(_, s)| s.holds_live(handle, file))?;
        // A fork that replaces the chunk in the latest one does so in all earlier ones.
        (self.as_of(*number, handle) == handle).then_some(*number)
    }

    /// The latest snapshot that needs a chunk, if only snapshots do.
    pub(crate) fn kept_for(&self, handle: ChunkHandle) -> Option<u64> {
        self.snapshots.keys().rev().copied().find(|number| self.kept.contains_key(&(*number, handle)))
    }

    /// The forks of a chunk, and the latest snapshot that each one serves.
    pub(crate) fn forks_of(&self, handle: ChunkHandle) -> Vec<(ChunkHandle, u64)> {
        let forks = self.forks.range((handle, 0)..=(handle, u64::MAX));
        forks.map(|((_, number), fork)| (*fork, *number)).collect()
    }

    /// All chunks that replace others in snapshots.
    pub fn forks(&self) -> impl Iterator<Item = ChunkHandle> {
        self.fork_of.keys().copied()
    }

    /// Whether a snapshot needs a chunk of the live tree unchanged.
    pub fn is_needed(&self, handle: ChunkHandle) -> bool {
        self.needed_by(handle).is_some() || self.forking.contains_key(&handle)
    }

    /// Whether a primary has to do something before its first write to a chunk since the latest snapshot:
    /// fork the chunk, or take note that it was truncated or removed.
    pub fn is_fork_due(&self, handle: ChunkHandle) -> bool {
        self.is_needed(handle) || self.part_of(handle).is_none_or(|part| self.is_truncated(part))
    }

    /// How much of a chunk its file still uses, if that is less than the chunk's length: the file was
    /// truncated while a snapshot needed the whole chunk.
    fn truncated_length(&self, handle: ChunkHandle) -> Option<u64> {
        self.part_of(handle).filter(|part| self.is_truncated(part)).map(|part| part.length)
    }

    fn is_truncated(&self, part: &FilePart) -> bool {
        self.chunks.get(&part.handle).is_some_and(|chunk| chunk.sealed && part.length < chunk.length)
    }

    /// Whether no file has a chunk any more, but at most snapshots.
    fn is_dropped(&self, handle: ChunkHandle) -> bool {
        self.part_of(handle).is_none()
    }

    /// The part of a file that a chunk is. Search from the end, where files grow.
    pub(crate) fn part_of(&self, handle: ChunkHandle) -> Option<&FilePart> {
        let file = self.tree.file(self.chunks.get(&handle)?.file)?;
        file.parts().iter().rev().find(|part| part.handle == handle)
    }

    /// Releases a chunk that the live tree no longer needs. It stays if a snapshot needs it.
    pub(crate) fn release_chunk(&mut self, handle: ChunkHandle) {
        match self.needed_by(handle) {
            Some(number) => self.keep(number, handle),
            None => self.delete_chunk(handle),
        }
    }

    fn keep(&mut self, number: u64, handle: ChunkHandle) {
        self.kept.insert((number, handle), ());
        self.count_kept(number, handle, 1);
    }

    fn count_kept(&mut self, number: u64, handle: ChunkHandle, by: i64) {
        let bytes = self.chunks.get(&handle).map_or(0, |c| c.length);
        if let Some(mut snapshot) = self.snapshots.get(&number).cloned() {
            let kept = &mut snapshot.head.kept;
            kept.0 = kept.0.saturating_add_signed(by);
            kept.1 = kept.1.saturating_add_signed(by * bytes as i64);
            self.snapshots.insert(number, snapshot);
        }
    }

    /// A primary is about to write to a chunk: says whether it has to fork the chunk first. If not, the
    /// answer is valid until the next snapshot.
    pub(crate) fn begin_fork(&mut self, handle: ChunkHandle, epoch: Epoch) -> Answer<StoreReply> {
        let snapshot = self.last_snapshot();
        let chunk = self.chunks.get(&handle).ok_or_else(|| Refusal::new(Code::NoSuchChunk, handle))?;
        if chunk.epoch != epoch {
            return Ok(StoreReply::Config(self.config(handle)?));
        }
        let (members, primary) = (self.members_of(chunk).to_vec(), chunk.primary);
        self.refuse_write_if_dropped(handle)?;
        if self.needed_by(handle).is_none() {
            self.abandon_fork(handle);
            // The snapshot that needed the whole chunk is gone, so the file's truncation now applies to the
            // chunk. The primary has to learn that before it asks again.
            if let Some(length) = self.truncated_length(handle) {
                let chunk = Chunk { length, ..self.chunks[&handle].clone() };
                self.put_chunk(handle, chunk);
                return Ok(StoreReply::Config(self.config(handle)?));
            }
            return Ok(StoreReply::Fork { to: None, snapshot });
        }
        let known = self.forking.get(&handle).filter(|c| c.epoch == epoch).map(|c| c.to);
        let to = known.unwrap_or_else(|| {
            self.abandon_fork(handle);
            let to = self.name_chunk();
            self.forking.insert(handle, Forking { epoch, to });
            to
        });
        Ok(StoreReply::Fork { to: Some(self.fork_at(to, primary, members)), snapshot })
    }

    /// Refuses writes to a chunk that no file has any more. The writer has not heard that its file was
    /// truncated. Snapshots since then contain the file without this chunk.
    fn refuse_write_if_dropped(&mut self, handle: ChunkHandle) -> Answer<()> {
        if !self.is_dropped(handle) {
            return Ok(());
        }
        self.abandon_fork(handle);
        Err(Refusal::new(Code::NoSuchChunk, handle))
    }

    /// These stores may create this fork from now on.
    pub(crate) fn fork_at(
        &mut self,
        to: ChunkHandle,
        primary: StoreId,
        members: Vec<StoreId>,
    ) -> ChunkConfig {
        for store in &members {
            self.forking_at.insert((to, *store), ());
        }
        let epoch = Epoch::first(self.generation);
        ChunkConfig { handle: to, epoch, primary, members, sealed: None, wait_ms: 0 }
    }

    /// Drops the unfinished fork of a chunk.
    fn abandon_fork(&mut self, handle: ChunkHandle) {
        if let Some(Forking { to, .. }) = self.forking.remove(&handle) {
            self.discard_fork(to);
        }
    }

    /// Lets all stores delete a fork that they may have created.
    pub(crate) fn discard_fork(&mut self, to: ChunkHandle) {
        for store in self.take_forking_at(to) {
            self.deletions.insert((store, to), Epoch::DELETED);
        }
    }

    pub(crate) fn take_forking_at(&mut self, to: ChunkHandle) -> Vec<StoreId> {
        let range = (to, StoreId(0))..=(to, StoreId(u32::MAX));
        let stores: Vec<StoreId> = self.forking_at.range(range).map(|((_, store), ())| *store).collect();
        for store in &stores {
            self.forking_at.remove(&(to, *store));
        }
        stores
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
        let chunk = self.chunks.get(&handle).ok_or_else(|| Refusal::new(Code::NoSuchChunk, handle))?;
        if chunk.epoch != epoch || self.forking.get(&handle) != Some(&Forking { epoch, to }) {
            return Ok(StoreReply::Config(self.config(handle)?));
        }
        let mut chunk = chunk.clone();
        self.refuse_write_if_dropped(handle)?;
        match self.needed_by(handle) {
            None => self.abandon_fork(handle),
            Some(number) => {
                self.forking.remove(&handle);
                self.take_forking_at(to);
                let epoch = Epoch::first(self.generation);
                self.put_chunk(to, Chunk { epoch, length, sealed: true, ..chunk.clone() });
                self.forks.insert((handle, number), to);
                self.fork_of.insert(to, (handle, number));
                self.keep(number, to);
            }
        }
        chunk.length = self.truncated_length(handle).unwrap_or(chunk.length);
        chunk.epoch = epoch.next();
        self.put_chunk(handle, chunk);
        self.repairs.remove(&handle);
        self.moving.remove(&handle);
        Ok(StoreReply::Config(self.config(handle)?))
    }

    /// A chunk is deleted: drops its unfinished fork, or the chunk's entry if it is a fork itself.
    pub(crate) fn end_forks_of(&mut self, handle: ChunkHandle) {
        self.abandon_fork(handle);
        if let Some((of, number)) = self.fork_of.remove(&handle) {
            self.forks.remove(&(of, number));
        }
    }

    /// Whether deleted snapshots have left chunks behind.
    pub(crate) fn has_leftovers(&self) -> bool {
        self.leftover().is_some()
    }

    /// A chunk whose latest snapshot is deleted.
    fn leftover(&self) -> Option<(u64, ChunkHandle)> {
        // There are few snapshots, and each is skipped in one step.
        let mut from = 0;
        while let Some(((number, handle), ())) = self.kept.range((from, ChunkHandle(0))..).next() {
            if !self.snapshots.contains_key(number) {
                return Some((*number, *handle));
            }
            from = number + 1;
        }
        None
    }

    /// Releases chunks of deleted snapshots, at most `budget`. Each passes to the next older snapshot that
    /// needs it, or is deleted.
    pub(crate) fn sweep_snapshots(&mut self, budget: u32) {
        for _ in 0..budget {
            let Some((number, handle)) = self.leftover() else { return };
            self.kept.remove(&(number, handle));
            let Some(file) = self.chunks.get(&handle).map(|c| c.file) else { continue };
            let of = self.fork_of.get(&handle).map_or(handle, |(of, _)| *of);
            let older = self.snapshots.range(..number).rev();
            let heir = older.filter(|(_, s)| s.holds(of, file)).map(|(n, _)| *n).next();
            // Not if an older fork serves that snapshot.
            let heir = heir.filter(|heir| {
                let first = self.forks.range((of, *heir)..=(of, u64::MAX)).next();
                first.is_none_or(|(_, fork)| *fork == handle)
            });
            let Some(heir) = heir else {
                self.delete_chunk(handle);
                continue;
            };
            if let Some(key) = self.fork_of.get(&handle).copied() {
                self.forks.remove(&key);
                self.forks.insert((of, heir), handle);
                self.fork_of.insert(handle, (of, heir));
            }
            self.keep(heir, handle);
        }
    }

    /// Panics if snapshots and chunks contradict each other.
    pub(crate) fn check_snapshots(&self) {
        for ((of, number), fork) in self.forks.iter() {
            assert_eq!(self.fork_of.get(fork), Some(&(*of, *number)), "{fork} is a fork of {of}");
            assert!(
                self.kept.contains_key(&(*number, *fork)),
                "{fork} serves snapshot {number}, which does not keep it"
            );
        }
        assert_eq!(self.forks.len(), self.fork_of.len());
        for (_, handle) in self.kept.keys() {
            let chunk = self.chunks.get(handle).expect("what is kept exists");
            let live =
                self.tree.file(chunk.file).is_some_and(|f| f.parts().iter().any(|p| p.handle == *handle));
            assert!(!live, "{handle} is kept for snapshots, and live");
        }
        for (number, snapshot) in self.snapshots.iter() {
            let root = snapshot.head.root;
            assert!(self.tree.path_of(root).is_some(), "the directory of a snapshot is gone");
            for (id, inode) in snapshot.tree.inodes.iter().filter(|(id, _)| snapshot.holds_file(*id)) {
                let Body::File(file) = &inode.body else { continue };
                for part in file.parts().iter().filter(|p| p.handle != ChunkHandle::HOLE) {
                    let handle = self.as_of(*number, part.handle);
                    let chunk = self.chunks.get(&handle);
                    let chunk =
                        chunk.unwrap_or_else(|| panic!("snapshot {number} has lost {handle} of {id}"));
                    // Otherwise `needed_by` would not find the snapshot.
                    assert_eq!(chunk.file, id, "{handle} has left a file that snapshot {number} holds");
                }
            }
            let range = (*number, ChunkHandle(0))..=(*number, ChunkHandle(u64::MAX));
            assert_eq!(
                snapshot.head.kept.0,
                self.kept.range(range).count() as u64,
                "snapshot {number}: wrong number of kept chunks"
            );
        }
    }
}
