//! Compares snapshots with a model, which keeps old trees and the contents of their files.

use crate::driver::{Driver, Queries, code, create, image};
use common::wire::chunk_master::{StoreReply, TruncationCursor};
use common::wire::client_master::{
    ExpectedKind, FileKind, MasterReply, Mutation, NameChange, Owner, Quota, SetTime,
};
use common::wire::path::inode_path;
use common::*;
use master_core::{Command, ExpiryCutoffs, Reply};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;

/// The contents of a file.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Held {
    /// A number that stands for the bytes. Each write has another one.
    bytes: u64,
    length: u64,
}

/// Directories (`None`) and files by path.
type Files = BTreeMap<String, Option<Held>>;

struct Model {
    live: Files,
    /// By directory and name of the snapshot: the tree at that time.
    taken: BTreeMap<(String, String), Files>,
    /// The contents of each chunk on its stores, which are not told when a file is truncated.
    chunks: BTreeMap<ChunkHandle, Held>,
    next: u64,
}

fn below(files: &Files, dir: &str) -> Files {
    let prefix = format!("{dir}/");
    let inside = files.iter().filter(|(path, _)| path.starts_with(&prefix));
    inside.map(|(path, what)| (path[dir.len()..].to_owned(), *what)).collect()
}

fn chunk_of(d: &Driver, path: &str) -> ChunkHandle {
    let attr = d.state.lookup().stat(path.as_bytes()).unwrap_or_else(|e| panic!("{path}: {e}"));
    let Ok(MasterReply::Layout { chunks, .. }) = d.state.contents().layout(attr.file, 0, 10) else {
        panic!("{path}")
    };
    chunks[0].config.handle
}

impl Model {
    /// A primary writes to the first chunk of a file, and forks it before if necessary.
    fn write(&mut self, d: &mut Driver, path: &str, rng: &mut StdRng) {
        let handle = chunk_of(d, path);
        loop {
            let epoch = d.state.storage().config(handle).unwrap().epoch;
            match d.apply(Command::Fork { handle, epoch }) {
                Reply::Store(StoreReply::Fork { to: None, .. }) => break,
                // The file was truncated while a snapshot needed the chunk, and the snapshot is deleted now.
                // The primary learns the new length with a new epoch, and asks again.
                Reply::Store(StoreReply::Config(config)) => assert_eq!(config.epoch, epoch.next()),
                Reply::Store(StoreReply::Fork { to: Some(to), .. }) => {
                    if rng.random_bool(0.3) {
                        // The primary dies, and the next one starts over.
                        d.apply(Command::Reconfigure { handle, epoch, remove: vec![], primary: None });
                        continue;
                    }
                    let held = self.chunks[&handle];
                    self.chunks.insert(to.handle, held);
                    d.apply(Command::Forked { handle, epoch, to: to.handle, length: held.length });
                    assert!(
                        d.state.storage().config(handle).unwrap().epoch > epoch,
                        "the new epoch makes readers of the snapshot ask again"
                    );
                }
                other => panic!("{other:?}"),
            }
        }
        self.next += 1;
        let mut held = self.live[path].expect("a file");
        let mut chunk = self.chunks[&handle];
        held.bytes = self.next;
        chunk.bytes = self.next;
        if d.state.storage().config(handle).unwrap().sealed.is_none() {
            // The file grows.
            held.length = self.next;
            chunk.length = self.next;
            d.mutate(Mutation::ReportLength { handle, length: self.next });
        }
        self.chunks.insert(handle, chunk);
        self.live.insert(path.into(), Some(held));
    }

    /// Truncates a file, or extends it with a hole.
    fn truncate(&mut self, d: &mut Driver, path: &str, length: u64) {
        let attr = d.state.lookup().stat(path.as_bytes()).unwrap();
        if let Some(handle) = attr.open {
            let epoch = d.state.storage().config(handle).unwrap().epoch;
            let length = self.chunks[&handle].length;
            d.apply(Command::Seal { handle, epoch, length });
        }
        assert_eq!(code(&d.mutate(Mutation::Truncate { file: attr.file, length })), None);
        self.live.get_mut(path).unwrap().as_mut().expect("a file").length = length;
    }

    /// The live tree and all snapshots are as the model says.
    fn check(&self, d: &Driver, seed: u64) {
        self.check_tree(d, "", &self.live, seed);
        for ((dir, name), files) in &self.taken {
            self.check_tree(d, &format!("{dir}/.snapshot/{name}"), files, seed);
        }
    }

    fn check_tree(&self, d: &Driver, at: &str, files: &Files, seed: u64) {
        for (path, what) in files {
            let path = format!("{at}{path}");
            let attr =
                d.state.lookup().stat(path.as_bytes()).unwrap_or_else(|e| panic!("seed {seed}: {path}: {e}"));
            match what {
                None => {
                    assert_eq!(attr.kind, FileKind::Directory, "seed {seed}: {path}");
                    let Ok(MasterReply::Entries { entries, .. }) =
                        d.state.lookup().list(path.as_bytes(), b"", 1000)
                    else {
                        panic!("{path}")
                    };
                    let inside = path[at.len()..].to_owned() + "/";
                    let direct = files
                        .keys()
                        .filter(|p| p.strip_prefix(&inside).is_some_and(|rest| !rest.contains('/')));
                    assert_eq!(entries.len(), direct.count(), "seed {seed}: {path}");
                }
                Some(held) => {
                    let handle = chunk_of(d, &path);
                    let chunk = self.chunks[&handle];
                    assert_eq!(chunk.bytes, held.bytes, "seed {seed}: {path} is {handle}");
                    assert_eq!(attr.length, held.length, "seed {seed}: {path} is {handle}");
                    if at.is_empty() {
                        // Snapshots do not say whether a chunk of the live file is open.
                        let open = d.state.storage().config(handle).unwrap().sealed.is_none();
                        assert_eq!(attr.open, open.then_some(handle), "seed {seed}: {path}");
                    }
                }
            }
        }
    }
}

/// Expects that a command is refused because the chunk does not exist.
fn refused(d: &mut Driver, command: Command) {
    match d.apply(command) {
        Reply::Store(StoreReply::Refused { refusal, .. }) => assert_eq!(refusal.code, Code::NoSuchChunk),
        other => panic!("{other:?}"),
    }
}

fn expire(d: &mut Driver, budget: u32) {
    d.apply(Command::Expire { before: ExpiryCutoffs { trash_ns: u64::MAX, ..Default::default() }, budget });
}

#[test]
#[ignore = "second tier: it takes long"]
fn snapshots_never_change_whatever_happens_later() {
    for seed in 0..60 {
        println!("seed {seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        let mut d = Driver::new();
        d.servers(&["r1", "r2", "r3", "r1"], |_| 0);
        let mut m = Model { live: Files::new(), taken: BTreeMap::new(), chunks: BTreeMap::new(), next: 0 };
        for dir in ["/a", "/a/b", "/c"] {
            d.mutate(Mutation::Mkdir {
                path: dir.into(),
                parents: false,
                mode: 0o755,
                owner: Owner::default(),
            });
            m.live.insert(dir.into(), None);
        }
        for step in 0..300 {
            let dirs: Vec<String> =
                m.live.iter().filter(|(_, w)| w.is_none()).map(|(p, _)| p.clone()).collect();
            let files: Vec<String> =
                m.live.iter().filter(|(_, w)| w.is_some()).map(|(p, _)| p.clone()).collect();
            let dir = dirs.choose(&mut rng).cloned().unwrap_or_default();
            let file = files.choose(&mut rng).cloned();
            let fresh = format!("{dir}/n{step}");
            match (rng.random_range(0..13), file) {
                (0..3, _) => {
                    let reply = d.mutate(create(&fresh, true));
                    assert_eq!(code(&reply), None);
                    let held = Held { bytes: 0, length: 0 };
                    m.chunks.insert(chunk_of(&d, &fresh), held);
                    m.live.insert(fresh, Some(held));
                }
                (3..6, Some(file)) => m.write(&mut d, &file, &mut rng),
                (6, Some(file)) => {
                    d.mutate(Mutation::Unlink {
                        path: file.clone().into(),
                        recursive: false,
                        only: ExpectedKind::Anything,
                    });
                    m.live.remove(&file);
                    expire(&mut d, 3);
                }
                (7, Some(file)) => {
                    let from = file.clone().into();
                    let to = fresh.clone().into();
                    assert_eq!(code(&d.mutate(Mutation::Rename { from, to, replace: false })), None);
                    let what = m.live.remove(&file).unwrap();
                    m.live.insert(fresh, what);
                }
                (8, _) => {
                    let path = dir.clone().into_bytes();
                    let path = if path.is_empty() { b"/".to_vec() } else { path };
                    let name = format!("s{step}");
                    let reply = d.mutate(Mutation::Snapshot { path, name: name.clone().into() });
                    assert_eq!(code(&reply), None);
                    m.taken.insert((dir.clone(), name), below(&m.live, &dir));
                }
                (9, _) if rng.random() => {
                    let Some((dir, name)) = m.taken.keys().next().cloned() else { continue };
                    let path = if dir.is_empty() { "/".into() } else { dir.clone() };
                    let reply =
                        d.mutate(Mutation::DeleteSnapshot { path: path.into(), name: name.clone().into() });
                    assert_eq!(code(&reply), None);
                    m.taken.remove(&(dir, name));
                    expire(&mut d, rng.random_range(0..10));
                }
                // Truncates a file, but keeps its chunk.
                (11, Some(file)) if m.live[&file].is_some_and(|held| held.length > 1) => {
                    let length = m.live[&file].expect("a file").length;
                    m.truncate(&mut d, &file, rng.random_range(1..length + length / 2));
                }
                (10, _) => {
                    let reply = d.mutate(Mutation::Unlink {
                        path: dir.clone().into(),
                        recursive: true,
                        only: ExpectedKind::Anything,
                    });
                    let holds = |of: &str| of == dir || of.starts_with(&format!("{dir}/"));
                    let snapshots = m.taken.keys().any(|(of, _)| holds(of));
                    let wanted = match (dir.is_empty(), snapshots) {
                        (true, _) => Some(Code::BadName),
                        (_, true) => Some(Code::HasSnapshots),
                        _ => None,
                    };
                    assert_eq!(code(&reply), wanted, "seed {seed}: unlink {dir}");
                    if wanted.is_none() {
                        m.live.retain(|path, _| !holds(path));
                    }
                    expire(&mut d, rng.random_range(0..30));
                }
                _ => {
                    let again = d.reread();
                    assert_eq!(image(&again), image(&d.state), "seed {seed}: the same after encoding");
                    d.state = again;
                }
            }
            d.state.check();
            m.check(&d, seed);
        }
        for ((dir, name), _) in std::mem::take(&mut m.taken) {
            let path = if dir.is_empty() { "/".into() } else { dir };
            d.mutate(Mutation::DeleteSnapshot { path: path.into(), name: name.into() });
        }
        expire(&mut d, 10_000);
        d.state.check();
        m.check(&d, seed);
        let (files, chunks, _) = d.state.inode_and_chunk_counts();
        let live = m.live.values().filter(|w| w.is_some()).count() as u64;
        assert_eq!(
            (files, chunks),
            (m.live.len() as u64 + 1, live),
            "seed {seed}: chunks or inodes were left behind"
        );
    }
}

#[test]
fn the_length_of_a_chunk_can_be_reported_after_its_file_was_deleted() {
    let mut d = Driver::new();
    d.servers(&["r1", "r2", "r3"], |_| 0);
    d.mutate(create("/a/f", true));
    let handle = chunk_of(&d, "/a/f");
    d.mutate(Mutation::Snapshot { path: "/a".into(), name: "s".into() });
    d.mutate(Mutation::Unlink { path: "/a/f".into(), recursive: false, only: ExpectedKind::Anything });
    expire(&mut d, 100);
    assert_eq!(d.mutate(Mutation::ReportLength { handle, length: 7 }), MasterReply::Done);
    assert_eq!(d.state.lookup().stat(b"/a/.snapshot/s/f").unwrap().length, 7);
    d.state.check();
}

#[test]
fn a_deleted_directory_gets_no_snapshot() {
    let mut d = Driver::new();
    d.mutate(create("/a/b/f", false));
    let [a, b] = ["/a", "/a/b"].map(|path| d.state.lookup().stat(path.as_bytes()).unwrap().file);
    d.mutate(Mutation::Unlink { path: "/a".into(), recursive: true, only: ExpectedKind::Anything });
    for dir in [a, b] {
        // A program may still have it as its working directory.
        let taken = d.mutate(Mutation::Snapshot { path: inode_path(dir), name: "s".into() });
        assert_eq!(code(&taken), Some(Code::NotFound), "{taken:?}");
    }
    assert_eq!(d.state.list_snapshots(0, 10), []);
}

/// A client has a file open and writes to a chunk that no longer belongs to it, but that a snapshot needs.
#[test]
fn a_write_to_a_chunk_that_only_a_snapshot_has_is_refused() {
    let mut d = Driver::new();
    d.servers(&["r1", "r2", "r3"], |_| 0);
    assert_eq!(code(&d.mutate(create("/f", true))), None);
    let handle = chunk_of(&d, "/f");
    d.mutate(Mutation::Snapshot { path: b"/".into(), name: b"s".into() });
    d.mutate(Mutation::Unlink { path: b"/f".into(), recursive: false, only: ExpectedKind::Anything });
    expire(&mut d, 10);
    assert_eq!(chunk_of(&d, "/.snapshot/s/f"), handle);
    let epoch = d.state.storage().config(handle).unwrap().epoch;
    refused(&mut d, Command::Fork { handle, epoch });
    assert_eq!(chunk_of(&d, "/.snapshot/s/f"), handle);

    // The file is truncated while a fork is created, or before. A later snapshot contains the file without
    // the chunk.
    for forks_before in [true, false] {
        d.mutate(create("/g", true));
        let handle = chunk_of(&d, "/g");
        let file = d.state.lookup().stat(b"/g").unwrap().file;
        let epoch = d.state.storage().config(handle).unwrap().epoch;
        d.apply(Command::Seal { handle, epoch, length: 9 });
        d.mutate(Mutation::Snapshot { path: b"/".into(), name: b"before".into() });
        let mut to = ChunkHandle::HOLE;
        if forks_before {
            match d.apply(Command::Fork { handle, epoch }) {
                Reply::Store(StoreReply::Fork { to: Some(fork), .. }) => to = fork.handle,
                other => panic!("{other:?}"),
            }
        }
        assert_eq!(code(&d.mutate(Mutation::Truncate { file, length: 0 })), None);
        d.mutate(Mutation::Snapshot { path: b"/".into(), name: b"after".into() });
        if forks_before {
            refused(&mut d, Command::Forked { handle, epoch, to, length: 9 })
        } else {
            refused(&mut d, Command::Fork { handle, epoch })
        }
        assert_eq!(chunk_of(&d, "/.snapshot/before/g"), handle, "nothing was written, so no fork is needed");
        d.state.check();
        for name in ["before", "after"] {
            d.mutate(Mutation::DeleteSnapshot { path: b"/".into(), name: name.into() });
        }
        d.mutate(Mutation::Unlink { path: b"/g".into(), recursive: false, only: ExpectedKind::Anything });
    }
}

/// A file is truncated while a snapshot needs the chunk, and the snapshot is deleted before the chunk is
/// forked. Then the primary learns of the truncation when it asks.
#[test]
fn a_truncation_applies_to_the_chunk_once_no_snapshot_needs_it() {
    for forks_before in [true, false] {
        let mut d = Driver::new();
        d.servers(&["r1", "r2", "r3"], |_| 0);
        d.mutate(create("/f", true));
        let handle = chunk_of(&d, "/f");
        let file = d.state.lookup().stat(b"/f").unwrap().file;
        let epoch = d.state.storage().config(handle).unwrap().epoch;
        d.apply(Command::Seal { handle, epoch, length: 9 });
        d.mutate(Mutation::Snapshot { path: b"/".into(), name: b"s".into() });
        if forks_before {
            d.apply(Command::Fork { handle, epoch });
        }
        assert_eq!(code(&d.mutate(Mutation::Truncate { file, length: 4 })), None);
        assert_eq!(
            d.state.storage().config(handle).unwrap().sealed,
            Some(9),
            "a snapshot needs the whole chunk"
        );
        d.mutate(Mutation::DeleteSnapshot { path: b"/".into(), name: b"s".into() });
        assert!(d.state.contents().is_fork_due(handle));
        match d.apply(Command::Fork { handle, epoch }) {
            Reply::Store(StoreReply::Config(config)) => assert_eq!(config.sealed, Some(4)),
            other => panic!("{other:?}"),
        }
        // The truncation has ended the epoch.
        match d.apply(Command::Fork { handle, epoch: epoch.next() }) {
            Reply::Store(StoreReply::Fork { to: None, .. }) => {}
            other => panic!("{other:?}"),
        }
        assert!(!d.state.contents().is_fork_due(handle));
        d.state.check();
    }
}

/// The file no longer has the chunk, and the snapshot that had it was just deleted. Then the primary learns
/// that the chunk is gone.
#[test]
fn a_write_to_a_chunk_that_nothing_needs_any_more_is_refused() {
    let mut d = Driver::new();
    d.servers(&["r1", "r2", "r3"], |_| 0);
    d.mutate(create("/f", true));
    let handle = chunk_of(&d, "/f");
    let file = d.state.lookup().stat(b"/f").unwrap().file;
    let epoch = d.state.storage().config(handle).unwrap().epoch;
    assert!(!d.state.contents().is_fork_due(handle));
    d.apply(Command::Seal { handle, epoch, length: 9 });
    d.mutate(Mutation::Snapshot { path: b"/".into(), name: b"s".into() });
    assert_eq!(code(&d.mutate(Mutation::Truncate { file, length: 0 })), None);
    d.mutate(Mutation::DeleteSnapshot { path: b"/".into(), name: b"s".into() });
    assert!(d.state.storage().chunk(handle).is_some(), "the chunk is deleted in a later step");
    assert!(d.state.contents().is_fork_due(handle));
    refused(&mut d, Command::Fork { handle, epoch });
    expire(&mut d, 10);
    assert!(d.state.storage().chunk(handle).is_none());
}

/// An open chunk can be removed in one step, unless a snapshot needs it. A refusal changes nothing.
#[test]
fn a_file_with_one_chunk_is_emptied_in_one_step() {
    let mut d = Driver::new();
    d.mutate(Mutation::Mkdir { path: b"/d".into(), parents: true, mode: 0o755, owner: Owner::default() });
    d.mutate(create("/d/f", false));
    let file = d.state.lookup().stat(b"/d/f").unwrap().file;
    let empty = |only, chunk| Mutation::Empty { file, only, chunk, near: String::new() };
    // No store has registered yet.
    assert_eq!(code(&d.mutate(empty(None, true))), Some(Code::NoServers));
    assert_eq!(code(&d.mutate(empty(None, false))), None);
    d.servers(&["r1", "r2", "r3"], |_| 0);
    let quota = Quota { entries: None, bytes: Some(0) };
    d.mutate(Mutation::SetQuota { path: b"/d".into(), quota });
    assert_eq!(code(&d.mutate(empty(None, true))), Some(Code::QuotaExceeded));
    d.mutate(Mutation::SetQuota { path: b"/d".into(), quota: Quota { bytes: Some(50), ..quota } });
    let next = |reply: MasterReply| match reply {
        MasterReply::AttrAndChunk { attr, chunk: Some(chunk) } => {
            assert_eq!((attr.length, attr.count, attr.open), (0, 1, Some(chunk.config.handle)));
            chunk.config
        }
        other => panic!("{other:?}"),
    };
    let first = next(d.mutate(empty(None, true)));
    d.mutate(Mutation::ReportLength { handle: first.handle, length: 50 });
    assert_eq!(d.state.trees().usage_of(b"/d").unwrap().bytes, 50, "the quota is used up");
    for only in [None, Some(ChunkHandle::HOLE), Some(ChunkHandle(first.handle.0 + 1))] {
        assert_eq!(code(&d.mutate(empty(only, true))), Some(Code::WrongChunkIndex), "{only:?}");
        assert_eq!(chunk_of(&d, "/d/f"), first.handle);
    }
    // The primary learns of the truncation, although the chunk is gone.
    let heard = d.state.caches().truncations_for(first.primary, 1, TruncationCursor { term: 1, number: 0 }).0;
    let second = next(d.mutate(empty(Some(first.handle), true)));
    assert!(d.state.storage().chunk(first.handle).is_none());
    assert_eq!(d.state.caches().truncations_for(first.primary, 1, heard).1, Some(vec![first.handle]));
    let other = *first.members.iter().find(|m| **m != first.primary).unwrap();
    assert_eq!(d.state.caches().truncations_for(other, 1, heard).1, Some(vec![]));
    d.state.check();
    // A snapshot needs the second chunk, whose length is known only when it is sealed.
    d.mutate(Mutation::Snapshot { path: b"/d".into(), name: b"s".into() });
    assert_eq!(code(&d.mutate(empty(Some(second.handle), true))), Some(Code::WrongChunkIndex));
    d.apply(Command::Seal { handle: second.handle, epoch: second.epoch, length: 9 });
    let third = next(d.mutate(empty(Some(second.handle), true)));
    assert_eq!(d.state.lookup().stat(b"/d/.snapshot/s/f").unwrap().length, 9);
    assert!(d.state.storage().chunk(second.handle).is_some());
    let MasterReply::AttrAndChunk { attr, chunk: None } = d.mutate(empty(Some(third.handle), false)) else {
        panic!("no new chunk was requested")
    };
    assert_eq!((attr.length, attr.count, attr.open), (0, 0, None));
    d.state.check();
}

#[test]
fn a_file_with_several_chunks_is_emptied_in_one_step_since_version_11() {
    let mut d = Driver::at_rules(10);
    d.servers(&["r1", "r2", "r3"], |_| 0);
    d.mutate(create("/f", true));
    let file = d.state.lookup().stat(b"/f").unwrap().file;
    let first = chunk_of(&d, "/f");
    let seal = |d: &mut Driver, handle| {
        let epoch = d.state.storage().chunk(handle).unwrap().epoch;
        d.apply(Command::Seal { handle, epoch, length: 9 });
    };
    let empty = |d: &mut Driver, last| {
        code(&d.mutate(Mutation::Empty { file, only: Some(last), chunk: false, near: String::new() }))
    };
    seal(&mut d, first);
    d.mutate(Mutation::AddChunk { file, index: 1, declare: None, near: String::new() });
    let second = d.state.lookup().stat(b"/f").unwrap().open.unwrap();
    assert_eq!(empty(&mut d, second), Some(Code::WrongChunkIndex));
    d.apply(Command::Rules { number: 11 });
    assert_eq!(empty(&mut d, first), Some(Code::WrongChunkIndex), "the client has missed an append");
    seal(&mut d, second);
    d.mutate(Mutation::Extend { file, length: 30 });
    assert_eq!(empty(&mut d, ChunkHandle::HOLE), Some(Code::WrongChunkIndex));
    d.mutate(Mutation::AddChunk { file, index: 3, declare: None, near: String::new() });
    let third = d.state.lookup().stat(b"/f").unwrap().open.unwrap();
    assert_eq!(empty(&mut d, third), None);
    assert_eq!(d.state.lookup().stat(b"/f").unwrap().count, 0);
    assert!([first, second, third].iter().all(|handle| d.state.storage().chunk(*handle).is_none()));
    d.state.check();
}

#[test]
fn a_snapshot_is_never_changed() {
    let mut d = Driver::new();
    d.servers(&["r1", "r2", "r3"], |_| 0);
    d.mutate(create("/a/f", true));
    d.mutate(Mutation::Snapshot { path: b"/a".to_vec(), name: b"s".to_vec() });
    let file = d.state.lookup().stat(b"/a/.snapshot/s/f").unwrap().file;
    let inside = || b"/a/.snapshot/s/f".to_vec();
    let new = || b"/a/.snapshot/s/g".to_vec();
    let by = |change| Mutation::ByUser { user: 1, change };
    let refused = [
        create("/a/.snapshot/s/g", true),
        create("/a/.snapshot", false),
        Mutation::Mkdir { path: new(), parents: true, mode: 0, owner: Owner::default() },
        Mutation::Unlink { path: inside(), recursive: true, only: ExpectedKind::Anything },
        Mutation::Unlink { path: b"/a/.snapshot".to_vec(), recursive: true, only: ExpectedKind::Anything },
        Mutation::Rename { from: inside(), to: b"/g".to_vec(), replace: true },
        Mutation::Rename { from: b"/a/f".to_vec(), to: new(), replace: true },
        by(NameChange::Unlink { path: inside(), only: ExpectedKind::Anything }),
        by(NameChange::Rename { from: inside(), to: b"/g".to_vec(), replace: true }),
        by(NameChange::Rename { from: b"/a/f".to_vec(), to: new(), replace: true }),
        by(NameChange::Exchange { a: b"/a/f".to_vec(), b: inside() }),
        Mutation::SetAttr {
            path: inside(),
            mode: Some(0),
            atime: SetTime::Keep,
            mtime: SetTime::Keep,
            uid: None,
            gid: None,
        },
        Mutation::Symlink { path: new(), target: b"x".to_vec(), parents: true, owner: Owner::default() },
        Mutation::Undelete { path: b"/x".to_vec(), to: new() },
        Mutation::CreateUnnamed { like: new(), chunk: false, near: String::new() },
        Mutation::Snapshot { path: b"/a/.snapshot/s".to_vec(), name: b"t".to_vec() },
        Mutation::AddChunk { file, index: 1, declare: None, near: String::new() },
        Mutation::AddHole { file, index: 1, length: 5 },
        Mutation::Truncate { file, length: 0 },
        Mutation::Empty { file, only: None, chunk: true, near: String::new() },
        Mutation::Punch { file, chunks: vec![] },
    ];
    let before = d.state.lookup().stat(b"/a/.snapshot/s/f");
    for mutation in refused {
        assert_eq!(code(&d.mutate(mutation.clone())), Some(Code::ReadOnly), "{mutation:?}");
    }
    assert_eq!(d.state.lookup().stat(b"/a/.snapshot/s/f"), before);
    let again = Mutation::Snapshot { path: b"/a".to_vec(), name: b"s".to_vec() };
    assert_eq!(code(&d.mutate(again)), Some(Code::Exists));
    for name in [&b""[..], b".", b"..", b".snapshot", b"a/b", &[b'x'; 256]] {
        let bad = Mutation::Snapshot { path: b"/a".to_vec(), name: name.to_vec() };
        assert_eq!(code(&d.mutate(bad)), Some(Code::BadName));
    }
    let onto_a_file = Mutation::Snapshot { path: b"/a/f".to_vec(), name: b"t".to_vec() };
    assert_eq!(code(&d.mutate(onto_a_file)), Some(Code::NotADirectory));
}
