//! Uploads in parts, above all while snapshots are taken.

use super::*;
use common::wire::chunk_master::StoreReply;
use master_core::Reply;
use master_core::recovery::{LOST_FOUND, RescuedUpload, StoreSurvey};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

impl Objects {
    /// Does something with the directory of an upload as the bucket, as gateways do.
    fn in_upload<T>(&mut self, upload: &str, work: impl FnOnce(&mut Objects) -> T) -> T {
        let parts = BucketRef { path: format!("/b/{UPLOADS}/{upload}").into(), s3_key: None };
        let bucket = std::mem::replace(&mut self.bucket, parts);
        let done = work(self);
        self.bucket = bucket;
        done
    }

    /// Begins an upload with parts of these lengths, whose names are their numbers.
    fn upload(&mut self, upload: &str, lengths: &[u64]) -> Vec<Version> {
        self.put(&format!("{UPLOADS}/{upload}/"), 0).unwrap();
        let put = |o: &mut Objects, n: usize| o.put(&format!("{n:05}"), lengths[n]).unwrap().version;
        self.in_upload(upload, |o| (0..lengths.len()).map(|n| put(o, n)).collect())
    }

    /// All parts as they are now.
    fn all_parts(&mut self, upload: &str) -> Source {
        let listed = self.in_upload(upload, |o| o.list("", "", false, OBJECT_PAGE_MAX)).unwrap_or_default();
        parts(upload, &Vec::from_iter(listed.iter().map(|part| part.info.version)), &[])
    }

    fn complete(&mut self, key: &str, upload: &str) -> Option<Code> {
        let source = self.all_parts(upload);
        refusal(self.put_from(key, source))
    }

    fn chunks(&self, file: FileId) -> Vec<(ChunkHandle, u64)> {
        let Ok(MasterReply::Layout { chunks, .. }) = self.d.state.contents().layout(file, 0, 1000) else {
            panic!("{file}")
        };
        chunks.into_iter().map(|chunk| (chunk.config.handle, chunk.length)).collect()
    }
}

fn parts(upload: &str, used: &[Version], left_out: &[Version]) -> Source {
    let left_out = left_out.iter().map(|version| version.file).collect();
    Source::Parts { upload: upload.into(), digest: Version::digest(used.iter().copied()), left_out }
}

#[test]
fn the_chunks_of_the_parts_become_one_file() {
    let mut o = Objects::new();
    o.trash = true;
    let all = o.upload("u", &[10, 20, 0, 40]);
    let modes = ["/b/.cairn-uploads", "/b/.cairn-uploads/u"].map(|path| o.attr(path).unwrap().mode);
    assert_eq!(modes, [0o700; 2]);
    o.in_upload("u", |o| {
        o.put("again", 1).unwrap();
        o.delete("again");
    });
    // An S3 key with a directory of its own, and a quota that the data fits only once.
    o.mkdir("/b/x");
    o.use_s3_key("/b/x", true);
    o.quota("/b", Some(7), Some(70));
    let used = [all[0], all[2], all[3]];
    let chunks: Vec<_> = used.iter().flat_map(|part| o.chunks(part.file)).collect();
    let source = parts("u", &used, &all[1..2]);
    assert_eq!(refusal(o.put_from("x/k", parts("u", &used, &[]))), Some(Code::PartsChanged));
    assert_eq!(refusal(o.put_from("k", source.clone())), Some(Code::NoRight));
    let complete = PutObject { condition: Condition::Absent, ..o.putting("x/y/k", source) };
    let info = o.send(complete.clone()).unwrap();
    assert_eq!(refusal(o.send(complete)), Some(Code::NoUpload));
    assert_eq!((o.attr("/b/.cairn-uploads"), o.d.state.list_trash((0, FileId(0)), 9)), (None, vec![]));
    o.expire();
    assert_eq!((info.version.length, info.tag, o.chunks(info.version.file)), (50, Some(TAG), chunks));
    assert_eq!(
        (o.d.state.inode_and_chunk_counts(), o.d.state.trees().usage_of(b"/b").unwrap().bytes),
        ((5, 2, 0), 50)
    );
}

#[test]
fn parts_that_others_can_know_are_refused_and_their_copy_ends_the_upload() {
    const PART: &str = "/b/.cairn-uploads/u/00001";
    let obstacles: [fn(&mut Objects); 6] = [
        |o| o.snapshot("/", "s"),
        |o| _ = o.other(Mutation::Link { from: PART.into(), to: "/second".into() }),
        |o| {
            _ = o.other(Mutation::AddChunk { file: o.id(PART), index: 1, declare: None, near: String::new() })
        },
        // The snapshot is not one of the upload's directory.
        |o| {
            o.mkdir("/elsewhere");
            o.rename(PART, "/elsewhere/part");
            o.snapshot("/elsewhere", "s");
            o.rename("/elsewhere/part", PART);
        },
        // Nor is the latest one.
        |o| {
            o.snapshot("/b", "s");
            o.mkdir("/elsewhere");
            o.snapshot("/elsewhere", "s");
        },
        |o| {
            let policy = Policy { replication: Some(2), ..Policy::default() };
            o.other(Mutation::SetPolicy { path: "/b".into(), policy });
            o.in_upload("u", |o| o.put("00002", 5)).unwrap();
        },
    ];
    for (n, obstacle) in obstacles.into_iter().enumerate() {
        let mut o = Objects::new();
        o.upload("u", &[10, 20]);
        obstacle(&mut o);
        assert_eq!(o.complete("k", "u"), Some(Code::PartsShared), "case {n}");
        let copy =
            |o: &mut Objects| Source::CopiedParts { upload: "u".into(), file: o.unnamed(), length: 30 };
        let first = copy(&mut o);
        let second = copy(&mut o);
        assert_eq!([first, second].map(|copy| refusal(o.put_from("k", copy))), [None, Some(Code::NoUpload)]);
        o.expire();
    }
}

#[test]
fn a_snapshot_from_before_the_parts_is_no_obstacle_and_an_abort_frees_them() {
    let mut o = Objects::new();
    o.upload("u", &[]);
    o.snapshot("/b", "s");
    o.in_upload("u", |o| o.put("1", 5)).unwrap();
    o.upload("v", &[1, 2]);
    assert_eq!(o.complete(".cairn-uploads/u/k", "u"), Some(Code::BadArgument));
    assert_eq!(o.complete("k", "u"), None);
    let aborts = ["v", "v", "u", ".snapshot", ""].map(|upload| o.delete_one(Deletion::Upload(upload.into())));
    assert_eq!(aborts[..], [&[None][..], &[Some(Code::NoUpload); 4]].concat());
    o.expire();
    assert_eq!((o.attr("/b/.cairn-uploads"), o.d.state.inode_and_chunk_counts().1), (None, 1));
}

/// Objects and parts are put, moved, overwritten and completed while snapshots come and go. `Metadata::check`
/// finds a snapshot that has lost a chunk, or will.
#[test]
fn no_snapshot_loses_a_chunk_to_an_upload() {
    let first = std::env::var("SEED").map_or_else(|_| rand::random::<u32>().into(), |n| n.parse().unwrap());
    let mut moved = 0;
    let mut shared = 0;
    for seed in first..first + 40u64 {
        println!("SEED={seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        let mut o = Objects::new();
        o.mkdir("/b/x");
        for step in 0..150 {
            let mut random_key = || match rng.random_range(0..6) {
                n @ 0..2 => format!("x/{n}"),
                n => format!("{UPLOADS}/{}/{}", n % 2, n / 4),
            };
            let key = random_key();
            let other = random_key();
            let upload = rng.random_range(0..2).to_string();
            match rng.random_range(0..14) {
                0..4 => _ = o.put(&key, rng.random_range(0..100)),
                4 => _ = o.put_from(&key, Source::Moved { from: other.into() }),
                5..8 => match o.complete(&key, &upload) {
                    None => moved += 1,
                    why => shared += usize::from(why == Some(Code::PartsShared)),
                },
                8 => o.snapshot(["/", "/b", "/b/x"][rng.random_range(0..3)], &step.to_string()),
                9 => {
                    let all = o.d.state.list_snapshots(0, 100);
                    if let Some(old) = all.get(rng.random_range(0..=all.len() / 2)).cloned() {
                        o.other(Mutation::DeleteSnapshot { path: old.path, name: old.name });
                    }
                }
                10 => overwrite(&mut o, &key, rng.random()),
                11 => _ = o.delete_one(Deletion::Upload(upload.into())),
                12 => _ = o.delete(&key),
                _ => o.expire(),
            }
            o.d.state.check();
        }
        for old in o.d.state.list_snapshots(0, 100) {
            o.other(Mutation::DeleteSnapshot { path: old.path, name: old.name });
        }
        o.expire();
        let files = [o.keys(""), o.keys(&format!("{UPLOADS}/"))].concat();
        let live = files.iter().map(|key| o.stat(key).unwrap().attr).filter(|attr| attr.length > 0);
        assert_eq!(
            o.d.state.inode_and_chunk_counts().1,
            live.map(|attr| attr.count).sum(),
            "chunks were left behind"
        );
    }
    assert!(moved > 20 && shared > 5, "{moved} uploads were completed, {shared} refused");
}

/// A primary is about to write to the first chunk of an object. It forks that if it must, or begins to.
fn overwrite(o: &mut Objects, key: &str, finishes: bool) {
    let chunks = o.stat(key).map_or(vec![], |object| o.chunks(object.attr.file));
    let Some((handle, length)) = chunks.first().copied() else { return };
    let epoch = o.d.state.storage().config(handle).unwrap().epoch;
    if let Reply::Store(StoreReply::Fork { to: Some(to), .. }) = o.d.apply(Command::Fork { handle, epoch })
        && finishes
    {
        o.d.apply(Command::Forked { handle, epoch, to: to.handle, length });
    }
}

#[test]
#[ignore = "a measurement"]
#[expect(clippy::disallowed_methods, reason = "it measures time")]
fn time_of_the_largest_upload_with_the_most_snapshots() {
    let mut o = Objects::new();
    o.mkdir("/other");
    o.upload("u", &[]);
    let chunk_bytes = common::limits::CHUNK_BYTES_MAX;
    for n in 0..10_000 {
        let file = o.unnamed();
        for index in 1..9 {
            o.other(Mutation::AddChunk { file, index, declare: Some(chunk_bytes), near: String::new() });
        }
        o.in_upload("u", |o| {
            o.put_from(&format!("{n:05}"), Source::File { file, length: 8 * chunk_bytes + 1 })
        })
        .unwrap();
    }
    // They are newer than the parts and do not hold them, so all are searched.
    (0..1000).for_each(|n| o.snapshot("/other", &n.to_string()));
    let source = o.all_parts("u");
    let began = std::time::Instant::now();
    o.put_from("k", source).unwrap();
    println!("{} chunks in {:?}", o.attr("/b/k").unwrap().count, began.elapsed());
}

#[test]
fn a_recovery_takes_the_parts_of_uploads_away_from_the_gateways_that_would_delete_them() {
    let mut o = Objects::new();
    let versions = o.upload("u", &[10, 20]);
    o.upload("empty", &[]);
    o.other(set_xattr("/b/.cairn-uploads/u", UPLOAD_KEY_XATTR, b"x/big"));
    o.mkdir("/archive");
    o.rename("/b", "/archive/b");
    let done = o.d.state.recover(StoreSurvey::default(), &[], 7).unwrap();
    o.d.state.check();
    let [RescuedUpload { object_path: object, parts_dir: parts }] = &done.uploads[..] else {
        panic!("{done:?}")
    };
    let parts = std::str::from_utf8(parts).unwrap();
    assert!(object == b"/archive/b/x/big" && parts.starts_with(LOST_FOUND), "{done:?}");
    assert_eq!(
        ["00000", "00001"].map(|name| o.id(&format!("{parts}/{name}"))),
        [0, 1].map(|n| versions[n].file)
    );
    assert_eq!(o.attr(parts).unwrap().mode, 0o700);
    assert!(o.attr("/archive/b/.cairn-uploads/u").is_none());
}

#[test]
fn the_uploads_of_a_bucket_are_found_wherever_it_is_moved() {
    let mut o = Objects::new();
    let found = |o: &Objects, path: &str, after| {
        let below = BucketRef { path: path.into(), s3_key: None };
        match o.d.state.answer(o.by.as_ref(), MasterRequest::BucketsWithUploads { below, after })? {
            MasterReply::Object(ObjectReply::Buckets(page)) => Answer::Ok(page),
            other => panic!("{other:?}"),
        }
    };
    o.put(".cairn-uploads/u/", 0).unwrap();
    let bucket = o.id("/b");
    let start = FileId(0);
    o.mkdir("/archive/old");
    o.mkdir("/other");
    o.rename("/b", "/archive/old/b");
    o.d.state = o.d.reread();
    assert_eq!(found(&o, "/", start), Ok(vec![bucket]));
    assert_eq!(found(&o, "/", bucket), Ok(vec![]));
    o.use_client("/other");
    assert_eq!(found(&o, "/other", start), Ok(vec![]));
    assert_eq!(["/", "/archive"].map(|path| refusal(found(&o, path, start))), [Some(Code::NoRight); 2]);
    o.use_client("/archive");
    assert_eq!(found(&o, "/archive", start), Ok(vec![bucket]));
    o.bucket.path = common::wire::path::inode_path(bucket);
    assert_eq!(o.delete_one(Deletion::Upload("u".into())), None);
    assert_eq!(found(&o, "/archive", start), Ok(vec![]));
}
