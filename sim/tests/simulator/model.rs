//! Checks all states of the stores' core within small bounds: one chunk with three replicas, appends, a crash
//! of any replica at any moment, the takeovers and repairs that follow, and moves of replicas. The larger
//! bounds take minutes: `cargo simulate model:: -- --ignored --nocapture`.

use sim::model::{Bounds, check};

const ONE_WRITER: Bounds = Bounds {
    writers: 1,
    writes: 1,
    pauses: false,
    crashes: 0,
    answers_lost: 0,
    disk_steps: false,
    repair: false,
    repair_delay_max: 400,
    moves: 0,
    states_max: 20_000_000,
};

const MOVE_BETWEEN_APPENDS: Bounds = Bounds { moves: 1, writes: 2, pauses: true, ..ONE_WRITER };

fn all_states(name: &str, bounds: Bounds) {
    let began = std::time::Instant::now();
    match check(&bounds) {
        Ok(f) => println!(
            "{name}: {} states, {} steps, {} ends ({} repaired, {} moved), at most {} steps deep; {:.1} s",
            f.states,
            f.steps,
            f.final_states,
            f.repaired_states,
            f.moved_states,
            f.depth,
            began.elapsed().as_secs_f64()
        ),
        Err(wrong) => panic!("{name}: {}\n{}", wrong.message, wrong.path.join("\n")),
    }
}

#[test]
fn two_writers() {
    all_states("two writers", Bounds { writers: 2, ..ONE_WRITER });
}

#[test]
fn one_writer_on_slow_disks() {
    all_states("one writer, slow disks", Bounds { disk_steps: true, ..ONE_WRITER });
}

#[test]
fn a_crash() {
    all_states("one writer, a crash", Bounds { crashes: 1, ..ONE_WRITER });
}

#[test]
fn a_crash_and_a_lost_answer() {
    all_states("one writer, a crash, a lost answer", Bounds { crashes: 1, answers_lost: 1, ..ONE_WRITER });
}

#[test]
fn a_move() {
    all_states("one writer, a move", Bounds { moves: 1, ..ONE_WRITER });
}

#[test]
fn a_move_between_two_appends() {
    all_states("two appends of one writer, a move", MOVE_BETWEEN_APPENDS);
}

#[test]
fn a_check_of_repairs_fails_if_none_completes() {
    let wrong = check(&Bounds { repair: true, ..ONE_WRITER }).unwrap_err();
    assert!(wrong.message.contains("no repair completes"), "{}", wrong.message);
}

#[test]
fn a_crash_and_a_prompt_repair() {
    let bounds = Bounds { crashes: 1, repair: true, repair_delay_max: 3, ..ONE_WRITER };
    all_states("one writer, a crash, a prompt repair", bounds);
}

#[test]
#[ignore = "second tier: it takes long"]
fn a_crash_between_two_appends() {
    all_states("two appends of one writer, a crash", Bounds { crashes: 1, writes: 2, ..ONE_WRITER });
}

#[test]
#[ignore = "second tier: it takes a minute"]
fn a_crash_and_slow_disks() {
    all_states("one writer, a crash, slow disks", Bounds { crashes: 1, disk_steps: true, ..ONE_WRITER });
}

#[test]
#[ignore = "second tier: it takes five minutes"]
fn a_crash_and_a_repair() {
    all_states("one writer, a crash, a repair", Bounds { crashes: 1, repair: true, ..ONE_WRITER });
}

#[test]
#[ignore = "it takes three minutes, and is run before a release"]
fn two_writers_and_a_crash() {
    all_states("two writers, a crash", Bounds { writers: 2, crashes: 1, ..ONE_WRITER });
}

/// Checks that the model check can fail, with faults that show within these small bounds.
#[cfg(debug_assertions)]
#[test]
fn known_mistakes_are_found() {
    use common::Mutant::*;
    let crash = Bounds { crashes: 1, answers_lost: 1, ..ONE_WRITER };
    let disk = Bounds { crashes: 1, disk_steps: true, ..ONE_WRITER };
    let known = [
        (CommitAtFastest, crash),
        (NoAnswers, crash),
        (NoDedupInTail, crash),
        (ReadWithoutAsking, crash),
        (SelfAckEarly, disk),
    ];
    for (mutant, bounds) in known {
        find(mutant, bounds);
    }
}

/// A replica that was replaced serves old data if the masters forget it, or if the primary does not wait.
#[cfg(debug_assertions)]
#[test]
fn mistakes_in_a_move_are_found() {
    use common::Mutant::{ForgetHold, ReplacedStillServes};
    for mutant in [ReplacedStillServes, ForgetHold] {
        let message = find(mutant, MOVE_BETWEEN_APPENDS);
        assert!(message.contains("serves a read without"), "{message}");
    }
}

/// Returns the guarantee that a fault breaks.
#[cfg(debug_assertions)]
fn find(mutant: common::Mutant, bounds: Bounds) -> String {
    use common::mutant::switch;
    switch::set(Some(mutant));
    let wrong = check(&bounds).err();
    switch::set(None);
    let wrong = wrong.unwrap_or_else(|| panic!("{mutant:?} is not found"));
    println!("{mutant:?} is found after {} steps: {}", wrong.path.len(), wrong.message);
    wrong.message
}
