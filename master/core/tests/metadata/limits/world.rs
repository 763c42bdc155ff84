//! One of the two clusters, and plain walks through its tree.

use super::source::Next;
use crate::driver::{Queries, register};
use crate::rules::Recorder;
use common::limits::LIST_PAGE_MAX;
use common::wire::access::{AccessReply, Applicant, Rights, Role};
use common::wire::chunk_master::StoreReply;
use common::wire::client_master::{
    Attr, Entry, FileKind, MasterReply, MasterRequest, Mutation, Owner, Quota, TrashEntry,
};
use common::wire::path::{Route, entry_path, inode_path};
use common::*;
use master_core::{
    AccessCommand, Answer, AuthorityKey, ClientScope, Command, ExpiryCutoffs, InitialMember, LogCommand,
};
use master_core::{Metadata, Reply};
use std::collections::{BTreeMap, BTreeSet};

/// The ids with which requests are numbered: of the administrator, and of the limited client.
pub const ADMIN: ClientId = ClientId(1);
pub const CLIENT: ClientId = ClientId(2);

/// The limited client's own ids for locks.
pub const HOLDERS: [ClientId; 2] = [ClientId(60), ClientId(61)];

#[derive(Clone)]
pub struct World {
    pub state: Metadata,
    /// 0 or 1.
    pub which: usize,
    /// Time and random number of the next entries, the same in both worlds.
    pub clock_ns: u64,
    pub salt: u64,
    last: BTreeMap<ClientId, u64>,
    /// The directories to which clients are or were limited.
    pub roots: BTreeSet<FileId>,
    recorder: Recorder,
}

/// What a walk down from the client's root finds, and inodes that lost their last names there.
#[derive(Clone, Default)]
pub struct Seen {
    /// All inodes of the live tree, sorted.
    pub all: Vec<FileId>,
    pub files: Vec<FileId>,
    pub directories: Vec<FileId>,
    pub in_snapshots: Vec<FileId>,
    /// Each chunk, and the snapshot that shows it, or 0.
    pub chunks: BTreeSet<(ChunkHandle, u64)>,
    /// Inodes without a name.
    pub nameless: BTreeSet<FileId>,
    /// Inodes without a name whose former directory may lie outside by now: they can belong to either side.
    pub unclear: BTreeSet<FileId>,
    /// The root's path.
    pub path: Option<&'static str>,
}

impl Seen {
    pub fn has(&self, id: FileId) -> bool {
        self.all.binary_search(&id).is_ok() || self.in_snapshots.contains(&id)
    }

    /// A directory was moved out.
    pub fn doubt_nameless(&mut self, world: &World) {
        for top in std::mem::take(&mut self.nameless) {
            self.unclear.extend(world.walk(top, None).iter().map(|attr| attr.file));
        }
    }
}

/// Where the administrator may move the client's root.
pub const PLACES: [&str; 3] = ["/home/x", "/home/y", "/top"];

impl World {
    /// A cluster with a client that is limited to `/home/x`.
    pub fn new(which: usize) -> (World, ClientScope) {
        let last = BTreeMap::new();
        let roots = BTreeSet::new();
        let mut world = World {
            state: Metadata::new(),
            which,
            clock_ns: 1,
            salt: 1,
            last,
            roots,
            recorder: Recorder::new(),
        };
        world.apply(Command::Rules { number: master_core::RULES });
        let founder = |who, n| InitialMember { who, key: PublicKey([n; 32]), name: String::new() };
        let mut members = vec![founder(Principal::Master(1), 101)];
        members.extend((1..=3).map(|n| founder(Principal::Server(ServerId(n)), 110 + n as u8)));
        let authority = AuthorityKey { public: PublicKey([100; 32]), private: Secret(vec![1]) };
        world.apply(Command::Access(AccessCommand::Found { authority, members }));
        world.apply(Command::Access(AccessCommand::AddSecret { secret: Secret(vec![2; 32]) }));
        for n in 0..3 {
            let server = ServerId(n + 1);
            let register = register(n as usize, &format!("r{n}"), 0);
            world.apply(Command::RegisterBy { server, register });
        }
        for path in ["/home", "/home/x", "/out"] {
            world.change(Mutation::Mkdir {
                path: path.into(),
                parents: false,
                mode: 0o755,
                owner: Owner::default(),
            });
        }
        let root = world.state.lookup().stat(b"/home/x").expect("it was created").file;
        let client = world.admit(1, root).expect("a directory can be a client's root");
        (world, ClientScope { client, root })
    }

    pub fn admit(&mut self, n: u8, root: FileId) -> Option<ClientNumber> {
        self.roots.insert(root);
        let role = Role::Client { rights: Rights { root, write: true, admin: false }, ms: None };
        let applicant = Applicant { key: PublicKey([n; 32]), role, name: format!("c{n}") };
        match self.apply(Command::Access(AccessCommand::Admit { applicant, token: None })) {
            Reply::Client(MasterReply::Access(AccessReply::Certificate {
                who: Principal::Client(id),
                ..
            })) => Some(id),
            _ => None,
        }
    }

    pub fn apply(&mut self, command: Command) -> Reply {
        self.clock_ns += 1;
        self.salt = self.salt.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let wall_ns = self.clock_ns as i64;
        let entry = LogCommand { log_time_ns: self.clock_ns, wall_ns, salt: self.salt, command };
        self.recorder.add(&entry);
        self.state.apply(&entry)
    }

    pub fn tell(&mut self, command: Command) -> StoreReply {
        match self.apply(command) {
            Reply::Store(reply) => reply,
            Reply::Client(reply) => panic!("{reply:?}"),
        }
    }

    /// A change by the administrator.
    pub fn change(&mut self, mutation: Mutation) -> MasterReply {
        self.mutate(ADMIN, None, mutation)
    }

    fn mutate(&mut self, from: ClientId, by: Option<&ClientScope>, mutation: Mutation) -> MasterReply {
        let last = self.last.entry(from).or_default();
        let request = RequestId { client: from, seq: *last + 1 };
        // After its end, a client may begin again.
        *last = if mutation == Mutation::EndClient { 0 } else { request.seq };
        let lowest = request.seq;
        let command = match by {
            Some(by) => Command::MutateFor { client: by.client, request, lowest, mutation: mutation.clone() },
            None => Command::Mutate { request, lowest, mutation: mutation.clone() },
        };
        match self.apply(command) {
            // Its first request was refused because of its kind, or it was idle. Then it begins again.
            Reply::Client(MasterReply::Refused { code: Code::Forgotten, .. }) if lowest > 1 => {
                self.last.remove(&from);
                self.mutate(from, by, mutation)
            }
            Reply::Client(reply) => reply,
            Reply::Store(reply) => panic!("{reply:?}"),
        }
    }

    /// Answers as the leading master does, but does not wait.
    pub fn ask(&mut self, by: Option<&ClientScope>, request: &MasterRequest) -> Answer<MasterReply> {
        let state = &self.state;
        let mut limited = request.clone();
        let judged = by.map_or(Ok(()), |by| state.limits().limit_request(by, &mut limited));
        match limited {
            MasterRequest::Mutate { .. } => {
                let MasterRequest::Mutate { mutation, .. } = request.clone() else { unreachable!() };
                Ok(self.mutate(CLIENT, by, mutation))
            }
            MasterRequest::PrimarySilent { handle, .. } => {
                judged?;
                state.answer(None, MasterRequest::Config { handle, snapshot: 0 })
            }
            MasterRequest::LockConflict { holder, of, range, .. } => {
                judged?;
                let conflict = state.sharing().locks().conflict(of, holder, &range).map(|other| other.range);
                Ok(MasterReply::LockConflict(conflict.filter(|_| state.sharing().locks().is_holder(holder))))
            }
            MasterRequest::Recalls { holder } => {
                judged?;
                Ok(MasterReply::Recalls(state.sharing().locks().claimed_by(holder)))
            }
            MasterRequest::Status
            | MasterRequest::Health
            | MasterRequest::HealthReport
            | MasterRequest::Identify
            | MasterRequest::SpaceExpected => judged.map(|()| MasterReply::Done),
            _ => state.answer(by, request.clone()),
        }
    }

    pub fn next(&self) -> Next {
        // The state does not show the next file, so create one in a copy.
        let mut copy = self.clone();
        let made =
            copy.change(Mutation::CreateUnnamed { like: "/".into(), chunk: false, near: String::new() });
        let MasterReply::AttrAndChunk { attr, .. } = made else { panic!("{made:?}") };
        [attr.file.0, self.state.storage().next_chunk().0, self.state.history().last_snapshot() + 1]
    }

    // --- walks ---------------------------------------------------------------------------

    pub fn entries(&self, path: &[u8]) -> Vec<Entry> {
        match self.state.lookup().list(path, &[], LIST_PAGE_MAX) {
            Ok(MasterReply::Entries { entries, more: false }) => entries,
            Err(_) => vec![],
            other => panic!("{other:?}"),
        }
    }

    /// All inodes below a directory, and itself, but nothing below `except`.
    pub fn walk(&self, from: FileId, except: Option<FileId>) -> Vec<Attr> {
        let mut found: Vec<Attr> = self.state.lookup().stat(&inode_path(from)).into_iter().collect();
        let mut at = 0;
        while at < found.len() {
            let attr = &found[at];
            if attr.kind == FileKind::Directory && Some(attr.file) != except {
                let below = self.entries(&inode_path(attr.file));
                found.extend(below.into_iter().map(|entry| entry.attr));
            }
            at += 1;
        }
        found.retain(|attr| Some(attr.file) != except);
        found
    }

    /// The snapshots of a directory: name, and the directory as it was.
    pub fn snapshots_of(&self, directory: FileId) -> Vec<(Vec<u8>, FileId)> {
        let list = self.entries(&entry_path(directory, b".snapshot"));
        list.into_iter().map(|entry| (entry.name, entry.attr.file)).collect()
    }

    /// All files without a name.
    pub fn orphans(&self, next: Next) -> Vec<FileId> {
        self.state.trees().orphans_among(&(1..next[0]).map(FileId).collect::<Vec<_>>())
    }

    pub fn chunks(&self, file: FileId) -> Vec<ChunkHandle> {
        let Ok(MasterReply::Layout { chunks, .. }) = self.state.contents().layout(file, 0, 1000) else {
            return vec![];
        };
        chunks.into_iter().map(|chunk| chunk.config.handle).filter(|h| *h != ChunkHandle::HOLE).collect()
    }

    /// What lies within a root. `before` is what lay there one step ago.
    pub fn see(&self, root: FileId, before: &Seen) -> Seen {
        let nameless = before.nameless.clone();
        let unclear = before.unclear.clone();
        let mut seen = Seen { nameless, unclear, ..Seen::default() };
        let mut live = self.walk(root, None);
        let ids: BTreeSet<FileId> = live.iter().map(|attr| attr.file).collect();
        if before.all.iter().any(|id| !ids.contains(id))
            || !before.nameless.is_empty()
            || !before.unclear.is_empty()
        {
            // They were moved out, deleted for good, or have lost their last names.
            let named: BTreeSet<FileId> =
                self.walk(FileId::ROOT, None).into_iter().map(|attr| attr.file).collect();
            seen.nameless.extend(before.all.iter().copied());
            seen.unclear.retain(|id| !named.contains(id));
            for top in seen.unclear.clone() {
                seen.unclear.extend(self.walk(top, None).iter().map(|attr| attr.file));
            }
            seen.nameless.retain(|id| !ids.contains(id) && !named.contains(id) && !seen.unclear.contains(id));
            // A file can have its last names in a directory outside that was deleted.
            let tops = seen.nameless.iter().flat_map(|top| self.walk(*top, None).into_iter().skip(1));
            let below: BTreeSet<FileId> = tops.map(|attr| attr.file).collect();
            seen.nameless.retain(|id| {
                let attr = self.state.lookup().stat(&inode_path(*id));
                let is_named = |attr: Attr| attr.kind != FileKind::Directory && attr.links > 0;
                below.contains(id) || !attr.is_ok_and(is_named)
            });
            for top in seen.nameless.clone() {
                live.extend(self.walk(top, None));
            }
            let exists = |id: &FileId| self.state.lookup().stat(&inode_path(*id)).is_ok();
            seen.nameless.retain(exists);
        }
        for attr in live {
            seen.all.push(attr.file);
            match attr.kind {
                FileKind::Directory => {
                    seen.directories.push(attr.file);
                    for (_, top) in self.snapshots_of(attr.file) {
                        seen.in_snapshots.extend(self.walk(top, None).iter().map(|attr| attr.file));
                    }
                }
                FileKind::File => seen.files.push(attr.file),
                _ => {}
            }
        }
        for list in [&mut seen.all, &mut seen.files, &mut seen.directories, &mut seen.in_snapshots] {
            list.sort();
            list.dedup();
        }
        for file in seen.files.iter().chain(&seen.in_snapshots) {
            let snapshot = file.snapshot_and_file().0;
            seen.chunks.extend(self.chunks(*file).into_iter().map(|handle| (handle, snapshot)));
        }
        let is_root =
            |path: &&&str| self.state.lookup().stat(path.as_bytes()).is_ok_and(|attr| attr.file == root);
        seen.path = PLACES.iter().find(is_root).copied();
        seen
    }

    /// The entries of the trash that belong to the client. A file that is inside can have lost a hard link
    /// outside, and that name is none of them.
    pub fn trash_within(&self, seen: &Seen) -> Vec<TrashEntry> {
        let all = self.state.list_trash((0, FileId(0)), 1000);
        let was_last_name = |entry: &TrashEntry| {
            let attr = self.state.lookup().stat(&inode_path(entry.file)).expect("the trash keeps its inodes");
            (attr.kind == FileKind::Directory || attr.links == 0)
                && !all.iter().any(|other| other.file == entry.file && other.log_ns > entry.log_ns)
        };
        let was_inside = |entry: &TrashEntry| match Route::of(&entry.path).expect("a path is valid").from {
            FileId::ROOT => PLACES.iter().any(|root| entry.path.starts_with(format!("{root}/").as_bytes())),
            directory => seen.has(directory),
        };
        let is_own =
            |entry: &&TrashEntry| seen.has(entry.file) && (was_last_name(entry) || was_inside(entry));
        all.iter().filter(is_own).cloned().collect()
    }

    /// Everything that an administrator can see of an inode, but not the totals of what is below it.
    pub fn facts(&self, id: FileId) -> Vec<String> {
        let path = inode_path(id);
        let Ok(attr) = self.state.lookup().stat(&path) else { return vec!["does not exist".into()] };
        let ask = |request| format!("{:?}", self.state.answer(None, request));
        let mut facts = vec![
            ask(MasterRequest::Xattrs { path: path.clone() }),
            ask(MasterRequest::Policy { path: path.clone() }),
            format!("{:?}", self.quota(id)),
        ];
        if attr.kind == FileKind::Directory {
            let names = self.entries(&path).into_iter().map(|entry| (text(&entry.name), entry.attr.file));
            facts.push(format!("{:?}", names.collect::<Vec<_>>()));
        }
        if attr.kind == FileKind::File {
            facts.push(ask(MasterRequest::Layout { file: id, from: 0, limit: 1000 }));
        }
        facts.push(format!("{attr:?}"));
        facts
    }

    fn quota(&self, id: FileId) -> Option<Quota> {
        self.state.trees().usage_of(&inode_path(id)).ok().map(|usage| usage.quota)
    }

    /// Everything that the client must not change: whatever existed at `next` and is not in `seen`.
    pub fn outside(&self, seen: &Seen, next: Next, expired_ns: u64) -> BTreeMap<String, Vec<String>> {
        let mut facts = BTreeMap::new();
        let is_outside =
            |id: &FileId| id.0 < next[0] && seen.all.binary_search(id).is_err() && !seen.unclear.contains(id);
        let ids: Vec<FileId> = (1..next[0]).map(FileId).filter(is_outside).collect();
        for id in &ids {
            facts.insert(id.to_string(), self.facts(*id));
        }
        for handle in (1..next[1]).map(ChunkHandle).filter(|handle| !seen.chunks.contains(&(*handle, 0))) {
            let chunk =
                self.state.storage().chunk(handle).filter(|chunk| !seen.unclear.contains(&chunk.file));
            if let Some(chunk) = chunk {
                facts.insert(handle.to_string(), vec![format!("{chunk:?}")]);
            }
        }
        for snapshot in self.state.list_snapshots(0, 1000) {
            let top =
                self.state.lookup().stat(&snapshot.path).expect("a directory with snapshots stays").file;
            if is_outside(&top) {
                for attr in self.walk(top.in_snapshot(snapshot.number), None) {
                    let mut shown = self.facts(attr.file);
                    if attr.kind == FileKind::File && !is_outside(&attr.file.snapshot_and_file().1) {
                        // Clients may report late how long an open chunk was when the snapshot was taken.
                        shown = vec![format!("{:?}", (attr.mode, attr.uid, attr.mtime_ns, attr.count))];
                    }
                    facts.insert(format!("{} in snapshot {}", attr.file, snapshot.number), shown);
                }
            }
        }
        for mut entry in
            self.state.list_trash((0, FileId(0)), 1000).into_iter().filter(|e| is_outside(&e.file))
        {
            // Its directory may have been moved inside since. Then the path changes with that of the
            // directory.
            entry.path.drain(..entry.path.iter().rposition(|byte| *byte == b'/').unwrap_or(0));
            facts.insert(format!("{} in the trash", entry.file), vec![format!("{entry:?}")]);
        }
        let MasterReply::Locks { items, .. } = self.state.list_locks(1000) else { unreachable!() };
        for item in
            items.into_iter().filter(|item| is_outside(&item.of.file) && !HOLDERS.contains(&item.holder))
        {
            let name = format!("locks of {} in {:?}", item.holder, item.of);
            facts.insert(name, vec![format!("{:?}", item.ranges)]);
        }
        // Which files without a name will be deleted, if nobody asks to keep them.
        let mut later = self.clone();
        let before = ExpiryCutoffs { uploads_ns: expired_ns, orphans_ns: expired_ns, ..Default::default() };
        later.apply(Command::Expire { before, budget: 10_000 });
        let left = ids.iter().filter(|id| later.state.lookup().stat(&inode_path(**id)).is_ok());
        facts.insert("files that stay".into(), vec![format!("{:?}", left.collect::<Vec<_>>())]);
        facts
    }
}

pub fn text(name: &[u8]) -> String {
    String::from_utf8_lossy(name).into_owned()
}
