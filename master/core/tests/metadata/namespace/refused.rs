//! A refused change leaves the state as it was.

use crate::driver::{Driver, code, create, image};
use common::limits::CHUNK_BYTES_UNIT;
use common::wire::client_master::{ExpectedKind, MasterReply, Mutation, Owner, Policy, Quota};
use common::wire::objects::{
    BucketRef, Condition, DeleteObjects, Deletion, PutObject, Source, UPLOADS, Version,
};
use common::*;
use master_core::{Metadata, RULES};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// The first bytes of encoded parts: the head, and the answers to clients.
const HEAD: u8 = 0;
const CLIENTS: u8 = 8;

/// The state without what every entry changes: the clock, the number of entries, and the answers to clients.
fn content(state: &Metadata) -> Vec<Vec<u8>> {
    type Numbers = (u64, u64, u32, u32, u64, u32);
    type Head = (u32, u16, u64, u64, u64, (u64, u64), u16, Numbers, u64);
    let mut parts = image(state);
    parts.retain(|part| part[0] != CLIENTS);
    assert_eq!(parts[0][0], HEAD);
    let (.., generation, next, table): Head = common::wire::from_slice(&parts[0]).expect("it is the head");
    parts[0] = common::wire::to_vec(&(generation, next, table));
    parts
}

/// Applies random changes under quotas, labels and limits. Returns how many were refused, and how many of
/// those changed the state.
fn refusals(seed: u64) -> (usize, usize) {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut d = Driver::new();
    d.servers(&["r1", "r2", "r3"], |_| 0);
    let owner = Owner::default();
    let mut refused = 0;
    let mut traced = 0;
    let mut unnamed = FileId(0);
    for _ in 0..1000 {
        let mut path = || {
            let names: Vec<String> =
                (0..rng.random_range(1..5)).map(|_| rng.random_range(0..3).to_string()).collect();
            format!("/{}", names.join("/")).into_bytes()
        };
        let one = path();
        let other = path();
        let file = d.state.lookup().stat(&one).map_or(FileId(99_999), |attr| attr.file);
        let near = String::new();
        let bucket = BucketRef { path: b"/".to_vec(), s3_key: None };
        let mutation = match rng.random_range(0..25) {
            0 => Mutation::Mkdir { path: one, parents: true, mode: 0o755, owner },
            1..=3 => Mutation::Create {
                path: one,
                mode: 0o644,
                owner,
                exclusive: rng.random(),
                parents: true,
                chunk: rng.random(),
                near,
            },
            4 if rng.random() => {
                Mutation::BeginPut { path: one, length: rng.random_range(0..3000), chunk: rng.random(), near }
            }
            4 => Mutation::CreateUnnamed { like: one, chunk: rng.random(), near },
            5 | 6 => Mutation::Publish {
                file: unnamed,
                path: one,
                length: rng.random_range(0..3000),
                mode: 0o644,
                owner,
                mtime_ns: 1,
                parents: true,
            },
            7 => Mutation::Symlink { path: one, target: b"x".to_vec(), parents: true, owner },
            8 if rng.random() => Mutation::Replace { from: one, to: other },
            8 => Mutation::Rename { from: one, to: other, replace: rng.random() },
            9 => Mutation::Unlink { path: one, recursive: rng.random(), only: ExpectedKind::Anything },
            10 | 11 => Mutation::Undelete { path: one, to: other },
            12 => {
                let label = ["", "r1", "r", "typo"][rng.random_range(0..4)].to_owned();
                let replication = Some([1, 1, 2, 3][rng.random_range(0..4)]);
                Mutation::SetPolicy {
                    path: one,
                    policy: Policy { replication, label: Some(label), ..Policy::default() },
                }
            }
            13 => Mutation::SetQuota {
                path: one,
                quota: Quota {
                    entries: rng.random::<bool>().then(|| rng.random_range(0..6)),
                    bytes: rng.random::<bool>().then(|| rng.random_range(0..4000)),
                },
            },
            14 => Mutation::Truncate { file, length: rng.random_range(0..5000) },
            15 | 16 => {
                let declare = Some(rng.random_range(0..3000));
                Mutation::AddChunk { file, index: rng.random_range(0..3), declare, near }
            }
            17 => Mutation::Link { from: one, to: other },
            18 => Mutation::Exchange { a: one, b: other },
            20..24 => {
                let upload = b"0".to_vec();
                let source = match rng.random_range(0..6) {
                    0 => Source::Empty,
                    1 => Source::Present,
                    2 => Source::Moved { from: other[1..].to_vec() },
                    3 => Source::Parts { upload, digest: Version::digest([]), left_out: vec![] },
                    4 => Source::CopiedParts { upload, file: unnamed, length: 0 },
                    _ => Source::File { file: unnamed, length: rng.random_range(0..3000) },
                };
                let key = match rng.random_range(0..6) {
                    0 => format!("{UPLOADS}/0/").into_bytes(),
                    1 => [&one[1..], b"/"].concat(),
                    _ => one[1..].to_vec(),
                };
                let condition = if rng.random() { Condition::Any } else { Condition::Absent };
                let tag = None;
                let attributes = vec![];
                let trash = rng.random();
                Mutation::PutObject(Box::new(PutObject {
                    bucket,
                    key,
                    source,
                    condition,
                    tag,
                    attributes,
                    trash,
                }))
            }
            24 => {
                let deletions = vec![Deletion::Key { key: one[1..].to_vec(), condition: Condition::Any }];
                Mutation::DeleteObjects(DeleteObjects { bucket, deletions, trash: rng.random() })
            }
            _ => Mutation::FillHole { file, offset: rng.random_range(0..3000), near },
        };
        let before = content(&d.state);
        let reply = d.mutate(mutation.clone());
        if let (
            Mutation::CreateUnnamed { .. } | Mutation::BeginPut { .. },
            MasterReply::AttrAndChunk { attr, .. },
        ) = (&mutation, &reply)
        {
            unnamed = attr.file;
        }
        if code(&reply).is_some() {
            refused += 1;
            traced += usize::from(content(&d.state) != before);
        }
    }
    d.state.check();
    (refused, traced)
}

#[test]
fn a_refused_change_leaves_no_trace() {
    let seed: u64 = rand::random();
    println!("SEED={seed}");
    let (refused, traced) = refusals(seed);
    assert!(refused > 150, "{refused}");
    assert_eq!(traced, 0, "refusals that changed the state, of {refused}");
}

/// Returns how many entries a directory has after its quota refused a new file, and then a restored one, each
/// with a directory for it.
fn entries_after_refusals(rules: u16) -> [u64; 2] {
    let mut d = Driver::at_rules(rules);
    d.servers(&["r1", "r2", "r3"], |_| 0);
    d.mutate(Mutation::Mkdir { path: b"/q".into(), parents: true, mode: 0o755, owner: Owner::default() });
    d.mutate(create("/p", false));
    d.mutate(Mutation::Unlink { path: b"/p".into(), recursive: false, only: ExpectedKind::Anything });
    d.mutate(Mutation::SetQuota { path: b"/q".into(), quota: Quota { entries: Some(1), bytes: None } });
    [create("/q/a/b", true), Mutation::Undelete { path: b"/p".into(), to: b"/q/n/p".into() }].map(|change| {
        assert_eq!(code(&d.mutate(change)), Some(Code::QuotaExceeded));
        d.state.trees().usage_of(b"/q").unwrap().entries
    })
}

#[test]
fn a_change_that_a_quota_refuses_creates_no_directories() {
    assert_eq!(entries_after_refusals(RULES), [0, 0]);
    // Masters replay the log of an earlier version as that version did.
    assert_eq!(entries_after_refusals(2), [1, 1]);
}

#[test]
fn a_label_must_fit_a_rack() {
    let mut d = Driver::new();
    d.servers(&["ssd-1", "ssd-2", "hdd-1"], |_| 0);
    let set = |label: &str| Mutation::SetPolicy {
        path: b"/".into(),
        policy: Policy { label: Some(label.into()), ..Policy::default() },
    };
    let MasterReply::Refused { about, .. } = d.mutate(set("typo")) else { panic!("no rack matches") };
    assert_eq!(about, "no rack begins with typo; there are hdd-1, ssd-1, ssd-2");
    assert_eq!(code(&d.mutate(set("ssd"))), None);
    assert_eq!(code(&d.mutate(set(""))), None);
}

/// Each of six files may grow by a whole chunk. Near the limit, writers have to ask earlier.
#[test]
fn files_grow_in_small_steps_when_a_quota_is_almost_used_up() {
    let mut d = Driver::new();
    d.servers(&["r1", "r2", "r3"], |_| 0);
    d.mutate(Mutation::Mkdir { path: b"/q".into(), parents: true, mode: 0o755, owner: Owner::default() });
    let max = 20 << 20;
    let quota = Quota { entries: None, bytes: Some(max) };
    let mut files = vec![];
    for n in 0..6 {
        let MasterReply::AttrAndChunk { attr, chunk } = d.mutate(create(&format!("/q/{n}"), true)) else {
            panic!()
        };
        let handle = chunk.unwrap().config.handle;
        d.mutate(Mutation::ReportLength { handle, length: 10 });
        assert_eq!(d.state.lookup().attr(attr.file).chunk_bytes, 64 << 20);
        files.push(attr.file);
    }
    d.mutate(Mutation::SetQuota { path: b"/q".into(), quota });
    // Behaves like a writer: fills the last chunk to the length that it was told, then adds another chunk.
    for file in files {
        let most = d.state.lookup().attr(file).chunk_bytes;
        let mut length = 10;
        for index in 1.. {
            length = u64::max(length, most);
            let add = Mutation::AddChunk { file, index, declare: Some(length), near: String::new() };
            let MasterReply::Chunk(chunk) = d.mutate(add) else { break };
            d.mutate(Mutation::ReportLength { handle: chunk.config.handle, length: most });
            length = most;
        }
    }
    let used = d.state.trees().usage_of(b"/q").unwrap().bytes;
    assert!((max - (1 << 20)..=max + (1 << 20)).contains(&used), "{used}");
}

/// The chunks before the last one are full, and the last one must still not be.
#[test]
fn a_long_file_grows_by_at_most_half_of_what_its_quota_has_left() {
    let mut d = Driver::new();
    d.servers(&["r1", "r2", "r3"], |_| 0);
    let MasterReply::AttrAndChunk { attr, .. } = d.mutate(create("/long", true)) else { panic!() };
    let whole = attr.chunk_bytes;
    let quota = Quota { entries: None, bytes: Some(whole + (20 << 20)) };
    d.mutate(Mutation::SetQuota { path: b"/".into(), quota });
    let add = Mutation::AddChunk { file: attr.file, index: 1, declare: Some(whole), near: String::new() };
    let MasterReply::Chunk(last) = d.mutate(add) else { panic!() };
    for length in [10, 1 << 20, 3 << 20] {
        d.mutate(Mutation::ReportLength { handle: last.config.handle, length });
        let most = d.state.lookup().attr(attr.file).chunk_bytes;
        assert!((length..=length + (10 << 20)).contains(&most), "{most} with {length}");
        assert!(!most.is_multiple_of(CHUNK_BYTES_UNIT), "{most} could be a policy's");
    }
}
