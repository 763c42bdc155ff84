//! The lives of uneven clusters, with many seeds.

mod seeds;

use sim::years::{Done, run};

const SEEDS: u64 = 40;

/// Before state machine version 14, a fifth replica left its store for the balance, and returned there, for ever.
#[test]
fn a_life_that_failed_once() {
    run(458).unwrap_or_else(|failure| panic!("{}", failure.what));
}

#[test]
fn chunks_get_to_their_places_safely_and_stay_there() {
    let seeds = seeds::seeds(SEEDS);
    let mut all = Done::default();
    for seed in seeds.clone() {
        match run(seed) {
            Ok(done) => all = all + done,
            Err(failure) => {
                failure.trace.iter().for_each(|line| eprintln!("{line}"));
                panic!("SEED={seed}: {}", failure.what);
            }
        }
    }
    println!("{all:?}");
    if seeds.end - seeds.start >= SEEDS {
        assert!(
            all.within_servers > 0 && all.jobs > 0 && all.refusals > 0,
            "some kind of event is lacking: {all:?}"
        );
    }
}
