//! The schedule of the planner's steps: keeps a queue of the chunks with flaws, the most urgent first,
//! proposes their steps, and ends attempts without progress. Only the attempts are in the masters' log; a
//! new leader rebuilds the rest.
//!
//! The caller goes through these steps in each round: `begin_round`, `list`, `end_late_attempts`, and then
//! `next` until there is nothing more to do.

use super::StoreObservations;
use super::copy_progress::AttemptProgress;
use crate::planner::{
    BlockReason, Flaw, KnownStores, PendingRepair, Plan, Planner, RepairCursor, StoreView, Traffic,
};
use crate::{Chunk, Command, Metadata, RepairAttempt, Reply};
use common::limits::{COPIES_TO_STORE_MAX, DEAD_MS, REPAIR_ATTEMPT_MS};
use common::wire::chunk_master::StoreReply;
use common::wire::client_master::{REPAIR_ITEMS_MAX, RepairItem};
use common::{ChunkHandle, Span, StoreId, Time};
use std::collections::{BTreeMap, BTreeSet};

const FOUND_CHUNKS_MAX: usize = 4096;
/// How often the chunks in need of repair are listed, if there are many.
const LIST_FLAWS_EVERY: Span = Span::from_ms(1000);
/// Maximum number of chunks that are remembered as in need of repair. The others are found again later.
const QUEUE_MAX: usize = 65_536;
/// Maximum number of attempts in progress: this many per store in service, which is half of what a single
/// store accepts, but at least `ATTEMPTS_LIMIT_MIN`.
const ATTEMPTS_PER_STORE: usize = COPIES_TO_STORE_MAX / 2;
const ATTEMPTS_LIMIT_MIN: usize = 64;
/// Maximum number of chunks that are considered in one round, and of commands that it proposes. These
/// limits leave time for the other background tasks.
const ROUND_CHUNKS_MAX: usize = 1024;
const PROPOSALS_MAX: usize = 64;
/// Number of chunks that the walk over all chunks examines at a time.
const WALK_CHUNKS_MAX: usize = 4096;
/// Bounds the work of one step of the walk: chunks found times stores, since planning each chunk examines all
/// stores.
const WALK_WORK_MAX: usize = 1 << 16;
/// With up to this many stores, the planner rebuilds its `StoreView` after each step, and so notices finished
/// copies at once. With more stores, that would cost far more than the step, so it rebuilds once per round.
const FRESH_VIEW_STORES_MAX: usize = 64;
/// Time between two steps of the walk, unless the last one has led to moves.
const WALK_EVERY: Span = Span::from_ms(500);

/// Timeouts and intervals of repairs. The simulator uses shorter ones than the masters.
#[derive(Clone, Copy, Debug)]
pub struct RepairTimes {
    /// The replicas of a store that has been down for longer are replaced.
    pub dead_after: Span,
    /// Like `dead_after`, for strips whose chunk would survive another loss.
    pub strips_dead_after: Span,
    /// An attempt ends after this time without progress. So does a move that no store has begun to copy.
    pub attempt_timeout: Span,
    /// The pause after a search that found nothing, since each search examines all replica sets. A change of
    /// the dead stores ends the pause.
    pub search_every: Span,
    /// A chunk that could not be repaired is considered again after this time.
    pub retry_delay: Span,
    /// The shorter retry delay for a chunk that only waits for other copies: most chunks are small, and
    /// copied quickly.
    pub retry_when_busy: Span,
}

impl Default for RepairTimes {
    fn default() -> Self {
        RepairTimes {
            dead_after: Span::from_ms(DEAD_MS),
            strips_dead_after: Span::from_ms(600_000),
            attempt_timeout: Span::from_ms(REPAIR_ATTEMPT_MS),
            search_every: Span::from_ms(200),
            retry_delay: Span::from_ms(1000),
            retry_when_busy: Span::from_ms(50),
        }
    }
}

/// The leader's knowledge about repairs. It is not in the log, and a new leader starts without it.
#[derive(Clone, Debug, Default)]
pub struct Repairs {
    pub times: RepairTimes,
    cursor: RepairCursor,
    /// When the last search ended, if it has found nothing.
    empty_search_at: Option<Time>,
    /// Stores that are down, and since when this leader has known it.
    down_since: BTreeMap<StoreId, Time>,
    stores: WatchedStores,
    /// The chunks with urgent flaws.
    queue: BTreeSet<QueuedChunk>,
    walk: ChunkWalk,
    /// Chunks that are marked to be moved, but that no store copies yet, and since when.
    idle_moves: BTreeMap<ChunkHandle, Time>,
    attempts: BTreeMap<(ChunkHandle, u64), AttemptProgress>,
    /// What stores have received since the last round.
    copied_bytes: BTreeMap<StoreId, u64>,
    /// Chunks that could not be repaired, and when to consider them again.
    retry_at: BTreeMap<ChunkHandle, Time>,
    /// The flawed chunks, for `cairn admin repair`.
    flawed: BTreeMap<ChunkHandle, FlawedChunk>,
    /// When `flawed` was last rechecked and listed.
    listed_at: Option<Time>,
    round: RoundBudget,
}

/// The planner's view of the stores, which is made when it is needed.
#[derive(Clone, Debug, Default)]
struct WatchedStores {
    known: KnownStores,
    traffic: Traffic,
    view: Option<StoreView>,
    /// The chunk of the last step, if `traffic` and `view` lack that step.
    last_step: Option<ChunkHandle>,
    /// The stores that would count as dead without their maintenance.
    in_maintenance: BTreeSet<StoreId>,
    /// The chunks with blocked writers. For these, the stores in maintenance do count as dead.
    blocked_chunks: BTreeSet<ChunkHandle>,
}

impl WatchedStores {
    /// Takes note of the last step. It may have begun a copy, which can end before the next round.
    fn follow_last_step(&mut self, now: Time, state: &Metadata) {
        let Some(handle) = self.last_step.take() else { return };
        match &mut self.view {
            Some(view) if state.storage().stores().len() > FRESH_VIEW_STORES_MAX => {
                view.add_transfer(state, &mut self.traffic, handle)
            }
            _ => {
                self.view = None;
                self.traffic.observe(now, state);
            }
        }
    }

    fn planner<'a>(&'a mut self, state: &'a Metadata) -> Planner<'a> {
        self.view.take_if(|view| !view.is_current(state));
        let view = self.view.get_or_insert_with(|| StoreView::new(state, &self.known, &self.traffic));
        Planner::new(state, view)
    }

    fn plan(&mut self, state: &Metadata, handle: ChunkHandle, salt: u64) -> Plan {
        if !self.blocked_chunks.contains(&handle) {
            return self.planner(state).plan(handle, salt);
        }
        let known = KnownStores { dead: &self.known.dead | &self.in_maintenance, ..self.known.clone() };
        Planner::new(state, &StoreView::new(state, &known, &self.traffic)).plan(handle, salt)
    }
}

/// The background scan of all chunks for flaws that are not urgent.
#[derive(Clone, Debug, Default)]
struct ChunkWalk {
    /// The last chunk that was examined.
    cursor: ChunkHandle,
    /// When the next batch of chunks is examined.
    due: Time,
    /// The scan starts no copies before this time, since urgent repairs need the disks.
    paused_until: Time,
    /// The chunks that were found and not considered yet, the most urgent last.
    found: Vec<QueuedChunk>,
}

#[derive(Clone, Copy, Debug, Default)]
struct RoundBudget {
    chunks_left: usize,
    proposals_left: usize,
    attempts_max: usize,
}

/// A chunk in the repair queue, ordered by the urgency of its flaw.
pub type QueuedChunk = (Flaw, ChunkHandle);

#[derive(Clone, Debug)]
struct FlawedChunk {
    /// When this leader first saw the flaw.
    since: Time,
    flaw: Flaw,
    /// Why the repair is blocked. A copy that is in progress does not count as a reason.
    blocked_by: Option<BlockReason>,
}

#[derive(Clone, Debug, PartialEq)]
pub enum NextRepair {
    /// Propose this for a chunk, and pass on the reply to `Repairs::on_reply`.
    Propose(QueuedChunk, Command),
    /// A chunk needs nothing now, or has to wait. Ask for the next one.
    Skip,
    /// The round is over.
    RoundOver,
}

/// Maximum number of attempts in progress, with this many stores in service.
fn attempts_max(stores: usize) -> usize {
    (stores * ATTEMPTS_PER_STORE).max(ATTEMPTS_LIMIT_MIN)
}

impl Repairs {
    /// Begins a round: finds the next chunks in need of repair, and determines which stores count as dead.
    /// Those are the ones that have been down for a while without being in maintenance, and those that are
    /// declared lost. `clock_ns` is the log's time.
    pub fn begin_round(&mut self, now: Time, clock_ns: u64, state: &Metadata) {
        let storage = state.storage();
        let in_service = storage.all_stores().filter(|(_, store)| store.session().is_some()).count();
        self.round = RoundBudget {
            chunks_left: ROUND_CHUNKS_MAX,
            proposals_left: PROPOSALS_MAX,
            attempts_max: attempts_max(in_service),
        };

        let down: BTreeSet<StoreId> =
            storage.all_stores().filter(|(_, s)| s.session().is_none()).map(|(id, _)| id).collect();
        self.down_since.retain(|id, _| down.contains(id));
        for id in down {
            self.down_since.entry(id).or_insert(now);
        }

        let down_for = |span: Span| -> BTreeSet<StoreId> {
            let is_over = |(id, since): &(&StoreId, &Time)| {
                now.since(**since) > span && !storage.stores().is_in_maintenance(**id, clock_ns)
            };
            self.down_since
                .iter()
                .filter(is_over)
                .map(|(id, _)| *id)
                .chain(storage.stores().declared_lost())
                .collect()
        };
        let dead = down_for(self.times.dead_after);
        self.stores.known.long_dead = down_for(self.times.strips_dead_after);

        self.stores.traffic.observe(now, state);
        self.stores.view = None;
        self.retry_at.retain(|_, until| now < *until);
        let long_down =
            self.down_since.iter().filter(|(_, since)| now.since(**since) > self.times.dead_after);
        self.stores.in_maintenance = long_down.map(|(id, _)| *id).filter(|id| !dead.contains(id)).collect();
        self.enqueue_blocked(state);

        if dead != self.stores.known.dead {
            // Restart the search, since other chunks may be more urgent now.
            self.cursor = RepairCursor::default();
            self.empty_search_at = None;
            self.stores.known.dead = dead;
        }

        if self.empty_search_at.is_none_or(|at| now.since(at) >= self.times.search_every) {
            self.search(now, state);
        }

        if self.walk.found.is_empty() && now >= self.walk.due.max(self.walk.paused_until) {
            let most = WALK_WORK_MAX / storage.stores().len().max(WALK_WORK_MAX / ROUND_CHUNKS_MAX);
            (self.walk.found, self.walk.cursor) =
                self.stores.planner(state).walk_chunks(self.walk.cursor, WALK_CHUNKS_MAX, most);
            self.walk.found.reverse();
            self.walk.due = now + WALK_EVERY;
        }
    }

    /// Queues the chunks whose writers are blocked by a store in maintenance. A maintenance avoids copies,
    /// but must not stall writes.
    fn enqueue_blocked(&mut self, state: &Metadata) {
        let storage = state.storage();
        let WatchedStores { in_maintenance, blocked_chunks: awaited, .. } = &mut self.stores;
        let is_in_maintenance = |chunk: &Chunk| {
            storage.chunks().holders(chunk).replicas().iter().any(|id| in_maintenance.contains(id))
        };
        awaited.retain(|handle| storage.chunk(*handle).is_some_and(is_in_maintenance));
        for handle in awaited.clone() {
            if storage.repair(handle).is_none() && !self.retry_at.contains_key(&handle) {
                self.enqueue((Flaw::Missing { live: 1 }, handle));
            }
        }
    }

    fn search(&mut self, now: Time, state: &Metadata) {
        let (found, next) = self.stores.planner(state).find_urgent_flaws(self.cursor, FOUND_CHUNKS_MAX);
        self.empty_search_at = found.is_empty().then_some(now);
        let mut is_full = false;
        for (flaw, handle) in found {
            self.record_flaw(now, flaw, handle);
            if state.storage().repair(handle).is_none() && !self.retry_at.contains_key(&handle) {
                is_full |= !self.enqueue((flaw, handle));
            }
        }
        if !is_full {
            self.cursor = next.unwrap_or_default();
        }
    }

    /// Adds a chunk to the list for administrators. Most of the list's capacity is reserved for urgent flaws.
    fn record_flaw(&mut self, now: Time, flaw: Flaw, handle: ChunkHandle) {
        if let Some(waiting) = self.flawed.get_mut(&handle) {
            waiting.flaw = flaw;
        } else if self.flawed.len() < if flaw.can_wait() { FOUND_CHUNKS_MAX } else { QUEUE_MAX } {
            self.flawed.insert(handle, FlawedChunk { since: now, flaw, blocked_by: None });
        }
    }

    /// Sets the wall clock time, which decides which files are cold.
    pub fn set_wall_clock(&mut self, wall_ns: i64) {
        self.stores.known.now_wall_ns = wall_ns;
    }

    /// Takes the stores' reports for the next round.
    pub fn on_store_observations(&mut self, observed: &StoreObservations) {
        let known = &mut self.stores.known;
        known.strip_capable.clone_from(&observed.strip_capable);
        known.paused_rebuilds.clone_from(&observed.paused_rebuilds);
        known.damaged_chunks.clone_from(&observed.damaged_chunks);
        self.stores.blocked_chunks.clone_from(&observed.blocked_chunks);
        self.copied_bytes.clone_from(&observed.copied_bytes);
    }

    /// Queues a chunk, evicting a less urgent one if the queue is full. Returns whether the chunk is queued.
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

    /// Forgets repaired chunks, and lists the rest for administrators. The count omits chunks that are safe
    /// but cannot move. A long list blocks the caller for tens of milliseconds, so it is built at most once
    /// per `LIST_FLAWS_EVERY`; other calls return `None`.
    pub fn list(&mut self, now: Time, state: &Metadata) -> Option<(Vec<PendingRepair>, u64)> {
        let is_recent = self.listed_at.is_some_and(|at| now.since(at) < LIST_FLAWS_EVERY);
        if is_recent && self.flawed.len() >= FOUND_CHUNKS_MAX {
            return None;
        }
        self.listed_at = Some(now);

        if !self.flawed.is_empty() {
            let planner = self.stores.planner(state);
            self.flawed.retain(|handle, waiting| {
                let is_built =
                    state.storage().jobs().get(handle).is_some_and(|job| job.rebuild_target().is_some());
                let stays = |flaw| match flaw {
                    // The scan finds these chunks again once they can move. Until then, the health report
                    // shows crowded racks.
                    Flaw::Unbalanced | Flaw::Leftover => false,
                    Flaw::Crowded | Flaw::WrongLabel => {
                        waiting.flaw == Flaw::WrongLabel && waiting.blocked_by.is_some()
                    }
                    _ => true,
                };
                is_built
                    || state.storage().repair(*handle).is_some()
                    || planner.flaw(*handle).is_some_and(stays)
            });
        }

        Some(self.items(now, state))
    }

    fn items(&self, now: Time, state: &Metadata) -> (Vec<PendingRepair>, u64) {
        let storage = state.storage();
        let live_of =
            |chunk: &Chunk| storage.chunks().holders(chunk).redundancy(|id| storage.stores().is_up(id));
        let live = |handle| storage.chunk(handle).map_or(0, live_of) as u8;
        let count =
            self.flawed.values().filter(|w| !w.flaw.can_wait() || w.blocked_by.is_none()).count() as u64;
        let mut waiting: Vec<_> =
            self.flawed.iter().map(|(handle, w)| (w.flaw.can_wait(), live(*handle), *handle)).collect();
        waiting.sort_unstable();
        waiting.truncate(REPAIR_ITEMS_MAX);

        let item = |handle: ChunkHandle, live: u8| RepairItem {
            handle,
            live,
            want: storage
                .chunk(handle)
                .map_or(0, |chunk| storage.chunks().holders(chunk).full_redundancy() as u8),
            target: storage
                .repair(handle)
                .map(|r| r.target)
                .or_else(|| storage.jobs().get(&handle)?.rebuild_target()),
            ms: now.since(self.flawed[&handle].since).0 / 1_000_000,
            why: self.flawed[&handle].blocked_by.map_or("", BlockReason::text).into(),
        };
        let pending = waiting.into_iter().map(|(_, live, handle)| PendingRepair {
            item: item(handle, live),
            blocked_by: self.flawed[&handle].blocked_by,
        });
        (pending.collect(), count)
    }

    /// Commands that end the attempts that make no progress, or whose source or target is down, and the
    /// moves that no store has begun to copy in time.
    pub fn end_late_attempts(&mut self, now: Time, state: &Metadata) -> Vec<Command> {
        let storage = state.storage();
        let attempts: BTreeSet<(ChunkHandle, u64)> =
            storage.repairs().map(|(handle, repair)| (handle, repair.attempt)).collect();
        let copied = std::mem::take(&mut self.copied_bytes);
        self.attempts.retain(|attempt, _| attempts.contains(attempt));

        let is_over = |(handle, repair): &(ChunkHandle, RepairAttempt)| {
            let progress =
                self.attempts.entry((*handle, repair.attempt)).or_insert_with(|| AttemptProgress::new(now));
            progress.observe(now, repair.target, &copied);
            let has_source =
                storage.chunk(*handle).is_some_and(|chunk| storage.stores().is_up(chunk.primary));
            !has_source
                || !storage.stores().is_up(repair.target)
                || progress.stalled_for(now) > self.times.attempt_timeout
        };
        let over = storage.repairs().filter(is_over);
        let mut commands: Vec<Command> =
            over.map(|(handle, repair)| Command::EndRepair { handle, attempt: repair.attempt }).collect();

        let idle = storage
            .moving_chunks()
            .map(|(handle, _)| handle)
            .filter(|handle| storage.repair(*handle).is_none());
        let since = |handle| (handle, self.idle_moves.get(&handle).copied().unwrap_or(now));
        self.idle_moves = idle.map(since).collect();
        let late =
            self.idle_moves.iter().filter(|(_, since)| now.since(**since) > self.times.attempt_timeout);
        commands.extend(late.map(|(handle, _)| Command::EndMove { handle: *handle }));
        commands
    }

    /// Considers the next chunk. `salt` decides between equally good stores.
    pub fn next(&mut self, now: Time, state: &Metadata, salt: u64) -> NextRepair {
        self.stores.follow_last_step(now, state);
        let RoundBudget { chunks_left, proposals_left, attempts_max } = self.round;
        if proposals_left == 0 || state.storage().attempts().tables().repairs.len() >= attempts_max {
            return NextRepair::RoundOver;
        }

        let urgent = if chunks_left > 0 { self.queue.pop_first() } else { None };
        // A quarter of the concurrent attempts is reserved for urgent flaws.
        let has_capacity = now >= self.walk.paused_until
            && state.storage().attempts().tables().repairs.len() < attempts_max / 4 * 3;
        let Some((_, handle)) = urgent.or_else(|| self.walk.found.pop_if(|_| has_capacity)) else {
            return NextRepair::RoundOver;
        };
        self.round.chunks_left = chunks_left.saturating_sub(1);

        let (flaw, command) = match self.stores.plan(state, handle, salt) {
            Plan::NoFlaw => {
                self.flawed.remove(&handle);
                return NextRepair::Skip;
            }
            Plan::Step(flaw, step) => (flaw, step.command(state, handle, flaw)),
            Plan::Blocked(flaw, reason) => (flaw, Err(reason)),
        };

        if !matches!(command, Err(reason) if reason != BlockReason::Busy) {
            if flaw.can_wait() || urgent.is_none() {
                self.walk.due = now
            } else {
                self.walk.paused_until = now + self.times.retry_delay
            }
        }

        match command {
            Ok(command) => {
                self.round.proposals_left -= 1;
                self.record_flaw(now, flaw, handle);
                return NextRepair::Propose((flaw, handle), command);
            }
            Err(reason) if urgent.is_some() => {
                let pause =
                    if reason.is_transient() { self.times.retry_when_busy } else { self.times.retry_delay };
                self.postpone(handle, now + pause, reason);
            }
            Err(reason) if flaw == Flaw::WrongLabel && !reason.is_transient() => {
                self.record_flaw(now, flaw, handle);
                self.postpone(handle, now, reason);
            }
            Err(BlockReason::InProgress | BlockReason::Busy) => {}
            Err(_) if flaw >= Flaw::Crowded && flaw != Flaw::Unreadable => _ = self.flawed.remove(&handle),
            // The search finds this urgent flaw, too, and records its reason then.
            Err(_) => {}
        }
        NextRepair::Skip
    }

    /// Handles the reply to the command that was proposed for a chunk.
    pub fn on_reply(&mut self, now: Time, chunk: QueuedChunk, reply: &Reply) {
        self.stores.last_step = Some(chunk.1);
        match reply {
            Reply::Store(StoreReply::Refused { refusal, .. }) => {
                self.postpone(chunk.1, now + self.times.retry_delay, BlockReason::Refused(refusal.code));
            }
            // Dead replicas were removed. Requeue the chunk for its new replica, since the search may reach
            // it again only after millions of other chunks.
            Reply::Store(StoreReply::Config(_)) => _ = self.queue.insert(chunk),
            _ => {
                if let Some(waiting) = self.flawed.get_mut(&chunk.1) {
                    waiting.blocked_by = None;
                }
            }
        }
    }

    /// Postpones a chunk's repair, and records the reason.
    fn postpone(&mut self, handle: ChunkHandle, until: Time, reason: BlockReason) {
        self.retry_at.insert(handle, until);
        if let Some(waiting) = self.flawed.get_mut(&handle) {
            waiting.blocked_by = (reason != BlockReason::InProgress).then_some(reason);
        }
    }
}
