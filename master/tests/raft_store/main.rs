//! Tests of the Raft log and the state machine: openraft's own suite, restarts, and damaged files.

mod full_disk;
mod log_end;
mod pages;

use common::wire::chunk_master::LogEntry;
use common::wire::client_master::Mutation;
use common::{ClientId, RequestId};
use master::raft::disk_space::DiskSpace;
use master::raft::log::LogStore;
use master::raft::state_machine::StateMachine;
use master::raft::{LogId, Logged, RaftEntry, TypeConfig};
use master_core::{Command, LogCommand, RULES};
use openraft::storage::{IOFlushed, RaftLogStorage, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{RaftLogReader, RaftSnapshotBuilder, StorageError, Vote};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use tempfile::TempDir;

/// The log of the master in this directory.
fn open_log(home: &Path) -> anyhow::Result<LogStore> {
    LogStore::open(&home.join("log"), 1, room_in(&home.join("images")))
}

fn room_in(dir: &Path) -> Arc<DiskSpace> {
    DiskSpace::open(dir).expect("there is space")
}

struct Builder;

impl StoreBuilder<TypeConfig, LogStore, StateMachine, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, LogStore, StateMachine), StorageError<TypeConfig>> {
        let dir = TempDir::new().expect("a temporary directory");
        let log = open_log(dir.path()).expect("an empty log opens");
        let state = StateMachine::open(room_in(&dir.path().join("images")))
            .expect("it starts without a Raft snapshot");
        Ok((dir, log, state))
    }
}

#[test]
fn the_suite_of_openraft_passes() {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(Suite::test_all(Builder)).unwrap();
}

fn entry(index: u64) -> RaftEntry {
    use openraft::entry::RaftEntry as _;
    RaftEntry::new_blank(log_id(index))
}

fn log_id(index: u64) -> LogId {
    use openraft::vote::RaftLeaderId;
    let leader = openraft::impls::leader_id_std::LeaderId::new(1, 1);
    openraft::LogId::new(leader.to_committed(), index)
}

async fn append(log: &mut LogStore, range: std::ops::Range<u64>) {
    use openraft::type_config::TypeConfigExt;
    let (tell, told) = TypeConfig::oneshot();
    log.append(range.map(entry), IOFlushed::signal(tell)).await.unwrap();
    told.await.unwrap().unwrap();
}

#[tokio::test]
async fn flushed_entries_in_many_segments_survive_a_restart() {
    let dir = TempDir::new().unwrap();
    let vote = Vote::new(3, 2);
    {
        let mut log = open_log(dir.path()).unwrap();
        log.save_vote(&vote).await.unwrap();
        for i in 0..400 {
            append(&mut log, i * 100..(i + 1) * 100).await;
        }
        log.truncate_after(Some(log_id(39_949))).await.unwrap();
        log.purge(log_id(20_000)).await.unwrap();
        append(&mut log, 39_950..39_960).await;
    }
    let mut log = open_log(dir.path()).unwrap();
    assert_eq!(log.read_vote().await.unwrap(), Some(vote));
    let state = log.get_log_state().await.unwrap();
    assert_eq!(state.last_purged_log_id, Some(log_id(20_000)));
    assert_eq!(state.last_log_id, Some(log_id(39_959)));
    let all = log.try_get_log_entries(20_001..40_000).await.unwrap();
    assert_eq!(all.len(), 39_959 - 20_000);
    let some = log.limited_get_log_entries(20_001, 40_000).await.unwrap();
    assert!(!some.is_empty());
}

/// A new master writes the members of its cluster as entry 0 before it votes for the first time.
#[tokio::test]
async fn a_master_that_was_killed_before_its_first_vote_is_not_new() {
    let dir = TempDir::new().unwrap();
    let mut log = open_log(dir.path()).unwrap();
    assert!(log.is_new());
    append(&mut log, 0..1).await;
    assert!(!log.is_new());
    drop(log);
    assert!(!open_log(dir.path()).unwrap().is_new());
}

#[tokio::test]
async fn a_segment_that_was_left_empty_by_a_crash_begins_with_the_state() {
    let dir = TempDir::new().unwrap();
    let vote = Vote::new(3, 2);
    let mut log = open_log(dir.path()).unwrap();
    log.save_vote(&vote).await.unwrap();
    append(&mut log, 0..10).await;
    drop(log);
    // The master was killed here.
    let segment = |n| dir.path().join(format!("log/{n:012}.log"));
    std::fs::File::create(segment(2)).unwrap().set_len(16 * 1024 * 1024).unwrap();
    let mut log = open_log(dir.path()).unwrap();
    append(&mut log, 10..20).await;
    log.purge(log_id(15)).await.unwrap();
    drop(log);
    assert!(!segment(1).exists(), "it is not needed any more");
    let mut log = open_log(dir.path()).unwrap();
    assert_eq!(log.read_vote().await.unwrap(), Some(vote));
    assert_eq!(log.get_log_state().await.unwrap().last_log_id, Some(log_id(19)));
}

#[tokio::test]
async fn an_incomplete_last_batch_is_removed_and_earlier_damage_is_an_error() {
    use std::os::unix::fs::FileExt;
    let dir = TempDir::new().unwrap();
    {
        let mut log = open_log(dir.path()).unwrap();
        for i in 0..10 {
            append(&mut log, i..i + 1).await;
        }
    }
    let path = std::fs::read_dir(dir.path().join("log"))
        .unwrap()
        .flatten()
        .map(|e| e.path())
        .find(|p| p.extension().is_some_and(|e| e == "log"))
        .unwrap();
    let file = std::fs::OpenOptions::new().read(true).write(true).open(&path).unwrap();
    // Each batch takes one block: first the one with the state, then ten others.
    let mut bytes = vec![0; 64 * 4096];
    file.read_exact_at(&mut bytes, 0).unwrap();
    let last = bytes.chunks(4096).rposition(|block| block[..4] == *b"CRL2").unwrap() * 4096 + 36;
    file.write_all_at(&[bytes[last] ^ 1], last as u64).unwrap();
    let mut log = open_log(dir.path()).unwrap();
    assert_eq!(log.get_log_state().await.unwrap().last_log_id, Some(log_id(8)));
    // Damage in the middle is an error, because later entries were acknowledged.
    file.write_all_at(&[bytes[5 * 4096 + 36] ^ 1], 5 * 4096 + 36).unwrap();
    let error = open_log(dir.path()).err().expect("refused").to_string();
    assert!(error.contains("damaged"), "{error}");
    // A log of the first version is not mistaken for an empty one.
    file.write_all_at(b"CRNR", 0).unwrap();
    let error = open_log(dir.path()).err().expect("refused").to_string();
    assert!(error.contains("earlier version"), "{error}");
}

fn id_of(term: u64, index: u64) -> LogId {
    use openraft::vote::RaftLeaderId;
    openraft::LogId::new(openraft::impls::leader_id_std::LeaderId::new(term, 1).to_committed(), index)
}

/// The salt of all entries.
const SALT: u64 = 1;

/// A long entry, so that a few hundred fill a segment.
fn entry_of(term: u64, index: u64) -> RaftEntry {
    static LONG: LazyLock<Arc<LogCommand>> = LazyLock::new(|| {
        let value = Some(vec![7; 32 * 1024]);
        let mutation =
            Mutation::SetXattr { path: b"/f".to_vec(), name: b"user.a".to_vec(), value, there: None };
        let request = RequestId { client: ClientId(1), seq: 1 };
        let command = Command::Mutate { request, lowest: 1, mutation };
        Arc::new(LogCommand { log_time_ns: 1, wall_ns: 1, salt: SALT, command })
    });
    RaftEntry { log_id: id_of(term, index), payload: openraft::EntryPayload::Normal(Logged(LONG.clone())) }
}

/// About this many of them fit into a segment.
const IN_SEGMENT: u64 = 500;

async fn write(log: &mut LogStore, entries: Vec<RaftEntry>) {
    use openraft::type_config::TypeConfigExt;
    let (tell, told) = TypeConfig::oneshot();
    log.append(entries, IOFlushed::signal(tell)).await.unwrap();
    told.await.unwrap().unwrap();
}

/// openraft passes a batch of commands to the log in one call.
#[tokio::test]
async fn entries_that_are_longer_than_a_segment_together_are_written() {
    let dir = TempDir::new().unwrap();
    let all: Vec<RaftEntry> = (0..IN_SEGMENT + 50).map(|index| entry_of(1, index)).collect();
    write(&mut open_log(dir.path()).unwrap(), all.clone()).await;
    let mut log = open_log(dir.path()).unwrap();
    assert!(log.try_get_log_entries(0..).await.unwrap() == all);
}

/// What the log should contain: the entries since the last purge.
#[derive(Default)]
struct Expected {
    entries: BTreeMap<u64, RaftEntry>,
    committed: u64,
    purged: u64,
    /// The largest number of entries that were in memory.
    in_memory_max: usize,
    /// Number of checks that began with entries that were only on disk.
    on_disk: u32,
}

impl Expected {
    fn end(&self) -> u64 {
        self.entries.last_key_value().map_or(self.purged, |(index, _)| *index)
    }

    async fn check(&mut self, log: &mut LogStore, rng: &mut StdRng) {
        let last = self.entries.last_key_value().map(|(_, entry)| entry.log_id);
        let state = log.get_log_state().await.unwrap();
        assert_eq!(state.last_log_id, last.or(state.last_purged_log_id), "the last entry");
        let from = rng.random_range(self.purged.saturating_sub(3)..=self.end() + 1);
        let to = rng.random_range(from..=(from + 2 * IN_SEGMENT).min(self.end() + 2));
        let want: Vec<RaftEntry> = self.entries.range(from..to).map(|(_, entry)| entry.clone()).collect();
        let got = log.try_get_log_entries(from..to).await.unwrap();
        let differs = got.iter().zip(&want).position(|(got, want)| got != want);
        assert!(got == want, "entries {from}..{to}: {} of {}, differ at {differs:?}", got.len(), want.len());
        let some = log.limited_get_log_entries(from, to).await.unwrap();
        let is_there = from > self.purged && !want.is_empty();
        assert!(some.is_empty() != is_there && want.starts_with(&some), "some of {from}..{to}");
        let index = rng.random_range(self.purged.max(1)..=self.end() + 1);
        for salt in [SALT, SALT + 1] {
            // For purged entries, this is unknown.
            let lacks = index > self.purged && !(salt == SALT && self.entries.contains_key(&index));
            assert_eq!(
                log.lacks(LogEntry { index, salt }).await.unwrap(),
                lacks,
                "entry {index}, salt {salt}"
            );
        }
        self.in_memory_max = self.in_memory_max.max(log.cached_entries());
        self.on_disk += u32::from(from > self.purged && from + (log.cached_entries() as u64) < self.end());
    }
}

#[tokio::test]
async fn a_long_log_returns_what_was_written_and_keeps_little_in_memory() {
    let seed = std::env::var("SEED").map_or_else(|_| rand::random(), |seed| seed.parse().unwrap());
    println!("SEED={seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let dir = TempDir::new().unwrap();
    let mut log = open_log(dir.path()).unwrap();
    let mut expected = Expected::default();
    let mut term = 1;
    // Sometimes nothing is committed for a while, so that a truncation affects many segments.
    let mut lags = false;
    for _ in 0..8_000u32 {
        match rng.random_range(0..8_000) {
            0..20 => {
                // A new leader may remove entries that are not committed.
                term += 1;
                let last = rng.random_range(expected.committed..=expected.end());
                if last > expected.purged {
                    expected.entries.split_off(&(last + 1));
                    let id = expected.entries[&last].log_id;
                    log.truncate_after(Some(id)).await.unwrap();
                    expected.check(&mut log, &mut rng).await;
                }
            }
            20..24 if expected.committed > expected.purged => {
                let upto = rng.random_range(expected.purged + 1..=expected.committed);
                log.purge(expected.entries[&upto].log_id).await.unwrap();
                expected.entries = expected.entries.split_off(&(upto + 1));
                expected.purged = upto;
            }
            24..34 => {
                drop(log);
                log = open_log(dir.path()).expect("it opens again");
                expected.check(&mut log, &mut rng).await;
            }
            34..94 => expected.check(&mut log, &mut rng).await,
            94..110 => lags = !lags,
            _ => {
                let first = expected.end() + 1;
                let entries: Vec<_> =
                    (first..first + rng.random_range(1..4)).map(|i| entry_of(term, i)).collect();
                expected.entries.extend(entries.iter().map(|entry| (entry.log_id.index, entry.clone())));
                write(&mut log, entries).await;
            }
        }
        if !lags && let Some(last) = expected.entries.last_entry() {
            expected.committed = *last.key();
            log.save_committed(Some(last.get().log_id)).await.unwrap();
        }
    }
    let Expected { in_memory_max, on_disk, .. } = expected;
    println!("{} entries, {in_memory_max} in memory at most, {on_disk} checks of others", expected.end());
}

#[tokio::test]
async fn only_the_last_segments_of_a_committed_log_are_in_memory() {
    let dir = TempDir::new().unwrap();
    let mut log = open_log(dir.path()).unwrap();
    for index in 1..=8 * IN_SEGMENT {
        write(&mut log, vec![entry_of(1, index)]).await;
        log.save_committed(Some(id_of(1, index))).await.unwrap();
    }
    assert!(log.cached_entries() as u64 <= 4 * IN_SEGMENT, "{}", log.cached_entries());
    drop(log);
    let mut log = open_log(dir.path()).unwrap();
    assert!(log.cached_entries() as u64 <= 4 * IN_SEGMENT, "{} after a start", log.cached_entries());
    let all = log.try_get_log_entries(1..=8 * IN_SEGMENT).await.unwrap();
    assert!(all.iter().map(|entry| entry.log_id.index).eq(1..=8 * IN_SEGMENT));
    // A recovery reads all entries.
    let (_, all) = master::raft::log::read(&dir.path().join("log")).unwrap();
    assert!(all.iter().map(|entry| entry.log_id.index).eq(1..=8 * IN_SEGMENT), "{} entries", all.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reading_entries_during_a_purge_returns_them_or_the_later_ones() {
    let dir = TempDir::new().unwrap();
    let mut log = open_log(dir.path()).unwrap();
    let progress = Arc::new((AtomicU64::new(0), AtomicU64::new(0)));
    let mut reader = log.get_log_reader().await;
    let seen = progress.clone();
    let reads = tokio::spawn(async move {
        let mut rng = StdRng::seed_from_u64(7);
        let mut reads = 0;
        loop {
            let purged = seen.0.load(Ordering::Acquire);
            let end = seen.1.load(Ordering::Acquire);
            if end == u64::MAX {
                return reads;
            }
            if end < 100 {
                tokio::task::yield_now().await;
                continue;
            }
            // For half of the reads, the next purge may remove everything that they ask for.
            let near = rng.random();
            let from = rng.random_range(purged..if near { purged + 10 } else { end - 50 });
            let got = reader.try_get_log_entries(from..from + 50).await.unwrap();
            let first = got.first().map_or(from + 50, |entry| entry.log_id.index);
            let want: Vec<RaftEntry> = (first..from + 50).map(|i| entry_of(1, i)).collect();
            assert!(got == want, "{} of {} from {first} on, asked from {from} on", got.len(), want.len());
            assert!(first == from || first <= seen.0.load(Ordering::Acquire) + 1, "{from}: {first}");
            reads += 1;
        }
    });
    for index in 1..=20 * IN_SEGMENT {
        write(&mut log, vec![entry_of(1, index)]).await;
        log.save_committed(Some(id_of(1, index))).await.unwrap();
        if index > 5 * IN_SEGMENT && index % 50 == 0 {
            let upto = index - 4 * IN_SEGMENT;
            // Stored before the purge, so that the reader knows that missing entries may be purged.
            progress.0.store(upto, Ordering::Release);
            log.purge(id_of(1, upto)).await.unwrap();
        }
        progress.1.store(index, Ordering::Release);
    }
    progress.1.store(u64::MAX, Ordering::Release);
    let reads = reads.await.unwrap();
    println!("{reads} reads");
    assert!(reads > 20);
}

/// Applies blank entries to a state machine.
async fn with_entries(machine: &mut StateMachine, range: std::ops::Range<u64>) {
    let entries = range.map(|index| Ok((entry(index), None)));
    machine.apply(futures::stream::iter(entries)).await.unwrap();
}

#[tokio::test]
async fn a_raft_snapshot_does_not_replace_a_later_one_that_was_installed_meanwhile() {
    let homes = [TempDir::new().unwrap(), TempDir::new().unwrap()];
    let mut machines = homes.each_ref().map(|home| StateMachine::open(room_in(home.path())).unwrap());
    with_entries(&mut machines[0], 0..100).await;
    with_entries(&mut machines[1], 0..10).await;
    let later = machines[0].get_snapshot_builder().await.build_snapshot().await.unwrap();
    let mut earlier = machines[1].get_snapshot_builder().await;
    machines[1].install_snapshot(&later.meta, later.snapshot).await.unwrap();
    let made = earlier.build_snapshot().await.unwrap();
    assert_eq!(made.meta.last_log_id, Some(log_id(99)));
    drop(machines);
    let mut again = StateMachine::open(room_in(homes[1].path())).unwrap();
    assert_eq!(again.applied_state().await.unwrap().0, Some(log_id(99)));
}

#[tokio::test]
async fn a_received_raft_snapshot_that_is_not_installed_leaves_no_files() {
    let home = TempDir::new().unwrap();
    let mut machine = StateMachine::open(room_in(home.path())).unwrap();
    with_entries(&mut machine, 0..10).await;
    let made = machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
    let names = || {
        let mut names: Vec<_> = std::fs::read_dir(home.path())
            .unwrap()
            .map(|e| e.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    };
    let at_rest = names();
    let mut incoming = machine.images().receive(&made.meta).unwrap();
    for part in made.snapshot.parts().unwrap().skip(1) {
        incoming.push(&part.unwrap()).unwrap();
    }
    assert_ne!(names(), at_rest);
    let come = incoming.end().unwrap();
    assert_eq!(come.parts().unwrap().count(), made.snapshot.parts().unwrap().count());
    drop(come);
    assert_eq!(names(), at_rest);
    // Left behind by a master that was killed while it received a snapshot.
    std::fs::write(home.path().join("incoming-3"), b"half").unwrap();
    drop(machine);
    StateMachine::open(room_in(home.path())).unwrap();
    assert_eq!(names(), at_rest);
}

#[tokio::test]
async fn a_raft_snapshot_with_a_changed_bit_is_refused() {
    let home = TempDir::new().unwrap();
    {
        let mut machine = StateMachine::open(room_in(home.path())).unwrap();
        with_entries(&mut machine, 0..10).await;
        machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
    }
    let path = home.path().join("snapshot");
    let good = std::fs::read(&path).unwrap();
    for at in 0..good.len() {
        let mut bytes = good.clone();
        bytes[at] ^= 1 << (at % 8);
        std::fs::write(&path, &bytes).unwrap();
        assert!(StateMachine::open(room_in(home.path())).is_err(), "byte {at} of {}", good.len());
    }
    for len in 0..good.len() {
        std::fs::write(&path, &good[..len]).unwrap();
        assert!(StateMachine::open(room_in(home.path())).is_err(), "{len} of {} bytes", good.len());
    }
}

/// An earlier build must not apply entries whose effect it does not know.
#[tokio::test]
async fn a_master_stops_at_a_state_machine_version_that_it_does_not_know() {
    let home = TempDir::new().unwrap();
    let mut machine = StateMachine::open(room_in(home.path())).unwrap();
    for (number, is_known) in [(RULES, true), (RULES + 1, false)] {
        let entry = LogCommand { log_time_ns: 1, wall_ns: 0, salt: 0, command: Command::Rules { number } };
        let payload = openraft::EntryPayload::Normal(Logged(Arc::new(entry)));
        let entry = openraft::entry::RaftEntry::new(log_id(number as u64), payload);
        let applied = machine.apply(futures::stream::iter([Ok((entry, None))])).await;
        assert_eq!(applied.is_ok(), is_known, "{applied:?}");
        assert_eq!(machine.shared().read().rules(), RULES);
    }
}

#[test]
fn a_damaged_raft_snapshot_is_refused_with_an_explanation() {
    let dir = TempDir::new().unwrap();
    std::fs::write(dir.path().join("snapshot"), b"CRNSNAP2\xff\xff\xff\xff1234").unwrap();
    let error = StateMachine::open(room_in(dir.path())).err().expect("refused").to_string();
    assert!(error.contains("too long"), "{error}");
    std::fs::write(dir.path().join("snapshot"), b"nonsense").unwrap();
    assert!(StateMachine::open(room_in(dir.path())).is_err());
}

/// Entries that this master has confirmed must not be missing without an error.
#[tokio::test]
async fn a_missing_or_shortened_file_is_refused() {
    let dir = TempDir::new().unwrap();
    let segment = |n| dir.path().join(format!("log/{n:012}.log"));
    let mut log = open_log(dir.path()).unwrap();
    log.save_vote(&Vote::new(3, 2)).await.unwrap();
    for index in 0..3 * IN_SEGMENT {
        write(&mut log, vec![entry_of(1, index)]).await;
    }
    log.ensure_continues(None).unwrap();
    log.ensure_continues(Some(id_of(1, 700))).unwrap();
    let purged = id_of(1, 20);
    log.purge(purged).await.unwrap();
    log.ensure_continues(Some(purged)).unwrap();
    let refused = |error: anyhow::Error, what: &str| {
        let error = error.to_string();
        let names_both = error.contains(dir.path().to_str().unwrap()) && error.contains("docs/replace.md");
        assert!(names_both && error.contains(what), "{error}");
    };
    refused(log.ensure_continues(Some(id_of(1, 19))).unwrap_err(), "Raft snapshot ends before");
    refused(log.ensure_continues(None).unwrap_err(), "Raft snapshot ends before");
    drop(log);

    let aside = dir.path().join("aside");
    std::fs::rename(segment(1), &aside).unwrap();
    let log = open_log(dir.path()).unwrap();
    refused(log.ensure_continues(Some(purged)).unwrap_err(), "lacks the segment before");
    drop(log);
    std::fs::rename(&aside, segment(1)).unwrap();

    std::fs::rename(segment(2), &aside).unwrap();
    refused(open_log(dir.path()).err().unwrap(), "missing");
    std::fs::rename(&aside, segment(2)).unwrap();

    let file = std::fs::File::options().write(true).open(segment(3)).unwrap();
    file.set_len(8192).unwrap();
    refused(open_log(dir.path()).err().unwrap(), "8192 of");

    std::fs::remove_dir_all(dir.path().join("log")).unwrap();
    refused(open_log(dir.path()).err().unwrap(), "log is missing");
    std::fs::remove_file(dir.path().join("log-end")).unwrap();
    refused(open_log(dir.path()).unwrap().ensure_continues(Some(purged)).unwrap_err(), "log is missing");
}

/// Why no master may start from an old copy of its directory, and why the stores compare the masters' log
/// with what they remember: Raft relies on what a master has written.
#[tokio::test]
async fn a_master_that_starts_from_an_old_copy_of_its_directory_votes_again_in_the_same_term() {
    use master::raft::network::{FollowerAcks, Network};
    let dir = TempDir::new().unwrap();
    let home = dir.path().join("master");
    let copy = dir.path().join("copy");
    std::fs::create_dir(&home).unwrap();
    // Starts the master, and has two others ask for its vote in term 5.
    let votes = async |candidates: &[u64]| {
        let log = open_log(&home).unwrap();
        let machine = StateMachine::open(room_in(&home.join("images"))).unwrap();
        let followers = Arc::new(master::raft::deferred_followers::Followers::new(log.disk_watchdog()));
        let peers =
            master::raft::peers::Peers::new(1, common::ClusterId(7), Default::default(), BTreeMap::new());
        let network =
            Network { peers: Arc::new(peers), acknowledged: Arc::<FollowerAcks>::default(), followers };
        let raft = openraft::Raft::new(1, master::raft::config(1), network, log, machine).await.unwrap();
        let mut granted = vec![];
        for candidate in candidates {
            let request = openraft::raft::VoteRequest::new(Vote::new(5, *candidate), Some(log_id(100)));
            granted.push(raft.vote(request).await.unwrap().vote_granted);
        }
        raft.shutdown().await.unwrap();
        granted
    };
    let copied = |from: &Path, to: &Path| {
        let _ = std::fs::remove_dir_all(to);
        assert!(std::process::Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
    };
    append(&mut open_log(&home).unwrap(), 0..10).await;
    copied(&home, &copy);
    assert_eq!(votes(&[2, 3]).await, [true, false]);
    assert_eq!(votes(&[3, 2]).await, [false, true], "it remembers its vote");
    copied(&copy, &home);
    assert_eq!(votes(&[3]).await, [true], "now term 5 can have two leaders");
}
