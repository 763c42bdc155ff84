//! Tests of the table of locks.

use super::*;
use crate::journal::RecordKind;
use client::{Client, Config, OpenFile};
use common::Span;

const FILE: Lockable = Lockable { file: FileId(7), flock: false };

fn request(owner: u64, first: u64, last: u64, exclusive: bool) -> LockRequest {
    LockRequest {
        target: FILE,
        range: LockRange { first, last, exclusive },
        owner,
        handle: owner * 10,
        pid: owner as u32,
        descent: Some(Descent { session: owner as u32, cgroup: owner }),
        is_blocking: false,
    }
}

/// The table of the next worker, and the ranges that it keeps claimed.
fn resumed(journal: &Journal) -> (LockTable, Vec<LockRanges>) {
    let (journal, mut inherited) = journal.after_crash();
    let handles = Handles::new(journal.clone());
    let client = Client::new(Config::new(vec!["127.0.0.1:1".into()])).unwrap();
    handles.resume(&mut inherited, |file, chunk_bytes| OpenFile::resumed(&client, file, chunk_bytes, false));
    let locks = LockTable::new(journal, handles);
    let kept = locks.resume(&mut inherited).into_iter().map(|(_, kept)| kept).collect();
    (locks, kept)
}

fn is_lost(locks: &LockTable, handle: u64) -> bool {
    locks.handles.check_not_lost(FILE.file, handle).is_err()
}

/// A table in which the whole file is claimed.
fn locks() -> LockTable {
    let journal = Journal::empty();
    for owner in 1..=3 {
        std::mem::forget(journal.add(RecordKind::Handle, &[FILE.file.0, owner * 10, 0, 1, 0], &[]));
    }
    let (locks, _) = resumed(&journal);
    locks.mark_used();
    locks.begin_lease(ClientId(1), boot_time() + Span::from_ms(60_000));
    let all = [LockRange::ALL].into_iter().collect();
    locks.set_claimed(ClientId(1), FILE, all, true);
    assert!(matches!(locks.try_lock(&request(1, 0, 9, true)).unwrap(), LockAttempt::Locked));
    locks
}

fn run_out(locks: &LockTable) {
    let record = locks.journal.add(RecordKind::Lease, &[1, 0, 0], &[]);
    locks.state().lease = Some(Lease::inherit(record, ClientId(1), Time(0)));
}

#[test]
fn suspended_claims_grant_nothing_and_come_back_unless_they_were_taken() {
    const OTHER: Lockable = Lockable { file: FileId(8), flock: true };
    let locks = locks();
    let me = CallingProcess(std::process::id());
    locks.set_claimed(ClientId(1), OTHER, [LockRange::ALL].into_iter().collect(), true);
    locks.try_lock(&LockRequest { target: OTHER, pid: me.0, ..request(2, 0, 9, true) }).unwrap();
    let is_granted = || {
        matches!(
            locks.try_lock(&LockRequest { target: OTHER, ..request(2, 20, 29, true) }),
            Ok(LockAttempt::Locked)
        )
    };

    run_out(&locks);
    let on_file = locks.tenures_relied_on(Some(FILE.file), None).unwrap();
    let of_process = locks.tenures_relied_on(None, Some(me)).unwrap();
    locks.renew_lease(ClientId(1), boot_time());
    assert!(!is_granted() && !is_lost(&locks, 10), "a late renewal revives nothing");
    assert_eq!(locks.next_lease_step(ClientId(1)), Some(LeaseStep::Reclaim));

    locks.on_reclaimed(ClientId(1), ClientId(2), &[OTHER].into(), Duration::MAX);
    assert!(is_lost(&locks, 10) && !is_lost(&locks, 20) && !is_granted());
    assert_eq!([on_file, of_process].map(|all| all.iter().any(Tenure::is_lost)), [true, false]);
    locks.renew_lease(ClientId(2), boot_time());
    assert!(is_granted());
    assert_eq!(resumed(&locks.journal).0.holder(), Some(ClientId(2)));
}

#[test]
fn a_claim_that_was_returned_is_not_lost_but_one_of_an_earlier_worker_is_lost_for_all() {
    const OTHER: Lockable = Lockable { file: FileId(8), flock: true };
    let with_released_claim = || {
        let locks = locks();
        locks.set_claimed(ClientId(1), OTHER, [LockRange::ALL].into_iter().collect(), true);
        locks.try_lock(&LockRequest { target: OTHER, ..request(1, 0, 9, true) }).unwrap();
        locks.unlock(OTHER, 1, 0, u64::MAX).unwrap();
        locks
    };
    let keeps_lock = |locks: LockTable| {
        run_out(&locks);
        locks.on_reclaimed(ClientId(1), ClientId(2), &[FILE].into(), Duration::MAX);
        !is_lost(&locks, 10)
    };

    let returned = with_released_claim();
    returned.shrink_claim(OTHER, true).unwrap();
    returned.on_returned(ClientId(1), OTHER);
    assert!(keeps_lock(resumed(&returned.journal).0));
    assert!(keeps_lock(returned));
    let crashed = with_released_claim();
    assert!(!keeps_lock(resumed(&crashed.journal).0));
}

#[test]
fn a_session_that_loses_a_lock_loses_its_other_claims_too() {
    let locks = locks();
    let [held, unlocked, shared, unrelated] =
        [8, 9, 10, 11].map(|n| Lockable { file: FileId(n), flock: false });
    let other_kind = Lockable { flock: true, ..shared };
    for (target, process) in
        [(held, 1), (held, 2), (unlocked, 1), (shared, 2), (unrelated, 3), (other_kind, 4)]
    {
        locks.set_claimed(ClientId(1), target, [LockRange::ALL].into_iter().collect(), true);
        locks.try_lock(&LockRequest { target, ..request(process, 0, 9, false) }).unwrap();
    }
    locks.unlock(unlocked, 1, 0, u64::MAX).unwrap();
    run_out(&locks);
    // The holder is killed during the outage.
    locks.unlock(FILE, 1, 0, u64::MAX).unwrap();
    locks.on_reclaimed(
        ClientId(1),
        ClientId(2),
        &[held, unlocked, shared, unrelated, other_kind].into(),
        Duration::MAX,
    );

    assert_eq!(
        [held, unlocked, shared, unrelated].map(|of| locks.has_claim(of.file)),
        [false, false, false, true]
    );
    let returned: HashSet<_> = locks.idle_claims(Duration::MAX).into_iter().collect();
    assert_eq!(returned, [held, unlocked, shared, other_kind].into());
}

#[tokio::test]
async fn a_lock_does_not_come_back_if_its_data_may_have_been_given_up() {
    for (has_failed, write_limit, expected) in
        [(false, Duration::ZERO, false), (true, Duration::MAX, false), (true, Duration::ZERO, true)]
    {
        let locks = locks();
        if has_failed {
            let file = locks.handles.get(FILE.file).unwrap();
            file.fails(client::Error::Unexpected("write")).await;
            assert!(file.sync().await.is_err());
        }
        locks.on_holder_refused(ClientId(1));
        locks.on_reclaimed(ClientId(1), ClientId(2), &[FILE].into(), write_limit);
        assert_eq!(is_lost(&locks, 10), expected);
    }
}

#[test]
fn locks_are_lost_if_no_fence_would_stop_their_writes() {
    let locks = locks();
    locks.on_new_writer(WriterIds::first(9));
    assert!(locks.is_suspended());
    locks.on_reclaimed(ClientId(1), ClientId(1), &[FILE].into(), Duration::MAX);
    assert!(is_lost(&locks, 10) && locks.holder().is_none());
}

#[test]
fn programs_of_one_machine_exclude_each_other() {
    let locks = locks();
    let is_locked = |request: LockRequest| matches!(locks.try_lock(&request).unwrap(), LockAttempt::Locked);
    assert!(!is_locked(request(2, 5, 15, false)));
    assert!(is_locked(request(2, 10, 15, false)) && is_locked(request(3, 12, 20, false)));
    assert!(is_locked(request(1, 0, 9, false)), "a weaker lock replaces its own");
    assert!(is_locked(request(2, 5, 15, false)));
    locks.unlock(FILE, 2, 0, u64::MAX).unwrap();
    assert!(is_locked(request(1, 0, 11, true)));
    assert!(!locks.has_excess_claim(FILE, false), "no other mount has requested the rest");

    assert!(locks.idle_claims(Duration::ZERO).is_empty());

    // A recall returns what is not locked.
    let (_, kept) = locks.shrink_claim(FILE, true).expect("there is more than is needed");
    let needed: Vec<LockRange> = [request(1, 0, 11, true), request(3, 12, 20, false)].map(|w| w.range).into();
    assert_eq!(kept.iter().copied().collect::<Vec<_>>(), needed);
    assert!(matches!(locks.try_lock(&request(2, 30, 31, false)).unwrap(), LockAttempt::Unclaimed));
    assert!(!locks.has_excess_claim(FILE, true));
    locks.unlock_handle(FILE.file, 30);
    assert!(locks.has_excess_claim(FILE, false), "after a recall, unlocked ranges are returned at once");
}

#[test]
fn a_handle_that_lost_its_lock_fails_until_it_is_closed() {
    let locks = locks();
    assert!(!is_lost(&locks, 10) && locks.has_lock_through(FILE.file, 10));
    locks.lose_lease(ClientId(1));
    assert!(is_lost(&locks, 10) && !is_lost(&locks, 20), "the lease is over");
    assert!(locks.try_lock(&request(1, 0, 9, true)).is_err());
    assert!(matches!(locks.try_lock(&request(2, 0, 9, true)).unwrap(), LockAttempt::Unclaimed));
    locks.set_claimed(ClientId(1), FILE, [LockRange::ALL].into_iter().collect(), true);
    let late = locks.try_lock(&request(2, 0, 9, true)).unwrap();
    assert!(matches!(late, LockAttempt::Unclaimed), "the answer belongs to the lease that is over");
    assert!(is_lost(&resumed(&locks.journal).0, 10), "also for the next worker");
}

#[test]
fn a_late_release_leaves_the_locks_of_a_new_file_that_has_the_same_owner() {
    let locks = locks();
    let conflict =
        |locks: &LockTable, at| locks.conflict(&request(3, at, at, true)).flatten().map(|(range, _)| range);
    let new = LockRequest { handle: 20, ..request(1, 5, 14, true) };
    assert!(matches!(locks.try_lock(&new).unwrap(), LockAttempt::Locked));
    assert_eq!(conflict(&locks, 7), Some(request(1, 0, 14, true).range));
    for locks in [&resumed(&locks.journal).0, &locks] {
        locks.unlock_handle(FILE.file, 10);
        assert_eq!((conflict(locks, 4), conflict(locks, 7)), (None, Some(new.range)));
    }
}

#[test]
fn the_next_worker_has_the_locks_until_the_lease_ends() {
    let locks = locks();
    let is_locked =
        |locks: &LockTable, request| matches!(locks.try_lock(&request).unwrap(), LockAttempt::Locked);
    assert!(is_locked(&locks, request(2, 20, 29, false)) && is_locked(&locks, request(3, 40, 49, true)));
    locks.unlock(FILE, 1, 3, 5).unwrap();
    locks.unlock_handle(FILE.file, 30);

    let (next, kept) = resumed(&locks.journal);
    let needed = [request(1, 0, 2, true), request(1, 6, 9, true), request(2, 20, 29, false)];
    assert_eq!(kept, [needed.iter().map(|request| request.range).collect()]);
    assert_eq!(next.conflict(&request(2, 7, 7, false)), Some(Some((needed[1].range, 1))));
    assert!(is_locked(&next, request(3, 20, 21, false)) && !is_locked(&next, request(3, 40, 49, true)));
    assert!(
        next.holder() == Some(ClientId(1)) && next.has_lock_through(FILE.file, 10) && !is_lost(&next, 10)
    );

    run_out(&next);
    let (last, _) = resumed(&next.journal);
    assert!(last.is_suspended() && !is_lost(&last, 10), "the masters may give the locks back");
    locks.end_lease();
    assert!(is_lost(&resumed(&locks.journal).0, 10), "the lease was returned");
}

#[test]
fn a_file_has_no_more_ranges_than_the_masters_take() {
    let locks = locks();
    let lock = |owner, n: u64| locks.try_lock(&request(owner, n * 20, n * 20 + 9, false)).map(drop);
    (1..CLAIM_RANGES_MAX as u64).for_each(|n| lock(1, n).unwrap());
    assert_eq!(lock(2, 5000), Err(Errno::ENOLCK));
    assert_eq!(locks.unlock(FILE, 1, 24, 25), Err(Errno::ENOLCK), "it would split a range");
    assert_eq!(lock(2, 7), Ok(()), "the range is locked already");
    locks.unlock(FILE, 1, 20, 29).unwrap();
    assert_eq!(lock(2, 5000), Ok(()));
    assert_eq!(locks.shrink_claim(FILE, true).unwrap().1.len(), CLAIM_RANGES_MAX);
}

#[test]
fn an_unconfirmed_claim_grants_nothing_and_is_returned() {
    let locks = locks();
    locks.set_unconfirmed(FILE);
    let wanted = request(2, 20, 29, true);
    assert!(matches!(locks.try_lock(&wanted).unwrap(), LockAttempt::Unclaimed));
    assert_eq!((locks.conflict(&wanted), locks.idle_claims(Duration::MAX)), (None, vec![FILE]));
    let (_, kept) = locks.shrink_claim(FILE, true).unwrap();
    assert_eq!(kept, [request(1, 0, 9, true).range].into_iter().collect());
    assert_eq!(locks.idle_claims(Duration::MAX), []);
}

#[test]
fn a_process_relies_on_its_lock_until_it_unlocks_or_closes_it() {
    let locks = locks();
    let me = CallingProcess(std::process::id());
    let lock = || locks.try_lock(&LockRequest { pid: me.0, ..request(2, 20, 29, true) }).unwrap();
    let has_lost =
        |locks: &LockTable| Some(locks.tenures_relied_on(None, Some(me))?.iter().any(Tenure::is_lost));

    lock();
    assert_eq!([has_lost(&locks), has_lost(&resumed(&locks.journal).0)], [Some(false); 2]);
    locks.unlock(FILE, 2, 0, u64::MAX).unwrap();
    assert_eq!(has_lost(&locks), None);

    lock();
    locks.lose_lease(ClientId(1));
    locks.begin_lease(ClientId(2), boot_time());
    assert_eq!([has_lost(&locks), has_lost(&resumed(&locks.journal).0)], [Some(true); 2]);
    locks.on_closed(20, Some(me));
    assert_eq!(has_lost(&locks), None);
}

#[test]
fn deadlocks_are_detected() {
    let mut state = LockState::default();
    state.waits_for.insert(2, vec![3, 4]);
    state.waits_for.insert(4, vec![5, 1]);
    state.waits_for.insert(5, vec![4]);
    assert!(state.is_deadlock(1, &[2]));
    assert!(!state.is_deadlock(6, &[2]));
}
