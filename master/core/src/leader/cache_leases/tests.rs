use super::*;
use crate::{Command, LogCommand, RULES};
use common::RequestId;
use common::wire::client_master::{ExpectedKind, Mutation, Owner};

const A: ClientId = ClientId(10);
const B: ClientId = ClientId(11);
const OTHER: ClientId = ClientId(1);

fn at(ms: u64) -> Time {
    Time(0) + Span::from_ms(10_000 + ms)
}

/// The masters' state with a directory `/d`, in which two mounts can cache names.
struct Masters {
    state: Metadata,
    caches: CacheLeases,
    requests: u64,
    directory: FileId,
}

impl Masters {
    fn new(bounds: CacheBounds) -> Masters {
        let caches = CacheLeases::new(7, bounds);
        let mut masters = Masters { state: Metadata::new(), caches, requests: 0, directory: FileId(0) };
        masters.apply(Command::Rules { number: RULES });
        masters.mutate(OTHER, mkdir(b"/d"));
        masters.directory = masters.state.lookup().stat(b"/d").unwrap().file;
        masters
    }

    fn apply(&mut self, command: Command) {
        let stamp_ns = self.state.clock_ns() + 1;
        self.state.apply(&LogCommand { log_time_ns: stamp_ns, wall_ns: stamp_ns as i64, salt: 0, command });
    }

    fn mutate(&mut self, client: ClientId, mutation: Mutation) {
        self.requests += 1;
        let request = RequestId { client, seq: self.requests };
        self.apply(Command::Mutate { request, lowest: 1, mutation });
    }

    fn begin(&mut self, mount: ClientId, attempt: u64, ms: u64, directories: &[FileId]) -> CacheReply {
        let directories = directories.to_vec();
        let known_ns = self.state.clock_ns();
        let request = CacheBegin { mount, attempt, lease: None, directories, known_ns };
        self.caches.begin(at(ms), at(ms), &self.state, None, &request)
    }

    fn lease(&mut self, mount: ClientId, ms: u64) -> CacheLease {
        match self.begin(mount, ms + 1, ms, &[]) {
            CacheReply::Begun { lease, left_ns, .. } if left_ns == LEASE_TIME.0 => lease,
            other => panic!("{other:?}"),
        }
    }

    fn look_up(&mut self, lease: CacheLease, ms: u64, path: &[u8]) -> MayCache {
        let found = self.state.caches().cacheable_lookup(path).unwrap();
        self.caches.may_cache(at(ms), Some(lease), &self.state, &found)
    }

    fn advance(&mut self, change: u64, ms: u64, mutation: &Mutation) -> Option<Time> {
        self.caches.advance_change(
            at(ms),
            change,
            &self.state,
            self.state.caches().affected_entries(mutation),
            || false,
        )
    }

    /// Polls, and returns the remaining time of the lease and the numbers of the invalidations.
    fn poll(
        &mut self,
        lease: CacheLease,
        ms: u64,
        received: u64,
        unfinished: &[u64],
    ) -> Option<(Span, Vec<u64>)> {
        let unfinished = unfinished.to_vec();
        let returned = vec![];
        let poll = CachePoll { lease, number: ms, received, unfinished, returned, renews: true };
        self.caches.on_poll(at(ms), &poll);
        match self.caches.answer_poll(at(ms), at(ms), at(ms), &self.state, &poll, true)? {
            CacheReply::Renewed { left_ns, drops, .. } => {
                Some((Span(left_ns), drops.iter().map(|invalidation| invalidation.number).collect()))
            }
            CacheReply::NoLease { .. } => None,
            other => panic!("{other:?}"),
        }
    }
}

fn mkdir(path: &[u8]) -> Mutation {
    Mutation::Mkdir { path: path.into(), parents: false, mode: 0o755, owner: Owner { uid: 0, gid: 0 } }
}

fn unlink(path: &[u8], recursive: bool) -> Mutation {
    Mutation::Unlink { path: path.into(), recursive, only: ExpectedKind::Anything }
}

#[test]
fn a_change_waits_until_every_other_mount_has_dropped_the_name() {
    let mut masters = Masters::new(CacheBounds::default());
    let a = masters.lease(A, 0);
    let b = masters.lease(B, 0);
    let path = [b"@", masters.directory.to_string().as_bytes(), b"/x"].concat();
    for lease in [a, b] {
        assert!(masters.look_up(lease, 1, &path).name);
    }

    let change =
        masters.caches.begin_change(Some(ChangeAuthor { mount: A, lease: Some(a), change_number: 1 }));
    assert_eq!(masters.advance(change, 2, &mkdir(&path)), Some(at(400)), "B has not dropped it");
    assert!(masters.look_up(a, 3, &path).name, "its author may cache it");
    assert!(!masters.look_up(b, 3, &path).name, "it is being changed");

    assert_eq!(masters.poll(a, 4, 0, &[]), Some((LEASE_TIME, vec![])));
    assert_eq!(masters.poll(b, 5, 0, &[]), Some((Span::from_ms(397), vec![1])), "since it was told");
    assert_eq!(masters.poll(b, 6, 1, &[1]).unwrap().1, []);
    assert!(masters.advance(change, 7, &mkdir(&path)).is_some(), "its kernel has not dropped it");
    masters.poll(b, 8, 1, &[]);
    assert_eq!(masters.advance(change, 9, &mkdir(&path)), None);

    masters.mutate(A, mkdir(&path));
    masters.caches.end_change(7, change);
    assert!(masters.look_up(b, 10, &path).name);
}

#[test]
fn a_mount_that_does_not_drop_is_waited_for_until_its_lease_is_over() {
    let mut masters = Masters::new(CacheBounds::default());
    let b = masters.lease(B, 0);
    masters.look_up(b, 1, b"/x");
    let change = masters.caches.begin_change(None);
    assert!(masters.advance(change, 50, &mkdir(b"/x")).is_some());
    for ms in (60..450).step_by(10) {
        let (left, _) = masters.poll(b, ms, 1, &[1]).unwrap();
        assert!(left <= Span::from_ms(450 - ms));
        assert!(masters.advance(change, ms, &mkdir(b"/x")).is_some());
    }
    assert_eq!(masters.advance(change, 450, &mkdir(b"/x")), None);
    assert_eq!(masters.poll(b, 451, 1, &[]), None, "it has to begin anew");
}

#[test]
fn a_mount_that_others_often_wait_for_gets_no_lease_for_a_while() {
    // Otherwise the directory would be hot.
    let mut masters = Masters::new(CacheBounds { hot_time_min: Span::default(), ..CacheBounds::default() });
    for round in 0..3 {
        let begins = 1000 * round;
        let b = masters.lease(B, 1000 * round);
        masters.look_up(b, begins + 1, b"/x");
        let change = masters.caches.begin_change(None);
        assert!(masters.advance(change, begins + 2, &mkdir(b"/x")).is_some());
        assert_eq!(masters.advance(change, begins + 402, &mkdir(b"/x")), None);
        masters.caches.end_change(7, change);
    }
    let refused = masters.begin(B, 9000, 9000, &[]);
    assert_eq!(refused, CacheReply::NoLease { pause_ms: 60_000 + 2402 - 9000 });
    masters.lease(A, 9000);
    masters.lease(B, 62_402);
}

#[test]
fn an_offer_of_leadership_waits_for_all_leases() {
    let mut masters = Masters::new(CacheBounds::default());
    masters.lease(A, 500);
    assert_eq!(masters.caches.hand_over(at(600)), Some(at(900)));
    assert!(matches!(masters.begin(B, 700, 700, &[]), CacheReply::NoLease { .. }));
    assert_eq!(masters.caches.hand_over(at(900)), None);
    masters.caches.cancel_hand_over();
    masters.lease(A, 901);
}

#[test]
fn what_leaves_the_directory_of_a_limited_client_is_not_in_its_cache() {
    let mut masters = Masters::new(CacheBounds::default());
    masters.mutate(OTHER, mkdir(b"/d/e"));
    let root = Some(masters.directory);
    let request = |attempt, known_ns| {
        let directories = vec![FileId::ROOT, FileId(3)];
        CacheBegin { mount: B, attempt, lease: None, directories, known_ns }
    };

    let known_ns = masters.state.clock_ns();
    masters.mutate(OTHER, mkdir(b"/x"));
    let reply = masters.caches.begin(at(0), at(0), &masters.state, root, &request(1, known_ns));
    let CacheReply::Begun { forget, .. } = reply else { panic!("{reply:?}") };
    assert_eq!(forget, Some(vec![FileId::ROOT]), "it may not have the root");

    let rename =
        |from: &[u8], to: &[u8]| Mutation::Rename { from: from.into(), to: to.into(), replace: false };
    let change = masters.caches.begin_change(None);
    let leaves = rename(b"/d/e", b"/x/e");
    assert_eq!(masters.advance(change, 100, &leaves), Some(at(400)));

    let reply = masters.caches.begin(at(400), at(400), &masters.state, root, &request(2, known_ns));
    assert!(matches!(reply, CacheReply::NoLease { .. }), "{reply:?}");
    assert_eq!(masters.advance(change, 400, &leaves), None);
    masters.caches.end_change(7, change);
    let reply = masters.caches.begin(at(401), at(401), &masters.state, root, &request(3, known_ns));
    assert!(matches!(reply, CacheReply::Begun { .. }), "{reply:?}");

    let change = masters.caches.begin_change(None);
    assert_eq!(masters.advance(change, 402, &rename(b"/d", b"/y")), None, "it stays in `d`");
}

#[test]
fn a_new_lease_takes_over_only_what_nobody_has_changed_or_is_changing() {
    let mut masters = Masters::new(CacheBounds::default());
    let directories = [FileId::ROOT, masters.directory];
    let change = masters.caches.begin_change(None);
    assert_eq!(masters.advance(change, 0, &mkdir(b"/x")), None);
    let known_ns = masters.state.clock_ns();
    let forget = |reply| match reply {
        CacheReply::Begun { forget, .. } => forget,
        other => panic!("{other:?}"),
    };

    assert_eq!(forget(masters.begin(A, 1, 1, &directories)), Some(vec![FileId::ROOT]));
    masters.mutate(OTHER, mkdir(b"/d/e"));
    let lease = None;
    let request = CacheBegin { mount: B, attempt: 1, lease, directories: vec![masters.directory], known_ns };
    let reply = masters.caches.begin(at(2), at(2), &masters.state, None, &request);
    assert_eq!(forget(reply), Some(vec![masters.directory]));

    // A late copy of a request does not end the lease after it.
    assert!(matches!(masters.begin(A, 2, 3, &[]), CacheReply::Begun { .. }));
    assert!(matches!(masters.begin(A, 1, 4, &[]), CacheReply::NoLease { .. }));
}

#[test]
fn in_a_hot_directory_only_subdirectories_are_cached() {
    let mut masters = Masters::new(CacheBounds::default());
    masters.mutate(OTHER, mkdir(b"/d/sub"));
    let directory = [b"@", masters.directory.to_string().as_bytes()].concat();
    let name = |name: &[u8]| [&directory[..], b"/", name].concat();
    let b = masters.lease(B, 0);

    for n in 0..16 {
        assert!(masters.look_up(b, n, &name(b"x")).name, "{n}");
        let change = masters.caches.begin_change(None);
        assert!(masters.advance(change, n, &mkdir(&name(b"x"))).is_some());
        masters.poll(b, n + 1, n + 1, &[]);
        assert_eq!(masters.advance(change, n, &mkdir(&name(b"x"))), None);
        masters.caches.end_change(7, change);
    }

    assert!(masters.caches.is_hot(masters.directory, at(20)));
    assert!(!masters.look_up(b, 20, &name(b"x")).name);
    assert!(masters.look_up(b, 20, &name(b"sub")).name);

    // The mount gets a last invalidation. Once its kernel's cache has expired, changes need not wait for it.
    let mut waits = |ms: u64, mutation: Mutation| {
        let change = masters.caches.begin_change(None);
        let waits = masters.advance(change, ms, &mutation).is_some();
        masters.poll(b, ms, 100, &[]);
        masters.caches.end_change(7, change);
        waits
    };

    assert!(waits(30, mkdir(&name(b"x"))) && waits(300, mkdir(&name(b"x"))));
    assert!(!waits(431, mkdir(&name(b"x"))));
    assert!(waits(432, unlink(&name(b"sub"), false)), "a path can lead through it");
    assert!(!masters.caches.is_hot(masters.directory, at(11_000)));
}

#[test]
fn mounts_register_no_more_than_their_share() {
    let mut masters = Masters::new(CacheBounds { registrations_max: 2, ..CacheBounds::default() });
    let a = masters.lease(A, 0);
    let b = masters.lease(B, 0);
    assert!(masters.look_up(a, 1, b"/x").name);
    let other = [b"@", masters.directory.to_string().as_bytes(), b"/x"].concat();
    assert!(!masters.look_up(a, 1, &other).name, "half of the places are for B");
    assert!(masters.look_up(b, 1, &other).name);

    let waits_for = |masters: &mut Masters, ms| {
        let change = masters.caches.begin_change(None);
        let waits = masters.advance(change, ms, &mkdir(&other)).is_some();
        masters.caches.end_change(7, change);
        waits
    };
    assert!(waits_for(&mut masters, 2), "B has it");

    let returned = vec![FileId::ROOT];
    let poll = CachePoll { lease: a, number: 1, received: 0, unfinished: vec![], returned, renews: true };
    masters.caches.on_poll(at(3), &poll);
    assert!(masters.look_up(a, 4, &other).name);

    let late = CachePoll { returned: vec![masters.directory], ..poll };
    masters.caches.on_poll(at(5), &late);
    masters.caches.on_poll(at(5), &CachePoll { lease: b, received: 1, ..late });
    assert!(waits_for(&mut masters, 6), "a late copy returns nothing");
}

#[test]
fn two_changes_of_one_name_are_not_in_the_log_together() {
    let mut masters = Masters::new(CacheBounds::default());
    let [one, other, third] = [(); 3].map(|()| masters.caches.begin_change(None));
    assert_eq!(masters.advance(one, 0, &mkdir(b"/x")), None);
    assert!(masters.advance(other, 0, &unlink(b"/x", false)).is_some());
    assert_eq!(masters.advance(third, 0, &mkdir(b"/y")), None);
    masters.caches.end_change(7, one);
    assert_eq!(masters.advance(other, 1, &unlink(b"/x", false)), None);
}

#[test]
fn paths_share_a_directory_with_each_other_but_not_with_its_removal() {
    let inside = mkdir(b"/d/a");
    let beside = mkdir(b"/d/b");
    let removal = unlink(b"/d", true);
    for (first, second, waits) in
        [(&inside, &beside, false), (&inside, &removal, true), (&removal, &inside, true)]
    {
        let mut masters = Masters::new(CacheBounds::default());
        let [one, other] = [(); 2].map(|()| masters.caches.begin_change(None));
        assert_eq!(masters.advance(one, 0, first), None);
        assert_eq!(masters.advance(other, 0, second).is_some(), waits, "{second:?} after {first:?}");
        [one, other].into_iter().for_each(|change| masters.caches.end_change(7, change));
        assert!(masters.caches.changes_by_dir.is_empty() && masters.caches.traversals_by_dir.is_empty());
    }
}
