//! Chooses the victims of a round of compaction, and the destinations for their data.
//!
//! Victims are the windows with the least data for each block in holes, or the emptiest segments. Their data
//! goes into large holes first: that uses up holes without moving anything else. The rest is packed into long
//! runs. Small holes would cut the data into many extents, so they serve only a store that has too few long
//! runs to begin with.

use crate::store::Store;
use crate::store::alloc::{Alloc, Blocks, LONG_RUN_BLOCKS, PIECE_BLOCKS, WINDOW_BLOCKS, Window};
use crate::upkeep::mover::MOVED_BYTES_MAX;
use common::limits::BLOCK_BYTES;
use std::collections::{BTreeSet, VecDeque};

const BLOCK: u64 = BLOCK_BYTES as u64;
const MOVED_BLOCKS_MAX: u64 = MOVED_BYTES_MAX / BLOCK;
/// A window is no victim if it has more than this many blocks of data for each block in holes.
const LIVE_PER_HOLE_MAX: u64 = 15;
/// A segment can be a victim if at most a quarter of it is in use.
const SPARSE_SEGMENT_DIVISOR: u64 = 4;
/// A round uses at most half of the long runs, and half of all free space. Clients keep the rest.
const FREE_SPACE_DIVISOR: u64 = 2;
/// With fewer blocks than this in long runs, a round may fill small holes. Such a round moves at most this
/// many blocks.
const LOW_SPACE_BLOCKS: u64 = 4 * WINDOW_BLOCKS as u64;
/// Number of the best victims that a survey remembers.
const CANDIDATES_MAX: usize = 1024;
/// Work limit of one survey step, in runs plus windows. A step always finishes its current segment.
const SURVEY_STEP_ITEMS: usize = 4096;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Goal {
    /// Make this many of the stranded bytes usable.
    JoinHoles { stranded: u64, bytes: u64 },
    /// Empty this many segments, so that they can give their space back.
    EmptySegments(u32),
    /// Empty one window, whatever that gains.
    AnyWindow,
}

/// Consecutive windows that could be emptied. The cheapest sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    cost: u64,
    first: Window,
    last: Window,
    live_blocks: u64,
    hole_blocks: u64,
}

/// Free runs of one kind, in order. None crosses the border of a window.
#[derive(Clone, Debug, Default)]
struct Destinations {
    runs: Vec<Blocks>,
    blocks: u64,
}

impl Destinations {
    /// Adds a run, up to four times `needed_max` blocks. The margin covers runs that turn out to lie in
    /// victims.
    fn add(&mut self, run: Blocks, needed_max: u64) {
        if self.blocks < 4 * needed_max {
            self.runs.push(run);
            self.blocks += u64::from(run.count);
        }
    }

    fn blocks_in(&self, victim: &Candidate) -> u64 {
        let first = self.runs.partition_point(|run| run.window() < victim.first);
        let inside = self.runs[first..].iter().take_while(|run| run.window() <= victim.last);
        inside.map(|run| u64::from(run.count)).sum()
    }
}

pub(super) struct Plan {
    pub victims: BTreeSet<Window>,
    /// Free runs outside the victims, in the order in which they are to be filled.
    pub destinations: VecDeque<Blocks>,
    pub live_blocks: u64,
}

/// A walk over all free runs, a few segments in each step. The store changes meanwhile, so its numbers are
/// estimates.
#[derive(Clone, Debug)]
pub(super) struct Survey {
    goal: Goal,
    next_segment: u32,
    /// Blocks in long runs that new data may take, and all blocks that it may take.
    long_run_blocks: u64,
    free_blocks: u64,
    candidates: BTreeSet<Candidate>,
    small_holes: Destinations,
    large_holes: Destinations,
    long_runs: Destinations,
}

impl Survey {
    pub fn new(goal: Goal, store: &Store) -> Survey {
        Survey {
            goal,
            next_segment: 0,
            long_run_blocks: store.usable_bytes() / BLOCK,
            free_blocks: store.unreserved_bytes() / BLOCK,
            candidates: BTreeSet::new(),
            small_holes: Destinations::default(),
            large_holes: Destinations::default(),
            long_runs: Destinations::default(),
        }
    }

    pub fn goal(&self) -> Goal {
        self.goal
    }

    /// Examines the next segments. Returns true when it has seen all.
    pub fn advance(&mut self, alloc: &Alloc) -> bool {
        let mut seen = 0;
        while seen < SURVEY_STEP_ITEMS && self.next_segment < alloc.segments() {
            let segment = self.next_segment;
            self.next_segment += 1;
            // Do not use an empty segment as a destination, or it could not be released.
            let is_spared = matches!(self.goal, Goal::EmptySegments(_)) && alloc.is_segment_empty(segment);
            if alloc.is_present(segment) && !is_spared {
                seen += self.examine_segment(alloc.data_area(segment), alloc);
            }
        }
        self.next_segment >= alloc.segments()
    }

    /// Notes the candidates and destinations among the data blocks of a segment. Returns the number of runs
    /// and windows.
    fn examine_segment(&mut self, all: Blocks, alloc: &Alloc) -> usize {
        let in_use = |part: Blocks| {
            let window = part.window();
            Candidate { cost: 0, first: window, last: window, live_blocks: part.count.into(), hole_blocks: 0 }
        };
        let mut windows: Vec<Candidate> = all.by_window().map(in_use).collect();

        let mut seen = windows.len();
        let first = all.window();
        for run in alloc.free_within(all) {
            seen += 1;
            for part in run.by_window() {
                let window = &mut windows[(part.window().number - first.number) as usize];
                window.live_blocks -= u64::from(part.count);
                window.hole_blocks += if alloc.is_hole(run) { u64::from(part.count) } else { 0 };
                match run.count {
                    LONG_RUN_BLOCKS.. => self.long_runs.add(part, MOVED_BLOCKS_MAX),
                    _ if !alloc.is_hole(run) => {}
                    PIECE_BLOCKS.. => self.large_holes.add(part, MOVED_BLOCKS_MAX),
                    _ => self.small_holes.add(part, LOW_SPACE_BLOCKS),
                }
            }
        }

        if let Goal::EmptySegments(_) = self.goal {
            let live: u64 = windows.iter().map(|window| window.live_blocks).sum();
            let last = windows.last().map_or(first, |window| window.last);
            if live * SPARSE_SEGMENT_DIVISOR <= all.count.into() {
                self.add_candidate(Candidate { cost: live, first, last, live_blocks: live, hole_blocks: 0 });
            }
            return seen;
        }

        for window in windows.into_iter().filter(|window| window.live_blocks > 0) {
            if window.live_blocks <= window.hole_blocks * LIVE_PER_HOLE_MAX || self.goal == Goal::AnyWindow {
                self.add_candidate(Candidate {
                    cost: window.live_blocks * 1000 / (window.hole_blocks + 1),
                    ..window
                });
            }
        }
        seen
    }

    fn add_candidate(&mut self, candidate: Candidate) {
        self.candidates.insert(candidate);
        if self.candidates.len() > CANDIDATES_MAX {
            self.candidates.pop_last();
        }
    }

    /// The victims and destinations. `None` if no round would gain enough.
    pub fn plan(&self) -> Option<Plan> {
        let small = &self.small_holes;
        let large = &self.large_holes;
        match self.goal {
            Goal::JoinHoles { .. } if self.long_run_blocks < LOW_SPACE_BLOCKS => self
                .choose_victims(&[large], MOVED_BLOCKS_MAX)
                .or_else(|| self.choose_victims(&[large, small], LOW_SPACE_BLOCKS)),
            Goal::JoinHoles { .. } | Goal::EmptySegments(_) => {
                self.choose_victims(&[large], MOVED_BLOCKS_MAX)
            }
            Goal::AnyWindow => self.choose_victims(&[large, small], MOVED_BLOCKS_MAX),
        }
    }

    /// Takes the cheapest candidates whose data fits into these holes and the long runs, up to `moved_max`
    /// blocks.
    fn choose_victims(&self, holes: &[&Destinations], moved_max: u64) -> Option<Plan> {
        let mut in_holes: u64 = holes.iter().map(|kind| kind.blocks).sum();
        let mut in_long_runs = self.long_runs.blocks;
        let mut victims = BTreeSet::new();
        let mut chosen = 0;
        let mut live: u64 = 0;
        let mut joined: u64 = 0;

        for victim in &self.candidates {
            let holes_left = in_holes - holes.iter().map(|kind| kind.blocks_in(victim)).sum::<u64>();
            let long_runs_left = in_long_runs - self.long_runs.blocks_in(victim);
            let space = holes_left + long_runs_left.min(self.long_run_blocks / FREE_SPACE_DIVISOR);
            if live + victim.live_blocks > space.min(self.free_blocks / FREE_SPACE_DIVISOR).min(moved_max) {
                continue;
            }

            in_holes = holes_left;
            in_long_runs = long_runs_left;
            chosen += 1;
            live += victim.live_blocks;
            joined += victim.hole_blocks;
            let numbers = victim.first.number..=victim.last.number;
            victims.extend(numbers.map(|number| Window { number, ..victim.first }));

            let is_enough = match self.goal {
                Goal::JoinHoles { bytes, .. } => joined + live.min(in_holes) >= bytes / BLOCK,
                Goal::EmptySegments(count) => chosen >= count,
                Goal::AnyWindow => true,
            };
            if is_enough {
                break;
            }
        }

        // The rest of the last long run can become a hole. A round must gain more than that, or rounds might
        // never end.
        let gains = joined + live.min(in_holes) >= LONG_RUN_BLOCKS.into();
        if chosen == 0 || matches!(self.goal, Goal::JoinHoles { .. }) && !gains {
            return None;
        }

        let runs = holes.iter().flat_map(|kind| &kind.runs).chain(&self.long_runs.runs);
        let destinations = runs.filter(|run| !victims.contains(&run.window())).copied().collect();
        Some(Plan { victims, destinations, live_blocks: live })
    }
}
