//! Dirty tracking for the replicas of a store. A change invalidates the validity tokens of clients on this
//! host, and marks the chunk for the next checkpoint. A checkpoint in progress keeps the state from before
//! the change.

use crate::replica::{Chunk, Replica};
use crate::store::state::ChunkState;
use common::{ChunkHandle, Mutant};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::sync::Arc;

/// The state of a chunk on disk. Anybody may read it, but only `ChangeTracker::state_mut` can change it.
#[derive(Clone, Debug)]
pub(crate) struct TrackedState(Arc<ChunkState>);

impl From<Arc<ChunkState>> for TrackedState {
    fn from(state: Arc<ChunkState>) -> TrackedState {
        TrackedState(state)
    }
}

impl Deref for TrackedState {
    type Target = ChunkState;

    fn deref(&self) -> &ChunkState {
        &self.0
    }
}

pub(crate) type Replicas = BTreeMap<ChunkHandle, Box<Replica>>;

/// The chunks that the current checkpoint has still to write, as of its position in the log.
#[derive(Clone, Debug)]
struct FrozenChunks {
    left: ChunksLeft,
    /// For chunks that have changed since the checkpoint's log position, their state at that position. `None`
    /// if a chunk did not exist then.
    old_states: BTreeMap<ChunkHandle, Option<Arc<ChunkState>>>,
}

#[derive(Clone, Debug)]
enum ChunksLeft {
    /// All chunks from this one on. There may be millions, too many to list in one step.
    From(ChunkHandle),
    Listed(BTreeSet<ChunkHandle>),
}

impl FrozenChunks {
    /// A chunk changes, is created or is removed. Keeps its previous state if the checkpoint still needs it.
    fn preserve(&mut self, handle: ChunkHandle, before: Option<&Arc<ChunkState>>) {
        let is_left = match &self.left {
            ChunksLeft::From(from) => handle >= *from,
            ChunksLeft::Listed(handles) => handles.contains(&handle),
        };
        if is_left && !Mutant::CutMoves.on() {
            self.old_states.entry(handle).or_insert_with(|| before.cloned());
        }
    }
}

/// Whether the next checkpoint must look at the chunk even if it does not change: some of its data found no
/// space in extents, or some of its writes are not known to be committed.
fn stays_dirty(state: &ChunkState) -> bool {
    state.extents.has_inline() || !state.tail.is_empty()
}

/// The dirty sets for all replicas of a store. `Chunks` owns them, and lends them with each replica that it
/// opens.
#[derive(Clone, Debug, Default)]
pub(crate) struct ChangeTracker {
    /// Chunks whose validity tokens no longer hold. It can contain duplicates.
    stale_tokens: Vec<ChunkHandle>,
    /// For each checkpoint file, the chunks whose current state it does not contain, and those that it
    /// contains although they are gone.
    dirty: [BTreeSet<ChunkHandle>; 2],
    frozen: Option<FrozenChunks>,
}

impl ChangeTracker {
    /// Builds the dirty sets after recovery.
    pub fn recovered(replicas: &mut Replicas) -> ChangeTracker {
        let mut changes = ChangeTracker::default();
        for (handle, replica) in replicas.iter_mut().filter(|(_, replica)| stays_dirty(&replica.state)) {
            replica.chunk.is_dirty = true;
            changes.mark_dirty(*handle);
        }
        changes
    }

    /// Invalidates the chunk's validity token, because its state, confirmation, completeness or role has
    /// changed.
    pub(super) fn invalidate_token(&mut self, handle: ChunkHandle) {
        if self.stale_tokens.last() != Some(&handle) {
            self.stale_tokens.push(handle);
        }
    }

    pub fn take_stale_tokens(&mut self) -> impl Iterator<Item = ChunkHandle> {
        self.stale_tokens.drain(..)
    }

    /// Marks the chunk as dirty for both checkpoint files.
    fn mark_dirty(&mut self, handle: ChunkHandle) {
        for file in &mut self.dirty {
            file.insert(handle);
        }
    }

    fn before_change(&mut self, handle: ChunkHandle, before: Option<&Arc<ChunkState>>) {
        self.invalidate_token(handle);
        if let Some(frozen) = &mut self.frozen {
            frozen.preserve(handle, before);
        }
    }

    pub(super) fn state_mut<'a>(&mut self, chunk: &'a mut Chunk) -> &'a mut ChunkState {
        self.before_change(chunk.handle(), Some(&chunk.state.0));
        if !chunk.is_dirty && !Mutant::ChangeForgotten.on() {
            chunk.is_dirty = true;
            self.mark_dirty(chunk.handle());
        }
        Arc::make_mut(&mut chunk.state.0)
    }

    pub fn on_added(&mut self, chunk: &mut Chunk) {
        self.before_change(chunk.handle(), None);
        chunk.is_dirty = true;
        self.mark_dirty(chunk.handle());
    }

    pub fn on_removed(&mut self, chunk: &Chunk) {
        self.before_change(chunk.handle(), Some(&chunk.state.0));
        if !Mutant::GoneForgotten.on() {
            self.mark_dirty(chunk.handle());
        }
    }

    /// Chunks that have changed since one of the last two checkpoints, and those that each checkpoint must
    /// look at.
    pub fn dirty(&self) -> impl Iterator<Item = ChunkHandle> {
        let [one, other] = &self.dirty;
        one.union(other).copied()
    }

    /// Freezes the chunks for a checkpoint in this file: all of them, or those whose current state the file
    /// does not contain.
    pub fn freeze(&mut self, replicas: &mut Replicas, file: usize, is_whole: bool) {
        let handles = std::mem::take(&mut self.dirty[file]);
        for handle in &handles {
            let Some(chunk) = replicas.get_mut(handle).map(|replica| &mut replica.chunk) else { continue };
            chunk.is_dirty = stays_dirty(&chunk.state);
            chunk.has_unsaved_checksums = false;
            if chunk.is_dirty {
                self.dirty[file].insert(*handle);
            }
        }
        let left = if is_whole { ChunksLeft::From(ChunkHandle(0)) } else { ChunksLeft::Listed(handles) };
        self.frozen = Some(FrozenChunks { left, old_states: BTreeMap::new() });
    }

    /// The next chunk of the current checkpoint, with its state at the position of the checkpoint; `None` if
    /// it did not exist then.
    pub fn next_frozen(&mut self, replicas: &Replicas) -> Option<(ChunkHandle, Option<Arc<ChunkState>>)> {
        let FrozenChunks { left, old_states: before } = self.frozen.as_mut()?;
        let next = match left {
            ChunksLeft::Listed(handles) => handles.pop_first(),
            ChunksLeft::From(from) => {
                let here = replicas.range(*from..).next().map(|(handle, _)| *handle);
                let next = here.into_iter().chain(before.first_key_value().map(|(handle, _)| *handle)).min();
                match next.and_then(|handle| handle.0.checked_add(1)) {
                    Some(after) => *from = ChunkHandle(after),
                    // No chunk comes after the highest handle, which only a faulty or hostile server uses.
                    None => *left = ChunksLeft::Listed(BTreeSet::new()),
                }
                next
            }
        };
        let Some(handle) = next else {
            self.frozen = None;
            return None;
        };
        let then = before.remove(&handle);
        Some((handle, then.unwrap_or_else(|| replicas.get(&handle).map(|replica| replica.state.0.clone()))))
    }

    /// Panics if the next checkpoint would overlook a chunk.
    pub fn check(&self, replicas: &Replicas) {
        for (handle, _) in replicas.iter().filter(|(_, chunk)| stays_dirty(&chunk.state)) {
            let is_known = self.dirty.iter().all(|file| file.contains(handle));
            assert!(is_known || Mutant::ChangeForgotten.on(), "{handle}: missing from the next checkpoint");
        }
    }
}
