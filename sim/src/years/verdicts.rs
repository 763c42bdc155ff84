//! Tests `Outlook` on random clusters with full, sick, draining and dead parts, with replicas and strips. It asks what
//! holds without a disk or a server, takes that away, and compares the answer with what the simulated disks have.

use super::cluster::{Cluster, DiskCondition};
use crate::run::{Failure, catch_panic};
use common::limits::{CHUNK_BYTES_MAX, MIN_REPLICAS, REPLICATION_DEFAULT};
use common::wire::client_master::{MasterReply, Mutation, Owner, Policy};
use common::wire::erasure::ErasurePolicy;
use common::wire::health::outlook::{Absence, Impact, RepairOutlook};
use common::wire::health::stops::StopCost;
use common::{ChunkHandle, Principal, ServerId, Span, StoreId};
use master_core::leader::{Outlook, UnreachableStore};
use master_core::members::Members;
use master_core::{CROWDED_PER_MILLE, Command, LeaderView, RULES, Reply};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};

const FILE_BYTES: u64 = CHUNK_BYTES_MAX / 2;
const FILES_MAX: usize = 400;

/// Runs one cluster, and returns the answer that it has checked.
///
/// # Errors
/// The answer was wrong.
pub fn run(seed: u64) -> Result<Impact, Failure> {
    let mut trial = Trial {
        cluster: Cluster::new(seed),
        rng: StdRng::seed_from_u64(seed),
        view: LeaderView::default(),
        sick: BTreeSet::new(),
    };
    catch_panic(|| trial.run()).map_err(|message| Failure { message, trace: trial.cluster.trace })
}

struct Trial {
    cluster: Cluster,
    rng: StdRng,
    view: LeaderView,
    /// The stores that may be up, but are suspected, unreachable or in maintenance.
    sick: BTreeSet<StoreId>,
}

impl Trial {
    fn run(&mut self) -> Impact {
        self.build();
        (0..self.rng.random_range(0..3)).for_each(|_| self.cause_lasting_trouble());
        self.cluster.settle();
        self.check_drains();
        (0..self.rng.random_range(0..3)).for_each(|_| self.cause_present_trouble());

        let disk = self.random_disk();
        let server = self.rng.random_bool(0.5).then(|| self.server_of(disk));
        let absent = server.map_or(BTreeSet::from([disk]), |server| self.disks_of(server));
        self.view.now_ns = self.cluster.state.clock_ns();
        let outlook = Outlook::new(&self.cluster.state, &self.view);
        let absence = Absence { stores: absent.iter().copied().collect(), masters: vec![] };
        let impact = outlook.without(&absence).expect("the stores exist");
        if let Some(server) = server {
            let masters = Members { leader: 1, all: Default::default() };
            let verdict = outlook.stop_verdict(&masters, Principal::Server(server)).expect("it exists");
            let is_harmless = Impact { has_majority: true, ..impact.clone() }.is_harmless();
            assert_eq!(verdict.cost == StopCost::Nothing, is_harmless, "{verdict:?}");
        }
        let used =
            Vec::from_iter(self.cluster.disks().map(|(id, disk)| format!("{id} {} MiB", disk.used() >> 20)));
        self.cluster.add_trace(format!("used: {}; without {absent:?}: {impact:?}", used.join(", ")));

        let has_chunk = |handle: &ChunkHandle| self.members(*handle).iter().any(|id| absent.contains(id));
        let affected: Vec<ChunkHandle> = self.cluster.files().filter(has_chunk).collect();
        self.check_stop(&absent, &affected, &impact);
        self.check_repair(&absent, &affected, &impact);
        impact
    }

    fn build(&mut self) {
        self.cluster.apply(Command::Rules { number: RULES });
        let racks = self.rng.random_range(1..=6);
        for server in 0..self.rng.random_range(2..=7) {
            for _ in 0..self.rng.random_range(1..=3) {
                self.cluster.add_disk(
                    server,
                    format!("r{}", server % racks),
                    self.rng.random_range(2..=3) << 30,
                );
            }
        }

        let mut directories = vec!["/three"; 3];
        directories
            .extend(["/one", "/two", "/coded", "/coded"].into_iter().filter(|_| self.rng.random_bool(0.2)));
        directories.iter().for_each(|path| self.cluster.mkdir(path));
        for (path, replicas) in [("/one", 1), ("/two", 2)] {
            self.cluster.set_policy(path.into(), Policy { replication: Some(replicas), ..Policy::default() });
        }
        let policy = ErasurePolicy::On { code: "2+2".parse().expect("it is a code"), after_ms: 0 };
        self.cluster.mutate(Mutation::SetErasure { path: "/coded".into(), policy: Some(policy) });
        for _ in 0..self.rng.random_range(0..FILES_MAX) {
            self.cluster.add_file(directories.choose(&mut self.rng).expect("there are some"), FILE_BYTES);
        }
        self.cluster.settle();
    }

    fn random_disk(&mut self) -> StoreId {
        self.cluster.disks().map(|(id, _)| id).choose(&mut self.rng).expect("there are disks")
    }

    fn server_of(&self, disk: StoreId) -> ServerId {
        self.cluster.state.storage().stores()[&disk].server
    }

    fn disks_of(&self, server: ServerId) -> BTreeSet<StoreId> {
        self.cluster.disks().map(|(id, _)| id).filter(|id| self.server_of(*id) == server).collect()
    }

    fn is_up(&self, disk: StoreId) -> bool {
        self.cluster.disk(disk).condition == DiskCondition::Up
    }

    fn is_lost(&self, disk: StoreId) -> bool {
        self.cluster.state.storage().is_declared_lost(disk)
    }

    fn switch_off(&mut self, disk: StoreId) {
        if self.is_up(disk) {
            self.cluster.set_condition(disk, DiskCondition::Off);
        }
    }

    fn lose(&mut self, disk: StoreId) {
        self.switch_off(disk);
        self.cluster.mutate(Mutation::DeclareLost { store: disk });
    }

    fn members(&self, handle: ChunkHandle) -> Vec<StoreId> {
        self.cluster.state.storage().config(handle).expect("it exists").members
    }

    /// How many of these disks have to fail until the chunk cannot be read, by what they really hold.
    fn redundancy(&self, handle: ChunkHandle, counts: impl Fn(StoreId) -> bool) -> usize {
        let holds =
            |id: &StoreId| counts(*id) && self.cluster.disk(*id).copies().any(|copy| copy.chunk() == handle);
        let copies = self.members(handle).into_iter().filter(holds).count();
        let code = self.cluster.state.storage().chunk(handle).expect("it exists").code();
        code.map_or(copies, |code| (copies + 1).saturating_sub(code.data()))
    }

    fn wanted_redundancy(&self, handle: ChunkHandle, servers: usize) -> usize {
        let code = self.cluster.state.storage().chunk(handle).expect("it exists").code();
        code.map_or(self.cluster.file(handle).replicas.min(servers), |code| code.parity() + 1)
    }

    /// A disk is lost, or is drained and perhaps away for a while meanwhile.
    fn cause_lasting_trouble(&mut self) {
        let disk = self.random_disk();
        if self.rng.random_bool(0.4) {
            return self.lose(disk);
        }
        self.cluster.mutate(Mutation::DrainStore { store: disk, on: true });
        if self.is_up(disk) && self.rng.random_bool(0.5) {
            self.switch_off(disk);
            self.cluster.run_for(Span::from_ms(30_000));
            self.cluster.set_condition(disk, DiskCondition::Up);
        }
    }

    fn cause_present_trouble(&mut self) {
        let store = self.random_disk();
        match self.rng.random_range(0..4) {
            0 => return self.switch_off(store),
            1 => _ = self.view.suspected_ms.insert(store, 60_000),
            2 => {
                let found = UnreachableStore { store, clients: vec![], refused_moves: 0, age_ms: 0 };
                self.view.unreachable_stores.push(found);
            }
            _ => {
                let server = self.server_of(store);
                self.cluster.mutate(Mutation::Maintain { server, ms: 1000 });
                self.sick.extend(self.disks_of(server));
            }
        }
        self.sick.insert(store);
    }

    /// A disk that is called empty has nothing of a chunk that lacks a replica.
    fn check_drains(&self) {
        let drains = Outlook::of_leases(&self.cluster.state).store_drains();
        for drain in
            drains.iter().filter(|drain| drain.chunks + drain.copies == 0 && !self.is_lost(drain.store))
        {
            let left = Vec::from_iter(self.cluster.disk(drain.store).copies());
            assert!(left.is_empty(), "{} is called empty, and has {left:?}", drain.store);
        }
    }

    /// Stops the absent and the sick disks, looks at what works, and starts the sick ones again.
    fn check_stop(&mut self, absent: &BTreeSet<StoreId>, affected: &[ChunkHandle], impact: &Impact) {
        let stopped = Vec::from_iter((absent | &self.sick).into_iter().filter(|id| self.is_up(*id)));
        stopped.iter().filter(|id| !absent.contains(id)).for_each(|id| self.switch_off(*id));
        let could_create = self.can_create();
        absent.iter().for_each(|id| self.switch_off(*id));

        let [mut lost, mut unreadable, mut unwritable] = [0; 3];
        for handle in affected.iter().copied() {
            match self.redundancy(handle, |id| self.is_up(id)) {
                0 if self.redundancy(handle, |id| !absent.contains(&id) && !self.is_lost(id)) == 0 => {
                    lost += 1
                }
                0 => unreadable += 1,
                left if left < self.wanted_redundancy(handle, MIN_REPLICAS).min(MIN_REPLICAS) => {
                    unwritable += 1
                }
                _ => {}
            }
        }
        assert_eq!(
            [affected.len() as u64, lost, unreadable, unwritable],
            [impact.chunks, impact.lost, impact.unreadable, impact.unwritable]
        );

        let stores = self.cluster.state.storage().stores();
        // Drained disks stand in for new chunks only until they are empty, so nothing is promised with them.
        if stores.keys().all(|id| !stores.is_drained(*id)) {
            let can_create = self.can_create();
            assert!(impact.takes_new_chunks || !can_create, "a chunk can be stored");
            assert!(!impact.takes_new_chunks || can_create || !could_create, "no chunk can be stored");
        }
        for id in stopped.into_iter().filter(|id| !absent.contains(id)) {
            self.cluster.set_condition(id, DiskCondition::Up);
        }
    }

    fn can_create(&mut self) -> bool {
        let before = self.cluster.state.clone();
        let owner = Owner::default();
        let near = String::new();
        let create = Mutation::Create {
            path: "/new".into(),
            mode: 0o644,
            owner,
            exclusive: true,
            parents: false,
            chunk: true,
            near,
        };
        let reply = self.cluster.mutate(create);
        self.cluster.state = before;
        matches!(reply, Reply::Client(MasterReply::AttrAndChunk { chunk: Some(_), .. }))
    }

    /// Whether the missing copies would crowd the disks, even if each went to the best server that has none of its chunk.
    fn lacks_space(&self, servers_in_use: usize) -> bool {
        let stays = |id: StoreId| self.is_up(id) && !self.cluster.state.storage().stores().is_drained(id);
        let mut free = BTreeMap::<ServerId, u64>::new();
        for (id, disk) in self.cluster.disks().filter(|(id, _)| stays(*id)) {
            let limit = disk.register.capacity / 1000 * CROWDED_PER_MILLE;
            *free.entry(self.server_of(id)).or_default() += limit.saturating_sub(disk.used());
        }

        let mut missing = 0;
        let mut open = BTreeMap::<ServerId, u64>::new();
        for handle in self.cluster.files().filter(|handle| self.redundancy(*handle, |id| self.is_up(id)) > 0)
        {
            let code = self.cluster.state.storage().chunk(handle).expect("it exists").code();
            let bytes = FILE_BYTES / code.map_or(1, |code| code.data() as u64);
            let wanted = code.map_or(self.wanted_redundancy(handle, servers_in_use), |code| code.strips());
            let kept = Vec::from_iter(self.members(handle).into_iter().filter(|id| stays(*id)));
            let targets = free.keys().filter(|server| kept.iter().all(|id| self.server_of(*id) != **server));
            let copies = wanted.saturating_sub(kept.len()).min(targets.clone().count()) as u64;
            missing += copies * bytes;
            targets.for_each(|server| *open.entry(*server).or_default() += copies.min(1) * bytes);
        }
        open.iter().map(|(server, bytes)| free[server].min(*bytes)).sum::<u64>() < missing
    }

    /// Gives up the absent disks and those that are down, and lets the real planner repair what it can.
    fn check_repair(&mut self, absent: &BTreeSet<StoreId>, affected: &[ChunkHandle], impact: &Impact) {
        let servers = |trial: &Trial| {
            let stores = trial.cluster.state.storage().stores();
            let in_use = stores.iter().filter(|(id, _)| !trial.is_lost(**id) && !stores.is_drained(**id));
            BTreeSet::from_iter(in_use.map(|(_, store)| store.server)).len()
        };
        let servers_before = servers(self);
        let stores = self.cluster.state.storage().stores().clone();
        let now_ns = self.view.now_ns;
        for id in stores.keys().copied() {
            match self.is_up(id) {
                true => {}
                false
                    if stores.is_in_maintenance(id, now_ns) && !absent.contains(&id) && !self.is_lost(id) =>
                {
                    self.cluster.set_condition(id, DiskCondition::Up);
                }
                false => self.lose(id),
            }
        }
        let lacks_space = self.lacks_space(servers_before);
        self.cluster.settle();

        let lacks = |handle: &ChunkHandle| {
            (1..self.wanted_redundancy(*handle, servers_before))
                .contains(&self.redundancy(*handle, |id| self.is_up(id)))
        };
        let lacking = affected.iter().find(|handle| lacks(handle));
        match impact.repair {
            RepairOutlook::Possible { .. } => assert_eq!(lacking, None, "it was not repaired"),
            // The answer has not relied on the sick disks, which have recovered.
            _ if !self.sick.is_empty() => {}
            RepairOutlook::Tight => {}
            RepairOutlook::NoSpace { .. } => assert!(lacks_space, "there was space"),
            RepairOutlook::NoServer => {
                assert!(
                    lacking.is_some() || servers(self) < REPLICATION_DEFAULT.into(),
                    "there was a server"
                );
            }
        }
    }
}
