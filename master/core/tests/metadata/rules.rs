//! Log entries keep their effect for ever. `rules/vN.bin` has logs that a build with state machine version N
//! has recorded, with checksums of each reply and of the state after each entry. This build must get the
//! same.

mod logs;
mod recording;

pub use recording::Recorder;

use crate::driver::{Driver, reload_from_pages};
use bincode::Decode;
use bincode::error::{AllowedEnumVariants, DecodeError};
use common::wire::client_master::{MasterReply, Mutation};
use common::wire::{from_slice, to_vec};
use common::{ClientId, ServerId, StoreId};
use logs::{Applied, Kind, Log};
use master_core::{AccessCommand, Command, LogCommand, Metadata, RULES};
use std::collections::BTreeSet;
use std::fmt::Debug;

/// The versions that clusters have run. Their files never change. They were recorded by the builds `7d5ff7c`
/// (1, which includes 0, and 2), `fc406fe` (7), `cb57155` (9), `17fd450` (13), `0bb8fcb` (14) and `2a87a39` (15).
const RELEASED: [u16; 7] = [1, 2, 7, 9, 13, 14, 15];

const RECORD: &str = "cargo test --test metadata record_the_latest_version -- --ignored";

#[test]
fn recorded_entries_of_the_last_release_have_their_effect() {
    assert_same_effect(&RELEASED[RELEASED.len() - 1..]);
}

#[test]
#[ignore = "second tier: it takes long"]
fn recorded_entries_of_earlier_releases_have_their_effect() {
    assert_same_effect(&RELEASED[..RELEASED.len() - 1]);
}

fn assert_same_effect(released: &[u16]) {
    let faults: Vec<String> = released.iter().copied().flat_map(differences).collect();
    assert!(
        faults.is_empty(),
        "{}\n\nMasters with this build and with a released one would reach different states. Keep the old behaviour, and \
         let the new one depend on a new state machine version (docs/design/metadata.md).",
        faults.join("\n")
    );
}

#[test]
fn recorded_entries_of_an_unreleased_version_have_their_effect() {
    if !RELEASED.contains(&RULES) {
        require_latest_logs();
        let faults = differences(RULES).join("\n");
        assert!(faults.is_empty(), "{faults}\n\nIf version {RULES} is meant to change, run `{RECORD}`.");
    }
}

#[test]
fn recorded_entries_of_the_latest_version_are_of_all_kinds() {
    require_latest_logs();
    let mut seen = BTreeSet::new();
    for log in logs::read(RULES) {
        let mut state = Metadata::new();
        for step in log.steps {
            let entry: LogCommand = from_slice(&step.entry).expect("this version can decode its entries");
            if !logs::is_refusal(&state.apply(&entry)) && state.rules() == RULES {
                seen.extend(logs::kinds(&entry.command));
            }
        }
    }
    let missing = [
        unseen::<Command>(Kind::Command, &seen),
        unseen::<Mutation>(Kind::Mutation, &seen),
        unseen::<AccessCommand>(Kind::Access, &seen),
    ]
    .concat();
    assert!(
        missing.is_empty(),
        "no recorded entry of these kinds succeeds in version {RULES}:\n{}\n\nApply one with a `Driver` in a test, and run \
         `{RECORD}`.",
        missing.join("\n")
    );
}

/// The recorded logs have entries of all kinds, so this tries every table that has pages.
#[test]
fn recorded_entries_of_the_latest_version_have_their_effect_after_a_start_from_pages() {
    require_latest_logs();
    for log in logs::read(RULES) {
        let mut state = Metadata::new();
        for (index, step) in log.steps.iter().enumerate() {
            let entry: LogCommand = from_slice(&step.entry).expect("this version can decode its entries");
            if index % 8 == 7 || index + 1 == log.steps.len() {
                state = reload_from_pages(&state);
                assert!(
                    Applied::new(&mut state, &entry).effect() == step.effect,
                    "{}: entry {index}",
                    log.test
                );
            } else {
                state.apply(&entry);
            }
        }
    }
}

#[test]
#[ignore = "it writes a file of the repository"]
fn record_the_latest_version() {
    let path = logs::path(RULES);
    let is_fixed = RELEASED.contains(&RULES) && path.exists();
    assert!(!is_fixed, "version {RULES} is released, so its logs stay as they are. Add a version");
    std::fs::write(path, to_vec(&recording::record())).expect("the repository is writable");
}

/// Applies entries that no other test here uses, so that the recorded logs contain all kinds.
#[test]
fn suspicion_maintenance_and_the_end_of_clients_take_effect() {
    let mut d = Driver::new();
    d.servers(&["r1", "r2", "r3"], |_| 0);
    d.apply(Command::Suspect { store: StoreId(1), suspected: true });
    assert!(d.state.storage().store(StoreId(1)).expect("it has registered").suspected);
    assert_eq!(d.mutate(Mutation::Maintain { server: ServerId(1), ms: 1000 }), MasterReply::Done);
    let now = d.state.clock_ns();
    assert_eq!(d.state.storage().stores().maintained_servers(now).count(), 1);
    assert_eq!(d.state.storage().stores().maintained_servers(now + 1_000_000_000).count(), 0, "it is over");
    let holder = ClientId(7);
    d.mutate(Mutation::BeginLocks { holder, name: "a".into() });
    assert!(d.state.sharing().locks().is_holder(holder));
    d.mutate(Mutation::EndLocks { holder });
    assert!(!d.state.sharing().locks().is_holder(holder));
    assert_eq!(d.mutate(Mutation::EndClient), MasterReply::Done);
    assert_eq!(d.reread().rules(), RULES);
}

fn require_latest_logs() {
    assert!(logs::path(RULES).exists(), "version {RULES} has no recorded logs. Run `{RECORD}`.");
}

/// Describes the first few logs of a version that have another effect in this build.
fn differences(version: u16) -> Vec<String> {
    let logs = logs::read(version);
    assert!(!logs.is_empty(), "the file of version {version} has no logs");
    let describe = |log| Some(format!("v{version}.bin, {}", first_difference(log)?));
    logs.iter().filter_map(describe).take(5).collect()
}

fn first_difference(log: &Log) -> Option<String> {
    let mut state = Metadata::new();
    log.steps.iter().enumerate().find_map(|(index, step)| {
        let Ok(entry) = from_slice::<LogCommand>(&step.entry) else {
            return Some(format!("{}: entry {index} cannot be decoded", log.test));
        };
        let applied = Applied::new(&mut state, &entry);
        let effect = applied.effect();
        let what = if effect.reply == step.effect.reply { "state" } else { "reply" };
        (effect != step.effect).then(|| {
            let version = state.rules();
            let details = format!("  {:?}\n  {:?}", entry.command, applied.reply);
            format!("{}: entry {index} leads to another {what} in version {version}\n{details}", log.test)
        })
    })
}

/// Describes the variants of the enum `T` that are not in `seen`.
fn unseen<T: Decode<()> + Debug>(kind: fn(u8) -> Kind, seen: &BTreeSet<Kind>) -> Vec<String> {
    let decode = |variant: u8| {
        let mut bytes = [0; 256];
        bytes[0] = variant;
        bincode::decode_from_slice::<T, _>(&bytes, bincode::config::standard()).map(|(value, _)| value)
    };
    // The error for a variant that does not exist tells how many there are.
    let Err(DecodeError::UnexpectedVariant { allowed: AllowedEnumVariants::Range { max, .. }, .. }) =
        decode(250)
    else {
        panic!("{} is no enum with a derived encoding", std::any::type_name::<T>());
    };
    let missing = (0..=*max as u8).filter(|variant| !seen.contains(&kind(*variant)));
    missing.map(|variant| format!("  {:?}, such as {:?}", kind(variant), decode(variant).ok())).collect()
}
