//! The snapshots, the chunks that only they need, and the forks that replace chunks in them.

use super::History;
use crate::small_map::SmallMap;
use crate::state::storage::chunks::removals::keys_of_chunk;
use crate::state::storage::chunks::table::Chunks;
use crate::tree::inode::{Body, FileBody};
use crate::tree::{Tree, require_at};
use crate::{Answer, Namespace, Removals, Storage, require};
use bincode::{Decode, Encode};
use common::limits::SNAPSHOTS_MAX;
use common::{ChunkHandle, Code, Epoch, FileId, StoreId};
use imbl::OrdMap;
use std::collections::BTreeSet;

#[derive(Clone, Debug)]
pub(crate) struct Snapshot {
    pub head: SnapshotHead,
    /// The whole tree at that time, not only the part below the directory.
    pub tree: Tree,
}

/// A snapshot's properties, without its tree.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct SnapshotHead {
    pub root: FileId,
    pub name: Vec<u8>,
    /// Wall clock, nanoseconds since 1970.
    pub taken_ns: i64,
    /// Chunks with this handle and later ones are newer than the snapshot.
    pub next_chunk: u64,
    /// Number and bytes of the chunks that only snapshots need, and for which this snapshot is the latest.
    pub kept_chunks: u64,
    pub kept_bytes: u64,
}

impl Snapshot {
    pub(crate) fn holds_file(&self, file: FileId) -> bool {
        self.tree.file(file).is_some() && self.contains(file)
    }

    /// Whether the snapshot contains a chunk that the live tree has, or had until now.
    fn holds_live_chunk(&self, handle: ChunkHandle, file: FileId) -> bool {
        handle.counter() < self.head.next_chunk && self.holds_file(file)
    }

    /// Whether the snapshot contains a chunk. Unlike `holds_live_chunk`, this handles chunks that left their
    /// file before the snapshot.
    pub(crate) fn holds_chunk(&self, handle: ChunkHandle, file: FileId) -> bool {
        let part_of = |body: &FileBody| body.parts().iter().any(|p| p.handle == handle);
        self.holds_live_chunk(handle, file) && self.tree.file(file).is_some_and(part_of)
    }

    /// Whether an inode is the snapshot's directory, or lies below it.
    pub(crate) fn contains(&self, inode: FileId) -> bool {
        inode == self.head.root
            || self.tree.parents(inode).into_iter().any(|dir| self.tree.encloses(self.head.root, dir))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct PendingFork {
    /// The chunk's epoch when the fork began. A new epoch restarts the fork under a new handle.
    epoch: Epoch,
    fork_handle: ChunkHandle,
}

/// The tables of directory snapshots, as they are saved in a Raft snapshot.
#[derive(Clone, Debug, Default)]
pub(crate) struct SnapshotTables {
    pub snapshots: SmallMap<u64, Snapshot>,
    pub next_snapshot: u64,
    /// Chunks that only snapshots need, with the number of the latest snapshot that does.
    pub kept_chunks: OrdMap<(u64, ChunkHandle), ()>,
    /// Maps a chunk and a snapshot number to the fork that replaces the chunk in snapshots up to that number.
    pub forks: OrdMap<(ChunkHandle, u64), ChunkHandle>,
    /// Unfinished forks for snapshots.
    pub pending_forks: OrdMap<ChunkHandle, PendingFork>,
    /// All stores that may hold an unfinished fork, for a snapshot or for a clone.
    pub fork_stores: OrdMap<(ChunkHandle, StoreId), ()>,
}

#[derive(Clone, Debug)]
pub(crate) struct Snapshots {
    tables: SnapshotTables,
    /// The reverse of `forks`.
    fork_origins: OrdMap<ChunkHandle, (ChunkHandle, u64)>,
}

impl std::ops::Deref for Snapshots {
    type Target = SmallMap<u64, Snapshot>;

    fn deref(&self) -> &Self::Target {
        &self.tables.snapshots
    }
}

impl Snapshots {
    /// Refuses the chunks of a deleted snapshot, since later writes have left no forks. 0 is the live tree.
    pub fn require_readable(&self, number: u64) -> Answer<()> {
        crate::require(
            number == 0 || self.contains_key(&number),
            Code::NoSuchChunk,
            "its snapshot has been deleted",
        )
    }

    pub fn restore(tables: SnapshotTables) -> Snapshots {
        Snapshots { fork_origins: tables.forks.iter().map(|(key, fork)| (*fork, *key)).collect(), tables }
    }

    pub fn tables(&self) -> &SnapshotTables {
        &self.tables
    }

    /// Adds a snapshot, and returns its number.
    pub fn add(&mut self, snapshot: Snapshot) -> Answer<u64> {
        let number = self.tables.next_snapshot;
        let SnapshotHead { root, name, .. } = &snapshot.head;
        require_at(self.find(*root, name).is_none(), Code::Exists, name)?;
        require(self.has_room(), Code::TooManySnapshots, SNAPSHOTS_MAX)?;
        self.tables.next_snapshot += 1;
        self.tables.snapshots.insert(number, snapshot);
        Ok(number)
    }

    pub fn has_room(&self) -> bool {
        self.len() < SNAPSHOTS_MAX && self.tables.next_snapshot < FileId::SNAPSHOT_MAX
    }

    /// Gives a received snapshot the name and the time of its original.
    pub fn rename(&mut self, number: u64, name: &[u8], taken_ns: i64) {
        let head = &mut self.tables.snapshots.get_mut(&number).expect("the caller found it").head;
        head.name = name.to_vec();
        head.taken_ns = taken_ns;
    }

    pub fn remove(&mut self, number: u64) {
        self.tables.snapshots.remove(&number);
    }

    /// Forgets all unfinished forks, and skips this many numbers of snapshots.
    pub fn begin_generation(&mut self, skipped: u64) {
        self.tables.next_snapshot += skipped;
        self.tables.pending_forks = Default::default();
        self.tables.fork_stores = Default::default();
    }

    pub fn find(&self, root: FileId, name: &[u8]) -> Option<u64> {
        let found = self.iter().find(|(_, s)| s.head.root == root && s.head.name == name);
        found.map(|(number, _)| *number)
    }

    /// The names and ids of a directory's snapshots, sorted by name.
    pub fn names_of(&self, root: FileId) -> Vec<(&[u8], FileId)> {
        let of_root = self.iter().filter(|(_, s)| s.head.root == root);
        let mut list: Vec<_> = of_root.map(|(n, s)| (&s.head.name[..], root.in_snapshot(*n))).collect();
        common::cold::sort(&mut list);
        list
    }

    /// The oldest fork of a chunk that serves this snapshot or a later one.
    fn fork_for(&self, number: u64, handle: ChunkHandle) -> Option<ChunkHandle> {
        self.tables.forks.range((handle, number)..=(handle, u64::MAX)).next().map(|(_, fork)| *fork)
    }

    /// The forks of a chunk, and the latest snapshot that each one serves.
    pub fn forks_of(&self, handle: ChunkHandle) -> Vec<(ChunkHandle, u64)> {
        let forks = self.tables.forks.range((handle, 0)..=(handle, u64::MAX));
        forks.map(|((_, number), fork)| (*fork, *number)).collect()
    }

    /// For a fork: the chunk that it replaces, and the latest snapshot in which it does.
    pub fn origin_of(&self, fork: ChunkHandle) -> Option<(ChunkHandle, u64)> {
        self.fork_origins.get(&fork).copied()
    }

    /// The latest snapshot that needs this chunk of the live tree itself, because no fork replaces it.
    pub fn latest_needing(&self, handle: ChunkHandle, chunks: &Chunks) -> Option<u64> {
        let file = chunks.get(&handle)?.file;
        let young = |s: &Snapshot| handle.counter() >= s.head.next_chunk;
        let mut older = self.iter().rev().take_while(|(_, s)| !young(s));
        let (number, _) = older.find(|(_, s)| s.holds_live_chunk(handle, file))?;
        // If a fork replaces the chunk in the latest snapshot, no earlier snapshot needs the chunk either.
        self.fork_for(*number, handle).is_none().then_some(*number)
    }

    /// The latest snapshot that needs a chunk, if only snapshots do.
    pub fn snapshot_keeping(&self, handle: ChunkHandle) -> Option<u64> {
        self.keys().rev().copied().find(|number| self.tables.kept_chunks.contains_key(&(*number, handle)))
    }

    /// Keeps a chunk for the snapshot that is the latest to need it.
    pub fn keep_chunk(&mut self, number: u64, handle: ChunkHandle, chunks: &Chunks) {
        self.tables.kept_chunks.insert((number, handle), ());
        let bytes = chunks.get(&handle).map_or(0, |c| c.length);
        if let Some(Snapshot { head, .. }) = self.tables.snapshots.get_mut(&number) {
            head.kept_chunks = head.kept_chunks.saturating_add(1);
            head.kept_bytes = head.kept_bytes.saturating_add_signed(bytes as i64);
        }
    }

    /// A kept chunk whose snapshot has been deleted, with that snapshot's number.
    pub fn leftover_chunk(&self) -> Option<(u64, ChunkHandle)> {
        // There are few snapshots, and each is skipped in one step.
        let mut from = 0;
        while let Some(((number, handle), ())) =
            self.tables.kept_chunks.range((from, ChunkHandle(0))..).next()
        {
            if !self.contains_key(number) {
                return Some((*number, *handle));
            }
            from = number + 1;
        }
        None
    }

    /// Reassigns a chunk of a deleted snapshot to the next older snapshot that needs it. Returns `false` if
    /// the chunk has to be deleted.
    pub fn pass_to_older_snapshot(&mut self, number: u64, handle: ChunkHandle, chunks: &Chunks) -> bool {
        self.tables.kept_chunks.remove(&(number, handle));
        let Some(file) = chunks.get(&handle).map(|c| c.file) else { return true };
        let origin = self.origin_of(handle);
        let of = origin.map_or(handle, |(of, _)| of);
        let heir = self.range(..number).rev().find(|(_, s)| s.holds_chunk(of, file)).map(|(n, _)| *n);
        // The older snapshot does not need this chunk if an older fork serves it.
        let heir = heir.filter(|heir| self.fork_for(*heir, of).is_none_or(|fork| fork == handle));
        let Some(heir) = heir else { return false };
        if let Some(key) = origin {
            self.tables.forks.remove(&key);
            self.tables.forks.insert((of, heir), handle);
            self.fork_origins.insert(handle, (of, heir));
        }
        self.keep_chunk(heir, handle, chunks);
        true
    }

    pub fn is_forking(&self, handle: ChunkHandle) -> bool {
        self.tables.pending_forks.contains_key(&handle)
    }

    /// The unfinished fork of a chunk, if it began in this epoch.
    pub fn pending_fork_in(&self, handle: ChunkHandle, epoch: Epoch) -> Option<ChunkHandle> {
        self.tables.pending_forks.get(&handle).filter(|fork| fork.epoch == epoch).map(|fork| fork.fork_handle)
    }

    pub fn begin_fork(&mut self, handle: ChunkHandle, epoch: Epoch, to: ChunkHandle) {
        self.tables.pending_forks.insert(handle, PendingFork { epoch, fork_handle: to });
    }

    /// Records that these stores may hold the unfinished fork `to`.
    pub fn add_fork_stores(&mut self, to: ChunkHandle, stores: &[StoreId]) {
        self.tables.fork_stores.extend(stores.iter().map(|store| ((to, *store), ())));
    }

    /// Removes and returns the list of stores that may hold the unfinished fork `to`.
    pub fn take_fork_stores(&mut self, to: ChunkHandle) -> Vec<StoreId> {
        let stores: Vec<StoreId> =
            self.tables.fork_stores.range(keys_of_chunk(to)).map(|(key, ())| key.1).collect();
        stores.iter().for_each(|store| _ = self.tables.fork_stores.remove(&(to, *store)));
        stores
    }

    /// The chunk `to` replaces `handle` in the snapshots up to `number`.
    pub fn complete_fork(&mut self, handle: ChunkHandle, number: u64, to: ChunkHandle, chunks: &Chunks) {
        self.tables.pending_forks.remove(&handle);
        self.take_fork_stores(to);
        self.tables.forks.insert((handle, number), to);
        self.fork_origins.insert(to, (handle, number));
        self.keep_chunk(number, to, chunks);
    }

    pub fn abandon_fork(&mut self, handle: ChunkHandle, removals: &mut Removals) {
        if let Some(PendingFork { fork_handle: to, .. }) = self.tables.pending_forks.remove(&handle) {
            self.discard_fork(to, removals);
        }
    }

    /// Orders the deletion of a fork on all stores that may have created it.
    pub fn discard_fork(&mut self, to: ChunkHandle, removals: &mut Removals) {
        for store in self.take_fork_stores(to) {
            removals.order_deletion(store, to, Epoch::DELETED);
        }
    }

    /// A chunk is deleted: drops its unfinished fork, or the chunk's entry if it is a fork itself.
    pub fn end_forks_of(&mut self, handle: ChunkHandle, removals: &mut Removals) {
        self.abandon_fork(handle, removals);
        if let Some((of, number)) = self.fork_origins.remove(&handle) {
            self.tables.forks.remove(&(of, number));
        }
    }
}

impl History {
    /// The chunk with the contents that `handle` had when a snapshot was taken. For number 0, the chunk
    /// itself.
    pub fn chunk_as_of(&self, number: u64, handle: ChunkHandle) -> ChunkHandle {
        if number == 0 {
            // The live tree never uses forks.
            return handle;
        }
        self.snapshots.fork_for(number, handle).unwrap_or(handle)
    }

    /// All chunks that replace others in snapshots.
    pub fn forks(&self) -> impl Iterator<Item = ChunkHandle> {
        self.snapshots.fork_origins.keys().copied()
    }

    /// Panics if snapshots, clones and chunks contradict each other.
    pub(crate) fn check_snapshots(&self, namespace: &Namespace, storage: &Storage) {
        let Snapshots {
            tables:
                SnapshotTables {
                    forks, kept_chunks: kept, pending_forks: forking, fork_stores: forking_at, ..
                },
            fork_origins: origins,
        } = &self.snapshots;

        for ((of, number), fork) in forks.iter() {
            assert_eq!(origins.get(fork), Some(&(*of, *number)), "{fork} is a fork of {of}");
            assert!(
                kept.contains_key(&(*number, *fork)),
                "{fork} serves snapshot {number}, which does not keep it"
            );
        }
        assert_eq!(forks.len(), origins.len());

        assert!(self.retention.marks().keys().all(|number| self.snapshots.contains_key(number)));
        assert!(
            self.retention.plans().keys().all(|directory| namespace.tree().inodes().contains_key(directory))
        );

        for (_, handle) in kept.keys() {
            let chunk = storage.chunks().get(handle).expect("what is kept exists");
            let live = namespace
                .tree()
                .file(chunk.file)
                .is_some_and(|f| f.parts().iter().any(|p| p.handle == *handle));
            assert!(!live, "{handle} is kept for snapshots, and live");
        }

        for (number, snapshot) in self.snapshots.iter() {
            let root = snapshot.head.root;
            assert!(namespace.tree().path_of(root).is_some(), "the directory of a snapshot is gone");
            for (id, inode) in snapshot.tree.inodes().iter().filter(|(id, _)| snapshot.holds_file(*id)) {
                let Body::File(file) = &inode.body else { continue };
                for part in file.parts().iter().filter(|p| p.handle != ChunkHandle::HOLE) {
                    let handle = self.chunk_as_of(*number, part.handle);
                    let chunk = storage.chunks().get(&handle);
                    let chunk =
                        chunk.unwrap_or_else(|| panic!("snapshot {number} has lost {handle} of {id}"));
                    // Otherwise `latest_needing` would not find the snapshot.
                    assert_eq!(chunk.file, id, "{handle} has left a file that snapshot {number} holds");
                }
            }

            let range = (*number, ChunkHandle(0))..=(*number, ChunkHandle(u64::MAX));
            assert_eq!(
                snapshot.head.kept_chunks,
                kept.range(range).count() as u64,
                "snapshot {number}: wrong number of kept chunks"
            );
        }

        for to in self.clones.keys() {
            assert!(storage.chunks().get(to).is_none(), "{to} is both a chunk and an unfinished clone");
        }
        let named: BTreeSet<_> =
            forking.values().map(|fork| &fork.fork_handle).chain(self.clones.keys()).collect();
        for (to, _) in forking_at.keys() {
            assert!(named.contains(to), "stores may create {to}, which no snapshot or clone needs");
        }
    }

    /// The number of the last snapshot that was ever taken.
    pub fn last_snapshot(&self) -> u64 {
        self.snapshots.tables().next_snapshot - 1
    }
}
