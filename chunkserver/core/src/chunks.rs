//! The chunks of a store. It notes each chunk that may have changed, because the validity tokens of clients
//! on this host then no longer hold. It also notes each chunk whose state on disk must change, for the next
//! checkpoint.

use crate::node::Replica;
use crate::store::state::ChunkState;
use common::{ChunkHandle, Mutant};
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::ops::Index;
use std::sync::Arc;

/// The chunks that the current checkpoint has still to write, as of its position in the log.
#[derive(Clone, Debug)]
struct FrozenChunks {
    left: Left,
    /// The states at that position of chunks that have changed since. `None` if a chunk did not exist then.
    before: BTreeMap<ChunkHandle, Option<Arc<ChunkState>>>,
}

#[derive(Clone, Debug)]
enum Left {
    /// All chunks from this one on. There may be millions, too many to list in one step.
    From(ChunkHandle),
    These(BTreeSet<ChunkHandle>),
}

impl FrozenChunks {
    /// A chunk changes, is created or is removed. Keeps its previous state if the checkpoint still needs it.
    fn keep(&mut self, handle: ChunkHandle, before: Option<&Arc<ChunkState>>) {
        let is_left = match &self.left {
            Left::From(from) => handle >= *from,
            Left::These(handles) => handles.contains(&handle),
        };
        if is_left && !Mutant::CutMoves.on() {
            self.before.entry(handle).or_insert_with(|| before.cloned());
        }
    }
}

/// Whether the next checkpoint must look at the chunk even if it does not change: some of its data found no
/// space in extents, or some of its writes are not known to be committed.
fn is_in_motion(state: &ChunkState) -> bool {
    state.extents.has_inline() || !state.tail.is_empty()
}

/// Neither of the two checkpoint files contains the current state of the chunk.
fn add(unwritten: &mut [BTreeSet<ChunkHandle>; 2], handle: ChunkHandle) {
    for file in unwritten {
        file.insert(handle);
    }
}

/// All chunks of a store, by handle.
#[derive(Clone, Debug, Default)]
pub(crate) struct Chunks {
    map: BTreeMap<ChunkHandle, Box<Replica>>,
    /// Chunks that may have changed since this list was last taken. It can contain duplicates.
    touched: Vec<ChunkHandle>,
    /// For each checkpoint file, the chunks whose current state it does not contain, and those that it
    /// contains although they are gone.
    unwritten: [BTreeSet<ChunkHandle>; 2],
    frozen: Option<FrozenChunks>,
    /// New requests to the masters get a higher number than this. It grows with each lease, and when a chunk is removed
    /// before the masters have answered a request about it.
    unanswered: u32,
    /// Requests with numbers up to this one were made before the present lease.
    before_lease: u32,
}

impl Chunks {
    /// A number for a request to the masters about a chunk. If the chunk was removed and created again, the
    /// number differs from that of any earlier request that is still unanswered.
    pub fn query_number(&self) -> NonZeroU32 {
        NonZeroU32::MIN.saturating_add(self.unanswered)
    }

    /// The store has a new lease. Further requests get other numbers than those in progress.
    pub fn on_new_lease(&mut self) {
        self.before_lease = self.query_number().get();
        self.unanswered = self.before_lease;
    }

    /// Whether the request with this number was made before the present lease.
    pub fn is_of_earlier_lease(&self, number: NonZeroU32) -> bool {
        number.get() <= self.before_lease
    }

    /// The chunks that may have changed since the last call.
    pub fn touched(&mut self) -> std::vec::IntoIter<ChunkHandle> {
        std::mem::take(&mut self.touched).into_iter()
    }

    /// Something has changed that decides whether the chunk may be read: its state, its confirmation, its completeness
    /// or its role.
    pub fn touch(&mut self, handle: ChunkHandle) {
        if self.touched.last() != Some(&handle) {
            self.touched.push(handle);
        }
    }

    pub fn get(&self, handle: &ChunkHandle) -> Option<&Replica> {
        self.map.get(handle).map(|chunk| &**chunk)
    }

    pub fn get_mut(&mut self, handle: &ChunkHandle) -> Option<&mut Replica> {
        self.map.get_mut(handle).map(|chunk| &mut **chunk)
    }

    /// The state of a chunk, to be changed. The next checkpoint will contain the change.
    pub fn state_mut(&mut self, handle: &ChunkHandle) -> Option<&mut ChunkState> {
        self.touch(*handle);
        let chunk = self.map.get_mut(handle)?;
        if let Some(cut) = &mut self.frozen {
            cut.keep(*handle, Some(&chunk.state));
        }
        if !chunk.is_unwritten && !Mutant::ChangeForgotten.on() {
            chunk.is_unwritten = true;
            add(&mut self.unwritten, *handle);
        }
        Some(Arc::make_mut(&mut chunk.state))
    }

    pub fn insert(&mut self, handle: ChunkHandle, mut chunk: Box<Replica>) {
        self.touch(handle);
        chunk.is_unwritten = true;
        add(&mut self.unwritten, handle);
        let before = self.map.insert(handle, chunk);
        if let Some(cut) = &mut self.frozen {
            cut.keep(handle, before.as_ref().map(|chunk| &chunk.state));
        }
    }

    pub fn remove(&mut self, handle: &ChunkHandle) -> Option<Box<Replica>> {
        let chunk = self.map.remove(handle)?;
        self.touch(*handle);
        if chunk.open_query.is_some() {
            self.unanswered = self.unanswered.wrapping_add(1);
        }
        if let Some(cut) = &mut self.frozen {
            cut.keep(*handle, Some(&chunk.state));
        }
        if !Mutant::GoneForgotten.on() {
            add(&mut self.unwritten, *handle);
        }
        Some(chunk)
    }

    /// Chunks that have changed since one of the last two checkpoints, and those that each checkpoint must
    /// look at.
    pub fn unwritten(&self) -> impl Iterator<Item = ChunkHandle> {
        let [one, other] = &self.unwritten;
        one.union(other).copied()
    }

    /// Freezes the chunks for a checkpoint in this file: all of them, or those whose current state the file
    /// does not contain.
    pub fn freeze(&mut self, file: usize, is_whole: bool) {
        let handles = std::mem::take(&mut self.unwritten[file]);
        for handle in &handles {
            let Some(chunk) = self.map.get_mut(handle) else { continue };
            chunk.is_unwritten = is_in_motion(&chunk.state);
            chunk.has_unsaved_checksums = false;
            if chunk.is_unwritten {
                self.unwritten[file].insert(*handle);
            }
        }
        let left = if is_whole { Left::From(ChunkHandle(0)) } else { Left::These(handles) };
        self.frozen = Some(FrozenChunks { left, before: BTreeMap::new() });
    }

    /// The next chunk of the current checkpoint, with its state at the position of the checkpoint; `None` if
    /// it did not exist then.
    pub fn next_frozen(&mut self) -> Option<(ChunkHandle, Option<Arc<ChunkState>>)> {
        let FrozenChunks { left, before } = self.frozen.as_mut()?;
        let next = match left {
            Left::These(handles) => handles.pop_first(),
            Left::From(from) => {
                let here = self.map.range(*from..).next().map(|(handle, _)| *handle);
                let next = here.into_iter().chain(before.first_key_value().map(|(handle, _)| *handle)).min();
                match next.and_then(|handle| handle.0.checked_add(1)) {
                    Some(after) => *from = ChunkHandle(after),
                    // No chunk comes after the highest handle, which only a faulty or hostile server uses.
                    None => *left = Left::These(BTreeSet::new()),
                }
                next
            }
        };
        let Some(handle) = next else {
            self.frozen = None;
            return None;
        };
        let then = before.remove(&handle);
        Some((handle, then.unwrap_or_else(|| self.map.get(&handle).map(|chunk| chunk.state.clone()))))
    }

    pub fn contains_key(&self, handle: &ChunkHandle) -> bool {
        self.map.contains_key(handle)
    }

    pub fn len(&self) -> usize {
        self.map.len()
    }

    /// Panics if the next checkpoint would overlook a chunk.
    pub fn check(&self) {
        for (handle, _) in self.iter().filter(|(_, chunk)| is_in_motion(&chunk.state)) {
            let is_known = self.unwritten.iter().all(|file| file.contains(handle));
            assert!(is_known || Mutant::ChangeForgotten.on(), "{handle}: missing from the next checkpoint");
        }
    }

    /// All chunks. There may be millions.
    pub fn iter(&self) -> impl Iterator<Item = (&ChunkHandle, &Replica)> {
        self.map.iter().map(|(handle, chunk)| (handle, &**chunk))
    }

    pub fn range(
        &self,
        range: impl std::ops::RangeBounds<ChunkHandle>,
    ) -> impl Iterator<Item = (&ChunkHandle, &Replica)> {
        self.map.range(range).map(|(handle, chunk)| (handle, &**chunk))
    }
}

impl FromIterator<(ChunkHandle, Box<Replica>)> for Chunks {
    fn from_iter<T: IntoIterator<Item = (ChunkHandle, Box<Replica>)>>(chunks: T) -> Chunks {
        let map: BTreeMap<_, Box<Replica>> = chunks.into_iter().collect();
        let mut chunks = Chunks { map, ..Chunks::default() };
        for (handle, chunk) in &mut chunks.map {
            if is_in_motion(&chunk.state) {
                chunk.is_unwritten = true;
                add(&mut chunks.unwritten, *handle);
            }
        }
        chunks
    }
}

impl Index<&ChunkHandle> for Chunks {
    type Output = Replica;

    fn index(&self, handle: &ChunkHandle) -> &Replica {
        &self.map[handle]
    }
}
