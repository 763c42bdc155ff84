//! Clients and S3 keys that are limited to a directory.

use super::*;
use common::wire::access::{AccessReply, Applicant, Rights, Role};
use common::wire::path::inode_path;
use common::wire::s3_keys::NewS3Key;
use master_core::{Need, Reply, describe, describe_mutation};

impl Objects {
    /// From now on, requests name a new S3 key with this directory.
    pub(super) fn use_s3_key(&mut self, path: &str, write: bool) -> ClientNumber {
        let name = format!("key{}", self.d.log.len());
        let secret = Secret("a-secret".into());
        let key = NewS3Key { id: name.clone(), name, secret, root: self.id(path), write, ms: None };
        let reply = self.d.apply(Command::Access(AccessCommand::AddS3Key(key)));
        let Reply::Client(MasterReply::Access(AccessReply::S3KeyAdded(number))) = reply else {
            panic!("{reply:?}")
        };
        self.bucket.s3_key = Some(number);
        number
    }

    /// From now on, a new client with this directory sends the requests.
    pub(super) fn use_client(&mut self, path: &str) {
        let root = self.id(path);
        let n = self.d.log.len() as u8;
        let role = Role::Client { rights: Rights { root, write: true, admin: false }, ms: None };
        let applicant = Applicant { key: PublicKey([n; 32]), role, name: format!("c{n}") };
        match self.d.apply(Command::Access(AccessCommand::Admit { applicant, token: None })) {
            Reply::Client(MasterReply::Access(AccessReply::Certificate {
                who: Principal::Client(client),
                ..
            })) => {
                self.by = Some(ClientScope { client, root });
            }
            other => panic!("{other:?}"),
        }
    }

    /// Why each kind of request about a key is refused. They leave `in/own` as it is unless they succeed.
    fn refusals(&mut self, key: &str) -> [Option<Code>; 7] {
        [
            refusal(self.stat(key)),
            refusal(self.stat_for(key, true)),
            refusal(self.page(&format!("{key}/"), b"", false, 9)),
            refusal(self.put(key, 0)),
            refusal(self.put_from("in/new", Source::Moved { from: key.into() })),
            refusal(self.put_from(key, Source::Moved { from: "in/own".into() })),
            self.delete(key),
        ]
    }
}

/// The two ways to limit requests to a directory.
const LIMITS: [fn(&mut Objects, &str); 2] = [Objects::use_client, |o, path| _ = o.use_s3_key(path, true)];

#[test]
fn what_lies_outside_is_refused_whether_it_exists_or_not() {
    for limit in LIMITS {
        let mut o = Objects::new();
        for key in ["in/own", "in2/k", "file"] {
            o.put(key, 0).unwrap();
        }
        o.snapshot("/b", "s");
        limit(&mut o, "/b/in");
        for key in ["in2/k", "in2/missing", "in2", "file", "file/k", "missing/k", "i"] {
            assert_eq!(o.refusals(key), [Some(Code::NoRight); 7], "{key}");
        }
        assert_eq!(refusal(o.stat(".snapshot/s/in/own")), Some(Code::NoRight));
        assert_eq!(refusal(o.page("in", b"", true, 9)), Some(Code::NoRight));
        assert_eq!(o.delete_one(Deletion::EmptyDirectory("in".into())), Some(Code::NoRight));
        assert_eq!(o.keys("in/"), ["in/own"]);
        let answers =
            ["/b/in2".into(), "/b/no".into(), inode_path(o.id("/b/in2")), "@f999".into()].map(|path| {
                o.bucket.path = path;
                (
                    o.stat("").map(drop),
                    o.put("k", 0),
                    o.delete_all(vec![deletion("k"), Deletion::Upload("1".into())]),
                )
            });
        assert_eq!(refusal(answers[0].0.clone()), Some(Code::NoRight));
        assert!(answers.iter().all(|answer| *answer == answers[0]), "{answers:?}");
    }
}

#[test]
fn limits_follow_their_directory_and_keep_it() {
    for limit in LIMITS {
        let mut o = Objects::new();
        o.put("x/in/own", 0).unwrap();
        limit(&mut o, "/b/x/in");
        assert_eq!([o.delete("x/in/own"), o.delete("x/in/")], [None; 2]);
        o.put("x/in/", 0).unwrap();
        assert_eq!(o.delete("x/in/"), None);
        o.put("x/in/own", 0).expect("its directory has stayed");
        o.rename("/b/x/in", "/b/in");
        o.other(create("/b/x/in/own", false));
        assert_eq!(o.refusals("x/in/own"), [Some(Code::NoRight); 7], "this is a stranger's now");
        assert_eq!(
            o.refusals("in/k"),
            [Some(Code::NotFound), Some(Code::NotFound), None, None, None, None, None]
        );
    }
}

#[test]
fn the_limits_of_a_gateway_and_of_its_s3_key_both_apply() {
    let mut o = Objects::new();
    for key in ["in/own", "in/sub/k", "out/k"] {
        o.put(key, 0).unwrap();
    }
    let foreign = o.unnamed();
    o.use_client("/b/in");
    o.use_s3_key("/", true);
    assert_eq!(o.refusals("out/k"), [Some(Code::NoRight); 7]);
    assert_eq!(
        refusal(o.put_from("in/a", Source::File { file: foreign, length: 1 })),
        Some(Code::NoSuchFileId)
    );
    assert_eq!(o.delete_one(Deletion::Unnamed(foreign)), None);
    assert_eq!(o.d.state.trees().orphans_among(&[foreign]), [foreign]);
    o.use_s3_key("/b/in/sub", true);
    o.bucket.path = "/b/in".into();
    assert_eq!([refusal(o.stat("own")), refusal(o.put("sub/a", 5))], [Some(Code::NoRight), None]);
    assert_eq!([refusal(o.stat("")), refusal(o.stat_for("", true))], [None, Some(Code::NoRight)]);
    o.quota("/b/in", Some(1), None);
    assert_eq!(o.put("sub/b", 0), Err(Refusal::new(Code::QuotaExceeded, "a directory above")));
}

#[test]
fn an_s3_key_may_be_read_only_or_removed_and_never_sees_uploads() {
    let mut o = Objects::new();
    for key in ["in/own", "in/k", ".cairn-uploads/1/part"] {
        o.put(key, 0).unwrap();
    }
    let key = o.use_s3_key("/b", false);
    let no = Some(Code::NoRight);
    assert_eq!(o.refusals("in/k"), [None, no, None, no, no, no, no]);
    assert_eq!(o.delete_one(Deletion::Upload("1".into())), no);
    o.d.apply(Command::Access(AccessCommand::Remove { who: Principal::Client(key) }));
    assert_eq!(o.refusals("in/k"), [Some(Code::CredentialRemoved); 7]);
    o.use_s3_key("/b", true);
    let bad = Some(Code::BadName);
    for key in [".cairn-uploads/1/part", "in/.cairn-uploads"] {
        assert_eq!(o.refusals(key), [bad, bad, None, bad, bad, bad, bad], "{key}");
    }
    assert_eq!(o.keys(".cairn-uploads/"), [""; 0]);
}

#[test]
fn asking_to_write_needs_the_right_to_and_deleting_needs_no_space() {
    let o = Objects::new();
    let stat =
        |to_write| MasterRequest::StatObject(StatObject { bucket: o.bucket.clone(), key: vec![], to_write });
    assert_eq!(
        [false, true].map(|to_write| describe(&stat(to_write)).needed_right),
        [Need::Read, Need::Write]
    );
    assert!(!describe_mutation(&o.deleting(vec![])).grows_state);
    assert!(
        describe_mutation(&o.deleting(vec![deletion("k"); DELETIONS_MAX + 1])).validation_error.is_some()
    );
}
