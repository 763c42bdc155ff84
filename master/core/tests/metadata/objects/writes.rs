//! What writes through a mount do to the version, tag and attributes of an object.

use super::*;
use common::wire::client_master::KEEP_ATTRIBUTES;

const SECOND_NS: i64 = 1_000_000_000;

fn report(file: FileId, mtime_ns: Option<i64>) -> Mutation {
    Mutation::ReportWrites { files: vec![WriteReport { file, open: None, mtime_ns }] }
}

impl Objects {
    /// Puts `a`: a hole of 100 bytes with one attribute as an object, and another one.
    fn put_described(&mut self, tag: Option<ContentTag>) -> FileId {
        let made =
            self.other(Mutation::CreateUnnamed { like: "/".into(), chunk: false, near: String::new() });
        let MasterReply::AttrAndChunk { attr: Attr { file, .. }, .. } = made else { panic!("{made:?}") };
        self.other(Mutation::AddHole { file, index: 0, length: 100 });
        let put = self.putting("a", Source::File { file, length: 100 });
        self.send(PutObject { tag, attributes: attributes(&[("user.s3.m", "old")]), ..put }).unwrap();
        self.other(set_xattr("/b/a", b"user.own", b"kept"));
        file
    }

    /// Whether `a` still has its attribute as an object.
    fn has_metadata(&self) -> bool {
        let all = self.d.state.trees().xattrs(b"/b/a").unwrap();
        assert!(all.iter().any(|(name, _)| name == b"user.own"));
        let object = self.stat("a").unwrap();
        let has_some = !object.attributes.is_empty();
        assert_eq!(object.attr.device & DESCRIBED != 0, has_some || object.info.tag.is_some());
        has_some
    }
}

#[test]
fn other_data_has_none_of_the_old_metadata() {
    type Change = fn(FileId) -> Mutation;
    // Whether it stays with a tag, and without one.
    let changes: [(Change, [bool; 2]); 11] = [
        (|file| Mutation::BeginWrite { file, mtime_ns: 9 }, [false, false]),
        (|file| Mutation::Truncate { file, length: 5 }, [false, false]),
        (|file| Mutation::Punch { file, chunks: vec![] }, [false, false]),
        (
            |file| Mutation::Empty { file, only: Some(ChunkHandle::HOLE), chunk: false, near: String::new() },
            [false, false],
        ),
        (|file| Mutation::Extend { file, length: 500 }, [false, true]),
        (|file| Mutation::Overwriting { file, mtime_ns: None }, [false, true]),
        (|file| Mutation::FillHole { file, offset: 0, near: String::new() }, [false, true]),
        (|file| Mutation::AddChunk { file, index: 1, declare: None, near: String::new() }, [false, true]),
        (|file| report(file, Some(9)), [false, true]),
        (|file| report(file, None), [true, true]),
        (|_| set_attr("/b/a", Some(0o600), None, SetTime::At(1)), [true, true]),
    ];
    for (change, stays) in changes {
        for (tag, stays) in [Some(TAG), None].into_iter().zip(stays) {
            let mut o = Objects::new();
            let file = o.put_described(tag);
            o.snapshot("/b", "s");
            o.other(change(file));
            assert_eq!(o.has_metadata(), stays, "{:?} with {tag:?}", change(file));
            assert_eq!(o.stat(".snapshot/s/a").unwrap().attributes.len(), 1);
        }
    }
}

#[test]
fn published_contents_have_none_of_the_old_metadata() {
    let mut o = Objects::new();
    o.put_described(Some(TAG));
    let file = o.unnamed();
    let path = "/b/a".into();
    let mode = KEEP_ATTRIBUTES;
    let owner = Owner::default();
    o.other(Mutation::Publish { file, path, length: 1, mode, owner, mtime_ns: 1, parents: false });
    assert!(!o.has_metadata());
}

#[test]
fn version_9_keeps_metadata_and_times_as_it_did() {
    let mut d = Driver::at_rules(9);
    d.mutate(create("/a", false));
    d.mutate(set_xattr("/a", b"user.s3.m", b"old"));
    let file = d.state.lookup().stat(b"/a").unwrap().file;
    d.mutate(Mutation::Truncate { file, length: 5 });
    d.mutate(report(file, Some(9 * SECOND_NS)));
    d.mutate(report(file, Some(7)));
    let attr = d.state.lookup().attr(file);
    assert_eq!((attr.mtime_ns, attr.device), (9 * SECOND_NS + 1, 0));
    assert_eq!(d.state.trees().xattrs(b"/a").unwrap().len(), 1);
}

#[test]
fn a_write_that_is_reported_after_another_change_makes_another_version() {
    let mut o = Objects::new();
    o.other(create("/b/draft", false));
    let file = o.id("/b/draft");
    o.other(report(file, Some(1)));
    o.rename("/b/draft", "/b/a");
    let old = o.stat("a").unwrap().info;
    o.other(report(file, None));
    assert_eq!(o.stat("a").unwrap().info, old, "a report of a length alone changes no times");
    assert!(old.version.ctime_ns > 2);
    o.other(report(file, Some(2)));
    let new = o.stat("a").unwrap().info;
    o.other(report(file, Some(2)));
    assert_eq!(o.stat("a").unwrap().info, new, "a write counts once");
    assert_eq!(refusal(o.put_if("a", Condition::Is(old.version))), Some(Code::ConditionFailed));
}

#[test]
fn a_write_replaces_the_time_of_a_clock_that_was_far_ahead() {
    let mut o = Objects::new();
    o.other(create("/b/a", false));
    let file = o.id("/b/a");
    o.other(report(file, Some(9 * SECOND_NS)));
    let old = o.d.state.lookup().attr(file);
    o.other(report(file, Some(SECOND_NS)));
    let new = o.d.state.lookup().attr(file);
    assert_eq!((new.mtime_ns, new.ctime_ns), (SECOND_NS, old.ctime_ns + 1));
}

#[test]
fn a_listing_names_the_chunks_of_open_files() {
    let mut o = Objects::new();
    o.put("a", 5).unwrap();
    o.other(create("/b/b", true));
    o.other(create("/b/c", false));
    let MasterRequest::ListObjects(request) = o.listing("", b"", false, 9) else { unreachable!() };
    let reply = o.d.state.answer(None, MasterRequest::ListObjectsPlus(request)).unwrap();
    let MasterReply::Object(ObjectReply::PagePlus(page, open)) = reply else { panic!("{reply:?}") };
    assert_eq!(page, o.page("", b"", false, 9).unwrap());
    let Object { attr, chunk, .. } = o.stat("b").unwrap();
    assert_eq!(open, [OpenItem { index: 1, attr, chunk }]);
}
