//! Mounts that delay their changes of names, with many seeds.

use crate::seeds::seeds;
use sim::write_behind::{Stats, run};

const SEEDS: u64 = 150;

#[test]
fn mounts_that_delay_changes_agree_with_one_tree() {
    let seeds = seeds(SEEDS);
    let mut all = Stats::default();
    for seed in seeds.clone() {
        match run(seed) {
            Ok(Stats { changes, delayed_changes: delayed, ended_mounts: ended }) => {
                all.changes += changes;
                all.delayed_changes += delayed;
                all.ended_mounts += ended;
            }
            Err(failure) => {
                failure.trace.iter().for_each(|line| eprintln!("{line}"));
                panic!("SEED={seed}: {}", failure.message);
            }
        }
    }
    println!("{all:?}");
    if seeds.end - seeds.start >= SEEDS {
        assert!(all.delayed_changes > all.changes / 4, "too few changes were delayed: {all:?}");
    }
}
