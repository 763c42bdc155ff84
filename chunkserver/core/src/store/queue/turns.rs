//! The order in which waiting operations get the disk. Reads, writes and background work share its time as
//! 2 : 2 : 1. Within each share the classes take turns, and within a class the oldest operation goes first.
//! So none waits for ever, which matters beyond its own client: no block is freed before earlier reads end.

use super::depth::weight;
use super::{Class, bytes_of, range_of};
use crate::io::{DiskKind, DiskOp, Token};
use common::limits::RUN_BYTES;
use std::collections::{BTreeMap, VecDeque};

/// A hard disk transfers about this many bytes in the time of a seek.
const SEEK_BYTES: u64 = 3 << 19;
const TURN_OPS_MAX: usize = 64;
/// So many operations of a class are searched for an adjacent one.
const SEARCHED_OPS_MAX: usize = 1024;

#[derive(Clone, Debug, Default)]
struct Share {
    /// The classes with waiting operations, in the order of their turns.
    classes: VecDeque<Class>,
    /// The weighted cost of this share's turns beyond that of the share which is furthest behind.
    lead: u64,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Turns {
    /// No list is empty.
    waiting: BTreeMap<Class, VecDeque<DiskOp>>,
    shares: [Share; 3],
    /// The number of waiting operations that are no background work.
    awaited_ops: usize,
}

fn share_of(class: Class) -> usize {
    match class {
        Class::Commit | Class::Write(_) | Class::Replication => 0,
        Class::Read(_) | Class::SharedRead | Class::Awaited => 1,
        Class::Copy | Class::Scrub | Class::Upkeep => 2,
    }
}

/// How many of these operations of a class are no background work.
fn awaited(class: Class, ops: usize) -> usize {
    if class.is_background() { 0 } else { ops }
}

impl Turns {
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// The number of waiting operations that are no background work.
    pub fn awaited_ops(&self) -> usize {
        self.awaited_ops
    }

    pub fn tokens(&self) -> impl Iterator<Item = Token> {
        self.waiting.values().flatten().map(|op| op.token)
    }

    pub fn push(&mut self, op: DiskOp, class: Class) {
        let ops = self.waiting.entry(class).or_default();
        if ops.is_empty() {
            self.shares[share_of(class)].classes.push_back(class);
        }
        ops.push_back(op);
        self.awaited_ops += awaited(class, 1);
    }

    pub fn remove(&mut self, class: Class, token: Token) -> Option<DiskOp> {
        let ops = self.waiting.get_mut(&class)?;
        let index = ops.iter().position(|op| op.token == token)?;
        if ops.len() == 1 {
            return self.take_class(class).pop_front();
        }
        self.awaited_ops -= awaited(class, 1);
        ops.remove(index)
    }

    /// Removes all operations of a class.
    pub fn take_class(&mut self, class: Class) -> VecDeque<DiskOp> {
        let Some(ops) = self.waiting.remove(&class) else { return VecDeque::new() };
        self.shares[share_of(class)].classes.retain(|other| *other != class);
        self.awaited_ops -= awaited(class, ops.len());
        ops
    }

    /// Removes the operations of the next turn, which are adjacent and in the order of their offsets. A disk
    /// that does not seek gets one operation in each turn.
    pub fn take_turn(&mut self, is_seeking: bool) -> Option<VecDeque<DiskOp>> {
        let share = self
            .shares
            .iter_mut()
            .filter(|share| !share.classes.is_empty())
            .min_by_key(|share| share.lead)?;
        let class = share.classes.pop_front()?;
        let ops = self.waiting.get_mut(&class).expect("each listed class has operations");
        let turn = if is_seeking { take_run(ops) } else { ops.drain(..1).collect() };
        self.awaited_ops -= awaited(class, turn.len());
        if ops.is_empty() {
            self.waiting.remove(&class);
        } else {
            share.classes.push_back(class);
        }

        let least = share.lead;
        let bytes: u64 = turn.iter().map(bytes_of).sum();
        let cost = if is_seeking { SEEK_BYTES + bytes } else { weight(bytes) };
        share.lead += if class.is_background() { 2 * cost } else { cost };
        for share in &mut self.shares {
            share.lead = share.lead.saturating_sub(least);
        }
        Some(turn)
    }
}

/// Removes the first operation, and its neighbours on the disk up to a run.
fn take_run(ops: &mut VecDeque<DiskOp>) -> VecDeque<DiskOp> {
    let mut run: VecDeque<DiskOp> = ops.pop_front().into_iter().collect();
    while run.len() < TURN_OPS_MAX {
        let bytes: u64 = run.iter().map(bytes_of).sum();
        let fits = |op: &DiskOp| {
            (precedes(&run[run.len() - 1], op) || precedes(op, &run[0])) && bytes + bytes_of(op) <= RUN_BYTES
        };
        let found = ops.iter().take(SEARCHED_OPS_MAX).position(fits);
        match found.and_then(|index| ops.remove(index)) {
            Some(op) if precedes(&op, &run[0]) => run.push_front(op),
            Some(op) => run.push_back(op),
            None => break,
        }
    }
    run
}

fn precedes(first: &DiskOp, second: &DiskOp) -> bool {
    let is_write = |op: &DiskOp| matches!(op.kind, DiskKind::Write { .. });
    first.file == second.file
        && is_write(first) == is_write(second)
        && range_of(first).zip(range_of(second)).is_some_and(|(first, second)| first.end == second.start)
}
