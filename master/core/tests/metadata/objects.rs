//! Requests about objects: what they do to keys, files and directories.

mod fences;
mod keys;
mod lifecycle;
mod mounts;
mod parts;
mod rights;
mod trash;
mod writes;

use crate::driver::{Driver, Queries, code, create, image, register};
use common::wire::client_master::{
    ACL_XATTRS, Attr, DESCRIBED, MasterReply, MasterRequest, Mutation, Owner, Policy, Quota, SetTime,
    WriteReport,
};
use common::wire::objects::*;
use common::*;
use master_core::{AccessCommand, Answer, AuthorityKey, ClientScope, Command, ExpiryCutoffs, InitialMember};

const TAG: ContentTag = ContentTag { md5: [7; 16], parts: 3, crc: Crc::Crc32c(9) };

/// A cluster with certificates and a directory `/b`, and a client that uses it as a bucket.
struct Objects {
    d: Driver,
    bucket: BucketRef,
    /// Set if the client is limited to a directory.
    by: Option<ClientScope>,
    trash: bool,
}

impl Objects {
    fn new() -> Objects {
        let mut d = Driver::new();
        let founder = |who, n| InitialMember { who, key: PublicKey([n; 32]), name: String::new() };
        let mut members = vec![founder(Principal::Master(1), 101)];
        members.extend((1..=3).map(|n| founder(Principal::Server(ServerId(n)), 110 + n as u8)));
        let authority = AuthorityKey { public: PublicKey([100; 32]), private: Secret(vec![1]) };
        d.apply(Command::Access(AccessCommand::Found { authority, members }));
        d.apply(Command::Access(AccessCommand::AddSecret { secret: Secret(vec![2; 32]) }));
        for n in 0..3 {
            let register = register(n as usize, &format!("r{n}"), 0);
            d.apply(Command::RegisterBy { server: ServerId(n + 1), register });
        }
        let bucket = BucketRef { path: "/b".into(), s3_key: None };
        let mut objects = Objects { d, bucket, by: None, trash: false };
        objects.mkdir("/b");
        objects
    }

    /// A change by somebody else, which must succeed.
    #[track_caller]
    fn other(&mut self, mutation: Mutation) -> MasterReply {
        let reply = self.d.mutate(mutation);
        assert_eq!(code(&reply), None, "{reply:?}");
        reply
    }

    fn mkdir(&mut self, path: &str) {
        self.other(Mutation::Mkdir {
            path: path.into(),
            parents: true,
            mode: 0o755,
            owner: Owner::default(),
        });
    }

    fn rename(&mut self, from: &str, to: &str) {
        self.other(Mutation::Rename { from: from.into(), to: to.into(), replace: false });
    }

    fn snapshot(&mut self, path: &str, name: &str) {
        self.other(Mutation::Snapshot { path: path.into(), name: name.into() });
    }

    fn quota(&mut self, path: &str, entries: Option<u64>, bytes: Option<u64>) {
        self.other(Mutation::SetQuota { path: path.into(), quota: Quota { entries, bytes } });
    }

    /// Deletes the trash, and all files without a name.
    fn expire(&mut self) {
        let all = u64::MAX;
        let before = ExpiryCutoffs { trash_ns: all, uploads_ns: all, orphans_ns: all, clients_ns: 0 };
        // Files in deleted directories need a second round.
        for _ in 0..2 {
            self.d.apply(Command::Expire { before, budget: 100_000 });
        }
        self.d.state.check();
    }

    fn attr(&self, path: &str) -> Option<Attr> {
        self.d.state.lookup().stat(path.as_bytes()).ok()
    }

    fn id(&self, path: &str) -> FileId {
        self.attr(path).unwrap_or_else(|| panic!("{path} is missing")).file
    }

    fn change(&mut self, mutation: Mutation) -> Answer<MasterReply> {
        let reply = match self.by {
            Some(by) => self.d.mutate_for(by.client, mutation),
            None => self.d.mutate(mutation),
        };
        match reply {
            MasterReply::Refused { code, about, .. } => Err(Refusal { code, about }),
            reply => Ok(reply),
        }
    }

    /// A file without a name that has one chunk.
    fn unnamed(&mut self) -> FileId {
        let like = self.bucket.path.clone();
        match self.change(Mutation::CreateUnnamed { like, chunk: true, near: String::new() }) {
            Ok(MasterReply::AttrAndChunk { attr, .. }) => attr.file,
            other => panic!("{other:?}"),
        }
    }

    fn putting(&self, key: &str, source: Source) -> PutObject {
        let bucket = self.bucket.clone();
        let key = key.into();
        let trash = self.trash;
        PutObject {
            bucket,
            key,
            source,
            condition: Condition::Any,
            tag: Some(TAG),
            attributes: vec![],
            trash,
        }
    }

    fn send(&mut self, put: PutObject) -> Answer<ObjectInfo> {
        match self.change(Mutation::PutObject(Box::new(put)))? {
            MasterReply::Object(ObjectReply::Put(info)) => Ok(info),
            other => panic!("{other:?}"),
        }
    }

    fn put_from(&mut self, key: &str, source: Source) -> Answer<ObjectInfo> {
        self.send(self.putting(key, source))
    }

    fn put(&mut self, key: &str, length: u64) -> Answer<ObjectInfo> {
        let source = if length == 0 { Source::Empty } else { Source::File { file: self.unnamed(), length } };
        self.put_from(key, source)
    }

    fn put_if(&mut self, key: &str, condition: Condition) -> Answer<ObjectInfo> {
        self.send(PutObject { condition, ..self.putting(key, Source::Empty) })
    }

    fn deleting(&self, deletions: Vec<Deletion>) -> Mutation {
        Mutation::DeleteObjects(DeleteObjects { bucket: self.bucket.clone(), deletions, trash: self.trash })
    }

    fn delete_all(&mut self, deletions: Vec<Deletion>) -> Answer<Vec<Option<Code>>> {
        match self.change(self.deleting(deletions))? {
            MasterReply::Object(ObjectReply::Deleted(codes)) => Ok(codes),
            other => panic!("{other:?}"),
        }
    }

    /// Why the request or its deletion was refused.
    fn delete_one(&mut self, deletion: Deletion) -> Option<Code> {
        self.delete_all(vec![deletion]).map_or_else(|refusal| Some(refusal.code), |codes| codes[0])
    }

    fn delete(&mut self, key: &str) -> Option<Code> {
        self.delete_one(deletion(key))
    }

    fn stat_for(&self, key: &str, to_write: bool) -> Answer<Object> {
        let request = StatObject { bucket: self.bucket.clone(), key: key.into(), to_write };
        match self.d.state.answer(self.by.as_ref(), MasterRequest::StatObject(request))? {
            MasterReply::Object(ObjectReply::Object(object)) => Ok(*object),
            other => panic!("{other:?}"),
        }
    }

    fn stat(&self, key: &str) -> Answer<Object> {
        self.stat_for(key, false)
    }

    fn listing(&self, prefix: &str, after: &[u8], delimited: bool, limit: u32) -> MasterRequest {
        let bucket = self.bucket.clone();
        let prefix = prefix.into();
        let after = after.into();
        MasterRequest::ListObjects(ListObjects { bucket, prefix, after, delimited, limit })
    }

    fn page(&self, prefix: &str, after: &[u8], delimited: bool, limit: u32) -> Answer<ObjectPage> {
        match self.d.state.answer(self.by.as_ref(), self.listing(prefix, after, delimited, limit))? {
            MasterReply::Object(ObjectReply::Page(page)) => Ok(page),
            other => panic!("{other:?}"),
        }
    }

    /// The items of all pages.
    fn list(&self, prefix: &str, after: &str, delimited: bool, limit: u32) -> Answer<Vec<Listed>> {
        let mut items = vec![];
        let mut after = after.as_bytes().to_vec();
        for _ in 0..10_000 {
            let page = self.page(prefix, &after, delimited, limit)?;
            assert!(page.items.len() <= limit as usize);
            items.extend(page.items);
            let Some(next) = page.next else { return Ok(items) };
            assert!(next > after, "the listing makes no progress");
            after = next;
        }
        panic!("the listing does not end");
    }

    fn keys(&self, prefix: &str) -> Vec<String> {
        self.list(prefix, "", false, OBJECT_PAGE_MAX).unwrap().into_iter().map(|item| item.key).collect()
    }
}

fn deletion(key: &str) -> Deletion {
    Deletion::Key { key: key.into(), condition: Condition::Any }
}

fn refusal<T>(answer: Answer<T>) -> Option<Code> {
    answer.err().map(|refusal| refusal.code)
}

fn set_attr(path: &str, mode: Option<u32>, owner: Option<u32>, mtime: SetTime) -> Mutation {
    Mutation::SetAttr { path: path.into(), mode, atime: SetTime::Keep, mtime, uid: owner, gid: owner }
}

fn set_xattr(path: &str, name: &[u8], value: &[u8]) -> Mutation {
    Mutation::SetXattr { path: path.into(), name: name.into(), value: Some(value.into()), there: None }
}

fn attributes(list: &[(&str, &str)]) -> Attributes {
    list.iter().map(|(name, value)| (name.as_bytes().into(), value.as_bytes().into())).collect()
}

#[test]
fn objects_need_their_state_machine_version() {
    let mut o = Objects { d: Driver::at_rules(OBJECT_RULES - 1), ..Objects::new() };
    o.mkdir("/b");
    assert_eq!(refusal(o.put("a", 0)), Some(Code::UnknownVersion));
    assert_eq!(o.delete("a"), Some(Code::UnknownVersion));
}

#[test]
fn an_object_is_a_file_with_the_owner_and_lists_of_its_directory() {
    let mut o = Objects::new();
    o.other(set_attr("/b", Some(0o2770), Some(42), SetTime::Keep));
    // Tags and permissions of the owner, a user, the group, the mask and others.
    let entries = [(0x01, 7), (0x02, 7), (0x04, 7), (0x10, 7), (0x20, 0)];
    let entries = entries.into_iter().flat_map(|(tag, rights)| [tag, 0, rights, 0, 9, 0, 0, 0]);
    let acl: Vec<u8> = [2, 0, 0, 0].into_iter().chain(entries).collect();
    o.other(set_xattr("/b", ACL_XATTRS[1], &acl));
    let info = o.put("x/y", 100).unwrap();
    let shown = |path| o.attr(path).map(|attr| (attr.mode, attr.uid, attr.gid, attr.length, attr.device));
    assert_eq!(shown("/b/x"), Some((0o2750, 42, 42, 0, 3)));
    assert_eq!(shown("/b/x/y"), Some((0o640, 42, 42, 100, 1 | DESCRIBED)));
    let object = o.stat("x/y").unwrap();
    assert_eq!((object.info, info.tag, object.attributes), (info, Some(TAG), vec![]));
    assert_eq!(object.chunk.map(|chunk| chunk.config.sealed), Some(Some(100)));
    o.delete("x/y");
    assert_eq!(o.attr("/b/x"), None, "inherited lists do not keep a directory");
}

#[test]
fn of_two_changes_with_the_same_condition_one_wins() {
    let mut o = Objects::new();
    let first = o.put_if("a", Condition::Absent).unwrap().version;
    assert_eq!(refusal(o.put_if("a", Condition::Absent)), Some(Code::ConditionFailed));
    let second = o.put_if("a", Condition::Is(first)).unwrap().version;
    assert_eq!(refusal(o.put_if("a", Condition::Is(first))), Some(Code::ConditionFailed));
    assert_eq!(refusal(o.put_if("x/a", Condition::Is(second))), Some(Code::NotFound));
    // The clock of the test stands still.
    let anew = PutObject { condition: Condition::Is(second), ..o.putting("a", Source::Present) };
    let third = o.send(anew.clone()).unwrap().version;
    assert_eq!(refusal(o.send(anew)), Some(Code::ConditionFailed));
    let delete = |version| Deletion::Key { key: "a".into(), condition: Condition::Is(version) };
    let codes =
        o.delete_all(vec![delete(second), delete(third), delete(third), deletion("a"), deletion("/")]);
    assert_eq!(
        codes,
        Ok(vec![Some(Code::ConditionFailed), None, Some(Code::NotFound), None, Some(Code::BadName)])
    );
}

#[test]
fn a_key_never_leads_through_a_file_or_symlink() {
    let mut o = Objects::new();
    o.put("a/b", 1).unwrap();
    let owner = Owner::default();
    o.other(Mutation::Symlink { path: "/b/link".into(), target: "a".into(), parents: false, owner });
    assert_eq!(o.put("a", 0), Err(Refusal::new(Code::IsADirectory, "a/")));
    assert_eq!(o.put("a/b/c/d", 0), Err(Refusal::new(Code::NotADirectory, "a/b")));
    assert_eq!(o.put("a/b/", 0), Err(Refusal::new(Code::NotADirectory, "a/b")));
    assert_eq!(o.put("link/c", 0), Err(Refusal::new(Code::NotADirectory, "link")));
    assert_eq!(refusal(o.put("c/", 1)), Some(Code::BadArgument));
    for key in ["a", "a/", "a/b/", "a/b/c", "link", "link/b", "missing"] {
        assert_eq!(refusal(o.stat(key)), Some(Code::NotFound), "{key}");
        assert_eq!(o.delete(key), None, "{key}");
    }
    assert_eq!(o.keys(""), ["a/b"]);
    assert!(o.attr("/b/link").is_some());
}

#[test]
fn attributes_are_replaced_and_others_stay() {
    let mut o = Objects::new();
    let with = |o: &Objects, key, source, list: &[(&str, &str)]| PutObject {
        attributes: attributes(list),
        ..o.putting(key, source)
    };
    o.send(with(&o, "a", Source::Empty, &[("user.s3.z", "1"), ("user.s3.a", "2")])).unwrap();
    o.other(set_xattr("/b/a", b"user.t", b"3"));
    assert_eq!(o.stat("a").unwrap().attributes, attributes(&[("user.s3.a", "2"), ("user.s3.z", "1")]));
    o.send(PutObject { tag: None, ..with(&o, "a", Source::Present, &[("user.s3.b", "4")]) }).unwrap();
    let moved = o.put_from("x/c", Source::Moved { from: "a".into() }).unwrap();
    assert_eq!((moved.tag, o.keys("")), (Some(TAG), vec!["x/c".into()]));
    assert_eq!(o.d.state.trees().xattrs(b"/b/x/c"), Ok(attributes(&[("user.s3.b", "4"), ("user.t", "3")])));
    let acl = with(&o, "b", Source::Empty, &[("system.posix_acl_access", "")]);
    assert_eq!(refusal(o.send(acl)), Some(Code::BadName));
    assert_eq!(refusal(o.put_from("a", Source::Present)), Some(Code::NotFound));
}

#[test]
fn a_tag_is_dropped_when_data_may_have_changed() {
    type Change = fn(FileId) -> Mutation;
    let changes: [(Change, bool); 9] = [
        (|file| Mutation::Truncate { file, length: 5 }, false),
        (|file| Mutation::Extend { file, length: 500 }, false),
        (|file| Mutation::Overwriting { file, mtime_ns: None }, false),
        (|file| Mutation::FillHole { file, offset: 0, near: String::new() }, false),
        (|file| Mutation::AddChunk { file, index: 1, declare: None, near: String::new() }, false),
        (
            |file| Mutation::ReportWrites {
                files: vec![WriteReport { file, open: None, mtime_ns: Some(9) }],
            },
            false,
        ),
        (|_| set_attr("/b/a", None, None, SetTime::At(1)), false),
        (|_| set_attr("/b/a", Some(0o600), Some(3), SetTime::Keep), true),
        (|_| Mutation::Link { from: "/b/a".into(), to: "/b/c".into() }, true),
    ];
    for (change, stays) in changes {
        let mut o = Objects::new();
        let made = o.other(Mutation::CreateUnnamed { like: "/".into(), chunk: false, near: String::new() });
        let MasterReply::AttrAndChunk { attr: Attr { file, .. }, .. } = made else { panic!("{made:?}") };
        o.other(Mutation::AddHole { file, index: 0, length: 100 });
        o.put_from("a", Source::File { file, length: 100 }).unwrap();
        o.snapshot("/b", "s");
        o.other(change(file));
        o.d.state = o.d.reread();
        assert_eq!(o.stat("a").unwrap().info.tag, stays.then_some(TAG), "{:?}", change(file));
        assert_eq!(o.stat(".snapshot/s/a").unwrap().info.tag, Some(TAG));
    }
}

#[test]
fn a_directory_goes_with_its_last_key_unless_somebody_else_uses_it() {
    let uses: [fn(&mut Objects); 8] = [
        |o| _ = o.other(set_attr("/b/x/y", Some(0o700), None, SetTime::Keep)),
        |o| _ = o.other(set_xattr("/b/x/y", b"user.a", b"")),
        |o| o.quota("/b/x/y", Some(9), None),
        |o| o.snapshot("/b/x/y", "s"),
        |o| _ = o.put("x/y/", 0).unwrap(),
        |o| {
            let policy = Policy { replication: Some(2), ..Policy::default() };
            o.other(Mutation::SetPolicy { path: "/b/x/y".into(), policy });
        },
        |o| [("/b/x/y", "/b/x/t"), ("/b/x/t", "/b/x/y")].into_iter().for_each(|(a, b)| o.rename(a, b)),
        |o| {
            o.other(create("/b/x/y/t", false));
            o.delete("x/y/t");
        },
    ];
    for (n, usage) in uses.into_iter().map(Some).chain([None]).enumerate() {
        let mut o = Objects::new();
        o.put("x/y/z/k", 1).unwrap();
        usage.inspect(|usage| usage(&mut o));
        assert_eq!(o.delete("x/y/z/k"), None);
        let there = ["/b", "/b/x", "/b/x/y", "/b/x/y/z"].map(|path| o.attr(path).is_some());
        assert_eq!(there, [true, usage.is_some(), usage.is_some(), false], "case {n}");
        o.expire();
        assert_eq!(o.d.state.inode_and_chunk_counts().0, if usage.is_some() { 4 } else { 2 }, "case {n}");
    }
}

#[test]
fn a_directory_of_a_mount_is_a_key_while_it_is_empty() {
    let mut o = Objects::new();
    o.mkdir("/b/m");
    assert_eq!(o.keys(""), ["m/"]);
    o.put("m/k", 0).unwrap();
    assert_eq!((o.keys(""), refusal(o.stat("m/"))), (vec!["m/k".into()], Some(Code::NotFound)));
    o.delete("m/k");
    assert!(o.stat("m/").is_ok());
    o.delete("m/");
    assert_eq!(o.attr("/b/m"), None);
    o.put("k/", 0).unwrap();
    o.other(set_attr("/b/k", Some(0o177_777), None, SetTime::At(3)));
    o.put("k/a", 0).unwrap();
    assert_eq!((o.keys(""), o.attr("/b/k").unwrap().mode), (vec!["k/".into(), "k/a".into()], 0o7777));
}

#[test]
fn a_bucket_is_created_once_and_removed_only_without_keys() {
    let mut o = Objects::new();
    o.put("made/k", 0).unwrap();
    assert_eq!(refusal(o.put_if("made/", Condition::Absent)), Some(Code::ConditionFailed));
    o.put_if("new/", Condition::Absent).unwrap();
    let buckets = o.list("", "", true, 9).unwrap().into_iter().map(|item| (item.key, item.is_prefix));
    assert_eq!(Vec::from_iter(buckets), [("made/".into(), true), ("new/".into(), true)]);
    let remove = |o: &mut Objects, name: &str| o.delete_one(Deletion::EmptyDirectory(name.into()));
    assert_eq!([remove(&mut o, "made"), remove(&mut o, "no")], [Some(Code::NotEmpty), Some(Code::NotFound)]);
    o.mkdir("/b/new/.cairn-uploads/1");
    assert_eq!(remove(&mut o, "new"), Some(Code::NotEmpty));
    o.rename("/b/new/.cairn-uploads/1", "/1");
    let by_inode = common::wire::path::inode_path(o.id("/b/new"));
    assert_eq!(remove(&mut o, "new"), None);
    for path in [by_inode, "/b/new".into(), "/b/made/k".into()] {
        o.bucket.path = path;
        let codes =
            [refusal(o.put("a", 0)), o.delete("a"), refusal(o.stat("")), refusal(o.page("", b"", true, 1))];
        assert_eq!(codes, [Some(Code::NoBucket); 4]);
        assert_eq!(o.delete_all(vec![]), Ok(vec![]));
    }
    o.bucket.path = "/b/made".into();
    o.delete("k");
    assert!(o.attr("/b/made").is_some(), "pruning ends at the bucket");
}

#[test]
fn a_replaced_object_stays_for_its_readers_or_goes_into_the_trash() {
    let mut o = Objects::new();
    let old = o.put("x/a", 7).unwrap().version.file;
    o.put("x/a", 8).unwrap();
    assert_eq!(
        (o.d.state.trees().orphans_among(&[old]), o.d.state.list_trash((0, FileId(0)), 9)),
        (vec![old], vec![])
    );
    assert_eq!(o.delete_one(Deletion::Unnamed(old)), None);
    assert_eq!(refusal(o.put_from("b", Source::File { file: old, length: 7 })), Some(Code::NoSuchFileId));
    assert!(o.d.state.contents().layout(old, 0, 9).is_ok());
    o.trash = true;
    o.delete("x/a");
    o.d.apply(Command::Expire { before: ExpiryCutoffs::default(), budget: 100 });
    o.other(Mutation::Undelete { path: "/b/x/a".into(), to: "/b/x/a".into() });
    let info = o.stat("x/a").unwrap().info;
    assert_eq!((info.version.length, info.tag), (8, Some(TAG)));
    let unnamed = o.unnamed();
    let chunks = o.d.state.inode_and_chunk_counts().1;
    o.bucket.path = "/missing".into();
    let files = [unnamed, info.version.file].map(Deletion::Unnamed);
    assert_eq!(o.delete_all(files.into()), Ok(vec![None, None]));
    assert_eq!((o.d.state.inode_and_chunk_counts().1, o.attr("/b/x/a").is_some()), (chunks - 1, true));
}

#[test]
fn quotas_count_new_directories_and_what_is_replaced() {
    let mut o = Objects::new();
    o.put("q/a", 60).unwrap();
    o.put("out", 50).unwrap();
    o.quota("/b/q", Some(2), Some(100));
    assert_eq!(o.put("q/x/y", 1), Err(Refusal::new(Code::QuotaExceeded, "q/: it holds 1 of 2 entries")));
    assert_eq!(o.attr("/b/q/x"), None);
    assert_eq!(refusal(o.put("q/b", 41)), Some(Code::QuotaExceeded));
    assert_eq!(refusal(o.put_from("q/b", Source::Moved { from: "out".into() })), Some(Code::QuotaExceeded));
    o.put("q/a", 100).unwrap();
    o.put_from("q/x/y", Source::Moved { from: "q/a".into() }).unwrap();
    assert_eq!(refusal(o.put("q/d/", 0)), Some(Code::QuotaExceeded));
}

#[test]
fn snapshots_are_read_and_listed_but_not_written() {
    let mut o = Objects::new();
    let old = o.put("a/b", 7).unwrap();
    o.snapshot("/b/a", "monday");
    o.snapshot("/b/a", "monday-2");
    o.put("a/b", 8).unwrap();
    o.expire();
    assert_eq!(o.stat("a/.snapshot/monday/b").unwrap().info.version.length, old.version.length);
    assert_eq!(o.keys("a/.snapshot/"), ["a/.snapshot/monday-2/b", "a/.snapshot/monday/b"]);
    assert_eq!(o.list("a/.snapshot/", "", false, 1).unwrap().len(), 2);
    assert_eq!(o.list("a/", "a/.snapshot", false, 9).unwrap().len(), 1);
    let key = "a/.snapshot/monday/b";
    let moved = refusal(o.put_from("c", Source::Moved { from: key.into() }));
    assert_eq!(
        [refusal(o.put(key, 0)), o.delete(key), refusal(o.stat_for(key, true)), moved],
        [Some(Code::ReadOnly); 4]
    );
    let by_inode = common::wire::path::inode_path(o.id("/b/a/.snapshot/monday"));
    for path in ["/b/a/.snapshot/monday".into(), by_inode] {
        o.bucket.path = path;
        assert_eq!((o.keys(""), refusal(o.put("c", 0))), (vec!["b".into()], Some(Code::ReadOnly)));
    }
    assert_eq!(image(&o.d.reread()), image(&o.d.state));
}
