//! Random requests about objects.

use super::requests::{absolute, any_name, length_of, path};
use super::source::Source;
use common::wire::client_master::{MasterRequest, Mutation};
use common::wire::objects::lifecycle::{LifecycleRule, SetLifecycle};
use common::wire::objects::{self, *};
use common::wire::path::inode_path;

fn bucket(s: &mut Source) -> BucketRef {
    let path = match s.below(10) {
        0..7 => inode_path(s.directory()),
        7 | 8 => absolute(s),
        _ => path(s),
    };
    BucketRef { path, s3_key: None }
}

fn key(s: &mut Source) -> Vec<u8> {
    let upload = s.is(0.15).then(|| UPLOADS.to_owned());
    let names: Vec<String> = upload.into_iter().chain((0..1 + s.below(6) / 3).map(|_| any_name(s))).collect();
    (names.join("/") + if s.is(0.2) { "/" } else { "" }).into()
}

fn condition(s: &mut Source) -> Condition {
    s.one(&[Condition::Any, Condition::Any, Condition::Absent])
}

fn source(s: &mut Source) -> objects::Source {
    match s.below(10) {
        0..3 => objects::Source::Empty,
        3 => objects::Source::Present,
        4 | 5 => objects::Source::Moved { from: key(s) },
        6 => objects::Source::Parts {
            upload: any_name(s).into(),
            digest: Version::digest([]),
            left_out: vec![],
        },
        n => {
            let file = s.orphan();
            let length = length_of(s, file);
            match n {
                7 => objects::Source::CopiedParts { upload: any_name(s).into(), file, length },
                _ => objects::Source::File { file, length },
            }
        }
    }
}

fn deletion(s: &mut Source) -> Deletion {
    match s.below(6) {
        0 => Deletion::Unnamed(s.orphan()),
        1 => Deletion::Upload(any_name(s).into()),
        2 if s.is(0.5) => Deletion::EmptyTree(any_name(s).into()),
        2 => Deletion::EmptyDirectory(any_name(s).into()),
        _ => Deletion::Key { key: key(s), condition: condition(s) },
    }
}

pub fn mutation(s: &mut Source) -> Mutation {
    let bucket = bucket(s);
    let trash = s.is(0.5);
    if s.is(0.1) {
        let rules = Vec::from_iter(s.is(0.7).then(LifecycleRule::default));
        return Mutation::SetLifecycle(SetLifecycle { bucket, rules, trash });
    }
    if s.is(0.4) {
        let deletions = (0..1 + s.below(3)).map(|_| deletion(s)).collect();
        return Mutation::DeleteObjects(DeleteObjects { bucket, deletions, trash });
    }
    let key = key(s);
    let source = source(s);
    let condition = condition(s);
    let attributes = Vec::from_iter(s.is(0.3).then(|| ("user.s3.a".into(), "value".into())));
    Mutation::PutObject(Box::new(PutObject { bucket, key, source, condition, tag: None, attributes, trash }))
}

pub fn question(s: &mut Source) -> MasterRequest {
    let bucket = bucket(s);
    let text = |s: &mut Source| if s.is(0.4) { vec![] } else { key(s) };
    if s.is(0.1) {
        MasterRequest::Lifecycle(bucket)
    } else if s.is(0.5) {
        MasterRequest::StatObject(StatObject { bucket, key: text(s), to_write: s.is(0.3) })
    } else {
        let prefix = text(s);
        let after = text(s);
        let delimited = s.is(0.5);
        let limit = s.one(&[2, 100]);
        MasterRequest::ListObjects(ListObjects { bucket, prefix, after, delimited, limit })
    }
}
