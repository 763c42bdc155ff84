//! The protocol of a chunk as short stories. Each `.txt` file here is a scenario: prose, commands, and below
//! each command everything that the replica group then did. They are numbered in reading order.
//!
//! To write one, add a file. A line that begins with `> ` is a command (`script.rs` lists them), other lines
//! are prose.
//! `UPDATE=1 cargo test --test scenarios` writes the output below the commands; read it
//! before you commit it. If a `Mutant` breaks the rule that the scenario shows, add both to `BROKEN`.
//!
//! Nothing moves by itself: messages wait for `deliver`, timers for `wait`, queries for the masters' answer.
//! Disks complete at once unless they are held. A message is printed when it is sent, a write to disk when it
//! is complete. Reads from disk, new files and checksum pages are not printed.

mod disk;
mod group;
mod masters;
mod print;
mod script;

#[cfg(debug_assertions)]
use common::Mutant;
use std::panic::catch_unwind;
use std::path::{Path, PathBuf};

/// Scenarios, each with a deliberate mistake that must change its output.
#[cfg(debug_assertions)]
const BROKEN: &[(&str, Mutant)] = &[
    ("01-write", Mutant::AckBeforeFlush),
    ("01-write", Mutant::CommitAtFastest),
    ("02-large-write", Mutant::NoFlushOfExtents),
    ("03-writes-in-flight", Mutant::CommitAtFastest),
    ("04-retry", Mutant::NoDedupInTail),
    ("04-retry", Mutant::NoAnswers),
    ("06-lost-secondary", Mutant::ForgetHold),
    ("07-takeover", Mutant::TailBeforeDurable),
    ("09-read-at-secondary", Mutant::ReadWithoutAsking),
    ("10-lease", Mutant::ServeAfterSession),
    ("11-joining-replica", Mutant::SinceRoundEnd),
    ("11-joining-replica", Mutant::AdmitWhileJoining),
    ("11-joining-replica", Mutant::NoAnswersCopied),
    ("13-truncation", Mutant::CutUnasked),
    ("14-snapshot", Mutant::NoFork),
    ("14-snapshot", Mutant::ForkEarly),
    ("15-clone", Mutant::CloneAdmits),
    ("17-corrupt-copy-of-a-dead-store", Mutant::CorruptBase),
    ("18-truncation-at-a-new-primary", Mutant::CutAtOtherStore),
    ("20-young-chunk", Mutant::YoungForEver),
    ("21-late-answer", Mutant::LateAnswer),
    ("24-slow-copy", Mutant::GoOnAfterAsked),
    ("25-unsaved-checksums", Mutant::CopyOnMoved),
];

fn is_update() -> bool {
    std::env::var_os("UPDATE").is_some()
}

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scenarios")
}

/// The first line that differs, with those before it.
fn difference(old: &str, new: &str) -> String {
    let same = old.lines().zip(new.lines()).take_while(|(old, new)| old == new).count();
    let before: Vec<&str> = old.lines().take(same).skip(same.saturating_sub(5)).collect();
    let line = |text: &str| text.lines().nth(same).unwrap_or("(end)").to_owned();
    format!("{}\nfile: {}\nnow:  {}", before.join("\n"), line(old), line(new))
}

#[test]
fn every_scenario_goes_as_it_is_written() {
    let entries = std::fs::read_dir(folder()).unwrap().map(|entry| entry.unwrap().path());
    let mut files: Vec<PathBuf> =
        entries.filter(|path| path.extension().is_some_and(|e| e == "txt")).collect();
    files.sort();
    let mut wrong = vec![];
    for path in files {
        let old = std::fs::read_to_string(&path).unwrap();
        let Ok(new) = catch_unwind(|| script::run(&old)) else {
            wrong.push(format!("{}: panicked, see above", path.display()));
            continue;
        };
        if old == new {
            continue;
        }
        if is_update() {
            std::fs::write(&path, new).unwrap();
        } else {
            wrong.push(format!("{}:\n{}", path.display(), difference(&old, &new)));
        }
    }
    assert!(wrong.is_empty(), "{}\n\nIf this is right, run the test with UPDATE=1.", wrong.join("\n\n"));
}

#[cfg(debug_assertions)]
#[test]
fn a_broken_rule_changes_its_scenario() {
    if is_update() {
        return;
    }
    let mut same = vec![];
    for (name, mutant) in BROKEN {
        let text = std::fs::read_to_string(folder().join(format!("{name}.txt"))).unwrap();
        common::mutant::switch::set(Some(*mutant));
        // An assertion of the core may notice it first.
        let new = catch_unwind(|| script::run(&text));
        common::mutant::switch::set(None);
        if new.is_ok_and(|new| new == text) {
            same.push(format!("{name} with {mutant:?}"));
        }
    }
    assert!(same.is_empty(), "these do not differ: {}", same.join(", "));
}
