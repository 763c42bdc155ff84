//! Mounts that cache names and attributes, with many seeds.

use crate::seeds::seeds;
use sim::coherence::{Stats, run};

const SEEDS: u64 = 150;

#[test]
fn every_mount_sees_each_finished_change() {
    let seeds = seeds(SEEDS);
    let mut all = Stats::default();
    for seed in seeds.clone() {
        match run(seed) {
            Ok(done) => all = all + done,
            Err(failure) => {
                failure.trace.iter().for_each(|line| eprintln!("{line}"));
                panic!("SEED={seed}: {}", failure.message);
            }
        }
    }
    println!("{all:?}");
    if seeds.end - seeds.start >= SEEDS {
        let cached = all.kernel_hits + all.mount_hits;
        let drops = all.invalidations;
        assert!(cached > all.reads / 4 && drops > all.changes / 4, "the caches are hardly used: {all:?}");
    }
}
