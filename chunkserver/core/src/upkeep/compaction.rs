//! Compaction. Deleted small files leave holes: free runs that are too short for a large write, and so do not
//! count as capacity. And a little data keeps a whole segment from giving its space back. Compaction empties
//! such places.
//!
//! It works in rounds, and only while the allocator's counters say that there is enough to gain:
//! 1. Survey the free runs, and choose victims and destinations (`survey.rs`). New data avoids the victims
//!    from then on.
//! 2. Scan the index for the extents in the victims (`holders.rs`).
//! 3. Let checkpoints move these (`mover.rs`).
//! 4. Ask for checkpoints until none refers to the old blocks, which frees them.
//!
//! All of its state is in memory. After a crash, the store begins a new round if it still needs one.

mod holders;
mod survey;

pub(super) use holders::LiveRun;

use crate::chunks::Chunks;
use crate::context::{Context, Timer};
use crate::store::alloc::Blocks;
use crate::upkeep::mover::RETRY_PAUSE;
use common::limits::{BLOCK_BYTES, PIECE_BYTES_MAX, WRITE_BYTES_MAX};
use common::{Span, Time};
use holders::VictimRuns;
use std::collections::{BTreeSet, VecDeque};
use survey::{Goal, Plan, Survey};

/// Fewer stranded bytes than this are not worth two checkpoints.
const STRANDED_BYTES_MIN: u64 = 4 << 20;
/// A round begins when a sixteenth of the free space is stranded, or a quarter while clients write. The round
/// aims to bring the stranded space down to half of this threshold.
const STRANDED_DIVISOR: u64 = 16;
const STRANDED_DIVISOR_BUSY: u64 = 4;
/// Clients that write more than this many bytes per second keep the store busy.
const BUSY_BYTES_PER_S: u64 = 1 << 20;
/// Interval between samples of the clients' activity while compaction has something to gain. Also the pause
/// after an interrupted checkpoint, so that a copy or a shutdown finds a moment without one.
const SAMPLE_INTERVAL: Span = Span::from_ms(1000);
/// A round is postponed while used space shrinks by more than 1/32 of the stranded bytes between two samples,
/// since it would move data that is about to be deleted. It waits at most `DELETION_WAIT_MAX`.
const DELETED_SHARE_DIVISOR: u64 = 32;
const DELETION_WAIT_MAX: Span = Span::from_ms(20_000);
/// Pause between two steps of a survey or scan.
const STEP_PAUSE: Span = Span::from_ms(1);
/// Pause after a round, in which reads of the old blocks end, so that these are free.
const ROUND_PAUSE: Span = Span::from_ms(100);
/// Maximum number of blocks that one disk operation writes.
const BATCH_BLOCKS_MAX: u32 = (PIECE_BYTES_MAX / BLOCK_BYTES) as u32;

/// A sample of the store's usage, taken while compaction has something to gain.
#[derive(Clone, Copy, Debug)]
struct UsageSample {
    at: Time,
    /// Since when compaction has had something to gain.
    worthwhile_since: Time,
    used_bytes: u64,
    written_bytes: u64,
}

/// A round for a goal that achieved little or nothing.
#[derive(Clone, Copy, Debug)]
struct FailedRound {
    goal: Goal,
    at: Time,
}

impl FailedRound {
    /// Whether a round for this goal would only fail again: little time has passed, and little has changed.
    fn would_fail_again(&self, goal: Goal, now: Time) -> bool {
        let is_same = match (self.goal, goal) {
            (Goal::JoinHoles { stranded: before, .. }, Goal::JoinHoles { stranded, .. }) => {
                before.abs_diff(stranded) < (before / 8).max(WRITE_BYTES_MAX as u64)
            }
            (before, goal) => before == goal,
        };
        is_same && now.since(self.at) < RETRY_PAUSE
    }
}

/// A round whose victims are chosen.
#[derive(Clone, Debug)]
struct Round {
    goal: Goal,
    /// Where the data goes, in this order. Other writes may have allocated some of these blocks since the
    /// survey.
    destinations: VecDeque<Blocks>,
    victim_runs: VictimRuns,
    live_blocks: u64,
    moved_blocks: u64,
}

impl Round {
    /// The next free blocks for a batch.
    fn next_target(&mut self, cx: &Context) -> Option<Blocks> {
        loop {
            if let Some(free) = cx.store.alloc.free_within(*self.destinations.front()?).next() {
                return Some(Blocks { count: free.count.min(BATCH_BLOCKS_MAX), ..free });
            }
            self.destinations.pop_front();
        }
    }

    /// The next data to move, and the blocks that were allocated for it. `None` if data or space has run out.
    fn next_runs(&mut self, chunks: &Chunks, cx: &mut Context) -> Option<(Vec<LiveRun>, Blocks)> {
        let free = self.next_target(cx)?;
        // Do not move these chunks: the log has, or will get, a record with all their extents, whose replay
        // would restore the old locations.
        let pinned: BTreeSet<_> =
            cx.store.pending_installs().chain(cx.lists.copy_bases.iter().copied()).collect();
        let mut runs = vec![];
        let mut count = 0;
        while count < free.count
            && let Some(run) = self.victim_runs.next_run(free.count - count, &pinned, chunks, &cx.store.alloc)
        {
            count += run.bytes().div_ceil(BLOCK_BYTES as u32);
            runs.push(run);
        }
        let target = Blocks { count, ..free };
        (count > 0 && cx.store.allocate_at(target)).then_some((runs, target))
    }
}

#[derive(Clone, Debug, Default)]
enum Phase {
    #[default]
    Idle,
    Surveying(Box<Survey>),
    Scanning(Round),
    Moving(Round),
    Freeing,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Compaction {
    phase: Phase,
    next_step_at: Time,
    /// The latest sample. `None` while there is nothing to gain.
    last_usage: Option<UsageSample>,
    /// The last unsuccessful round for each kind of goal.
    failed_rounds: Vec<FailedRound>,
    /// Bytes that the current checkpoint has vacated, and bytes that the previous checkpoint vacated.
    vacated_bytes: u64,
    pinned_bytes: u64,
    /// Pause after the current checkpoint, because a copy or a shutdown waits for checkpoints to end.
    is_interrupted: bool,
}

impl Compaction {
    /// Begins a round whatever it gains, unless one is in progress.
    pub fn force(&mut self, cx: &Context) {
        if !self.is_running() {
            self.phase = Phase::Surveying(Box::new(Survey::new(Goal::AnyWindow, &cx.store)));
            self.next_step_at = cx.now;
        }
    }

    pub fn is_running(&self) -> bool {
        !matches!(self.phase, Phase::Idle)
    }

    /// Makes a pause after the next checkpoint.
    pub(super) fn interrupt(&mut self) {
        self.is_interrupted = self.is_running();
    }

    /// Bytes of old blocks that are free within two checkpoints.
    pub fn freeing_bytes(&self) -> u64 {
        self.vacated_bytes + self.pinned_bytes
    }

    /// Whether the last checkpoint has moved blocks, which the next one frees.
    pub(super) fn has_pinned_blocks(&self) -> bool {
        self.pinned_bytes > 0
    }

    pub(super) fn on_checkpoint_durable(&mut self, now: Time) {
        self.pinned_bytes = std::mem::take(&mut self.vacated_bytes);
        if std::mem::take(&mut self.is_interrupted) {
            self.next_step_at = now + SAMPLE_INTERVAL;
        }
    }

    pub(super) fn has_moves(&self) -> bool {
        matches!(self.phase, Phase::Moving(_))
    }

    /// Takes the next step between two checkpoints, and returns whether another checkpoint is needed.
    /// `holds_blocks` says whether vacated blocks still wait for one.
    pub(super) fn advance(&mut self, holds_blocks: bool, chunks: &Chunks, cx: &mut Context) -> bool {
        if cx.now >= self.next_step_at {
            self.phase = match std::mem::take(&mut self.phase) {
                Phase::Idle => {
                    let survey = self.choose_goal(cx).map(|goal| Box::new(Survey::new(goal, &cx.store)));
                    survey.map_or(Phase::Idle, Phase::Surveying)
                }
                Phase::Surveying(survey) => self.survey(survey, cx),
                Phase::Scanning(mut round) => {
                    self.next_step_at = cx.now + STEP_PAUSE;
                    if round.victim_runs.scan(chunks, &cx.store.alloc) {
                        Phase::Moving(round)
                    } else {
                        Phase::Scanning(round)
                    }
                }
                Phase::Freeing if !holds_blocks => {
                    cx.store.alloc.set_victims(BTreeSet::new());
                    self.next_step_at = cx.now + ROUND_PAUSE;
                    Phase::Idle
                }
                phase @ (Phase::Moving(_) | Phase::Freeing) => {
                    self.phase = phase;
                    return true;
                }
            };
        }

        if self.next_step_at > cx.now {
            cx.timers.set(self.next_step_at, Timer::MoverStep);
        }
        false
    }

    /// The goal for a round, if one is due. Without something to gain, this only compares a few counters.
    fn choose_goal(&mut self, cx: &Context) -> Option<Goal> {
        let store = &cx.store;
        let now = cx.now;
        let stranded = store.stranded_bytes();
        let free = store.all_free_bytes();
        let join_holes = |parts: u64| {
            let is_due = stranded >= STRANDED_BYTES_MIN && stranded > free / parts;
            is_due.then(|| Goal::JoinHoles { stranded, bytes: stranded - free / parts / 2 })
        };

        let surplus = store.surplus_segments(now);
        let empty_segments = (surplus > 0).then_some(Goal::EmptySegments(surplus));
        if join_holes(STRANDED_DIVISOR).or(empty_segments).is_none() {
            self.last_usage = None;
            return None;
        }

        let used_bytes = store.used_bytes();
        let written_bytes = cx.counters.written_bytes;
        let since = self.last_usage.map_or(now, |sample| sample.worthwhile_since);
        let before = self.last_usage.replace(UsageSample {
            at: now,
            worthwhile_since: since,
            used_bytes,
            written_bytes,
        });
        self.next_step_at = now + SAMPLE_INTERVAL;

        let before = before?;
        let deleted = before.used_bytes.saturating_sub(used_bytes);
        if deleted > stranded / DELETED_SHARE_DIVISOR && now.since(since) < DELETION_WAIT_MAX {
            return None;
        }

        let elapsed_ms = now.since(before.at).0 / Span::from_ms(1).0;
        let goals = if written_bytes - before.written_bytes > BUSY_BYTES_PER_S * elapsed_ms / 1000 {
            [join_holes(STRANDED_DIVISOR_BUSY), None]
        } else {
            [join_holes(STRANDED_DIVISOR), empty_segments]
        };
        let is_promising =
            |goal: &Goal| !self.failed_rounds.iter().any(|last| last.would_fail_again(*goal, now));
        let goal = goals.into_iter().flatten().find(is_promising)?;
        self.next_step_at = now + STEP_PAUSE;
        Some(goal)
    }

    fn survey(&mut self, mut survey: Box<Survey>, cx: &mut Context) -> Phase {
        self.next_step_at = cx.now + STEP_PAUSE;
        if !survey.advance(&cx.store.alloc) {
            return Phase::Surveying(survey);
        }
        let goal = survey.goal();
        let Some(Plan { victims, destinations, live_blocks: live }) = survey.plan() else {
            self.record_failed_round(goal, cx.now);
            self.next_step_at = cx.now + SAMPLE_INTERVAL;
            return Phase::Idle;
        };
        cx.store.alloc.set_victims(victims);
        Phase::Scanning(Round {
            goal,
            destinations,
            victim_runs: VictimRuns::default(),
            live_blocks: live,
            moved_blocks: 0,
        })
    }

    fn record_failed_round(&mut self, goal: Goal, at: Time) {
        self.failed_rounds.retain(|last| std::mem::discriminant(&last.goal) != std::mem::discriminant(&goal));
        self.failed_rounds.push(FailedRound { goal, at });
    }

    /// The next data to move, and the blocks that were allocated for it. `None` ends the moves of the round.
    pub(super) fn next_runs(&mut self, chunks: &Chunks, cx: &mut Context) -> Option<(Vec<LiveRun>, Blocks)> {
        let Phase::Moving(round) = &mut self.phase else { return None };
        let runs = round.next_runs(chunks, cx);
        if runs.is_none() {
            let Round { goal, live_blocks: live, moved_blocks: moved, .. } = *round;
            if moved * 2 < live {
                self.record_failed_round(goal, cx.now);
            }
            self.phase = Phase::Freeing;
        }
        runs
    }

    /// Accounts for blocks that were moved and that the index now refers to.
    pub(super) fn on_moved(&mut self, blocks: u32, cx: &mut Context) {
        let bytes = u64::from(blocks) * BLOCK_BYTES as u64;
        cx.counters.compacted_bytes += bytes;
        self.vacated_bytes += bytes;
        if let Phase::Moving(round) = &mut self.phase {
            round.moved_blocks += u64::from(blocks);
        }
    }
}
