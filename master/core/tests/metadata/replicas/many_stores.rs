//! Placement in clusters that are so large that it compares only a sample of the stores. The states are too
//! large for the recorded logs, so these tests apply their entries without a `Driver`.

use crate::driver::{CAPACITY, image, register};
use common::limits::{CHUNK_BYTES_MAX, has_space};
use common::wire::chunk_master::Register;
use common::wire::client_master::{MasterReply, Mutation, Owner};
use common::{ClientId, Code, RequestId, ServerId, StoreId};
use master_core::placement::{PlacementRequest, SCATTER_WIDTH, place};
use master_core::{Command, LogCommand, Metadata, RULES, Reply, StoreRecord};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};

struct Cell {
    state: Metadata,
    entries: u64,
    /// The number of changes by clients.
    seq: u64,
}

impl Cell {
    fn at_rules(number: u16) -> Cell {
        let mut cell = Cell { state: Metadata::new(), entries: 0, seq: 0 };
        cell.apply(Command::Rules { number });
        cell
    }

    fn apply(&mut self, command: Command) -> Reply {
        self.entries += 1;
        let salt = self.entries.wrapping_mul(0x2545_f491_4f6c_dd1d);
        self.state.apply(&LogCommand { log_time_ns: self.entries * 1000, wall_ns: 5, salt, command })
    }

    fn mutate(&mut self, mutation: Mutation) -> MasterReply {
        self.seq += 1;
        let request = RequestId { client: ClientId(1), seq: self.seq };
        match self.apply(Command::Mutate { request, lowest: request.seq, mutation }) {
            Reply::Client(reply) => reply,
            Reply::Store(reply) => panic!("a client gets {reply:?}"),
        }
    }

    fn add_server(&mut self, rack: &str, stores: usize, used: u64) {
        let first = self.state.storage().stores().len();
        for n in first..first + stores {
            self.apply(Command::Register(Register { server_uuid: first as u128, ..register(n, rack, used) }));
        }
    }

    /// The stores of a new chunk.
    fn chunk(&mut self) -> Vec<StoreId> {
        let path = format!("/{}", self.entries).into();
        let owner = Owner::default();
        let near = String::new();
        let exclusive = true;
        let parents = false;
        let chunk = true;
        match self.mutate(Mutation::Create { path, mode: 0o644, owner, exclusive, parents, chunk, near }) {
            MasterReply::AttrAndChunk { chunk: Some(chunk), .. } => chunk.config.members,
            MasterReply::Refused { code: Code::NoServers, .. } => vec![],
            other => panic!("no chunk was created: {other:?}"),
        }
    }

    /// 65 to 300 stores. Most are in the first rack, and the last racks have few.
    fn random(rng: &mut StdRng) -> Cell {
        let mut cell = Cell::at_rules(RULES);
        let stores = rng.random_range(65..=296);
        for rack in 1..rng.random_range(1..6) {
            cell.add_server(&format!("small{rack}"), rng.random_range(1..3), 0);
        }
        let second = [0.0, 0.1, 0.5][rng.random_range(0..3)];
        while cell.state.storage().stores().len() < stores {
            let rack = if rng.random_bool(second) { "second" } else { "first" };
            cell.add_server(rack, rng.random_range(1..=5), 0);
        }
        cell
    }

    /// A random change of the stores.
    fn disturb(&mut self, rng: &mut StdRng) {
        let count = self.state.storage().stores().len() as u32;
        // The small racks have the lowest ids.
        let last = if rng.random_bool(0.3) { 8 } else { count };
        let store = StoreId(rng.random_range(1..=last));
        let record = self.state.storage().store(store).expect("ids have no gaps").clone();
        match (rng.random_range(0..6), record.session()) {
            (0, Some(session)) => _ = self.apply(Command::StoreDown { store, session }),
            (0 | 1, _) => _ = self.apply(Command::Register(record.register)),
            (2, _) => _ = self.apply(Command::Suspect { store, suspected: !record.suspected }),
            (3, _) => _ = self.mutate(Mutation::Drain { server: record.server, on: rng.random_bool(0.7) }),
            (4, _) => _ = self.apply(Command::StoreLabel { store, label: "ssd".into() }),
            _ => {
                let full = [0.0, 0.5, 0.97][rng.random_range(0..3)];
                let usage = |id| match (rng.random_bool(full), rng.random_bool(0.5)) {
                    (true, true) => (StoreId(id), CAPACITY, CAPACITY),
                    // This store is not full, but too small for the chunk.
                    (true, false) => (StoreId(id), CHUNK_BYTES_MAX, 0),
                    (false, _) => (StoreId(id), CAPACITY, rng.random_range(0..CAPACITY / 2)),
                };
                self.apply(Command::Usage { stores: (1..=count).map(usage).collect() });
            }
        }
    }
}

#[test]
fn a_sample_finds_as_many_servers_and_racks_as_all_stores_have() {
    for seed in 0..12 {
        println!("seed {seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        let mut cell = Cell::random(&mut rng);
        for _ in 0..60 {
            cell.disturb(&mut rng);
            // Without chunks, drained servers never fill in.
            let state = &cell.state;
            let label = ["", "", "s", "first", "ssd"][rng.random_range(0..5)];
            let is_usable = |(id, store): &(StoreId, &StoreRecord)| {
                store.session().is_some()
                    && !state.storage().stores().is_drained(*id)
                    && has_space(store.register.capacity, store.register.used, CHUNK_BYTES_MAX)
                    && (store.register.rack.starts_with(label)
                        || state.storage().stores().label(*id) == label)
            };
            let usable: BTreeMap<_, _> = state.storage().all_stores().filter(is_usable).collect();
            let replicas = rng.random_range(1..=5);
            let salt = rng.random();
            let request =
                PlacementRequest { replicas, chunk_bytes: CHUNK_BYTES_MAX, label, client_rack: "", salt };
            let chosen: Vec<&StoreRecord> =
                place(state.storage(), state.step(), &request).iter().map(|id| usable[id]).collect();
            let all: Vec<&StoreRecord> = usable.into_values().collect();
            let servers =
                |of: &[&StoreRecord]| of.iter().map(|s| s.server).collect::<BTreeSet<ServerId>>().len();
            let racks =
                |of: &[&StoreRecord]| of.iter().map(|s| &s.register.rack).collect::<BTreeSet<_>>().len();
            assert_eq!(chosen.len(), servers(&all).min(replicas), "seed {seed}");
            assert_eq!(servers(&chosen), chosen.len(), "seed {seed}");
            assert_eq!(racks(&chosen), racks(&all).min(replicas), "seed {seed}");
            for suspect in chosen.iter().filter(|store| store.suspected) {
                let could_replace = |store: &&StoreRecord| {
                    !store.suspected
                        && store.register.rack == suspect.register.rack
                        && chosen.iter().all(|other| other.server != store.server)
                };
                assert!(!all.iter().any(could_replace), "seed {seed}: a suspected store was not needed");
            }
        }
    }
}

#[test]
fn a_master_that_has_just_started_draws_the_same_samples() {
    for seed in 0..4 {
        println!("seed {seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        let mut cell = Cell::random(&mut rng);
        for _ in 0..25 {
            cell.disturb(&mut rng);
            let state =
                Metadata::decode(image(&cell.state).iter().map(|part| &part[..])).expect("it decodes");
            let mut started = Cell { state, ..cell };
            (0..3).for_each(|_| assert_eq!(cell.chunk(), started.chunk(), "seed {seed}"));
        }
    }
}

#[test]
fn samples_spread_chunks_evenly_and_keep_the_scatter_width() {
    let mut cell = Cell::at_rules(RULES);
    (0..30).for_each(|server| cell.add_server(&format!("r{}", server % 5), 4, 0));
    let mut replicas = BTreeMap::<StoreId, u32>::new();
    (0..2000).flat_map(|_| cell.chunk()).for_each(|id| *replicas.entry(id).or_default() += 1);
    for (id, _) in cell.state.storage().all_stores() {
        assert!((40..=60).contains(&replicas[&id]), "{id} has {} replicas instead of 50", replicas[&id]);
        let width = cell.state.storage().scatter_width(id);
        assert!(width <= SCATTER_WIDTH + 2, "{id} shares chunks with {width} stores");
    }
}

#[test]
fn a_new_server_among_many_full_ones_gets_more_chunks_but_not_all() {
    let mut cell = Cell::at_rules(RULES);
    (0..30).for_each(|server| cell.add_server(&format!("r{}", server % 5), 4, CAPACITY / 10 * 8));
    cell.add_server("r0", 4, 0);
    let new = (0..1000).flat_map(|_| cell.chunk()).filter(|id| id.0 > 120).count();
    // An even share would be 97 replicas.
    assert!((150..600).contains(&new), "the new server has {new} replicas of 1,000 chunks");
}

#[test]
fn version_13_compares_all_stores() {
    let mut cell = Cell::at_rules(13);
    (0..200).for_each(|n| cell.add_server(&format!("r{n}"), 1, if n < 3 { 0 } else { CAPACITY / 2 }));
    for _ in 0..10 {
        assert_eq!(
            cell.chunk().iter().filter(|id| id.0 <= 3).count(),
            3,
            "the three empty stores get each chunk"
        );
    }
}
