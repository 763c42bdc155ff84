//! Tests that empty segments return their space to the host, and can be used again.

use super::*;
use std::collections::BTreeMap;

const MIB: usize = 1 << 20;

impl One {
    /// Writes a chunk with this content.
    fn put(&mut self, n: u64, data: &[u8]) {
        for (part, at) in data.chunks(MIB).zip(0u64..) {
            self.write(n, Some(at * MIB as u64), part);
        }
    }

    /// Waits this many milliseconds, in steps of one.
    fn wait(&mut self, ms: u64) {
        for _ in 0..ms {
            self.step(Input::Wake);
            self.settle();
        }
    }

    /// Number of segments that have space allocated.
    fn present(&self) -> usize {
        (0..config(1).segments_max).filter(|n| self.disk.len(FileRef::Extents(*n)) > 0).count()
    }
}

#[test]
fn empty_segments_return_their_space() {
    let mut one = fresh();
    for n in 1..=5 {
        one.put(n, &bytes(n, 8 * MIB));
    }
    let before = one.present();
    assert!(before > 2, "{before} segments");
    one.wait(100);
    assert_eq!(one.present(), before, "they are in use");
    (2..=5).for_each(|n| one.delete(n));
    one.wait(100);
    assert_eq!(one.present(), 2, "one with data, and one for new data");
    assert!(one.read_all(1).unwrap() == bytes(1, 8 * MIB));
    // The segments are allocated again, also after a restart.
    for incarnation in [2, 3] {
        one = One::open(config(incarnation), one.disk).expect("it opens");
        let first = incarnation * 10;
        for n in first..first + 5 {
            one.put(n, &bytes(n, 8 * MIB));
        }
        assert!(one.present() > 2);
        for n in first..first + 5 {
            assert!(one.read_all(n).unwrap() == bytes(n, 8 * MIB));
            one.delete(n);
        }
        one.wait(100);
        assert_eq!(one.present(), 2);
    }
}

#[test]
fn a_store_that_lacks_a_segment_with_data_is_refused() {
    let mut one = fresh();
    one.put(1, &bytes(1, 2 * MIB));
    one.wait(100);
    let disk = one.disk.with_file(FileRef::Extents(0), &[], 0);
    assert_eq!(One::open(config(2), disk).err(), Some(RecoverError::SegmentMissing { segment: 0 }));
}

#[test]
fn a_segment_that_is_older_than_the_checkpoint_is_refused() {
    let mut one = fresh();
    let file = FileRef::Extents(0);
    one.put(1, &bytes(1, 2 * MIB));
    one.checkpoint();
    let len = one.disk.len(file);
    let older = one.disk.read(file, 0, one.disk.len(file) as u32);
    one.delete(1);
    one.put(2, &bytes(2, 2 * MIB));
    // Checkpoints that write no page, also those of later processes, name the versions again.
    for incarnation in [2, 3] {
        one.checkpoint();
        let mixed = one.disk.clone().with_file(file, &older, len);
        assert_eq!(
            One::open(config(9), mixed.clone()).err(),
            Some(RecoverError::SegmentOlder { segment: 0 })
        );
        One::open(StoreConfig { accepts_loss: true, ..config(9) }, mixed).expect("the loss is accepted");
        let mut zeroed = one.disk.read(file, 0, len as u32).to_vec();
        zeroed[4096..8192].fill(0);
        One::open(config(9), one.disk.clone().with_file(file, &zeroed, len))
            .expect("that is damage to one page");
        one = One::open(config(incarnation), one.disk).expect("it opens");
    }
}

#[test]
#[ignore = "second tier: it takes long"]
fn a_crash_while_space_is_returned_loses_nothing() {
    let mut released = 0;
    for seed in 0..12 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut one = fresh();
        let mut models: BTreeMap<u64, Vec<u8>> = BTreeMap::new();
        let mut incarnation = 1;
        let mut next = 1;
        for step in 0..80 {
            let used: usize = models.values().map(Vec::len).sum();
            match rng.random_range(0..10) {
                0 | 1 if used > 30 * MIB => {
                    // Delete nearly everything at once.
                    for n in models.keys().copied().collect::<Vec<_>>() {
                        if rng.random_bool(0.95) {
                            models.remove(&n);
                            one.delete(n);
                        }
                    }
                    let before = one.present();
                    one.wait(rng.random_range(0..60));
                    released += before - one.present();
                }
                2 => one.wait(rng.random_range(1..60)),
                3 => one.checkpoint(),
                4 => {
                    incarnation += 1;
                    one = one.end(config(incarnation), &mut rng);
                }
                _ if used < 60 * MIB => {
                    let data = bytes(rng.random(), rng.random_range(1..8 * MIB));
                    one.put(next, &data);
                    models.insert(next, data);
                    next += 1;
                }
                _ => {}
            }
            if step % 10 == 9 {
                for (n, model) in &models {
                    assert!(one.read_all(*n).unwrap() == *model, "seed {seed}, step {step}: {n}");
                }
            }
        }
    }
    println!("{released} segments gave their room back");
    assert!(released > 30);
}

/// Such a write would need space for the checksums, which a full disk does not have. The simulated disk
/// refuses it.
#[test]
fn a_checkpoint_writes_nothing_to_a_segment_without_space() {
    let mut one = fresh();
    (1..=5).for_each(|n| one.put(n, &bytes(n, 8 * MIB)));
    (2..=5).for_each(|n| one.delete(n));
    one.wait(100);
    assert_eq!(one.present(), 2);
    // After a restart, the log brings the checksums back.
    let again = One::open(config(2), one.disk.clone()).expect("it opens");
    for mut one in [one, again] {
        one.write(9, Some(0), b"something for the log");
        one.checkpoint();
        assert!(one.read_all(1).unwrap() == bytes(1, 8 * MIB));
    }
}
