//! Simulates the life of an uneven cluster: the real `Metadata`, planner and conversions, over disks that are
//! only numbers. It fills up and is emptied, its policies change, and its disks fail, are added, replaced,
//! drained and switched off. `checks.rs` says what must hold for each step, and whenever the cluster has come
//! to rest. Every fifth seed simulates tenants with quotas instead (`tenants.rs`).

mod checks;
mod cluster;
mod tenants;
pub mod verdicts;

use crate::run::{Failure, catch_panic};
use cluster::{Cluster, DiskCondition};
use common::limits::CHUNK_BYTES_MAX;
use common::wire::client_master::{Mutation, Policy};
use common::wire::erasure::ErasurePolicy;
use common::{Feature, Span, StoreId};
use master_core::{Command, RULES};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

const EVENTS_PER_RUN: usize = 14;
/// A run has no more chunks than this at a time, so only small clusters become full.
const CHUNKS_MAX: usize = 250;
const TIERS: [&str; 2] = ["ssd", "hdd"];
const LABELS: [&str; 4] = ["", "", TIERS[0], TIERS[1]];
const CODES: [&str; 3] = ["2+2", "3+2", "4+2"];
/// The smallest disk, in bytes. The largest one is a hundred times as large.
const CAPACITY_MIN: u64 = 512 << 20;

/// Statistics of one or more runs.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stats {
    /// Replicas that were copied.
    pub copies: u64,
    /// The subset of `copies` that moved to another disk of the same server.
    pub intra_server_moves: u64,
    /// Conversions and rebuilds.
    pub erasure_jobs: u64,
    /// How often a directory was full.
    pub refused_creates: u64,
}

impl std::ops::Add for Stats {
    type Output = Stats;

    fn add(self, other: Stats) -> Stats {
        Stats {
            copies: self.copies + other.copies,
            intra_server_moves: self.intra_server_moves + other.intra_server_moves,
            erasure_jobs: self.erasure_jobs + other.erasure_jobs,
            refused_creates: self.refused_creates + other.refused_creates,
        }
    }
}

/// Simulates the lifetime of one cluster.
///
/// # Errors
/// A check has failed.
pub fn run(seed: u64) -> Result<Stats, Failure> {
    let mut life = ClusterLifetime {
        cluster: Cluster::new(seed),
        rng: StdRng::seed_from_u64(seed),
        racks: vec![],
        directories: vec![],
    };
    let outcome =
        catch_panic(
            || if seed % 5 == 4 { tenants::run(&mut life.cluster, &mut life.rng) } else { life.run() },
        );
    outcome.map(|()| life.cluster.stats).map_err(|what| Failure { message: what, trace: life.cluster.trace })
}

/// A cluster and the generator of its random events.
struct ClusterLifetime {
    cluster: Cluster,
    rng: StdRng,
    racks: Vec<String>,
    directories: Vec<String>,
}

impl ClusterLifetime {
    fn run(&mut self) {
        // Some clusters start at the last version without the planner, and are upgraded halfway.
        let upgrade_at = if self.rng.random_bool(0.2) { EVENTS_PER_RUN / 2 } else { 0 };
        self.cluster.apply(Command::Rules { number: Feature::Planner.version() - 1 });
        self.bootstrap();
        for event in 0..EVENTS_PER_RUN {
            if event == upgrade_at {
                self.cluster.apply(Command::Rules { number: RULES });
            }
            if event < 2 {
                self.fill_directory()
            } else {
                self.random_event()
            }
            if self.rng.random_bool(0.6) || event == EVENTS_PER_RUN - 1 {
                self.settle_and_check()
            } else {
                self.cluster.run_for(Span::from_ms(self.rng.random_range(0..30_000)))
            }
        }
        self.cluster.state.check();
    }

    fn settle_and_check(&mut self) {
        self.cluster.settle();
        checks::check_settled(&mut self.cluster, &self.directories);
    }

    fn bootstrap(&mut self) {
        let servers = if self.rng.random_bool(0.03) {
            self.rng.random_range(20..150)
        } else {
            self.rng.random_range(2..9)
        };
        let tiers = &TIERS[..self.rng.random_range(1..=TIERS.len())];
        for tier in tiers {
            self.racks.extend((0..self.rng.random_range(1..5)).map(|number| format!("{tier}-{number}")));
        }
        for _ in 0..servers {
            self.add_server();
        }
        for number in 0..self.rng.random_range(1..4) {
            let path = format!("/{number}");
            self.cluster.mkdir(&path);
            self.directories.push(path.clone());
            self.change_policy(path);
        }
    }

    fn random_capacity(&mut self) -> u64 {
        let most = if self.rng.random_bool(0.1) { 100 } else { 5 };
        CAPACITY_MIN * self.rng.random_range(1..=most)
    }

    fn add_server(&mut self) {
        let server = self.cluster.disks().count() as u128;
        let rack = self.racks.choose(&mut self.rng).cloned();
        for _ in 0..self.rng.random_range(1..=2) {
            let capacity = self.random_capacity();
            self.cluster.add_disk(server, rack.clone().expect("there are racks"), capacity);
        }
    }

    /// Adds a disk to the server that has the store `beside`.
    fn add_disk(&mut self, beside: StoreId) -> StoreId {
        let capacity = self.random_capacity();
        let other = self.cluster.disk(beside).register.clone();
        self.cluster.add_disk(other.server_uuid, other.rack, capacity)
    }

    fn change_policy(&mut self, path: String) {
        let replication = *[1, 2, 2, 3, 3, 3, 3, 5].choose(&mut self.rng).expect("there are some");
        let label = *LABELS.choose(&mut self.rng).expect("there are some");
        let policy =
            Policy { replication: Some(replication), label: Some(label.into()), ..Policy::default() };
        self.cluster.set_policy(path, policy);
    }

    fn random_directory(&mut self) -> String {
        self.directories.choose(&mut self.rng).expect("there are directories").clone()
    }

    fn fill_directory(&mut self) {
        let directory = self.random_directory();
        let length_max = CHUNK_BYTES_MAX >> self.rng.random_range(0..2);
        self.cluster.add_trace(format!("{directory} is filled"));
        let room = CHUNKS_MAX.saturating_sub(self.cluster.files().count());
        for _ in 0..self.rng.random_range(0..=room) {
            if !self.cluster.add_file(&directory, self.rng.random_range(length_max / 4..=length_max)) {
                return;
            }
        }
    }

    fn random_event(&mut self) {
        let working: Vec<StoreId> = self
            .cluster
            .disks()
            .filter(|(_, d)| d.condition != DiskCondition::Failed)
            .map(|(id, _)| id)
            .collect();
        let Some(&disk) = working.choose(&mut self.rng) else { return self.add_server() };
        match self.rng.random_range(0..15) {
            0 | 1 => self.fill_directory(),
            2 => {
                let files: Vec<_> = self.cluster.files().collect();
                let share: f64 = self.rng.random();
                self.cluster.add_trace(format!("{share:.2} of the files are deleted"));
                files
                    .into_iter()
                    .filter(|_| self.rng.random_bool(share))
                    .for_each(|file| self.cluster.delete(file));
            }
            3 => self.add_server(),
            4 => {
                self.settle_and_check();
                let moved = self.cluster.moved_bytes;
                let was_well = checks::is_healthy(&self.cluster);
                let added = self.add_disk(disk);
                self.settle_and_check();
                if was_well {
                    checks::check_moved_bytes(&self.cluster, added, self.cluster.moved_bytes - moved);
                }
            }
            5 | 6 => {
                self.cluster.set_condition(disk, DiskCondition::Failed);
                if self.rng.random_bool(0.7) {
                    self.add_disk(disk);
                }
                if self.rng.random_bool(0.3) {
                    self.cluster.mutate(Mutation::DeclareLost { store: disk });
                }
            }
            7 => {
                let server = self.cluster.state.storage().store(disk).expect("it has registered").server;
                let undone =
                    self.cluster.state.storage().draining().next().filter(|_| self.rng.random_bool(0.7));
                let drain = Mutation::Drain { server: undone.unwrap_or(server), on: undone.is_none() };
                self.cluster.add_trace(format!("{drain:?}"));
                self.cluster.mutate(drain);
            }
            8 => {
                let rack = self.cluster.disk(disk).register.rack.clone();
                let off: Vec<StoreId> =
                    working.into_iter().filter(|id| self.cluster.disk(*id).register.rack == rack).collect();
                off.iter().for_each(|id| self.cluster.set_condition(*id, DiskCondition::Off));
                self.cluster.run_for(Span::from_ms(self.rng.random_range(5000..90_000)));
                if self.rng.random_bool(0.5) {
                    self.fill_directory();
                }
                off.iter().for_each(|id| self.cluster.set_condition(*id, DiskCondition::Up));
            }
            9 => {
                let directory = self.random_directory();
                self.change_policy(directory);
            }
            10 => {
                let directory = self.random_directory();
                self.change_policy(directory.clone());
                self.cluster.apply_policy_to_existing(&directory);
            }
            11 => {
                let directory = self.random_directory();
                self.cluster.set_cold_label(directory, LABELS.choose(&mut self.rng).expect("there are some"));
            }
            12 => {
                for disk in working {
                    self.cluster.set_label(disk, LABELS.choose(&mut self.rng).expect("there are some"));
                }
            }
            _ => self.change_code(),
        }
    }

    fn change_code(&mut self) {
        let path = self.random_directory();
        let policy = if self.rng.random_bool(0.35) {
            ErasurePolicy::Off
        } else {
            let code = CODES.choose(&mut self.rng).expect("there are some").parse().expect("it is a code");
            ErasurePolicy::On { code, after_ms: 0 }
        };
        self.cluster.add_trace(format!("{path}: {policy:?}"));
        self.cluster.mutate(Mutation::SetErasure { path: path.into(), policy: Some(policy) });
    }
}
