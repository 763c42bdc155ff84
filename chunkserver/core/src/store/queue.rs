//! The queue before a store's disk, and the only source of `Output::Disk`. Each disk gets what it completes
//! in a short time, so that the log never waits behind hundreds of other operations. These wait here, and
//! take turns.
//!
//! The queue only delays and reorders operations, as a disk may do anyway. For the rest of the store, an
//! operation runs from the moment at which it gets its token. So a waiting read keeps its blocks, and a flush
//! counts only for writes that had ended before it was queued.

mod depth;
mod meter;
mod prober;
mod stall;
mod turns;

use crate::io::{
    ConnId, DiskDone, DiskKind, DiskOp, DiskProfile, FileRef, Outbox, Output, ProbeTimes, Token,
};
use common::limits::{BLOCK_BYTES, RUN_BYTES};
use common::wire::chunk_chunk::DiskWork;
use common::wire::figures::DiskTimes;
use common::{ClientId, Time};
use depth::{Depth, Slot};
use meter::{Meter, Metered};
use prober::Prober;
use stall::StallClock;
use std::collections::BTreeMap;
use std::ops::Range;
use turns::Turns;

/// Maximum numbers of operations at a fast disk, and of turns at one that seeks. Commits wait for neither.
const FAST_OPS_MAX: usize = 1024;
const SEEKING_TURNS_MAX: usize = 8;

/// The scheduling class of an operation, which says who waits for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Class {
    /// All writers: a log batch with its flushes, or a checkpoint of a log that is filling up.
    Commit,
    Write(ClientId),
    /// The writers of a chunk: a replica fetches a record, or a copy is in its last round.
    Replication,
    Read(ConnId),
    /// Perhaps a client, whose connection is unknown: a read of a strip or of a checksum page.
    SharedRead,
    /// A prefetch or checksum page for which several classes wait.
    Awaited,
    Copy,
    Scrub,
    Upkeep,
}

impl Class {
    fn is_background(self) -> bool {
        matches!(self, Class::Copy | Class::Scrub | Class::Upkeep)
    }

    /// The class for the checksum pages of a read, for which clients may come to wait, too.
    pub(super) fn for_pages(self) -> Class {
        if self.is_background() { Class::SharedRead } else { self }
    }
}

/// An operation at the disk.
#[derive(Clone, Copy, Debug)]
struct Running {
    since: Time,
    /// The bytes that count against the limit of a seeking disk.
    bytes: u64,
    ends_turn: bool,
    /// `None` for a commit, and on a disk that seeks.
    slot: Option<Slot>,
    metered: Option<Metered>,
}

/// A prefetch that waits or runs.
#[derive(Clone, Debug)]
struct Prefetch {
    file: FileRef,
    range: Range<u64>,
    class: Class,
    /// Reads within the range, which need no turn of their own.
    followers: Vec<(DiskOp, Class)>,
}

impl Prefetch {
    fn serves(&self, read: &DiskOp, class: Class) -> bool {
        self.file == read.file
            && range_of(read)
                .is_some_and(|range| self.range.start <= range.start && range.end <= self.range.end)
            && (class.is_background() || !self.class.is_background())
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct DiskQueue {
    now: Time,
    waiting: Turns,
    /// The operations by which the disk's health is judged.
    running: BTreeMap<Token, Running>,
    depth: Depth,
    stall: StallClock,
    meter: Option<Meter>,
    times: DiskTimes,
    /// Reads that are being tried as `ReadCached`, under the same token, and since when. Their end is no
    /// progress, but they can hang.
    cache_tries: BTreeMap<Token, (DiskOp, Class, Time)>,
    prefetches: BTreeMap<Token, Prefetch>,
    prober: Prober,
    probe: Option<Token>,
}

impl DiskQueue {
    /// Begins a step of the node.
    pub fn set_time(&mut self, now: Time) {
        let passed_us = (now.0 / 1000).saturating_sub(self.now.0 / 1000);
        let add = |sum: &mut u64, ops: usize| *sum = sum.saturating_add(passed_us.saturating_mul(ops as u64));
        add(&mut self.times.busy_us, self.running.len().min(1));
        add(&mut self.times.running_us, self.running.len());
        add(&mut self.times.queued_us, self.waiting.awaited_ops());
        self.now = now;
    }

    pub fn times(&self) -> DiskTimes {
        self.times
    }

    pub fn begin_probes(&mut self) {
        self.prober.begin(self.now);
    }

    pub fn assume(&mut self, profile: DiskProfile) {
        self.prober.assume(profile);
    }

    pub fn is_seeking(&self) -> bool {
        self.prober.profile() == DiskProfile::Seeking
    }

    /// Since when the disk has had work, and made no progress with it.
    pub fn stalled_since(&self) -> Option<Time> {
        self.stall.stalled_since()
    }

    /// What the disk has done since the last call. Nothing is counted before the first.
    pub fn take_work(&mut self) -> DiskWork {
        self.meter.get_or_insert_default().take(self.now)
    }

    /// When waiting operations can go on although none has ended.
    pub fn deadline(&self) -> Option<Time> {
        self.prober.holds_until().filter(|until| *until > self.now)
    }

    /// Adds an operation. Those for a seeking disk wait for `dispatch`, so that neighbours leave together.
    pub(super) fn push(&mut self, op: DiskOp, class: Class, out: &mut Outbox) {
        if let Some(meter) = &mut self.meter {
            meter.on_queued(self.now, &op);
        }
        let is_held = self.is_seeking() || self.prober.holds_until().is_some();
        let must_wait = is_held || class != Class::Commit && !(self.waiting.is_empty() && self.has_room());
        match op.kind {
            // A store has at most one of each at a time. They can wait long for free space on a healthy disk.
            DiskKind::Allocate { .. } | DiskKind::Release => out.push(Output::Disk(op)),
            _ if matches!(op.file, FileRef::Checkpoint(_)) => out.push(Output::Disk(op)),
            DiskKind::Probe { .. } => {
                self.probe = Some(op.token);
                out.push(Output::Disk(op));
            }
            DiskKind::Read { offset, len }
                if is_held || must_wait && self.cache_tries.len() < FAST_OPS_MAX =>
            {
                let kind = DiskKind::ReadCached { offset, len };
                out.push(Output::Disk(DiskOp { token: op.token, file: op.file, kind }));
                self.stall.add(self.now, op.token);
                self.cache_tries.insert(op.token, (op, class, self.now));
            }
            DiskKind::Prefetch { offset, len } => {
                let range = offset..offset + u64::from(len);
                self.prefetches.insert(op.token, Prefetch { file: op.file, range, class, followers: vec![] });
                self.waiting.push(op, class);
            }
            _ if must_wait => self.waiting.push(op, class),
            _ if class == Class::Commit => self.start_commit(op, out),
            _ => self.start_in_turn(op, true, out),
        }
    }

    /// Whether a probe must be pushed now. `is_idle` says that the store has no operation of any kind.
    pub(super) fn wants_probe(&mut self, is_idle: bool) -> bool {
        self.prober.end_series_if_stuck(self.now);
        if self.probe.is_some() {
            return false;
        }
        self.prober.begin_series_if_due(self.now, is_idle);
        self.prober.holds_until().is_some() && self.running.is_empty()
    }

    /// Hands the disk as many waiting operations as it may have.
    pub(super) fn dispatch(&mut self, out: &mut Outbox) {
        if self.waiting.is_empty() || self.prober.holds_until().is_some() {
            return;
        }
        if self.is_seeking() && self.stall.is_overdue(self.now) {
            return;
        }

        for op in self.waiting.take_class(Class::Commit) {
            self.start_commit(op, out);
        }
        while self.has_room()
            && let Some(mut turn) = self.waiting.take_turn(self.is_seeking())
        {
            while let Some(op) = turn.pop_front() {
                self.start_in_turn(op, turn.is_empty(), out);
            }
        }
    }

    /// Whether another turn may begin. It adds at most a run, so a seeking disk has at most two.
    fn has_room(&self) -> bool {
        if !self.is_seeking() {
            return self.running.len() < FAST_OPS_MAX
                && self.depth.has_room(self.stall.is_overdue_in_queue(self.now));
        }
        self.running.values().filter(|op| op.ends_turn).count() < SEEKING_TURNS_MAX
            && self.running.values().map(|op| op.bytes).sum::<u64>() <= RUN_BYTES
    }

    /// Commits take no room, or a steady flow of them would keep all others out.
    fn start_commit(&mut self, op: DiskOp, out: &mut Outbox) {
        self.start(op, 0, false, None, out);
    }

    fn start_in_turn(&mut self, op: DiskOp, ends_turn: bool, out: &mut Outbox) {
        let bytes = bytes_of(&op);
        let slot = (!self.is_seeking()).then(|| self.depth.on_start(bytes));
        self.start(op, bytes, ends_turn, slot, out);
    }

    fn start(&mut self, op: DiskOp, bytes: u64, ends_turn: bool, slot: Option<Slot>, out: &mut Outbox) {
        let metered = self.meter.as_mut().map(|meter| meter.on_start(&op));
        self.stall.add(self.now, op.token);
        self.running.insert(op.token, Running { since: self.now, bytes, ends_turn, slot, metered });
        out.push(Output::Disk(op));
    }

    /// Takes a result. Returns false if the operation goes on, because its data was not in the page cache.
    pub(super) fn on_done(&mut self, done: &DiskDone, out: &mut Outbox) -> bool {
        if let Some((read, class, since)) = self.cache_tries.remove(&done.token) {
            self.stall.remove(since, done.token);
            let is_hit = done.result.as_ref().is_ok_and(|data| !data.is_empty());
            if !is_hit {
                self.on_cache_miss(read, class);
            }
            return is_hit;
        }

        if self.probe.take_if(|token| *token == done.token).is_some() {
            self.prober.on_probe(self.now, done.result.as_deref().ok().and_then(ProbeTimes::decode));
        }
        if let Some(op) = self.running.remove(&done.token) {
            let took = self.now.since(op.since);
            self.times.ops += 1;
            self.prober.on_op_done(self.now, took);
            self.stall.on_done(self.now, op.since, done.token, self.is_seeking());
            if let Some((meter, metered)) = self.meter.as_mut().zip(op.metered) {
                meter.on_done(self.now, metered, took);
            }
            if let Some(slot) = op.slot {
                self.depth.on_done(slot, took);
            }
        }
        if let Some(prefetch) = self.prefetches.remove(&done.token) {
            for (read, class) in prefetch.followers {
                self.push(read, class, out);
            }
        }
        true
    }

    fn on_cache_miss(&mut self, read: DiskOp, class: Class) {
        // A read that followed later prefetches, too, could wait for ever.
        let mut earlier = self.prefetches.range_mut(..read.token);
        match earlier.find(|(_, prefetch)| prefetch.serves(&read, class)) {
            Some((token, prefetch)) => {
                prefetch.followers.push((read, class));
                let token = *token;
                let owner = prefetch.class;
                self.share(token, owner, class);
            }
            None => self.waiting.push(read, class),
        }
    }

    /// `waiter` needs an operation of `owner`, too, and must not wait behind the others of that class.
    pub(super) fn share(&mut self, token: Token, owner: Class, waiter: Class) {
        if waiter != owner
            && !waiter.is_background()
            && let Some(op) = self.waiting.remove(owner, token)
        {
            self.waiting.push(op, Class::Awaited);
        }
    }

    /// Removes the chosen ones of a class's waiting operations, and returns their tokens.
    pub(super) fn cancel(&mut self, class: Class, is_chosen: impl Fn(Token) -> bool) -> Vec<Token> {
        let mut cancelled = vec![];
        for op in self.waiting.take_class(class) {
            if is_chosen(op.token) { cancelled.push(op.token) } else { self.waiting.push(op, class) }
        }
        cancelled
    }

    pub(super) fn waiting_tokens(&self) -> impl Iterator<Item = Token> {
        self.waiting.tokens()
    }
}

/// The bytes of its file that an operation transfers.
fn range_of(op: &DiskOp) -> Option<Range<u64>> {
    match op.kind {
        DiskKind::Read { offset, len }
        | DiskKind::ReadCached { offset, len }
        | DiskKind::ReadDirect { offset, len }
        | DiskKind::Prefetch { offset, len } => Some(offset..offset + u64::from(len)),
        DiskKind::Write { offset, ref data, .. } => {
            Some(offset..offset + data.len().next_multiple_of(BLOCK_BYTES) as u64)
        }
        DiskKind::Probe { .. } | DiskKind::Sync | DiskKind::Allocate { .. } | DiskKind::Release => None,
    }
}

fn bytes_of(op: &DiskOp) -> u64 {
    range_of(op).map_or(0, |range| range.end - range.start)
}

#[cfg(test)]
mod tests;
