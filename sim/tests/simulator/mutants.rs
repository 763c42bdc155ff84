//! Checks that the simulator finds each deliberate fault (`common::Mutant`) within a bounded number of runs.
//! `cargo simulate mutants:: -- --ignored --nocapture` prints how many runs it took.
//! `MUTANT=name` tries only one fault, `SCENARIO=name` only one scenario, and `RUNS=n` sets the number of
//! runs. `SAVE=file` writes a reduced plan that finds the fault.
#![cfg(debug_assertions)]

use common::Mutant;
use common::mutant::switch;
use sim::run::{run, shrink};
use sim::world::plan::{Options, Plan};
use sim::world::scenarios::scenarios;
use sim::write_behind;
use sim::{coherence, lengths, years};

/// Maximum number of runs for one fault: over all scenarios in turn, or in the scenario that suits it.
const RUNS: u64 = 4000;

/// The scenario in which a fault shows within few runs, and the first seed to try. It is the one that last
/// found the fault.
fn made_for(mutant: Mutant) -> Option<(&'static str, u64)> {
    match mutant {
        Mutant::FenceIgnored | Mutant::FenceUnconfirmed | Mutant::HolderIgnored => Some(("fences", 1)),
        Mutant::TakenLockReturned => Some(("fences", 1)),
        Mutant::FencedWriteUnawaited => Some(("fences-slow", 4)),
        Mutant::CorruptBase => Some(("damage", 278)),
        Mutant::AsideServes => Some(("hangs", 88)),
        Mutant::ForgetClients => Some(("crowd", 0)),
        Mutant::LastRoundWithTail => Some(("beyond", 40)),
        Mutant::ServeAfterSession => Some(("long", 15)),
        Mutant::OneSegmentSynced => Some(("long", 444)),
        Mutant::SurvivorWithoutTail => Some(("survivor-snapshots", 2194)),
        Mutant::CutMoves => Some(("checkpoints", 1025)),
        Mutant::LedAsNew => Some(("cradles", 174)),
        Mutant::ConfirmOnce => Some(("net-power", 722)),
        Mutant::TailBeforeDurable => Some(("loss", 175)),
        Mutant::ForgetHold => Some(("cuts", 2)),
        Mutant::FreeUnderRead => Some(("checkpoints", 1)),
        Mutant::PagesUnsynced => Some(("long", 1)),
        Mutant::ChangeForgotten => Some(("scattered", 2)),
        Mutant::GoneForgotten => Some(("truncations-clones", 8)),
        Mutant::FreeAtCommit => Some(("repair-power", 37)),
        Mutant::AdmitWhileJoining => Some(("net", 101)),
        Mutant::NoAnswersCopied => Some(("beyond", 25)),
        Mutant::SinceRoundEnd => Some(("clones", 20)),
        Mutant::NoFork => Some(("snapshots", 0)),
        Mutant::ForkWithTail => Some(("emptyings-power", 11)),
        Mutant::TrimmedTooFar => Some(("truncations", 0)),
        Mutant::CutUnasked => Some(("truncations", 2)),
        Mutant::GoneAdmits => Some(("emptyings-power", 7)),
        Mutant::StampWithTail => Some(("emptyings-power", 16)),
        Mutant::ReadUnresolved => Some(("cuts", 12)),
        Mutant::HomeAnyway => Some(("scattered", 87)),
        Mutant::NoStamp => Some(("snapshots-power", 64)),
        Mutant::NoFloor => Some(("loss", 49)),
        Mutant::ForkEarly => Some(("snapshots", 454)),
        Mutant::CutAskedBefore => Some(("truncations", 6132)),
        Mutant::CutUnheard => Some(("truncations", 728)),
        Mutant::MadeAfterCut => Some(("emptyings", 3)),
        Mutant::CloneAdmits => Some(("clones", 452)),
        Mutant::CloneTwice => Some(("clones-power", 2945)),
        Mutant::OldImageServes => Some(("images", 0)),
        Mutant::ReadUncompared => Some(("recent-images", 2)),
        Mutant::OutdatedRecovered => Some(("recovery-losses", 22)),
        Mutant::ChangeUnrecalled => Some(("delayed changes", 6)),
        Mutant::SameNameTogether => Some(("cached names", 1661)),
        Mutant::DeclaredIsFinished => Some(("puts", 0)),
        Mutant::NeededPartsMoved => Some(("uploads-snapshots", 0)),
        Mutant::RecodedWithWrite => Some(("coded-net", 11)),
        Mutant::RecodedGoesOn => Some(("coded-net", 212)),
        Mutant::RefusalNotFinal => Some(("coded-net", 794)),
        Mutant::AnswersDropped => Some(("coded-net", 30)),
        Mutant::CodedMadeEmpty => Some(("coded", 0)),
        Mutant::StripsNotAwaited => Some(("coded-power", 1)),
        Mutant::ReplicasDroppedEarly => Some(("coded-net", 1)),
        Mutant::StripsDroppedEarly => Some(("coded-recovery", 701)),
        Mutant::EpochsMixed => Some(("coded-streams", 0)),
        Mutant::StripReadShort => Some(("coded", 5)),
        Mutant::OldReplicaRecovered => Some(("coded-recovery", 223)),
        Mutant::StripsStillServe => Some(("coded-net", 128)),
        Mutant::PrimaryMovesBack => Some(("client-links", 0)),
        Mutant::MovesWithoutSpare => Some(("client-links", 3)),
        Mutant::LabelForgotten => Some(("years", 8)),
        Mutant::DecodedThin => Some(("years", 22)),
        _ => None,
    }
}

/// A saved plan for a fault that only one run in thousands finds.
fn plan_for(mutant: Mutant) -> Option<&'static str> {
    match mutant {
        Mutant::CopyStays => Some(include_str!("../plans/copied-twice.json")),
        Mutant::CutAtOtherStore => Some(include_str!("../plans/truncation-at-a-new-primary.json")),
        Mutant::CutWithOldEpoch => Some(include_str!("../plans/truncation-at-a-primary-that-was-down.json")),
        Mutant::StripsMixed => Some(include_str!("../plans/strip-of-an-earlier-conversion.json")),
        Mutant::TakenOverUnasked => Some(include_str!("../plans/gone-taken-over.json")),
        _ => None,
    }
}

/// Whether a fault concerns mounts that delay their changes. They have a simulation of their own.
fn is_about_delays(mutant: Mutant) -> bool {
    matches!(
        mutant,
        Mutant::DelegationsRecovered
            | Mutant::LookupUnrecalled
            | Mutant::ChangeUnrecalled
            | Mutant::ReturnBeforeBatch
            | Mutant::AttrNotConcerned
            | Mutant::NameBeforeBytes
            | Mutant::SealedUnderWriter
            | Mutant::LinkedElsewhere
            | Mutant::BatchTwice
            | Mutant::RemovedRequested
            | Mutant::OwnRemoved
            | Mutant::LeaseByReceipt
            | Mutant::SilenceIsRefusal
            | Mutant::ChangeRepeated
    )
}

/// Whether a fault concerns mounts that cache names. They have a simulation of their own, too.
fn is_about_caches(mutant: Mutant) -> bool {
    matches!(
        mutant,
        Mutant::DropAfterApply
            | Mutant::TakenForRetry
            | Mutant::ConfirmBeforeKernel
            | Mutant::ListedWithoutDropped
            | Mutant::GrantWhileChanging
            | Mutant::CacheByReceipt
            | Mutant::LateAnswerKept
            | Mutant::OwnAnswerOfEntry
            | Mutant::DropOnce
            | Mutant::StuckRenewed
            | Mutant::DeafWhenIdle
            | Mutant::KernelOutlives
            | Mutant::OfferWithCaches
            | Mutant::KeptUnchecked
            | Mutant::SameNameTogether
    )
}

/// Whether a fault concerns the lengths and pages of a file on a mount.
fn is_about_lengths(mutant: Mutant) -> bool {
    matches!(
        mutant,
        Mutant::OlderLengthTold
            | Mutant::LengthBeforeDrop
            | Mutant::WriteBeforeDrop
            | Mutant::ReadOvertakesWrite
            | Mutant::OldPagesKept
            | Mutant::EndNotStored
            | Mutant::StoreOverWrite
    )
}

/// Whether a fault concerns the planner.
fn is_about_places(mutant: Mutant) -> bool {
    matches!(
        mutant,
        Mutant::BalanceCrowds
            | Mutant::NoMoveWithinServer
            | Mutant::LabelForgotten
            | Mutant::TrafficForgotten
            | Mutant::DecodedThin
            | Mutant::TrashUnlimited
    )
}

/// Whether another test finds a fault. The first two need a message that is overtaken in a way that random
/// runs hardly ever reach; scenarios in `chunkserver/core/tests` show them. The third is tried on real
/// mounts, in `tests/servers`. The simulation of one store finds the next three (`store/`),
/// `page_files.rs` those of pages, `tests/suites/upgrade` the new format, the tests of lifecycle rules in
/// `master/core` the wrong clock, those of the disk's queue its two faults, those of write-behind in
/// `client/core` the name without bytes, and the model check the last.
fn is_found_elsewhere(mutant: Mutant) -> bool {
    matches!(
        mutant,
        Mutant::YoungForEver
            | Mutant::LateAnswer
            | Mutant::GoOnAfterAsked
            | Mutant::CopyOnMoved
            | Mutant::ReadAheadUnchecked
            | Mutant::MovedBlocksFreed
            | Mutant::MovedDespiteWrite
            | Mutant::EndlessScrub
            | Mutant::ChangedPageLooksSaved
            | Mutant::PageInDeletedFile
            | Mutant::PageFileDeletedEarly
            | Mutant::NewSnapshotFormat
            | Mutant::OwnClock
            | Mutant::WaitEndsByAge
            | Mutant::NoProgressNotices
            | Mutant::AdmitsAllWrites
            | Mutant::FlushOvertakesWrite
            | Mutant::FreeUnderQueuedRead
            | Mutant::RemovedNameAlone
            | Mutant::ReplacedStillServes
    )
}

/// Searches a run that finds the fault. Returns its scenario, its seed, the number of runs, and the broken
/// guarantee.
fn find(mutant: Mutant, runs: u64) -> Option<(String, u64, u64, String)> {
    switch::set(Some(mutant));
    let found = match plan_for(mutant).filter(|_| runs == RUNS) {
        Some(plan) => {
            // Any change of the stores' timing changes a run, so the same faults are also tried with later seeds.
            let mut plan: Plan = serde_json::from_str(plan).unwrap();
            let first = plan.seed;
            (0..runs).find_map(|n| {
                plan.seed = first + n;
                Some((plan.scenario.clone(), plan.seed, n + 1, run(&plan).err()?.message))
            })
        }
        None if is_about_delays(mutant) => (0..runs).find_map(|n| {
            let seed = made_for(mutant).map_or(0, |(_, first)| first) + n;
            let failure = write_behind::run(seed).err()?;
            Some(("delayed changes".into(), seed, n + 1, failure.message))
        }),
        None if is_about_caches(mutant) => (0..runs).find_map(|n| {
            let seed = made_for(mutant).map_or(0, |(_, first)| first) + n;
            let failure = coherence::run(seed).err()?;
            Some(("cached names".into(), seed, n + 1, failure.message))
        }),
        None if is_about_lengths(mutant) => (0..runs).find_map(|seed| {
            let failure = lengths::run(seed).err()?;
            Some(("lengths".into(), seed, seed + 1, failure.message))
        }),
        None if is_about_places(mutant) => (0..runs).find_map(|n| {
            let seed = made_for(mutant).map_or(0, |(_, first)| first) + n;
            let failure = years::run(seed).err()?;
            Some(("years".into(), seed, n + 1, failure.message))
        }),
        None => search(mutant, runs),
    };
    switch::set(None);
    found
}

fn search(mutant: Mutant, runs: u64) -> Option<(String, u64, u64, String)> {
    let mut scenarios = scenarios();
    let mut first = 0;
    let asked = std::env::var("SCENARIO").ok().map(|only| (only, 0));
    if let Some((only, seed)) = asked.or(made_for(mutant).map(|(name, seed)| (name.to_owned(), seed))) {
        scenarios.retain(|(name, _)| *name == only);
        assert!(!scenarios.is_empty(), "there is no scenario {only}");
        first = seed;
    }
    (0..runs).find_map(|n| {
        let (name, options) = &scenarios[(n % scenarios.len() as u64) as usize];
        let seed = first + n / scenarios.len() as u64;
        // The seeds above were found with disks that do not fail, and with stores that ask about every chunk,
        // do not compact and hold no writes back. These show most mistakes sooner.
        let is_any_seed = made_for(mutant).is_none();
        let rough_disks = options.rough_disks && is_any_seed;
        let young_chunks = options.young_chunks && is_any_seed;
        let compactions = options.compactions && is_any_seed;
        let flow_control = options.flow_control && is_any_seed;
        let options = Options { rough_disks, young_chunks, compactions, flow_control, ..options.clone() };
        let plan = Plan::new(name, options, seed);
        let failure = run(&plan).err()?;
        if let Ok(file) = std::env::var("SAVE") {
            std::fs::write(file, serde_json::to_string_pretty(&shrink(&plan)).unwrap() + "\n").unwrap();
        }
        Some((name.to_string(), seed, n + 1, failure.message))
    })
}

#[test]
#[ignore = "second tier: it takes half a minute"]
fn every_known_mistake_is_found() {
    let variable = |name| std::env::var(name).ok();
    let runs = variable("RUNS").and_then(|v| v.parse().ok()).unwrap_or(RUNS);
    let only = variable("MUTANT");
    let mutants: Vec<Mutant> = Mutant::ALL
        .iter()
        .copied()
        .filter(|m| !is_found_elsewhere(*m))
        .filter(|m| only.as_ref().is_none_or(|o| *o == format!("{m:?}")))
        .collect();
    let next = std::sync::Mutex::new(mutants.into_iter());
    let missed = std::sync::Mutex::new(vec![]);
    std::thread::scope(|threads| {
        for _ in 0..2 {
            threads.spawn(|| {
                loop {
                    let Some(mutant) = next.lock().unwrap().next() else { return };
                    let began = std::time::Instant::now();
                    match find(mutant, runs) {
                        Some((scenario, seed, runs, what)) => {
                            let what =
                                what.lines().nth(1).unwrap_or(&what).chars().take(90).collect::<String>();
                            println!(
                                "{:<18} {runs:>5} runs, {:>3} s: {scenario} {seed}: {what}",
                                format!("{mutant:?}"),
                                began.elapsed().as_secs()
                            );
                        }
                        None => {
                            println!("{:<18} not found in {runs} runs", format!("{mutant:?}"));
                            missed.lock().unwrap().push(mutant);
                        }
                    }
                }
            });
        }
    });
    let missed = missed.into_inner().unwrap();
    assert!(missed.is_empty(), "not found: {missed:?}");
}
