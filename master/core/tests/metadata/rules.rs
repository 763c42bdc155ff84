//! Log entries of an earlier build still have the effect that they had then. `rules.log` contains the first
//! log of each test here.

use crate::driver::Driver;
use common::checksum::crc32c;
use common::wire::client_master::{MasterReply, Mutation};
use common::{ClientId, ServerId, StoreId};
use master_core::{Command, LogCommand, Metadata, RULES};
use std::collections::BTreeMap;
use std::io::Write;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};

/// Checksum of the replies to all entries in `rules.log`.
const ANSWERS: u32 = 0x6aee_521f;
/// How many entries of a log are recorded.
const RECORDED: usize = 48;

/// The number of a new log.
pub fn next_log() -> u32 {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// With RECORD=FILE, appends an entry of the first log of each test to that file: the log's number, the
/// length of the entry in bytes, and the entry.
pub fn record(log: u32, index: usize, entry: &LogCommand) {
    static FIRST: Mutex<BTreeMap<String, u32>> = Mutex::new(BTreeMap::new());
    let Some(path) = std::env::var_os("RECORD").filter(|_| index < RECORDED) else { return };
    let test = std::thread::current().name().expect("the thread has the name of its test").to_owned();
    let mut first = FIRST.lock().expect("never poisoned");
    if *first.entry(test).or_insert(log) == log {
        let entry = common::wire::to_vec(entry);
        let record = [&log.to_le_bytes()[..], &(entry.len() as u32).to_le_bytes(), &entry].concat();
        let mut file = std::fs::File::options().create(true).append(true).open(path).expect("it opens");
        file.write_all(&record).expect("there is space");
    }
}

/// Applies entries that no other test here uses, so that `rules.log` contains all kinds.
#[test]
fn suspicion_maintenance_and_the_end_of_clients_take_effect() {
    let mut d = Driver::new();
    d.servers(&["r1", "r2", "r3"], |_| 0);
    d.apply(Command::Suspect { store: StoreId(1), suspected: true });
    assert!(d.state.store(StoreId(1)).expect("it has registered").suspected);
    assert_eq!(d.mutate(Mutation::Maintain { server: ServerId(1), ms: 1000 }), MasterReply::Done);
    let now = d.state.clock_ns();
    assert_eq!(d.state.stores().maintained(now).count(), 1);
    assert_eq!(d.state.stores().maintained(now + 1_000_000_000).count(), 0, "it is over");
    let holder = ClientId(7);
    d.mutate(Mutation::BeginLocks { holder, name: "a".into() });
    assert!(d.state.locks().is_holder(holder));
    d.mutate(Mutation::EndLocks { holder });
    assert!(!d.state.locks().is_holder(holder));
    assert_eq!(d.mutate(Mutation::EndClient), MasterReply::Done);
    d.apply(Command::Rules { number: RULES });
    assert_eq!(d.reread().rules(), RULES);
}

#[test]
fn the_effect_of_an_entry_changes_only_with_the_state_machine_version() {
    let mut rest = &include_bytes!("rules.log")[..];
    let mut logs: BTreeMap<u32, (Metadata, u32)> = BTreeMap::new();
    while let Some((head, after)) = rest.split_first_chunk::<8>() {
        let [log, len] = [&head[..4], &head[4..]].map(|n| u32::from_le_bytes(n.try_into().expect("four")));
        let (entry, after) = after.split_at(len as usize);
        let entry: LogCommand =
            common::wire::from_slice(entry).expect("entries of earlier builds can be read");
        let (state, answers) = logs.entry(log).or_default();
        let answer = common::wire::to_vec(&state.apply(&entry));
        *answers = crc32c(&[&answers.to_le_bytes()[..], &answer].concat());
        rest = after;
    }
    let answers = logs.values().fold(0, |all, (_, answers)| all ^ answers);
    assert_eq!(
        answers, ANSWERS,
        "log entries have other replies than in an earlier build. Masters with both builds would reach different states: \
         keep the old behaviour, and make the new one depend on the next number (master_core::RULES)"
    );
}
