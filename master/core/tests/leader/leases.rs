//! Leases: when they end, and how long others have to wait for that.

use crate::cluster::{Cluster, ms};
use common::limits::{DISK_HUNG_MS, REMOVALS_MAX, SESSION_MS};
use common::wire::chunk_master::{StoreReply, StoreRequest};
use common::wire::client_master::{MasterReply, Mutation};
use common::{Code, SessionId, Span, StoreId, Time};
use master_core::leader::{StoreLeases, waiting_store};
use master_core::{Command, StoreLiveness};

const ONE: StoreId = StoreId(1);

/// The stores whose leases have ended at this time.
fn expired(cluster: &mut Cluster, at: Time) -> Vec<u32> {
    let expired = cluster.leader.leases.expired(at, &cluster.state);
    expired.into_iter().map(|(store, _)| store.0).collect()
}

#[test]
fn a_lease_ends_2100_ms_after_the_last_heartbeat() {
    let mut cluster = Cluster::new(3);
    cluster.heard(ms(5000), &[1, 2, 3]);
    cluster.heard(ms(6000), &[2, 3]);
    assert_eq!(expired(&mut cluster, ms(7100)), []);
    assert_eq!(expired(&mut cluster, ms(7101)), [1]);
    // A heartbeat that was received earlier, and waited in a queue, changes nothing.
    cluster.heard(ms(5900), &[2]);
    assert_eq!(expired(&mut cluster, ms(8100)), [1]);
    assert_eq!(expired(&mut cluster, ms(8101)), [1, 2, 3]);
}

#[test]
fn a_store_is_not_silent_while_it_waits_for_the_leader() {
    let mut cluster = Cluster::new(1);
    let session = cluster.session(ONE);
    let renewed = StoreReply::Renewed(cluster.renew(ms(5000), ONE, session, 0).unwrap().renewal);
    let leases = &mut cluster.leader.leases;
    let silent_ms = |leases: &StoreLeases, at| leases.silent_for(ms(at), ONE, session).ms_up();

    leases.on_store_waiting(&cluster.state, ONE, session, ms(5250));
    assert_eq!(silent_ms(leases, 6250), 0);
    assert_eq!(silent_ms(leases, 6300), 50, "the store has given this heartbeat up");

    leases.on_store_waiting(&cluster.state, ONE, session, ms(6300));
    leases.on_store_answered(ms(6400), ONE, ms(5250), &renewed);
    assert_eq!(silent_ms(leases, 7000), 0, "it waits for the later one");

    leases.on_store_answered(ms(7000), ONE, ms(6300), &renewed);
    assert_eq!(expired(&mut cluster, ms(9100)), []);
    assert_eq!(expired(&mut cluster, ms(9101)), [1]);
}

#[test]
fn a_store_that_is_always_refused_loses_its_lease_unless_the_majority_is_missing() {
    for (code, ended) in [(Code::Busy, vec![1]), (Code::Unavailable, vec![]), (Code::NotLeader, vec![])] {
        let mut cluster = Cluster::new(1);
        let session = cluster.session(ONE);
        cluster.heard(ms(5000), &[1]);
        let refused = StoreReply::Refused { refusal: code.into(), leader: None };
        for at in (5250..7500).step_by(250) {
            cluster.leader.leases.on_store_waiting(&cluster.state, ONE, session, ms(at));
            cluster.leader.leases.on_store_answered(ms(at + 20), ONE, ms(at), &refused);
        }
        assert_eq!(expired(&mut cluster, ms(7280)), [], "nine waits of 20 ms do not count");
        assert_eq!(expired(&mut cluster, ms(7281)), ended);
    }
}

#[test]
fn a_store_that_stalls_again_and_again_gets_less_patience_until_it_has_been_punctual() {
    use StoreLiveness::{Late, Live, Unreachable};
    let mut cluster = Cluster::new(1);
    let session = cluster.session(ONE);
    cluster.heard(ms(5000), &[1]);
    // Returns what the leader has thought of the store just before its heartbeat.
    let mut beat = |at| {
        let before = cluster.leader.leases.liveness(ms(at), &cluster.state, ONE);
        cluster.leader.leases.on_store_waiting(&cluster.state, ONE, session, ms(at));
        let renewed = StoreReply::Renewed(cluster.renew(ms(at), ONE, session, 0).unwrap().renewal);
        cluster.leader.leases.on_store_answered(ms(at), ONE, ms(at), &renewed);
        before
    };
    assert_eq!([6100, 7200, 8300].map(&mut beat), [Late, Late, Unreachable]);
    assert!((8550..=17_300).step_by(250).all(|at| beat(at) == Live));
    assert_eq!(beat(18_799), Late);
}

#[test]
fn a_lease_is_not_renewed_while_its_end_is_being_committed() {
    let mut cluster = Cluster::new(1);
    let session = cluster.session(ONE);
    cluster.heard(ms(5000), &[1]);
    assert_eq!(expired(&mut cluster, ms(7101)), [1]);
    cluster.leader.leases.on_store_waiting(&cluster.state, ONE, session, ms(7110));
    assert_eq!(cluster.renew(ms(7110), ONE, session, 0), None);
    assert_eq!(expired(&mut cluster, ms(7150)), [1]);

    let later = cluster.register(ONE, 2);
    assert!(cluster.renew(ms(7200), ONE, later, 0).is_some());
    assert_eq!(expired(&mut cluster, ms(7250)), []);
}

#[test]
fn only_the_reports_of_a_disk_that_does_not_hang_hold_up_heartbeats() {
    let session = SessionId(1);
    let waits = |ms| waiting_store(&StoreRequest::Late { store: ONE, session, ms });
    assert_eq!(waits(DISK_HUNG_MS), Some((ONE, session)));
    assert_eq!(waits(DISK_HUNG_MS + 1), None);
}

/// The stores that a report of the time `asked` counts as live, if it can be made at the time `now`.
fn live(cluster: &Cluster, asked: u64, now: u64) -> Option<Vec<u32>> {
    let live = cluster.leader.leases.live_stores(ms(now), &cluster.state, ms(asked))?;
    Some(live.into_iter().map(|store| store.0).collect())
}

#[test]
fn a_report_waits_for_a_silent_store_until_its_lease_is_over() {
    let mut cluster = Cluster::new(3);
    cluster.heard(ms(5000), &[1, 2, 3]);
    assert_eq!(live(&cluster, 5800, 5800), Some(vec![1, 2, 3]));
    assert_eq!(live(&cluster, 5800, 7000), Some(vec![1, 2, 3]), "the leader has waited for its majority");

    cluster.heard(ms(6000), &[3]);
    assert_eq!(live(&cluster, 6000, 6000), None);
    cluster.heard(ms(6900), &[2]);
    assert_eq!(live(&cluster, 6000, 7100), None);
    assert_eq!(live(&cluster, 6000, 7101), Some(vec![2, 3]));
}

#[test]
fn a_new_leader_reports_only_the_stores_that_it_has_heard() {
    let mut cluster = Cluster::new(2);
    cluster.heard(ms(9900), &[1, 2]);
    cluster.leader.enter_term(2, ms(10_000), 0);
    assert_eq!(expired(&mut cluster, ms(10_000)), []);
    assert_eq!(live(&cluster, 9950, 10_100), None);
    cluster.heard(ms(10_200), &[2]);
    assert_eq!(live(&cluster, 9950, 12_100), None);
    assert_eq!(live(&cluster, 9950, 12_101), Some(vec![2]));
}

#[test]
fn a_late_heartbeat_of_an_earlier_lease_ends_no_later_one() {
    let mut cluster = Cluster::new(1);
    let earlier = cluster.session(ONE);
    cluster.heard(ms(1000), &[1]);
    let later = cluster.register(ONE, 2);
    cluster.heard(ms(5000), &[1]);
    assert!(!cluster.leader.leases.on_store_contact(&cluster.state, ONE, earlier, ms(6000)));
    assert_eq!(cluster.renew(ms(6000), ONE, earlier, 0), None);
    assert_eq!(cluster.leader.leases.silent_for(ms(6000), ONE, later), Span::from_ms(1000));
    assert_eq!(expired(&mut cluster, ms(7100)), []);
    assert_eq!(expired(&mut cluster, ms(7101)), [1]);
}

#[test]
fn all_leases_count_as_renewed_when_a_leader_begins() {
    let mut cluster = Cluster::new(3);
    cluster.heard(ms(1000), &[1, 2, 3]);
    cluster.leader.enter_term(2, ms(10_000), 0);
    // The last leader may have renewed a lease after this heartbeat, which was received before the election.
    cluster.heard(ms(9000), &[1]);
    assert_eq!(expired(&mut cluster, ms(10_000)), []);
    cluster.heard(ms(11_000), &[2]);
    assert_eq!(expired(&mut cluster, ms(12_100)), []);
    assert_eq!(expired(&mut cluster, ms(12_101)), [1, 3]);
    // The same leader does not begin again, and an earlier term cannot return.
    cluster.leader.enter_term(2, ms(12_200), 0);
    cluster.leader.enter_term(1, ms(12_200), 0);
    assert_eq!((expired(&mut cluster, ms(12_200)), cluster.leader.term()), (vec![1, 3], 2));
}

#[test]
fn a_store_keeps_its_lease_while_its_registration_is_being_answered() {
    let mut cluster = Cluster::new(0);
    assert_eq!(expired(&mut cluster, ms(60_000)), []);
    // The leader has led for a minute, and has never heard of this store.
    cluster.register(ONE, 1);
    assert_eq!(expired(&mut cluster, ms(60_050)), []);
    assert_eq!(expired(&mut cluster, ms(60_050 + SESSION_MS)), []);
    assert_eq!(expired(&mut cluster, ms(60_051 + SESSION_MS)), [1]);
}

#[test]
fn a_new_primary_waits_for_the_lease_of_a_removed_replica() {
    let mut cluster = Cluster::new(3);
    let config = cluster.chunk("/f");
    let session = cluster.session(ONE);
    cluster.heard(ms(5000), &[1, 2, 3]);
    // This renewal does not contain the removal that follows, so it lets the replica serve the chunk.
    assert_eq!(cluster.renew(ms(5500), ONE, session, 0).unwrap().renewal.removals, []);
    cluster.remove(&config, ONE);
    let wait_ms =
        |cluster: &Cluster, at| cluster.leader.leases.removal_wait_ms(at, &cluster.state, config.handle);
    assert_eq!(wait_ms(&cluster, ms(5600)), SESSION_MS - 100);
    assert_eq!(wait_ms(&cluster, ms(5500 + SESSION_MS)), 0);
    // The next leader does not know when the lease was last renewed.
    cluster.leader.enter_term(2, ms(7000), 0);
    assert_eq!(wait_ms(&cluster, ms(7000)), SESSION_MS);
    // With the lease, the wait is over.
    cluster.down(ONE);
    assert_eq!(wait_ms(&cluster, ms(7000)), 0);
}

#[test]
fn a_lease_is_extended_only_with_all_removals() {
    let mut cluster = Cluster::new(3);
    let session = cluster.session(ONE);
    for n in 0..=REMOVALS_MAX {
        let config = cluster.chunk(&format!("/{n}"));
        cluster.remove(&config, ONE);
    }
    let first = cluster.renew(ms(1000), ONE, session, 0).unwrap().renewal;
    assert_eq!((first.session_ms, first.removals.len()), (0, REMOVALS_MAX));
    cluster.apply(Command::Confirmed { store: ONE, session, removals: first.removals });
    let second = cluster.renew(ms(1250), ONE, session, 0).unwrap().renewal;
    assert_eq!((second.session_ms, second.removals.len()), (SESSION_MS, 1));
}

#[test]
fn a_snapshot_is_complete_when_every_store_with_a_lease_knows_of_it() {
    let mut cluster = Cluster::new(2);
    let sessions = [1, 2].map(|n| (StoreId(n), cluster.session(StoreId(n))));
    let taken = cluster.mutate(Mutation::Snapshot { path: b"/".to_vec(), name: b"s".to_vec() });
    let MasterReply::Snapshots(taken) = taken else { panic!("{taken:?}") };
    let number = taken[0].number;
    let is_known = |cluster: &Cluster| cluster.leader.leases.all_know_snapshot(&cluster.state, number);
    for (store, session) in sessions {
        // With this answer the stores hear of it.
        assert_eq!(cluster.renew(ms(1000), store, session, 0).unwrap().renewal.snapshot, number);
        assert!(!is_known(&cluster));
    }
    cluster.renew(ms(1250), sessions[0].0, sessions[0].1, number);
    assert!(!is_known(&cluster), "the second store may still accept a write without it");
    cluster.down(sessions[1].0);
    assert!(is_known(&cluster), "the second store hears of it with its next lease");
}
