//! Checks the wire format against literal bytes, and all decoders against hostile input. `CASES=n` sets the
//! number of random cases.

use bincode::{Decode, Encode};
use common::wire::access::{AccessList, AccessReply, AccessRequest, Applicant, Rights, Role, StoreRight};
use common::wire::chunk_chunk::{Answer, Answers, CopyId, Origin, Peer, WriteOp};
use common::wire::chunk_master::{
    Renewal, RepairInstruction, ReplicaRemoval, StoreReply, StoreRequest, TruncationCursor,
};
use common::wire::client_chunk::{Capability, ClientChunk, ClientChunkReply, LimitedRequest, SegmentRange};
use common::wire::client_master::{
    Attr, ChunkInfo, EntryPlus, FileKind, MasterReply, MasterRequest, Mutation, Quota, QuotaItem, Usage,
};
use common::wire::figures::{StoreFigures, StoreHistory, StoreScrub};
use common::wire::frame::{HEADER_BYTES, Header, Kind, Version};
use common::wire::health::{HealthReport, Problem, Severity};
use common::wire::slow::SlowRequest;
use common::wire::strips::{JobPart, JobRole};
use common::wire::{self, Caller, ChunkConfig, Hello, HelloOk, Late, Message, Piece};
use common::*;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::any::Any;

#[test]
fn the_header_has_just_these_bytes() {
    let header = Header {
        kind: Kind::ClientChunk,
        cluster: ClusterId(0x1122_3344_5566_7788),
        request: 9,
        epoch: 3,
        snapshot: 6,
        body_len: 5,
        payload_len: 4096,
        body_crc: 0xaabb_ccdd,
    };
    let mut golden = vec![];
    golden.extend_from_slice(b"CRN1");
    golden.extend_from_slice(&[2, 0, 40, 0, 0, 0, 0, 0, 5, 0, 0, 0, 0, 16, 0, 0, 0xdd, 0xcc, 0xbb, 0xaa]);
    golden.extend_from_slice(&[0x88, 0x77, 0x66, 0x55, 0x44, 0x33, 0x22, 0x11]);
    golden.extend_from_slice(&[9, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0]);
    golden.extend_from_slice(&[6, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
    golden.extend_from_slice(&checksum::crc32c(&golden).to_le_bytes());
    assert_eq!(header.encode().to_vec(), golden);
    assert_eq!(Header::decode(&header.encode()), Ok(header));
}

#[test]
fn messages_have_just_these_bytes() {
    let read = ClientChunk::Read {
        handle: ChunkHandle(7),
        offset: 4096,
        len: 100,
        stale: false,
        from_disk: Default::default(),
    };
    assert_eq!(wire::encode(&read), [2, 7, 251, 0, 16, 100, 0]);
    let locate = ClientChunk::Locate { handle: ChunkHandle(7), offset: 4096, len: 100 };
    assert_eq!(wire::encode(&locate), [5, 7, 251, 0, 16, 100]);
    let strip = ClientChunk::ReadStrip {
        handle: ChunkHandle(7),
        offset: 4096,
        len: 100,
        from_disk: Default::default(),
    };
    assert_eq!(wire::encode(&strip), [8, 7, 251, 0, 16, 100]);
    let place = SegmentRange { offset: 1, len: 2, segment: 3, block: 4, skip: 5, run: 7, crcs: vec![6] };
    let located = ClientChunkReply::Located { session: SessionId(8), token: 9, len: 2, places: vec![place] };
    assert_eq!(wire::encode(&located), [6, 8, 9, 2, 1, 1, 2, 3, 4, 5, 7, 1, 6]);
    let op = WriteOp {
        origin: Origin { epoch: Epoch(1), incarnation: 2 },
        serial: Serial(3),
        request: RequestId { client: ClientId(4), seq: 5 },
        lowest: 5,
        offset: 6,
        len: 7,
    };
    let piece = Some(Piece { len: 7, crcs: vec![0x0102_0304] });
    let apply = Peer::Apply {
        handle: ChunkHandle(8),
        epoch: Epoch(1),
        op,
        after: Origin { epoch: Epoch(1), incarnation: 1 },
        inline: piece,
        committed: Serial(2),
        create: None,
    };
    assert_eq!(wire::encode(&apply), [2, 8, 1, 1, 2, 3, 4, 5, 5, 6, 7, 1, 1, 1, 7, 1, 252, 4, 3, 2, 1, 2, 0]);
    assert_eq!(wire::encode(&Hello::new(Caller::Store(StoreId(3)))), [1, 3, 2, 2]);
    let store = StoreId(1);
    let session = SessionId(2);
    let figures = StoreFigures::default();
    let with_disk = |scrub, disk| {
        let scrub_and_disk = Late((scrub, Late(disk)));
        wire::encode(&StoreRequest::Figures { store, session, figures, scrub_and_disk })
    };
    let report = |scrub| with_disk(scrub, None);
    let disk = wire::figures::DiskTimes { ops: 2, busy_us: 3, running_us: 4, queued_us: 5 };
    assert_eq!(with_disk(Some(7), Some(disk)), [report(Some(7)), vec![1, 2, 3, 4, 5]].concat());
    assert_eq!(report(None)[1..], [&[1, 2][..], &wire::to_vec(&figures)].concat(), "as in earlier builds");
    assert_eq!(report(Some(7)), [report(None), vec![1, 7]].concat());
    assert_eq!(wire::encode(&Refusal::new(Code::Busy, "x")), [65, 1, b'x']);
}

#[test]
fn lengths_versions_and_kinds_that_are_not_allowed_are_refused_before_anything_is_read() {
    let good = Header {
        kind: Kind::Hello,
        cluster: ClusterId(0),
        request: 0,
        epoch: 0,
        snapshot: 0,
        body_len: 10,
        payload_len: 0,
        body_crc: 0,
    };
    let with = |change: &dyn Fn(&mut [u8])| {
        let mut bytes = good.encode();
        change(&mut bytes);
        let crc = checksum::crc32c(&bytes[..60]);
        bytes[60..].copy_from_slice(&crc.to_le_bytes());
        Header::decode(&bytes)
    };
    assert_eq!(with(&|_| {}), Ok(good));
    assert_eq!(with(&|b| b[0] = 0), Err(Code::BadFrame));
    assert_eq!(with(&|b| b[4] = 1), Err(Code::UnknownVersion), "an earlier one");
    assert_eq!(with(&|b| b[4] = 3), Err(Code::UnknownVersion), "a later one");
    assert_eq!(with(&|b| b[6] = 99), Err(Code::Unexpected));
    assert_eq!(with(&|b| b[8] = 1), Err(Code::BadFrame), "flags");
    assert_eq!(with(&|b| b[15] = 0x7f), Err(Code::TooLong), "body");
    assert_eq!(with(&|b| b[16] = 1), Err(Code::TooLong), "payload of a kind that has none");
    assert_eq!(with(&|b| b[57] = 1), Err(Code::BadFrame), "reserved");
    let mut flipped = good.encode();
    flipped[30] ^= 1;
    assert_eq!(Header::decode(&flipped), Err(Code::BadFrame));
}

fn cases() -> u64 {
    std::env::var("CASES").ok().and_then(|v| v.parse().ok()).unwrap_or(20_000)
}

/// Whether bytes after this message would be a late field that this build knows.
fn lacks_late_field(message: &dyn Any) -> bool {
    if let Some(StoreReply::RenewedSince { late, .. } | StoreReply::RenewedAccess { late, .. }) =
        message.downcast_ref()
    {
        return late.0.fences_and_table.0.1.0.is_none();
    }
    if let Some(ClientChunk::Read { from_disk, .. } | ClientChunk::ReadStrip { from_disk, .. }) =
        message.downcast_ref()
    {
        return !from_disk.0;
    }
    if let Some(LimitedRequest { request, .. }) = message.downcast_ref() {
        return lacks_late_field(request);
    }
    if let Some(MasterRequest::Activity(activity)) = message.downcast_ref() {
        return activity.waits == Late::default();
    }
    match message.downcast_ref() {
        Some(StoreRequest::HeartbeatSince { late, .. } | StoreRequest::HeartbeatAccess { late, .. }) => {
            late.0.fences_and_table.0.1.0.is_none()
        }
        other => matches!(other, Some(StoreRequest::Figures { scrub_and_disk: Late((_, Late(None))), .. })),
    }
}

/// Decodes random and mutated bytes. The result is an error, or a message that can be encoded and decoded
/// again. Bytes after all its fields never make it another one.
fn hostile<M: Message + PartialEq + std::fmt::Debug + 'static>(seeds: &[Vec<u8>]) {
    let mut rng = StdRng::seed_from_u64(11);
    println!("seed 11, {} cases of {:?}", cases(), M::KIND);
    for _ in 0..cases() {
        let mut bytes = match rng.random_range(0..3) {
            0 => (0..rng.random_range(0..80)).map(|_| rng.random()).collect(),
            _ => seeds[rng.random_range(0..seeds.len())].clone(),
        };
        for _ in 0..rng.random_range(0..4) {
            if bytes.is_empty() {
                break;
            }
            let at = rng.random_range(0..bytes.len());
            match rng.random_range(0..4) {
                0 => bytes[at] = rng.random(),
                1 => bytes[at] = [251, 252, 253, 254, 255][rng.random_range(0..5)],
                2 => bytes.truncate(at),
                _ => bytes.insert(at, rng.random()),
            }
        }
        if let Ok(message) = wire::decode::<M>(&bytes) {
            let again = wire::encode(&message);
            assert_eq!(wire::decode::<M>(&again).as_ref(), Ok(&message));
            if lacks_late_field(&message) {
                continue;
            }
            let longer = [again, vec![rng.random(); rng.random_range(1..4)]].concat();
            let expected = message.can_gain_fields().then_some(message);
            assert_eq!(wire::decode::<M>(&longer).ok(), expected);
        }
    }
}

#[test]
fn hostile_bodies_do_no_harm() {
    let request = RequestId { client: ClientId(1), seq: 1 };
    let piece = Piece::of(&[1; 5000]);
    let ranges: LockRanges = [LockRange::ALL].into_iter().collect();
    let of = Lockable { file: FileId(9), flock: true };
    let config = ChunkConfig {
        handle: ChunkHandle(7),
        epoch: Epoch(3),
        primary: StoreId(1),
        members: vec![StoreId(1), StoreId(2)],
        sealed: Some(9),
        wait_ms: 4,
    };
    let chunk = ChunkInfo { index: 1, length: 9, config: config.clone(), start: 64 };
    let attr = Attr {
        file: FileId(5),
        kind: FileKind::File,
        mode: 0o644,
        uid: 1,
        gid: 2,
        mtime_ns: -1,
        length: 9,
        count: 1,
        open: Some(ChunkHandle(7)),
        target: vec![],
        chunk_bytes: 64 << 20,
        atime_ns: 3,
        ctime_ns: 4,
        links: 1,
        device: 0,
    };
    let looked = EntryPlus { name: b"n".to_vec(), attr, chunk: Some(chunk), has_xattrs: true };
    let rights = Rights { root: FileId::ROOT, write: true, admin: false };
    let client = Role::Client { rights, ms: Some(9) };
    let applicant = |role| Applicant { key: PublicKey([7; 32]), role, name: "host".into() };
    let key = PublicKey([7; 32]);
    let server = Principal::Server(ServerId(2));
    let unclaim = Mutation::Unclaim { holder: ClientId(3), of, keep: ranges.clone(), recalled: true };
    let figures = StoreFigures { reads: 1 << 40, read_us: [9; 16], ..StoreFigures::default() };
    let history = StoreHistory { store: StoreId(1), samples: vec![(5, figures)] };
    let scrub = StoreScrub { store: StoreId(1), scrubbed_ms: 5, period_ms: 1 << 30, per_mille: Some(999) };
    let usage = Usage { entries: 1, bytes: 1 << 40, quota: Quota { entries: Some(2), bytes: None } };
    hostile::<Hello>(&[wire::encode(&Hello::new(Caller::Client))]);
    hostile::<HelloOk>(&[wire::encode(&HelloOk { cluster: ClusterId(1), version: 1 })]);
    hostile::<Refusal>(&[wire::encode(&Refusal::new(Code::Busy, "about"))]);
    hostile::<MasterRequest>(&[
        wire::encode(&MasterRequest::Stat { path: b"/a/b".to_vec() }),
        wire::encode(&MasterRequest::List { path: b"/".to_vec(), after: vec![1, 2], limit: 9 }),
        wire::encode(&MasterRequest::ListPlus { path: b"/".to_vec(), after: vec![1, 2], limit: 9 }),
        wire::encode(&MasterRequest::Mutate { request, lowest: 1, mutation: unclaim }),
        wire::encode(&MasterRequest::Access(AccessRequest::Admit { applicant: applicant(client) })),
        wire::encode(&MasterRequest::Access(AccessRequest::Join {
            secret: Secret(vec![5; 16]),
            applicant: applicant(Role::Server { stores: vec![1, 2] }),
        })),
    ]);
    hostile::<MasterReply>(&[
        wire::encode(&MasterReply::refused(Code::NotFound, "x")),
        wire::encode(&MasterReply::Claimed { ranges, wide: true }),
        wire::encode(&MasterReply::Clone { of: config.clone(), to: config.clone() }),
        wire::encode(&MasterReply::EntriesPlus { entries: vec![looked], more: true }),
        wire::encode(&MasterReply::Backup(vec![7; 100])),
        wire::encode(&MasterReply::Figures(vec![history])),
        wire::encode(&MasterReply::Scrubs(vec![scrub])),
        wire::encode(&MasterReply::Quotas(vec![QuotaItem {
            directory: FileId(5),
            path: b"/q".into(),
            usage,
        }])),
        wire::encode(&MasterReply::Version("0.1.0".into())),
        wire::encode(&MasterReply::Access(AccessReply::Certificate {
            who: server,
            der: vec![7; 100],
            authorities: vec![key],
        })),
        wire::encode(&MasterReply::Limited {
            reply: wire::encode(&MasterReply::Done),
            capabilities: vec![(ChunkHandle(7), StoreId(1), Capability([7; 16]))],
        }),
        wire::encode(&MasterReply::HealthReport(HealthReport {
            problems: vec![Problem {
                code: "ONE_REPLICA".into(),
                severity: Severity::Critical,
                items: vec!["/a".into()],
                count: 1,
                ms: 2,
                remedy: "Start cs1.".into(),
            }],
            chunks: vec![(3, 1, 1)],
            usable_free: 9,
        })),
    ]);
    let store = StoreId(1);
    let handle = config.handle;
    let epoch = config.epoch;
    hostile::<StoreRequest>(&[
        wire::encode(&StoreRequest::Exited { uuid: 1, incarnation: 2 }),
        wire::encode(&StoreRequest::Corrupt { store, handle, epoch }),
        wire::encode(&StoreRequest::Join { store, handle, epoch, replica: StoreId(3), attempt: 5 }),
        wire::encode(&StoreRequest::Fork { store, handle, epoch }),
        wire::encode(&StoreRequest::Forked { store, handle, epoch, to: ChunkHandle(8), length: 9 }),
        wire::encode(&StoreRequest::Figures {
            store,
            session: SessionId(3),
            figures,
            scrub_and_disk: Late((Some(999), Late(Some(Default::default())))),
        }),
    ]);
    let renewal = Renewal {
        session_ms: 2200,
        removals: vec![ReplicaRemoval { handle, epoch, discard: true }],
        repairs: vec![RepairInstruction { config: config.clone(), attempt: 5 }],
        table: 3,
        stores: None,
        snapshot: 6,
        next_chunk: ChunkHandle(9),
    };
    hostile::<StoreReply>(&[
        wire::encode(&StoreReply::Lapsed),
        wire::encode(&StoreReply::RenewedSince {
            renewal: renewal.clone(),
            heard: TruncationCursor { term: 7, number: 1 },
            truncated: Some(vec![ChunkHandle(8)]),
            late: Late(wire::chunk_master::RenewalExtras {
                fences_and_table: Late((
                    vec![common::fence::Fence { number: 1, last_id: common::ClientId(9) }],
                    Late(Some(wire::chunk_master::store_table::TableUpdate {
                        stores: vec![],
                        forgotten: vec![StoreId(2)],
                        page: Some(StoreId(0)),
                        cursor: Default::default(),
                        has_more: true,
                    })),
                )),
                jobs: vec![JobPart {
                    handle: ChunkHandle(8),
                    epoch: common::Epoch(3),
                    role: JobRole::Witness { code: common::ErasureCode::ALL[2] },
                }],
            }),
        }),
        wire::encode(&StoreReply::Fork { to: Some(config.clone()), snapshot: 6 }),
        wire::encode(&StoreReply::RenewedAccess {
            renewal,
            heard: TruncationCursor { term: 7, number: 1 },
            truncated: None,
            late: Default::default(),
            access: Some(AccessList {
                version: 3,
                is_permissive: true,
                clients: vec![
                    (ClientNumber(1), StoreRight::Write),
                    (ClientNumber(2), StoreRight::Capability),
                ],
                removed: vec![ServerId(2)],
                removed_masters: vec![3],
                keys: vec![(1, Secret(vec![7; 32]))],
            }),
        }),
    ]);
    let push = ClientChunk::Push {
        request,
        handle: ChunkHandle(1),
        index: 0,
        total: 5000,
        chain: vec![StoreId(1), StoreId(2)],
        piece: piece.clone(),
    };
    hostile::<ClientChunk>(&[wire::encode(&push)]);
    let limited = LimitedRequest { capability: Capability([7; 16]), request: push };
    assert_eq!(wire::encode(&limited)[..16], [7; 16], "the capability is 16 bytes in front of the request");
    hostile::<LimitedRequest>(&[wire::encode(&limited)]);
    let place =
        SegmentRange { offset: 1, len: 5, segment: 2, block: 300, skip: 4, run: 5000, crcs: vec![7, 8] };
    let located = ClientChunkReply::Located {
        session: SessionId(3),
        token: 1 << 40,
        len: 9,
        places: vec![place.clone(), place],
    };
    hostile::<ClientChunkReply>(&[
        wire::encode(&ClientChunkReply::Data { pieces: vec![piece.clone()] }),
        wire::encode(&located),
    ]);
    let copy = CopyId { handle, epoch, attempt: 5 };
    let answer = Answer { seq: 1, offset: 2, len: 3, serial: Serial(4) };
    let answers = vec![Answers { client: ClientId(1), lowest: 1, answers: vec![answer] }];
    let committed = (Origin { epoch, incarnation: 2 }, Serial(4));
    hostile::<Peer>(&[
        wire::encode(&Peer::PieceStaged { request, index: 1, refused: Some(Code::Busy) }),
        wire::encode(&Peer::Copy { copy, nonce: 1, since: Serial(3), from: 4096, is_last_round: true }),
        wire::encode(&Peer::CopyData { copy, nonce: 1, piece: Some((0, piece)), committed, length: 5000 }),
        wire::encode(&Peer::CopyAnswers { copy, nonce: 2, after: Some(ClientId(1)) }),
        wire::encode(&Peer::CopiedAnswers { copy, nonce: 2, answers, more: false }),
        wire::encode(&Peer::Copied { copy, point: committed }),
        wire::encode(&Peer::CopyRefused { copy, code: Code::StaleEpoch }),
        wire::encode(&Peer::Fork { handle, epoch, point: committed, config }),
        wire::encode(&Peer::Forked { handle, epoch, to: ChunkHandle(8) }),
        wire::encode(&Peer::Pace(wire::chunk_chunk::Pace::default())),
        wire::encode(&Peer::SlowStore { suspect: StoreId(2) }),
        wire::encode(&Peer::LastRecord { handle, nonce: 3, last: Some(committed) }),
    ]);
}

#[test]
fn hostile_reports_of_slow_requests_do_no_harm() {
    let slow = SlowRequest {
        store: Some(StoreId(3)),
        kind: "Write".into(),
        request: Some(RequestId { client: ClientId(7), seq: 9 }),
        file: None,
        chunk: Some(ChunkHandle(5)),
        ago_ms: 1 << 40,
        steps: vec![("answered".into(), 250_000)],
    };
    let requests = vec![slow.clone()];
    hostile::<StoreRequest>(&[wire::encode(&StoreRequest::SlowRequests { store: StoreId(3), requests })]);
    hostile::<MasterReply>(&[wire::encode(&MasterReply::SlowRequests(vec![slow.clone()]))]);
    assert!(!slow.is_too_long());
    assert!(SlowRequest { kind: "W".repeat(65), ..slow.clone() }.is_too_long());
    assert!(SlowRequest { steps: vec![(String::new(), 0); 17], ..slow }.is_too_long());
}

#[test]
fn hostile_messages_about_objects_do_no_harm() {
    use common::wire::objects::*;
    let bucket = BucketRef { path: b"@f7/b".to_vec(), s3_key: Some(ClientNumber(3)) };
    let key = b"a/b".to_vec();
    let version = Version { file: FileId(9), ctime_ns: -1, length: 5 };
    let tag = Some(ContentTag { md5: [7; 16], parts: 2, crc: Crc::Crc64Nvme(1 << 60) });
    let put = PutObject {
        bucket: bucket.clone(),
        key: key.clone(),
        source: Source::Parts { upload: b"u".to_vec(), digest: 1 << 100, left_out: vec![FileId(8)] },
        condition: Condition::Is(version),
        tag,
        attributes: vec![(b"user.s3.a".to_vec(), vec![1])],
        trash: true,
    };
    let deletions =
        vec![Deletion::Key { key: key.clone(), condition: Condition::Absent }, Deletion::Unnamed(FileId(8))];
    let delete = DeleteObjects { bucket: bucket.clone(), deletions, trash: false };
    let list =
        ListObjects { bucket: bucket.clone(), prefix: vec![], after: key.clone(), delimited: true, limit: 9 };
    let request = RequestId { client: ClientId(1), seq: 1 };
    let change = |mutation| wire::encode(&MasterRequest::Mutate { request, lowest: 1, mutation });
    hostile::<MasterRequest>(&[
        change(Mutation::PutObject(Box::new(put))),
        change(Mutation::DeleteObjects(delete)),
        wire::encode(&MasterRequest::ListObjects(list)),
        wire::encode(&MasterRequest::StatObject(StatObject { bucket, key: key.clone(), to_write: true })),
    ]);
    let items =
        vec![Listed { key: "a/".into(), is_prefix: true, info: ObjectInfo { version, mtime_ns: 3, tag } }];
    hostile::<MasterReply>(&[
        wire::encode(&MasterReply::Object(ObjectReply::Page(ObjectPage { items, next: Some(key) }))),
        wire::encode(&MasterReply::Object(ObjectReply::Deleted(vec![None, Some(Code::NoUpload)]))),
    ]);
}

#[test]
fn hostile_headers_do_no_harm() {
    let mut rng = StdRng::seed_from_u64(5);
    for _ in 0..cases() {
        let mut bytes = [0u8; HEADER_BYTES];
        rng.fill(&mut bytes[..]);
        if rng.random_bool(0.7) {
            bytes[..4].copy_from_slice(b"CRN1");
            bytes[4..6].copy_from_slice(&(Version::CURRENT as u16).to_le_bytes());
            let crc = checksum::crc32c(&bytes[..60]);
            bytes[60..].copy_from_slice(&crc.to_le_bytes());
        }
        if let Ok(header) = Header::decode(&bytes) {
            assert!(header.body_len as usize <= header.kind.body_bytes_max());
            assert!(header.payload_len as usize <= header.kind.payload_bytes_max());
        }
    }
}

#[test]
fn a_huge_length_in_a_small_body_allocates_nothing() {
    // A list of 2^60 entries, encoded in nine bytes.
    let mut body = vec![0u8, 1];
    body.extend_from_slice(&[253, 0, 0, 0, 0, 0, 0, 0, 16]);
    assert_eq!(wire::decode::<ClientChunkReply>(&[3, 253, 0, 0, 0, 0, 0, 0, 0, 16]), Err(Code::BadBody));
    assert!(wire::decode::<MasterRequest>(&body).is_err());
}

/// One message in three builds.
#[derive(Debug, PartialEq, Encode, Decode)]
struct Growing<T> {
    first: u8,
    late: T,
}
type Original = Growing<()>;
type Second = Growing<Late<u32>>;
type Third = Growing<Late<(u32, Late<String>)>>;

impl<T: Encode + Decode<()>> Message for Growing<T> {
    const KIND: Kind = Kind::MasterReply;
}

#[test]
fn each_build_reads_the_late_fields_that_it_knows_and_defaults_are_not_sent() {
    let cases: [(u32, &str, &[u8]); 4] =
        [(0, "", &[7]), (300, "", &[7, 251, 44, 1]), (0, "x", &[7, 0, 1, b'x']), (5, "x", &[7, 5, 1, b'x'])];
    for (number, text, bytes) in cases {
        let third = Third { first: 7, late: Late((number, Late(text.into()))) };
        assert_eq!(wire::encode(&third), bytes);
        assert_eq!(wire::decode(bytes), Ok(third));
        let second = Second { first: 7, late: Late(number) };
        let without_text = Third { first: 7, late: Late((number, Late::default())) };
        assert_eq!(wire::decode(&wire::encode(&second)), Ok(without_text));
        assert_eq!(wire::decode(bytes), Ok(second));
        assert_eq!(wire::decode(bytes), Ok(Original { first: 7, late: () }));
    }
}

#[test]
fn a_late_field_that_is_cut_off_is_not_taken_for_absent() {
    assert_eq!(wire::decode::<Second>(&[7, 251, 44]), Err(Code::BadBody));
    assert_eq!(wire::decode::<Third>(&[7, 5, 2, b'x']), Err(Code::BadBody));
    assert_eq!(wire::decode::<Third>(&[7, 5, 253, 0, 0, 0, 0, 0, 0, 0, 16]), Err(Code::BadBody));
}

#[test]
fn extra_bytes_are_refused_after_changes_requests_about_access_and_stored_values() {
    let longer = |request: &MasterRequest| [wire::encode(request), vec![1]].concat();
    let stat = MasterRequest::Stat { path: b"/a".to_vec() };
    assert_eq!(wire::decode(&longer(&stat)).as_ref(), Ok(&stat));
    assert_eq!(wire::from_slice::<MasterRequest>(&longer(&stat)), Err(Code::BadBody));
    let change =
        MasterRequest::Mutate { request: RequestId::default(), lowest: 1, mutation: Mutation::EndClient };
    for request in [change, MasterRequest::Access(AccessRequest::Rotate)] {
        assert_eq!(wire::decode::<MasterRequest>(&longer(&request)), Err(Code::BadBody), "{request:?}");
    }
    let mut padded = wire::encode(&stat);
    padded.resize(Kind::MasterRequest.body_bytes_max() + 1, 0);
    assert_eq!(wire::decode::<MasterRequest>(&padded), Err(Code::TooLong));
}

#[test]
fn conditions_nest_only_as_epochs_within_a_holder() {
    use common::wire::client_master::Condition;
    let timed = |change: Mutation| change.only_if(Condition::Before(7));
    let once = timed(Mutation::EndClient);
    assert_eq!(wire::from_slice::<Mutation>(&wire::to_vec(&once)).ok(), Some(once.clone()));
    let twice = wire::to_vec(&timed(once));
    assert!(wire::from_slice::<Mutation>(&twice).is_err());
    let long_form = [&twice[..3], &[251, twice[3], 0], &twice[4..]].concat();
    assert!(wire::from_slice::<Mutation>(&long_form).is_err());

    let holder = Condition::Holder(ClientId(7));
    let epochs = Condition::Epochs([].into_iter().collect());
    let decodes = |from_within: &[Condition]| {
        let change = from_within.iter().copied().fold(Mutation::EndClient, Mutation::only_if);
        wire::from_slice::<Mutation>(&wire::to_vec(&change)).ok() == Some(change)
    };
    let rights =
        Condition::Rights(wire::client_master::AssumedRights { file: FileId(2), owner: Some(1), mode: None });
    assert!(decodes(&[rights, holder]) && !decodes(&[rights, rights, holder]));
    assert!(decodes(&[holder]) && decodes(&[epochs, holder]));
    assert!(
        !decodes(&[holder, holder]) && !decodes(&[holder, epochs]) && !decodes(&[epochs, epochs, holder])
    );
}
