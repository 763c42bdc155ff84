//! Random choices that can be repeated after some earlier steps were left out.

use super::world::{Seen, World};
use common::{ChunkHandle, FileId};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// The numbers of the next new file, chunk and snapshot.
pub type Next = [u64; 3];
/// The next ids before and after a step.
type IdSpan = (Next, Next);
pub const FILE: usize = 0;
pub const CHUNK: usize = 1;
pub const SNAPSHOT: usize = 2;
/// Not an id.
const NUMBER: usize = 3;

/// Which ids the steps that are repeated created the first time, and which ones now.
pub struct Ids {
    /// For each step: the next ids before and after it, then and now.
    steps: Vec<[IdSpan; 2]>,
    /// Ids from before the first step are the same each time.
    first: Next,
}

impl Ids {
    pub fn after(first: Next) -> Ids {
        Ids { steps: vec![], first }
    }

    pub fn add(&mut self, then: IdSpan, now: IdSpan) {
        self.steps.push([then, now]);
    }

    fn now(&self, kind: usize, then: u64) -> u64 {
        if kind == NUMBER || then < self.first[kind] {
            return then;
        }
        let made = |[(before, after), _]: &&[IdSpan; 2]| (before[kind]..after[kind]).contains(&then);
        let now =
            self.steps.iter().find(made).map(|[(before, _), now]| (now.0[kind] + then - before[kind], now.1));
        // If the step was left out, or does something else now, nothing has this id.
        now.filter(|(id, after)| *id < after[kind]).map_or(then + 1_000_000, |(id, _)| id)
    }
}

/// From which side a step takes its paths and ids.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Side {
    Inside,
    Both,
}

/// The choices of one step. `rng` gives the same numbers each time; what depends on the state is recorded.
pub struct Source<'a> {
    rng: StdRng,
    choice: StdRng,
    pub world: &'a World,
    pub seen: &'a Seen,
    next: Next,
    pub side: Side,
    /// Whether everything that was chosen lies within the client's root.
    pub is_inside: bool,
    pub picks: Vec<u64>,
    again: Option<(usize, &'a Ids)>,
}

/// The recorded choices of a step, and the mapping of their ids to those of this run.
pub struct Replay<'a> {
    pub picks: Vec<u64>,
    pub ids: &'a Ids,
}

pub fn one_of<T: Copy>(rng: &mut StdRng, all: &[T]) -> Option<T> {
    (!all.is_empty()).then(|| all[rng.random_range(0..all.len())])
}

impl<'a> Source<'a> {
    /// `again`: repeat the choices in `picks`.
    pub fn new(
        seed: u64,
        world: &'a World,
        seen: &'a Seen,
        next: Next,
        again: Option<Replay<'a>>,
    ) -> Source<'a> {
        let mut rng = StdRng::seed_from_u64(seed);
        let side = if rng.random_bool(0.5) { Side::Inside } else { Side::Both };
        let (picks, again) = again.map_or((vec![], None), |Replay { picks, ids }| (picks, Some((0, ids))));
        let choice = StdRng::seed_from_u64(!seed);
        Source { rng, choice, world, seen, next, side, is_inside: true, picks, again }
    }

    pub fn below(&mut self, end: u64) -> u64 {
        self.rng.random_range(0..end)
    }

    pub fn is(&mut self, share: f64) -> bool {
        self.rng.random_bool(share)
    }

    pub fn one<T: Copy>(&mut self, all: &[T]) -> T {
        one_of(&mut self.rng, all).expect("there is one")
    }

    /// A choice that depends on the state.
    fn pick(&mut self, kind: usize, choose: impl FnOnce(&mut StdRng, &World, &Seen) -> u64) -> u64 {
        let Some((at, ids)) = &mut self.again else {
            let chosen = choose(&mut self.choice, self.world, self.seen);
            self.picks.push(chosen);
            return chosen;
        };
        let then = self.picks.get(*at).copied().unwrap_or(0);
        *at += 1;
        if kind != FILE {
            return ids.now(kind, then);
        }
        let (snapshot, file) = FileId(then).snapshot_and_file();
        let file = FileId(ids.now(FILE, file.0));
        match snapshot {
            0 | FileId::SNAPSHOT_MAX => file.in_snapshot(snapshot).0,
            _ => file.in_snapshot(ids.now(SNAPSHOT, snapshot)).0,
        }
    }

    pub fn number(&mut self, choose: impl FnOnce(&World) -> u64) -> u64 {
        self.pick(NUMBER, |_, world, _| choose(world))
    }

    /// One of these inodes. `None` if there is none, or if the step is repeated and the inode is elsewhere
    /// now.
    pub fn inode_of(&mut self, all: impl FnOnce(&World, &Seen) -> Vec<FileId>) -> Option<FileId> {
        let all = all(self.world, self.seen);
        let id = self.pick(FILE, |rng, _, _| one_of(rng, &all).map_or(0, |id| id.0));
        Some(FileId(id)).filter(|id| all.contains(id))
    }

    fn file_where(&mut self, all: impl FnOnce(&Seen) -> &[FileId]) -> FileId {
        let is_inside = self.side == Side::Inside || self.is(0.4);
        let is_old = self.is(0.15);
        let [files, _, snapshots] = self.next;
        let id = self.pick(FILE, |rng, _, seen| {
            let found = if is_old { one_of(rng, &seen.in_snapshots) } else { one_of(rng, all(seen)) };
            if let Some(found) = found.filter(|_| is_inside) {
                return found.0;
            }
            let file = FileId(rng.random_range(1..files + 2));
            match rng.random_range(0..20) {
                0..5 => file.in_snapshot(rng.random_range(1..snapshots + 2)).0,
                5 => file.in_snapshot(FileId::SNAPSHOT_MAX).0,
                _ => file.0,
            }
        });
        self.is_inside &= self.seen.has(FileId(id));
        FileId(id)
    }

    /// A file, directory or anything else.
    pub fn inode(&mut self) -> FileId {
        self.file_where(|seen| &seen.all)
    }

    pub fn file(&mut self) -> FileId {
        self.file_where(|seen| &seen.files)
    }

    pub fn directory(&mut self) -> FileId {
        self.file_where(|seen| &seen.directories)
    }

    /// A file without a name, if there is one.
    pub fn orphan(&mut self) -> FileId {
        let next = self.next;
        let side = self.side;
        let found = self.inode_of(|world, seen| match side {
            Side::Inside => seen.nameless.iter().copied().collect(),
            Side::Both => world.orphans(next),
        });
        let file = found.unwrap_or(FileId::ROOT);
        self.is_inside &= self.seen.has(file);
        file
    }

    /// A chunk, and the snapshot for which it is read, or 0.
    pub fn chunk(&mut self) -> (ChunkHandle, u64) {
        let is_inside = self.side == Side::Inside || self.is(0.4);
        let [_, chunks, snapshots] = self.next;
        let is_kept = self.is(0.3);
        let mut found = None;
        let handle = self.pick(CHUNK, |rng, world, seen| {
            let all: Vec<_> = seen.chunks.iter().copied().collect();
            found = one_of(rng, &all).filter(|_| is_inside);
            // Chunks that files within the root had before, perhaps when they were elsewhere.
            let had = |handle: &ChunkHandle| {
                let file = world.state.storage().chunk(*handle).map(|chunk| chunk.file);
                file.is_some_and(|file| seen.has(file)) && !seen.chunks.contains(&(*handle, 0))
            };
            let kept = if is_kept {
                one_of(rng, &(1..chunks).map(ChunkHandle).filter(had).collect::<Vec<_>>())
            } else {
                None
            };
            let any = ChunkHandle(rng.random_range(1..chunks + 2));
            found.map_or(kept.unwrap_or(any), |(handle, _)| handle).0
        });
        let snapshot = self.pick(SNAPSHOT, |rng, _, _| match found {
            Some((_, snapshot)) => snapshot,
            None if rng.random_bool(0.4) => 0,
            None => rng.random_range(0..snapshots + 2),
        });
        self.is_inside &= self.seen.chunks.contains(&(ChunkHandle(handle), snapshot));
        (ChunkHandle(handle), snapshot)
    }

    /// A chunk of the live tree.
    pub fn live_chunk(&mut self) -> ChunkHandle {
        let (handle, _) = self.chunk();
        self.is_inside &= self.seen.chunks.contains(&(handle, 0));
        handle
    }
}
