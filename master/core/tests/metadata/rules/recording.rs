//! Makes the recorded logs of a version from the entries that the other tests apply.
//!
//! The tests run in a second process, in which each `Recorder` writes its entries to a file. These logs are
//! far too many to keep, so they are applied again, and those that add the most are chosen.

use super::logs::{self, Applied, Log, Step};
use common::checksum::crc32c;
use common::wire::{from_slice, to_vec};
use master_core::{LogCommand, Metadata};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

/// The variable that names the directory for the files of the recorders.
const DIRECTORY: &str = "CAIRN_RECORD_ENTRIES";
/// Most logs of one test. Tests with random input have hundreds.
const LOGS_MAX: usize = 12;
/// Most entries of one log.
const ENTRIES_MAX: usize = 700;
/// A log ends before an entry that is longer than this.
const ENTRY_BYTES_MAX: usize = 2048;
/// Most bytes of all chosen logs together.
const CHOSEN_BYTES_MAX: usize = 500_000;

/// Passes on the entries of one log while logs are recorded, and does nothing otherwise.
pub struct Recorder(Option<File>);

impl Recorder {
    pub fn new() -> Recorder {
        thread_local!(static LOGS: Cell<usize> = const { Cell::new(0) });
        let number = LOGS.replace(LOGS.get() + 1);
        let directory = std::env::var_os(DIRECTORY).filter(|_| number < LOGS_MAX);
        Recorder(directory.map(|directory| {
            let test = std::thread::current().name().expect("a thread has the name of its test").to_owned();
            let path = Path::new(&directory).join(format!("{test} {number}"));
            File::options().create(true).append(true).open(path).expect("the directory exists")
        }))
    }

    pub fn add(&mut self, entry: &LogCommand) {
        if let Some(file) = &mut self.0 {
            let entry = to_vec(entry);
            let length = (entry.len() as u32).to_le_bytes();
            file.write_all(&[&length[..], &entry].concat()).expect("the disk has space");
        }
    }
}

/// What is applied to a copy of a state is no part of the log, so the copy of a recorder is silent.
impl Clone for Recorder {
    fn clone(&self) -> Recorder {
        Recorder(None)
    }
}

/// Runs the other tests, and returns a choice of their logs.
pub fn record() -> Vec<Log> {
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("entries-{}", std::process::id()));
    std::fs::create_dir_all(&directory).expect("the target directory is writable");
    let status = Command::new(std::env::current_exe().expect("the tests are a program"))
        // With a single thread, a test would not get a thread of its own.
        .args(["--test-threads=2", "--skip=rules::recorded_"])
        .env(DIRECTORY, &directory)
        .stdout(Stdio::null())
        .status();
    assert!(status.expect("the tests start").success(), "the other tests have to pass first");
    let files = std::fs::read_dir(&directory).expect("it was created");
    let files: BTreeSet<_> = files.map(|file| file.expect("the directory is readable").path()).collect();
    let candidates = files.iter().map(|file| Candidate::new(file, &entries_in(file))).collect();
    std::fs::remove_dir_all(&directory).expect("the target directory is writable");
    choose(candidates)
}

/// The entries that a `Recorder` has written.
fn entries_in(file: &Path) -> Vec<LogCommand> {
    let bytes = std::fs::read(file).expect("it was just written");
    let mut rest = &bytes[..];
    let entries = std::iter::from_fn(|| {
        let (length, after) = rest.split_first_chunk()?;
        let entry;
        (entry, rest) = after.split_at(u32::from_le_bytes(*length) as usize);
        Some(entry)
    });
    let entries = entries.take(ENTRIES_MAX).take_while(|entry| entry.len() <= ENTRY_BYTES_MAX);
    entries.map(|entry| from_slice(entry).expect("this build has encoded it")).collect()
}

/// A case that an entry covers. Each case counts only once among all chosen logs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Case {
    checksum: u32,
    worth: u32,
}

impl Case {
    fn new(description: &str, worth: u32) -> Case {
        Case { checksum: crc32c(description.as_bytes()), worth }
    }
}

/// A log that may be chosen.
struct Candidate {
    log: Log,
    /// The cases that no chosen log covers, each with the index of its first entry.
    cases: BTreeMap<Case, usize>,
}

impl Candidate {
    fn new(file: &Path, entries: &[LogCommand]) -> Candidate {
        let test = file.file_name().expect("it is a file").to_string_lossy().into_owned();
        let mut state = Metadata::new();
        let mut before = BTreeSet::new();
        let mut steps = vec![];
        let mut cases = BTreeMap::new();
        for (index, entry) in entries.iter().enumerate() {
            let version = state.rules();
            let applied = Applied::new(&mut state, entry);
            // The first byte of a part names its table.
            let after: BTreeSet<_> = applied.parts.iter().map(|part| (part[0], crc32c(part))).collect();
            let tables: BTreeSet<u8> = after.symmetric_difference(&before).map(|(table, _)| *table).collect();
            let kind =
                format!("{version} {:?} {}", logs::kinds(&entry.command), logs::is_refusal(&applied.reply));
            let variants = variants(&format!("{:?} {:?}", entry.command, applied.reply));
            let mut covered = vec![
                Case::new(&kind, 200),
                Case::new(&format!("{kind} {tables:?}"), 10),
                Case::new(&format!("{version} {variants:?}"), 3),
            ];
            // The first log of a test is usually written by hand, so each of its early entries has a purpose.
            if test.ends_with(" 0") && index < 100 {
                covered.push(Case::new(&format!("{test} {index}"), 2));
            }
            for case in covered {
                cases.entry(case).or_insert(index);
            }
            steps.push(Step { entry: to_vec(entry), effect: applied.effect() });
            before = after;
        }
        Candidate { log: Log { test, steps }, cases }
    }

    /// Removes the entries after the last one that covers a new case.
    fn shorten(&mut self, covered: &BTreeMap<Case, usize>) {
        self.cases.retain(|case, _| !covered.contains_key(case));
        self.log.steps.truncate(self.cases.values().max().map_or(0, |last| last + 1));
    }

    fn bytes(&self) -> usize {
        let steps = self.log.steps.iter().map(|step| step.entry.len() + size_of::<logs::Effect>());
        self.log.test.len() + steps.sum::<usize>()
    }

    fn worth_per_mib(&self) -> u64 {
        (self.cases.keys().map(|case| u64::from(case.worth)).sum::<u64>() << 20) / self.bytes() as u64
    }
}

/// The names of types and variants, and the truth values, in the output of `Debug`.
fn variants(debug: &str) -> BTreeSet<String> {
    let words = debug.split(|c: char| !c.is_ascii_alphabetic());
    let is_variant = |word: &&str| word.starts_with(char::is_uppercase) || ["true", "false"].contains(word);
    words.filter(is_variant).map(str::to_owned).collect()
}

/// Takes the log that adds the most for its size, again and again, until no other fits.
fn choose(mut candidates: Vec<Candidate>) -> Vec<Log> {
    let mut chosen = vec![];
    let mut room = CHOSEN_BYTES_MAX;
    while let Some(best) = (0..candidates.len()).max_by_key(|index| candidates[*index].worth_per_mib()) {
        let best = candidates.remove(best);
        room -= best.bytes();
        candidates.iter_mut().for_each(|other| other.shorten(&best.cases));
        candidates.retain(|other| !other.cases.is_empty() && other.bytes() <= room);
        chosen.push(best.log);
    }
    chosen.sort_by(|a, b| a.test.cmp(&b.test));
    chosen
}
