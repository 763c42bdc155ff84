//! A master that restarts from Raft snapshots in pages must behave like one that never restarts.

use common::wire::chunk_master::Register;
use common::wire::client_master::{ExpectedKind, MasterReply, Mutation, Owner};
use common::{ClientId, RequestId};
use master_core::{Command, ExpiryCutoffs, LogCommand, Metadata, RULES, Reply};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sim::page_files::PageFiles;

const DIRECTORIES: u32 = 12;
const NAMES: u32 = 150;

/// Two masters that apply the same log. Only the first one writes Raft snapshots and restarts.
#[derive(Default)]
struct Pair {
    restarting: Metadata,
    steady: Metadata,
    files: PageFiles,
    entries: u64,
    requests: u64,
}

impl Pair {
    fn new() -> Pair {
        let mut pair = Pair::default();
        pair.apply(Command::Rules { number: RULES }).unwrap();
        for n in 1..=4u16 {
            let register = Register {
                store: None,
                uuid: n.into(),
                server_uuid: n.into(),
                incarnation: 1,
                boot_id: 1,
                dev_ino: (1, n.into()),
                rack: format!("r{n}"),
                addr: ([127, 0, 0, 1], n).into(),
                capacity: 1 << 50,
                used: 0,
            };
            pair.apply(Command::Register(register)).unwrap();
        }
        pair
    }

    fn apply(&mut self, command: Command) -> Result<Reply, String> {
        self.entries += 1;
        let time_ns = self.entries * 1_000_000;
        let entry = LogCommand { log_time_ns: time_ns, wall_ns: time_ns as i64, salt: self.entries, command };
        let reply = self.restarting.apply(&entry);
        let expected = self.steady.apply(&entry);
        if reply == expected {
            Ok(reply)
        } else {
            Err(format!("{entry:?}: {reply:?} in place of {expected:?}"))
        }
    }

    fn mutate(&mut self, mutation: Mutation) -> Result<Reply, String> {
        self.requests += 1;
        let request = RequestId { client: ClientId(1), seq: self.requests };
        self.apply(Command::Mutate { request, lowest: self.requests, mutation })
    }

    fn create(&mut self, path: String) {
        let reply = self.mutate(create(path.into(), true)).unwrap();
        assert!(!matches!(reply, Reply::Client(MasterReply::Refused { .. })), "{reply:?}");
    }
}

fn create(path: Vec<u8>, chunk: bool) -> Mutation {
    let owner = Owner::default();
    let near = String::new();
    Mutation::Create { path, mode: 0o644, owner, exclusive: true, parents: true, chunk, near }
}

/// A change in this directory, mostly.
fn random_change(rng: &mut StdRng, directory: u32) -> Mutation {
    let mut path_in = |directory| {
        let number = rng.random_range(0..NAMES);
        format!("/d{directory}/{}", number.to_string().repeat(1 + number as usize % 30)).into_bytes()
    };
    let path = path_in(directory);
    let other = path_in((directory + 1) % DIRECTORIES);
    let root = format!("/d{directory}").into_bytes();
    let name = b"s".to_vec();
    match rng.random_range(0..200) {
        0 => Mutation::Snapshot { path: root, name },
        1 => Mutation::DeleteSnapshot { path: root, name },
        2 => Mutation::Unlink { path: root, recursive: true, only: ExpectedKind::Anything },
        3..30 => Mutation::Unlink { path, recursive: false, only: ExpectedKind::Anything },
        30..45 => Mutation::Rename { from: path, to: other, replace: true },
        45..55 => Mutation::Link { from: path, to: other },
        55..80 => {
            let value = rng.random_bool(0.8).then(|| vec![rng.random(); 20]);
            Mutation::SetXattr { path, name: b"user.a".to_vec(), value, there: None }
        }
        _ => create(path, rng.random()),
    }
}

fn run(seed: u64) -> Result<(), String> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut pair = Pair::new();
    // The first rounds fill all directories. Later ones are short, so that most pages stay as they are.
    for round in 0..DIRECTORIES + 20 {
        let (directory, changes) = match round {
            0..DIRECTORIES => (round, NAMES),
            _ => (rng.random_range(0..DIRECTORIES), rng.random_range(0..60)),
        };
        // A master writes a Raft snapshot from a clone, while its state goes on.
        let earlier = rng.random_bool(0.5).then(|| pair.restarting.clone());
        for _ in 0..changes {
            pair.mutate(random_change(&mut rng, directory))?;
        }
        if rng.random_ratio(1, 4) {
            let before = ExpiryCutoffs { trash_ns: u64::MAX, ..Default::default() };
            pair.apply(Command::Expire { before, budget: 100 })?;
        }
        if let Some(earlier) = earlier {
            pair.files.write(&earlier)?;
        }
        pair.files.write(&pair.restarting)?;
        pair.files.check_contains(&pair.steady)?;
        if rng.random_ratio(1, 3) {
            pair.restarting = pair.files.restart()?;
        }
    }
    pair.restarting.check();
    Ok(())
}

#[test]
fn a_master_that_restarts_from_pages_equals_one_that_never_restarts() {
    for seed in crate::seeds::seeds(10) {
        run(seed).unwrap_or_else(|why| panic!("seed {seed}: {why}"));
    }
}

#[test]
#[cfg(debug_assertions)]
fn mistakes_in_saving_pages_are_found() {
    use common::Mutant::{ChangedPageLooksSaved, PageFileDeletedEarly, PageInDeletedFile};
    for mutant in [ChangedPageLooksSaved, PageInDeletedFile, PageFileDeletedEarly] {
        common::mutant::switch::set(Some(mutant));
        let found = (0..5).find_map(|seed| run(seed).err());
        common::mutant::switch::set(None);
        println!("{mutant:?}: {}", found.unwrap_or_else(|| panic!("{mutant:?} is not found")));
    }
}

#[test]
fn a_raft_snapshot_writes_only_the_pages_that_have_changed_also_after_a_restart() {
    let mut pair = Pair::new();
    (0..3000).for_each(|n| pair.create(format!("/d/file-{n:05}")));
    let (written, all) = pair.files.write(&pair.restarting).unwrap();
    assert!(written == all && all > 100, "{written} of {all}");
    assert_eq!(pair.files.write(&pair.restarting), Ok((0, all)));
    pair.restarting = pair.files.restart().unwrap();
    pair.create("/d/file-01500-b".into());
    // The inodes of the directory and of the file, the name, the chunk, and the totals.
    assert_eq!(pair.files.write(&pair.restarting), Ok((5, all)));
    pair.files.check_contains(&pair.steady).unwrap();
}
