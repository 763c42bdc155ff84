use crate::{
    AffectedEntry, CacheEffect, Command, DelegationConflict, LogCommand, Metadata, RULES, Reply, Requester,
};
use common::wire::client_master::{ACL_XATTRS, ExpectedKind, MasterReply, MasterRequest, Mutation, Owner};
use common::wire::delegation::{Change, ChangeKind, DelegationReply, DelegationRequest, NewNode, Place};
use common::wire::path::{entry_path, inode_path};
use common::{ClientId, Code, FileId, RequestId};

const HOLDER: ClientId = ClientId(7);
const CLIENT: ClientId = ClientId(1);

/// A state in which one client has the delegation of the root directory.
struct Masters {
    state: Metadata,
    requests: u64,
}

impl Masters {
    fn new() -> Masters {
        let mut masters = Masters { state: Metadata::new(), requests: 0 };
        masters.apply(Command::Rules { number: RULES });
        let begin = DelegationRequest::Begin { holder: HOLDER, name: "mount".into() };
        assert_eq!(masters.delegation(begin), MasterReply::Done);
        masters.delegation(DelegationRequest::Delegate { holder: HOLDER, directory: FileId::ROOT });
        masters
    }

    fn apply(&mut self, command: Command) -> Reply {
        self.state.apply(&LogCommand { log_time_ns: 0, wall_ns: 0, salt: 0, command })
    }

    fn delegation(&mut self, request: DelegationRequest) -> MasterReply {
        self.requests += 1;
        let mutation = Mutation::Delegation(request);
        let request = RequestId { client: CLIENT, seq: self.requests };
        let Reply::Client(reply) = self.apply(Command::Mutate { request, lowest: request.seq, mutation })
        else {
            panic!("no client's answer")
        };
        reply
    }

    /// Creates a directory in the root directory in a batch of its own.
    fn make(&mut self, batch: u64, inode: FileId, name: &str) -> MasterReply {
        let place = Place { directory: FileId::ROOT, name: name.into() };
        let owner = Owner { uid: 0, gid: 0 };
        let kind = ChangeKind::Make { inode, place, node: NewNode::Directory, mode: 0o755, owner };
        let changes = vec![Change { time_ns: 1, kind }];
        self.delegation(DelegationRequest::Batch { holder: HOLDER, number: batch, changes })
    }

    fn number(&mut self) -> FileId {
        let like = FileId::ROOT;
        let near = String::new();
        match self.delegation(DelegationRequest::Reserve { holder: HOLDER, numbers: 9, files: 0, like, near })
        {
            MasterReply::Delegation(DelegationReply::Reserved { first, .. }) => first,
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn a_late_copy_of_an_old_batch_changes_nothing() {
    let mut masters = Masters::new();
    let first = masters.number();
    for (batch, name) in [(1, "a"), (2, "b"), (2, "b")] {
        let inode = FileId(first.0 + batch);
        assert_eq!(masters.make(batch, inode, name), MasterReply::Done, "batch {batch}");
    }
    let late = masters.make(1, FileId(first.0 + 1), "a");
    assert!(matches!(late, MasterReply::Refused { code: Code::OutsideWindow, .. }), "{late:?}");
    assert!(masters.state.sharing().is_delegation_holder(HOLDER));
    assert_ne!(masters.make(4, FileId(first.0 + 4), "d"), MasterReply::Done, "batch 3 is missing");
    assert!(!masters.state.sharing().is_delegation_holder(HOLDER));
    masters.state.check();
}

#[test]
fn a_directory_is_removed_only_after_its_own_holder_has_returned_it() {
    let mut masters = Masters::new();
    let directory = masters.number();
    masters.make(1, directory, "d");
    let path = entry_path(FileId::ROOT, b"d");
    let conflict = |masters: &Masters, mutation| {
        masters.state.conflicts().mutation_conflict(Requester::Client(CLIENT), &mutation)
    };

    let wanted = Some(DelegationConflict { holder: HOLDER, directory, recalls_all: false });
    let remove = Mutation::Unlink { path: path.clone(), recursive: false, only: ExpectedKind::Anything };
    assert_eq!(conflict(&masters, remove.clone()), wanted);

    let set = |name: &[u8]| Mutation::SetXattr {
        path: path.clone(),
        name: name.into(),
        value: Some(vec![]),
        there: None,
    };
    assert_eq!(conflict(&masters, set(b"user.a")), None);
    assert_eq!(
        conflict(&masters, set(ACL_XATTRS[1])),
        wanted,
        "its holder cannot let new inodes inherit lists"
    );

    let from = entry_path(FileId::ROOT, b"other");
    let replace = Mutation::Rename { from, to: path.clone(), replace: true };
    assert_eq!(conflict(&masters, replace), wanted);
    let rename = Mutation::Rename { from: path, to: entry_path(FileId::ROOT, b"e"), replace: true };
    assert_eq!(conflict(&masters, rename), None, "it stays");

    let policy = Mutation::SetPolicy { path: inode_path(directory), policy: Default::default() };
    let all = Some(DelegationConflict { holder: HOLDER, directory, recalls_all: true });
    assert_eq!(conflict(&masters, policy), all, "its holder creates files by the present policy");

    // A quota is set after a look at the usage, which must find a new directory.
    let usage = MasterRequest::Usage { path: entry_path(directory, b"new") };
    assert_eq!(masters.state.conflicts().delegation_conflict(Requester::Other, &usage), wanted);

    let directories = vec![directory];
    masters.delegation(DelegationRequest::Return { holder: HOLDER, directories, recalled: true });
    assert_eq!(conflict(&masters, remove), None);
}

#[test]
fn a_change_concerns_its_names_and_the_attributes_in_every_directory_that_names_the_inode() {
    let mut state = Metadata::new();
    let mut requests = 0;
    let mut apply = |state: &mut Metadata, mutation: Mutation| {
        requests += 1;
        let request = RequestId { client: CLIENT, seq: requests };
        let command = Command::Mutate { request, lowest: 1, mutation };
        state.apply(&LogCommand { log_time_ns: 0, wall_ns: 0, salt: 0, command });
    };
    let owner = Owner { uid: 0, gid: 0 };
    let mkdir = |path: &[u8]| Mutation::Mkdir { path: path.into(), parents: false, mode: 0o755, owner };

    let root = FileId::ROOT;
    let d = FileId(2);
    let x = FileId(3);
    apply(&mut state, mkdir(b"/d"));
    let target = b"t".to_vec();
    apply(&mut state, Mutation::Symlink { path: b"/x".into(), target, parents: false, owner });
    apply(&mut state, Mutation::Link { from: b"/x".into(), to: b"/d/y".into() });

    let place = |directory, name: Option<&[u8]>, inode, kind| {
        let name = name.map(<[u8]>::to_vec);
        AffectedEntry { directory, name, inode, kind }
    };
    let changed = CacheEffect::Changed;
    let for_paths = CacheEffect::ChangedForPaths;
    let unlink = |path: &[u8], recursive| {
        let only = ExpectedKind::Anything;
        Mutation::Unlink { path: path.into(), recursive, only }
    };

    let named = place(root, Some(b"x"), Some(x), changed);
    let linked = place(d, None, Some(x), changed);
    assert_eq!(state.caches().affected_entries(&unlink(b"/x", false)), vec![named, linked]);

    let whole = Mutation::Mkdir { path: b"/a/b".into(), parents: true, mode: 0o755, owner };
    let missing = place(root, Some(b"a"), None, changed);
    assert_eq!(
        state.caches().affected_entries(&whole),
        vec![missing],
        "nobody knows what is in a new directory"
    );

    let moves = Mutation::Rename { from: b"/d".into(), to: b"/e".into(), replace: true };
    let from = [place(root, Some(b"d"), Some(d), for_paths), place(d, None, Some(d), changed)];
    let to = place(root, Some(b"e"), None, changed);
    assert_eq!(state.caches().affected_entries(&moves), [&from[..], &[to]].concat());

    let passed = place(root, Some(b"d"), Some(d), CacheEffect::Traversed);
    let below = [passed, place(d, Some(b"z"), None, changed)];
    assert_eq!(state.caches().affected_entries(&mkdir(b"/d/z")), below, "its path leads through `d`");
    assert_eq!(state.caches().affected_entries(&unlink(b"/d", true)), from);
    assert_eq!(state.caches().affected_entries(&Mutation::KeepOrphans { files: vec![x] }), vec![]);
}
