//! Random requests of a client, of all kinds.

use super::source::{Side, Source};
use super::world::{CLIENT, HOLDERS, PLACES, World};
use crate::driver::Queries;
use common::wire::access::AccessRequest;
use common::wire::client_master::{
    ExpectedKind, FileKind, MasterChange, MasterReply, MasterRequest, Mutation, NameChange, Owner, Policy,
    Quota, SetTime, WriteReport,
};
use common::wire::path::{PathBytes, entry_path, inode_path};
use common::*;

/// Names that are the same in both worlds.
const NAMES: [&str; 5] = ["n0", "n1", "n2", "n3", "n4"];

/// A name that exists in only one of the worlds.
pub fn secret_name(which: usize, n: u64) -> String {
    if which == 0 { format!("a{n}") } else { format!("z{}", 9 - n) }
}

pub fn any_name(s: &mut Source) -> String {
    match s.below(if s.side == Side::Inside { 16 } else { 24 }) {
        0..16 => s.one(&NAMES).into(),
        16 => ".snapshot".into(),
        17 => s.one(&["out", "home", "x", "y", "top"]).into(),
        _ => {
            let which = s.below(2) as usize;
            let n = s.below(10);
            secret_name(which, n)
        }
    }
}

fn add_names(s: &mut Source, mut path: PathBytes, count: u64) -> PathBytes {
    for _ in 0..count {
        path.extend(if s.is(0.02) { &b"//"[..] } else { b"/" });
        path.extend(any_name(s).into_bytes());
    }
    if s.is(0.02) {
        path.push(b'/');
    }
    path
}

/// The path of something that exists, or may exist.
pub fn path(s: &mut Source) -> PathBytes {
    match s.below(10) {
        0..4 => inode_path(s.inode()),
        4..7 => new_path(s),
        7 => {
            let path = entry_path(s.directory(), b".snapshot");
            let names = s.below(4);
            let snapshot = s.one(&["s0", "s1", "s2", "a0", "z9"]);
            match names {
                0 => path,
                _ => add_names(s, [&path[..], b"/", snapshot.as_bytes()].concat(), names - 1),
            }
        }
        _ => absolute(s),
    }
}

/// A path that begins at `/`.
pub fn absolute(s: &mut Source) -> PathBytes {
    let is_root = s.side == Side::Inside || s.is(0.5);
    let names = s.below(4);
    let usual = s.one(&["/", "/home", "/out", PLACES[0], PLACES[1], PLACES[2]]);
    let start = match s.seen.path {
        Some(root) if is_root => root,
        _ => usual,
    };
    // The root's own name is not within the root.
    s.is_inside &= names > 0 && s.seen.path == Some(start);
    add_names(s, if start == "/" { vec![] } else { start.into() }, names.max(u64::from(start == "/")))
}

/// A path at which something can be created.
fn new_path(s: &mut Source) -> PathBytes {
    if s.is(0.2) {
        return absolute(s);
    }
    let directory = s.directory();
    let names = 1 + s.below(8) / 6;
    add_names(s, inode_path(directory), names)
}

fn length(s: &mut Source) -> u64 {
    match s.below(6) {
        0 => 0,
        1 => 1 << 20,
        2 => 64 << 20,
        _ => s.below(5000),
    }
}

/// The number of chunks of a file, or nearly.
fn count(s: &mut Source, file: FileId) -> u32 {
    let count = s.number(|world| match world.state.contents().layout(file, 0, 1) {
        Ok(MasterReply::Layout { count, .. }) => count.into(),
        _ => 0,
    });
    let more = if s.is(0.1) { s.below(3) } else { 0 };
    (count + more) as u32
}

pub fn length_of(s: &mut Source, file: FileId) -> u64 {
    let length = s.number(|world| world.state.lookup().stat(&inode_path(file)).map_or(0, |attr| attr.length));
    if s.is(0.8) { length } else { length + s.below(100) }
}

fn time(s: &mut Source) -> SetTime {
    match s.below(3) {
        0 => SetTime::Keep,
        1 => SetTime::Now,
        _ => SetTime::At(s.below(1000) as i64),
    }
}

fn owner(s: &mut Source) -> Owner {
    Owner { uid: s.below(3) as u32, gid: s.below(3) as u32 }
}

fn mode(s: &mut Source) -> u32 {
    s.one(&[0o644, 0o755, 0o1777, 0o2755])
}

fn only(s: &mut Source) -> ExpectedKind {
    s.one(&[
        ExpectedKind::Anything,
        ExpectedKind::Anything,
        ExpectedKind::NoDirectory,
        ExpectedKind::Directory,
    ])
}

/// One of the client's own ids for locks. Nobody knows those of others, which are random.
fn holder(s: &mut Source) -> ClientId {
    s.one(&[HOLDERS[0], HOLDERS[0], HOLDERS[0], HOLDERS[1]])
}

fn lockable(s: &mut Source) -> Lockable {
    Lockable { file: s.file(), flock: s.is(0.2) }
}

fn range(s: &mut Source) -> LockRange {
    let first = s.below(3) * 10;
    LockRange { first, last: first + s.below(15), exclusive: s.is(0.5) }
}

fn files(s: &mut Source) -> Vec<FileId> {
    (0..1 + s.below(4)).map(|_| if s.is(0.5) { s.orphan() } else { s.file() }).collect()
}

/// What every client may send, also one that is limited to a directory.
pub fn mutation(s: &mut Source) -> Mutation {
    let near = String::new();
    match s.below(43) {
        0 | 1 => Mutation::Mkdir { path: new_path(s), parents: s.is(0.2), mode: mode(s), owner: owner(s) },
        2..6 => Mutation::Create {
            path: new_path(s),
            mode: mode(s),
            owner: owner(s),
            exclusive: s.is(0.3),
            parents: s.is(0.2),
            chunk: s.is(0.7),
            near,
        },
        6 => Mutation::CreateUnnamed { like: path(s), chunk: s.is(0.7), near },
        7 | 8 => {
            let file = if s.is(0.8) { s.orphan() } else { s.file() };
            Mutation::Publish {
                file,
                path: new_path(s),
                length: length_of(s, file),
                mode: mode(s),
                owner: owner(s),
                mtime_ns: 9,
                parents: s.is(0.2),
            }
        }
        9 | 10 => {
            let file = s.file();
            let declare = s.is(0.7).then(|| length(s));
            Mutation::AddChunk { file, index: count(s, file), declare, near }
        }
        11 => {
            let file = s.file();
            Mutation::AddHole { file, index: count(s, file), length: length(s) }
        }
        12 => Mutation::ReportLength { handle: s.live_chunk(), length: length(s) },
        13 | 14 => Mutation::SetAttr {
            path: path(s),
            mode: s.is(0.5).then(|| mode(s)),
            atime: time(s),
            mtime: time(s),
            uid: s.is(0.3).then(|| s.below(3) as u32),
            gid: None,
        },
        15..18 => Mutation::Rename { from: path(s), to: new_path(s), replace: s.is(0.5) },
        18 => Mutation::Replace { from: new_path(s), to: new_path(s) },
        19 | 20 => Mutation::Unlink { path: new_path(s), recursive: s.is(0.5), only: only(s) },
        21 => Mutation::Unlink { path: path(s), recursive: s.is(0.5), only: only(s) },
        22 => {
            let is_inside = s.is_inside;
            let path = former_path(s);
            // Whether the newest entry with this path was deleted within the root is seen later.
            s.is_inside = is_inside;
            Mutation::Undelete { path, to: new_path(s) }
        }
        23 => {
            let file = s.file();
            if s.is(0.3) {
                Mutation::Extend { file, length: length(s) }
            } else {
                let length = if s.is(0.5) { length(s) } else { length_of(s, file) / 2 };
                Mutation::Truncate { file, length }
            }
        }
        24 => Mutation::Symlink {
            path: new_path(s),
            target: b"/out".to_vec(),
            parents: s.is(0.2),
            owner: owner(s),
        },
        25 | 26 => Mutation::Link { from: path(s), to: new_path(s) },
        27 => Mutation::Exchange { a: new_path(s), b: new_path(s) },
        28 => {
            let user = s.below(3) as u32;
            let change = match s.below(3) {
                0 => NameChange::Rename { from: new_path(s), to: new_path(s), replace: s.is(0.5) },
                1 => NameChange::Unlink { path: new_path(s), only: only(s) },
                _ => NameChange::Exchange { a: new_path(s), b: new_path(s) },
            };
            Mutation::ByUser { user, change }
        }
        29 => {
            let kind = s.one(&[FileKind::Fifo, FileKind::BlockDevice, FileKind::File]);
            let path = new_path(s);
            Mutation::MakeSpecial { path, kind, device: 7, mode: mode(s), owner: owner(s) }
        }
        30 => {
            let path = path(s);
            let value = s.is(0.7).then(|| b"value".to_vec());
            Mutation::SetXattr { path, name: b"user.a".to_vec(), value, there: None }
        }
        31 => Mutation::FillHole { file: s.file(), offset: length(s), near },
        32 => {
            let report = |s: &mut Source| {
                let file = s.file();
                let open = s.is(0.8).then(|| (s.live_chunk(), length(s)));
                WriteReport { file, open, mtime_ns: s.is(0.7).then(|| s.below(1000) as i64) }
            };
            Mutation::ReportWrites { files: (0..1 + s.below(3)).map(|_| report(s)).collect() }
        }
        33 => Mutation::KeepOrphans { files: files(s) },
        34 => {
            let file = s.file();
            let handles = 1 + s.below(2);
            let chunks = (0..handles).map(|_| s.live_chunk()).collect();
            Mutation::Punch { file, chunks }
        }
        35 => {
            let file = s.file();
            let only = s.number(|world| world.chunks(file).first().map_or(0, |handle| handle.0));
            let only =
                if s.is(0.9) { Some(ChunkHandle(only)).filter(|h| h.0 > 0) } else { Some(s.live_chunk()) };
            Mutation::Empty { file, only, chunk: s.is(0.5), near }
        }
        36 => lock(s),
        _ => super::objects::mutation(s),
    }
}

fn lock(s: &mut Source) -> Mutation {
    let holder = holder(s);
    match s.below(8) {
        0 | 1 => Mutation::BeginLocks { holder, name: "mount".into() },
        2..5 => Mutation::Claim { holder, of: lockable(s), range: range(s), patient: false },
        5 | 6 => {
            Mutation::Unclaim { holder, of: lockable(s), keep: LockRanges::default(), recalled: s.is(0.5) }
        }
        _ => Mutation::EndLocks { holder },
    }
}

/// A path that something in the trash may have had.
fn former_path(s: &mut Source) -> PathBytes {
    let is_known = s.is(0.6);
    let trash = |world: &World| world.state.list_trash((0, FileId(0)), 1000);
    let trashed = s.inode_of(|world, _| trash(world).iter().map(|entry| entry.file).collect());
    let entry = trash(s.world).into_iter().find(|entry| Some(entry.file) == trashed);
    if let Some(entry) = entry.filter(|_| is_known) {
        return entry.path;
    }
    if s.is(0.3) {
        return absolute(s);
    }
    let root = s.seen.path.unwrap_or(PLACES[0]);
    let names = 1 + s.below(2);
    add_names(s, root.into(), names)
}

/// Changes that only administrators may make, or that no limited client may.
pub fn administration(s: &mut Source) -> Mutation {
    let server = ServerId(1);
    let store = StoreId(1);
    match s.below(12) {
        0 | 1 => Mutation::Snapshot { path: path(s), name: s.one(&["s0", "s1", "s2"]).into() },
        2 => Mutation::DeleteSnapshot { path: path(s), name: s.one(&["s0", "s1", "s2"]).into() },
        3 => Mutation::EmptyTrash { before_ns: u64::MAX },
        4 => {
            let policy = Policy { trash: Some(s.is(0.5)), ..Policy::default() };
            Mutation::SetPolicy { path: path(s), policy }
        }
        5 => Mutation::SetQuota { path: path(s), quota: Quota { entries: Some(s.below(50)), bytes: None } },
        6 => {
            let (of, snapshot) = s.chunk();
            let file = s.file();
            Mutation::BeginClone { of, snapshot, file, at: length_of(s, file) }
        }
        7 => Mutation::EndClone { to: s.live_chunk(), length: s.is(0.5).then_some(5) },
        8 => Mutation::Drain { server, on: true },
        9 => Mutation::Maintain { server, ms: 1000 },
        10 => Mutation::DeclareLost { store },
        _ => Mutation::Forget { store },
    }
}

/// Whether a limited client may send a request at all.
pub fn may_be_sent(request: &MasterRequest) -> bool {
    let MasterRequest::Mutate { mutation, .. } = request else { return !is_administration(request) };
    !matches!(
        mutation,
        Mutation::Snapshot { .. }
            | Mutation::DeleteSnapshot { .. }
            | Mutation::EmptyTrash { .. }
            | Mutation::SetPolicy { .. }
            | Mutation::SetQuota { .. }
            | Mutation::BeginClone { .. }
            | Mutation::EndClone { .. }
            | Mutation::Drain { .. }
            | Mutation::Maintain { .. }
            | Mutation::DeclareLost { .. }
            | Mutation::Forget { .. }
    )
}

fn is_administration(request: &MasterRequest) -> bool {
    matches!(
        request,
        MasterRequest::AddMaster { .. }
            | MasterRequest::RemoveMaster { .. }
            | MasterRequest::TransferLeader { .. }
            | MasterRequest::ChangeMasters { .. }
            | MasterRequest::Repairs
            | MasterRequest::Drains
            | MasterRequest::Maintenance
            | MasterRequest::Stop { .. }
            | MasterRequest::Stops
            | MasterRequest::Explain { .. }
            | MasterRequest::Condemn { .. }
            | MasterRequest::Loss { .. }
            | MasterRequest::Remaining { .. }
            | MasterRequest::Locks { .. }
            | MasterRequest::Backup { .. }
            | MasterRequest::StoreDetails { .. }
            | MasterRequest::Access(_)
    )
}

fn administrative_request(s: &mut Source) -> MasterRequest {
    let store = StoreId(1);
    let epoch = Epoch(1);
    match s.below(15) {
        0 => MasterRequest::AddMaster { id: 2, addr: String::new() },
        1 => MasterRequest::RemoveMaster { id: 1 },
        2 => MasterRequest::TransferLeader { id: 1 },
        3 => MasterRequest::ChangeMasters { change: MasterChange::Remove { id: 1 }, force: true },
        4 => MasterRequest::Repairs,
        5 => MasterRequest::Drains,
        6 => MasterRequest::Maintenance,
        7 => MasterRequest::Explain { handle: s.live_chunk() },
        8 => MasterRequest::Condemn { handle: s.live_chunk(), epoch, store },
        9 => MasterRequest::Loss { store },
        10 => MasterRequest::Remaining { store },
        11 => MasterRequest::Locks { after: None, limit: 100 },
        12 => MasterRequest::Backup { id: 1, from: 0 },
        13 => MasterRequest::StoreDetails { after: StoreId(0), limit: 10 },
        _ => MasterRequest::Access(AccessRequest::Members { after: None }),
    }
}

pub fn request(s: &mut Source) -> MasterRequest {
    let change = |mutation| MasterRequest::Mutate {
        request: RequestId { client: CLIENT, seq: 1 },
        lowest: 1,
        mutation,
    };
    let after = if s.is(0.2) { any_name(s).into_bytes() } else { vec![] };
    let limit = s.one(&[2, 100]);
    match s.below(64) {
        0..32 => change(mutation(s)),
        32 => change(administration(s)),
        33 => change(Mutation::EndClient),
        34 => administrative_request(s),
        35 => MasterRequest::Stat { path: path(s) },
        36 => MasterRequest::Lookup { path: path(s) },
        37 | 38 => MasterRequest::List { path: path(s), after, limit },
        39 | 40 => MasterRequest::ListPlus { path: path(s), after, limit },
        41 => MasterRequest::Xattrs { path: path(s) },
        42 => MasterRequest::Policy { path: path(s) },
        43 => MasterRequest::Usage { path: path(s) },
        44 => MasterRequest::Space { path: path(s) },
        45 if s.is(0.5) => MasterRequest::Parent { root: s.directory(), file: s.file() },
        45 | 46 => MasterRequest::Layout { file: s.file(), from: s.below(2) as u32, limit },
        47..50 => {
            let (handle, snapshot) = s.chunk();
            MasterRequest::Config { handle, snapshot }
        }
        50 => {
            let handle = s.chunk().0;
            let epoch = Epoch(s.below(3));
            MasterRequest::PrimarySilent { handle, epoch }
        }
        51 => MasterRequest::Orphans { files: files(s) },
        52 | 53 => {
            let since_ns = s.number(|world| world.clock_ns.saturating_sub(1_000_000_000));
            let client = ClientId(s.below(4) as u128);
            MasterRequest::ChangedByOthers { client, since_ns: if s.is(0.5) { since_ns } else { 0 } }
        }
        54 | 55 => MasterRequest::Trash { after: (0, FileId(0)), limit },
        56 if s.is(0.5) => MasterRequest::Quotas { after: FileId(0), limit },
        56 => MasterRequest::Snapshots { after: s.below(3), limit },
        57 => {
            let holder = holder(s);
            let of = lockable(s);
            let range = range(s);
            MasterRequest::LockConflict { holder, of, range, patient: false }
        }
        58 => MasterRequest::Recalls { holder: holder(s) },
        59..63 => super::objects::question(s),
        _ => s
            .one(&[
                &MasterRequest::Stores,
                &MasterRequest::SpaceExpected,
                &MasterRequest::Status,
                &MasterRequest::Health,
                &MasterRequest::HealthReport,
                &MasterRequest::Identify,
            ])
            .clone(),
    }
}
