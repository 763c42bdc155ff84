//! Clients that are limited to a directory: each row of the tables in `limits.rs`, and the rules behind them.

use crate::driver::{Driver, code, create, register};
use common::wire::access::{AccessReply, AccessRequest, Applicant, Rights, Role};
use common::wire::caps::{Cap, CapRequest, Capped};
use common::wire::chunk_master::StoreReply;
use common::wire::client_master::{
    ExpectedKind, FileKind, MasterChange, MasterReply, MasterRequest, Mutation, NameChange, Owner, Policy,
    Quota, SetTime, WriteReport,
};
use common::wire::health::stops::StopAction;
use common::*;
use master_core::{
    AccessCommand, AuthorityKey, CacheEffect, ClientScope, Command, ExpiryCutoffs, InitialMember, Reply,
};

const HOLDER: ClientId = ClientId(77);

fn access(d: &mut Driver, command: AccessCommand) -> MasterReply {
    match d.apply(Command::Access(command)) {
        Reply::Client(reply) => reply,
        Reply::Store(reply) => panic!("{reply:?}"),
    }
}

fn admit(d: &mut Driver, n: u8, rights: Rights, ms: Option<u64>) -> Result<ClientNumber, Code> {
    let role = Role::Client { rights, ms };
    let applicant = Applicant { key: PublicKey([n; 32]), role, name: format!("c{n}") };
    match access(d, AccessCommand::Admit { applicant, token: None }) {
        MasterReply::Access(AccessReply::Certificate { who: Principal::Client(id), .. }) => Ok(id),
        reply => Err(code(&reply).unwrap_or_else(|| panic!("{reply:?}"))),
    }
}

fn file(d: &mut Driver, path: &str) -> FileId {
    match d.mutate(create(path, true)) {
        MasterReply::AttrAndChunk { attr, .. } => attr.file,
        other => panic!("{other:?}"),
    }
}

fn id(d: &Driver, path: &str) -> FileId {
    d.state.lookup().stat(path.as_bytes()).unwrap_or_else(|e| panic!("{path}: {e}")).file
}

fn chunk(d: &Driver, file: FileId) -> ChunkHandle {
    let Ok(MasterReply::Layout { chunks, .. }) = d.state.contents().layout(file, 0, 10) else {
        panic!("{file}")
    };
    chunks[0].config.handle
}

fn rename(from: &str, to: &str) -> Mutation {
    Mutation::Rename { from: from.into(), to: to.into(), replace: false }
}

fn unlink(path: &str) -> Mutation {
    Mutation::Unlink { path: path.into(), recursive: true, only: ExpectedKind::Anything }
}

fn set_mode(path: &str, mode: u32) -> Mutation {
    let atime = SetTime::Keep;
    let mtime = SetTime::Keep;
    Mutation::SetAttr { path: path.into(), mode: Some(mode), atime, mtime, uid: None, gid: None }
}

/// A cluster with the directories `/x` and `/out`, which have the same entries, and a client that is limited
/// to `/x`.
pub fn world() -> (Driver, ClientScope) {
    let mut d = Driver::new();
    let key = |n| PublicKey([n; 32]);
    let founder = |who, n| InitialMember { who, key: key(n), name: String::new() };
    let members = (1..4).map(|n| founder(Principal::Server(ServerId(n)), 200 + n as u8)).collect();
    let authority = AuthorityKey { public: key(200), private: Secret(vec![1; 48]) };
    access(&mut d, AccessCommand::Found { authority, members });
    for n in 1..4 {
        let register = register(n, &format!("r{n}"), 0);
        d.apply(Command::RegisterBy { server: ServerId(n as u32), register });
    }
    for dir in ["/x", "/out"] {
        file(&mut d, &format!("{dir}/a"));
        file(&mut d, &format!("{dir}/d/b"));
    }
    let root = id(&d, "/x");
    let rights = Rights { root, write: true, admin: false };
    assert_eq!(admit(&mut d, 1, rights, None), Err(Code::BadArgument), "there are no capabilities yet");
    access(&mut d, AccessCommand::AddSecret { secret: Secret(vec![7; 32]) });
    let client = admit(&mut d, 1, rights, None).unwrap();
    (d, ClientScope { client, root })
}

fn query(d: &Driver, by: &ClientScope, request: MasterRequest) -> Result<MasterReply, Code> {
    d.state.answer(Some(by), request).map_err(|refusal| refusal.code)
}

/// A file `a` in a directory, and its chunk.
#[derive(Clone)]
struct Place {
    dir: String,
    file: FileId,
    chunk: ChunkHandle,
}

impl Place {
    fn of(d: &Driver, dir: &str) -> Place {
        let file = id(d, &format!("{dir}/a"));
        Place { dir: dir.into(), file, chunk: chunk(d, file) }
    }

    fn at(&self, name: &str) -> Vec<u8> {
        format!("{}/{name}", self.dir).into_bytes()
    }
}

#[test]
fn requests_reach_only_what_lies_within_the_root() {
    let (d, by) = world();
    let inside = Place::of(&d, "/x");
    let outside = Place::of(&d, "/out");
    let gone = Place { dir: "/none".into(), file: FileId(900), chunk: ChunkHandle(900) };
    let after = vec![];
    let range = LockRange { first: 0, last: 9, exclusive: true };
    type Make<'a> = &'a dyn Fn(&Place) -> MasterRequest;
    let by_place: [(Code, Make); 13] = [
        (Code::NoRight, &|p| MasterRequest::Stat { path: p.at("a") }),
        (Code::NoRight, &|p| MasterRequest::Lookup { path: p.at("a") }),
        (Code::NoRight, &|p| MasterRequest::List { path: p.at(""), after: after.clone(), limit: 9 }),
        (Code::NoRight, &|p| MasterRequest::ListPlus { path: p.at(""), after: after.clone(), limit: 9 }),
        (Code::NoRight, &|p| MasterRequest::Xattrs { path: p.at("a") }),
        (Code::NoRight, &|p| MasterRequest::Policy { path: p.at("a") }),
        (Code::NoRight, &|p| MasterRequest::Usage { path: p.at("a") }),
        (Code::NoRight, &|p| MasterRequest::Space { path: p.at("a") }),
        (Code::NoSuchFileId, &|p| MasterRequest::Layout { file: p.file, from: 0, limit: 9 }),
        (Code::NoSuchChunk, &|p| MasterRequest::Config { handle: p.chunk, snapshot: 0 }),
        (Code::NoSuchChunk, &|p| MasterRequest::PrimarySilent { handle: p.chunk, epoch: Epoch(1) }),
        (Code::NoSuchChunk, &|p| MasterRequest::PrimaryUnreachable {
            handle: p.chunk,
            epoch: Epoch(1),
            to: StoreId(2),
        }),
        (Code::NoSuchFileId, &|p| {
            let of = Lockable { file: p.file, flock: false };
            MasterRequest::LockConflict { holder: HOLDER, of, range, patient: false }
        }),
    ];
    for (refused, make) in by_place {
        let judge =
            |place| d.state.limits().limit_request(&by, &mut make(place)).map_err(|refusal| refusal.code);
        assert_eq!(judge(&inside), Ok(()), "{:?}", make(&inside));
        for place in [&outside, &gone] {
            assert_eq!(judge(place), Err(refused), "{:?}", make(place));
        }
        // What the state alone can answer has the same answer as for a client without limits.
        match d.state.answer(None, make(&inside)) {
            Err(refusal) if refusal.code == Code::Unexpected => {}
            answer => assert_eq!(d.state.answer(Some(&by), make(&inside)), answer),
        }
        assert_eq!(query(&d, &by, make(&outside)), Err(refused));
    }

    let access = MasterRequest::Access;
    let applicant =
        Applicant { key: PublicKey([9; 32]), role: Role::Master { id: None }, name: String::new() };
    let handle = inside.chunk;
    let epoch = Epoch(1);
    let store = StoreId(1);
    let free = [
        MasterRequest::Recalls { holder: HOLDER },
        MasterRequest::ChangedByOthers { client: HOLDER, since_ns: 0 },
        MasterRequest::Trash { after: (0, FileId(0)), limit: 9 },
        MasterRequest::Snapshots { after: 0, limit: 9 },
        MasterRequest::Quotas { after: FileId(0), limit: 9 },
        MasterRequest::Orphans { files: vec![inside.file] },
        MasterRequest::Stores,
        MasterRequest::StoresSince(Default::default()),
        MasterRequest::SpaceExpected,
        MasterRequest::Status,
        MasterRequest::Health,
        MasterRequest::HealthReport,
        MasterRequest::Incidents,
        MasterRequest::Identify,
        MasterRequest::Version,
        MasterRequest::Vitals,
        access(AccessRequest::Certify),
    ];
    for mut request in free {
        assert_eq!(d.state.limits().limit_request(&by, &mut request), Ok(()), "{request:?}");
    }
    let refused = [
        MasterRequest::AddMaster { id: 2, addr: String::new() },
        MasterRequest::RemoveMaster { id: 1 },
        MasterRequest::TransferLeader { id: 1 },
        MasterRequest::ChangeMasters { change: MasterChange::Remove { id: 1 }, force: true },
        MasterRequest::Repairs,
        MasterRequest::StoreDrains,
        MasterRequest::Drains,
        MasterRequest::Maintenance,
        MasterRequest::Stop { who: None, wish: StopAction::End },
        MasterRequest::Stops,
        MasterRequest::Explain { handle },
        MasterRequest::Condemn { handle, epoch, store },
        MasterRequest::Loss { store },
        MasterRequest::Remaining { store },
        MasterRequest::Locks { after: None, limit: 9 },
        MasterRequest::LapsedLocks { after: None, limit: 9 },
        MasterRequest::Figures { after_ms: 0, limit: 2 },
        MasterRequest::SlowRequests,
        MasterRequest::HasSpace,
        MasterRequest::Scrubs,
        MasterRequest::BackupStatus,
        MasterRequest::WhatIf(None),
        MasterRequest::Trends,
        MasterRequest::Caps(CapRequest::List),
        MasterRequest::Caps(CapRequest::Set { of: Capped::Background, cap: Cap::NONE }),
        MasterRequest::FiguresOf { server: common::ServerId(1) },
        MasterRequest::Backup { id: 1, from: 0 },
        MasterRequest::StoreDetails { after: StoreId(0), limit: 9 },
        access(AccessRequest::Admit { applicant: applicant.clone() }),
        access(AccessRequest::Join { secret: Secret::default(), applicant }),
        access(AccessRequest::MakeToken { hash: [1; 32], masters: true }),
        access(AccessRequest::HandOver { store: 1, to: ServerId(1) }),
        access(AccessRequest::Members { after: None }),
        access(AccessRequest::Remove { who: Principal::Master(1) }),
        access(AccessRequest::Rotate),
        access(AccessRequest::FinishRotation),
        access(AccessRequest::ReplaceKey { key: PublicKey([1; 32]) }),
        access(AccessRequest::Close { authority: PublicKey([1; 32]) }),
        access(AccessRequest::Enroll { server_uuid: 1, key: PublicKey([1; 32]), name: String::new() }),
        access(AccessRequest::SetSecurity { required: false }),
        access(AccessRequest::PlainCallers),
    ];
    for request in refused {
        let judged =
            d.state.limits().limit_request(&by, &mut request.clone()).map_err(|refusal| refusal.code);
        assert_eq!(judged, Err(Code::NoRight), "{request:?}");
        assert_eq!(query(&d, &by, request), Err(Code::NoRight));
    }
}

/// Every change that names a place, for the same place inside and outside.
#[test]
fn changes_reach_only_what_lies_within_the_root() {
    let (mut d, by) = world();
    d.mutate(Mutation::BeginLocks { holder: HOLDER, name: String::new() });
    let inside = Place::of(&d, "/x");
    let outside = Place::of(&d, "/out");
    let gone = Place { dir: "/none".into(), file: FileId(900), chunk: ChunkHandle(900) };
    let owner = Owner::default();
    let near = String::new();
    let range = LockRange { first: 0, last: 9, exclusive: true };
    let keep = LockRanges::default();
    let own = inside.clone();
    let of = |p: &Place| Lockable { file: p.file, flock: false };
    let by_user = |change| Mutation::ByUser { user: 0, change };
    type Make<'a> = &'a dyn Fn(&Place) -> Mutation;
    let by_place: [(Code, Make); 34] = [
        (Code::NoRight, &|p| Mutation::Mkdir { path: p.at("m"), parents: true, mode: 0o755, owner }),
        (Code::NoRight, &|p| create(std::str::from_utf8(&p.at("c")).unwrap(), false)),
        (Code::NoRight, &|p| Mutation::Symlink {
            path: p.at("s"),
            target: b"/out/a".to_vec(),
            parents: false,
            owner,
        }),
        (Code::NoRight, &|p| Mutation::MakeSpecial {
            path: p.at("f"),
            kind: FileKind::Fifo,
            device: 0,
            mode: 0o600,
            owner,
        }),
        (Code::NoRight, &|p| set_mode(std::str::from_utf8(&p.at("a")).unwrap(), 0o600)),
        (Code::NoRight, &|p| Mutation::SetXattr {
            path: p.at("a"),
            name: b"user.a".to_vec(),
            value: Some(vec![1]),
            there: None,
        }),
        (Code::NoRight, &|p| Mutation::CreateUnnamed { like: p.at(""), chunk: false, near: near.clone() }),
        // Both paths count.
        (Code::NoRight, &|p| Mutation::Link { from: p.at("a"), to: own.at("l") }),
        (Code::NoRight, &|p| Mutation::Link { from: own.at("a"), to: p.at("l2") }),
        (Code::NoRight, &|p| Mutation::Rename { from: p.at("l"), to: own.at("l3"), replace: true }),
        (Code::NoRight, &|p| Mutation::Rename { from: own.at("l3"), to: p.at("l4"), replace: true }),
        (Code::NoRight, &|p| Mutation::Replace { from: p.at("l4"), to: own.at("l5") }),
        (Code::NoRight, &|p| Mutation::Replace { from: own.at("l5"), to: p.at("l6") }),
        (Code::NoRight, &|p| Mutation::Exchange { a: p.at("l6"), b: own.at("l2") }),
        (Code::NoRight, &|p| Mutation::Exchange { a: own.at("l2"), b: p.at("l6") }),
        (Code::NoRight, &|p| {
            by_user(NameChange::Rename { from: p.at("l6"), to: own.at("l7"), replace: false })
        }),
        (Code::NoRight, &|p| {
            by_user(NameChange::Rename { from: own.at("l7"), to: p.at("l8"), replace: false })
        }),
        (Code::NoRight, &|p| by_user(NameChange::Exchange { a: p.at("l8"), b: own.at("l2") })),
        (Code::NoRight, &|p| by_user(NameChange::Exchange { a: own.at("l2"), b: p.at("l8") })),
        (Code::NoRight, &|p| by_user(NameChange::Unlink { path: p.at("l8"), only: ExpectedKind::Anything })),
        (Code::NoRight, &|p| unlink(std::str::from_utf8(&p.at("m")).unwrap())),
        (Code::NoRight, &|p| Mutation::Undelete { path: own.at("m"), to: p.at("m") }),
        (Code::NoSuchFileId, &|p| Mutation::Claim { holder: HOLDER, of: of(p), range, patient: false }),
        (Code::NoSuchFileId, &|p| Mutation::Unclaim {
            holder: HOLDER,
            of: of(p),
            keep: keep.clone(),
            recalled: true,
        }),
        (Code::NoSuchChunk, &|p| Mutation::ReportLength { handle: p.chunk, length: 5 }),
        (Code::NoSuchFileId, &|p| Mutation::AddChunk {
            file: p.file,
            index: 1,
            declare: Some(5),
            near: near.clone(),
        }),
        (Code::NoSuchFileId, &|p| Mutation::AddChunk {
            file: p.file,
            index: 0,
            declare: None,
            near: near.clone(),
        }),
        (Code::NoSuchFileId, &|p| Mutation::Punch { file: p.file, chunks: vec![p.chunk] }),
        (Code::NoSuchFileId, &|p| Mutation::FillHole { file: p.file, offset: 0, near: near.clone() }),
        (Code::NoSuchFileId, &|p| Mutation::Truncate { file: p.file, length: 0 }),
        (Code::NoSuchFileId, &|p| Mutation::AddHole { file: p.file, index: 0, length: 9 }),
        (Code::NoSuchFileId, &|p| Mutation::Extend { file: p.file, length: 9 }),
        (Code::NoSuchFileId, &|p| Mutation::Empty {
            file: p.file,
            only: None,
            chunk: true,
            near: near.clone(),
        }),
        (Code::NoRight, &|p| unlink(std::str::from_utf8(&p.at("a")).unwrap())),
    ];
    let may_fail = [Code::WrongChunkIndex, Code::BeyondEnd];
    for (refused, make) in by_place {
        let before = crate::driver::image(&d.state);
        for place in [&outside, &gone] {
            let reply = d.mutate_for(by.client, make(place));
            assert_eq!(code(&reply), Some(refused), "{:?}", make(place));
        }
        let tree = |parts: &[Vec<u8>]| parts.iter().filter(|part| part[0] == 2).cloned().collect::<Vec<_>>();
        assert_eq!(tree(&before), tree(&crate::driver::image(&d.state)), "{:?}", make(&outside));
        let reply = d.mutate_for(by.client, make(&inside));
        let is_done = code(&reply).is_none_or(|code| may_fail.contains(&code));
        assert!(is_done, "{:?}: {reply:?}", make(&inside));
        d.state.check();
    }
    let handle = inside.chunk;
    let path = inside.at("");
    let name = b"s".to_vec();
    let refused = [
        Mutation::BeginClone { of: handle, snapshot: 0, file: inside.file, at: 0 },
        Mutation::EndClone { to: handle, length: None },
        Mutation::Snapshot { path: path.clone(), name: name.clone() },
        Mutation::DeleteSnapshot { path: path.clone(), name },
        Mutation::EmptyTrash { before_ns: u64::MAX },
        Mutation::SetPolicy { path: path.clone(), policy: Policy::default() },
        Mutation::SetQuota { path, quota: Quota::default() },
        Mutation::Backups(common::wire::client_master::backups::BackupChange::EndSchedule),
        Mutation::DrainStore { store: common::StoreId(1), on: true },
        Mutation::Drain { server: ServerId(1), on: true },
        Mutation::Maintain { server: ServerId(1), ms: 9 },
        Mutation::DeclareLost { store: StoreId(1) },
        Mutation::Forget { store: StoreId(1) },
    ];
    for mutation in refused {
        let mut request =
            MasterRequest::Mutate { request: RequestId::default(), lowest: 1, mutation: mutation.clone() };
        let judged = d.state.limits().limit_request(&by, &mut request).map_err(|refusal| refusal.code);
        assert_eq!(judged, Err(Code::NoRight), "{mutation:?}");
        assert_eq!(code(&d.mutate_for(by.client, mutation)), Some(Code::NoRight));
    }
    let locks = Mutation::BeginLocks { holder: ClientId(5), name: String::new() };
    for mutation in [
        locks,
        Mutation::ReclaimLocks { holder: ClientId(5) },
        Mutation::EndLocks { holder: ClientId(5) },
        Mutation::EndClient,
    ] {
        assert_eq!(d.mutate_for(by.client, mutation), MasterReply::Done);
    }
}

#[test]
fn lists_of_files_lose_what_lies_outside() {
    let (mut d, by) = world();
    let inside = Place::of(&d, "/x");
    let outside = Place::of(&d, "/out");
    let length = |d: &Driver, place: &Place| d.state.lookup().attr(place.file).length;
    let report = |file: FileId, chunk| WriteReport { file, open: Some((chunk, 50)), mtime_ns: Some(9) };
    // The chunk is set, whatever file the report names.
    let files = vec![report(outside.file, outside.chunk), report(inside.file, outside.chunk)];
    let left_out = MasterReply::Orphans(vec![outside.file]);
    assert_eq!(d.mutate_for(by.client, Mutation::ReportWrites { files }), left_out);
    assert_eq!((length(&d, &inside), length(&d, &outside)), (0, 0));
    assert_eq!(d.state.lookup().attr(outside.file).mtime_ns, 5);
    assert_eq!(d.state.lookup().attr(inside.file).mtime_ns, 9);
    // One file that has moved out does not cost the others their lengths.
    let files = vec![report(outside.file, outside.chunk), report(inside.file, inside.chunk)];
    d.mutate_for(by.client, Mutation::ReportWrites { files });
    assert_eq!((length(&d, &inside), length(&d, &outside)), (50, 0));

    for path in ["/x/a", "/out/a"] {
        d.mutate(unlink(path));
    }
    let files = vec![inside.file, outside.file];
    let asked = MasterRequest::Orphans { files: files.clone() };
    assert_eq!(query(&d, &by, asked), Ok(MasterReply::Orphans(vec![inside.file])));
    d.mutate_for(by.client, Mutation::KeepOrphans { files });
    expire(&mut d);
    assert!(d.state.answer(None, MasterRequest::Layout { file: inside.file, from: 0, limit: 1 }).is_ok());
    assert!(d.state.answer(None, MasterRequest::Layout { file: outside.file, from: 0, limit: 1 }).is_err());
}

/// Deletes the trash and everything that no client has asked to keep.
fn expire(d: &mut Driver) {
    let trash_ns = d.state.clock_ns() + 1;
    let before = ExpiryCutoffs { trash_ns, ..Default::default() };
    for _ in 0..9 {
        d.apply(Command::Expire { before, budget: 100 });
    }
}

#[test]
fn paths_from_the_top_lead_through_the_root() {
    let (mut d, by) = world();
    let root = by.root;
    let judged = |path: &str| {
        let mut request = MasterRequest::Stat { path: path.into() };
        d.state.limits().limit_request(&by, &mut request).map_err(|refusal| {
            let names = if refusal.code == Code::BadName { refusal.about.clone() } else { path.into() };
            assert_eq!(refusal.about, names);
            refusal.code
        })?;
        let MasterRequest::Stat { path } = request else { panic!() };
        Ok(String::from_utf8(path).unwrap())
    };
    for path in ["/x", "/x/", "//x", "/x//"] {
        assert_eq!(judged(path), Ok(format!("@{root}")), "{path}");
    }
    assert_eq!(judged("/x/d//b/"), Ok(format!("@{root}/d/b")));
    assert_eq!(judged("/x/.snapshot/s/a"), Ok(format!("@{root}/.snapshot/s/a")));
    assert_eq!(judged(&format!("@{root}/a")), Ok(format!("@{root}/a")));
    for path in ["/", "@f1", "@f1/out", "/out", "/out/x", "/none", "/xx", "/.snapshot/s/x", "/out/a/x"] {
        assert_eq!(judged(path), Err(Code::NoRight), "{path}");
    }
    for path in ["/x/..", "/x/../out", "x", ""] {
        assert_eq!(judged(path), Err(Code::BadName), "{path}");
    }
    let out = id(&d, "/out");
    let max = FileId::SNAPSHOT_MAX;
    for from in [out, FileId(900), FileId(0), out.in_snapshot(max), out.in_snapshot(5), root.in_snapshot(5)] {
        let refused = query(&d, &by, MasterRequest::Stat { path: format!("@{from}/a").into() });
        assert_eq!(refused, Err(Code::NoSuchFileId), "{from}");
    }

    // The name of the root belongs to the directory above, however the client writes it.
    for path in ["/x", "/x/", "//x", &format!("@{root}"), &format!("@{root}/")] {
        let at = || path.as_bytes().to_vec();
        let changes = [
            unlink(path),
            create(path, false),
            rename(path, "/x/d/x"),
            rename("/x/a", path),
            Mutation::Replace { from: "/x/a".into(), to: at() },
            Mutation::Exchange { a: at(), b: "/x/a".into() },
            Mutation::Link { from: "/x/a".into(), to: at() },
            Mutation::Undelete { path: "/x/a".into(), to: at() },
            Mutation::Symlink { path: at(), target: b"a".to_vec(), parents: true, owner: Owner::default() },
        ];
        for change in changes {
            assert!(code(&d.mutate_for(by.client, change.clone())).is_some(), "{change:?}");
        }
        assert_eq!(id(&d, "/x"), root);
    }
    // A refusal names the path as it was written.
    let refused = d.mutate_for(by.client, unlink("/x/none"));
    assert_eq!(refused, MasterReply::refused(Code::NotFound, "/x/none"));
    let refused = d.state.answer(Some(&by), MasterRequest::Stat { path: "/x//none".into() });
    assert_eq!(refused, Err(Refusal::new(Code::NotFound, "/x//none")));

    // The root keeps its inode when somebody renames it.
    d.mutate(rename("/x", "/out/y"));
    assert_eq!(code(&d.mutate_for(by.client, unlink("/x/a"))), Some(Code::NoRight));
    assert_eq!(code(&d.mutate_for(by.client, unlink("/out/y/a"))), None);
}

#[test]
fn a_rename_takes_effect_for_the_next_request() {
    let (mut d, by) = world();
    let file = id(&d, "/x/d/b");
    let dir = id(&d, "/x/d");
    let handle = chunk(&d, file);
    let asked = || MasterRequest::Layout { file, from: 0, limit: 1 };
    assert!(query(&d, &by, asked()).is_ok());
    d.mutate(rename("/x/d", "/out/e"));
    assert_eq!(query(&d, &by, asked()), Err(Code::NoSuchFileId));
    assert_eq!(query(&d, &by, MasterRequest::Config { handle, snapshot: 0 }), Err(Code::NoSuchChunk));
    let truncate = Mutation::Truncate { file, length: 0 };
    assert_eq!(code(&d.mutate_for(by.client, truncate)), Some(Code::NoSuchFileId));
    assert_eq!(code(&d.mutate_for(by.client, create(&format!("@{dir}/c"), false))), Some(Code::NoSuchFileId));
    // One of several names is enough.
    d.mutate(Mutation::Link { from: "/out/e/b".into(), to: "/x/b".into() });
    assert!(query(&d, &by, asked()).is_ok());
    d.mutate(unlink("/x/b"));
    assert_eq!(query(&d, &by, asked()), Err(Code::NoSuchFileId));
}

#[test]
fn a_removed_client_may_do_nothing_any_more() {
    let (mut d, by) = world();
    let peer = |n| PeerIdentity::Member { who: Principal::Client(by.client), key: PublicKey([n; 32]) };
    assert_eq!(d.state.access().limits_of(&peer(1)), Some(by));
    let reader = Rights { root: by.root, write: false, admin: false };
    let reader = admit(&mut d, 2, reader, Some(1000)).unwrap();
    assert_eq!(code(&d.mutate_for(reader, unlink("/x/a"))), Some(Code::NoRight), "it may only read");
    assert_eq!(code(&d.mutate_for(reader, Mutation::KeepOrphans { files: vec![] })), None);
    d.ahead_ns = 2_000_000_000;
    let late = d.mutate_for(reader, Mutation::KeepOrphans { files: vec![] });
    assert_eq!(code(&late), Some(Code::CredentialRemoved), "its time is over");
    access(&mut d, AccessCommand::Remove { who: Principal::Client(by.client) });
    assert_eq!(code(&d.mutate_for(by.client, unlink("/x/a"))), Some(Code::CredentialRemoved));
    // A master that asks too late must not take it for a client without limits.
    for limits in [d.state.access().limits_of(&peer(1)), d.state.access().limits_of(&peer(9))] {
        let limits = limits.expect("it has limits");
        assert_eq!(query(&d, &limits, MasterRequest::Stat { path: "/x".into() }), Err(Code::NoRight));
        assert_eq!(query(&d, &limits, MasterRequest::Stat { path: "/".into() }), Err(Code::NoRight));
    }
}

#[test]
fn only_a_live_directory_can_be_a_root() {
    let (mut d, by) = world();
    let rights = |root| Rights { root, write: true, admin: false };
    let refused = [
        (rights(id(&d, "/x/a")), Code::NotADirectory),
        (rights(FileId(900)), Code::NotADirectory),
        (rights(FileId(0)), Code::NotADirectory),
        (rights(by.root.in_snapshot(1)), Code::NotADirectory),
        (Rights { admin: true, ..rights(by.root) }, Code::BadArgument),
    ];
    for (rights, code) in refused {
        assert_eq!(admit(&mut d, 3, rights, None), Err(code), "{rights:?}");
    }
    let dir = id(&d, "/x/d");
    d.mutate(unlink("/x/d"));
    assert_eq!(admit(&mut d, 3, rights(dir), None), Err(Code::NotADirectory), "it lies in the trash");
    let whole = admit(&mut d, 4, Rights { root: FileId::ROOT, write: true, admin: false }, None).unwrap();
    let peer = PeerIdentity::Member { who: Principal::Client(whole), key: PublicKey([4; 32]) };
    assert_eq!(d.state.access().limits_of(&peer), None);
    assert_eq!(code(&d.mutate_for(whole, unlink("/x/a"))), Some(Code::NoRight), "it has no limits");
}

#[test]
fn a_file_without_a_name_stays_where_it_was() {
    let (mut d, by) = world();
    // It stays open while its directory, and then another client's root above that, are deleted for good.
    file(&mut d, "/x/y/sub/open");
    file(&mut d, "/out/sub/open");
    let inner = id(&d, "/x/y");
    let sub = id(&d, "/x/y/sub");
    let open = id(&d, "/x/y/sub/open");
    let foreign = id(&d, "/out/sub/open");
    let other = ClientScope {
        client: admit(&mut d, 2, Rights { root: inner, write: true, admin: false }, None).unwrap(),
        root: inner,
    };
    let layout = |file| MasterRequest::Layout { file, from: 0, limit: 1 };
    for path in ["/x/y/sub/open", "/out/sub/open", "/x/y/sub", "/out/sub", "/x/y"] {
        d.mutate(unlink(path));
        d.mutate(Mutation::KeepOrphans { files: vec![open, foreign] });
        expire(&mut d);
        d.state = d.reread();
        for limits in [&by, &other] {
            assert!(query(&d, limits, layout(open)).is_ok(), "after {path}");
            assert_eq!(query(&d, limits, layout(foreign)), Err(Code::NoSuchFileId));
        }
    }
    assert_eq!(
        query(&d, &by, MasterRequest::Stat { path: format!("@{sub}").into() }),
        Err(Code::NoSuchFileId)
    );
    assert!(d.state.answer(None, layout(foreign)).is_ok());

    // A whole tree is deleted for good, one entry after another.
    let open = file(&mut d, "/x/t/open");
    d.mutate(unlink("/x/t"));
    let trash_ns = d.state.clock_ns() + 1;
    d.apply(Command::Expire { before: ExpiryCutoffs { trash_ns, ..Default::default() }, budget: 1 });
    d.mutate_for(by.client, Mutation::KeepOrphans { files: vec![open] });
    expire(&mut d);
    assert!(query(&d, &by, layout(open)).is_ok());

    // A new file without a name belongs to the client that made it.
    let unnamed =
        |like: &str| Mutation::CreateUnnamed { like: like.into(), chunk: false, near: String::new() };
    let made = |reply| match reply {
        MasterReply::AttrAndChunk { attr, .. } => attr.file,
        other => panic!("{other:?}"),
    };
    let own = made(d.mutate_for(by.client, unnamed("/x")));
    let foreign = made(d.mutate(unnamed("/x")));
    d.state = d.reread();
    let publish = |file, path: &str| Mutation::Publish {
        file,
        path: path.into(),
        length: 0,
        mode: 0o600,
        owner: Owner::default(),
        mtime_ns: 1,
        parents: false,
    };
    assert_eq!(code(&d.mutate_for(by.client, publish(foreign, "/x/p"))), Some(Code::NoSuchFileId));
    assert_eq!(code(&d.mutate_for(by.client, publish(own, "/out/p"))), Some(Code::NoRight));
    assert_eq!(code(&d.mutate_for(by.client, publish(own, "/x/p"))), None);
    // Moved out, deleted there: it is no longer the client's.
    d.mutate(rename("/x/p", "/out/p"));
    d.mutate(unlink("/out/p"));
    assert_eq!(query(&d, &by, layout(own)), Err(Code::NoSuchFileId));
    d.state.check();
}

#[test]
fn the_trash_shows_only_what_was_deleted_within_the_root() {
    let (mut d, by) = world();
    let trash = |d: &Driver| match query(d, &by, MasterRequest::Trash { after: (0, FileId(0)), limit: 1 }) {
        Ok(MasterReply::Trash(entries)) => {
            entries.into_iter().map(|e| String::from_utf8(e.path).unwrap()).collect::<Vec<_>>()
        }
        other => panic!("{other:?}"),
    };
    let undelete = |path: &str, to: &str| Mutation::Undelete { path: path.into(), to: to.into() };
    d.mutate(unlink("/out/a"));
    assert_eq!(trash(&d), [""; 0]);
    d.mutate_for(by.client, unlink("/x/a"));
    assert_eq!(trash(&d), ["/x/a"], "the page has space for one, and that is not the foreign one");
    assert_eq!(code(&d.mutate_for(by.client, undelete("/out/a", "/x/o"))), Some(Code::NotInTrash));

    // Another file had the same path later, when the root was elsewhere.
    d.mutate(rename("/x", "/z"));
    file(&mut d, "/x/b");
    let newer = id(&d, "/x/b");
    d.mutate(unlink("/x/b"));
    let older = file(&mut d, "/z/b");
    d.mutate_for(by.client, unlink("/z/b"));
    d.mutate(unlink("/x"));
    d.mutate(rename("/z", "/x"));
    assert_eq!(code(&d.mutate_for(by.client, undelete("/x/b", "/x/b"))), None);
    assert_eq!(id(&d, "/x/b"), older);
    assert_ne!(older, newer);

    // The directory of a deleted file has moved out: its new path is not shown, and the file can be restored.
    let dir = id(&d, "/x/d");
    d.mutate_for(by.client, unlink(&format!("@{dir}/b")));
    d.mutate_for(by.client, undelete("/x/a", "/x/a"));
    d.mutate(rename("/x/d", "/out/secret"));
    assert_eq!(trash(&d), [format!("@{dir}/b")]);
    assert_eq!(code(&d.mutate_for(by.client, undelete("/out/secret/b", "/x/c"))), Some(Code::NotInTrash));
    assert_eq!(code(&d.mutate_for(by.client, undelete(&format!("@{dir}/b"), "/x/c"))), None);
}

#[test]
fn the_trash_shows_a_deleted_hard_link_only_if_it_was_within_the_root() {
    let (mut d, by) = world();
    for path in ["/out/secret", "/x/second"] {
        d.mutate(Mutation::Link { from: "/x/a".into(), to: path.into() });
        assert_eq!(code(&d.mutate(unlink(path))), None);
    }
    let listed = query(&d, &by, MasterRequest::Trash { after: (0, FileId(0)), limit: 9 });
    let Ok(MasterReply::Trash(entries)) = listed else { panic!("{listed:?}") };
    assert_eq!(Vec::from_iter(entries.iter().map(|entry| &entry.path[..])), [b"/x/second"]);
}

fn fork(d: &mut Driver, handle: ChunkHandle) -> ChunkHandle {
    let epoch = d.state.storage().config(handle).unwrap().epoch;
    let Reply::Store(StoreReply::Fork { to: Some(to), .. }) = d.apply(Command::Fork { handle, epoch }) else {
        panic!("no fork is due")
    };
    d.apply(Command::Forked { handle, epoch, to: to.handle, length: 4 });
    to.handle
}

fn snapshot(d: &mut Driver, path: &str, name: &str) -> u64 {
    match d.mutate(Mutation::Snapshot { path: path.into(), name: name.into() }) {
        MasterReply::Snapshots(list) => list[0].number,
        other => panic!("{other:?}"),
    }
}

#[test]
fn snapshots_show_only_their_own_directory() {
    let (mut d, by) = world();
    let inside = Place::of(&d, "/x");
    let outside = Place::of(&d, "/out");
    d.mutate(Mutation::ReportLength { handle: inside.chunk, length: 4 });
    let of_x = snapshot(&mut d, "/x", "s");
    let of_all = snapshot(&mut d, "/", "s");
    let of_out = snapshot(&mut d, "/out", "s");
    let listed = query(&d, &by, MasterRequest::Snapshots { after: 0, limit: 9 });
    let Ok(MasterReply::Snapshots(list)) = listed else { panic!("{listed:?}") };
    assert_eq!(list.iter().map(|s| s.number).collect::<Vec<_>>(), [of_x]);
    let layout = |file| MasterRequest::Layout { file, from: 0, limit: 1 };
    let config = |handle, snapshot| MasterRequest::Config { handle, snapshot };
    let silent = |d: &Driver, handle| {
        d.state
            .limits()
            .limit_request(&by, &mut MasterRequest::PrimarySilent { handle, epoch: Epoch(1) })
            .is_ok()
    };
    assert!(query(&d, &by, MasterRequest::Stat { path: "/x/.snapshot/s/a".into() }).is_ok());
    assert!(query(&d, &by, layout(inside.file.in_snapshot(of_x))).is_ok());
    assert!(query(&d, &by, config(inside.chunk, of_x)).is_ok());
    // Each snapshot has the whole tree, but protects only what lies below its directory.
    for (file, number) in [
        (outside.file, of_x),
        (outside.file, of_all),
        (outside.file, of_out),
        (inside.file, of_all),
        (inside.file, of_out),
        (inside.file, 99),
        (FileId::ROOT, of_x),
    ] {
        assert_eq!(query(&d, &by, layout(file.in_snapshot(number))), Err(Code::NoSuchFileId), "{number}");
    }
    for (handle, number) in [(outside.chunk, of_x), (outside.chunk, of_out), (inside.chunk, of_all)] {
        assert_eq!(query(&d, &by, config(handle, number)), Err(Code::NoSuchChunk), "{handle} {number}");
    }

    // The file moves out, and is written to: the snapshot gets a fork with the old contents.
    d.mutate(rename("/x/a", "/out/moved"));
    assert!(query(&d, &by, config(inside.chunk, of_x)).is_ok() && silent(&d, inside.chunk));
    assert_eq!(query(&d, &by, config(inside.chunk, 0)), Err(Code::NoSuchChunk));
    let forked = fork(&mut d, inside.chunk);
    let seen = |d: &Driver, handle| match query(d, &by, config(handle, of_x)) {
        Ok(MasterReply::Config(config)) => Some(config.handle),
        _ => None,
    };
    assert_eq!((seen(&d, inside.chunk), seen(&d, forked)), (Some(forked), Some(forked)));
    assert!(silent(&d, forked) && !silent(&d, inside.chunk), "the chunk is another one's now");
    // Neither is a chunk of a live file within.
    for handle in [forked, inside.chunk] {
        assert_eq!(query(&d, &by, config(handle, 0)), Err(Code::NoSuchChunk));
        let report = Mutation::ReportLength { handle, length: 60 };
        assert_eq!(code(&d.mutate_for(by.client, report)), Some(Code::NoSuchChunk));
    }
    // A chunk that the file got after the snapshot is not in it.
    let epoch = d.state.storage().config(inside.chunk).unwrap().epoch;
    let index = 1;
    d.apply(Command::Seal { handle: inside.chunk, epoch, length: 4 });
    let add = Mutation::AddChunk { file: inside.file, index, declare: None, near: String::new() };
    let MasterReply::Chunk(added) = d.mutate(add) else { panic!() };
    assert_eq!(seen(&d, added.config.handle), None);

    // The file comes back. What was forked while it was away belongs to the snapshot of `/out` alone.
    let away = snapshot(&mut d, "/out", "away");
    let of_away = fork(&mut d, inside.chunk);
    d.mutate(rename("/out/moved", "/x/a"));
    assert!(query(&d, &by, config(inside.chunk, 0)).is_ok());
    for number in [0, of_x, away] {
        assert_eq!(query(&d, &by, config(of_away, number)), Err(Code::NoSuchChunk), "{number}");
    }
}

#[test]
fn a_client_cannot_shorten_what_a_snapshot_shows() {
    let (mut d, by) = world();
    let inside = Place::of(&d, "/x");
    d.mutate(Mutation::ReportLength { handle: inside.chunk, length: 9 });
    snapshot(&mut d, "/x", "s");
    let shown = |d: &Driver| d.state.lookup().stat(b"/x/.snapshot/s/a").unwrap().length;
    let near = String::new();
    let add = Mutation::AddChunk { file: inside.file, index: 1, declare: Some(0), near };
    assert_eq!(code(&d.mutate_for(by.client, add)), Some(Code::WrongChunkIndex));
    assert_eq!(shown(&d), 9);
    // A file that was replaced can get a name again.
    d.mutate_for(by.client, create("/x/n", false));
    d.mutate_for(by.client, Mutation::Rename { from: "/x/n".into(), to: "/x/a".into(), replace: true });
    let owner = Owner::default();
    let path = b"/x/p".to_vec();
    let publish =
        Mutation::Publish { file: inside.file, path, length: 0, mode: 0, owner, mtime_ns: 0, parents: false };
    assert_eq!(code(&d.mutate_for(by.client, publish.clone())), Some(Code::BadArgument));
    assert_eq!(shown(&d), 9);
    assert_eq!(code(&d.mutate(publish)), None);

    // How much only the snapshot needs is not shown: the file may have changed after it moved out.
    d.mutate(unlink("/x/p"));
    expire(&mut d);
    let kept = |by| match d.state.answer(by, MasterRequest::Snapshots { after: 0, limit: 9 }) {
        Ok(MasterReply::Snapshots(list)) => list[0].chunks,
        other => panic!("{other:?}"),
    };
    assert_eq!((kept(None), kept(Some(&by))), (1, 0));
}

/// Otherwise its mounts would go on answering for the directory from their caches.
#[test]
fn a_removed_directory_leaves_the_root_when_it_gets_a_name_outside() {
    let (mut d, by) = world();
    file(&mut d, "/x/d/below/a");
    let below = format!("@{}/below", id(&d, "/x/d"));
    d.mutate(unlink("/x/d"));
    let leaves = |mutation| {
        d.state
            .caches()
            .affected_entries(&mutation)
            .iter()
            .any(|place| (place.directory, place.kind) == (by.root, CacheEffect::MovedOut))
    };
    let undelete = |to: &str| Mutation::Undelete { path: "/x/d".into(), to: to.into() };
    assert!(leaves(undelete("/out/new/d")) && leaves(rename(&below, "/out/e")));
    assert!(!leaves(undelete("/x/new/d")) && !leaves(rename(&below, "/x/e")));
}

#[test]
fn other_clients_hear_of_the_changes_of_a_limited_one() {
    let (mut d, by) = world();
    let since_ns = d.state.clock_ns();
    let file = id(&d, "/x/a");
    d.mutate_for(by.client, set_mode("/x/a", 0o600));
    d.mutate(set_mode("/out/a", 0o600));
    let changed = |client| MasterRequest::ChangedByOthers { client, since_ns };
    let files = |answer| match answer {
        Ok(MasterReply::ChangedByOthers(changed)) => changed.files.unwrap(),
        other => panic!("{other:?}"),
    };
    assert_eq!(files(d.state.answer(None, changed(ClientId(1)))), [(file, false)]);
    assert_eq!(files(d.state.answer(None, changed(ClientId(9)))).len(), 2);
    assert_eq!(files(d.state.answer(Some(&by), changed(ClientId(9)))), [(file, false)]);
}

#[test]
fn quotas_are_listed_in_pages_without_those_in_the_trash_or_outside_the_root() {
    let (mut d, by) = world();
    file(&mut d, "/x/deleted/below/a");
    let quota = Quota { entries: Some(100), bytes: None };
    for path in ["/", "/x", "/x/d", "/x/deleted", "/x/deleted/below", "/out", "/out/d"] {
        d.mutate(Mutation::SetQuota { path: path.into(), quota });
    }
    d.mutate(unlink("/x/deleted"));
    d.mutate(rename("/x/d", "/out/left"));
    d.mutate(rename("/out/d", "/x/came"));
    let listed = |by: Option<&ClientScope>, limit: u32| {
        let mut paths = vec![];
        let mut after = FileId(0);
        loop {
            let reply = d.state.answer(by, MasterRequest::Quotas { after, limit });
            let Ok(MasterReply::Quotas(page)) = reply else { panic!("{reply:?}") };
            assert!(page.len() <= limit as usize);
            let Some(last) = page.last() else { return paths };
            after = last.directory;
            for item in page {
                assert_eq!(d.state.trees().usage_of(&item.path), Ok(item.usage));
                paths.push(String::from_utf8(item.path).unwrap());
            }
        }
    };
    for limit in [1, 2, 100] {
        assert_eq!(listed(None, limit), ["/", "/x", "/out/left", "/out", "/x/came"]);
        assert_eq!(listed(Some(&by), limit), ["/x", "/x/came"]);
    }
}

#[test]
fn a_full_quota_above_the_root_says_nothing_about_the_files_there() {
    let (mut d, by) = world();
    let quota = Quota { entries: Some(1), bytes: None };
    d.mutate(Mutation::SetQuota { path: "/".into(), quota });
    let refused = d.mutate_for(by.client, create("/x/n", false));
    assert_eq!(refused, MasterReply::refused(Code::QuotaExceeded, ""));
}

#[test]
fn a_full_quota_of_another_directory_with_the_same_file_says_nothing_about_the_files_there() {
    let (mut d, by) = world();
    d.mutate(create("/out/n", false));
    d.mutate(create("/x/n", false));
    d.mutate(Mutation::Link { from: "/out/n".into(), to: "/x/other".into() });
    let quota = Quota { entries: None, bytes: Some(10) };
    d.mutate(Mutation::SetQuota { path: "/out".into(), quota });
    let long = |file| Mutation::AddHole { file, index: 0, length: 100 };
    let refused = d.mutate_for(by.client, long(id(&d, "/x/other")));
    assert_eq!(refused, MasterReply::refused(Code::QuotaExceeded, ""));
    // The client sees its own quota.
    d.mutate(Mutation::SetQuota { path: "/x".into(), quota });
    match d.mutate_for(by.client, long(id(&d, "/x/n"))) {
        MasterReply::Refused { code: Code::QuotaExceeded, about, .. } => {
            assert!(about.contains("of 10 bytes"))
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn secrets_are_replaced_every_ten_minutes_while_a_client_is_limited() {
    let (mut d, by) = world();
    let add = |d: &mut Driver| access(d, AccessCommand::AddSecret { secret: Secret(vec![8; 32]) });
    let now = |d: &Driver| d.state.clock_ns();
    assert!(d.state.access().needs_secret(now(&d)), "there is one of three");
    add(&mut d);
    add(&mut d);
    assert!(!d.state.access().needs_secret(now(&d)));
    assert!(!d.state.access().needs_secret(now(&d) + 599 * 1_000_000_000));
    assert!(d.state.access().needs_secret(now(&d) + 600 * 1_000_000_000));
    access(&mut d, AccessCommand::Remove { who: Principal::Client(by.client) });
    assert!(!d.state.access().needs_secret(now(&d) + 600 * 1_000_000_000), "nobody needs capabilities");
}

#[test]
fn a_limited_client_may_write_only_to_chunks_of_present_files_within() {
    let (mut d, by) = world();
    let file = id(&d, "/x/a");
    let own = chunk(&d, file);
    let other = chunk(&d, id(&d, "/out/a"));
    assert_eq!(d.state.limits().may_write_chunk(&by, own), Some(true));
    assert_eq!(d.state.limits().may_write_chunk(&by, other), None);
    d.mutate(Mutation::Snapshot { path: "/x".into(), name: "s".into() });
    d.mutate(rename("/x/a", "/out/b"));
    let snapshot = d.state.history().last_snapshot();
    let seen = query(&d, &by, MasterRequest::Config { handle: own, snapshot });
    assert!(matches!(seen, Ok(MasterReply::Config(_))), "{seen:?}");
    assert_eq!(d.state.limits().may_write_chunk(&by, own), None, "the client sees it only in the snapshot");
}

#[test]
fn a_client_can_return_its_locks_of_a_file_that_has_moved_out() {
    let (mut d, by) = world();
    let of = Lockable { file: id(&d, "/x/a"), flock: false };
    let range = LockRange { first: 0, last: 9, exclusive: true };
    d.mutate_for(by.client, Mutation::BeginLocks { holder: HOLDER, name: String::new() });
    d.mutate_for(by.client, Mutation::Claim { holder: HOLDER, of, range, patient: false });
    d.mutate(rename("/x/a", "/out/b"));
    let unclaim = Mutation::Unclaim { holder: HOLDER, of, keep: LockRanges::default(), recalled: true };
    assert_eq!(d.mutate_for(by.client, unclaim.clone()), MasterReply::Done);
    assert_eq!(code(&d.mutate_for(by.client, unclaim)), Some(Code::NoSuchFileId));
}
