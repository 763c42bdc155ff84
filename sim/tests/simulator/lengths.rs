//! One file on a mount while another machine writes to it, with many seeds.

use crate::seeds::seeds;

const SEEDS: u64 = 300;

#[test]
fn programs_find_each_length_with_its_data() {
    for seed in seeds(SEEDS) {
        match sim::lengths::run(seed) {
            Ok(checked) => assert!(checked > 0, "SEED={seed}: no program has read anything"),
            Err(failure) => panic!("SEED={seed}: {}", failure.message),
        }
    }
}
