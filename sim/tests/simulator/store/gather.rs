//! Tests defragmentation: fragmented data is moved together, and blocks to which a checkpoint may still refer
//! are not overwritten.

use super::*;
use rand::seq::SliceRandom;

const BYTES: usize = 1 << 20;

impl One {
    /// A checkpoint that also defragments.
    pub fn gather(&mut self) {
        self.step(Input::Checkpoint { defragments: true });
        for _ in 0..10_000 {
            self.settle();
            if self.node.is_idle() {
                return;
            }
            self.step(Input::Wake);
        }
        panic!("the checkpoint does not end");
    }

    /// Number of separate places on disk that contain the chunk's data.
    fn places(&mut self, n: u64) -> usize {
        self.replies.clear();
        let msg = ClientChunk::Locate { handle: ChunkHandle(n), offset: 0, len: BYTES as u32 };
        let conn = 1;
        let request = 7_000_000;
        let epoch = Epoch(0);
        let snapshot = 0;
        let data = Bytes::new();
        self.step(Input::Client { conn, request, epoch, snapshot, msg, data });
        self.settle();
        match self.replies.pop().expect("an answer").1 {
            ClientChunkReply::Located { places, .. } => places.len(),
            other => panic!("{other:?}"),
        }
    }

    /// Overwrites each block once, in random order, with checkpoints in between. Each checkpoint writes its
    /// blocks side by side.
    fn scatter(&mut self, n: u64, model: &mut Vec<u8>, rng: &mut StdRng) {
        let mut blocks: Vec<usize> = (0..BYTES / 4096).collect();
        blocks.shuffle(rng);
        for (i, block) in blocks.into_iter().enumerate() {
            let data = bytes(rng.random(), 4096);
            self.write(n, Some(block as u64 * 4096), &data);
            model_put(model, block * 4096, &data);
            if i % 40 == 39 {
                self.checkpoint();
            }
        }
        // The commit point of the last write follows a moment later.
        for _ in 0..2 {
            self.now = self.now + Span::from_ms(50);
            self.step(Input::Wake);
            self.settle();
        }
        self.checkpoint();
    }
}

#[test]
fn fragmented_data_is_moved_together_and_its_old_blocks_are_free_when_no_checkpoint_needs_them() {
    let mut rng = StdRng::seed_from_u64(1);
    let mut one = fresh();
    let mut model = bytes(1, BYTES);
    one.write(1, Some(0), &model);
    one.scatter(1, &mut model, &mut rng);
    let before = one.places(1);
    assert!(before > 100, "{before} places");
    assert!(one.read_all(1).unwrap() == model);
    one.gather();
    // A few places may be left.
    assert!(one.places(1) <= 8, "{} places", one.places(1));
    let gathered = one.node.stats().defragmented_bytes as usize;
    assert!(gathered > BYTES / 8 * 7, "{gathered}");
    assert!(one.read_all(1).unwrap() == model);
    let twice = one.node.stats().used_bytes;
    assert_eq!(
        twice as usize,
        BYTES + gathered,
        "the old blocks stay as long as a checkpoint refers to them"
    );
    one.gather();
    assert_eq!(one.node.stats().used_bytes, BYTES as u64);
    let mut again = One::open(config(2), one.disk).expect("it opens");
    assert!(again.read_all(1).unwrap() == model);
}

/// Whichever checkpoint is good, the recovered data must be right.
#[test]
#[ignore = "second tier: it takes long"]
fn either_checkpoint_is_usable_after_defragmentation() {
    let small = |incarnation| StoreConfig { segments_max: 2, ..config(incarnation) };
    let mut refused = 0;
    let mut recovered = 0;
    let mut gathered = 0;
    for seed in 0..30 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut one = One::open(small(1), empty_disk(&small(1))).expect("an empty store opens");
        let mut model = bytes(1, BYTES);
        one.write(1, Some(0), &model);
        // Without an earlier checkpoint, only one of the files can be used.
        one.gather();
        one.scatter(1, &mut model, &mut rng);
        one.gather();
        let mut incarnation = 1;
        for step in 0..60 {
            match rng.random_range(0..10) {
                0 => {
                    let before = one.node.stats().defragmented_bytes;
                    one.gather();
                    gathered += one.node.stats().defragmented_bytes - before;
                }
                1 => one.scatter(1, &mut model, &mut rng),
                2 => {
                    incarnation += 1;
                    one = One::open(small(incarnation), one.disk).expect("it opens");
                }
                // New data goes to free space.
                _ => {
                    let at = rng.random_range(0..4u64) * BYTES as u64;
                    one.write(2, Some(at), &bytes(rng.random(), BYTES));
                }
            }
            let mut disk = one.disk.clone();
            disk.flip_bit(FileRef::Checkpoint(step % 2), 40, 2);
            match One::open(small(incarnation + 1), disk) {
                Ok(mut again) => {
                    recovered += 1;
                    let all = again.read_all(1).unwrap_or_else(|e| panic!("seed {seed}, step {step}: {e}"));
                    assert!(all == model, "seed {seed}, step {step}");
                }
                Err(RecoverError::LogCorrupt { case: 'F', .. }) => refused += 1,
                Err(other) => panic!("seed {seed}, step {step}: {other}"),
            }
        }
    }
    println!("{recovered} recovered, {refused} refused, {gathered} bytes gathered");
    assert!(recovered > 500 && gathered as usize > 50 * BYTES);
}
