//! Chunks by replica set and wanted number of replicas: which they are, and how many. So after a failure, the
//! masters know at once which chunks a store had, and how many chunks have how many live replicas.
//!
//! It is derived from the chunks, so not part of the Raft snapshot. A master holds tens of millions of
//! chunks, so their handles are stored in sorted runs of 4-byte offsets. Cloning takes constant time, and a
//! run that a clone shares is copied when it changes.

use crate::Chunk;
use common::ChunkHandle;
use imbl::OrdMap;
use std::collections::BTreeMap;
use std::sync::Arc;

const RUN_HANDLES_MAX: usize = 256;

/// `Chunk::replica_set` and `Chunk::replication`, which name the stores of a chunk together
/// (`Chunks::holders_of`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ReplicaSetKey {
    pub replica_set: u32,
    pub replication: u8,
}

/// The key of a run of handles. Runs of one set do not overlap.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RunKey {
    set: ReplicaSetKey,
    /// The handle from which the offsets count.
    base: u64,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct ChunkIndex {
    counts: OrdMap<ReplicaSetKey, u64>,
    runs: OrdMap<RunKey, Arc<Vec<u32>>>,
}

pub(super) fn key_of(chunk: &Chunk) -> ReplicaSetKey {
    ReplicaSetKey { replica_set: chunk.replica_set, replication: chunk.replication }
}

/// The lowest base from which a 4-byte offset can reach `handle`.
fn lowest_run_base(handle: ChunkHandle) -> u64 {
    handle.0 & !u64::from(u32::MAX)
}

/// The chunks of one replica set while an index is built: their number, and their last run.
struct Group {
    key: ReplicaSetKey,
    count: u64,
    base: u64,
    run: Vec<u32>,
}

#[derive(Default)]
struct Groups {
    all: Vec<Group>,
    positions: BTreeMap<ReplicaSetKey, usize>,
    /// The position that was last found for the low 16 bits of a set's number. A search of `positions` for
    /// each chunk would take seconds of a master's start.
    guesses: Vec<usize>,
}

impl Groups {
    fn get_or_add(&mut self, key: ReplicaSetKey, first: ChunkHandle) -> &mut Group {
        let slot = usize::from(key.replica_set as u16);
        self.guesses.resize(self.guesses.len().max(slot + 1), 0);
        let at = &mut self.guesses[slot];
        if self.all.get(*at).is_none_or(|group| group.key != key) {
            *at = *self.positions.entry(key).or_insert_with(|| {
                self.all.push(Group { key, count: 0, base: lowest_run_base(first), run: vec![] });
                self.all.len() - 1
            });
        }
        &mut self.all[*at]
    }
}

impl ChunkIndex {
    /// The index of these chunks, which come by increasing handle.
    pub fn of<'a>(chunks: impl Iterator<Item = (ChunkHandle, &'a Chunk)>) -> ChunkIndex {
        let mut index = ChunkIndex::default();
        let mut groups = Groups::default();
        for (handle, chunk) in chunks {
            let Group { key, count, base, run } = groups.get_or_add(key_of(chunk), handle);
            if run.len() == RUN_HANDLES_MAX || lowest_run_base(handle) > *base {
                index.runs.insert(RunKey { set: *key, base: *base }, Arc::new(run.clone()));
                run.clear();
                *base = handle.0;
            }
            run.push((handle.0 - *base) as u32);
            *count += 1;
        }
        for Group { key, count, base, run } in groups.all {
            index.runs.insert(RunKey { set: key, base }, Arc::new(run));
            index.counts.insert(key, count);
        }
        index
    }

    /// Updates the index for a chunk that was created, changed or deleted.
    pub fn replace(&mut self, handle: ChunkHandle, before: Option<&Chunk>, now: Option<&Chunk>) {
        let before = before.map(key_of);
        let now = now.map(key_of);
        if before == now {
            return;
        }
        if let Some(key) = now {
            *self.counts.entry(key).or_insert(0) += 1;
            self.insert(key, handle);
        }
        if let Some(key) = before {
            let left = self.counts.get(&key).expect("each chunk is counted") - 1;
            match left {
                0 => self.counts.remove(&key),
                _ => self.counts.insert(key, left),
            };
            self.remove(key, handle);
        }
    }

    /// The last run of a set that begins at this handle or before it.
    fn run_before(&self, of: ReplicaSetKey, handle: ChunkHandle) -> Option<RunKey> {
        let run = self.runs.get_prev(&RunKey { set: of, base: handle.0 }).map(|(key, _)| *key);
        run.filter(|run| run.set == of)
    }

    fn insert(&mut self, of: ReplicaSetKey, handle: ChunkHandle) {
        let first = lowest_run_base(handle);
        let found = self.run_before(of, handle).filter(|run| run.base >= first);
        let key = found.unwrap_or(RunKey { set: of, base: first });
        let run = Arc::make_mut(self.runs.entry(key).or_default());
        let offset = (handle.0 - key.base) as u32;
        let at = run.partition_point(|other| *other < offset);

        if run.len() < RUN_HANDLES_MAX {
            run.insert(at, offset);
            return;
        }
        if at == RUN_HANDLES_MAX {
            // New chunks have the highest handles. So the runs before them stay full.
            self.runs.insert(RunKey { set: of, base: handle.0 }, Arc::new(vec![0]));
            return;
        }

        let upper = run.split_off(RUN_HANDLES_MAX / 2);
        run.shrink_to_fit();
        let begin = upper[0];
        let upper = upper.into_iter().map(|offset| offset - begin).collect();
        self.runs.insert(RunKey { set: of, base: key.base + u64::from(begin) }, Arc::new(upper));
        self.insert(of, handle);
    }

    fn remove(&mut self, of: ReplicaSetKey, handle: ChunkHandle) {
        let key = self.run_before(of, handle).expect("each chunk is in a run");
        let run = Arc::make_mut(self.runs.get_mut(&key).expect("the run was just found"));
        let at = run.binary_search(&((handle.0 - key.base) as u32)).expect("each chunk is in a run");
        run.remove(at);
        if run.capacity() > 2 * run.len() {
            run.shrink_to_fit();
        }
        let left = run.len();
        if left == 0 {
            self.runs.remove(&key);
        } else if left <= RUN_HANDLES_MAX / 4 {
            self.merge_runs(key, left);
        }
    }

    /// Merges a short run with the next one if the result is at most half full. Otherwise each long-lived
    /// chunk could end up in a run of its own.
    fn merge_runs(&mut self, key: RunKey, len: usize) {
        let Some((next, more)) = self.runs.get_next(&RunKey { set: key.set, base: key.base + 1 }) else {
            return;
        };
        let is_near = next.set == key.set
            && lowest_run_base(ChunkHandle(next.base)) == lowest_run_base(ChunkHandle(key.base));
        if !is_near || len + more.len() > RUN_HANDLES_MAX / 2 {
            return;
        }
        let next = *next;
        let more = more.clone();
        self.runs.remove(&next);
        let run = Arc::make_mut(self.runs.get_mut(&key).expect("it has chunks"));
        let between = (next.base - key.base) as u32;
        run.extend(more.iter().map(|offset| offset + between));
    }

    /// The replica sets in use, the wanted number of replicas, and the number of such chunks.
    pub fn counts(&self) -> impl Iterator<Item = (ReplicaSetKey, u64)> {
        self.counts.iter().map(|(key, count)| (*key, *count))
    }

    /// The chunks of a replica set with handles above `after`, in order.
    pub fn chunks_after(&self, of: ReplicaSetKey, after: ChunkHandle) -> impl Iterator<Item = ChunkHandle> {
        let first = self.run_before(of, after).unwrap_or(RunKey { set: of, base: after.0 });
        let runs = self.runs.range(first..=RunKey { set: of, base: u64::MAX });
        let all = runs.flat_map(|(key, run)| {
            let base = key.base;
            run.iter().map(move |offset| ChunkHandle(base + u64::from(*offset)))
        });
        all.skip_while(move |handle| *handle <= after)
    }

    /// Whether this is the index of these chunks. It reads all of them.
    pub fn is_index_of<'a>(&self, chunks: impl Iterator<Item = (ChunkHandle, &'a Chunk)>) -> bool {
        let fresh = ChunkIndex::of(chunks);
        let all = |index: &ChunkIndex| -> Vec<(ReplicaSetKey, ChunkHandle)> {
            let of = |key| index.chunks_after(key, ChunkHandle::HOLE).map(move |handle| (key, handle));
            index.counts().flat_map(|(key, _)| of(key)).collect()
        };
        // Runs can be divided in different ways, but none is empty or too long.
        let lengths: Vec<usize> = self.runs.values().map(|run| run.len()).collect();
        self.counts == fresh.counts
            && all(self) == all(&fresh)
            && lengths.iter().sum::<usize>() as u64 == self.counts.values().sum::<u64>()
            && lengths.iter().all(|len| (1..=RUN_HANDLES_MAX).contains(len))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::{Epoch, FileId, StoreId};

    fn chunk(set: u32, want: u8) -> Chunk {
        let epoch = Epoch::first(0);
        let file = FileId(2);
        let primary = StoreId(1);
        Chunk {
            epoch,
            length: 0,
            file,
            replica_set: set,
            primary,
            replication: want,
            sealed: false,
            attained: Default::default(),
        }
    }

    /// Chunks are created, change their set, and are deleted, as in a cluster: most new ones have the highest
    /// handle. Clones must not change.
    #[test]
    fn the_index_follows_random_changes() {
        for seed in 0..40u64 {
            let mut x = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
            let mut random = |below: u64| {
                x ^= x << 13;
                x ^= x >> 7;
                x ^= x << 17;
                x % below
            };
            let mut index = ChunkIndex::default();
            let mut model = BTreeMap::<ChunkHandle, Chunk>::new();
            let mut next = 1;
            let mut clones = vec![];
            // Some handles lie beyond the reach of an offset.
            let far = (1u64 << 32) - 700;
            let at = |is_far: bool, n: u64| ChunkHandle(if is_far { far + n } else { n });
            for step in 0..4000u64 {
                let is_shrinking = step / 1000 % 2 == 1;
                let known = at(random(2) == 0, random(next) + 1);
                let (handle, now) = match random(8) {
                    0..5 if is_shrinking => (known, None),
                    0..5 => {
                        next += 1;
                        (at(next % 3 == 0, next), Some(chunk(1, 3)))
                    }
                    5 => (known, None),
                    _ => (known, Some(chunk(random(3) as u32, 2 + random(2) as u8))),
                };
                let before = match &now {
                    Some(chunk) => model.insert(handle, chunk.clone()),
                    None => model.remove(&handle),
                };
                index.replace(handle, before.as_ref(), now.as_ref());
                if step % 500 == 0 {
                    clones.push((index.clone(), model.clone()));
                }
            }
            clones.push((index, model));
            for (index, model) in clones {
                let chunks = || model.iter().map(|(handle, chunk)| (*handle, chunk));
                assert!(index.is_index_of(chunks()), "seed {seed}");
                let after = ChunkHandle(far + 300);
                let set = key_of(&chunk(1, 3));
                let expected = chunks().filter(|(handle, c)| *handle > after && key_of(c) == set);
                assert!(index.chunks_after(set, after).eq(expected.map(|(handle, _)| handle)), "seed {seed}");
            }
        }
    }
}
