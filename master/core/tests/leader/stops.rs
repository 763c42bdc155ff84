//! Whether the cluster can spare a master or chunkserver.

use crate::cluster::Cluster;
use common::wire::client_master::{MasterReply, Mutation, Policy};
use common::wire::health::stops::StopCost::{Avoidable, Nothing, Unavoidable};
use common::wire::health::stops::StopVerdict;
use common::{Principal, ServerId, StoreId};
use master_core::Command;
use master_core::leader::StopCheck;
use master_core::members::{Member, Members};

/// Each letter is a master: live, behind, stuck, down, or one without a vote.
fn stops(cluster: &Cluster, masters: &str) -> StopCheck {
    let member = |letter| Member {
        addr: String::new(),
        votes: letter != 'n',
        live: letter != 'd',
        lag_entries: if letter == 'b' { 1_000_000 } else { 0 },
        is_running: letter != 'd',
        behind_ms: (letter == 's').then_some(6000),
    };
    let masters = Members { leader: 1, all: (1..).zip(masters.chars().map(member)).collect() };
    let live =
        cluster.state.storage().all_stores().filter(|(_, store)| store.session().is_some()).map(|(id, _)| id);
    StopCheck::new(cluster.state.clone(), live.collect(), masters, cluster.state.clock_ns())
}

fn server(cluster: &Cluster, store: StoreId) -> ServerId {
    cluster.state.storage().store(store).unwrap().server
}

fn verdict(cluster: &Cluster, store: StoreId) -> StopVerdict {
    stops(cluster, "l").verdict(Principal::Server(server(cluster, store))).unwrap()
}

fn with_replication(stores: u32, replication: u8) -> Cluster {
    let mut cluster = Cluster::new(stores);
    let policy = Policy { replication: Some(replication), ..Policy::default() };
    assert!(matches!(
        cluster.mutate(Mutation::SetPolicy { path: "/".into(), policy }),
        MasterReply::Policy(_)
    ));
    cluster
}

#[test]
fn a_master_can_be_spared_if_the_others_are_a_majority() {
    let mut cluster = Cluster::new(1);
    let cost =
        |cluster: &Cluster, masters| stops(cluster, masters).verdict(Principal::Master(1)).unwrap().cost;
    for (masters, wanted) in [
        ("lll", Nothing),
        ("dll", Nothing),
        ("llldl", Nothing),
        ("nld", Nothing),
        ("lld", Avoidable),
        ("llb", Avoidable),
        ("lls", Avoidable),
        ("lldn", Avoidable),
        ("lllbd", Avoidable),
        ("l", Unavoidable),
        ("lln", Unavoidable),
    ] {
        assert_eq!(cost(&cluster, masters), wanted, "{masters}");
    }
    cluster.mutate(Mutation::MaintainMaster { id: 3, ms: 60_000 });
    let refused = stops(&cluster, "lll").verdict(Principal::Master(1)).unwrap();
    assert!(refused.cost == Avoidable && refused.why.contains("m3 is down"), "{refused:?}");
    let [announced] = &stops(&cluster, "lll").all_verdicts().unwrap()[..] else { panic!() };
    assert_eq!(
        (announced.who, announced.maintenance_ms, announced.cost),
        (Principal::Master(3), 60_000, Nothing)
    );
    assert_eq!(stops(&cluster, "ll").all_verdicts().unwrap(), [], "it was removed");

    let mut parts = vec![];
    let keep = |part| {
        parts.push(part);
        Ok::<_, ()>(())
    };
    cluster.state.encode(keep).unwrap();
    cluster.state = master_core::Metadata::decode(parts.iter()).unwrap();
    assert_eq!(cost(&cluster, "lll"), Avoidable, "the announcement is in the image");
    cluster.mutate(Mutation::MaintainMaster { id: 3, ms: 0 });
    assert_eq!(cost(&cluster, "lll"), Nothing);
}

#[test]
fn a_chunkserver_waits_for_the_others_and_for_repairs() {
    let mut cluster = Cluster::new(4);
    let config = cluster.chunk("/f");
    let [first, second, _] = config.members[..] else { panic!() };
    assert_eq!(verdict(&cluster, first).cost, Nothing);
    let other = server(&cluster, second);
    cluster.mutate(Mutation::Maintain { server: other, ms: 60_000 });
    let refused = verdict(&cluster, first);
    assert_eq!((refused.cost, refused.chunks, refused.chunks_at_risk), (Avoidable, 1, 1));
    assert!(refused.why.contains(&format!("{other} is down")), "{refused:?}");
    assert_eq!(verdict(&cluster, second).cost, Nothing);

    cluster.mutate(Mutation::Maintain { server: other, ms: 0 });
    cluster.remove(&config, second);
    let refused = verdict(&cluster, first);
    assert!(refused.cost == Avoidable && refused.why.contains("repair"), "{refused:?}");
    cluster.down(first);
    assert_eq!(verdict(&cluster, first).cost, Avoidable, "it may have lost its lease only for a moment");
}

#[test]
fn no_chunkserver_waits_for_replicas_that_cannot_come() {
    for (stores, replication, cost) in
        [(3, 4, Nothing), (3, 2, Unavoidable), (3, 1, Unavoidable), (2, 3, Unavoidable)]
    {
        let mut cluster = with_replication(stores, replication);
        let config = cluster.chunk("/f");
        assert_eq!(verdict(&cluster, config.primary).cost, cost, "{replication} of {stores}");
    }
    let mut cluster = with_replication(4, 2);
    let [first, second] = cluster.chunk("/f").members[..] else { panic!() };
    cluster.down(second);
    assert_eq!(verdict(&cluster, first).cost, Avoidable, "it has the last live replica");
}

#[test]
fn a_chunkserver_without_chunks_is_needed_for_new_ones() {
    let mut cluster = Cluster::new(3);
    assert_eq!(verdict(&cluster, StoreId(1)).cost, Nothing);
    cluster.down(StoreId(2));
    let refused = verdict(&cluster, StoreId(1));
    assert!(refused.cost == Avoidable && refused.why.contains("new chunks"), "{refused:?}");
}

#[test]
fn a_drained_server_that_is_away_is_waited_for() {
    let mut cluster = Cluster::new(3);
    cluster.chunk("/f");
    let drained = server(&cluster, StoreId(1));
    cluster.mutate(Mutation::Drain { server: drained, on: true });
    cluster.down(StoreId(1));
    assert_eq!(verdict(&cluster, StoreId(2)).cost, Avoidable);
}

#[test]
fn no_chunkserver_waits_for_a_repair_that_has_no_space() {
    let mut cluster = Cluster::new(3);
    let config = cluster.chunk("/f");
    let full = *config.members.iter().find(|id| **id != config.primary).unwrap();
    cluster.remove(&config, full);
    assert_eq!(verdict(&cluster, config.primary).cost, Avoidable);
    let capacity = cluster.state.storage().store(full).unwrap().register.capacity;
    cluster.apply(Command::Usage { stores: vec![(full, capacity, capacity)] });
    assert_eq!(verdict(&cluster, config.primary).cost, Unavoidable);
}
