use super::*;
use common::wire::client_master::{Attr, FileKind};

const MOUNT: ClientId = ClientId(7);
const DIRECTORY: FileId = FileId(2);
const FILE: FileId = FileId(3);
const MAY: MayCache = MayCache { name: true, attr: Some(DIRECTORY), is_hot: false };

fn at(ms: u64) -> Time {
    Time(0) + Span::from_ms(5000 + ms)
}

fn known(file: FileId, read_ns: u64) -> CachedInode {
    let attr = Attr {
        file,
        kind: FileKind::File,
        mode: 0o644,
        uid: 0,
        gid: 0,
        mtime_ns: 0,
        length: 0,
        count: 0,
        open: None,
        target: vec![],
        chunk_bytes: 0,
        atime_ns: 0,
        ctime_ns: 0,
        links: 1,
        device: 0,
    };
    CachedInode { attr, chunk: None, lacks_xattrs: true, read_ns }
}

/// A mount that has a lease from 0 to 380 ms, and the name `a` in its cache.
fn names() -> CachedNames {
    let mut names = CachedNames::new(MOUNT);
    names.begin_lookup(at(0));
    let begin = names.next_request(at(0)).unwrap();
    let lease = CacheLease { mount: MOUNT, term: 1, number: 1 };
    let left_ns = LEASE_DURATION.0;
    names.on_lease_reply(
        at(9),
        at(0),
        &begin,
        &CacheReply::Begun { lease, left_ns, known_ns: 5, forget: Some(vec![]) },
    );
    answer(&mut names, 10, b"a", Some(FILE), 5);
    names
}

/// The masters have answered a lookup with what was there at this log time.
fn answer(names: &mut CachedNames, ms: u64, name: &[u8], file: Option<FileId>, read_ns: u64) {
    let pending = names.begin_lookup(at(ms));
    let known = file.map(|file| known(file, read_ns));
    names.on_lookup_reply(
        at(ms),
        &pending,
        DIRECTORY,
        Some(name),
        LookupReply { inode: known, read_ns, may_cache: MAY },
    );
}

/// The kernel gets an answer, and may use it for this time.
fn on_kernel_reply(names: &mut CachedNames, ms: u64, name: &[u8]) -> KernelTimes {
    match names.look_up(at(ms), DIRECTORY, name) {
        NameLookup::Found(inode) => names.on_kernel_reply(at(ms), Some((DIRECTORY, name)), Some(inode), 5),
        NameLookup::Absent => names.on_kernel_reply(at(ms), Some((DIRECTORY, name)), None, 0),
        NameLookup::Unknown => KernelTimes::default(),
    }
}

fn poll(names: &mut CachedNames, ms: u64) -> CachePoll {
    match names.next_request(at(ms)) {
        Some(CacheRequest::Poll(poll)) => poll,
        other => panic!("{other:?}"),
    }
}

/// Delivers an invalidation that the masters sent at log time 6.
fn receive(names: &mut CachedNames, ms: u64, drop: CacheDrop) -> Vec<KernelInvalidation> {
    let request = CacheRequest::Poll(poll(names, ms));
    let reply =
        CacheReply::Renewed { left_ns: LEASE_DURATION.0, known_ns: 6, directories: 100, drops: vec![drop] };
    names.on_lease_reply(at(ms), at(ms), &request, &reply)
}

fn drop_name(names: &mut CachedNames, ms: u64, number: u64, name: &[u8]) -> Vec<KernelInvalidation> {
    let directory = DIRECTORY;
    let name = Some(name.to_vec());
    let inode = Some(FILE);
    let drop =
        CacheDrop { number, sent_ns: 6, directory, name, inode, is_all: false, is_hot: false, own: None };
    receive(names, ms, drop)
}

#[test]
fn the_kernel_may_use_an_answer_until_shortly_before_the_end_of_the_lease() {
    let mut names = names();
    let span = Span::from_ms(380 - 100 - CACHE_ANSWER_MS);
    assert_eq!(on_kernel_reply(&mut names, 100, b"a"), KernelTimes { name: span, attr: span });
    assert_eq!(on_kernel_reply(&mut names, 379, b"a"), KernelTimes::default());
    assert_eq!(names.look_up(at(379), DIRECTORY, b"a"), NameLookup::Found(FILE));
    assert_eq!(names.look_up(at(380), DIRECTORY, b"a"), NameLookup::Unknown);
}

#[test]
fn a_drop_is_confirmed_when_the_kernel_has_carried_it_out() {
    let mut names = names();
    on_kernel_reply(&mut names, 20, b"a");
    let drops = drop_name(&mut names, 20, 1, b"a");
    assert_eq!(drops[0].names, [(DIRECTORY, b"a".to_vec())]);
    assert_eq!(drops[0].inodes, [(FILE, at(70))]);
    assert_eq!(names.look_up(at(21), DIRECTORY, b"a"), NameLookup::Unknown);
    assert_eq!((poll(&mut names, 22).received, poll(&mut names, 22).unfinished), (1, vec![1]));
    names.on_invalidated(&drops[0]);
    assert_eq!(poll(&mut names, 23).unfinished, []);
    let again = &drop_name(&mut names, 24, 2, b"a")[0];
    assert!(again.names.is_empty() && again.inodes.is_empty(), "the kernel does not know it any more");
}

#[test]
fn what_a_slow_program_may_have_got_late_is_dropped_after_its_time() {
    let mut names = names();
    on_kernel_reply(&mut names, 20, b"a");
    drop_name(&mut names, 300, 1, b"b");
    let drop = drop_name(&mut names, 600, 2, b"a").remove(0);
    assert_eq!((drop.names, drop.expired), (vec![], vec![(DIRECTORY, b"a".to_vec())]));
}

#[test]
fn an_answer_that_can_be_older_than_a_change_is_not_cached() {
    let mut names = names();
    drop_name(&mut names, 21, 1, b"b");
    answer(&mut names, 22, b"b", None, 6);
    assert_eq!(names.look_up(at(23), DIRECTORY, b"b"), NameLookup::Unknown);
    answer(&mut names, 24, b"b", None, 7);
    assert_eq!(names.look_up(at(25), DIRECTORY, b"b"), NameLookup::Absent);
    // The kernel gets an answer that was on its way when the name was dropped.
    let times = names.on_kernel_reply(at(26), Some((DIRECTORY, b"b")), Some(FILE), 5);
    assert_eq!(times, KernelTimes::default());
}

#[test]
fn names_that_a_program_here_changes_are_answered_by_the_masters() {
    let mut names = names();
    let change = names.begin_change(at(20), vec![(DIRECTORY, b"a".to_vec())], vec![]);
    assert_eq!(names.look_up(at(21), DIRECTORY, b"a"), NameLookup::Unknown);
    let after = vec![SeenAfter { place: (DIRECTORY, Some(b"a".to_vec())), found: None, may: MAY }];
    let seen = ChangeSeen { changed: Some(vec![(FILE, None)]), after };
    names.end_change(at(30), change, Some(ChangeOutcome { effects: seen, read_ns: 7 }));
    assert_eq!(names.look_up(at(31), DIRECTORY, b"a"), NameLookup::Absent);
    let change = names.begin_change(at(40), vec![(DIRECTORY, b"a".to_vec())], vec![]);
    names.end_change(at(50), change, None);
    assert_eq!(names.look_up(at(51), DIRECTORY, b"a"), NameLookup::Unknown);
    assert!(!poll(&mut names, 52).renews, "it could be carried out much later");
}

#[test]
fn a_mount_that_no_program_uses_listens_until_its_lease_is_over() {
    let mut names = names();
    for ms in [300, 600, 900] {
        let request = CacheRequest::Poll(poll(&mut names, ms));
        let reply =
            CacheReply::Renewed { left_ns: LEASE_DURATION.0, known_ns: 6, directories: 100, drops: vec![] };
        names.on_lease_reply(at(ms + 1), at(ms), &request, &reply);
    }
    assert!(poll(&mut names, 1009).renews && !poll(&mut names, 1010).renews);
    assert_eq!(names.next_request(at(1280)), None);
    names.look_up(at(5000), DIRECTORY, b"a");
    let Some(CacheRequest::Begin(begin)) = names.next_request(at(5000)) else { panic!("it is used again") };
    assert_eq!((begin.attempt, begin.known_ns, &begin.directories[..]), (2, 6, &[DIRECTORY][..]));
}

#[test]
fn what_a_listing_lacks_does_not_exist() {
    let mut names = names();
    let page = |names: &mut CachedNames, after: &[u8], entries: &[(&[u8], u64)], more, read_ns| {
        let pending = names.begin_lookup(at(20));
        let entries: Vec<(Vec<u8>, CachedInode)> =
            entries.iter().map(|(name, file)| (name.to_vec(), known(FileId(*file), read_ns))).collect();
        let page = ListingPage { after, entries: &entries, has_more: more, read_ns, may_cache: MAY };
        names.on_listing_page(at(20), &pending, DIRECTORY, page);
    };
    let look_up =
        |names: &mut CachedNames| [b"a", b"b", b"d", b"e"].map(|name| names.look_up(at(21), DIRECTORY, name));
    let unknown = NameLookup::Unknown;
    let nowhere = NameLookup::Absent;

    page(&mut names, b"", &[(b"b", 10), (b"c", 11)], true, 6);
    assert_eq!(look_up(&mut names), [nowhere, NameLookup::Found(FileId(10)), unknown, unknown]);

    // Others change names. A page that was read before that does not tell anything about them.
    drop_name(&mut names, 21, 1, b"b");
    drop_name(&mut names, 21, 2, b"e");
    page(&mut names, b"c", &[(b"d", 12)], false, 6);
    assert_eq!(look_up(&mut names), [nowhere, unknown, NameLookup::Found(FileId(12)), unknown]);

    page(&mut names, b"", &[(b"e", 13)], false, 7);
    assert_eq!(look_up(&mut names), [nowhere, nowhere, nowhere, NameLookup::Found(FileId(13))]);
    assert_eq!(names.look_up(at(21), DIRECTORY, SNAPSHOT_DIR), unknown, "no listing contains it");
}

#[test]
fn a_directory_that_another_client_gets_is_dropped_with_everything_in_it() {
    let mut names = names();
    on_kernel_reply(&mut names, 20, b"a");
    let pending = names.begin_lookup(at(20));
    let directory = DIRECTORY;
    let name = None;
    let inode = None;
    let drop =
        CacheDrop { number: 1, sent_ns: 6, directory, name, inode, is_all: true, is_hot: false, own: None };

    let drops = receive(&mut names, 21, drop);
    assert_eq!((&drops[0].expired[..], drops[0].inodes.len()), (&[(DIRECTORY, b"a".to_vec())][..], 1));
    assert_eq!((drops[0].names.len(), drops[0].expire_from), (0, at(70)), "the name stays right");

    names.on_lookup_reply(
        at(22),
        &pending,
        DIRECTORY,
        Some(b"a"),
        LookupReply { inode: None, read_ns: 9, may_cache: MAY },
    );
    assert_eq!(
        names.look_up(at(23), DIRECTORY, b"a"),
        NameLookup::Unknown,
        "the masters would not tell of changes"
    );
}

#[test]
fn an_answer_that_was_on_its_way_when_a_directory_became_hot_is_not_cached() {
    let mut names = names();
    let pending = names.begin_lookup(at(20));
    let directory = DIRECTORY;
    let name = Some(b"b".to_vec());
    let drop = CacheDrop {
        number: 1,
        sent_ns: 6,
        directory,
        name,
        inode: None,
        is_all: false,
        is_hot: true,
        own: None,
    };

    receive(&mut names, 21, drop);
    names.on_lookup_reply(
        at(22),
        &pending,
        DIRECTORY,
        Some(b"job"),
        LookupReply { inode: None, read_ns: 5, may_cache: MAY },
    );
    assert_eq!(
        names.look_up(at(23), DIRECTORY, b"job"),
        NameLookup::Unknown,
        "nobody tells when it is created"
    );
}

#[test]
fn two_names_that_are_exchanged_can_be_used_as_long_as_either() {
    let mut names = names();
    on_kernel_reply(&mut names, 20, b"a");
    // The lease is extended, and the kernel may use `b` for longer than `a`.
    drop_name(&mut names, 100, 1, b"c");
    answer(&mut names, 110, b"b", Some(FILE), 7);
    on_kernel_reply(&mut names, 110, b"b");
    let a = (DIRECTORY, b"a".to_vec());
    let b = (DIRECTORY, b"b".to_vec());
    names.on_renamed(at(120), &a, &b);
    names.on_renamed(at(120), &b, &a);
    assert_eq!(drop_name(&mut names, 400, 2, b"a")[0].names, [a]);
}

#[test]
fn a_drop_under_an_earlier_lease_confirms_none_of_the_present_one() {
    let mut names = names();
    on_kernel_reply(&mut names, 20, b"a");
    let old = drop_name(&mut names, 20, 1, b"a").remove(0);
    names.begin_lookup(at(900));
    let begin = names.next_request(at(900)).unwrap();
    let lease = CacheLease { mount: MOUNT, term: 1, number: 2 };
    let reply = CacheReply::Begun { lease, left_ns: LEASE_DURATION.0, known_ns: 6, forget: Some(vec![]) };
    names.on_lease_reply(at(901), at(900), &begin, &reply);
    drop_name(&mut names, 910, 1, b"a");
    names.on_invalidated(&old);
    assert_eq!(poll(&mut names, 911).unfinished, [1]);
}

#[test]
fn a_name_that_is_too_long_is_not_absent_from_a_listed_directory() {
    let mut names = names();
    let pending = names.begin_lookup(at(20));
    let entries = &[(b"a".to_vec(), known(FILE, 5))];
    let page = ListingPage { after: b"", entries, has_more: false, read_ns: 5, may_cache: MAY };
    names.on_listing_page(at(20), &pending, DIRECTORY, page);
    assert_eq!(names.look_up(at(20), DIRECTORY, &[b'x'; 255]), NameLookup::Absent);
    assert_eq!(names.look_up(at(20), DIRECTORY, &[b'x'; 256]), NameLookup::Unknown);
}

#[test]
fn there_are_bounds() {
    let mut names = names();
    for n in 0..300_000_u64 {
        answer(&mut names, 20, &n.to_le_bytes(), None, 6);
    }
    let look_up = |names: &mut CachedNames, n: u64| names.look_up(at(20), DIRECTORY, &n.to_le_bytes());
    assert_eq!(
        (look_up(&mut names, 0), look_up(&mut names, 299_999)),
        (NameLookup::Unknown, NameLookup::Absent)
    );
}
