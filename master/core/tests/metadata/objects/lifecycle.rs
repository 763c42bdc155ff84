//! Lifecycle rules, the search for what has expired, and the deletion of emptied buckets.

use super::*;
use common::wire::access::{Applicant, Role};
use common::wire::client_master::snapshots::{Schedule, SnapshotChange};
use common::wire::objects::lifecycle::*;
use master_core::leader::{AgreedClock, LifecycleScan, snapshots_to_take};

const DAY_NS: i64 = SECONDS_PER_DAY * 1_000_000_000;

fn rule(expiration: Expiration, filter: ObjectFilter) -> LifecycleRule {
    LifecycleRule { is_enabled: true, expiration: Some(expiration), filter, ..Default::default() }
}

fn at_once() -> LifecycleRule {
    rule(Expiration::From(0), ObjectFilter::default())
}

fn below(prefix: &str) -> ObjectFilter {
    ObjectFilter { prefix: Some(prefix.into()), ..Default::default() }
}

fn tagging(key: &str, tags: &str) -> Mutation {
    let path = format!("/b/{key}").into();
    let name = TAGS_XATTR.into();
    Mutation::SetXattr { path, name, value: Some(tags.into()), there: None }
}

impl Objects {
    fn with_keys(keys: &[&str]) -> Objects {
        let mut o = Objects::new();
        keys.iter().for_each(|key| _ = o.put(key, 0).unwrap());
        o
    }

    fn set_rules(&mut self, rules: Vec<LifecycleRule>) -> Answer<MasterReply> {
        self.change(Mutation::SetLifecycle(SetLifecycle {
            bucket: self.bucket.clone(),
            rules,
            trash: self.trash,
        }))
    }

    /// The entries that a new leader would propose in its first pass.
    fn scan(&self) -> Vec<Command> {
        let mut scan = LifecycleScan::default();
        let state = self.d.reread();
        let steps = std::iter::from_fn(|| scan.step(Time(0), self.d.wall_ns, state.clone()));
        steps.take(1000).filter(|batch| !batch.is_empty()).map(|batch| batch.command()).collect()
    }

    fn apply_all(&mut self, commands: Vec<Command>) {
        commands.into_iter().for_each(|command| _ = self.d.apply(command));
        self.d.state.check();
    }

    fn run_rules_at(&mut self, wall_ns: i64) {
        self.d.wall_ns = wall_ns;
        self.apply_all(self.scan());
    }

    fn can_restore(&mut self, path: &str) -> bool {
        code(&self.d.mutate(Mutation::Undelete { path: path.into(), to: "/restored".into() })).is_none()
    }
}

#[test]
fn an_object_expires_at_the_first_midnight_after_its_days() {
    let mut o = Objects::with_keys(&["date", "days/a", "days/key/", "off", "other"]);
    o.mkdir("/b/days/made");
    let off = LifecycleRule { is_enabled: false, ..at_once() };
    let by_date = rule(Expiration::From(5 * SECONDS_PER_DAY), below("dat"));
    let markers = rule(Expiration::DeleteMarkers(true), below(""));
    o.set_rules(vec![off, markers, rule(Expiration::AfterDays(2), below("days/")), by_date]).unwrap();
    o.run_rules_at(3 * DAY_NS - 1);
    assert_eq!(o.keys("").len(), 6);
    o.run_rules_at(3 * DAY_NS);
    assert_eq!(o.keys(""), ["date", "days/made/", "off", "other"]);
    o.run_rules_at(5 * DAY_NS);
    assert_eq!(o.keys(""), ["days/made/", "off", "other"]);
}

#[test]
fn all_conditions_of_a_filter_must_hold() {
    let mut o = Objects::new();
    let both = "a=1%262&b=&c=3";
    for (key, length, tags) in [
        ("x/10", 10, both),
        ("x/11", 11, both),
        ("x/12", 12, both),
        ("x/tag", 11, "a=1%262&b=2"),
        ("y", 11, both),
    ] {
        o.put(key, length).unwrap();
        o.other(tagging(key, tags));
    }
    let tags = vec![("b".into(), String::new()), ("a".into(), "1&2".into())];
    let filter = ObjectFilter { tags, longer_than: Some(10), shorter_than: Some(12), ..below("x/") };
    o.set_rules(vec![rule(Expiration::From(0), filter)]).unwrap();
    o.run_rules_at(9);
    assert_eq!(o.keys(""), ["x/10", "x/12", "x/tag", "y"]);
}

#[test]
fn an_object_stays_if_it_or_its_rule_changes_just_before_its_turn() {
    let changes: [fn(&mut Objects); 6] = [
        |_| {},
        |o| _ = o.put("k", 0).unwrap(),
        |o| _ = o.other(tagging("k", "keep=yes")),
        |o| _ = o.set_rules(vec![]).unwrap(),
        |o| _ = o.set_rules(vec![rule(Expiration::AfterDays(9), below(""))]).unwrap(),
        |o| _ = o.delegate("/b"),
    ];
    for (case, change) in changes.into_iter().enumerate() {
        let mut o = Objects::with_keys(&["k"]);
        o.set_rules(vec![at_once()]).unwrap();
        o.d.wall_ns = DAY_NS;
        let proposed = o.scan();
        change(&mut o);
        o.apply_all(proposed);
        assert_eq!(o.attr("/b/k").is_some(), case > 0, "case {case}");
    }
}

#[test]
fn expired_objects_go_into_the_trash_where_deleted_ones_do_or_history_is_kept() {
    for (trash, keeper, is_kept) in [
        (false, None, false),
        (true, None, true),
        (false, Some("/"), true),
        (false, Some("/b"), true),
        (false, Some("/b/x"), true),
        (false, Some("/other"), false),
    ] {
        let mut o = Objects { trash, ..Objects::with_keys(&["x/y/k"]) };
        o.set_rules(vec![at_once()]).unwrap();
        if let Some(path) = keeper {
            o.mkdir(path);
            let role = Role::HistoryKeeper { root: o.id(path), ms: None };
            let applicant = Applicant { key: PublicKey([9; 32]), role, name: "keeper".into() };
            o.d.apply(Command::Access(AccessCommand::Admit { applicant, token: None }));
            if path == "/b" {
                // This one is removed before the object expires.
                let who = Principal::Client(o.d.state.access().history_keepers().next().unwrap());
                o.d.apply(Command::Access(AccessCommand::Remove { who }));
                assert_eq!(o.d.state.access().history_keepers().count(), 0);
            }
            let policy = Policy { trash: Some(false), ..Policy::default() };
            o.other(Mutation::SetPolicy { path: "/b".into(), policy });
        }
        o.run_rules_at(9);
        assert_eq!((o.attr("/b/x/y"), o.can_restore("/b/x/y/k")), (None, is_kept), "{keeper:?}");
    }
}

#[test]
fn only_who_may_delete_in_the_whole_bucket_sets_its_rules() {
    let limits: [fn(&mut Objects); 3] =
        [|o| _ = o.use_s3_key("/b", false), |o| _ = o.use_s3_key("/b/in", true), |o| o.use_client("/b/in")];
    for (case, limit) in limits.into_iter().enumerate() {
        let mut o = Objects::with_keys(&["in/k"]);
        o.set_rules(vec![at_once()]).unwrap();
        limit(&mut o);
        for rules in [vec![], vec![rule(Expiration::From(0), below("in/"))]] {
            assert_eq!(refusal(o.set_rules(rules)), Some(Code::NoRight), "case {case}");
        }
        let read = o.d.state.answer(o.by.as_ref(), MasterRequest::Lifecycle(o.bucket.clone()));
        assert_eq!(read.is_ok(), case == 0);
    }
}

#[test]
fn rules_reach_neither_snapshots_nor_a_bucket_that_was_moved_away() {
    let mut o = Objects::with_keys(&["k"]);
    o.snapshot("/b", "s");
    o.set_rules(vec![rule(Expiration::From(0), below(".snapshot/")), at_once()]).unwrap();
    o.mkdir("/archive");
    o.rename("/b", "/archive/b");
    assert_eq!(o.scan(), []);
    o.rename("/archive/b", "/c");
    o.run_rules_at(9);
    assert!(o.attr("/c/k").is_none() && o.attr("/c/.snapshot/s/k").is_some());
}

#[test]
fn an_upload_ends_by_its_key_and_its_beginning() {
    let mut o = Objects::new();
    let uploads = [(0, "x/a"), (1, "y/a"), (DAY_NS / 1_000_000, "x/a")].map(|(begun_ms, key)| {
        let directory = format!("{UPLOADS}/{begun_ms:012x}{:020}", 0);
        let attributes = vec![(UPLOAD_KEY_XATTR.into(), key.into())];
        o.send(PutObject { attributes, ..o.putting(&format!("{directory}/"), Source::Empty) }).unwrap();
        o.put(&format!("{directory}/part"), 3).unwrap();
        format!("/b/{directory}")
    });
    let ending = LifecycleRule { upload_days: Some(1), expiration: None, filter: below("x/"), ..at_once() };
    o.set_rules(vec![ending, at_once()]).unwrap();
    o.run_rules_at(2 * DAY_NS);
    assert_eq!(uploads.each_ref().map(|path| o.attr(&format!("{path}/part")).is_some()), [false, true, true]);
    assert!(o.can_restore(&uploads[0]));
}

#[test]
fn a_large_bucket_is_emptied_in_small_entries_between_those_of_others() {
    let mut o = Objects::new();
    (0..1100).for_each(|n| _ = o.put(&format!("{}/{n}", n % 7), 0).unwrap());
    o.set_rules(vec![at_once()]).unwrap();
    o.mkdir("/c");
    o.bucket.path = "/c".into();
    o.put("k", 0).unwrap();
    o.set_rules(vec![at_once()]).unwrap();
    let sizes = o.scan().into_iter().map(|command| match command {
        Command::ExpireObjects { deletions, .. } => deletions.len(),
        other => panic!("{other:?}"),
    });
    assert_eq!(Vec::from_iter(sizes), [250, 1, 250, 250, 250, 100]);
    o.run_rules_at(9);
    assert_eq!(o.attr("/b").unwrap().count, 0);
}

#[test]
fn a_bucket_is_deleted_with_its_rules_if_it_has_only_plain_directories() {
    let additions: [fn(&mut Objects); 4] = [
        |_| {},
        |o| _ = o.put("x/y/k", 0).unwrap(),
        |o| _ = o.put("x/key/", 0).unwrap(),
        |o| o.quota("/b/x/y", Some(9), None),
    ];
    for (case, add) in additions.into_iter().enumerate() {
        let mut o = Objects::new();
        ["/b/a", "/b/x/y/z"].into_iter().for_each(|path| o.mkdir(path));
        o.set_rules(vec![at_once()]).unwrap();
        add(&mut o);
        o.bucket.path = "/".into();
        assert_eq!(o.delete_one(Deletion::EmptyTree("b".into())), (case > 0).then_some(Code::NotEmpty));
        assert_eq!(o.attr("/b/a").is_some(), case > 0);
        o.expire();
    }
}

#[test]
fn a_file_that_may_have_grown_unnoticed_goes_into_the_trash() {
    let mut o = Objects::new();
    o.other(create("/b/open", true));
    o.set_rules(vec![rule(Expiration::From(0), ObjectFilter { shorter_than: Some(9), ..below("") })])
        .unwrap();
    assert_eq!(o.scan(), []);
    o.set_rules(vec![at_once()]).unwrap();
    o.run_rules_at(9);
    assert!(o.can_restore("/b/open"));
}

#[test]
fn at_the_limit_of_buckets_only_rules_without_effect_make_room() {
    fn set_for(o: &mut Objects, path: &str) -> Option<Code> {
        o.mkdir(path);
        o.bucket.path = path.into();
        refusal(o.set_rules(vec![at_once()]))
    }
    let mut o = Objects::new();
    (0..10_000).for_each(|n| assert_eq!(set_for(&mut o, &format!("/{n}")), None));
    assert_eq!(set_for(&mut o, "/new"), Some(Code::BadArgument));
    assert_eq!(set_for(&mut o, "/7"), None);
    o.rename("/8", "/b/8");
    assert_eq!(set_for(&mut o, "/new"), None);
    assert_eq!(set_for(&mut o, "/another"), Some(Code::BadArgument));
}

/// Three masters lead in turn at the beginning of an hour, and the clock of the second is wrong. Each puts an
/// object, and follows a rule and a schedule. Returns whether all objects, and the first snapshot, are left.
fn survivors_of_a_wrong_clock(ahead_ns: i64) -> [bool; 2] {
    let mut o = Objects::new();
    let clocks = [0, ahead_ns, 0].map(|ns| 100 * DAY_NS + ns);
    o.set_rules(vec![rule(Expiration::AfterDays(30), below(""))]).unwrap();
    let change = Box::new(SnapshotChange::Schedule(Schedule([1, 0, 0])));
    o.other(Mutation::ManageSnapshots { path: "/b".into(), change });
    for (name, own_ns) in ["first", "second", "third"].into_iter().zip(clocks) {
        let mut clock = AgreedClock::default();
        clock.begin_round(Time(0), [1, 2, 3].into());
        (1..).zip(clocks).for_each(|(master, ns)| clock.on_reading(Time(0), master, ns));
        o.d.wall_ns = clock.wall_ns(Time(0), own_ns);
        o.put(name, 0).unwrap();
        let confirmed_ns = clock.confirmed_ns(Time(0), own_ns).unwrap();
        o.run_rules_at(confirmed_ns);
        for (directory, interval) in snapshots_to_take(&o.d.state, confirmed_ns) {
            o.d.apply(Command::ScheduledSnapshot { directory, interval, name: name.into() });
        }
    }
    let all = o.d.state.trees().snapshots_of(None, ClusterId(1), o.id("/b"), o.d.wall_ns).unwrap();
    [o.keys("").len() == 3, all.snapshots.iter().any(|snapshot| snapshot.name == b"first")]
}

#[test]
fn a_leader_with_a_wrong_clock_costs_no_object_and_no_scheduled_snapshot() {
    for ahead_ns in [60 * DAY_NS, -60 * DAY_NS, -2_000_000_000] {
        assert_eq!(survivors_of_a_wrong_clock(ahead_ns), [true; 2], "{ahead_ns} ns ahead");
    }
}

#[test]
#[cfg(debug_assertions)]
fn a_leader_that_trusts_its_own_clock_is_found() {
    common::mutant::switch::set(Some(Mutant::OwnClock));
    let survivors = [60 * DAY_NS, -60 * DAY_NS].map(survivors_of_a_wrong_clock);
    common::mutant::switch::set(None);
    assert_eq!(survivors, [[false; 2]; 2]);
}
