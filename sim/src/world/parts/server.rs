//! The machine of one store: its process (`Node`), its disk, and its clock with one timer. The public fields
//! hold the faults that are in effect, and what a real chunkserver keeps outside its core.

use super::hard_disks::Mechanics;
use crate::disk::MemDisk;
use crate::world::direct_reads::ValidityTable;
use crate::world::plan::Plan;
use crate::world::{empty_disk, open, small_store};
use chunkserver_core::io::{DiskDone, DiskOp, DiskProfile};
use chunkserver_core::position::RecordedPosition;
use chunkserver_core::store::StoreConfig;
use chunkserver_core::{Node, Stats};
use common::fence::EnforcedFences;
use common::wire::chunk_master::{ReplicaRemoval, TruncationCursor};
use common::{SessionId, StoreId, Time};
use rand::RngExt;
use rand::rngs::StdRng;

/// Maximum difference between the rates of a store's clock and the masters' clock, in millionths.
const DRIFT_PPM_MAX: i64 = 20_000;
/// Length of a log segment with `Options::rough_disks`.
const SHORT_SEGMENT_BYTES: u64 = 256 * 1024;

/// A point-in-time copy of a disk.
pub(in crate::world) struct DiskImage {
    pub disk: MemDisk,
    pub log_position: u64,
}

#[derive(Default)]
pub(in crate::world) struct Server {
    pub id: StoreId,
    config: StoreConfig,
    pub disk: MemDisk,
    /// See `Options::rough_disks`.
    has_rough_disk: bool,
    /// The times of the disk with `Options::hard_disks`.
    mechanics: Option<Mechanics>,
    pub node: Option<Node>,
    pub incarnation: u64,
    pub session: SessionId,
    /// Drift of this store's clock against the masters' clock, in parts per million.
    drift_ppm: i64,
    /// The process is paused until then.
    pub paused_until: Option<Time>,
    /// The disk completes no operation before this time.
    pub hung_until: Time,
    /// Whether the store has failed permanently.
    pub lost: bool,
    /// The store cannot reach the masters before this time.
    pub masters_unreachable_until: Time,
    wake_at: Option<Time>,
    /// Replica removals that are durable, for the next heartbeat to confirm.
    pub done_removals: Vec<ReplicaRemoval>,
    /// The table is reset when the store's process restarts.
    pub validity_table: ValidityTable,
    /// How far the store has received the masters' list of truncations.
    pub truncation_cursor: TruncationCursor,
    /// The fences that the store enforces under its present lease.
    pub fences: EnforcedFences,
    /// When the store sends its next early heartbeat.
    pub early_heartbeat: Time,
    /// The store's log position as recorded by the masters.
    pub recorded: RecordedPosition,
    /// Whether the store is starting from an earlier image of its disk.
    pub is_rolled_back: bool,
}

impl Server {
    /// The n-th server, with an empty store that is not running yet.
    pub fn new(n: u32, plan: &Plan, rng: &mut StdRng) -> Server {
        let options = &plan.options;
        let mut config = small_store(1000 + n as u64, 0);
        if options.rough_disks {
            // Use short segments, so that the log often moves on to the next one.
            let ring = config.log_segment_bytes * config.log_segments;
            config.log_segment_bytes = SHORT_SEGMENT_BYTES;
            config.log_segments = ring / SHORT_SEGMENT_BYTES;
        }

        let disk = empty_disk(&config);
        let drift_ppm = rng.random_range(-DRIFT_PPM_MAX..=DRIFT_PPM_MAX);
        let mechanics = options.hard_disks.then(|| Mechanics::new(plan.seed, n));
        Server {
            id: StoreId(n + 1),
            config,
            disk,
            has_rough_disk: options.rough_disks,
            mechanics,
            drift_ppm,
            ..Server::default()
        }
    }

    /// Starts a process, which recovers the store from the disk.
    pub fn start(&mut self, confirms_young_chunks: bool) {
        self.incarnation += 1;
        self.config.incarnation = self.incarnation;
        let recovered = open(self.config.clone(), &mut self.disk);
        let recovered = recovered.unwrap_or_else(|e| panic!("{}: {e}", self.id));
        let node = self.node.insert(Node::new(self.id, recovered));
        if confirms_young_chunks {
            node.confirm_young_chunks();
        }

        self.done_removals = vec![];
        self.wake_at = None;
        self.validity_table = ValidityTable::default();
        self.truncation_cursor = TruncationCursor::default();
    }

    /// Ends the process, by a loss of power if `power` is set. Returns whether it was running.
    pub fn kill(&mut self, power: bool, rng: &mut StdRng) -> bool {
        if self.node.take().is_none() {
            return false;
        }
        self.paused_until = None;
        self.incarnation += 1;
        if power {
            self.disk.power_lost(rng)
        } else {
            self.disk.process_lost(rng)
        }
        true
    }

    pub fn is_cut_off_from_masters(&self, now: Time) -> bool {
        now < self.masters_unreachable_until
    }

    /// The time on the store's clock.
    pub fn local_time(&self, now: Time) -> Time {
        let now = now.0 as i128;
        Time((now + now * self.drift_ppm as i128 / 1_000_000) as u64)
    }

    /// The global time at which the store's clock shows `local`.
    fn global_time(&self, local: Time) -> Time {
        let ppm = 1_000_000 + self.drift_ppm as i128;
        Time((local.0 as i128 * 1_000_000 / ppm) as u64 + 2)
    }

    pub fn log_position(&self) -> Option<u64> {
        self.node.as_ref().map(|node| node.stats().log_position)
    }

    /// Sets the timer to a deadline on the store's clock. If that is a new one, returns its global time.
    pub fn set_timer(&mut self, deadline: Option<Time>) -> Option<Time> {
        let at = deadline.filter(|at| self.wake_at != Some(*at))?;
        self.wake_at = Some(at);
        Some(self.global_time(at))
    }

    pub fn clear_timer(&mut self) {
        self.wake_at = None;
    }

    /// Returns when the operation ends, or `None` if it takes the usual time of a fast disk.
    pub fn begin_disk_op(&mut self, now: Time, op: &DiskOp) -> Option<Time> {
        if self.has_rough_disk {
            self.disk.begin_write(op);
        }
        self.mechanics.as_mut()?.end_of(op, now)
    }

    pub fn complete_disk_op(&mut self, op: DiskOp, rng: &mut StdRng) -> DiskDone {
        match self.mechanics.as_mut().and_then(|mechanics| mechanics.result_of(&op)) {
            Some(done) => done,
            None if self.has_rough_disk => self.disk.try_perform(op, rng),
            None => self.disk.perform(op),
        }
    }

    /// The kind of disk that the store is to assume from now on, if that changes.
    pub fn next_disk_guess(&mut self) -> Option<DiskProfile> {
        self.mechanics.as_mut()?.next_guess()
    }

    /// Copies the disk as a loss of power would leave it.
    pub fn take_image(&self, rng: &mut StdRng) -> DiskImage {
        let mut disk = self.disk.clone();
        disk.power_lost(rng);
        let recovered = open(self.config.clone(), &mut disk).unwrap_or_else(|e| panic!("{}: {e}", self.id));
        DiskImage { disk, log_position: Stats::of(&recovered.store).log_position }
    }
}
