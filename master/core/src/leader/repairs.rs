//! The schedule of repairs: finds chunks with missing or dead replicas, those with the fewest live ones first, starts
//! attempts to add replicas, and ends attempts that take too long. Only the attempts are in the masters' log; a new
//! leader finds the rest by examining the replica sets.
//!
//! The caller goes through these steps in each round: `find`, `list`, `end_late_attempts`, `next_move`, and then `next`
//! until there is nothing more to do.

use super::StripNews;
use super::repair_step::{KnownStores, Step, next_step};
use crate::{Chunk, Command, Metadata, Repair, RepairCursor, Reply};
use common::limits::{COPIES_TO_STORE_MAX, DEAD_MS, REPAIR_ATTEMPT_MS};
use common::wire::chunk_master::StoreReply;
use common::wire::client_master::{REPAIR_ITEMS_MAX, RepairItem};
use common::{ChunkHandle, Span, StoreId, Time};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of chunks that a search finds.
const FOUND_MAX: usize = 4096;
/// How often the chunks in need of repair are listed, if there are many.
const LIST_EVERY: Span = Span::from_ms(1000);
/// Maximum number of chunks that are remembered as in need of repair. The others are found again later.
const QUEUE_MAX: usize = 65_536;
/// Maximum number of attempts in progress: this many per store in service, which is half of what a single
/// store accepts, but at least `UNDER_WAY_MIN`.
const UNDER_WAY_PER_STORE: usize = COPIES_TO_STORE_MAX / 2;
const UNDER_WAY_MIN: usize = 64;
/// Maximum number of chunks that are considered in one round, and of commands that it proposes. These
/// limits leave time for the other background tasks.
const CONSIDERED_MAX: usize = 1024;
const PROPOSALS_MAX: usize = 64;
/// Number of chunks among which one to move for balance is searched at a time. It is small because the search
/// computes a placement for each chunk.
const MOVE_LOOK_AT: usize = 256;
/// The same for a chunk to spread over more racks. Most chunks are excluded by their replica set alone, which
/// is fast.
const SPREAD_LOOK_AT: usize = 16_384;
/// Minimum time between two searches for a chunk to move, and so between the starts of two moves.
const MOVE_EVERY: Span = Span::from_ms(500);

/// The times of repairs. The simulator uses shorter ones than the masters.
#[derive(Clone, Copy, Debug)]
pub struct RepairTimes {
    /// The replicas of a store that has been down for longer are replaced.
    pub dead_after: Span,
    /// The same for strips, as long as their chunk would survive another loss.
    pub strips_dead_after: Span,
    /// An attempt that takes longer is ended. So is a move that no store has begun to copy within this time.
    pub attempt: Span,
    /// After a search that has found nothing, the next one begins after this time, or when another store counts
    /// as dead. It examines all replica sets.
    pub search_every: Span,
    /// A chunk that could not be repaired is considered again after this time.
    pub again: Span,
    /// The same if it only has to wait until other copies end: most chunks are small, and copied quickly.
    pub again_busy: Span,
}

impl Default for RepairTimes {
    fn default() -> Self {
        RepairTimes {
            dead_after: Span::from_ms(DEAD_MS),
            strips_dead_after: Span::from_ms(600_000),
            attempt: Span::from_ms(REPAIR_ATTEMPT_MS),
            search_every: Span::from_ms(200),
            again: Span::from_ms(1000),
            again_busy: Span::from_ms(50),
        }
    }
}

/// The leader's knowledge about repairs. It is not in the log, and a new leader starts without it.
#[derive(Clone, Debug, Default)]
pub struct Repairs {
    /// The times that apply.
    pub times: RepairTimes,
    /// The position at which the search continues.
    cursor: RepairCursor,
    /// When the last search ended, if it has found nothing.
    found_nothing: Option<Time>,
    /// Stores that are down, and since when this leader has known it.
    down_since: BTreeMap<StoreId, Time>,
    stores: KnownStores,
    /// The chunks that wait for repair, each with its turn (`Metadata::chunks_to_repair`).
    queue: BTreeSet<QueuedChunk>,
    /// The last chunk that was examined for balance, and when.
    balance: (ChunkHandle, Option<Time>),
    /// The last chunk that was examined for the spread over racks.
    spread: ChunkHandle,
    /// Chunks that are to be moved, but that no store copies yet, and since when.
    idle_moves: BTreeMap<ChunkHandle, Time>,
    /// The attempts in progress, and when this leader first saw them.
    began: BTreeMap<(ChunkHandle, u64), Time>,
    /// Chunks that could not be repaired, and when to consider them again.
    later: BTreeMap<ChunkHandle, Time>,
    /// Chunks in need of repair.
    under_replicated: BTreeMap<ChunkHandle, Waiting>,
    /// When these were last examined again, and listed for administrators.
    listed: Option<Time>,
    round: Round,
}

/// The work that is left in a round.
#[derive(Clone, Copy, Debug, Default)]
struct Round {
    /// Number of chunks that may still be considered.
    considers: usize,
    /// Number of commands that may still be proposed.
    proposes: usize,
    /// Maximum number of attempts in progress.
    under_way_max: usize,
}

/// A chunk that waits for repair, after its turn.
pub type QueuedChunk = (usize, ChunkHandle);

/// A chunk in need of repair.
#[derive(Clone, Debug)]
struct Waiting {
    /// When this leader first saw that.
    since: Time,
    /// Its turn; `usize::MAX` if it has no live replica.
    turn: usize,
    /// The reason why the repair waits; empty if it does not.
    why: &'static str,
}

/// The next step in a round of repairs.
#[derive(Clone, Debug, PartialEq)]
pub enum NextRepair {
    /// Propose this for a chunk, and pass on the reply to `Repairs::on_reply`.
    Propose(QueuedChunk, Command),
    /// A chunk needs nothing now, or has to wait. Ask for the next one.
    Skip,
    /// The round is over.
    Nothing,
}

/// Maximum number of attempts in progress, with this many stores in service.
fn under_way_max(stores: usize) -> usize {
    (stores * UNDER_WAY_PER_STORE).max(UNDER_WAY_MIN)
}

impl Repairs {
    /// Begins a round: finds the next chunks in need of repair, and determines which stores count as dead. Those are
    /// the ones that have been down for a while without being in maintenance, and those that are declared lost.
    /// `clock_ns` is the log's time.
    pub fn find(&mut self, now: Time, clock_ns: u64, state: &Metadata) {
        let in_service = state.all_stores().filter(|(_, store)| store.session().is_some()).count();
        self.round = Round {
            considers: CONSIDERED_MAX,
            proposes: PROPOSALS_MAX,
            under_way_max: under_way_max(in_service),
        };
        let down: BTreeSet<StoreId> =
            state.all_stores().filter(|(_, s)| s.session().is_none()).map(|(id, _)| id).collect();
        self.down_since.retain(|id, _| down.contains(id));
        for id in down {
            self.down_since.entry(id).or_insert(now);
        }
        let down_for = |span: Span| -> BTreeSet<StoreId> {
            let is_over = |(id, since): &(&StoreId, &Time)| {
                now.since(**since) > span && !state.stores.is_maintained(**id, clock_ns)
            };
            self.down_since
                .iter()
                .filter(is_over)
                .map(|(id, _)| *id)
                .chain(state.stores.declared_lost())
                .collect()
        };
        let dead = down_for(self.times.dead_after);
        self.stores.long_dead = down_for(self.times.strips_dead_after);
        self.later.retain(|_, until| now < *until);
        if dead != self.stores.dead {
            // Other chunks may be more urgent now.
            self.cursor = RepairCursor::default();
            self.stores.dead = dead;
        } else if self.found_nothing.is_some_and(|at| now.since(at) < self.times.search_every) {
            return;
        }
        let (found, next) =
            state.chunks_to_repair(self.cursor, FOUND_MAX, &|id| self.stores.dead.contains(&id));
        self.found_nothing = found.is_empty().then_some(now);
        let mut is_full = false;
        for (turn, handle) in found {
            if let Some(waiting) = self.under_replicated.get_mut(&handle) {
                waiting.turn = turn;
            } else if self.under_replicated.len() < QUEUE_MAX {
                self.under_replicated.insert(handle, Waiting { since: now, turn, why: "" });
            }
            if state.repair(handle).is_none() && !self.later.contains_key(&handle) {
                is_full |= !self.enqueue((turn, handle));
            }
        }
        if !is_full {
            self.cursor = next.unwrap_or_default();
        }
    }

    /// Learns which stores can get strips, and which chunks have to wait.
    pub fn on_news(&mut self, news: &StripNews) {
        self.stores.able.clone_from(&news.able);
        self.stores.paused.clone_from(&news.paused);
        self.stores.damaged.clone_from(&news.damaged);
    }

    /// Adds a chunk to the queue. If that is full, the chunk replaces one whose turn comes later. Returns
    /// whether it is in the queue.
    fn enqueue(&mut self, chunk: QueuedChunk) -> bool {
        if self.queue.len() >= QUEUE_MAX && !self.queue.contains(&chunk) {
            if self.queue.last().is_some_and(|last| *last < chunk) {
                return false;
            }
            self.queue.pop_last();
        }
        self.queue.insert(chunk);
        true
    }

    /// Forgets chunks that need no repair any more, and lists the others for administrators, with their number. With
    /// many chunks this takes tens of milliseconds, in which the caller does nothing else, so it is not done in each
    /// round: then the result is `None`.
    pub fn list(&mut self, now: Time, state: &Metadata) -> Option<(Vec<RepairItem>, u64)> {
        let is_recent = self.listed.is_some_and(|at| now.since(at) < LIST_EVERY);
        if is_recent && self.under_replicated.len() > FOUND_MAX {
            return None;
        }
        self.listed = Some(now);
        let dead = &self.stores.dead;
        self.under_replicated.retain(|handle, _| state.is_to_repair(*handle, &|id| dead.contains(&id)));
        Some(self.items(now, state))
    }

    fn items(&self, now: Time, state: &Metadata) -> (Vec<RepairItem>, u64) {
        let live_of = |chunk: &Chunk| state.chunks.holders(chunk).live(|id| state.stores.is_up(id));
        let live = |handle| state.chunk(handle).map_or(0, live_of) as u8;
        let waiting = self.under_replicated.iter();
        let mut waiting: Vec<_> =
            waiting.map(|(handle, w)| (live(*handle), *handle, w.since, w.why)).collect();
        let count = waiting.len() as u64;
        waiting.sort_unstable();
        waiting.truncate(REPAIR_ITEMS_MAX);
        let item = |(live, handle, since, why): (u8, ChunkHandle, Time, &str)| RepairItem {
            handle,
            live,
            want: state.chunk(handle).map_or(0, |chunk| state.chunks.holders(chunk).want() as u8),
            target: state.repair(handle).map(|r| r.target).or_else(|| state.jobs.get(&handle)?.rebuilder()),
            ms: now.since(since).0 / 1_000_000,
            why: why.into(),
        };
        (waiting.into_iter().map(item).collect(), count)
    }

    /// Commands that end the attempts that have taken too long, or whose source or target is down.
    pub fn end_late_attempts(&mut self, now: Time, state: &Metadata) -> Vec<Command> {
        let attempts: BTreeSet<(ChunkHandle, u64)> =
            state.repairs().map(|(handle, repair)| (handle, repair.attempt)).collect();
        self.began.retain(|attempt, _| attempts.contains(attempt));
        let is_over = |(handle, repair): &(ChunkHandle, Repair)| {
            let began = *self.began.entry((*handle, repair.attempt)).or_insert(now);
            let has_source = state.chunk(*handle).is_some_and(|chunk| state.stores.is_up(chunk.primary));
            !has_source || !state.stores.is_up(repair.target) || now.since(began) > self.times.attempt
        };
        let over = state.repairs().filter(is_over);
        over.map(|(handle, repair)| Command::EndRepair { handle, attempt: repair.attempt }).collect()
    }

    /// The next move of a chunk for spread or balance, if one is due and no chunk needs repair. A move that
    /// no store has begun to copy within the time of an attempt is ended.
    pub fn next_move(&mut self, now: Time, state: &Metadata) -> Option<Command> {
        let (after, last) = self.balance;
        if last.is_some_and(|last| now.since(last) < MOVE_EVERY) {
            return None;
        }
        let idle: BTreeSet<ChunkHandle> =
            state.moving().map(|(handle, _)| handle).filter(|h| state.repair(*h).is_none()).collect();
        self.idle_moves.retain(|handle, _| idle.contains(handle));
        for handle in idle {
            if now.since(*self.idle_moves.entry(handle).or_insert(now)) > self.times.attempt {
                return Some(Command::EndMove { handle });
            }
        }
        // Repair goes first, but chunks without a live replica may wait for ever. Chunks that are being moved
        // are in `under_replicated`, too.
        let is_moved = |handle| state.moving().any(|(moved, _)| moved == handle);
        let mut waiting = self.under_replicated.iter();
        let is_rebuilding = state.jobs.values().any(|job| job.rebuilder().is_some());
        if is_rebuilding || waiting.any(|(handle, waiting)| waiting.turn != usize::MAX && !is_moved(*handle))
        {
            return None;
        }
        let (command, next) = state.wanted_spread(self.spread, SPREAD_LOOK_AT);
        self.spread = next;
        if command.is_some() {
            self.balance.1 = Some(now);
            return command;
        }
        let (command, next) = state.wanted_move(after, MOVE_LOOK_AT);
        self.balance = (next, Some(now));
        command
    }

    /// Considers the next chunk in the queue. `salt` decides between equally good stores.
    pub fn next(&mut self, now: Time, state: &Metadata, salt: u64) -> NextRepair {
        let Round { considers, proposes, under_way_max } = self.round;
        if considers == 0 || proposes == 0 || state.repairs.tables().repairs.len() >= under_way_max {
            return NextRepair::Nothing;
        }
        let Some(chunk) = self.queue.pop_first() else { return NextRepair::Nothing };
        self.round.considers -= 1;
        match next_step(state, chunk.1, &self.stores, salt) {
            Step::Propose(command) => {
                self.round.proposes -= 1;
                return NextRepair::Propose(chunk, command);
            }
            Step::Wait(why) => self.wait(chunk.1, now + self.times.again, why),
            Step::Busy(why) => self.wait(chunk.1, now + self.times.again_busy, why),
            Step::Well => _ = self.under_replicated.remove(&chunk.1),
        }
        NextRepair::Skip
    }

    /// The masters have replied to the command that was proposed for a chunk.
    pub fn on_reply(&mut self, now: Time, chunk: QueuedChunk, reply: &Reply) {
        match reply {
            Reply::Store(StoreReply::Refused { refusal, .. }) => {
                self.wait(chunk.1, now + self.times.again, refusal.code.text());
            }
            // Dead replicas have left the chunk. It gets a new one at once: the search may come back to it only after
            // millions of others.
            Reply::Store(StoreReply::Config(_)) => _ = self.queue.insert(chunk),
            _ => {
                if let Some(waiting) = self.under_replicated.get_mut(&chunk.1) {
                    waiting.why = "";
                }
            }
        }
    }

    /// Considers a chunk again at this time.
    fn wait(&mut self, handle: ChunkHandle, until: Time, why: &'static str) {
        self.later.insert(handle, until);
        if let Some(waiting) = self.under_replicated.get_mut(&handle) {
            waiting.why = why;
        }
    }
}
