//! The differences between snapshots, applied to a model; and the holds and schedules of snapshots.

use crate::driver::{Driver, code, create};
use common::fence::WriterIds;
use common::wire::chunk_master::StoreReply;
use common::wire::client_master::differences::*;
use common::wire::client_master::snapshots::*;
use common::wire::client_master::{ExpectedKind, FileKind, MasterReply, Mutation};
use common::*;
use master_core::{Command, ExpiryCutoffs, Metadata, Reply};
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;

const HOUR_NS: i64 = 3_600_000_000_000;

#[derive(Clone, Debug, Default, PartialEq)]
struct Model {
    /// Paths end with a slash, so that those below one begin with it.
    names: BTreeMap<String, FileId>,
    /// The owner of each inode, and the number of writes to it.
    inodes: BTreeMap<FileId, (u32, u32)>,
}

impl Model {
    fn of(state: &Metadata, top: &str, writes: &BTreeMap<FileId, u32>) -> Model {
        let mut model = Model::default();
        let mut unseen = vec![String::new()];
        while let Some(path) = unseen.pop() {
            let whole = format!("{top}/{path}").into_bytes();
            let attr = state.lookup().stat(&whole).unwrap();
            if let Ok(MasterReply::Entries { entries, .. }) = state.lookup().list(&whole, b"", 1000) {
                unseen.extend(entries.iter().map(|entry| format!("{path}{}/", entry.name.escape_ascii())));
            }
            model.inodes.insert(attr.file, (attr.uid, writes.get(&attr.file).copied().unwrap_or(0)));
            model.names.insert(path, attr.file);
        }
        model
    }

    fn add(&mut self, path: String, file: FileId) {
        let parent = path.trim_end_matches('/').rfind('/').map_or("", |slash| &path[..=slash]);
        assert!(self.names.contains_key(parent) && !self.names.contains_key(&path), "{path}");
        self.names.insert(path, file);
    }

    /// Applies changes as a receiver would. Data comes from the goal only where they say so.
    fn apply(&mut self, differences: Vec<Difference>, goal: &Model) {
        let text =
            |path: &[u8]| if path.is_empty() { String::new() } else { format!("{}/", path.escape_ascii()) };
        let mut slots = BTreeMap::new();
        for Difference { change: Change { path, step }, file, .. } in differences {
            let path = text(&path);
            let below =
                self.names.iter().filter_map(|(at, id)| Some((at.strip_prefix(&path)?.to_owned(), *id)));
            let below: Vec<(String, FileId)> = below.collect();
            match step {
                Step::Shrink { .. } => {}
                Step::Remove { .. } => {
                    assert!(below.len() == 1 && self.names.remove(&path) == Some(file), "{path}")
                }
                Step::Detach { slot, keeps_name } => {
                    self.names.retain(|at, _| keeps_name || !at.starts_with(&path));
                    slots.insert(slot, below);
                }
                Step::Attach { slot } => slots
                    .remove(&slot)
                    .unwrap()
                    .into_iter()
                    .for_each(|(rest, id)| self.add(format!("{path}{rest}"), id)),
                Step::MakeDirectory => self.add(path, file),
                Step::Link { existing } => self.add(path, self.names[&text(&existing)]),
                Step::Inode(inode) => {
                    assert_eq!(inode.is_new, !self.inodes.contains_key(&file), "{path}");
                    if inode.is_new && inode.kind != FileKind::Directory {
                        self.add(path.clone(), file);
                    }
                    let (owner, writes) = self.inodes.entry(self.names[&path]).or_default();
                    assert!(
                        inode.is_new || inode.has_new_data == (*writes != goal.inodes[&file].1),
                        "{path}"
                    );
                    *owner = inode.attributes.uid;
                    *writes = goal.inodes[&file].1;
                }
            }
        }
        assert!(slots.is_empty());
        self.inodes.retain(|id, _| self.names.values().any(|named| named == id));
    }
}

fn id(d: &Driver, path: &str) -> FileId {
    d.state.lookup().stat(path.as_bytes()).unwrap().file
}

fn differences(state: &Metadata, base: TreeVersion, goal: TreeVersion) -> Vec<Difference> {
    let query = DifferenceQuery { directory: state.lookup().stat(b"/in").unwrap().file, base, goal };
    let mut all = vec![];
    state.contents().check_comparison(None, &query).unwrap();
    let mut add = |difference| {
        all.push(difference);
        Ok(())
    };
    state.contents().compare(&query).list(&mut add).unwrap();
    all
}

fn snapshot(d: &mut Driver, path: &str, name: &str) -> u64 {
    assert_eq!(code(&d.mutate(Mutation::Snapshot { path: path.into(), name: name.into() })), None);
    d.state.history().last_snapshot()
}

/// A primary writes to a file. The masters learn of nothing but the fork.
fn write(d: &mut Driver, path: &[u8]) -> Option<FileId> {
    let attr = d.state.lookup().stat(path).ok()?;
    let handle = attr.open?;
    let epoch = d.state.storage().config(handle).unwrap().epoch;
    if let Reply::Store(StoreReply::Fork { to: Some(to), .. }) = d.apply(Command::Fork { handle, epoch }) {
        d.apply(Command::Forked { handle, epoch, to: to.handle, length: 0 });
    }
    Some(attr.file)
}

fn change(d: &mut Driver, writes: &mut BTreeMap<FileId, u32>, rng: &mut StdRng) {
    let all = Model::of(&d.state, "", writes).names;
    let mut pick = |depth_min| {
        let found = all.keys().filter(|path| path.matches('/').count() >= depth_min).choose(rng);
        format!("/{}", found.map_or("none/", |path| path))
    };
    let from = pick(2).into_bytes();
    let other = pick(2).into_bytes();
    let parent = pick(1);
    let new = format!("{parent}{}", rng.random_range('a'..='d'));
    let attributes = Box::new(InodeAttributes { uid: rng.random(), ..Default::default() });
    let mutation = match rng.random_range(0..14) {
        0 | 1 => create(&new, true),
        2 | 3 => create(&format!("{new}/f"), true),
        4..=6 => Mutation::Rename { from, to: new.into(), replace: true },
        7 => Mutation::Exchange { a: from, b: other },
        8 | 9 => Mutation::Link { from, to: new.into() },
        10 => Mutation::Unlink { path: from, recursive: true, only: ExpectedKind::Anything },
        11 => Mutation::RestoreAttributes { path: from, attributes, adds_xattrs: false },
        _ => return write(d, &from).into_iter().for_each(|file| *writes.entry(file).or_default() += 1),
    };
    d.mutate(mutation);
}

fn cluster() -> Driver {
    let mut d = Driver::new();
    d.servers(&["a", "b", "c"], |_| 0);
    d.mutate(create("/in/f", true));
    d.mutate(create("/out/f", true));
    d
}

/// The clock stands still, so no time gives a change away.
#[test]
fn the_difference_turns_any_version_into_any_other() {
    for seed in 0..std::env::var("DIFFERENCE_SEEDS").map_or(12, |count| count.parse().unwrap()) {
        println!("seed {seed}");
        let mut d = cluster();
        let mut rng = StdRng::seed_from_u64(seed);
        let mut writes = BTreeMap::new();
        let mut versions = vec![];
        for round in 0..8 {
            let number = snapshot(&mut d, "/in", &round.to_string());
            versions.push((TreeVersion::Snapshot(number), Model::of(&d.state, "/in", &writes)));
            // The forks of this snapshot pass to the older one.
            snapshot(&mut d, "/", "other");
            (0..25).for_each(|_| change(&mut d, &mut writes, &mut rng));
            d.mutate(Mutation::DeleteSnapshot { path: "/".into(), name: "other".into() });
            d.apply(Command::Expire { before: ExpiryCutoffs::default(), budget: rng.random_range(0..4) });
        }
        versions.push((TreeVersion::Live, Model::of(&d.state, "/in", &writes)));
        let restarted = d.reread();
        for (base, old) in &versions {
            for (goal, new) in &versions {
                let mut model = old.clone();
                let list = differences(&d.state, *base, *goal);
                assert_eq!(list, differences(&restarted, *base, *goal));
                model.apply(list, new);
                assert_eq!(model, *new, "from {base:?} to {goal:?}");
            }
        }
    }
}

#[test]
fn a_seal_a_late_report_and_an_upload_are_no_changes() {
    let mut d = cluster();
    let handle = d.state.lookup().stat(b"/in/f").unwrap().open.unwrap();
    let base = TreeVersion::Snapshot(snapshot(&mut d, "/in", "base"));
    d.mutate(Mutation::ReportLength { handle, length: 5 });
    d.apply(Command::Seal { handle, epoch: Epoch::first(0), length: 9 });
    d.mutate(create("/in/.cairn-uploads/1/part", true));
    assert_eq!(differences(&d.state, base, TreeVersion::Live).len(), 1, "only the top directory");
}

#[test]
fn a_limited_client_compares_only_snapshots_within_its_directory() {
    let (mut d, by) = crate::access::limited::world();
    let [own, above] =
        [snapshot(&mut d, "/x", "own"), snapshot(&mut d, "/", "above")].map(TreeVersion::Snapshot);
    let check = |path, base| {
        let query = DifferenceQuery { directory: id(&d, path), base, goal: TreeVersion::Live };
        d.state.contents().check_comparison(Some(&by), &query).err().map(|refusal| refusal.code)
    };
    assert_eq!([check("/x", own), check("/x", above)], [None, Some(Code::NotFound)]);
    assert_eq!([check("/", above), check("/out", TreeVersion::Empty)], [Some(Code::NoSuchFileId); 2]);
    assert!(d.state.trees().snapshots_of(Some(&by), ClusterId(1), id(&d, "/out"), 0).is_err());
    let change = Box::new(SnapshotChange::DeleteByForce { snapshot: "own".into() });
    let refused = d.mutate_for(by.client, Mutation::ManageSnapshots { path: "/x".into(), change });
    assert_eq!(code(&refused), Some(Code::NoRight));
}

fn manage(d: &mut Driver, change: SnapshotChange) -> Option<Code> {
    code(&d.mutate(Mutation::ManageSnapshots { path: "/in".into(), change: Box::new(change) }))
}

fn all_snapshots(d: &Driver) -> DirectorySnapshots {
    d.reread().trees().snapshots_of(None, ClusterId(1), id(d, "/in"), d.wall_ns).unwrap()
}

#[test]
fn a_schedule_deletes_only_its_own_snapshots_that_are_not_held() {
    let mut d = cluster();
    snapshot(&mut d, "/in", "hourly-by-hand");
    manage(&mut d, SnapshotChange::Schedule(Schedule([2, 1, 0])));
    for hour in 20..27 {
        d.wall_ns = hour * HOUR_NS;
        for (directory, interval) in d.state.trees().due_snapshots(d.wall_ns) {
            // Two leaders may propose the same snapshot.
            for leader in ["", "-again"] {
                let name = format!("{}-{hour}{leader}", interval.name()).into();
                d.apply(Command::ScheduledSnapshot { directory, interval, name });
            }
        }
        if let 21 | 22 = hour {
            let snapshot = format!("hourly-{hour}").into();
            let ms = (hour == 22).then_some(3 * 3_600_000);
            assert_eq!(manage(&mut d, SnapshotChange::Hold { snapshot, hold: "keep".into(), ms }), None);
        }
    }
    let names =
        Vec::from_iter(all_snapshots(&d).snapshots.iter().map(|it| it.name.escape_ascii().to_string()));
    assert_eq!(names, ["hourly-by-hand", "hourly-21", "daily-24", "hourly-25", "hourly-26"]);
    assert!(d.state.trees().due_snapshots(25 * HOUR_NS).is_empty(), "a clock that goes back repeats an hour");
}

#[test]
fn a_received_snapshot_gets_its_identity_together_with_the_end_of_the_transfer() {
    let mut d = cluster();
    let base = Some(snapshot(&mut d, "/in", "base"));
    let receiver = WriterIds::revocable(7);
    let position = StreamPosition::default();
    let transfer = Some(UnfinishedTransfer {
        receiver: receiver.fence(),
        base,
        goal: None,
        position,
        is_disturbed: false,
    });
    let set = |version, transfer, name: Option<&str>| SnapshotChange::Mirrors {
        state: MirrorState { version, mirrors: vec![], transfer },
        adoption: name.map(|name| Adoption {
            name: name.into(),
            identity: SnapshotId(9),
            taken_ns: 3,
            replaces: false,
        }),
        event: None,
    };
    assert_eq!(manage(&mut d, set(0, transfer, None)), None);
    let delete = || Mutation::DeleteSnapshot { path: "/in".into(), name: "base".into() };
    assert_eq!(code(&d.mutate(delete())), Some(Code::NotForProduction));
    snapshot(&mut d, "/in", ".unchecked");
    let before = all_snapshots(&d);
    assert_eq!(manage(&mut d, set(0, None, Some("goal"))), Some(Code::ConditionFailed));
    assert_eq!(manage(&mut d, set(1, None, Some("base"))), Some(Code::Exists));
    assert_eq!(all_snapshots(&d), before);
    assert_eq!(manage(&mut d, set(1, None, Some("goal"))), None);
    assert_eq!(all_snapshots(&d).named(b"goal").unwrap().identity, SnapshotId(9));

    d.mutate(Mutation::Fence { last: receiver.fence() });
    let request = RequestId { client: receiver.id(5), seq: 1 };
    let Reply::Client(late) = d.apply(Command::Mutate { request, lowest: 1, mutation: delete() }) else {
        panic!()
    };
    assert_eq!([code(&late), code(&d.mutate(delete()))], [Some(Code::ClientEnded), None]);
}
