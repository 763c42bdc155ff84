//! Delegations of a client that is limited to a directory, and below quotas.

use super::{admit, admitted, closed, tell};
use crate::driver::{Driver, code, create, register};
use common::wire::access::{Rights, Role};
use common::wire::client_master::{MasterReply, Mutation, Owner, Quota, SetTime};
use common::wire::delegation::*;
use common::*;
use master_core::{AccessCommand, Command, Requester};

const HOLDER: ClientId = ClientId(7);

/// A client that is limited to `/home`, and is registered for delegations.
struct Holder {
    d: Driver,
    client: ClientNumber,
    batches: u64,
}

impl Holder {
    fn new() -> Holder {
        let mut d = closed();
        tell(&mut d, AccessCommand::AddSecret { secret: Secret(vec![2; 32]) });
        for n in 0..2 {
            let register = register(n as usize, &format!("r{n}"), 0);
            d.apply(Command::RegisterBy { server: ServerId(n + 1), register });
        }
        for path in ["/home/a/below/file", "/home/b/file", "/out/file"] {
            assert_eq!(code(&d.mutate(create(path, false))), None);
        }
        let rights =
            Rights { root: d.state.lookup().stat(b"/home").unwrap().file, write: true, admin: false };
        let Principal::Client(client) =
            admitted(&tell(&mut d, admit(40, Role::Client { rights, ms: None }, None)))
        else {
            panic!("it is no client")
        };
        let mut holder = Holder { d, client, batches: 0 };
        assert_eq!(
            holder.send(DelegationRequest::Begin { holder: HOLDER, name: String::new() }),
            MasterReply::Done
        );
        holder
    }

    fn id(&self, path: &str) -> FileId {
        self.d.state.lookup().stat(path.as_bytes()).unwrap().file
    }

    fn place(&self, directory: &str, name: &str) -> Place {
        Place { directory: self.id(directory), name: name.into() }
    }

    fn send(&mut self, request: DelegationRequest) -> MasterReply {
        self.d.mutate_for(self.client, Mutation::Delegation(request))
    }

    fn delegate(&mut self, path: &str) -> Option<Code> {
        code(&self.send(DelegationRequest::DelegateUnderQuota { holder: HOLDER, directory: self.id(path) }))
    }

    fn reserve(&mut self, like: &str) -> Result<FileId, Code> {
        let like = self.id(like);
        let near = String::new();
        match self.send(DelegationRequest::Reserve { holder: HOLDER, numbers: 0, files: 1, like, near }) {
            MasterReply::Delegation(DelegationReply::Reserved { files, .. }) => Ok(files[0].0),
            other => Err(code(&other).unwrap()),
        }
    }

    fn batch(&mut self, kind: ChangeKind) -> MasterReply {
        self.batches += 1;
        self.send(DelegationRequest::Batch {
            holder: HOLDER,
            number: self.batches,
            changes: vec![Change { time_ns: 1, kind }],
        })
    }

    fn set_quota(&mut self, path: &str, bytes: u64) {
        let quota = Quota { entries: None, bytes: Some(bytes) };
        assert_eq!(code(&self.d.mutate(Mutation::SetQuota { path: path.into(), quota })), None);
    }
}

fn name(file: FileId, place: Place, length: u64) -> ChangeKind {
    let mode = 0o644 | NAME_SEALS;
    let owner = Owner::default();
    ChangeKind::Name { file, place, length, mode, owner, atime_ns: 1, mtime_ns: 1, ctime_ns: 1 }
}

#[test]
fn a_limited_holder_creates_sealed_files_within_its_directory_only() {
    let mut h = Holder::new();
    assert_eq!((h.delegate("/out"), h.delegate("/")), (Some(Code::NoSuchFileId), Some(Code::NoSuchFileId)));
    assert_eq!(h.reserve("/out"), Err(Code::NoSuchFileId));
    assert_eq!(h.delegate("/home/b"), None);
    let file = h.reserve("/home/b").unwrap();
    assert_eq!(h.batch(name(file, h.place("/home/b", "new"), 5)), MasterReply::Done);
    assert_eq!(h.batch(ChangeKind::Link { file, place: h.place("/home/b", "link") }), MasterReply::Done);
    let attr = h.d.reread().lookup().stat(b"/home/b/link").unwrap();
    assert_eq!((attr.length, attr.open, attr.mode, attr.links), (5, None, 0o644, 2));
}

#[test]
fn a_batch_that_names_a_file_of_others_changes_nothing() {
    for case in 0..5 {
        let mut h = Holder::new();
        assert_eq!(h.delegate("/home/b"), None);
        let upload = Mutation::CreateUnnamed { like: "/out".into(), chunk: true, near: String::new() };
        let MasterReply::AttrAndChunk { attr, .. } = h.d.mutate(upload) else { panic!("it is refused") };
        let place = h.place("/home/b", "stolen");
        let keep = SetTime::Keep;
        let kind = match case {
            0 => name(attr.file, place, 0),
            1 => ChangeKind::Link { file: h.id("/out/file"), place },
            2 => ChangeKind::Discard { file: attr.file },
            3 => ChangeKind::SetAttr {
                inode: attr.file,
                mode: Some(0o777),
                uid: None,
                gid: None,
                atime: keep,
                mtime: keep,
            },
            _ => ChangeKind::Rename { from: h.place("/out", "file"), to: place },
        };
        assert_eq!(code(&h.batch(kind)), Some(Code::ClientEnded), "case {case}");
        assert!(h.d.state.lookup().stat(b"/home/b/stolen").is_err());
        assert_eq!(h.d.state.lookup().stat(&wire::path::inode_path(attr.file)), Ok(attr));
    }
}

#[test]
fn a_directory_leaves_the_limit_only_after_all_below_it_are_returned() {
    let mut h = Holder::new();
    assert_eq!(h.delegate("/home/a/below"), None);
    let rename = Mutation::Rename { from: "/home/a".into(), to: "/out/a".into(), replace: false };
    assert_eq!(
        h.d.state.conflicts().mutation_conflict(Requester::Other, &rename).map(|conflict| conflict.holder),
        Some(HOLDER)
    );
}

#[test]
fn a_move_above_the_limit_recalls_nothing_below_it() {
    let mut h = Holder::new();
    assert_eq!(h.delegate("/home/a/below"), None);
    let rename = Mutation::Rename { from: "/home".into(), to: "/out/home".into(), replace: false };
    assert!(h.d.state.conflicts().mutation_conflict(Requester::Other, &rename).is_none());
}

#[test]
fn a_quota_refuses_no_batch_and_recalls_when_it_lacks_room() {
    let mut h = Holder::new();
    h.set_quota("/home/a", 2 * UNSENT_BYTES_MAX - 1);
    h.set_quota("/home/b", 2 * UNSENT_BYTES_MAX + 10);
    assert_eq!((h.delegate("/home/a/below"), h.delegate("/home/b")), (Some(Code::Locked), None));
    let recall = MasterReply::Delegation(DelegationReply::Recalls(DirectoryRecalls {
        directories: vec![],
        all: true,
    }));
    for (n, length) in [10, 1, 64 << 20, 64 << 20, 64 << 20, 64 << 20, 64 << 20].into_iter().enumerate() {
        let file = h.reserve("/home/b").unwrap();
        let expected = if n == 0 { MasterReply::Done } else { recall.clone() };
        assert_eq!(h.batch(name(file, h.place("/home/b", &n.to_string()), length)), expected, "file {n}");
    }
    assert_eq!(
        h.batch(ChangeKind::Link { file: h.id("/home/b/0"), place: h.place("/home/b", "link") }),
        recall
    );
    assert_eq!(h.d.reread().trees().usage_of(b"/home/b").unwrap().bytes, 11 + (5 << 26));
}

#[test]
fn a_batch_moves_nothing_under_another_quota() {
    let mut h = Holder::new();
    h.set_quota("/home/b", 1 << 30);
    assert_eq!((h.delegate("/home/a/below"), h.delegate("/home/b")), (None, None));
    let rename =
        ChangeKind::Rename { from: h.place("/home/a/below", "file"), to: h.place("/home/b", "moved") };
    assert_eq!(code(&h.batch(rename)), Some(Code::ClientEnded));
}
