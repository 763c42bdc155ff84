//! The lives of uneven clusters, with many seeds.

use crate::seeds::seeds;
use common::wire::health::outlook::Impact;
use sim::years::{Stats, run};

const SEEDS: u64 = 40;

#[test]
fn lives_that_failed_once() {
    for (seed, fault) in [
        (458, "before state machine version 14, a fifth replica leaves its store and returns, for ever"),
        (957, "a crowded chunk stays where it is, because the rack that it should leave is full"),
        (2787, "a nearly full store that returns with old copies gets one replica in eight seconds"),
        (16476, "a drain moves a strip into a rack that has another, just after a third one has gone down"),
        (17215, "a store overflows, because a copy that was given up counts as one that needs no space"),
    ] {
        run(seed).unwrap_or_else(|failure| panic!("{fault}: {}", failure.message));
    }
}

#[test]
fn chunks_get_to_their_places_safely_and_stay_there() {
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
        assert!(
            all.intra_server_moves > 0 && all.erasure_jobs > 0 && all.refused_creates > 0,
            "some kind of event is lacking: {all:?}"
        );
    }
}

#[test]
fn each_answer_about_the_loss_of_a_part_comes_true() {
    let seeds = seeds(1000);
    let check = |seed| {
        sim::years::verdicts::run(seed).unwrap_or_else(|failure| {
            failure.trace.iter().for_each(|line| eprintln!("{line}"));
            panic!("seed {seed}: {}", failure.message)
        })
    };
    let answers: Vec<_> = seeds.map(check).collect();
    for words in [
        "go on",
        "be lost",
        "no reliable",
        "not written",
        "no new chunk",
        "fits",
        "disk space",
        "another server",
    ] {
        let has_them = |impact: &&Impact| {
            (Impact { has_majority: true, ..(*impact).clone() }.effect() + &impact.repair_text())
                .contains(words)
        };
        let count = answers.iter().filter(has_them).count();
        println!("{count} answers say `{words}`");
        assert!(count > 0 || answers.len() < 100);
    }
}
