//! Objects beside mounts that cache names, or have directories for themselves.

use super::*;
use common::wire::delegation::DelegationRequest;
use master_core::leader::{CacheBounds, CacheLeases};
use master_core::{CacheEffect, Requester};

const HOLDER: ClientId = ClientId(7);

impl Objects {
    pub(super) fn delegate(&mut self, path: &str) -> FileId {
        let directory = self.id(path);
        self.d
            .mutate(Mutation::Delegation(DelegationRequest::Begin { holder: HOLDER, name: "mount".into() }));
        self.other(Mutation::Delegation(DelegationRequest::Delegate { holder: HOLDER, directory }));
        directory
    }

    fn recalled_by(&self, request: &MasterRequest) -> Option<FileId> {
        self.d
            .state
            .conflicts()
            .delegation_conflict(Requester::Other, request)
            .map(|conflict| conflict.directory)
    }

    /// The names that mounts must drop before a change.
    fn dropped(&self, mutation: &Mutation) -> Vec<String> {
        let places = self
            .d
            .state
            .caches()
            .affected_entries(mutation)
            .into_iter()
            .filter(|place| place.kind.needs_invalidation());
        places.filter_map(|place| String::from_utf8(place.name?).ok()).collect()
    }
}

#[test]
fn requests_recall_the_directories_on_their_way() {
    let mut o = Objects::new();
    for key in ["a", "d/k", "d/sub/k", "z"] {
        o.put(key, 0).unwrap();
    }
    let directory = o.delegate("/b/d");
    let moved = refusal(o.put_from("b", Source::Moved { from: "d/k".into() }));
    assert_eq!(
        [refusal(o.put("d/x/y", 0)), o.delete("d/sub/k"), o.delete("d/"), moved],
        [Some(Code::Delegated); 4]
    );
    assert_eq!(refusal(o.put("b", 0)), None);
    let stat = |key: &str| StatObject { bucket: o.bucket.clone(), key: key.into(), to_write: false };
    let recalled = ["a", "d/", "d/new"].map(|key| o.recalled_by(&MasterRequest::StatObject(stat(key))));
    assert_eq!(recalled, [None, Some(directory), Some(directory)]);

    assert_eq!(o.recalled_by(&o.listing("", b"", true, 9)), None);
    assert_eq!(o.recalled_by(&o.listing("d/s", b"", true, 9)), Some(directory));
    assert_eq!(o.recalled_by(&o.listing("", b"", false, 9)), None);
    let page = o.page("", b"", false, 9).unwrap();
    assert_eq!((page.items.len(), page.next), (2, Some("b".into())));
    for after in ["b", "d/k"] {
        assert_eq!(o.recalled_by(&o.listing("", after.as_bytes(), false, 9)), Some(directory), "{after}");
    }
    o.d.apply(Command::EndDelegations { holder: HOLDER });
    assert_eq!(o.list("", "b", false, 9).unwrap().len(), 3);
}

#[test]
fn mounts_drop_new_names_and_the_directories_that_go() {
    let mut o = Objects::new();
    for key in ["x/y/1", "x/y/2", ".cairn-uploads/u/"] {
        o.put(key, 0).unwrap();
    }
    let put = |key, source| Mutation::PutObject(Box::new(o.putting(key, source)));
    assert_eq!(o.dropped(&put("x/new/k", Source::Empty)), ["new"]);
    assert_eq!(o.dropped(&put("k", Source::Moved { from: "x/y/1".into() })), ["k", "1"]);
    let parts = Source::Parts { upload: "u".into(), digest: 0, left_out: vec![] };
    assert_eq!(o.dropped(&put("k", parts)), ["k", "u", UPLOADS]);
    assert_eq!(o.dropped(&o.deleting(vec![deletion("x/y/1"), deletion("x/y/3")])), ["1", "3"]);
    assert_eq!(o.dropped(&o.deleting(vec![deletion("x/y/1"), deletion("x/y/2")])), ["1", "2", "y", "x"]);
    let places = o.d.state.caches().affected_entries(&put("k", Source::Empty));
    assert_eq!((places[0].name.as_deref(), places[0].kind), (Some(&b"b"[..]), CacheEffect::Traversed));
}

#[test]
fn deletions_that_together_empty_a_directory_follow_one_another() {
    let mut o = Objects::new();
    let keys = ["x/1", "x/2", "x/3"];
    for key in keys {
        o.put(key, 0).unwrap();
    }
    let mut caches = CacheLeases::new(1, CacheBounds::default());
    let changes = keys.map(|key| (caches.begin_change(None), o.deleting(vec![deletion(key)])));
    let waits = |caches: &mut CacheLeases, o: &Objects, n: usize| {
        caches
            .advance_change(
                Time(1),
                changes[n].0,
                &o.d.state,
                o.d.state.caches().affected_entries(&changes[n].1),
                || false,
            )
            .is_some()
    };
    assert_eq!([0, 1, 2].map(|n| waits(&mut caches, &o, n)), [false, false, true]);
    for (number, mutation) in &changes[..2] {
        o.other(mutation.clone());
        caches.end_change(1, *number);
    }
    assert!(!waits(&mut caches, &o, 2));
    assert_eq!(o.dropped(&changes[2].1), ["3", "x"]);
}

#[test]
fn what_lies_outside_a_limit_is_refused_before_mounts_are_disturbed() {
    let mut o = Objects::new();
    for key in ["in/k", "out/k"] {
        o.put(key, 0).unwrap();
    }
    let own = o.delegate("/b/in");
    let _foreign = o.delegate("/b/out");
    let requests = |o: &Objects, directory: &str| {
        let key = format!("{directory}/k");
        let mutate = |mutation| MasterRequest::Mutate { request: RequestId::default(), lowest: 1, mutation };
        let put = |key, source| mutate(Mutation::PutObject(Box::new(o.putting(key, source))));
        [
            MasterRequest::StatObject(StatObject {
                bucket: o.bucket.clone(),
                key: key.clone().into(),
                to_write: false,
            }),
            o.listing(&key, b"", false, 9),
            put(&key, Source::Empty),
            put(&key, Source::Moved { from: key.clone().into() }),
            mutate(o.deleting(vec![deletion(&key)])),
            mutate(o.deleting(vec![Deletion::EmptyDirectory(directory.into())])),
        ]
    };
    o.use_s3_key("/b/in", true);
    assert_eq!(requests(&o, "out").map(|request| o.recalled_by(&request)), [None; 6]);
    assert_eq!(requests(&o, "in").map(|request| o.recalled_by(&request)), [Some(own); 6]);
    assert_eq!([refusal(o.put("out/k", 0)), o.delete("out/k")], [Some(Code::NoRight); 2]);

    o.bucket.s3_key = None;
    o.use_client("/b/in");
    let judged = |mut request| refusal(o.d.state.limits().limit_request(&o.by.unwrap(), &mut request));
    assert_eq!(requests(&o, "out").map(judged), [Some(Code::NoRight); 6]);
    assert_eq!(requests(&o, "in").map(judged), [None; 6]);
}

#[test]
fn a_put_that_wants_to_replace_nothing_keeps_a_symlink() {
    let mut o = Objects::new();
    let owner = Owner::default();
    o.other(Mutation::Symlink { path: "/b/latest".into(), target: "v3".into(), parents: false, owner });
    assert_eq!(refusal(o.put_if("latest", Condition::Absent)), Some(Code::Exists));
    assert_eq!(o.attr("/b/latest").unwrap().target, b"v3");
    o.put("latest", 1).unwrap();
    assert_eq!(o.keys(""), ["latest"]);
}
