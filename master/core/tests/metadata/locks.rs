//! Lock delegations: no two clients ever have conflicting claims. The random test prints its seed.

use crate::driver::{Driver, Queries, code, create, image};
use common::wire::client_master::{
    AssumedRights, Condition, ExpectedKind, LockItem, MasterReply, MasterRequest, Mutation, SetTime,
};
use common::*;
use master_core::{Command, LogCommand};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const FIRST: ClientId = ClientId(11);
const SECOND: ClientId = ClientId(12);
const THIRD: ClientId = ClientId(13);

fn of(file: u64, flock: bool) -> Lockable {
    Lockable { file: FileId(file), flock }
}

fn range(first: u64, last: u64, exclusive: bool) -> LockRange {
    LockRange { first, last, exclusive }
}

fn begin(holder: ClientId) -> Mutation {
    Mutation::BeginLocks { holder, name: "host 1 /mnt".into() }
}

fn claim(holder: ClientId, of: Lockable, range: LockRange) -> Mutation {
    Mutation::Claim { holder, of, range, patient: false }
}

fn keep(holder: ClientId, of: Lockable, keep: &[LockRange], recalled: bool) -> Mutation {
    Mutation::Unclaim { holder, of, keep: keep.iter().copied().collect(), recalled }
}

fn claimed(reply: MasterReply) -> (LockRanges, bool) {
    match reply {
        MasterReply::Claimed { ranges, wide } => (ranges, wide),
        other => panic!("not claimed: {other:?}"),
    }
}

fn listed(d: &Driver) -> Vec<LockItem> {
    match d.state.list_locks(100) {
        MasterReply::Locks { items, more: false } => items,
        other => panic!("not all locks: {other:?}"),
    }
}

#[test]
fn a_client_gets_the_whole_file_while_nobody_else_claims_a_part() {
    let mut d = Driver::new();
    d.servers(&["a", "b", "c"], |_| 0);
    d.mutate(create("/f", true));
    let f = of(d.state.lookup().stat(b"/f").unwrap().file.0, false);
    let ours = range(0, 9, true);
    assert_eq!(
        code(&d.mutate(claim(FIRST, f, ours))),
        Some(Code::ClientEnded),
        "the client is not registered yet"
    );
    assert_eq!(d.mutate(begin(FIRST)), MasterReply::Done);
    assert_eq!(d.mutate(begin(SECOND)), MasterReply::Done);
    assert_eq!(code(&d.mutate(begin(FIRST))), Some(Code::Exists), "a client registers once");

    let all = [LockRange::ALL].into_iter().collect();
    assert_eq!(claimed(d.mutate(claim(FIRST, f, ours))), (all, true));
    assert_eq!(code(&d.mutate(claim(SECOND, f, range(20, 29, true)))), Some(Code::Recalled));
    let other_kind = of(f.file.0, true);
    assert!(
        claimed(d.mutate(claim(SECOND, other_kind, range(0, u64::MAX, true)))).1,
        "flock has claims of its own"
    );
    assert_eq!(d.mutate(keep(FIRST, f, &[ours], true)), MasterReply::Done);
    let theirs = range(20, 29, true);
    assert_eq!(claimed(d.mutate(claim(SECOND, f, theirs))), ([theirs].into_iter().collect(), false));
    assert_eq!(code(&d.mutate(claim(SECOND, f, ours))), Some(Code::Locked));
    assert_eq!(code(&d.mutate(claim(FIRST, f, range(5, 25, false)))), Some(Code::Locked));
    assert_eq!(
        code(&d.mutate(keep(SECOND, f, &[range(0, 29, true)], false))),
        Some(Code::BadArgument),
        "a client can only keep what it has claimed"
    );
    let listed = listed(&d);
    assert_eq!(listed.len(), 3);
    assert_eq!((listed[0].path.as_deref(), listed[0].holder), (Some(&b"/f"[..]), FIRST));

    // For a while nobody gets more than requested: clients that take turns would only recall it from each
    // other.
    d.mutate(keep(FIRST, f, &[], false));
    d.mutate(keep(SECOND, f, &[], false));
    assert!(!claimed(d.mutate(claim(SECOND, f, theirs))).1);
    d.mutate(keep(SECOND, f, &[], false));
    let later = Command::EndLocks { holder: THIRD };
    d.state.apply(&LogCommand { log_time_ns: 20_000_000_000, wall_ns: 5, salt: 1, command: later });
    assert!(claimed(d.mutate(claim(SECOND, f, theirs))).1);

    // A client that has ended has no claims, and gets none any more.
    d.apply(Command::EndLocks { holder: SECOND });
    assert_eq!(code(&d.mutate(claim(SECOND, f, theirs))), Some(Code::ClientEnded));
    assert_eq!(code(&d.mutate(keep(SECOND, f, &[], false))), Some(Code::ClientEnded));
    assert_eq!(claimed(d.mutate(claim(FIRST, f, range(0, 99, true)))).0.len(), 1);
    d.state.check();
}

#[test]
#[ignore = "second tier: it takes long"]
fn no_two_clients_have_conflicting_claims() {
    for seed in 0..200 {
        println!("seed {seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        let mut d = Driver::new();
        let holders = [FIRST, SECOND, THIRD];
        holders.iter().for_each(|holder| drop(d.mutate(begin(*holder))));
        for _ in 0..200 {
            let holder = holders[rng.random_range(0..3)];
            let of = of(rng.random_range(5..7), rng.random());
            let a = rng.random_range(0..12);
            let b = rng.random_range(0..12);
            let wanted = range(a.min(b), a.max(b), rng.random());
            let before = listed(&d);
            let others = || before.iter().filter(|item| item.of == of && item.holder != holder);
            let mine = || before.iter().find(|item| item.of == of && item.holder == holder);
            match rng.random_range(0..10) {
                0..6 => {
                    let conflict = others().find(|item| item.ranges.conflict(&wanted).is_some());
                    let reply = d.mutate(claim(holder, of, wanted));
                    match conflict {
                        Some(other) => {
                            let why = if other.wide { Code::Recalled } else { Code::Locked };
                            assert_eq!(code(&reply), Some(why));
                        }
                        None => {
                            let (ranges, wide) = claimed(reply);
                            assert!(ranges.covers(&wanted));
                            assert!(
                                mine().is_none_or(|mine| ranges.cover(&mine.ranges)),
                                "earlier claims stay"
                            );
                            assert!(
                                !wide || others().next().is_none(),
                                "the whole file, although others have claims"
                            );
                        }
                    }
                }
                6..9 => {
                    let mut kept = mine().map(|mine| mine.ranges.clone()).unwrap_or_default();
                    kept.unlock(wanted.first, wanted.last);
                    let keep = Mutation::Unclaim { holder, of, keep: kept.clone(), recalled: rng.random() };
                    assert_eq!(d.mutate(keep), MasterReply::Done);
                    let now = listed(&d).into_iter().find(|item| item.of == of && item.holder == holder);
                    assert_eq!(
                        now.map(|item| (item.ranges, item.wide)),
                        (!kept.is_empty()).then_some((kept, false))
                    );
                }
                _ => {
                    d.apply(Command::EndLocks { holder });
                    assert!(listed(&d).iter().all(|item| item.holder != holder));
                    // Only this test uses the id of a client again.
                    assert_eq!(d.mutate(begin(holder)), MasterReply::Done);
                }
            }
            d.state.check();
        }
        assert_eq!(image(&d.reread()), image(&d.state), "encoding and decoding keeps all claims");
    }
}

#[test]
fn a_fenced_client_keeps_its_claims_but_cannot_use_them() {
    let silent = fence::WriterIds::first(1);
    let evicted = fence::WriterIds::first(2);
    let mut d = Driver::new();
    for (ids, file) in [(silent, of(1, true)), (evicted, of(1, false))] {
        d.mutate(begin(ids.holder()));
        assert_eq!(d.mutate(Mutation::Fence { last: ids.fence() }), MasterReply::Done);
        claimed(d.mutate(claim(ids.holder(), file, LockRange::ALL)));
    }
    d.apply(Command::Fence { holder: silent.holder() });
    assert_eq!(d.mutate(Mutation::Evict { holder: evicted.holder() }), MasterReply::Done);

    for (ids, file) in [(silent, of(1, true)), (evicted, of(1, false))] {
        let holder = ids.holder();
        assert_eq!(code(&d.mutate(keep(holder, file, &[], false))), Some(Code::ClientEnded));
        d.mutate(Mutation::EndLocks { holder });
        assert_eq!(
            d.state.sharing().locks().claimed_by(holder),
            [file],
            "its writes can still be on their way"
        );
        d.apply(Command::EndLocks { holder });
        assert_eq!(d.state.sharing().locks().claimed_by(holder), []);
        assert!(
            d.reread().sharing().locks().fences().covering(ids.next().id(7)).is_some(),
            "the fence outlives the holder"
        );
    }
}

/// Registers a client that claims shared locks of these files.
fn holder_of(d: &mut Driver, family: u64, files: &[Lockable]) -> ClientId {
    let holder = fence::WriterIds::first(family).holder();
    d.mutate(begin(holder));
    for file in files {
        claimed(d.mutate(claim(holder, *file, range(0, 0, false))));
        d.mutate(keep(holder, *file, &[range(0, 0, false)], false));
    }
    holder
}

fn fall_silent(d: &mut Driver, holder: ClientId) {
    d.apply(Command::Fence { holder });
    d.apply(Command::EndLocks { holder });
}

fn reclaim(d: &mut Driver, holder: ClientId) -> Result<(ClientId, Vec<Lockable>), Code> {
    code(&d.mutate(Mutation::ReclaimLocks { holder })).map_or(Ok(()), Err)?;
    d.state.check();
    match d.state.answer(None, MasterRequest::Claims { holder }) {
        Ok(MasterReply::Claims { holder, files }) => Ok((holder, files)),
        other => panic!("no claims: {other:?}"),
    }
}

#[test]
fn a_silent_client_gets_the_claims_back_that_nobody_has_taken() {
    let files = [of(5, false), of(5, true), of(6, false)];
    let mut d = Driver::new();
    let first = holder_of(&mut d, 1, &files);
    assert_eq!(reclaim(&mut d, first), Ok((first, files.into())), "the masters have not missed it");

    d.apply(Command::Fence { holder: first });
    assert_eq!(reclaim(&mut d, first), Err(Code::Busy), "its writes can still take effect");
    d.state = d.reread();
    d.apply(Command::EndLocks { holder: first });
    assert_eq!(listed(&d), []);
    // This lock has no conflict, and is gone again. But its program has seen that nobody else had one.
    let rival = holder_of(&mut d, 2, &files[..1]);
    d.mutate(Mutation::EndLocks { holder: rival });
    d.state = d.reread();

    let second = fence::next_holder(first);
    assert_eq!(reclaim(&mut d, first), Ok((second, files[1..].into())));
    assert_eq!(code(&d.mutate(keep(first, files[1], &[], false))), Some(Code::ClientEnded));
    assert_eq!(reclaim(&mut d, first), Ok((second, files[1..].into())), "it has missed the answer");
    fall_silent(&mut d, second);
    assert_eq!(reclaim(&mut d, first), Ok((fence::next_holder(second), files[1..].into())));
}

#[test]
fn a_claim_that_another_program_has_found_free_does_not_return() {
    let files = [of(5, false), of(6, false)];
    let mut d = Driver::new();
    let holder = holder_of(&mut d, 1, &files);
    fall_silent(&mut d, holder);
    d.apply(Command::ForgetLapsedClaims { of: files[0] });
    assert_eq!(reclaim(&mut d, holder), Ok((fence::next_holder(holder), files[1..].into())));
}

#[test]
fn an_evicted_client_gets_no_claim_back_whenever_the_eviction_comes() {
    for evicted_before in 0..4 {
        let mut d = Driver::new();
        let holder = holder_of(&mut d, 1, &[of(5, false)]);
        for step in 0..4 {
            if step == evicted_before {
                d.mutate(Mutation::Evict { holder });
            }
            match step {
                0 => drop(d.apply(Command::Fence { holder })),
                1 => drop(d.apply(Command::EndLocks { holder })),
                2 => assert_eq!(reclaim(&mut d, holder).is_ok(), evicted_before == 3),
                _ => assert_eq!(reclaim(&mut d, holder), Err(Code::ClientEnded)),
            }
        }
    }
}

#[test]
fn the_oldest_lapsed_claims_make_room() {
    let mut d = Driver::new();
    let ranges: Vec<_> = (0..limits::CLAIM_RANGES_MAX as u64).map(|n| range(2 * n, 2 * n, true)).collect();
    let fitting = (limits::LAPSED_RANGES_MAX / ranges.len()) as u64;
    let holders = (1..=fitting + 1).map(|n| {
        let holder = fence::WriterIds::first(n).holder();
        d.mutate(begin(holder));
        claimed(d.mutate(claim(holder, of(n, false), LockRange::ALL)));
        d.mutate(keep(holder, of(n, false), &ranges, false));
        fall_silent(&mut d, holder);
        holder
    });
    let holders: Vec<_> = holders.collect();
    assert_eq!(reclaim(&mut d, holders[0]), Err(Code::ClientEnded));
    assert!(reclaim(&mut d, holders[1]).is_ok());
}

#[test]
fn a_recovery_ends_lapsed_claims() {
    let mut d = Driver::new();
    let holder = holder_of(&mut d, 1, &[of(5, false)]);
    fall_silent(&mut d, holder);
    d.state.recover(Default::default(), &[], 0).unwrap();
    assert_eq!(reclaim(&mut d, holder), Err(Code::ClientEnded));
}

#[test]
fn a_change_under_locks_takes_effect_only_while_they_are_held() {
    let mut d = Driver::new();
    d.servers(&["a", "b", "c"], |_| 0);
    d.mutate(create("/f", false));
    let file = d.state.lookup().stat(b"/f").unwrap().file;
    let truncate = |chunks: &[_]| {
        Mutation::Truncate { file, length: 0 }.only_if(Condition::Epochs(chunks.iter().copied().collect()))
    };
    let unlink = Mutation::Unlink { path: "/f".into(), recursive: false, only: ExpectedKind::Anything };
    for holder in [FIRST, SECOND, THIRD] {
        d.mutate(begin(holder));
    }
    d.mutate(Mutation::Evict { holder: FIRST });
    d.mutate(Mutation::EndLocks { holder: SECOND });
    let mut under =
        |holder, change: &Mutation| code(&d.mutate(change.clone().only_if(Condition::Holder(holder))));
    assert_eq!(under(THIRD, &truncate(&[(ChunkHandle(9), Epoch(9))])), Some(Code::StaleEpoch));
    for change in [truncate(&[]), unlink] {
        let codes = [FIRST, SECOND, THIRD].map(|holder| under(holder, &change));
        assert_eq!(codes, [Some(Code::ClientEnded), Some(Code::ClientEnded), None], "{change:?}");
    }
}

#[test]
fn a_late_change_does_not_undo_a_newer_mode_or_owner() {
    let mut d = Driver::new();
    d.servers(&["a", "b", "c"], |_| 0);
    d.mutate(create("/f", false));
    d.mutate(begin(FIRST));
    let file = d.state.lookup().stat(b"/f").unwrap().file;
    let set = |mode, uid| Mutation::SetAttr {
        path: "/f".into(),
        mode: Some(mode),
        atime: SetTime::Keep,
        mtime: SetTime::Keep,
        uid,
        gid: None,
    };
    d.mutate(set(0o4700, Some(5)));

    for (owner, mode, refusal, left) in [
        (4, 0o700, Some(Code::NotYours), 0o4700),
        (5, 0o777, Some(Code::ConditionFailed), 0o4700),
        (5, 0o700, None, 0o700),
    ] {
        let assumed = AssumedRights { file, owner: Some(owner), mode: Some(mode) };
        let change = set(mode, None).only_if(Condition::Rights(assumed));
        assert_eq!(code(&d.mutate(change.clone())), refusal);
        assert_eq!(code(&d.mutate(change.only_if(Condition::Holder(FIRST)))), refusal);
        assert_eq!(d.state.lookup().stat(b"/f").unwrap().mode, left);
    }
}
