//! What unfinished puts and uploads cost.

use super::*;
use common::wire::objects::{BucketRef, Condition, PutObject, Source, UPLOAD_KEY_XATTR, UPLOADS};

fn put(bucket: &str, key: &str, source: Source) -> PutObject {
    let bucket = BucketRef { path: bucket.into(), s3_key: None };
    PutObject {
        bucket,
        key: key.into(),
        source,
        condition: Condition::Any,
        tag: None,
        attributes: vec![],
        trash: false,
    }
}

impl Cluster {
    fn begin_upload(&mut self, upload: &str, key: &str) -> Option<Code> {
        let attributes = vec![(UPLOAD_KEY_XATTR.to_vec(), key.into())];
        let begin = PutObject { attributes, ..put("/b", &format!("{UPLOADS}/{upload}/"), Source::Empty) };
        self.refusal(Mutation::PutObject(Box::new(begin)))
    }

    /// Stores a part as a gateway does: it is written for the key of its object.
    fn add_part(&mut self, upload: &str, key: &str, number: u32, length: u64) -> Option<Code> {
        let begun = self.d.mutate(begin_put(&format!("/b/{key}"), length));
        code(&begun).or_else(|| {
            let source = Source::File { file: file_of(begun), length };
            let part = put(&format!("/b/{UPLOADS}/{upload}"), &number.to_string(), source);
            self.refusal(Mutation::PutObject(Box::new(part)))
        })
    }

    fn finish_put(&mut self, file: FileId, key: &str, length: u64) -> Option<Code> {
        self.refusal(Mutation::PutObject(Box::new(put("/b", key, Source::File { file, length }))))
    }
}

#[test]
fn a_put_of_known_length_is_refused_before_its_first_byte() {
    let mut c = Cluster::new();
    c.limit("/b", None, Some(50 * MIB));
    assert_eq!(c.refusal(begin_put("/b/new/dir/k", 50 * MIB + 1)), OVER_QUOTA);
    assert_eq!(c.d.state.inode_and_chunk_counts().1, 0, "it has got no chunk");
    let [first, second] = ["/b/1", "/b/2"].map(|path| file_of(c.change(begin_put(path, 25 * MIB))));
    assert_eq!([c.refusal(begin_put("/b/3", 1)), c.refusal(create("/b/3", true))], [OVER_QUOTA; 2]);
    assert_eq!(c.finish_put(first, "1", 25 * MIB), None);
    // A writer that gives up empties its file.
    let only = c.attr(second).unwrap().open;
    c.change(Mutation::Empty { file: second, only, chunk: false, near: String::new() });
    assert_eq!(c.free("/b"), 25 * MIB);
    c.d.state.check();
}

#[test]
fn a_put_of_unknown_length_gets_no_chunk_beyond_its_quota() {
    let released = Mutation::CreateUnnamed { like: "/b/k".into(), chunk: true, near: String::new() };
    for begin in [begin_put("/b/k", 0), released] {
        let mut c = Cluster::new();
        c.limit("/b", None, Some(100 * MIB));
        let file = file_of(c.change(begin));
        assert_eq!(c.grow(file, 1000 * MIB), 128 * MIB);
        assert_eq!(c.attr(file).unwrap().count, 2, "puts need whole chunks");
    }
}

#[test]
fn puts_are_credited_with_the_objects_that_they_replace() {
    let mut c = Cluster::new();
    c.limit("/b", None, Some(50 * MIB));
    let keys = ["1", "2", "3", "4"];
    for key in keys {
        c.write(&format!("/b/{key}"), 12 * MIB);
    }
    let length = 12 * MIB + MIB / 2;
    let files = keys.map(|key| file_of(c.change(begin_put(&format!("/b/{key}"), length))));
    // A second attempt is free, but not any number of them.
    assert_eq!([0, 1].map(|_| c.refusal(begin_put("/b/1", length))), [None, OVER_QUOTA]);
    for (file, key) in files.into_iter().zip(keys) {
        assert_eq!(c.finish_put(file, key, length), None);
    }
    c.limit("/b", None, Some(MIB));
    let smaller = file_of(c.change(begin_put("/b/2", 10 * MIB)));
    assert_eq!(c.finish_put(smaller, "2", 10 * MIB), None, "what only shrinks is allowed");
    c.wait(1);
}

#[test]
fn a_file_with_several_names_gives_its_credit_once() {
    let mut c = Cluster::new();
    c.limit("/b", None, Some(50 * MIB));
    c.write("/b/1", 40 * MIB);
    c.change(Mutation::Link { from: "/b/1".into(), to: "/b/2".into() });
    assert_eq!(["/b/2", "/b/1"].map(|path| c.refusal(begin_put(path, 40 * MIB))), [None, OVER_QUOTA]);
}

#[test]
fn a_silent_put_is_in_nobodys_way_and_its_writer_can_go_on() {
    let mut c = Cluster::new();
    c.limit("/b", None, Some(50 * MIB));
    let paused = file_of(c.change(begin_put("/b/1", 30 * MIB)));
    c.wait(GRACE_MS - 2);
    assert_eq!(c.free("/b"), 20 * MIB);
    c.wait(2);
    assert_eq!((c.free("/b"), c.accounts("/b").unfinished_puts), (50 * MIB, 30 * MIB));
    c.report_open(paused);
    assert_eq!(c.free("/b"), 20 * MIB);
    assert_eq!(c.finish_put(paused, "1", 30 * MIB), None);
}

#[test]
fn an_object_that_is_renamed_gives_no_further_credit() {
    let mut c = Cluster::new();
    c.limit("/b", None, Some(10 * MIB));
    c.write("/b/k0", 8 * MIB);
    assert_eq!([c.begin_upload("u", "k0"), c.begin_upload("v", "k1")], [None; 2]);
    assert_eq!(c.add_part("u", "k0", 0, 8 * MIB), None);
    c.change(rename("/b/k0", "/b/k1"));
    assert_eq!(c.add_part("v", "k1", 0, 8 * MIB), OVER_QUOTA);

    c.limit("/q", None, Some(10 * MIB));
    c.write("/q/k0", 8 * MIB);
    c.change(begin_put("/q/k0", 8 * MIB));
    c.change(rename("/q/k0", "/q/k1"));
    assert_eq!(c.refusal(begin_put("/q/k1", 8 * MIB)), OVER_QUOTA);
}

#[test]
fn an_upload_is_one_entry() {
    let mut c = Cluster::new();
    c.limit("/b", Some(3), None);
    c.write("/b/a", 1);
    c.write("/b/b", 1);
    assert_eq!(c.begin_upload("u", "k"), None);
    for (number, length) in (0..6).zip([1, 5 * MIB, 5 * MIB, 5 * MIB, 5 * MIB, 5 * MIB]) {
        assert_eq!(c.add_part("u", "k", number, length), None, "part {number}");
    }
    assert_eq!(c.add_part("u", "k", 6, 1), OVER_QUOTA, "no object can have two short parts");
    assert_eq!([c.begin_upload("v", "l"), c.refusal(create("/b/c", false))], [OVER_QUOTA; 2]);
    c.delete("/b/a");
    c.change(create("/b/c", false));
}

#[test]
fn an_upload_is_credited_with_its_object_and_can_be_copied() {
    let mut c = Cluster::new();
    c.limit("/b", None, Some(50 * MIB));
    c.write("/b/d/k", 40 * MIB);
    assert_eq!(c.begin_upload("u", "d/k"), None);
    let refusals: Vec<_> = (0..7).map(|number| c.add_part("u", "d/k", number, 8 * MIB)).collect();
    assert_eq!(refusals, [None, None, None, None, None, None, OVER_QUOTA]);
    c.wait(ORPHAN_MS + 1);
    // Parts that a snapshot holds are copied.
    let file = file_of(c.change(begin_put("/b/d/k", 48 * MIB)));
    let copied = Source::CopiedParts { upload: "u".into(), file, length: 48 * MIB };
    c.change(Mutation::PutObject(Box::new(put("/b", "d/k", copied))));
    assert_eq!(c.free("/b"), 2 * MIB);
}

#[test]
fn a_part_gives_no_credit() {
    let mut c = Cluster::new();
    c.limit("/b", None, Some(50 * MIB));
    let part = format!("{UPLOADS}/u/0");
    assert_eq!([c.begin_upload("u", "k"), c.begin_upload("v", &part)], [None; 2]);
    assert_eq!([c.add_part("u", "k", 0, 40 * MIB), c.add_part("v", &part, 0, 40 * MIB)], [None, OVER_QUOTA]);
    assert_eq!(
        c.accounts("/b").unfinished_puts,
        40 * MIB + 2 * UPLOAD_KEY_XATTR.len() as u64 + 1 + part.len() as u64
    );
}

#[test]
fn nothing_expires_for_the_time_in_which_the_leader_had_no_majority() {
    const S: u64 = 1000 * NS_PER_MS;
    let mut clock = master_core::leader::ExpiryClock::default();
    let mut serve = |seconds: std::ops::Range<u64>| {
        let before = clock.time_ns(seconds.start * S) / S;
        seconds.clone().for_each(|second| clock.on_quorum(second * S));
        [before, clock.time_ns(seconds.end * S) / S]
    };
    assert_eq!(serve(100..105), [100, 105]);
    assert_eq!(serve(110..120), [110, 120], "clients get over a short outage");
    assert_eq!(serve(200..210), [119, 119]);
    assert_eq!(serve(300..319), [119, 119], "they had too little time between the outages");
    assert_eq!(serve(319..321), [119, 321]);
}
