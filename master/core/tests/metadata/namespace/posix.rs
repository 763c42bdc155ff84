//! Names, times and attributes as POSIX specifies them. Random tests print their seed.

use crate::driver::{Driver, Queries, code, create};
use common::wire::chunk_master::{OVERWRITTEN_RULES, StoreReply, StoreRequest, TruncationCursor};
use common::wire::client_master::{
    ACL_XATTRS, Attr, ChunkInfo, Condition, ExpectedKind, FileKind, MasterReply, MasterRequest, Mutation,
    NameChange, OVERWRITING, OVERWRITING_MS, Owner, Policy, Quota, SNAPSHOT_DIR, SetTime, WriteReport,
};
use common::wire::path::{entry_path, inode_path};
use common::*;
use master_core::{Command, Decision, ExpiryCutoffs, Metadata, orphan_cutoff_ns};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};

const ME: Owner = Owner { uid: 7, gid: 8 };

pub fn attr(reply: &MasterReply) -> Attr {
    match reply {
        MasterReply::Attr(attr) | MasterReply::AttrAndChunk { attr, .. } => attr.clone(),
        other => panic!("no attributes: {other:?}"),
    }
}

fn chunk(reply: MasterReply) -> ChunkInfo {
    match reply {
        MasterReply::Chunk(info) => info,
        other => panic!("no chunk: {other:?}"),
    }
}

pub fn mkdir(path: &str) -> Mutation {
    Mutation::Mkdir { path: path.into(), parents: false, mode: 0o755, owner: ME }
}

pub fn link(from: &str, to: &str) -> Mutation {
    Mutation::Link { from: from.into(), to: to.into() }
}

pub fn unlink(path: &str) -> Mutation {
    Mutation::Unlink { path: path.into(), recursive: false, only: ExpectedKind::Anything }
}

fn rename(from: &str, to: &str) -> Mutation {
    Mutation::Rename { from: from.into(), to: to.into(), replace: true }
}

fn times(path: &str, atime: SetTime, mtime: SetTime) -> Mutation {
    Mutation::SetAttr { path: path.into(), mode: None, atime, mtime, uid: None, gid: None }
}

/// A simple model: inodes by number, and the names that lead to them.
#[derive(Default)]
struct Model {
    names: BTreeMap<String, FileId>,
    directories: BTreeSet<FileId>,
}

impl Model {
    fn children(&self, dir: &str) -> usize {
        self.names.keys().filter(|name| name.starts_with(&format!("{dir}/"))).count()
    }

    fn parent_is_there(&self, path: &str) -> bool {
        let parent = path.rsplit_once('/').expect("it begins at the root").0;
        parent.is_empty() || self.names.get(parent).is_some_and(|id| self.directories.contains(id))
    }

    fn links(&self, id: FileId) -> u32 {
        self.names.values().filter(|other| **other == id).count() as u32
    }

    fn move_tree(&mut self, from: &str, to: &str) {
        let inside = |name: &String| name == from || name.starts_with(&format!("{from}/"));
        let moved: Vec<(String, FileId)> =
            self.names.iter().filter(|(name, _)| inside(name)).map(|(n, id)| (n.clone(), *id)).collect();
        self.names.retain(|name, _| !inside(name));
        self.names.extend(moved.into_iter().map(|(name, id)| (format!("{to}{}", &name[from.len()..]), id)));
    }
}

/// Rewrites `path` to start at the inode of a directory on its way.
fn from_an_inode(model: &Model, path: &str, rng: &mut StdRng) -> Vec<u8> {
    let cuts: Vec<usize> = path.match_indices('/').map(|(at, _)| at).filter(|at| *at > 0).collect();
    let known: Vec<(usize, FileId)> =
        cuts.iter().filter_map(|at| Some((*at, *model.names.get(&path[..*at])?))).collect();
    if known.is_empty() || rng.random() {
        return path.into();
    }
    let (cut, id) = known[rng.random_range(0..known.len())];
    [inode_path(id), path.as_bytes()[cut..].to_vec()].concat()
}

#[test]
fn names_match_a_simple_model() {
    for seed in 0..30 {
        println!("seed {seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        let mut d = Driver::new();
        let mut model = Model::default();
        let quota = Quota { entries: Some(1_000_000), bytes: None };
        d.mutate(Mutation::SetQuota { path: b"/".to_vec(), quota });
        for step in 0..500 {
            let draw = |rng: &mut StdRng| {
                let depth = rng.random_range(1..4);
                (0..depth).map(|_| ["/a", "/b", "/c"][rng.random_range(0..3)]).collect::<String>()
            };
            let p = draw(&mut rng);
            let q = draw(&mut rng);
            let path = from_an_inode(&model, &p, &mut rng);
            let other = from_an_inode(&model, &q, &mut rng);
            let there = model.names.get(&p).copied();
            let dir = |id| model.directories.contains(&id);
            let target = model.names.get(&q).copied();
            let room = model.parent_is_there(&q);
            let within = q == p || q.starts_with(&format!("{p}/"));
            let (what, works) = match rng.random_range(0..6) {
                0 => {
                    let reply = d.mutate(Mutation::Mkdir { path, parents: false, mode: 0o755, owner: ME });
                    let works = model.parent_is_there(&p) && there.is_none();
                    assert_eq!(code(&reply).is_none(), works, "mkdir {p}: {reply:?}");
                    if works {
                        model.directories.insert(attr(&reply).file);
                        model.names.insert(p.clone(), attr(&reply).file);
                    }
                    ("mkdir", works)
                }
                1 => {
                    let kind = FileKind::Fifo;
                    let reply =
                        d.mutate(Mutation::MakeSpecial { path, kind, device: 0, mode: 0o644, owner: ME });
                    let works = model.parent_is_there(&p) && there.is_none();
                    assert_eq!(code(&reply).is_none(), works, "make {p}: {reply:?}");
                    if works {
                        model.names.insert(p.clone(), attr(&reply).file);
                    }
                    ("make", works)
                }
                2 => {
                    let reply = d.mutate(Mutation::Link { from: path, to: other });
                    let works = there.is_some_and(|id| !dir(id)) && target.is_none() && room;
                    assert_eq!(code(&reply).is_none(), works, "link {p} {q}: {reply:?}");
                    if works {
                        model.names.insert(q.clone(), there.unwrap());
                    }
                    ("link", works)
                }
                3 => {
                    let only = [ExpectedKind::Anything, ExpectedKind::NoDirectory, ExpectedKind::Directory]
                        [rng.random_range(0..3)];
                    let reply = d.mutate(Mutation::Unlink { path, recursive: false, only });
                    let fits = |id| match only {
                        ExpectedKind::Anything => true,
                        ExpectedKind::NoDirectory => !dir(id),
                        ExpectedKind::Directory => dir(id),
                    };
                    let works = there.is_some_and(fits) && model.children(&p) == 0;
                    assert_eq!(code(&reply).is_none(), works, "unlink {p} {only:?}: {reply:?}");
                    if works {
                        model.names.remove(&p);
                    }
                    ("unlink", works)
                }
                4 => {
                    let reply = d.mutate(Mutation::Rename { from: path, to: other, replace: true });
                    let replaces = target.is_none_or(|to| match (there.is_some_and(dir), dir(to)) {
                        (true, true) => model.children(&q) == 0,
                        (false, false) => true,
                        _ => false,
                    });
                    let same = there.is_some() && there == target;
                    let into_itself = within && q != p && there.is_some_and(dir);
                    let works = there.is_some() && room && !into_itself && (same || replaces);
                    assert_eq!(code(&reply).is_none(), works, "rename {p} {q}: {reply:?}");
                    if works && !same {
                        model.names.remove(&q);
                        model.move_tree(&p, &q);
                    }
                    ("rename", works)
                }
                _ => {
                    let reply = d.mutate(Mutation::Exchange { a: path, b: other });
                    let nested = p != q && (within || p.starts_with(&format!("{q}/")));
                    let works = there.is_some() && target.is_some() && !nested;
                    assert_eq!(code(&reply).is_none(), works, "exchange {p} {q}: {reply:?}");
                    if works && p != q {
                        model.move_tree(&p, "/x");
                        model.move_tree(&q, &p);
                        model.move_tree("/x", &q);
                    }
                    ("exchange", works)
                }
            };
            if step % 50 == 0 || works {
                d.state.check();
            }
            for (name, id) in &model.names {
                let attr =
                    d.state.lookup().stat(name.as_bytes()).unwrap_or_else(|e| panic!("{what}: {name}: {e}"));
                assert_eq!(attr.file, *id, "after {what} {p} {q}: {name}");
                assert_eq!(d.state.lookup().stat(&inode_path(*id)).unwrap(), attr);
                if model.directories.contains(id) {
                    assert_eq!(attr.count as usize, children_of(&model, name), "{name}");
                } else {
                    assert_eq!(attr.links, model.links(*id), "{name}");
                }
            }
        }
        let read = d.reread();
        for (name, id) in &model.names {
            assert_eq!(read.lookup().stat(name.as_bytes()).unwrap(), d.state.lookup().attr(*id));
        }
    }
}

fn children_of(model: &Model, dir: &str) -> usize {
    let direct =
        |name: &&String| name.strip_prefix(&format!("{dir}/")).is_some_and(|rest| !rest.contains('/'));
    model.names.keys().filter(direct).count()
}

#[test]
fn a_path_begins_at_the_root_or_at_an_existing_inode() {
    let mut d = Driver::new();
    let dir = attr(&d.mutate(mkdir("/d"))).file;
    let file = attr(&d.mutate(create("/d/f", false))).file;
    assert_eq!(d.state.lookup().stat(&entry_path(dir, b"f")).unwrap().file, file);
    assert_eq!(d.state.lookup().stat(b"@f1").unwrap().file, FileId::ROOT);
    d.mutate(rename("/d", "/e"));
    assert_eq!(
        d.state.lookup().stat(&entry_path(dir, b"f")).unwrap().file,
        file,
        "the inode keeps its id when the directory is renamed"
    );
    assert_eq!(d.state.lookup().stat(&entry_path(file, b"x")).unwrap_err().code, Code::NotADirectory);
    assert_eq!(d.state.lookup().stat(b"@f99").unwrap_err().code, Code::NoSuchFileId);
    // Nothing can be created in a deleted directory. Open files in it can still be read.
    d.mutate(Mutation::Unlink { path: b"/e".to_vec(), recursive: true, only: ExpectedKind::Anything });
    let made = d.mutate(Mutation::Mkdir { path: entry_path(dir, b"x"), parents: false, mode: 0, owner: ME });
    assert_eq!(code(&made), Some(Code::NotFound));
    assert!(d.state.lookup().stat(&inode_path(file)).is_ok());
    d.state.check();
}

#[test]
fn the_trash_lists_full_paths_of_files_deleted_relative_to_an_inode() {
    let mut d = Driver::new();
    let dir = attr(&d.mutate(mkdir("/d"))).file;
    let file = attr(&d.mutate(create("/d/f", false))).file;
    let deep = attr(&d.mutate(create("/d/e/f", false))).file;
    for path in [entry_path(dir, b"f"), [inode_path(dir), b"/e/f".to_vec()].concat()] {
        d.mutate(Mutation::Unlink { path, recursive: false, only: ExpectedKind::Anything });
    }
    let paths: Vec<_> = d.state.list_trash((0, FileId(0)), 9).into_iter().map(|t| t.path).collect();
    assert_eq!(paths, [&b"/d/f"[..], b"/d/e/f"]);
    for (path, file) in [("/d/f", file), ("/d/e/f", deep)] {
        let to = format!("/back-{file}").into();
        assert_eq!(attr(&d.mutate(Mutation::Undelete { path: path.into(), to })).file, file);
    }
    d.state.check();
}

#[test]
fn paths_that_begin_at_an_inode_lead_into_snapshots() {
    let mut d = Driver::new();
    let dir = attr(&d.mutate(mkdir("/d"))).file;
    let file = attr(&d.mutate(create("/d/f", false))).file;
    d.mutate(mkdir("/out"));
    d.mutate(create("/out/g", false));
    d.mutate(link("/out/g", "/d/g"));
    let taken = d.mutate(Mutation::Snapshot { path: b"/d".to_vec(), name: b"s".to_vec() });
    assert_eq!(code(&taken), None);
    let list = d.state.lookup().stat(&entry_path(dir, SNAPSHOT_DIR)).unwrap().file;
    assert_ne!(list, dir, "the list of snapshots has an id of its own");
    let seen = d.state.lookup().stat(&entry_path(list, b"s")).unwrap().file;
    assert_eq!(d.state.lookup().stat(&entry_path(seen, b"f")).unwrap().file.snapshot_and_file().1, file);
    for path in [entry_path(seen, b"x"), entry_path(list, b"x"), inode_path(seen)] {
        let made = d.mutate(Mutation::Mkdir { path, parents: true, mode: 0, owner: ME });
        assert_eq!(code(&made), Some(Code::ReadOnly));
    }
    // The snapshot also contains a file that has another name outside the directory.
    d.mutate(unlink("/d/g"));
    d.mutate(unlink("/out/g"));
    assert!(d.state.lookup().stat(b"/d/.snapshot/s/g").is_ok());
    d.state.check();
}

#[test]
fn a_file_with_several_names_counts_in_one_directory() {
    let mut d = Driver::new();
    d.servers(&["r1", "r2", "r3"], |_| 0);
    d.mutate(mkdir("/a"));
    d.mutate(mkdir("/b"));
    let file = attr(&d.mutate(create("/a/f", false))).file;
    d.mutate(Mutation::AddHole { file, index: 0, length: 1000 });
    d.mutate(link("/a/f", "/b/g"));
    let bytes = |d: &Driver, path: &[u8]| d.state.trees().usage_of(path).unwrap().bytes;
    assert_eq!((bytes(&d, b"/a"), bytes(&d, b"/b"), bytes(&d, b"/")), (1000, 0, 1000));
    d.mutate(unlink("/a/f"));
    assert_eq!((bytes(&d, b"/a"), bytes(&d, b"/b"), bytes(&d, b"/")), (0, 1000, 1000));
    assert_eq!(d.state.lookup().stat(b"/b/g").unwrap().links, 1);
    assert_eq!(d.state.list_trash((0, FileId(0)), 9).len(), 1, "the trash has the deleted name");
    d.state.check();
}

#[test]
fn times_are_set_explicitly_or_by_changes() {
    let mut d = Driver::new();
    d.mutate(create("/f", false));
    // The wall clock of `Driver` always says 5.
    let seen = |d: &Driver| {
        let attr = d.state.lookup().stat(b"/f").unwrap();
        (attr.atime_ns, attr.mtime_ns, attr.ctime_ns)
    };
    assert_eq!(seen(&d), (5, 5, 5));
    d.mutate(times("/f", SetTime::Keep, SetTime::At(100)));
    assert_eq!(seen(&d), (5, 100, 5));
    d.mutate(times("/f", SetTime::At(-3), SetTime::Keep));
    assert_eq!(seen(&d), (-3, 100, 5));
    d.mutate(times("/f", SetTime::Now, SetTime::At(9)));
    assert_eq!(seen(&d), (5, 9, 5));
    d.mutate(times("/f", SetTime::At(9), SetTime::Keep));
    assert_eq!(seen(&d), (9, 9, 5));
}

/// `touch -d` and `cp -p` set both times, often to the same value. Later writes change only the modification
/// time.
#[test]
fn an_access_time_that_was_set_stays_when_the_file_changes() {
    let mut d = Driver::new();
    let file = attr(&d.mutate(create("/f", false))).file;
    let seen = |d: &Driver, path: &str| {
        let attr = d.state.lookup().stat(path.as_bytes()).unwrap();
        (attr.atime_ns, attr.mtime_ns)
    };
    let both = |d: &mut Driver, path: &str| {
        d.mutate(times(path, SetTime::At(9), SetTime::At(9)));
        assert_eq!(seen(d, path), (9, 9));
    };
    both(&mut d, "/f");
    let mode = Some(0o640);
    let atime = SetTime::Keep;
    let mtime = SetTime::Keep;
    d.mutate(Mutation::SetAttr { path: b"/f".to_vec(), mode, atime, mtime, uid: None, gid: None });
    assert_eq!(d.state.lookup().stat(b"/f").unwrap().mode, 0o640);
    d.mutate(Mutation::ReportWrites { files: vec![WriteReport { file, open: None, mtime_ns: Some(50) }] });
    assert_eq!(seen(&d, "/f"), (9, 50));
    both(&mut d, "/f");
    d.mutate(times("/f", SetTime::Keep, SetTime::At(70)));
    assert_eq!(seen(&d, "/f"), (9, 70));
    both(&mut d, "/f");
    d.mutate(Mutation::Truncate { file, length: 0 });
    assert_eq!(seen(&d, "/f"), (9, 5));
    d.mutate(mkdir("/d"));
    both(&mut d, "/d");
    d.mutate(mkdir("/d/e"));
    assert_eq!(seen(&d, "/d"), (9, 5));
    d.state.check();
}

#[test]
fn new_inodes_get_the_group_of_a_directory_with_the_set_group_id_bit() {
    let mut d = Driver::new();
    d.mutate(mkdir("/d"));
    let mode = Some(0o2755);
    let atime = SetTime::Keep;
    let mtime = SetTime::Keep;
    d.mutate(Mutation::SetAttr { path: b"/d".to_vec(), mode, atime, mtime, uid: None, gid: Some(99) });
    d.mutate(mkdir("/d/e"));
    d.mutate(create("/d/e/f", false));
    let e = d.state.lookup().stat(b"/d/e").unwrap();
    assert_eq!((e.uid, e.gid, e.mode), (7, 99, 0o2755));
    let f = d.state.lookup().stat(b"/d/e/f").unwrap();
    assert_eq!((f.uid, f.gid, f.mode), (0, 99, 0o644));
}

#[test]
fn extended_attributes_are_bounded_and_kept_by_snapshots() {
    let mut d = Driver::new();
    d.mutate(mkdir("/d"));
    let set = |name: &str, value: Option<Vec<u8>>, there| Mutation::SetXattr {
        path: b"/d".to_vec(),
        name: name.into(),
        value,
        there,
    };
    assert_eq!(code(&d.mutate(set("user.a", None, None))), Some(Code::NoSuchAttribute));
    assert_eq!(code(&d.mutate(set("user.a", Some(vec![1]), Some(true)))), Some(Code::NoSuchAttribute));
    assert_eq!(code(&d.mutate(set("user.a", Some(vec![1]), Some(false)))), None);
    assert_eq!(code(&d.mutate(set("user.a", Some(vec![2]), Some(false)))), Some(Code::Exists));
    d.mutate(Mutation::Snapshot { path: b"/d".to_vec(), name: b"s".to_vec() });
    assert_eq!(code(&d.mutate(set("user.a", Some(vec![2]), Some(true)))), None);
    let big = vec![0; common::limits::XATTR_BYTES_MAX - 12];
    assert_eq!(code(&d.mutate(set("user.b", Some(big.clone()), None))), Some(Code::AttributesTooBig));
    assert_eq!(code(&d.mutate(set("user.a", Some(big), None))), None);
    assert_eq!(code(&d.mutate(set("user.a", Some(vec![3]), None))), None);
    assert_eq!(d.state.trees().xattrs(b"/d").unwrap(), vec![(b"user.a".to_vec(), vec![3])]);
    assert_eq!(d.state.trees().xattrs(b"/d/.snapshot/s").unwrap(), vec![(b"user.a".to_vec(), vec![1])]);
    let read = d.reread();
    assert_eq!(read.trees().xattrs(b"/d").unwrap(), vec![(b"user.a".to_vec(), vec![3])]);
    assert_eq!(read.trees().xattrs(b"/d/.snapshot/s").unwrap(), vec![(b"user.a".to_vec(), vec![1])]);
}

/// As acl(5) describes it.
#[test]
fn access_control_lists_are_inherited_and_agree_with_the_mode() {
    let mut d = Driver::new();
    d.mutate(mkdir("/d"));
    // Entries for the owner, user 9, the group, the mask and others.
    let acl = |permissions: [u8; 5]| {
        let entries = [1, 2, 4, 16, 32].into_iter().zip(permissions);
        let entries = entries.flat_map(|(tag, permissions)| [tag, 0, permissions, 0, 9, 0, 0, 0]);
        [2, 0, 0, 0].into_iter().chain(entries).collect::<Vec<u8>>()
    };
    let [access, default] = ACL_XATTRS;
    let set = |path: &str, name: &[u8], value| Mutation::SetXattr {
        path: path.into(),
        name: name.into(),
        value: Some(value),
        there: None,
    };
    let has = |d: &Driver, path: &str| {
        let attr = d.state.lookup().stat(path.as_bytes()).unwrap();
        (attr.mode, attr.device, d.state.trees().xattrs(path.as_bytes()).unwrap())
    };
    assert_eq!(code(&d.mutate(set("/d", default, vec![1]))), Some(Code::BadArgument));
    assert_eq!(code(&d.mutate(set("/d", default, acl([7, 6, 5, 7, 0])))), None);
    assert_eq!(has(&d, "/d"), (0o755, 2, vec![(default.to_vec(), acl([7, 6, 5, 7, 0]))]));

    d.mutate(create("/d/f", false));
    assert_eq!(has(&d, "/d/f"), (0o640, 1, vec![(access.to_vec(), acl([6, 6, 5, 4, 0]))]));
    d.mutate(mkdir("/d/e"));
    let new = d.mutate(Mutation::CreateUnnamed { like: b"/d".into(), chunk: false, near: String::new() });
    let MasterReply::AttrAndChunk { attr, .. } = new else { panic!("{new:?}") };
    let file = attr.file;
    let path = b"/d/put".to_vec();
    let owner = ME;
    d.mutate(Mutation::Publish { file, path, length: 0, mode: 0o644, owner, mtime_ns: 0, parents: false });
    assert_eq!(has(&d, "/d/put").0, 0o640);
    let lists = [(access, acl([7, 6, 5, 5, 0])), (default, acl([7, 6, 5, 7, 0]))];
    assert_eq!(has(&d, "/d/e"), (0o750, 3, lists.map(|(name, value)| (name.to_vec(), value)).to_vec()));

    let atime = SetTime::Keep;
    let mtime = SetTime::Keep;
    let path = b"/d/f".to_vec();
    d.mutate(Mutation::SetAttr { path, mode: Some(0o4771), atime, mtime, uid: None, gid: None });
    assert_eq!(has(&d, "/d/f"), (0o4771, 1, vec![(access.to_vec(), acl([7, 6, 5, 7, 1]))]));
    d.mutate(set("/d/f", access, acl([6, 0, 4, 2, 4])));
    assert_eq!(has(&d, "/d/f").0, 0o4624);
    // A list that says no more than permission bits is not stored.
    let small = [2, 0, 0, 0, 1, 0, 6, 0, 0, 0, 0, 0, 4, 0, 4, 0, 0, 0, 0, 0, 32, 0, 0, 0, 0, 0, 0, 0];
    d.mutate(set("/d/f", access, small.to_vec()));
    assert_eq!(has(&d, "/d/f"), (0o4640, 0, vec![]));
    d.state.check();
}

#[test]
fn a_listing_with_attributes_equals_a_lookup_of_each_entry() {
    let mut d = Driver::new();
    d.servers(&["a", "b", "c"], |_| 0);
    d.mutate(mkdir("/d"));
    d.mutate(mkdir("/d/a"));
    d.mutate(create("/d/b", true));
    d.mutate(create("/d/c", false));
    let path = b"/d/c".to_vec();
    let name = b"user.a".to_vec();
    let value = Some(vec![1]);
    d.mutate(Mutation::SetXattr { path, name, value, there: None });
    d.mutate(Mutation::Snapshot { path: b"/d".to_vec(), name: b"s".to_vec() });
    for (dir, live) in [("/d", true), ("/d/.snapshot/s", false)] {
        let page =
            |after: &[u8], limit| match d.state.lookup().list_plus(dir.as_bytes(), after, limit).unwrap() {
                MasterReply::EntriesPlus { entries, more } => (entries, more),
                other => panic!("{other:?}"),
            };
        let (entries, more) = page(b"", 2);
        assert!(more && !page(b"b", 2).1);
        for entry in entries.into_iter().chain(page(b"b", 2).0) {
            let path = [dir.as_bytes(), b"/", &entry.name].concat();
            let MasterReply::AttrAndChunk { attr, chunk } = d.state.lookup_with_chunk(&path).unwrap() else {
                panic!()
            };
            assert_eq!((&entry.attr, &entry.chunk), (&attr, &chunk), "{path:?}");
            assert_eq!(entry.chunk.is_some(), live && entry.name == b"b");
            assert_eq!(entry.has_xattrs, entry.name == b"c");
        }
    }
    assert_eq!(d.state.lookup().list_plus(b"/d/b", b"", 1).unwrap_err().code, Code::NotADirectory);
}

#[test]
fn a_write_to_a_hole_adds_a_chunk_there() {
    const MIB: u64 = 1024 * 1024;
    let mut d = Driver::new();
    d.servers(&["r1", "r2", "r3"], |_| 0);
    let file = attr(&d.mutate(create("/f", false))).file;
    d.mutate(Mutation::Truncate { file, length: 200 * MIB + 5 });
    let fill = |offset| Mutation::FillHole { file, offset, near: String::new() };
    let info = chunk(d.mutate(fill(100 * MIB)));
    assert_eq!((info.index, info.start, info.length), (1, 64 * MIB, 64 * MIB));
    assert_eq!(chunk(d.mutate(fill(64 * MIB))), info, "the chunk exists by now");
    let last = chunk(d.mutate(fill(200 * MIB)));
    assert_eq!((last.index, last.start, last.length), (3, 192 * MIB, 8 * MIB + 5));
    assert_eq!(code(&d.mutate(fill(200 * MIB + 5))), Some(Code::BeyondEnd));
    let first = chunk(d.mutate(fill(0)));
    assert_eq!((first.index, first.start, first.length), (0, 0, 64 * MIB));
    let MasterReply::Layout { chunks, .. } = d.state.contents().layout(file, 0, 100).unwrap() else {
        panic!()
    };
    let lengths: Vec<u64> = chunks.iter().map(|c| c.length / MIB).collect();
    assert_eq!(lengths, [64, 64, 64, 8]);
    assert_eq!(d.state.lookup().stat(b"/f").unwrap().length, 200 * MIB + 5);
    d.state.check();
}

/// Punched chunks leave holes of the same length, and nothing else moves. The open chunk stays.
#[test]
fn chunks_can_be_punched_out_of_a_file() {
    const MIB: u64 = 1024 * 1024;
    let mut d = Driver::new();
    d.servers(&["r1", "r2", "r3"], |_| 0);
    let file = attr(&d.mutate(create("/f", false))).file;
    d.mutate(Mutation::Truncate { file, length: 256 * MIB });
    let near = String::new;
    let filled: Vec<ChunkHandle> = (0..4)
        .map(|n| {
            chunk(d.mutate(Mutation::FillHole { file, offset: n * 64 * MIB, near: near() })).config.handle
        })
        .collect();
    let open = d.mutate(Mutation::AddChunk { file, index: 4, declare: None, near: near() });
    let open = chunk(open).config.handle;
    let parts = |d: &Driver| {
        let MasterReply::Layout { chunks, .. } = d.state.contents().layout(file, 0, 100).unwrap() else {
            panic!()
        };
        chunks.iter().map(|c| (c.config.handle, c.start / MIB, c.length / MIB)).collect::<Vec<_>>()
    };
    let hole = ChunkHandle::HOLE;
    let mut punch = |chunks: &[ChunkHandle]| {
        assert_eq!(d.mutate(Mutation::Punch { file, chunks: chunks.to_vec() }), MasterReply::Done);
        d.state.check();
        parts(&d)
    };
    let all =
        [(filled[0], 0, 64), (hole, 64, 64), (filled[2], 128, 64), (filled[3], 192, 64), (open, 256, 0)];
    assert_eq!(punch(&[filled[1], open, hole, ChunkHandle(u64::MAX)]), all);
    assert_eq!(
        punch(&[filled[1], filled[2]]),
        [all[0], (hole, 64, 128), all[3], all[4]],
        "adjacent holes are merged"
    );
    assert_eq!(punch(&filled), [(hole, 0, 256), all[4]]);
    assert!(filled.iter().all(|handle| d.state.storage().chunk(*handle).is_none()), "the chunks are deleted");
    // A snapshot keeps the chunks that it needs. The primary learns of the punched hole all the same, even if
    // the client does not tell it.
    let again = chunk(d.mutate(Mutation::FillHole { file, offset: 0, near: near() })).config;
    d.mutate(Mutation::Snapshot { path: b"/".into(), name: b"s".into() });
    let heard = d.state.caches().truncations_for(again.primary, 1, TruncationCursor { term: 1, number: 0 }).0;
    d.mutate(Mutation::Punch { file, chunks: vec![again.handle] });
    assert!(d.state.storage().chunk(again.handle).is_some());
    assert_eq!(d.state.caches().truncations_for(again.primary, 1, heard).1, Some(vec![again.handle]));
    d.state.check();
}

#[test]
fn data_is_removed_only_for_a_client_that_knows_the_epochs_of_its_chunks() {
    const MIB: u64 = 1024 * 1024;
    let mut d = Driver::new();
    d.servers(&["r1", "r2", "r3"], |_| 0);
    let file = attr(&d.mutate(create("/f", false))).file;
    d.mutate(Mutation::Truncate { file, length: 192 * MIB });
    let [a, b, c] = [0, 64, 128].map(|at| {
        let config =
            chunk(d.mutate(Mutation::FillHole { file, offset: at * MIB, near: String::new() })).config;
        (config.handle, config.epoch)
    });
    let mut only_with = |change: Mutation, known: &[(ChunkHandle, Epoch)]| {
        let (handle, epoch) = known[0];
        let other_epoch = [&[(handle, Epoch(epoch.0 + 1))], &known[1..]].concat();
        let when = |known: &[_]| change.clone().only_if(Condition::Epochs(known.iter().copied().collect()));
        for wrong in [&other_epoch[..], &known[1..], &[a, b, c]] {
            assert_eq!(code(&d.mutate(when(wrong))), Some(Code::StaleEpoch), "{change:?} with {wrong:?}");
        }
        assert_eq!(code(&d.mutate(when(known))), None, "{change:?}");
    };
    only_with(Mutation::Truncate { file, length: 100 * MIB }, &[b, c]);
    only_with(Mutation::Punch { file, chunks: vec![b.0] }, &[b]);
    only_with(Mutation::Truncate { file, length: MIB }, &[a]);
    only_with(Mutation::Empty { file, only: Some(a.0), chunk: false, near: String::new() }, &[a]);
}

#[test]
fn an_extension_never_removes_what_others_have_appended() {
    let mut d = Driver::new();
    d.servers(&["r1", "r2", "r3"], |_| 0);
    let MasterReply::AttrAndChunk { attr: f, chunk: Some(open) } = d.mutate(create("/f", true)) else {
        panic!()
    };
    let file = f.file;
    let handle = open.config.handle;
    let extend = |length| Mutation::Extend { file, length };
    assert_eq!(
        code(&d.mutate(extend(100))),
        Some(Code::WrongChunkIndex),
        "only the primary knows the length"
    );
    // A client that appends adds the next chunk.
    let near = String::new();
    let next = Mutation::AddChunk { file, index: 1, declare: Some(80), near: near.clone() };
    let appended = chunk(d.mutate(next)).config.handle;
    d.mutate(Mutation::ReportLength { handle: appended, length: 70 });
    assert_eq!(chunk(d.mutate(extend(100))).config.handle, appended, "it has 150 bytes already");
    d.mutate(Mutation::AddChunk { file, index: 2, declare: Some(70), near });
    let open = d.mutate(extend(200));
    assert_eq!(code(&open), Some(Code::WrongChunkIndex), "the last chunk is open again");
    assert!(d.state.storage().chunk(handle).is_some());
    // A file without chunks.
    let file = attr(&d.mutate(create("/g", false))).file;
    let mut extend = |length| {
        let hole = chunk(d.mutate(Mutation::Extend { file, length }));
        d.state.check();
        (hole.config.handle, hole.start, hole.length)
    };
    assert_eq!(extend(100), (ChunkHandle::HOLE, 0, 100));
    assert_eq!(extend(50), (ChunkHandle::HOLE, 0, 100));
    assert_eq!(extend(150), (ChunkHandle::HOLE, 100, 50));
    for length in [0, u64::MAX] {
        assert_eq!(code(&d.mutate(Mutation::Extend { file, length })), Some(Code::BadArgument));
    }
}

fn change_time(path: &str, mtime_ns: i64) -> Mutation {
    let atime = SetTime::Keep;
    let mtime = SetTime::At(mtime_ns);
    Mutation::SetAttr { path: path.into(), mode: None, atime, mtime, uid: None, gid: None }
}

#[test]
fn attributes_tell_that_a_file_is_being_overwritten() {
    let mut d = Driver::new();
    let [a, b] = ["/a", "/b"].map(|path| attr(&d.mutate(create(path, false))).file);
    let is_marked = |state: &Metadata, file| state.lookup().attr(file).device & OVERWRITING != 0;
    let before = d.state.lookup().attr(a);
    d.mutate(Mutation::Overwriting { file: a, mtime_ns: None });
    let marked = d.state.lookup().attr(a);
    assert_eq!(marked.mtime_ns, before.mtime_ns, "a program has set it");
    assert!(marked.ctime_ns > before.ctime_ns && is_marked(&d.state, a) && is_marked(&d.reread(), a));
    assert!(!is_marked(&d.state, b));
    d.ahead_ns += OVERWRITING_MS * 1_000_000 / 2;
    d.mutate(Mutation::Overwriting { file: b, mtime_ns: Some(77) });
    assert_eq!(d.state.lookup().attr(b).mtime_ns, 77);
    d.mutate(Mutation::Overwriting { file: a, mtime_ns: Some(78) });
    d.ahead_ns += OVERWRITING_MS * 1_000_000 / 2;
    d.mutate(Mutation::Overwriting { file: FileId(99), mtime_ns: None });
    assert_eq!((is_marked(&d.state, a), is_marked(&d.state, b)), (true, true), "half of its time is left");
    d.ahead_ns += OVERWRITING_MS * 1_000_000 / 2;
    d.mutate(create("/c", false));
    assert_eq!((is_marked(&d.state, a), is_marked(&d.state, b)), (false, false));
    // The last writes may not have been reported.
    assert_eq!((d.state.lookup().attr(a).mtime_ns, d.state.lookup().attr(b).mtime_ns), (79, 78));
    let ended = d.state.lookup().attr(a).ctime_ns;
    d.mutate(Mutation::Overwriting { file: a, mtime_ns: Some(79) });
    assert!(d.state.lookup().attr(a).ctime_ns > ended, "nothing was written since, but will be");

    // The last report of the only writer is final.
    let report = |mtime_ns| Mutation::ReportWrites {
        files: vec![WriteReport { file: a, open: None, mtime_ns: Some(mtime_ns) }],
    };
    d.mutate(report(90));
    let last = d.state.lookup().attr(a);
    assert_eq!((last.mtime_ns, last.device), (90, 0));
    d.ahead_ns += 2 * OVERWRITING_MS * 1_000_000;
    d.mutate(create("/d", false));
    assert_eq!(d.state.lookup().attr(a), last);

    // If there are several writers, only the end of the time is. It leaves times alone that a program has
    // set.
    let other = |seq, mutation| Command::Mutate {
        request: RequestId { client: ClientId(9), seq },
        lowest: seq,
        mutation,
    };
    d.mutate(Mutation::Overwriting { file: a, mtime_ns: Some(100) });
    d.mutate(Mutation::Overwriting { file: b, mtime_ns: Some(100) });
    d.apply(other(1, Mutation::Overwriting { file: a, mtime_ns: Some(101) }));
    d.mutate(report(102));
    assert!(is_marked(&d.state, a));
    d.apply(other(2, change_time("/b", 50)));
    d.ahead_ns += 2 * OVERWRITING_MS * 1_000_000;
    d.mutate(create("/e", false));
    assert_eq!((d.state.lookup().attr(a).mtime_ns, d.state.lookup().attr(b).mtime_ns), (103, 50));
}

#[test]
fn an_overwrite_that_a_primary_reports_changes_the_times_for_all_mounts() {
    let mut d = Driver::at_rules(OVERWRITTEN_RULES - 1);
    d.servers(&["r1", "r2", "r3"], |_| 0);
    let MasterReply::AttrAndChunk { attr: Attr { file, .. }, chunk } = d.mutate(create("/a", true)) else {
        panic!("a chunk was requested")
    };
    let config = chunk.expect("a chunk was requested").config;
    let handle = config.handle;
    d.apply(Command::Seal { handle, epoch: config.epoch, length: 8 });
    let report =
        |d: &Driver, store, handle| d.state.contents().decide(&StoreRequest::Overwritten { store, handle });
    let nothing = Ok(Decision::Answer(StoreReply::Done));
    assert_eq!(report(&d, config.primary, handle), nothing, "earlier masters cannot read the entry");

    d.apply(Command::Rules { number: master_core::RULES });
    assert_eq!(report(&d, config.primary, ChunkHandle(99)), nothing, "the chunk is deleted");
    let secondary = *config.members.iter().find(|store| **store != config.primary).expect("there are three");
    assert_eq!(report(&d, secondary, handle).map_err(|refusal| refusal.code), Err(Code::NotPrimary));
    let Ok(Decision::Propose(command)) = report(&d, config.primary, handle) else { panic!("no entry") };
    let places = d.state.caches().entries_affected_by_chunk(handle);
    assert!(places.iter().any(|place| place.inode == Some(file) && place.kind.needs_invalidation()));
    assert!(!d.state.has_no_effect(&command));
    let before = d.state.lookup().attr(file);
    let since_ns = d.state.clock_ns();
    d.apply(command);
    let after = d.state.lookup().attr(file);
    assert_eq!((after.mtime_ns, after.ctime_ns), (before.mtime_ns + 1, before.ctime_ns + 1));
    let changed = d.state.answer(None, MasterRequest::ChangedByOthers { client: ClientId(1), since_ns });
    let Ok(MasterReply::ChangedByOthers(changed)) = changed else { panic!("{changed:?}") };
    assert_eq!(changed.files, Some(vec![(file, false)]));
}

#[test]
fn late_reports_of_writes_do_not_undo_later_changes() {
    let mut d = Driver::new();
    d.servers(&["r1", "r2", "r3"], |_| 0);
    let opened = |path: &str, d: &mut Driver| match d.mutate(create(path, true)) {
        MasterReply::AttrAndChunk { attr, chunk } => {
            (attr.file, chunk.expect("a chunk was requested").config.handle)
        }
        other => panic!("{other:?}"),
    };
    let (a, in_a) = opened("/a", &mut d);
    let (b, in_b) = opened("/b", &mut d);
    let (cut, in_cut) = opened("/cut", &mut d);
    let set = SetTime::At(5);
    let set = Mutation::SetAttr {
        path: inode_path(b),
        mode: None,
        atime: SetTime::Keep,
        mtime: set,
        uid: None,
        gid: None,
    };
    assert_eq!(attr(&d.mutate(set)).mtime_ns, 5);
    d.apply(Command::Seal { handle: in_cut, epoch: Epoch::first(0), length: 50 });
    assert_eq!(code(&d.mutate(Mutation::Truncate { file: cut, length: 10 })), None);
    let report =
        |file, handle, length, mtime_ns| WriteReport { file, open: Some((handle, length)), mtime_ns };
    let files = vec![
        report(cut, in_cut, 100, Some(7)),
        report(FileId(999), in_a, 100, Some(7)),
        report(a, in_a, 100, Some(7)),
        report(b, in_b, 200, None),
    ];
    assert_eq!(d.mutate(Mutation::ReportWrites { files }), MasterReply::Done);
    let seen = |path: &[u8]| d.state.lookup().stat(path).map(|attr| (attr.length, attr.mtime_ns)).unwrap();
    assert_eq!(seen(b"/a"), (100, 7));
    assert_eq!(seen(b"/b"), (200, 5), "a report without a time changes none");
    assert_eq!(seen(b"/cut").0, 10, "the file was truncated since");
    let MasterReply::AttrAndChunk { chunk: Some(chunk), .. } = d.state.lookup_with_chunk(b"/a").unwrap()
    else {
        panic!()
    };
    assert_eq!((chunk.config.handle, chunk.length, chunk.start), (in_a, 100, 0));
    d.state.check();
}

#[test]
fn an_open_file_without_a_name_stays_while_its_client_asks_for_it() {
    let mut d = Driver::new();
    let expire = |d: &mut Driver, before: u64| {
        let clock = d.state.clock_ns();
        d.apply(Command::Expire {
            before: ExpiryCutoffs {
                trash_ns: clock - before,
                orphans_ns: clock - before,
                ..Default::default()
            },
            budget: 100,
        });
    };
    let replaced = attr(&d.mutate(create("/old", false))).file;
    d.mutate(create("/new", false));
    d.mutate(rename("/new", "/old"));
    let unlinked = attr(&d.mutate(create("/f", false))).file;
    d.mutate(unlink("/f"));
    assert_eq!(
        d.state.trees().orphans_among(&[replaced, unlinked, FileId(99), FileId::ROOT]),
        [replaced, unlinked]
    );
    // A file in the trash has to be restored from there, and cannot get a name by its id.
    d.mutate(Mutation::KeepOrphans { files: vec![unlinked] });
    let named = d.mutate(Mutation::Link { from: inode_path(unlinked), to: b"/again".to_vec() });
    assert_eq!(code(&named), Some(Code::NotFound));
    for _ in 0..10 {
        d.mutate(Mutation::KeepOrphans { files: vec![replaced, unlinked] });
        expire(&mut d, 5000);
        assert!(
            d.state.lookup().stat(&inode_path(replaced)).is_ok()
                && d.state.lookup().stat(&inode_path(unlinked)).is_ok()
        );
        d.state.check();
    }
    // Now no client asks for the files any more.
    for _ in 0..10 {
        d.mutate(create(&format!("/{}", d.log.len()), false));
    }
    for _ in 0..3 {
        expire(&mut d, 5000);
    }
    assert_eq!(d.state.trees().orphans_among(&[replaced, unlinked]), []);
    d.state.check();
}

#[test]
fn files_without_a_name_that_no_client_holds_are_deleted_soon() {
    for (room_is_wanted, unheld_ms) in
        [(false, limits::ORPHAN_UNEXTENDED_MS), (true, limits::ORPHAN_UNEXTENDED_FULL_MS)]
    {
        let mut d = Driver::new();
        // The log is already older than the longest of these times.
        let began = 2 * limits::ORPHAN_MS;
        d.ahead_ns = began * 1_000_000;
        let mut replaced = |path: &str| {
            let file = attr(&d.mutate(create(path, false))).file;
            d.mutate(create("/new", false));
            d.mutate(rename("/new", path));
            file
        };
        let files = [replaced("/open"), replaced("/closed")];
        d.mutate(Mutation::KeepOrphans { files: vec![files[0]] });
        // Does what the leader's background task does. Returns the files that still exist, and whether
        // writers should wait for space that will become free.
        let mut after = |ms: u64| {
            d.ahead_ns = (began + ms) * 1_000_000;
            d.mutate(create("/tick", false));
            let open_ns = orphan_cutoff_ns(d.state.clock_ns(), room_is_wanted);
            d.apply(Command::Expire {
                before: ExpiryCutoffs { orphans_ns: open_ns, ..Default::default() },
                budget: 100,
            });
            d.state.check();
            (d.state.trees().orphans_among(&files), d.state.contents().has_reclaimable_space())
        };
        assert_eq!(after(unheld_ms - 1000), (files.to_vec(), true));
        assert_eq!(
            after(unheld_ms + 1000),
            (vec![files[0]], false),
            "writers do not wait for the space of open files"
        );
        // A client with an open file repeats its request long before this.
        let held_ms = limits::ORPHAN_MS - limits::ORPHAN_UNEXTENDED_MS;
        assert_eq!(after(held_ms - 1000).0, [files[0]]);
        assert_eq!(after(limits::ORPHAN_MS + 1000).0, []);
    }
}

#[test]
fn without_trash_a_deleted_file_stays_only_while_a_client_has_it_open() {
    let mut d = Driver::new();
    d.mutate(Mutation::Mkdir {
        path: b"/tmp".to_vec(),
        parents: false,
        mode: 0o755,
        owner: Owner::default(),
    });
    d.mutate(Mutation::SetPolicy {
        path: b"/tmp".to_vec(),
        policy: Policy { trash: Some(false), ..Default::default() },
    });
    let before = d.state.inode_and_chunk_counts().0;
    let open = attr(&d.mutate(create("/tmp/d/open", false))).file;
    d.mutate(create("/tmp/f", false));
    d.mutate(unlink("/tmp/d/open"));
    d.mutate(unlink("/tmp/f"));
    d.mutate(Mutation::Unlink { path: b"/tmp/d".to_vec(), recursive: true, only: ExpectedKind::Anything });
    assert_eq!(d.state.list_trash((0, FileId(0)), 10), []);
    let since = d.state.clock_ns();
    d.mutate(Mutation::KeepOrphans { files: vec![open] });
    let go = |d: &mut Driver, open_ns| {
        d.apply(Command::Expire {
            before: ExpiryCutoffs { orphans_ns: open_ns, ..Default::default() },
            budget: 100,
        });
    };
    go(&mut d, since + 1);
    assert!(d.state.lookup().stat(&inode_path(open)).is_ok(), "a client has it open");
    assert_eq!(d.state.inode_and_chunk_counts().0, before + 1, "the other files are deleted");
    go(&mut d, u64::MAX);
    assert_eq!(d.state.inode_and_chunk_counts().0, before);
    d.state.check();
    d.reread();
}

/// Tries all owners of the directory and of an entry, all users that remove the entry, and all ways to do it.
#[test]
fn in_a_sticky_directory_only_owners_and_root_remove_entries() {
    const ROOT: u32 = 0;
    let users = [ROOT, 1, 2];
    for (sticky, dir, of, by) in users
        .into_iter()
        .flat_map(|dir| users.into_iter().flat_map(move |of| users.into_iter().map(move |by| (dir, of, by))))
        .flat_map(|(dir, of, by)| [(false, dir, of, by), (true, dir, of, by)])
    {
        let changes = |d: &mut Driver| {
            let owned = |uid| Owner { uid, gid: 0 };
            let mode = if sticky { 0o1777 } else { 0o777 };
            d.mutate(Mutation::Mkdir { path: b"/d".into(), parents: false, mode, owner: owned(dir) });
            d.mutate(Mutation::Mkdir { path: b"/free".into(), parents: false, mode: 0o777, owner: ME });
            let make = |path: &str, uid| Mutation::MakeSpecial {
                path: path.into(),
                kind: FileKind::Fifo,
                device: 0,
                mode: 0o600,
                owner: owned(uid),
            };
            for (path, uid) in [("/d/his", of), ("/d/by", by), ("/free/by", by)] {
                d.mutate(make(path, uid));
            }
            let his = b"/d/his".to_vec();
            let out = b"/free/out".to_vec();
            let near = b"/d/by".to_vec();
            let far = b"/free/by".to_vec();
            [
                NameChange::Unlink { path: his.clone(), only: ExpectedKind::NoDirectory },
                NameChange::Rename { from: his.clone(), to: out, replace: true },
                NameChange::Rename { from: near, to: his.clone(), replace: true },
                NameChange::Rename { from: far.clone(), to: his.clone(), replace: true },
                NameChange::Exchange { a: his.clone(), b: far.clone() },
                NameChange::Exchange { a: far, b: his },
            ]
        };
        let may = !sticky || dir == by || of == by;
        for n in 0..6 {
            let mut d = Driver::new();
            let change = changes(&mut d)[n].clone();
            let before = d.state.lookup().stat(b"/d/his").unwrap();
            let refused = code(&d.mutate(Mutation::ByUser { user: by, change: change.clone() }));
            assert_eq!(refused, (!may).then_some(Code::NotYours), "{sticky} {dir} {of} {by}: {change:?}");
            let is_there = d.state.lookup().stat(b"/d/his").is_ok_and(|now| now.file == before.file);
            assert_eq!(is_there, !may, "{sticky} {dir} {of} {by}: {change:?}");
            d.state.check();
        }
    }
}
