//! The plan of a run: the size of the cluster, and all faults with their times. A run depends on nothing
//! else.
//!
//! To add a fault, add it to `FaultKind` and its number to `Options`, create it in `Plan::new`, draw the
//! number in `Options::randomize`, and use it in `varied` and one more scenario in `scenarios.rs`.
//! `World::inject` carries it out. A new scenario also needs a line in `sim/tests/simulator/world.rs`.

use common::ErasureCode;
use common::limits::MIN_REPLICAS;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

const DELAY_DOUBLINGS_MAX: u32 = 8;
/// Maximum number of times that `Options::randomize` halves `span_ms`.
const SPAN_HALVINGS_MAX: u32 = 6;

const CODED_SPAN_MS_MIN: u64 = 1500;

/// Size of the cluster, and number of faults of each kind.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Options {
    pub stores: u32,
    pub replicas: u8,
    /// Number of chunks. The writers are spread over them in turn.
    pub chunks: u32,
    pub writers: u32,
    /// Number of writes of each writer.
    pub writes: u32,
    /// Whether records are appended. If not, ranges are overwritten.
    pub append: bool,
    /// Whether writes are at most a few blocks long, so that chunks become fragmented.
    #[serde(default)]
    pub small: bool,
    /// Period in which faults and writes begin, in virtual milliseconds.
    pub span_ms: u64,
    /// Number of killed processes.
    pub kills: u32,
    /// Whether most kills are losses of power.
    pub power: bool,
    /// Number of paused processes. Some pauses are longer than a lease.
    pub pauses: u32,
    /// Number of one-way network failures between two stores.
    pub cuts: u32,
    /// Number of stores that are cut off from the masters.
    pub deafs: u32,
    /// Number of stores that are cut off from everything but clients.
    pub islands: u32,
    /// Number of elections, before which the masters have no leader for some time.
    pub elections: u32,
    /// Number of servers that are drained for some time.
    pub drains: u32,
    /// Number of additional checkpoints.
    pub checkpoints: u32,
    /// Number of snapshots. If nonzero, each write goes to a random chunk.
    #[serde(default)]
    pub snapshots: u32,
    /// How often the oldest snapshot is deleted.
    #[serde(default)]
    pub deletions: u32,
    #[serde(default)]
    pub clones: u32,
    #[serde(default)]
    pub truncations: u32,
    /// Number of files that are emptied, possibly while their chunk is open.
    #[serde(default)]
    pub emptyings: u32,
    /// Whether answers of the masters can be seconds late.
    #[serde(default)]
    pub late_answers: bool,
    /// Whether messages of writers can be seconds late.
    #[serde(default)]
    pub late_writes: bool,
    /// Number of disks that hang for some time.
    #[serde(default)]
    pub hangs: u32,
    /// Whether links are so busy that requested data arrives only after the request was repeated.
    #[serde(default)]
    pub busy: bool,
    /// How often a bit of a chunk's data changes on a disk.
    #[serde(default)]
    pub damages: u32,
    /// Whether a crash can tear writes in progress, reads can fail once, and the segments of the log are
    /// short.
    #[serde(default)]
    pub rough_disks: bool,
    /// Number of stores that fail permanently and are later declared lost. With at least `replicas` losses,
    /// chunks can be lost, and the masters must report them.
    #[serde(default)]
    pub losses: u32,
    /// Whether the stores in `losses` are never declared lost. Their chunks must still regain all replicas.
    #[serde(default)]
    pub losses_unsaid: bool,
    /// How many times the usual delay of a disk is doubled.
    #[serde(default)]
    pub slow_disks: u32,
    /// How many times the usual delay of a message is doubled.
    #[serde(default)]
    pub slow_links: u32,
    /// Whether each seed draws its own options, with these as upper bounds. Plans hold the drawn values.
    #[serde(skip)]
    pub varied: bool,
    /// Whether the seed overrides `append`: every third seed appends, and the others overwrite.
    #[serde(skip)]
    pub varied_writes: bool,
    /// How often all masters are lost. A new master then recovers from an older state.
    #[serde(default)]
    pub recoveries: u32,
    /// Number of stores that are lost together with the masters. If nonzero, the recovery starts from the
    /// latest state.
    #[serde(default)]
    pub recovery_losses: u32,
    /// How often an upload is completed. If nonzero, the files of all chunks are parts of uploads.
    #[serde(default)]
    pub uploads: u32,
    /// Number of stores that are set back to an earlier image of their disk. Stores that the masters then
    /// refuse count as lost.
    #[serde(default)]
    pub set_backs: u32,
    /// Whether stores report no log positions, so that the masters cannot detect a rolled-back disk.
    #[serde(default)]
    pub positions_unreported: bool,
    /// Whether stores compare their copies with the masters' list.
    #[serde(default)]
    pub inventories: bool,
    /// Whether streams decode coded chunks at the client.
    #[serde(default)]
    pub degraded_streams: bool,
    /// Whether stores serve chunks created during their lease without confirmation from the masters. Every
    /// fourth seed confirms anyway, which exposes many more requests to the faults.
    #[serde(default)]
    pub young_chunks: bool,
    /// Whether stores hold writes back, send notices of progress and compare their speeds, as real ones do.
    /// Saved plans without it keep the order of events for which they were saved.
    #[serde(default)]
    pub flow_control: bool,
    /// Whether a quarter of the seeds run compactions in place of the additional checkpoints.
    #[serde(default)]
    pub compactions: bool,
    /// How often the erasure policy is set. If nonzero, writers pause at times, and chunks are converted
    /// meanwhile.
    #[serde(default)]
    pub policies: u32,
    /// How often a writer is fenced. If nonzero, each writer is a holder of locks.
    #[serde(default)]
    pub fences: u32,
    /// Number of puts that fill several chunks at once, beside the writers.
    #[serde(default)]
    pub puts: u32,
    /// Number of servers that have a second store. `Plan::new` adds these stores to `stores`.
    #[serde(default)]
    pub second_disks: u32,
    /// Whether most disks seek, and stores guess the kind of their disk, at times wrongly.
    #[serde(default)]
    pub hard_disks: bool,
    /// Number of network failures between one writer and one store. If nonzero, another client reports primaries
    /// at random, and every fourth seed has two replicas. No store may be suspected then, so none may fail.
    #[serde(default)]
    pub client_cuts: u32,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Fault {
    /// Microseconds after the beginning.
    pub at_us: u64,
    pub what: FaultKind,
}

/// A fault, or another event that the plan triggers. Stores, writers and the writers' chunks are numbered
/// from 0, and `ms` is a fault's duration.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum FaultKind {
    /// A process is killed, and restarted later.
    Kill {
        store: usize,
        /// Whether the host loses its power.
        power: bool,
        /// Whether the masters are notified at once. Otherwise they wait for the lease to expire.
        told: bool,
        /// Time until the restart, in milliseconds.
        back_ms: u64,
    },
    /// A process is paused.
    Pause { store: usize, ms: u64 },
    /// A disk hangs, and completes no operation.
    Hang { store: usize, ms: u64 },
    /// Messages from one store to another do not arrive.
    Cut {
        from: usize,
        to: usize,
        ms: u64,
        /// Whether the connection breaks. If not, the messages arrive at the end.
        breaks: bool,
    },
    /// Messages from a writer to a store are lost.
    ClientCut { writer: usize, store: usize, ms: u64 },
    /// A store is cut off from the masters.
    Deaf { store: usize, ms: u64 },
    /// A store is cut off from the masters and all other stores, but not from clients.
    Island {
        store: usize,
        ms: u64,
        /// Whether the store's connections break.
        breaks: bool,
    },
    /// The masters have no leader. The next leader starts without any heartbeats.
    Election { ms: u64 },
    /// All masters are lost, and a new master recovers from an earlier state.
    LoseMasters {
        /// The age of the recovered state in milliseconds.
        behind_ms: u64,
        /// Stores that are lost for good at the same time.
        stores: Vec<usize>,
    },
    /// A server is drained, and used again later.
    Drain {
        /// The server, by the number of one of its stores.
        store: usize,
        ms: u64,
    },
    /// A store is lost for good, and later declared lost.
    Lose {
        store: usize,
        /// Whether the masters learn at once that the store has died.
        told: bool,
        /// Time until the store is declared lost, in milliseconds.
        after_ms: u64,
    },
    /// An image of a store's disk is taken. Later the store is killed, and started from that image.
    SetBack {
        store: usize,
        /// Minimum time between taking the image and the rollback.
        after_ms: u64,
    },
    /// A snapshot of the root directory is taken.
    Snapshot,
    /// The oldest snapshot is deleted.
    DeleteSnapshot,
    /// A chunk is cloned.
    Clone { chunk: usize },
    /// The file of a chunk is truncated.
    Truncate { chunk: usize },
    /// The file of a chunk is emptied.
    Empty { chunk: usize },
    /// A store begins a checkpoint.
    Checkpoint { store: usize },
    /// A bit of a chunk's data changes on a disk. For each chunk it is always the same disk, so that the
    /// other replicas have good copies of all data.
    Damage { chunk: usize },
    /// The multipart upload that contains a chunk is completed.
    Complete { chunk: usize },
    /// The erasure policy of the root is set.
    Erasure {
        /// The code, such as `4+2`. Without one, coded chunks get replicas again.
        code: Option<String>,
    },
    /// A writer is fenced.
    Fence {
        writer: usize,
        /// Whether only the writer's worker process has crashed. Otherwise the writer loses its locks.
        crashed: bool,
    },
}

/// Everything that a run depends on.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Plan {
    pub scenario: String,
    /// Seed for everything except the faults: delays, sizes, and which replicas are read.
    pub seed: u64,
    /// The state machine version of the masters, if it is not the latest. With another version, a saved plan
    /// may not reproduce the case for which it was saved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rules: Option<u16>,
    pub options: Options,
    pub faults: Vec<Fault>,
}

impl Options {
    /// Draws the options of one run, with the values in `self` as upper bounds.
    fn randomize(mut self, seed: u64) -> Options {
        let mut rng = StdRng::seed_from_u64(seed ^ 0x000d_1ce5);
        // One run in five is harsh. The rest are cheap, with upper bounds halved up to four times.
        let halved = rng.random_range(0..5);
        self.varied = false;
        self.replicas = rng.random_range(1..=self.replicas + 2).min(self.replicas);
        self.stores = rng.random_range(self.replicas as u32..=self.stores);
        self.span_ms >>= rng.random_range(0..=SPAN_HALVINGS_MAX);
        for size in [&mut self.chunks, &mut self.writers, &mut self.writes] {
            *size = rng.random_range(1..=(*size >> halved).max(1));
        }

        // Each kind of fault is missing in half of the runs, since it can mask bugs that other faults would
        // reveal.
        for count in [
            &mut self.kills,
            &mut self.pauses,
            &mut self.cuts,
            &mut self.deafs,
            &mut self.islands,
            &mut self.elections,
            &mut self.drains,
            &mut self.checkpoints,
            &mut self.snapshots,
            &mut self.deletions,
            &mut self.clones,
            &mut self.truncations,
            &mut self.emptyings,
            &mut self.hangs,
            &mut self.losses,
            &mut self.slow_disks,
            &mut self.slow_links,
        ] {
            *count = if rng.random() { rng.random_range(0..=*count >> halved) } else { 0 };
        }
        for may_be in [
            &mut self.append,
            &mut self.small,
            &mut self.power,
            &mut self.late_answers,
            &mut self.late_writes,
            &mut self.busy,
            &mut self.losses_unsaid,
        ] {
            *may_be = rng.random();
        }

        // Enough stores must survive for all replicas. A chunk that loses all its replicas stays stuck unless
        // their stores are declared lost.
        self.losses = self.losses.min(self.stores - self.replicas as u32);
        // On a link that is both busy and slow, the masters would abort every copy.
        self.busy &= self.slow_links == 0;
        self.losses_unsaid &= self.losses < MIN_REPLICAS.min(self.replicas as usize) as u32;

        // A rolled-back store that the masters refuse counts as lost, so the limits on losses apply.
        let mut losses_max = self.stores - self.replicas as u32;
        if self.losses_unsaid {
            losses_max = losses_max.min(MIN_REPLICAS.min(self.replicas as usize) as u32 - 1);
        }
        self.set_backs = rng.random_range(0..=self.set_backs).min(losses_max - self.losses);

        // Few runs use erasure coding, since their writers pause, which makes them slow.
        let can_code = self.replicas > 1 && self.stores >= 4 && rng.random_bool(0.3);
        self.policies = if can_code { rng.random_range(0..=self.policies) } else { 0 };
        if self.policies > 0 {
            self.span_ms = self.span_ms.max(CODED_SPAN_MS_MIN);
        }

        self.fences = if rng.random_bool(0.3) { rng.random_range(0..=self.fences) } else { 0 };
        self.second_disks = rng.random_range(self.second_disks.min(1)..=self.second_disks).min(self.stores);
        self
    }

    /// The number of the server that has a store.
    pub fn server_of(&self, store: usize) -> usize {
        store % (self.stores - self.second_disks) as usize
    }

    pub(super) fn has_damage(&self) -> bool {
        self.damages > 0
    }

    pub(super) fn uses_erasure_coding(&self) -> bool {
        self.policies > 0
    }

    /// Whether an undetected rollback may have restored deleted copies, which nobody deletes again.
    pub(super) fn may_keep_strips(&self) -> bool {
        self.uses_erasure_coding() && self.positions_unreported
    }
}

impl Plan {
    /// The plan of a scenario and a seed.
    pub fn new(scenario: &str, options: Options, seed: u64) -> Plan {
        let mut options = if options.varied { options.randomize(seed) } else { options };
        let servers = options.stores as usize;
        options.stores += options.second_disks;
        if std::mem::take(&mut options.varied_writes) {
            options.append = seed.is_multiple_of(3);
        }
        if options.client_cuts > 0 && seed % 4 == 3 {
            options.replicas = 2;
        }

        // Faults have their own generator, so that removing one from the plan does not change the rest.
        let mut rng = StdRng::seed_from_u64(seed ^ 0x5eed_fa17);
        let mut faults = vec![];
        let stores = options.stores as usize;
        let chunks = options.chunks as usize;
        let mut add = |count: u32, what: &dyn Fn(&mut StdRng) -> FaultKind| {
            for _ in 0..count {
                let at_us = rng.random_range(1000..options.span_ms * 1000);
                let what = what(&mut rng);
                faults.push(Fault { at_us, what });
            }
        };

        let power = options.power;
        add(options.kills, &|rng| FaultKind::Kill {
            store: rng.random_range(0..stores),
            power: power && rng.random_bool(0.7),
            told: rng.random_bool(0.9),
            back_ms: rng.random_range(1..150),
        });
        add(options.pauses, &|rng| FaultKind::Pause {
            store: rng.random_range(0..stores),
            ms: if rng.random() { rng.random_range(20..600) } else { rng.random_range(600..4000) },
        });
        if stores > 1 {
            add(options.cuts, &|rng| {
                let from = rng.random_range(0..stores);
                let to = (from + rng.random_range(1..stores)) % stores;
                FaultKind::Cut { from, to, ms: rng.random_range(10..3000), breaks: rng.random() }
            });
        }
        add(options.deafs, &|rng| FaultKind::Deaf {
            store: rng.random_range(0..stores),
            ms: rng.random_range(100..4000),
        });
        if stores > 1 {
            add(options.islands, &|rng| FaultKind::Island {
                store: rng.random_range(0..stores),
                ms: rng.random_range(600..4000),
                breaks: rng.random(),
            });
        }

        add(options.elections, &|rng| FaultKind::Election { ms: rng.random_range(50..1200) });
        if stores > 1 {
            add(options.drains, &|rng| FaultKind::Drain {
                store: rng.random_range(0..stores),
                ms: rng.random_range(500..4000),
            });
        }
        add(options.losses, &|rng| FaultKind::Lose {
            store: rng.random_range(0..stores),
            told: rng.random(),
            after_ms: rng.random_range(0..3000),
        });
        add(options.recoveries, &|rng| {
            let mut lost: Vec<usize> = (0..stores).collect();
            lost.shuffle(rng);
            lost.truncate(options.recovery_losses as usize);
            let is_latest = !lost.is_empty() || rng.random_bool(0.3);
            let behind_ms = if is_latest { 0 } else { rng.random_range(1..options.span_ms) };
            FaultKind::LoseMasters { behind_ms, stores: lost }
        });

        add(options.snapshots, &|_| FaultKind::Snapshot);
        add(options.deletions, &|_| FaultKind::DeleteSnapshot);
        add(options.clones, &|rng| FaultKind::Clone { chunk: rng.random_range(0..chunks) });
        add(options.truncations, &|rng| FaultKind::Truncate { chunk: rng.random_range(0..chunks) });
        add(options.checkpoints, &|rng| FaultKind::Checkpoint { store: rng.random_range(0..stores) });
        add(options.emptyings, &|rng| FaultKind::Empty { chunk: rng.random_range(0..chunks) });

        add(options.hangs, &|rng| FaultKind::Hang {
            store: rng.random_range(0..stores),
            ms: rng.random_range(100..2500),
        });
        add(options.damages, &|rng| FaultKind::Damage { chunk: rng.random_range(0..chunks) });
        add(options.uploads, &|rng| FaultKind::Complete { chunk: rng.random_range(0..chunks) });
        add(options.client_cuts, &|rng| FaultKind::ClientCut {
            writer: rng.random_range(0..options.writers as usize),
            store: rng.random_range(0..stores),
            ms: rng.random_range(2000..7000),
        });

        // Some files are truncated by two clients at the same time.
        for n in 0..faults.len() {
            let FaultKind::Truncate { chunk } = faults[n].what else { continue };
            if rng.random_bool(0.3) {
                let at_us = faults[n].at_us + rng.random_range(0..2000);
                faults.push(Fault { at_us, what: FaultKind::Truncate { chunk } });
            }
        }

        // Some stores are killed during a checkpoint, to test what an unfinished one leaves.
        for n in 0..faults.len() {
            let FaultKind::Checkpoint { store } = faults[n].what else { continue };
            if options.kills > 0 && rng.random_bool(0.3) {
                let at_us = faults[n].at_us + rng.random_range(0..8000);
                let power = power && rng.random_bool(0.9);
                faults.push(Fault { at_us, what: FaultKind::Kill { store, power, told: true, back_ms: 20 } });
            }
        }

        // Some restarted stores fail again soon, or begin a checkpoint before they have read everything.
        for n in 0..faults.len() {
            let FaultKind::Kill { store, power, back_ms, .. } = faults[n].what else { continue };
            let back_us = faults[n].at_us + back_ms * 1000;
            if rng.random_bool(0.2) {
                let at_us = back_us + rng.random_range(1..200_000);
                faults.push(Fault { at_us, what: FaultKind::Kill { store, power, told: true, back_ms: 20 } });
            }
            if options.checkpoints > 0 && rng.random_bool(0.3) {
                let at_us = back_us + rng.random_range(1..60_000);
                faults.push(Fault { at_us, what: FaultKind::Checkpoint { store } });
            }
        }

        // Kill more stores during the repair after a loss, and keep them down for longer than a copy takes.
        for n in 0..faults.len() {
            let FaultKind::Lose { .. } = faults[n].what else { continue };
            for _ in 0..if options.losses_unsaid && options.kills > 0 { 3 } else { 0 } {
                let at_us = faults[n].at_us + rng.random_range(300_000..1_500_000);
                let store = rng.random_range(0..stores);
                let power = power && rng.random();
                let back_ms = rng.random_range(500..3000);
                faults.push(Fault { at_us, what: FaultKind::Kill { store, power, told: true, back_ms } });
            }
        }

        // Kill another store shortly before the loss of masters and stores, so that the recovery may find
        // outdated replicas on it.
        for n in 0..faults.len() {
            let FaultKind::LoseMasters { stores: lost, .. } = &faults[n].what else { continue };
            let others: Vec<usize> = (0..stores).filter(|n| !lost.contains(n)).collect();
            if lost.is_empty() || others.is_empty() {
                continue;
            }
            let at_us = faults[n].at_us.saturating_sub(rng.random_range(100_000..500_000));
            let store = others[rng.random_range(0..others.len())];
            faults.push(Fault { at_us, what: FaultKind::Kill { store, power, told: true, back_ms: 1000 } });
        }

        // The following faults are drawn last, so that the other faults of a seed do not depend on them.
        for _ in 0..options.set_backs {
            let at_us = rng.random_range(1000..options.span_ms * 1000);
            let store = rng.random_range(0..stores);
            let after_ms = rng.random_range(0..=options.span_ms);
            faults.push(Fault { at_us, what: FaultKind::SetBack { store, after_ms } });
        }

        for n in 0..options.policies {
            // The first policy comes early, and is never `off`.
            let at_us = rng.random_range(1000..options.span_ms * if n == 0 { 200 } else { 1000 });
            let fitting = ErasureCode::ALL.iter().filter(|code| code.strips() <= servers).count().max(1);
            let code = ErasureCode::ALL[rng.random_range(0..fitting)].to_string();
            let code = (n == 0 || rng.random_bool(0.7)).then_some(code);
            faults.push(Fault { at_us, what: FaultKind::Erasure { code } });
        }

        // Keep a store down from before a conversion until the masters are lost. The recovered state may then
        // still list that store as a replica.
        for n in 0..if options.policies > 0 { faults.len() } else { 0 } {
            let Fault { at_us: lost_us, what: FaultKind::LoseMasters { stores: lost, .. } } = &faults[n]
            else {
                continue;
            };
            if lost.is_empty() && rng.random() {
                let at_us = rng.random_range(0..*lost_us);
                let store = rng.random_range(0..stores);
                let back_ms = (lost_us - at_us) / 1000 + 100;
                faults[n].what = FaultKind::LoseMasters { behind_ms: back_ms, stores: vec![] };
                faults.push(Fault { at_us, what: FaultKind::Kill { store, power, told: true, back_ms } });
            }
        }

        for _ in 0..options.fences {
            let at_us = rng.random_range(1000..options.span_ms * 1000);
            let writer = rng.random_range(0..options.writers as usize);
            let crashed = rng.random();
            faults.push(Fault { at_us, what: FaultKind::Fence { writer, crashed } });
        }

        // A kill usually also hits the other store of the same server.
        for n in 0..faults.len() {
            let Fault { at_us, what: FaultKind::Kill { store: first, power, told, back_ms } } = faults[n]
            else {
                continue;
            };
            let other = (0..stores)
                .find(|other| *other != first && options.server_of(*other) == options.server_of(first));
            if let Some(store) = other.filter(|_| rng.random_bool(0.7)) {
                faults.push(Fault { at_us, what: FaultKind::Kill { store, power, told, back_ms } });
            }
        }

        common::cold::sort_by_key(&mut faults, |f| f.at_us);
        Plan { scenario: scenario.into(), seed, rules: None, options, faults }
    }

    /// Validates the plan, which may come from a file.
    pub fn check(&self) -> Result<(), String> {
        let o = &self.options;
        let stores = o.stores as usize;
        if !(1..=64).contains(&o.stores) || !(1..=64).contains(&o.chunks) || o.writers > 256 {
            return Err("1 to 64 stores and chunks, and at most 256 writers".into());
        }
        if o.replicas == 0 || o.replicas as u32 > o.stores.min(common::limits::REPLICATION_MAX as u32) {
            return Err("replicas: at least 1, at most as many as there are stores, and 5".into());
        }
        if o.puts > 16 || o.puts > 0 && (o.recoveries > 0 || o.losses + o.set_backs > 1) {
            return Err("at most 16 puts, and none if the masters or several stores are lost".into());
        }
        if o.second_disks > o.stores / 2 {
            return Err("each second disk needs a first one".into());
        }
        if o.slow_disks > DELAY_DOUBLINGS_MAX || o.slow_links > DELAY_DOUBLINGS_MAX {
            return Err(format!("a delay can be doubled {DELAY_DOUBLINGS_MAX} times at most"));
        }

        let lost = |fault: &Fault| match &fault.what {
            FaultKind::Lose { store, .. } | FaultKind::SetBack { store, .. } => vec![*store],
            FaultKind::LoseMasters { stores, .. } => stores.clone(),
            _ => vec![],
        };
        let lost: BTreeSet<usize> = self.faults.iter().flat_map(lost).collect();
        let left: BTreeSet<usize> =
            (0..stores).filter(|n| !lost.contains(n)).map(|n| o.server_of(n)).collect();
        if left.len() < o.replicas as usize {
            return Err("so many servers must stay as a chunk has replicas".into());
        }

        if o.uploads == 0 && self.faults.iter().any(|fault| matches!(fault.what, FaultKind::Complete { .. }))
        {
            return Err("`Complete` needs the option `uploads`".into());
        }
        for fault in &self.faults {
            if let FaultKind::Erasure { code } = &fault.what {
                code.as_deref().map(str::parse::<ErasureCode>).transpose()?;
                if o.policies == 0 {
                    return Err("`Erasure` needs the option `policies`".into());
                }
            }
            let there = match &fault.what {
                FaultKind::Fence { writer, .. } => o.fences > 0 && *writer < o.writers as usize,
                FaultKind::ClientCut { writer, store, .. } => *writer < o.writers as usize && *store < stores,
                FaultKind::Kill { store, .. }
                | FaultKind::Pause { store, .. }
                | FaultKind::Hang { store, .. }
                | FaultKind::Deaf { store, .. }
                | FaultKind::Drain { store, .. }
                | FaultKind::Island { store, .. }
                | FaultKind::Lose { store, .. }
                | FaultKind::SetBack { store, .. }
                | FaultKind::Checkpoint { store } => *store < stores,
                FaultKind::LoseMasters { stores: lost, .. } => lost.iter().all(|store| *store < stores),
                FaultKind::Cut { from, to, .. } => *from < stores && *to < stores && from != to,
                FaultKind::Election { .. }
                | FaultKind::Erasure { .. }
                | FaultKind::Snapshot
                | FaultKind::DeleteSnapshot
                | FaultKind::Clone { .. }
                | FaultKind::Truncate { .. }
                | FaultKind::Damage { .. }
                | FaultKind::Complete { .. }
                | FaultKind::Empty { .. } => true,
            };
            if !there {
                return Err(format!("there is no such store: {:?}", fault.what));
            }
        }
        Ok(())
    }
}
