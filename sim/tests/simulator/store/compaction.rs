//! Tests compaction: the space of deleted files becomes usable at a bounded cost, and no byte is lost on the
//! way.

use super::*;
use crate::seeds::seeds;
use chunkserver_core::store::alloc::Blocks;
use common::wire::chunk_master::RepairInstruction;
use rand::seq::{IteratorRandom, SliceRandom};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

/// The content of each chunk.
type Model = BTreeMap<u64, Vec<u8>>;

/// A store of 128 MiB whose scrub reads little.
pub fn calm(incarnation: u64) -> StoreConfig {
    StoreConfig { scrub_period_s: 1 << 30, segment_release_ms: 60_000, ..config(incarnation) }
}

pub fn empty(config: StoreConfig) -> One {
    let disk = empty_disk(&config);
    One::open(config, disk).expect("an empty store opens")
}

impl One {
    /// Lets this many seconds pass.
    pub fn idle(&mut self, seconds: u64) {
        let end = self.now + Span::from_ms(seconds * 1000);
        while self.now < end {
            self.now = self.now.max(self.node.deadline().unwrap_or(end).min(end));
            self.step(Input::Wake);
            self.settle();
        }
    }

    /// Writes a new chunk until the store refuses. Returns the number of bytes that it took.
    fn fill(&mut self, n: u64, data: &[u8]) -> usize {
        let mut taken = 0;
        for part in data.chunks(MIB) {
            self.replies.clear();
            let id = self.send_write(n, Some(taken as u64), part);
            self.settle();
            if !self.replies.iter().any(|r| r.0 == id && matches!(r.1, ClientChunkReply::Written { .. })) {
                break;
            }
            taken += part.len();
        }
        taken
    }

    /// Writes chunks of these sizes, until they have `most` bytes or the store is full. Returns their numbers
    /// and sizes.
    fn fill_with(
        &mut self,
        sizes: RangeInclusive<usize>,
        most: usize,
        rng: &mut StdRng,
    ) -> Vec<(u64, usize)> {
        let mut files = vec![];
        let mut all = 0;
        self.checks = false;
        while all < most && self.node.stats().usable_bytes > 0 {
            let n = files.len() as u64 + 1;
            let len = rng.random_range(sizes.clone());
            let taken = self.fill(n, &bytes(n, len));
            files.push((n, taken));
            all += taken;
            if taken < len {
                break;
            }
        }
        files
    }

    /// Deletes all but `kept` random ones of the files. Returns the size of the deleted ones.
    fn delete_all_but(&mut self, kept: usize, files: &mut Vec<(u64, usize)>, rng: &mut StdRng) -> usize {
        files.shuffle(rng);
        let deleted = files.split_off(kept);
        self.renew(0, deleted.iter().map(|(n, _)| deletion(*n)).collect());
        self.settle();
        deleted.iter().map(|(_, len)| len).sum()
    }

    fn has_files(&mut self, files: &[(u64, usize)]) -> bool {
        files.iter().all(|&(n, len)| len == 0 || self.read_all(n) == Ok(bytes(n, len)))
    }

    /// Overwrites a part of a chunk, and then creates a fork of it.
    fn write_and_fork(&mut self, n: u64, to: u64, incarnation: u64, model: &mut Model) {
        self.write(n, Some(0), b"forked");
        let content = model.get_mut(&n).expect("the chunk exists");
        model_put(content, 0, b"forked");
        let view = self.node.chunk_view(ChunkHandle(n)).expect("it was just written");
        let epoch = view.config.epoch;
        let config = ChunkConfig { sealed: Some(view.length), ..chunk(to) };
        let point = (Origin { epoch, incarnation }, view.committed);
        let msg = Peer::Fork { handle: ChunkHandle(n), epoch, point, config };
        self.step(Input::Peer { from: StoreId(1), snapshot: 0, msg, data: Bytes::new() });
        self.settle();
        assert!(self.node.chunk_view(ChunkHandle(to)).is_some(), "the fork was not created");
        let content = content.clone();
        self.truncated.extend(self.truncated.get(&n).map(|length| (to, *length)));
        model.insert(to, content);
    }

    fn blocks(&self, n: u64) -> BTreeSet<(u32, u32)> {
        let each = |run: Blocks| (run.block..run.block + run.count).map(move |block| (run.segment, block));
        self.node.blocks_of(ChunkHandle(n)).into_iter().flat_map(each).collect()
    }

    /// A whole round, whatever it gains.
    fn compact(&mut self) {
        self.step(Input::Compact);
        self.idle(3);
        assert!(!self.node.is_compacting(), "the round does not end");
    }

    /// The first chunk that differs from the model.
    fn differs(&mut self, model: &Model) -> Option<u64> {
        model.iter().find(|(n, content)| self.read_all(**n).as_ref() != Ok(content)).map(|(n, _)| *n)
    }
}

/// The store is filled to the brim, so compaction has no long run to begin with.
fn half_of_a_full_store_is_deleted(sizes: RangeInclusive<usize>) {
    let mut one = empty(calm(1));
    let mut rng = StdRng::seed_from_u64(1);
    let mut files = one.fill_with(sizes.clone(), usize::MAX, &mut rng);
    let deleted = one.delete_all_but(files.len() / 2, &mut files, &mut rng);
    let before = one.node.stats();
    one.idle(20);
    let after = one.node.stats();
    assert!(after.usable_bytes * 100 >= deleted as u64 * 85, "{after:?}");
    let moved = after.compacted_bytes - before.compacted_bytes;
    let gained = after.usable_bytes.saturating_sub(before.usable_bytes);
    // Later it empties segments, and gives them back.
    one.idle(200);
    let all_moved = one.node.stats().compacted_bytes;
    one.idle(300);
    assert_eq!(one.node.stats().compacted_bytes, all_moved, "compaction does not come to rest");
    let taken = one.fill(1 << 20, &vec![7; deleted]);
    println!("{sizes:?}: {deleted} deleted, {moved} moved, {gained} gained, {taken} taken");
    assert!(taken * 100 >= deleted * 85, "{taken} bytes fit where {deleted} were deleted");
    assert!(moved * 2 <= gained * 3, "{moved} bytes were moved to gain {gained}");
    let mut again = One { checks: false, ..One::open(calm(2), one.disk).expect("it opens") };
    assert!(again.has_files(&files));
}

#[test]
#[ignore = "second tier: it takes long"]
fn a_large_file_fits_where_files_of_any_size_were_deleted() {
    let sizes = [4..=4, 4..=32, 30..=100, 256..=256, 4..=1024, 500..=2000, 4..=10_240];
    for kib in sizes {
        half_of_a_full_store_is_deleted(kib.start() * KIB..=kib.end() * KIB);
    }
}

#[test]
fn a_large_file_fits_where_small_ones_were_deleted() {
    half_of_a_full_store_is_deleted(50 * KIB..=300 * KIB);
}

#[test]
fn holes_stay_until_they_are_a_real_share_of_the_free_space() {
    let mut one = empty(StoreConfig { segments_max: 1000, ..calm(1) });
    let mut rng = StdRng::seed_from_u64(1);
    let mut files = one.fill_with(100 * KIB..=100 * KIB, 40 * MIB, &mut rng);
    one.delete_all_but(files.len() / 2, &mut files, &mut rng);
    one.idle(10);
    let flushes = one.disk.flushes;
    one.idle(200);
    assert!(one.node.stats().stranded_bytes > 10 * MIB as u64);
    assert_eq!((one.node.stats().compacted_bytes, one.disk.flushes), (0, flushes));
    // Others fill the disk, so that about an eighth of the free space is stranded. That can wait while
    // clients write.
    one.step(Input::DiskHasSpace { segments: 4 });
    for n in 0..40 {
        one.write(1000, Some(0), &bytes(n, MIB));
        one.now = one.now + Span::from_ms(250);
    }
    assert_eq!(one.node.stats().compacted_bytes, 0);
    one.idle(10);
    let stats = one.node.stats();
    let free = stats.usable_bytes + stats.stranded_bytes + 4 * calm(1).extent_segment_bytes;
    assert!(stats.compacted_bytes > 0 && stats.stranded_bytes <= free / 15, "{stats:?}");
    assert!(one.has_files(&files));
}

#[test]
fn segments_with_little_data_give_their_space_back() {
    let mut one = empty(calm(1));
    let mut rng = StdRng::seed_from_u64(1);
    let mut files = one.fill_with(MIB..=MIB, 80 * MIB, &mut rng);
    one.delete_all_but(10, &mut files, &mut rng);
    let present = |one: &One| (0..8).filter(|n| one.disk.len(FileRef::Extents(*n)) > 0).count();
    one.idle(25);
    assert!(present(&one) >= 6);
    assert_eq!(one.node.stats().compacted_bytes, 0, "the space may be needed again soon");
    one.idle(40);
    assert!(present(&one) <= 3, "{} segments", present(&one));
    assert!(One::open(calm(2), one.disk).expect("it opens").has_files(&files));
}

#[test]
fn forks_share_their_blocks_after_a_move() {
    let mut one = empty(calm(1));
    let mut model = Model::from([(1, bytes(1, MIB - 5))]);
    one.write(1, Some(0), &model[&1]);
    // The forks have different parts of the first write, which begin and end within blocks.
    for (fork, at) in [(2, 100_001), (3, 500_002), (4, 700_003)] {
        one.write_and_fork(1, fork, 1, &mut model);
        one.write(1, Some(at), &bytes(at, 70_000));
        model_put(model.get_mut(&1).unwrap(), at as usize, &bytes(at, 70_000));
    }
    one.idle(1);
    one.checkpoint();
    let used = one.node.stats().used_bytes;
    let before = one.blocks(2);
    one.compact();
    assert!(one.blocks(2).is_disjoint(&before));
    assert_eq!((one.node.stats().used_bytes, one.node.stats().compacted_bytes), (used, used));
    for n in [2, 1, 4, 3] {
        assert_eq!(one.differs(&model), None);
        one.delete(n);
        model.remove(&n);
    }
    assert_eq!(one.node.stats().used_bytes, 0);
}

#[test]
fn an_old_copy_is_moved_unless_a_new_one_builds_on_it() {
    let mut one = empty(calm(1));
    one.write(1, Some(0), &bytes(1, 200_000));
    let epoch = Epoch::first(0).next();
    one.renew(0, vec![ReplicaRemoval { handle: ChunkHandle(1), epoch, discard: false }]);
    one.checkpoint();
    let config = ChunkConfig { epoch, members: vec![StoreId(2)], ..led_by_other(1) };
    let mut answer = HeartbeatAnswer::extending(SessionId(1), one.now, u64::MAX, ChunkHandle(0));
    answer.renewal.repairs = vec![RepairInstruction { config, attempt: 1 }];
    one.step(Input::HeartbeatAnswered(answer));
    assert_eq!(one.node.stats().incoming_copies, 1);
    let before = one.blocks(1);
    one.compact();
    assert_eq!(one.blocks(1), before);
    one.renew(0, vec![]);
    one.compact();
    assert!(one.blocks(1).is_disjoint(&before));
}

#[test]
fn corrupt_blocks_get_no_new_checksums() {
    let mut one = empty(calm(1));
    (1..=3).for_each(|n| one.write(n, Some(0), &bytes(n, 70_000)));
    let (segment, block) = one.blocks(2).pop_last().expect("it has blocks");
    one.disk.flip_bit(FileRef::Extents(segment), u64::from(block) * 4096, 0);
    one.compact();
    assert_eq!(one.node.stats().compacted_bytes, 2 * 70_000u64.next_multiple_of(4096));
    assert_eq!(one.read_all(2), Err(Code::Corrupt));
    assert!(one.has_files(&[(1, 70_000), (3, 70_000)]));
}

/// Only the log between the two checkpoints names the old place of the data.
#[test]
fn a_restart_keeps_the_blocks_that_a_replay_from_the_older_checkpoint_needs() {
    let mut one = empty(calm(1));
    one.write(1, Some(0), &bytes(1, MIB));
    let room = one.node.stats().usable_bytes;
    one.step(Input::Compact);
    let ends_checkpoint =
        |op: &DiskOp| matches!((op.file, &op.kind), (FileRef::Checkpoint(_), DiskKind::Sync));
    let has_ended = (0..1000).any(|_| {
        let is_last = one.asks.front().is_some_and(ends_checkpoint);
        one.disk_one();
        one.step(Input::Wake);
        is_last
    });
    let stats = one.node.stats();
    assert!(has_ended && stats.compacted_bytes == MIB as u64);
    assert_eq!((stats.used_bytes, stats.usable_bytes), (MIB as u64, room), "the old blocks count as free");
    let mut one = One::open(calm(2), one.disk).expect("it opens");
    one.write(2, Some(0), &bytes(2, MIB));
    one.disk.flip_bit(FileRef::Checkpoint(0), 40, 2);
    assert!(One::open(calm(3), one.disk).expect("case H").has_files(&[(1, MIB), (2, MIB)]));
}

#[test]
fn case_k_checkpoints_from_before_a_compaction_are_refused() {
    let mut one = empty(calm(1));
    one.write(1, Some(0), &bytes(1, MIB));
    one.checkpoint();
    let before = one.disk.clone();
    let position = one.node.stats().log_position;
    one.compact();
    assert!(one.node.stats().log_position > position, "the masters could not recognise an older log");
    for file in [0, 1].map(FileRef::Checkpoint) {
        let len = before.len(file);
        one.disk = one.disk.with_file(file, &before.read(file, 0, len as u32), len);
    }
    assert_eq!(One::open(calm(2), one.disk).err(), Some(RecoverError::CheckpointOlder));
}

/// A store that compacts nearly all the time, while chunks are written, forked, truncated and deleted, and
/// the power fails.
struct Churn {
    one: One,
    model: Model,
    forks: BTreeSet<u64>,
    rng: StdRng,
    next_chunk: u64,
    incarnation: u64,
    /// Bytes that earlier processes have moved.
    moved: u64,
}

impl Churn {
    fn config(incarnation: u64) -> StoreConfig {
        StoreConfig {
            extent_segment_bytes: 8 << 20,
            segments_max: 3,
            segment_release_ms: 20,
            ..calm(incarnation)
        }
    }

    /// Performs some disk operations, in any order.
    fn work(&mut self) {
        self.one.step(Input::Compact);
        for _ in 0..self.rng.random_range(0..60) {
            self.one.asks.make_contiguous().shuffle(&mut self.rng);
            if !self.one.disk_one() {
                self.one.step(Input::Wake);
            }
        }
    }

    fn create(&mut self) {
        let len = [5000, 70_000, 300_000][self.rng.random_range(0..3)];
        let data = bytes(self.rng.random(), self.rng.random_range(1..len));
        self.next_chunk += 1;
        self.one.write(self.next_chunk, Some(0), &data);
        self.model.insert(self.next_chunk, data);
    }

    /// A small write is committed while the mover's reads and writes wait.
    fn overwrite(&mut self, n: u64) {
        let content = self.model.get_mut(&n).expect("the chunk exists");
        let len = if self.rng.random_bool(0.8) { INLINE_BYTES_MAX } else { 2 * INLINE_BYTES_MAX };
        let at = self.rng.random_range(0..content.len());
        let most = if self.one.truncated.contains_key(&n) { content.len() - at } else { usize::MAX };
        let data = bytes(self.rng.random(), self.rng.random_range(1..len).min(most));
        let is_log_idle = self.one.asks.iter().all(|op| !matches!(op.file, FileRef::Log(_)));
        let waiting = is_log_idle && data.len() <= INLINE_BYTES_MAX;
        let mut held_back = if waiting { std::mem::take(&mut self.one.asks) } else { VecDeque::new() };
        self.one.replies.clear();
        self.one.write(n, Some(at as u64), &data);
        self.one.asks.append(&mut held_back);
        model_put(content, at, &data);
    }

    fn truncate(&mut self, n: u64) {
        let content = self.model.get_mut(&n).expect("the chunk exists");
        content.truncate(self.rng.random_range(0..content.len()).max(b"forked".len()));
        self.one.truncate(n, content.len());
    }

    fn open(&self, incarnation: u64, disk: MemDisk) -> Result<One, RecoverError> {
        Ok(One { truncated: self.one.truncated.clone(), ..One::open(Churn::config(incarnation), disk)? })
    }

    fn crash(&mut self) -> Result<(), String> {
        self.moved += self.one.node.stats().compacted_bytes;
        self.incarnation += 1;
        let mut disk = std::mem::take(&mut self.one.disk);
        self.one.asks.iter().for_each(|op| disk.begin_write(op));
        if self.rng.random() {
            disk.power_lost(&mut self.rng)
        } else {
            disk.process_lost(&mut self.rng)
        }
        self.one = self.open(self.incarnation, disk).map_err(|e| e.to_string())?;
        self.one.differs(&self.model).map_or(Ok(()), |n| Err(format!("chunk {n} differs after a crash")))
    }

    /// Recovers a copy of the disk in which one checkpoint file is damaged.
    fn lose_checkpoint(&mut self) -> Result<(), String> {
        let mut disk = self.one.disk.clone();
        let file = FileRef::Checkpoint(self.rng.random_range(0..2));
        if disk.len(file) == 0 {
            return Ok(());
        }
        disk.flip_bit(file, 40, 2);
        match self.open(self.incarnation + 1, disk).map(|mut one| one.differs(&self.model)) {
            Ok(None) | Err(RecoverError::LogCorrupt { case: 'F', .. } | RecoverError::NoCheckpoint) => Ok(()),
            Ok(Some(n)) => Err(format!("chunk {n} differs without {file:?}")),
            Err(other) => Err(other.to_string()),
        }
    }

    /// Returns the number of bytes that were moved.
    fn run(seed: u64) -> Result<u64, String> {
        let mut churn = Churn {
            one: empty(Churn::config(1)),
            model: Model::new(),
            forks: BTreeSet::new(),
            rng: StdRng::seed_from_u64(seed),
            next_chunk: 0,
            incarnation: 1,
            moved: 0,
        };
        for _ in 0..100 {
            churn.work();
            let any = churn.model.keys().copied().choose(&mut churn.rng);
            let writable = any.filter(|n| !churn.forks.contains(n));
            match (churn.rng.random_range(0..23), any, writable) {
                (0..2, ..) => churn.crash()?,
                (2..5, ..) => churn.lose_checkpoint()?,
                (5..7, _, Some(n)) => {
                    churn.next_chunk += 1;
                    churn.forks.insert(churn.next_chunk);
                    churn.one.write_and_fork(n, churn.next_chunk, churn.incarnation, &mut churn.model);
                }
                (7..14, _, Some(n)) => churn.overwrite(n),
                (14..17, _, Some(n)) if churn.model[&n].len() > 5000 => churn.truncate(n),
                (_, Some(n), _) if churn.model.len() > 8 => {
                    churn.model.remove(&n);
                    churn.one.delete(n);
                }
                _ => churn.create(),
            }
        }
        let Churn { mut one, model, moved, .. } = churn;
        one.idle(130);
        if let Some(n) = one.differs(&model) {
            return Err(format!("chunk {n} differs in the end"));
        }
        one.idle(130);
        let blocks: BTreeSet<_> = model.keys().flat_map(|n| one.blocks(*n)).collect();
        match (one.node.stats().used_bytes / 4096, blocks.len() as u64) {
            (used, needed) if used == needed => Ok(moved + one.node.stats().compacted_bytes),
            (used, needed) => Err(format!("{used} blocks are in use, and chunks refer to {needed}")),
        }
    }
}

#[test]
fn nothing_is_lost_or_leaked_while_a_store_compacts() {
    for seed in seeds(10) {
        let moved = Churn::run(seed).unwrap_or_else(|why| panic!("SEED={seed}: {why}"));
        assert!(moved > MIB as u64, "SEED={seed}: only {moved} bytes were moved");
    }
}

#[test]
#[cfg(debug_assertions)]
fn mistakes_of_the_mover_are_found() {
    for mutant in [Mutant::MovedBlocksFreed, Mutant::MovedDespiteWrite] {
        mutant::switch::set(Some(mutant));
        let fails = |seed: &u64| !matches!(std::panic::catch_unwind(|| Churn::run(*seed)), Ok(Ok(_)));
        let found = (0..30).find(fails);
        mutant::switch::set(None);
        println!(
            "{mutant:?} is found by the seed {}",
            found.unwrap_or_else(|| panic!("{mutant:?} is not found"))
        );
    }
}
