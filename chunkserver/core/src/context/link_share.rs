//! Shares the link into this store between the writes of clients and the data that copies and builds pull.
//! The receiver decides that, since no sender sees the others.
//!
//! The answers tell how long a byte takes on the link. From that follow a *window*, which keeps the queue
//! short and lets the oldest copies end first, and whether writers use so much of the link that they may want
//! more. While they do, pulls rest between their turns. On a link that is not the limit, neither has an
//! effect.
//!
//! The *siblings* of a store are the other stores of its server, which have the same link. Their writers count
//! like its own, and those that pull divide the window and the pulls' part among them.
//!
//! Under an administrator's *cap*, the next turn also waits until the answers to earlier ones are paid for.

use crate::context::Timer;
use crate::io::LinkUse;
use common::flow::rate::{Pacer, amount_in};
use common::limits::PIECE_BYTES_MAX;
use common::{ChunkHandle, Span, Time};
use std::collections::{BTreeMap, VecDeque};

/// Busy writers get this many parts of the link, and pulls one.
const WRITER_PARTS: u64 = 5;
/// Writers are busy while they use one nth of the link, or less if the queue of the pulls holds them up.
const BUSY_DIVISOR: u64 = 3;
/// Writers stay busy for at most the time of this many bytes. That bridges their waits for commits, and
/// the answers to a whole window.
const BUSY_BYTES_MAX: u64 = 24 * PIECE_BYTES_MAX as u64;
/// No answer corrects the speed during a rest, and the masters give up a copy that makes no progress.
const REST_MAX: Span = Span::from_ms(5000);
/// The window has as many requests as the link answers in this time.
const WINDOW: Span = Span::from_ms(80);
/// A single request would leave the link idle while its source reads the data.
const WINDOW_REQUESTS_MIN: u64 = 2;
/// A request that is this late leaves the window, so that a silent source stops no other pull.
const OVERDUE: Span = Span::from_ms(500);
/// Every nth turn goes to the pull that has waited longest. Otherwise a slow source of the oldest copies
/// would pass for a slow link.
const LONGEST_WAIT_EVERY: u64 = 8;
/// Each byte of its length makes a pull count as this much younger, about a second for each MiB. So a short
/// chunk does not wait for long ones that began shortly before it.
const RANK_NS_PER_BYTE: u64 = 1000;
/// The time of a shorter answer says little about the link.
const SAMPLE_BYTES_MIN: u64 = PIECE_BYTES_MAX as u64 / 2;
/// Among this many answers, one has usually met no busy processor or disk.
const SAMPLES_MAX: usize = 256;
/// The median of this many answers tells the present queue. A source's disk delays only a few of them, since
/// it reads ahead.
const RECENT_SAMPLES: usize = 15;

/// Background work that requests data from other stores, with one open request at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Pull {
    Copy(ChunkHandle),
    Build(ChunkHandle),
}

impl Pull {
    /// The timer whose handler sends the request.
    pub fn timer(self) -> Timer {
        match self {
            Pull::Copy(handle) => Timer::RetryCopy(handle),
            Pull::Build(handle) => Timer::JobStep(handle),
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    bytes: u64,
    latency: Span,
    /// The part of the latency after the previous answer.
    gap: Span,
    /// What siblings have pulled in the gap.
    sibling_bytes: u64,
}

/// The speed of the link, according to the latest answers. It counts as unlimited before the first one.
#[derive(Clone, Debug, Default)]
struct LinkSpeed {
    samples: VecDeque<Sample>,
    answered_at: Time,
    /// What siblings have pulled since the present gap has begun.
    sibling_bytes: u64,
    ns_per_kib: u64,
    /// What recent answers have taken, with their waits.
    recent_ns_per_kib: u64,
    mean_answer_bytes: u64,
}

impl LinkSpeed {
    fn on_answer(&mut self, now: Time, sent: Time, bytes: u64) {
        let gap = now.since(sent.max(self.answered_at));
        self.answered_at = now;
        let sibling_bytes = std::mem::take(&mut self.sibling_bytes);
        self.samples.push_front(Sample { bytes, latency: now.since(sent), gap, sibling_bytes });
        self.samples.truncate(SAMPLES_MAX);

        // The link is at least as fast as all answers to the server together, which leaves out the length of
        // the wire, and as the quickest one, which leaves out the waits at the source's disk.
        let all_bytes: u64 = self.samples.iter().map(|sample| sample.bytes).sum();
        let server_bytes = all_bytes + self.samples.iter().map(|sample| sample.sibling_bytes).sum::<u64>();
        let together = self.samples.iter().map(|sample| sample.gap.0).sum::<u64>() / (server_bytes / 1024);
        let each = self.samples.iter().map(|sample| sample.latency.0 / (sample.bytes / 1024));
        let mut recent: Vec<u64> = each.clone().take(RECENT_SAMPLES).collect();
        recent.sort_unstable();
        self.ns_per_kib = each.fold(together, u64::min);
        self.recent_ns_per_kib = recent[recent.len() / 2];
        self.mean_answer_bytes = all_bytes / self.samples.len() as u64;
    }

    fn is_known(&self) -> bool {
        self.ns_per_kib > 0
    }

    fn time_of(&self, bytes: u64) -> Span {
        Span(self.ns_per_kib.saturating_mul(bytes) / 1024)
    }

    /// How many transfers seem to have shared the link lately.
    fn recent_transfers(&self) -> u64 {
        self.recent_ns_per_kib / self.ns_per_kib.max(1)
    }

    fn requests_in(&self, time: Span) -> usize {
        (time.0 / self.time_of(self.mean_answer_bytes).0.max(1)).max(WINDOW_REQUESTS_MIN) as usize
    }
}

/// What has arrived since a turn was last given.
#[derive(Clone, Copy, Debug, Default)]
struct Arrivals {
    since: Time,
    pulled_bytes: u64,
    written_bytes: u64,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct LinkShare {
    speed: LinkSpeed,
    /// The pulls that have asked for a turn, and their ranks. The lowest rank goes first.
    ranks: BTreeMap<Pull, Time>,
    /// The pulls that wait for a turn, in the order in which they have asked.
    waiting: Vec<Pull>,
    /// The pulls that have a turn, and since when.
    open: BTreeMap<Pull, Time>,
    turns: u64,
    arrivals: Arrivals,
    writers_busy_until: Time,
    /// All that has arrived at this store.
    pulled_bytes: u64,
    written_bytes: u64,
    pulling_siblings: u32,
    cap_bytes_per_s: Option<u64>,
    pacer: Pacer,
}

impl LinkShare {
    pub fn set_cap(&mut self, bytes_per_s: Option<u64>) {
        self.cap_bytes_per_s = bytes_per_s;
        if bytes_per_s.is_none() {
            self.pacer = Pacer::default();
        }
    }

    /// Whether a pull of `length` bytes in all may send its request. If not, `next_turn` will name it. A
    /// single fragment needs a turn only under a cap.
    pub fn take_turn(&mut self, now: Time, pull: Pull, length: u32) -> bool {
        if length as usize <= PIECE_BYTES_MAX
            && self.cap_bytes_per_s.is_none()
            && !self.waiting.contains(&pull)
        {
            return true;
        }
        if !self.open.contains_key(&pull) && !self.waiting.contains(&pull) {
            self.ranks.entry(pull).or_insert(now + Span(u64::from(length) * RANK_NS_PER_BYTE));
            self.waiting.push(pull);
            if self.waiting.len() == 1 {
                self.next_turn(now);
            }
        }
        self.open.contains_key(&pull)
    }

    /// Gives a turn to a waiting pull, if one is due.
    pub fn next_turn(&mut self, now: Time) -> Option<Pull> {
        if self.deadline()? > now {
            return None;
        }
        self.turns += 1;
        let first =
            (0..self.waiting.len()).min_by_key(|at| (self.ranks[&self.waiting[*at]], self.waiting[*at]))?;
        let pull = self.waiting.remove(if self.turns.is_multiple_of(LONGEST_WAIT_EVERY) { 0 } else { first });
        if self.open.is_empty() {
            self.speed.sibling_bytes = 0;
        }
        self.open.insert(pull, now);
        self.arrivals = Arrivals { since: now, ..Arrivals::default() };
        Some(pull)
    }

    /// When the next turn is due if nothing arrives. `None` if no pull waits.
    pub fn deadline(&self) -> Option<Time> {
        (!self.waiting.is_empty())
            .then(|| self.rests_until().max(self.window_full_until()).max(self.pacer.paid_at()))
    }

    /// A rest ends when the writers have had their parts, in bytes or in time, or are no longer busy.
    fn rests_until(&self) -> Time {
        let Arrivals { since, pulled_bytes, written_bytes } = self.arrivals;
        // Each sibling that pulls is taken to pull as much. Its true bytes would let it keep this store resting.
        let all_pulled_bytes = self.pulling_stores() * pulled_bytes;
        if written_bytes >= WRITER_PARTS * all_pulled_bytes {
            return since;
        }
        let rest = self.speed.time_of((WRITER_PARTS + 1) * all_pulled_bytes).min(REST_MAX);
        self.writers_busy_until.min(since + rest)
    }

    fn pulling_stores(&self) -> u64 {
        1 + u64::from(self.pulling_siblings)
    }

    /// Under a cap the window is that of a link with its rate, since data is paid for when it has arrived.
    fn window_requests(&self) -> usize {
        let of_cap =
            |per_s| (amount_in(WINDOW, per_s) / PIECE_BYTES_MAX as u64).max(WINDOW_REQUESTS_MIN) as usize;
        let of_link = self.speed.requests_in(Span(WINDOW.0 / self.pulling_stores()));
        of_link.min(self.cap_bytes_per_s.map_or(usize::MAX, of_cap))
    }

    fn window_full_until(&self) -> Time {
        let Some(excess) = self.open.len().checked_sub(self.window_requests()) else { return Time(0) };
        let mut sent: Vec<Time> = self.open.values().copied().collect();
        *sent.select_nth_unstable(excess).1 + self.queue_time() + OVERDUE
    }

    /// How long the answers to the open requests take if the server's pulls get half of the link.
    pub fn queue_time(&self) -> Span {
        self.speed.time_of(2 * self.pulling_stores() * self.open.len() as u64 * self.speed.mean_answer_bytes)
    }

    /// A request has ended with this many bytes from other stores. They count even if it had no turn, but not
    /// towards the cap.
    pub fn on_pulled(&mut self, now: Time, pull: Pull, bytes: u64) {
        if let Some(per_s) = self.cap_bytes_per_s.filter(|_| self.open.contains_key(&pull)) {
            self.pacer.charge(now, bytes, per_s);
        }
        if let Some(sent) = self.open.remove(&pull).filter(|_| bytes >= SAMPLE_BYTES_MIN) {
            self.speed.on_answer(now, sent, bytes);
        }
        self.pulled_bytes += bytes;
        if !self.ranks.is_empty() {
            self.arrivals.pulled_bytes += bytes;
        }
    }

    /// Data of a write has arrived, from its client or through another store.
    pub fn on_written(&mut self, now: Time, bytes: u64) {
        self.written_bytes += bytes;
        self.make_room_for_writers(now, bytes);
    }

    /// Takes the number of siblings that pull, and what has arrived at all siblings since the last call.
    pub fn on_siblings(&mut self, now: Time, siblings: LinkUse) {
        self.pulling_siblings = siblings.pulling_stores;
        self.speed.sibling_bytes += siblings.pulled_bytes;
        self.make_room_for_writers(now, siblings.written_bytes);
    }

    /// What the siblings need to know of this store.
    pub fn link_use(&self) -> LinkUse {
        let is_pulling = !self.open.is_empty() || !self.waiting.is_empty();
        LinkUse {
            pulling_stores: is_pulling.into(),
            pulled_bytes: self.pulled_bytes,
            written_bytes: self.written_bytes,
        }
    }

    /// TCP gives each connection an equal share, so a writer beside many pulls would never reach its nth. It is
    /// also busy while it uses that share. The rest that follows only empties the queue, and wastes no time.
    fn make_room_for_writers(&mut self, now: Time, bytes: u64) {
        if self.speed.is_known() {
            self.arrivals.written_bytes += bytes;
            // Requests that wait for their sources' disks are open, but do not share the link.
            let rivals = self.speed.recent_transfers().min(self.pulling_stores() * self.open.len() as u64);
            let busy = self.speed.time_of(BUSY_DIVISOR.max(rivals + 1) * bytes);
            let busy_max = self.speed.time_of(BUSY_BYTES_MAX + rivals * PIECE_BYTES_MAX as u64);
            let until = (self.writers_busy_until.max(now) + busy).min(now + busy_max);
            self.writers_busy_until = self.writers_busy_until.max(until);
        }
    }

    /// Forgets a pull that has ended, or starts again.
    pub fn remove(&mut self, pull: Pull) {
        self.ranks.remove(&pull);
        self.open.remove(&pull);
        self.waiting.retain(|other| *other != pull);
    }
}

#[cfg(test)]
mod server_tests;
#[cfg(test)]
mod tests;
