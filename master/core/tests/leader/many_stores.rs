//! The store table and the heartbeats of a cluster with thousands of stores.

use crate::cluster::{Cluster, ms};
use common::limits::{HEARTBEAT_MS, SESSION_HELD_MS, SESSION_MS, WHOLE_TABLE_STORES_MAX};
use common::wire::chunk_master::store_table::{StoreTable, TableCursor, UPDATE_STORES_MAX};
use common::wire::chunk_master::{Register, StoreHeartbeat, StoreReply};
use common::wire::client_master::Mutation;
use common::{Span, StoreId, Time};
use master_core::leader::Heartbeat;
use master_core::{Command, Metadata, RULES, Reply};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeSet;

fn heartbeat(cluster: &Cluster, store: StoreId, table: Option<TableCursor>) -> Heartbeat {
    let session = cluster.session(store);
    let confirmed = vec![];
    let beat =
        StoreHeartbeat { store, session, capacity: 1 << 40, used: 0, confirmed, table: 0, snapshot: 0 };
    let truncation_cursor = Default::default();
    Heartbeat { beat, truncation_cursor, access: None, supports_strips: true, fences: None, table }
}

/// The state of a master that has just read its Raft snapshot.
fn restarted(state: &Metadata) -> Metadata {
    let mut parts = vec![];
    let Ok::<_, !>(()) = state.encode(|part| {
        parts.push(part);
        Ok(())
    });
    Metadata::decode(parts.iter().map(|part| &part[..])).expect("it decodes")
}

fn change_a_store(cluster: &mut Cluster, rng: &mut StdRng) {
    let store = StoreId(rng.random_range(1..=1500));
    let Some(record) = cluster.state.storage().store(store).cloned() else { return };
    match (rng.random_range(0..4), record.session()) {
        (0 | 1, Some(_)) => cluster.down(store),
        (0, None) => _ = cluster.mutate(Mutation::Forget { store }),
        (1, None) => _ = cluster.mutate(Mutation::DeclareLost { store }),
        (2, _) => _ = cluster.apply(Command::Register(record.register)),
        _ => _ = cluster.apply(Command::Suspect { store, suspected: !record.suspected }),
    }
}

#[test]
fn changes_and_pages_lead_to_the_table_of_the_masters() {
    let first = Cluster::new(1500).state;
    for seed in 0..4 {
        println!("seed {seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        let mut cluster = Cluster::new(0);
        let mut table = StoreTable::default();
        cluster.state = first.clone();
        for _ in 0..15 {
            (0..[1, 20, 700][rng.random_range(0..3)]).for_each(|_| change_a_store(&mut cluster, &mut rng));
            if rng.random_bool(0.3) {
                cluster.state = restarted(&cluster.state);
            }
            let Some(update) = cluster.state.storage().store_table_since(table.cursor()) else { continue };
            assert!(update.stores.len() + update.forgotten.len() <= UPDATE_STORES_MAX, "seed {seed}");
            table.apply(update);
            let mut copy = table.clone();
            while let Some(update) = cluster.state.storage().store_table_since(copy.cursor()) {
                let has_more = update.has_more;
                copy.apply(update);
                assert_eq!(
                    has_more,
                    copy.version() != cluster.state.storage().table_version(),
                    "seed {seed}"
                );
            }
            assert!(copy.stores().eq(&cluster.state.storage().store_table()), "seed {seed}");
        }
    }
}

#[test]
fn a_store_gets_only_the_changes_and_one_of_an_earlier_build_the_whole_table() {
    let mut cluster = Cluster::new(5);
    let cursor = TableCursor { version: cluster.state.storage().table_version(), next_page: None };
    cluster.down(StoreId(3));
    let [new, old] = [Some(cursor), None].map(|table| {
        let heartbeat = heartbeat(&cluster, StoreId(1), table);
        cluster.leader.renew_lease(&cluster.state, ms(1), &heartbeat).expect("it has a lease")
    });
    let all = cluster.state.storage().store_table();
    assert_eq!(
        (new.renewal.stores, new.table.map(|update| update.stores)),
        (None, Some(vec![all[2].clone()]))
    );
    assert_eq!((old.renewal.stores, old.table), (Some(all), None));
}

#[test]
fn a_cluster_grows_beyond_4096_stores_when_all_masters_and_stores_support_that() {
    let mut cluster = Cluster::at_rules(13, WHOLE_TABLE_STORES_MAX as u32);
    let first = cluster.state.storage().store(StoreId(1)).unwrap().register.clone();
    let add = Command::Register(Register { store: None, uuid: 1 << 40, ..first.clone() });
    assert!(matches!(cluster.apply(add.clone()), Reply::Store(StoreReply::Refused { .. })));
    cluster.apply(Command::Rules { number: RULES });
    let [old, new] = [None, Some(TableCursor::default())].map(|table| heartbeat(&cluster, StoreId(7), table));
    assert!(old.check_build(&cluster.state).is_ok());
    for (heartbeat, may_add) in [(&old, false), (&new, true)] {
        cluster.leader.renew_lease(&cluster.state, ms(1), heartbeat).expect("it has a lease");
        assert_eq!(cluster.leader.leases.may_add_store(&cluster.state).is_ok(), may_add);
    }
    assert!(matches!(cluster.apply(add), Reply::Store(StoreReply::Registered { .. })));
    assert!(old.check_build(&cluster.state).is_ok(), "a few stores can slip past the limit");
    for n in 1..=WHOLE_TABLE_STORES_MAX as u128 {
        cluster.apply(Command::Register(Register { store: None, uuid: (1 << 40) + n, ..first.clone() }));
    }
    assert!(old.check_build(&cluster.state).is_err() && new.check_build(&cluster.state).is_ok());
}

/// The leader has one thread, and answers in the order of arrival. Its time follows from a model, whose costs
/// are in nanoseconds.
#[test]
fn no_other_store_loses_its_lease_when_a_rack_dies_and_returns() {
    const STORES: u32 = 4096;
    const RACK_STORES: u32 = 240;
    const HEARTBEAT_NS: u64 = 30_000;
    const LISTED_STORE_NS: u64 = 250;
    const ENTRY_NS: u64 = 200_000;
    let mut cluster = Cluster::new(STORES);
    let mut now = ms(0);
    let returns_at = ms(SESSION_MS + 400);
    let current = TableCursor { version: cluster.state.storage().table_version(), next_page: None };
    let mut cursors = vec![current; STORES as usize + 1];
    let mut held_until = vec![ms(SESSION_HELD_MS); STORES as usize + 1];
    // The stores of the rack are silent from the beginning.
    let first_beat = |n: u32| {
        if n <= RACK_STORES {
            returns_at
        } else {
            Time(ms(HEARTBEAT_MS).0 * u64::from(n) / u64::from(STORES))
        }
    };
    let mut arrivals: BTreeSet<(Time, u32)> = (1..=STORES).map(|n| (first_beat(n), n)).collect();
    let mut next_check = ms(0);
    let mut expired = 0;
    while now < returns_at + Span::from_ms(SESSION_MS) {
        if now >= next_check {
            for (store, _) in cluster.leader.leases.expired(now, &cluster.state) {
                assert!(store.0 <= RACK_STORES && now < returns_at, "the lease of {store} has expired");
                cluster.down(store);
                now = now + Span(ENTRY_NS);
                expired += 1;
            }
            next_check = now + Span::from_ms(200);
        }
        let (sent, n) = arrivals.pop_first().expect("each store has a heartbeat ahead");
        let store = StoreId(n);
        let at = n as usize;
        now = now.max(sent);
        if cluster.state.storage().stores().session_of(store).is_none() {
            cluster.register(store, 2);
            now = now + Span(ENTRY_NS);
            cursors[at] = TableCursor::default();
            held_until[at] = now + Span::from_ms(SESSION_HELD_MS);
            arrivals.insert((now, n));
            continue;
        }
        let heartbeat = heartbeat(&cluster, store, Some(cursors[at]));
        let renewed = cluster.leader.renew_lease(&cluster.state, now, &heartbeat).expect("it has a lease");
        let listed = renewed.renewal.stores.iter().chain(renewed.table.iter().map(|update| &update.stores));
        now = now + Span(HEARTBEAT_NS + LISTED_STORE_NS * listed.map(Vec::len).sum::<usize>() as u64);
        assert!(now < held_until[at], "{store} has stopped to serve");
        held_until[at] = sent + Span::from_ms(SESSION_HELD_MS);
        cursors[at] = renewed.table.as_ref().map_or(cursors[at], |update| update.cursor);
        let has_more = renewed.table.is_some_and(|update| update.has_more);
        arrivals.insert((if has_more { now } else { now.max(sent + Span::from_ms(HEARTBEAT_MS)) }, n));
    }
    assert_eq!(expired, RACK_STORES);
    assert!(cursors[1..].iter().all(|cursor| cluster.state.storage().store_table_since(*cursor).is_none()));
}
