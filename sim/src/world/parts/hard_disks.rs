//! Disks of both kinds. Two in three have one head, which seeks. Stores probe their disks, and are told a
//! random kind now and then, so they also run with a wrong guess, and change it with a full queue.
//!
//! All choices come from a generator of their own, so other runs do not depend on this file.

use bytes::Bytes;
use chunkserver_core::io::{DiskDone, DiskKind, DiskOp, DiskProfile, FileRef, ProbeTimes};
use common::{Span, Time};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::ops::Range;

const SEEK_NS: Range<u64> = 2_100_000..6_000_000;
const NS_PER_BYTE: u64 = 4;
const CACHE_TIME: Span = Span(20_000);
/// Readers do not wait for their answers, so a disk keeps up only if most reads come from the page cache.
const CACHE_HIT_CHANCE: f64 = 0.85;
/// Probability that later operations overtake one, and by how much.
const OVERTAKEN_CHANCE: f64 = 0.05;
const OVERTAKEN_NS: Range<u64> = 1_000_000..80_000_000;
/// Probability for each operation that the store's guess is replaced.
const GUESS_CHANCE: f64 = 0.005;

pub(super) struct Mechanics {
    rng: StdRng,
    seeks: bool,
    head: Option<(FileRef, u64)>,
    busy_until: Time,
}

impl Mechanics {
    pub fn new(seed: u64, store: u32) -> Mechanics {
        let mut rng = StdRng::seed_from_u64(seed ^ (u64::from(store + 1) << 48));
        Mechanics { seeks: rng.random_bool(2.0 / 3.0), rng, head: None, busy_until: Time(0) }
    }

    /// When an operation ends that begins now. `None` if it takes the usual time of a fast disk.
    pub fn end_of(&mut self, op: &DiskOp, now: Time) -> Option<Time> {
        let (offset, len) = match op.kind {
            DiskKind::ReadCached { .. } => return Some(now + CACHE_TIME),
            _ if !self.seeks => return None,
            DiskKind::Read { .. } if self.busy_until > now + Span(OVERTAKEN_NS.end) => {
                // A store that takes this disk for fast would build a backlog without end.
                return Some(self.busy_until);
            }
            DiskKind::Read { offset, len }
            | DiskKind::ReadDirect { offset, len }
            | DiskKind::Prefetch { offset, len } => (offset, u64::from(len)),
            DiskKind::Write { offset, ref data, .. } => (offset, data.len() as u64),
            DiskKind::Probe { offset } => (offset, 0),
            DiskKind::Sync | DiskKind::Allocate { .. } | DiskKind::Release => (0, 0),
        };
        let is_there = self.head.replace((op.file, offset + len)) == Some((op.file, offset));
        let seek = if is_there { 0 } else { self.rng.random_range(SEEK_NS) };
        self.busy_until = self.busy_until.max(now) + Span(seek + len * NS_PER_BYTE);

        let is_overtaken = self.rng.random_bool(OVERTAKEN_CHANCE);
        Some(self.busy_until + Span(if is_overtaken { self.rng.random_range(OVERTAKEN_NS) } else { 0 }))
    }

    /// The result of an operation, unless it depends on the disk's content.
    pub fn result_of(&mut self, op: &DiskOp) -> Option<DiskDone> {
        let data = match op.kind {
            DiskKind::ReadCached { .. } if !self.rng.random_bool(CACHE_HIT_CHANCE) => Bytes::new(),
            DiskKind::Probe { .. } => {
                let distant = if self.seeks { Span(self.rng.random_range(SEEK_NS)) } else { CACHE_TIME };
                ProbeTimes { distant, adjacent: CACHE_TIME }.encode()
            }
            _ => return None,
        };
        Some(DiskDone { token: op.token, result: Ok(data) })
    }

    /// The kind that the store is to assume from now on, if that changes.
    pub fn next_guess(&mut self) -> Option<DiskProfile> {
        let guess = if self.rng.random_bool(2.0 / 3.0) { DiskProfile::Seeking } else { DiskProfile::Fast };
        self.rng.random_bool(GUESS_CHANCE).then_some(guess)
    }
}
