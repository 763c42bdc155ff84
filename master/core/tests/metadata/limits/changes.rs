//! What administrators, other clients and chunkservers do between the requests of the limited client. Inside
//! its root they do the same in both worlds. Outside, each world gets other names, lengths and attributes,
//! but the same number of inodes and chunks.

use super::requests::{administration, mutation, secret_name};
use super::source::{Side, Source};
use super::world::{PLACES, World, text};
use crate::driver::Queries;
use common::limits::CHUNK_BYTES_UNIT;
use common::wire::ChunkConfig;
use common::wire::access::LIMITS_RULES;
use common::wire::chunk_master::StoreReply;
use common::wire::client_master::{
    ExpectedKind, FileKind, MasterReply, Mutation, Owner, Policy, Quota, SetTime,
};
use common::wire::path::{PathBytes, entry_path, inode_path};
use common::*;
use master_core::{AccessCommand, Command, ExpiryCutoffs};
use std::collections::BTreeSet;

/// One of them. Directories and files are given by their ids, which are the same in both worlds.
#[derive(Clone, Debug)]
pub enum Change {
    /// A change inside the root that is equal in both worlds.
    Inside(Mutation),
    Make {
        dir: FileId,
        name: u64,
        kind: FileKind,
        value: u64,
    },
    Attributes {
        file: FileId,
        value: u64,
    },
    Limits {
        dir: FileId,
        value: u64,
    },
    /// A client writes to a file.
    Write {
        file: FileId,
        value: u64,
        is_inside: bool,
    },
    Shorten {
        file: FileId,
    },
    /// Makes a file the same in both worlds again.
    Clear {
        file: FileId,
    },
    MoveOut {
        what: FileId,
        dir: FileId,
        name: u64,
    },
    /// Only if it is the same in both worlds.
    MoveIn {
        what: FileId,
        dir: FileId,
        name: u64,
        is_link: bool,
    },
    Link {
        what: FileId,
        dir: FileId,
        name: u64,
    },
    Delete {
        what: FileId,
        by_path: bool,
    },
    Undelete {
        newest: u64,
        dir: FileId,
        name: u64,
    },
    Snapshot {
        dir: FileId,
        name: u64,
        is_inside: bool,
    },
    DropSnapshot {
        which: u64,
    },
    Expire {
        trash: bool,
        open: bool,
    },
    MoveRoot {
        to: &'static str,
    },
    Lock {
        holder: ClientId,
        file: FileId,
    },
    Unlock {
        holder: ClientId,
    },
    OpenUnnamed {
        dir: FileId,
        value: u64,
    },
    Keep {
        file: FileId,
    },
    /// A client that is limited to another directory.
    Admit {
        dir: FileId,
        key: u8,
    },
    Remove {
        client: ClientNumber,
    },
    Clone {
        of: FileId,
        to: FileId,
    },
}

fn inodes(world: &World, root: FileId, is_right: impl Fn(FileKind) -> bool) -> Vec<FileId> {
    let found = world.walk(FileId::ROOT, Some(root));
    let ids = found.iter().filter(|attr| is_right(attr.kind) && attr.file != FileId::ROOT).map(|a| a.file);
    ids.collect::<BTreeSet<_>>().into_iter().collect()
}

/// Chooses a change. `None` if nothing suits.
pub fn choose(s: &mut Source, root: FileId) -> Option<Change> {
    let outside = |s: &mut Source, is_right: fn(FileKind) -> bool| {
        let inside: BTreeSet<FileId> = s.seen.all.iter().copied().collect();
        s.inode_of(|world, _| {
            let above = world.state.lookup().stat(b"/home").map(|attr| attr.file);
            let found = inodes(world, root, is_right).into_iter();
            found.filter(|id| !inside.contains(id) && Ok(*id) != above).collect()
        })
    };
    let dir = |s: &mut Source| outside(s, |kind| kind == FileKind::Directory);
    let file = |s: &mut Source| outside(s, |kind| kind == FileKind::File);
    let any = |s: &mut Source| outside(s, |_| true);
    let inside =
        |s: &mut Source| s.inode_of(|_, seen| seen.all.iter().copied().filter(|id| *id != root).collect());
    let inside_dir = |s: &mut Source| s.inode_of(|_, seen| seen.directories.clone());
    let name = s.below(10);
    let value = 1 + s.below(5000);
    let other = ClientId(50 + u128::from(name % 2));
    Some(match s.below(60) {
        0..12 => {
            s.side = Side::Inside;
            let change = if s.is(0.85) { mutation(s) } else { administration(s) };
            let is_general = matches!(
                change,
                Mutation::Drain { .. }
                    | Mutation::Maintain { .. }
                    | Mutation::DeclareLost { .. }
                    | Mutation::Forget { .. }
            );
            // What an administrator restores can have been anywhere.
            let is_general = is_general || matches!(change, Mutation::Undelete { .. } | Mutation::EndClient);
            if !s.is_inside || is_general {
                return None;
            }
            Change::Inside(change)
        }
        12..17 => {
            let kinds =
                [FileKind::File, FileKind::File, FileKind::Directory, FileKind::Symlink, FileKind::Fifo];
            Change::Make { dir: dir(s)?, name, kind: s.one(&kinds), value }
        }
        17..20 => Change::Attributes { file: any(s)?, value },
        20 => Change::Limits { dir: dir(s)?, value },
        21..25 => Change::Write { file: file(s)?, value, is_inside: false },
        25 | 26 => Change::Write { file: s.inode_of(|_, seen| seen.files.clone())?, value, is_inside: true },
        27 => Change::Shorten { file: file(s)? },
        28..31 => Change::Clear { file: file(s)? },
        31..36 => Change::MoveOut { what: inside(s)?, dir: dir(s)?, name },
        36..41 => Change::MoveIn { what: any(s)?, dir: inside_dir(s)?, name, is_link: s.is(0.3) },
        41 => Change::Link { what: inside(s)?, dir: dir(s)?, name },
        42 | 43 => Change::Delete { what: if s.is(0.6) { any(s)? } else { inside(s)? }, by_path: s.is(0.5) },
        44 => Change::Undelete { newest: s.below(4), dir: dir(s)?, name },
        45..48 => {
            let is_inside = s.is(0.6);
            let dir = if is_inside { inside_dir(s)? } else { dir(s)? };
            Change::Snapshot { dir, name: name % 3, is_inside }
        }
        48 => Change::DropSnapshot { which: s.below(6) },
        49 | 50 => Change::Expire { trash: s.is(0.5), open: s.is(0.4) },
        51 => Change::MoveRoot { to: s.one(&PLACES) },
        52 | 53 => Change::Lock { holder: other, file: if s.is(0.5) { file(s)? } else { inside(s)? } },
        54 => Change::Unlock { holder: other },
        55 => Change::OpenUnnamed { dir: dir(s)?, value },
        56 => Change::Keep { file: any(s)? },
        57 => Change::Admit { dir: if s.is(0.5) { inside_dir(s)? } else { dir(s)? }, key: 10 + name as u8 },
        58 => Change::Remove { client: ClientNumber(2 + name as u32 % 4) },
        _ => Change::Clone { of: s.inode_of(|_, seen| seen.files.clone())?, to: file(s)? },
    })
}

fn child(world: &World, dir: FileId, name: &str) -> Option<FileId> {
    world.state.lookup().stat(&entry_path(dir, name.as_bytes())).ok().map(|attr| attr.file)
}

/// The first name of an inode: its directory, and its path.
fn name_of(world: &World, what: FileId) -> Option<(FileId, PathBytes)> {
    let directories =
        world.walk(FileId::ROOT, None).into_iter().filter(|attr| attr.kind == FileKind::Directory);
    let mut names: Vec<(FileId, String, PathBytes)> = vec![];
    for dir in directories {
        for entry in world.entries(&inode_path(dir.file)).into_iter().filter(|entry| entry.attr.file == what)
        {
            let name = text(&entry.name);
            // Names that differ between the worlds are sorted as in the first one.
            let number = name.strip_prefix('z').and_then(|n| n.parse::<u64>().ok());
            let sorted = number.filter(|_| world.which == 1).map_or(name, |n| secret_name(0, 9 - n));
            names.push((dir.file, sorted, entry_path(dir.file, &entry.name)));
        }
    }
    names.sort();
    // Which of two names in one directory comes first can differ between the worlds.
    let is_clear = names.len() < 2 || names[0].0 != names[1].0;
    names.into_iter().next().filter(|_| is_clear).map(|(dir, _, path)| (dir, path))
}

fn same<T: PartialEq>(worlds: &[World; 2], of: impl Fn(&World) -> T) -> Option<T> {
    let a = of(&worlds[0]);
    let b = of(&worlds[1]);
    (a == b).then_some(a)
}

/// All that a walk down from an inode shows, also of its snapshots.
fn all_facts(world: &World, top: FileId) -> Vec<Vec<String>> {
    let mut facts = vec![];
    for attr in world.walk(top, None) {
        facts.push(world.facts(attr.file));
        if attr.kind == FileKind::Directory {
            for (name, then) in world.snapshots_of(attr.file) {
                facts.push(vec![text(&name)]);
                facts.extend(world.walk(then, None).iter().map(|attr| world.facts(attr.file)));
            }
        }
    }
    facts
}

fn unlink(path: PathBytes) -> Mutation {
    Mutation::Unlink { path, recursive: true, only: ExpectedKind::Anything }
}

fn set_attributes(path: PathBytes, mode: u32, ns: i64, owner: u32) -> Mutation {
    let atime = SetTime::At(ns);
    let mtime = SetTime::At(ns + 1);
    Mutation::SetAttr { path, mode: Some(mode), atime, mtime, uid: Some(owner), gid: Some(owner) }
}

fn last_chunk(world: &World, file: FileId) -> Option<ChunkConfig> {
    let Ok(MasterReply::Layout { chunks, .. }) = world.state.contents().layout(file, 0, 1000) else {
        return None;
    };
    chunks.last().map(|chunk| chunk.config.clone()).filter(|config| config.handle != ChunkHandle::HOLE)
}

/// Writes to a file as clients and primaries do. Afterwards no snapshot shows its last chunk.
fn write(world: &mut World, file: FileId, value: u64, is_inside: bool) {
    let more = if is_inside { value } else { secret(world, value) };
    if world.chunks(file).is_empty() {
        world.change(Mutation::AddChunk { file, index: 0, declare: None, near: String::new() });
    }
    let Some(ChunkConfig { handle, epoch, .. }) = last_chunk(world, file) else { return };
    let length = world.state.storage().chunk(handle).expect("it was just seen").length;
    if let StoreReply::Fork { to: Some(to), .. } = world.tell(Command::Fork { handle, epoch }) {
        world.tell(Command::Forked { handle, epoch, to: to.handle, length });
    }
    if world.state.contents().snapshot_needs(handle) {
        return;
    }
    let epoch = |world: &World| world.state.storage().chunk(handle).expect("it stays").epoch;
    match value % 3 {
        0 => drop(world.tell(Command::Seal { handle, epoch: epoch(world), length: length + more })),
        _ => drop(world.change(Mutation::ReportLength { handle, length: length + more })),
    }
    if !is_inside && world.which == 1 {
        let epoch = epoch(world);
        world.tell(Command::Reconfigure { handle, epoch, remove: vec![], primary: None });
    }
}

impl Change {
    /// Makes the change in both worlds, or in none.
    pub fn make(&self, worlds: &mut [World; 2], root: FileId) {
        match self {
            Change::Inside(mutation) => each(worlds, |world| drop(world.change(mutation.clone()))),
            Change::Make { dir, name, kind, value } => {
                if !free(worlds, *dir, *name) {
                    return;
                }
                each(worlds, |world| {
                    let path = secret_path(world, *dir, *name);
                    let owner = Owner { uid: secret(world, *value) as u32, gid: 1 };
                    let mode = secret(world, *value) as u32;
                    let near = String::new();
                    world.change(match kind {
                        FileKind::Directory => Mutation::Mkdir { path, parents: false, mode, owner },
                        FileKind::Symlink => {
                            let target = format!("to {}", secret(world, *value)).into_bytes();
                            Mutation::Symlink { path, target, parents: false, owner }
                        }
                        FileKind::File => {
                            let exclusive = true;
                            let parents = false;
                            Mutation::Create { path, mode, owner, exclusive, parents, chunk: true, near }
                        }
                        _ => Mutation::MakeSpecial { path, kind: *kind, device: 0, mode, owner },
                    });
                });
            }
            Change::Attributes { file, value } => each(worlds, |world| {
                let value = secret(world, *value);
                let name = format!("user.{value}").into_bytes();
                let path = inode_path(*file);
                world.change(set_attributes(path.clone(), value as u32, value as i64, value as u32));
                world.change(Mutation::SetXattr { path, name, value: Some(vec![1; 5]), there: None });
            }),
            Change::Limits { dir, value } => each(worlds, |world| {
                // A file with a second name inside follows the policy here, so that is the same in both.
                let path = inode_path(*dir);
                let chunk_bytes = Some((1 + value % 9) * CHUNK_BYTES_UNIT);
                let policy = Policy { chunk_bytes, ..Policy::default() };
                world.change(Mutation::SetPolicy { path: path.clone(), policy });
                let quota = Quota { entries: Some(1_000_000 + secret(world, *value)), bytes: None };
                world.change(Mutation::SetQuota { path, quota });
            }),
            Change::Write { file, value, is_inside } => {
                each(worlds, |world| write(world, *file, *value, *is_inside));
            }
            Change::Shorten { file } => {
                // To a length within the last chunk, so that the file keeps all its chunks.
                let length = |world: &World| {
                    let attr = world.state.lookup().stat(&inode_path(*file)).ok()?;
                    let last = last_chunk(world, *file)?.sealed.filter(|length| *length > 10)?;
                    Some(attr.length.checked_sub(last)? + secret(world, 3).min(last - 1))
                };
                let lengths = [length(&worlds[0]), length(&worlds[1])];
                if lengths.iter().all(Option::is_some) {
                    each(worlds, |world| {
                        let length = lengths[world.which].expect("just checked");
                        world.change(Mutation::Truncate { file: *file, length });
                    });
                }
            }
            Change::Clear { file } => each(worlds, |world| {
                if let Some(ChunkConfig { handle, epoch, sealed: None, .. }) = last_chunk(world, *file) {
                    let length = world.state.storage().chunk(handle).expect("it was just seen").length;
                    world.tell(Command::Seal { handle, epoch, length });
                }
                let path = inode_path(*file);
                world.change(Mutation::Truncate { file: *file, length: 0 });
                if let Ok(list) = world.state.trees().xattrs(&path) {
                    for (name, _) in list {
                        let path = path.clone();
                        world.change(Mutation::SetXattr { path, name, value: None, there: None });
                    }
                }
                // The change time is that of the entry, so there must be as many in both worlds.
                world.clock_ns = world.clock_ns.next_multiple_of(1000);
                world.change(set_attributes(path, 0o600, 5, 0));
            }),
            Change::MoveOut { what, dir, name } => {
                if !free(worlds, *dir, *name) {
                    return;
                }
                each(worlds, |world| {
                    let Some((_, from)) = name_of(world, *what) else { return };
                    let to = secret_path(world, *dir, *name);
                    world.change(Mutation::Rename { from, to, replace: false });
                });
            }
            Change::MoveIn { what, dir, name, is_link } => {
                if name % 2 == 0 {
                    Change::Clear { file: *what }.make(worlds, root);
                }
                // What was deleted in the directory of another client comes along, and may differ.
                let is_root = |id: &FileId| worlds[0].roots.contains(id);
                let has_roots = worlds[0].walk(*what, None).iter().any(|attr| is_root(&attr.file));
                if has_roots || same(worlds, |world| all_facts(world, *what)).is_none() {
                    return;
                }
                each(worlds, |world| {
                    let Some((_, from)) = name_of(world, *what) else { return };
                    let to = entry_path(*dir, format!("n{}", name % 5).as_bytes());
                    world.change(if *is_link {
                        Mutation::Link { from, to }
                    } else {
                        Mutation::Rename { from, to, replace: true }
                    });
                });
            }
            Change::Link { what, dir, name } => {
                if free(worlds, *dir, *name) {
                    each(worlds, |world| {
                        let to = secret_path(world, *dir, *name);
                        world.change(Mutation::Link { from: inode_path(*what), to });
                    });
                }
            }
            Change::Delete { what, by_path } => {
                if [root, FileId::ROOT].contains(what) {
                    return;
                }
                each(worlds, |world| {
                    let Some((dir, path)) = name_of(world, *what) else { return };
                    let name = path.rsplit(|b| *b == b'/').next().expect("a path has a name");
                    let above = path_of(world, dir).filter(|_| *by_path);
                    world.change(unlink(
                        above.map_or(path.clone(), |above| [&above, &b"/"[..], name].concat()),
                    ));
                });
            }
            Change::Undelete { newest, dir, name } => {
                let entry = |world: &World| {
                    world.state.list_trash((0, FileId(0)), 1000).into_iter().rev().nth(*newest as usize)
                };
                let found = same(worlds, |world| entry(world).map(|entry| entry.file)).flatten();
                // Another entry may have had the same path, but in one of the worlds only.
                let is_first = |world: &World| {
                    let path = entry(world).map(|entry| entry.path);
                    let all = world.state.list_trash((0, FileId(0)), 1000);
                    all.iter().filter(|entry| Some(&entry.path) == path.as_ref()).count() == 1
                };
                if found.is_some() && free(worlds, *dir, *name) && worlds.iter().all(is_first) {
                    each(worlds, |world| {
                        let path = entry(world).expect("just found").path;
                        let to = secret_path(world, *dir, *name);
                        world.change(Mutation::Undelete { path, to });
                    });
                }
            }
            Change::Snapshot { dir, name, is_inside } => each(worlds, |world| {
                let shown = if *is_inside { format!("s{name}") } else { secret_name(world.which, *name) };
                world.change(Mutation::Snapshot { path: inode_path(*dir), name: shown.into_bytes() });
            }),
            Change::DropSnapshot { which } => each(worlds, |world| {
                if let Some(snapshot) = world.state.list_snapshots(0, 1000).into_iter().nth(*which as usize) {
                    world.change(Mutation::DeleteSnapshot { path: snapshot.path, name: snapshot.name });
                }
            }),
            Change::Expire { trash, open } => each(worlds, |world| {
                let [trash_ns, open_ns] = [trash, open].map(|all| if *all { u64::MAX } else { 0 });
                let before =
                    ExpiryCutoffs { trash_ns, uploads_ns: open_ns, orphans_ns: open_ns, clients_ns: 0 };
                world.apply(Command::Expire { before, budget: 10_000 });
            }),
            Change::MoveRoot { to } => each(worlds, |world| {
                if let Some((_, from)) = name_of(world, root) {
                    world.change(Mutation::Rename { from, to: to.as_bytes().to_vec(), replace: false });
                }
            }),
            Change::Lock { holder, file } => each(worlds, |world| {
                world.change(Mutation::BeginLocks { holder: *holder, name: secret_name(world.which, 1) });
                let of = Lockable { file: *file, flock: false };
                let range = LockRange { first: 5, last: 9, exclusive: true };
                world.change(Mutation::Claim { holder: *holder, of, range, patient: false });
            }),
            Change::Unlock { holder } => {
                each(worlds, |world| drop(world.change(Mutation::EndLocks { holder: *holder })));
            }
            Change::OpenUnnamed { dir, value } => each(worlds, |world| {
                let like = inode_path(*dir);
                let near = String::new();
                let made = world.change(Mutation::CreateUnnamed { like, chunk: true, near });
                if let MasterReply::AttrAndChunk { attr, .. } = made {
                    write(world, attr.file, *value, false);
                }
            }),
            Change::Keep { file } => each(worlds, |world| {
                if let Some((_, path)) = name_of(world, *file) {
                    world.change(unlink(path));
                    world.change(Mutation::KeepOrphans { files: vec![*file] });
                }
            }),
            Change::Admit { dir, key } => each(worlds, |world| {
                world.admit(*key, *dir);
            }),
            Change::Remove { client } => each(worlds, |world| {
                let who = Principal::Client(*client);
                world.apply(Command::Access(AccessCommand::Remove { who }));
            }),
            Change::Clone { of, to } => each(worlds, |world| {
                let Some(ChunkConfig { handle, .. }) = last_chunk(world, *of) else { return };
                let at = world.state.lookup().stat(&inode_path(*to)).map_or(0, |attr| attr.length);
                let begun = world.change(Mutation::BeginClone { of: handle, snapshot: 0, file: *to, at });
                if let MasterReply::Clone { to, .. } = begun {
                    let length = Some(secret(world, 8));
                    world.change(Mutation::EndClone { to: to.handle, length });
                }
            }),
        }
    }
}

/// Both worlds take the same time and the same random numbers for a change.
fn each(worlds: &mut [World; 2], mut change: impl FnMut(&mut World)) {
    worlds.iter_mut().for_each(&mut change);
    let clock_ns = worlds[0].clock_ns.max(worlds[1].clock_ns).next_multiple_of(1000);
    for world in worlds {
        world.clock_ns = clock_ns;
        world.salt = clock_ns;
        // The log's time is that of the latest entry.
        world.apply(Command::Rules { number: LIMITS_RULES });
    }
}

/// A number that differs between the worlds.
fn secret(world: &World, value: u64) -> u64 {
    if world.which == 0 { value } else { value * 2 + 3 }
}

fn secret_path(world: &World, dir: FileId, name: u64) -> PathBytes {
    entry_path(dir, secret_name(world.which, name).as_bytes())
}

/// Whether a name that differs between the worlds is free in both.
fn free(worlds: &[World; 2], dir: FileId, name: u64) -> bool {
    worlds.iter().all(|world| child(world, dir, &secret_name(world.which, name)).is_none())
}

/// The path of a directory from `/`.
fn path_of(world: &World, dir: FileId) -> Option<PathBytes> {
    if dir == FileId::ROOT {
        return Some(vec![]);
    }
    let (above, path) = name_of(world, dir)?;
    let name = path.rsplit(|b| *b == b'/').next()?;
    Some([&path_of(world, above)?, &b"/"[..], name].concat())
}
