//! Whether the cluster can spare a master or chunkserver.

use crate::cluster::Cluster;
use common::wire::chunk_master::Register;
use common::wire::client_master::{ExpectedKind, MasterReply, Mutation, Policy};
use common::wire::health::stops::StopCost::{Avoidable, Nothing, Unavoidable};
use common::wire::health::stops::StopVerdict;
use common::{Principal, ServerId, StoreId};
use master_core::leader::{Majority, Outlook, UnreachableStore};
use master_core::members::{Member, Members};
use master_core::{Answer, Command, LeaderView, MasterView};

/// A cluster with its masters.
struct Stops<'a> {
    cluster: &'a Cluster,
    members: Members,
    view: LeaderView,
}

impl Stops<'_> {
    fn verdict(&self, who: Principal) -> Answer<StopVerdict> {
        Outlook::new(&self.cluster.state, &self.view).stop_verdict(&self.members, who)
    }

    fn all_verdicts(&self) -> Answer<Vec<StopVerdict>> {
        Outlook::new(&self.cluster.state, &self.view).promised_stops(&self.members)
    }

    fn may_remove(&self, id: u64, force: bool) -> Result<(), String> {
        Majority::new(self.cluster.state.storage().stores(), &self.view).may_remove(id, force)
    }
}

/// Each letter is a master: live, behind, stuck, down, full, with another state (`x`), or one without a vote.
fn stops<'a>(cluster: &'a Cluster, masters: &str) -> Stops<'a> {
    let member = |letter| Member {
        addr: String::new(),
        votes: letter != 'n',
        live: letter != 'd',
        lag_entries: if letter == 'b' { 1_000_000 } else { 0 },
        is_running: letter != 'd',
        behind_ms: (letter == 's').then_some(6000),
    };
    let seen = |letter| MasterView {
        is_catching_up: !member(letter).has_caught_up(),
        disk_full_ms: (letter == 'f').then_some(0),
        diverged_ms: (letter == 'x').then_some(0),
        ..MasterView::default()
    };
    let voters = (1..).zip(masters.chars()).filter(|(_, letter)| *letter != 'n');
    let view = LeaderView {
        now_ns: cluster.state.clock_ns(),
        masters: voters.map(|(id, letter)| (id, seen(letter))).collect(),
        ..LeaderView::default()
    };
    Stops {
        cluster,
        members: Members { leader: 1, all: (1..).zip(masters.chars().map(member)).collect() },
        view,
    }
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
        ("fll", Nothing),
        ("fff", Nothing),
        ("llf", Avoidable),
        ("llx", Avoidable),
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
    assert!(refused.cost == Avoidable && refused.why.contains("m3 is in maintenance"), "{refused:?}");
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
    assert!(refused.why.contains(&format!("{other} is in maintenance")), "{refused:?}");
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

#[test]
fn a_master_is_removed_only_if_the_rest_can_keep_the_promised_stops() {
    let mut cluster = Cluster::new(1);
    assert_eq!(stops(&cluster, "lll").may_remove(2, false), Ok(()));
    for masters in ["lld", "lls"] {
        let said = stops(&cluster, masters).may_remove(2, false).unwrap_err();
        assert!(said.contains("only 1 of 2") && said.contains("m3 is down"), "{said}");
        assert_eq!(stops(&cluster, masters).may_remove(2, true), Ok(()));
        assert_eq!(stops(&cluster, masters).may_remove(3, false), Ok(()));
    }
    assert_eq!(stops(&cluster, "lldn").may_remove(4, false), Ok(()), "it does not vote");
    assert!(stops(&cluster, "l").may_remove(1, true).unwrap_err().contains("the only one that votes"));

    cluster.mutate(Mutation::MaintainMaster { id: 2, ms: 60_000 });
    assert!(stops(&cluster, "lll").may_remove(3, false).unwrap_err().contains("m2 is in maintenance"));
    assert_eq!(stops(&cluster, "lll").may_remove(2, false), Ok(()));
}

#[test]
fn no_stop_relies_on_a_replica_that_health_doubts() {
    let mut cluster = Cluster::new(4);
    let config = cluster.chunk("/f");
    let [first, second, _] = config.members[..] else { panic!() };
    let why = |change: &dyn Fn(&mut LeaderView)| {
        let mut stops = stops(&cluster, "l");
        change(&mut stops.view);
        let verdict = stops.verdict(Principal::Server(server(&cluster, first))).unwrap();
        assert_eq!((verdict.cost, verdict.chunks_at_risk), (Avoidable, 1));
        verdict.why
    };
    let unreachable = UnreachableStore { store: second, clients: vec![], refused_moves: 0, age_ms: 0 };
    assert!(why(&|view| view.unreachable_stores.push(unreachable.clone())).contains("cannot be reached"));
    assert!(why(&|view| _ = view.suspected_ms.insert(second, 60_000)).contains("is suspected"));
    assert!(
        why(&|view| _ = view.still_corrupt.insert((second, config.handle), 0)).contains("damaged copies")
    );
}

#[test]
fn new_chunks_do_not_depend_on_servers_whose_stops_were_promised() {
    let mut cluster = Cluster::new(4);
    let promised = [StoreId(1), StoreId(2)];
    for store in promised {
        assert_eq!(verdict(&cluster, store).cost, Nothing);
        cluster.mutate(Mutation::Maintain { server: server(&cluster, store), ms: 60_000 });
    }
    for n in 0..20 {
        let members = cluster.chunk(&format!("/{n}")).members;
        assert_eq!((members.len(), members.iter().filter(|id| promised.contains(id)).count()), (3, 1));
    }
}

#[test]
fn the_verdict_on_a_chunkserver_does_not_depend_on_the_masters() {
    let mut cluster = with_replication(3, 2);
    let who = Principal::Server(ServerId(cluster.chunk("/f").primary.0));
    assert_eq!(stops(&cluster, "ldd").verdict(who).unwrap().cost, Unavoidable);
}

#[test]
fn deleted_files_that_have_given_up_a_replica_forbid_no_stop() {
    let mut cluster = Cluster::new(3);
    let config = cluster.chunk("/f");
    let full = *config.members.iter().find(|id| **id != config.primary).unwrap();
    cluster.apply(Command::Condemn { handle: config.handle, epoch: config.epoch, store: full });
    cluster.apply(Command::Usage { stores: vec![(full, 1 << 40, (1 << 40) / 100 * 92)] });
    assert_eq!(verdict(&cluster, config.primary).chunks_at_risk, 1);
    cluster.mutate(Mutation::Unlink { path: "/f".into(), recursive: false, only: ExpectedKind::Anything });
    assert_eq!(verdict(&cluster, config.primary).cost, Nothing);
}

#[test]
fn a_maintenance_costs_new_chunks_no_rack() {
    for replication in [2, 3] {
        let mut cluster = with_replication(4, replication);
        for store in [2, 3].map(StoreId) {
            let known = cluster.state.storage().store(store).unwrap().register.clone();
            cluster.apply(Command::Register(Register { rack: "r1".into(), ..known }));
        }
        cluster.mutate(Mutation::Maintain { server: ServerId(4), ms: 60_000 });
        assert!((0..10).all(|n| cluster.chunk(&format!("/{n}")).members.contains(&StoreId(4))));
    }
}

#[test]
fn a_stop_is_not_promised_while_a_chunk_that_will_need_the_server_is_on_its_way() {
    for (replication, cost) in [(2, Avoidable), (3, Nothing)] {
        let mut cluster = with_replication(4, replication);
        let config = cluster.chunk("/f");
        let target = (1..=4).map(StoreId).find(|id| !config.members.contains(id)).unwrap();
        let replaces = config.members.iter().copied().find(|id| *id != config.primary);
        assert_eq!(verdict(&cluster, target).cost, Nothing);
        cluster.apply(Command::Copy { handle: config.handle, epoch: config.epoch, target, replaces });
        assert_eq!(verdict(&cluster, target).cost, cost);
    }
}
