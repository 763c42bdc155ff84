//! The writer of a coded chunk waits for its new replicas, of which some are late.

use crate::cluster::{Cluster, ms};
use common::wire::client_master::{Mutation, Policy};
use common::wire::strips::JobReport;
use common::{ChunkHandle, StoreId};
use master_core::leader::Conversions;
use master_core::{Command, Decision, JobPlan};

const LENGTH: u32 = 4 << 20;
const DISKS: u32 = 3;
/// The primary repeats its request this often, in milliseconds.
const ASKS_EVERY: u64 = 100;
const NEVER: u64 = u64::MAX;

fn server_of(store: StoreId) -> u32 {
    (store.0 - 1) / DISKS + 1
}

struct Story {
    cluster: Cluster,
    conversions: Conversions,
    has_writer: bool,
    handle: ChunkHandle,
    now_ms: u64,
    /// The stores of each job so far.
    jobs: Vec<Vec<StoreId>>,
    job_began_ms: u64,
}

impl Story {
    fn new(servers: u32) -> Story {
        Story::with_replicas(servers, 3)
    }

    /// A chunk with the code 2+2, whose writer's first job has begun.
    fn with_replicas(servers: u32, replicas: u8) -> Story {
        let mut cluster = Cluster::new(0);
        for store in (1..=servers * DISKS).map(StoreId) {
            cluster.register_on(server_of(store), store, 1);
        }
        let policy = Policy { replication: Some(replicas), ..Policy::default() };
        cluster.mutate(Mutation::SetPolicy { path: b"/".into(), policy });
        let config = cluster.chunk("/f");
        let handle = config.handle;
        let epoch = |cluster: &Cluster| cluster.state.storage().config(handle).unwrap().epoch;
        cluster.apply(Command::Seal { handle, epoch: config.epoch, length: LENGTH.into() });

        let stores = Vec::from_iter((0..4).map(|n| StoreId(n * DISKS + 1)));
        let witness = *config.members.iter().find(|store| **store != config.primary).unwrap();
        let plan = JobPlan::Encode { code: "2+2".parse().unwrap(), witness, stores: stores.clone() };
        cluster.apply(Command::Recode { handle, epoch: epoch(&cluster), plan });
        let built = stores.into_iter().map(|store| (store, JobReport::Built));
        for (store, report) in built.chain([(config.primary, JobReport::Switch { length: LENGTH })]) {
            cluster.apply(Command::Recoded { handle, epoch: epoch(&cluster), store, report });
        }

        let mut story = Story {
            cluster,
            conversions: Conversions::default(),
            has_writer: true,
            handle,
            now_ms: 0,
            jobs: vec![],
            job_began_ms: 0,
        };
        story.renew_leases();
        story.ask();
        assert_eq!(story.jobs.len(), 1);
        story
    }

    fn renew_leases(&mut self) {
        let stores = self.cluster.state.storage().all_stores();
        for (store, session) in Vec::from_iter(stores.filter_map(|(id, store)| Some((id, store.session()?))))
        {
            self.cluster.renew(ms(self.now_ms), store, session, 0).unwrap();
        }
    }

    fn servers_of_job(&self, job: usize) -> Vec<u32> {
        self.jobs[job].iter().copied().map(server_of).collect()
    }

    fn stop_spare_servers(&mut self) {
        let used = self.servers_of_job(0);
        let stores = self.cluster.state.storage().all_stores().map(|(store, _)| store);
        for store in Vec::from_iter(stores.filter(|store| !used.contains(&server_of(*store)))) {
            self.cluster.down(store);
        }
    }

    fn run_round(&mut self) {
        let Cluster { leader, state, .. } = &mut self.cluster;
        let now = ms(self.now_ms);
        self.conversions.on_store_observations(now, state, leader.take_store_observations(now, state));
        for command in self.conversions.end_late_jobs(now, state) {
            self.cluster.apply(command);
        }
    }

    fn ask(&mut self) {
        let Cluster { leader, state, .. } = &self.cluster;
        let config = state.storage().config(self.handle).unwrap();
        let decision = leader.on_uncode(state, config.primary, self.handle, config.epoch);
        if let Decision::Propose(command) = decision.unwrap() {
            if let Command::Recode { plan: JobPlan::Decode { stores, .. }, .. } = &command {
                self.jobs.push(stores.clone());
                self.job_began_ms = self.now_ms;
            }
            self.cluster.apply(command);
        }
    }

    /// Goes on until the chunk has replicas, or until this time. `takes_ms` gives the time that a server needs.
    /// Returns the number of replicas.
    fn wait(&mut self, until_ms: u64, takes_ms: impl Fn(u32) -> u64) -> Option<usize> {
        while self.now_ms < until_ms {
            self.now_ms += ASKS_EVERY;
            self.renew_leases();
            let epoch = self.cluster.state.storage().config(self.handle).unwrap().epoch;
            let is_built = |store: &StoreId| self.now_ms - self.job_began_ms >= takes_ms(server_of(*store));
            for store in Vec::from_iter(self.jobs.last().unwrap().iter().copied().filter(is_built)) {
                let Cluster { leader, state, .. } = &mut self.cluster;
                let now = ms(self.now_ms);
                let decision = leader.on_job_report(now, state, store, self.handle, epoch, JobReport::Built);
                if let Decision::Propose(command) = decision.unwrap() {
                    self.cluster.apply(command);
                }
            }

            let config = self.cluster.state.storage().config(self.handle).unwrap();
            if config.code().is_none() {
                return Some(config.members.len());
            }
            self.run_round();
            if self.has_writer {
                self.ask();
            }
        }
        None
    }
}

#[test]
fn a_server_that_gets_no_data_is_left_behind_with_all_its_disks() {
    for position in 0..3 {
        let mut story = Story::new(4);
        let closed = story.servers_of_job(0)[position];
        assert_eq!(story.wait(3000, |server| if server == closed { NEVER } else { 200 }), Some(3));
        assert_eq!(story.jobs.len(), 2);
    }
}

#[test]
fn a_server_that_replaces_a_late_one_can_be_left_behind_too() {
    let mut story = Story::new(5);
    let first = story.servers_of_job(0);
    assert_eq!(story.wait(2200, |server| if server == first[0] { NEVER } else { 200 }), None);
    let second = story.servers_of_job(1).into_iter().find(|server| !first.contains(server)).unwrap();
    let takes_ms = |server| if [first[0], second].contains(&server) { NEVER } else { 200 };
    assert_eq!(story.wait(8000, takes_ms), Some(3));
    assert_eq!(story.jobs.len(), 3);
}

#[test]
fn replicas_that_all_take_long_are_not_late() {
    let mut story = Story::new(7);
    let quickest = story.servers_of_job(0)[0];
    assert_eq!(story.wait(60_000, |server| if server == quickest { 10_000 } else { 49_000 }), Some(3));
    assert_eq!(story.jobs.len(), 1);
}

#[test]
fn one_quick_server_does_not_make_two_others_late() {
    let mut story = Story::new(7);
    let quickest = story.servers_of_job(0)[0];
    assert_eq!(story.wait(30_000, |server| if server == quickest { 200 } else { 30_000 }), Some(3));
    assert_eq!(story.jobs.len(), 1);
}

#[test]
fn the_write_goes_on_with_two_replicas_if_no_server_is_spare() {
    let mut story = Story::new(4);
    let first = story.servers_of_job(0);
    story.stop_spare_servers();
    assert_eq!(story.wait(3000, |server| if server == first[0] { NEVER } else { 200 }), Some(2));
    assert_eq!(story.jobs.len(), 2);
}

#[test]
fn the_write_goes_on_with_two_replicas_if_the_spare_server_is_late_too() {
    for (first_ms, spare_ms) in [(30_000, 30_000), (30_000, NEVER), (NEVER, 30_000), (NEVER, NEVER)] {
        let mut story = Story::new(4);
        let first = story.servers_of_job(0);
        let takes_ms = |server| match server {
            _ if first[1..].contains(&server) => 200,
            _ if server == first[0] => first_ms,
            _ => spare_ms,
        };
        assert_eq!(story.wait(7000, takes_ms), Some(2));
        assert_eq!(story.jobs.len(), 3);
    }
}

#[test]
fn the_last_two_servers_are_not_left_for_those_that_were_late_before() {
    let mut story = Story::new(4);
    let first = story.servers_of_job(0);
    let takes_ms = |last_ms| {
        let quick = [(first[1], 200), (first[2], last_ms)];
        move |server| quick.iter().find(|(quick, _)| *quick == server).map_or(NEVER, |(_, ms)| *ms)
    };
    assert_eq!(story.wait(6400, takes_ms(200)), None);
    assert_eq!(story.jobs.len(), 3);
    assert_eq!(story.wait(30_000, takes_ms(20_000)), Some(2));
}

#[test]
fn a_chunk_with_two_replicas_gets_a_spare_server() {
    let mut story = Story::with_replicas(4, 2);
    let closed = story.servers_of_job(0)[0];
    assert_eq!(story.wait(3000, |server| if server == closed { NEVER } else { 200 }), Some(2));
}

#[test]
fn a_late_server_stays_if_only_one_replica_would_remain() {
    let mut story = Story::with_replicas(4, 2);
    let first = story.servers_of_job(0);
    story.stop_spare_servers();
    assert_eq!(story.wait(30_000, |server| if server == first[0] { 30_000 } else { 200 }), Some(2));
    assert_eq!(story.jobs.len(), 1);
}

#[test]
fn the_second_of_two_replicas_returns_to_a_slow_server_if_the_others_get_no_data() {
    let mut story = Story::with_replicas(4, 2);
    let first = story.servers_of_job(0);
    let takes_ms = |server| match server {
        _ if server == first[0] => 200,
        _ if server == first[1] => 10_000,
        _ => NEVER,
    };
    assert_eq!(story.wait(60_000, takes_ms), Some(2));
}

#[test]
fn a_late_job_frees_its_stores_although_its_writer_has_gone() {
    let mut story = Story::new(4);
    let closed = story.servers_of_job(0)[0];
    story.has_writer = false;
    assert_eq!(story.wait(3000, |server| if server == closed { NEVER } else { 200 }), None);
    assert!(story.cluster.state.storage().jobs().get(&story.handle).is_none());
}

#[test]
fn a_new_leader_leaves_a_server_behind_too() {
    let mut story = Story::new(4);
    let closed = story.servers_of_job(0)[0];
    let takes_ms = |server| if server == closed { NEVER } else { 200 };
    assert_eq!(story.wait(1000, takes_ms), None);
    story.cluster.leader.enter_term(2, ms(1000), 0);
    assert_eq!(story.wait(4000, takes_ms), Some(3));
}
