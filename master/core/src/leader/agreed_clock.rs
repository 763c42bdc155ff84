//! The time of day on which the masters agree. Each master reads the clocks of all voters in rounds, so that
//! one wrong clock neither stamps nor deletes anything, even if its master leads.
//!
//! | A majority has agreed | Time of stamps | Lifecycle rules and schedules |
//! |---|---|---|
//! | Within `AGREEMENT_TTL` | Its median | Run, except after a jump |
//! | Earlier | That median, advanced by the monotonic clock | Pause |
//! | Never | The latest clock, since an early stamp would make an object expire early | Pause |
//!
//! A master whose own clock is close to that time uses its own, which has no delay of the network in it.

use super::members::CLOCK_SKEW_NS_MAX;
use crate::Metadata;
use common::wire::client_master::snapshots::Interval;
use common::{FileId, Mutant, Span, Time};
use std::collections::{BTreeMap, BTreeSet};

const AGREEMENT_TTL: Span = Span::from_ms(10_000);
/// A later answer is ignored, since its delay would look like a slow clock.
const ANSWER_DELAY_MAX: Span = Span::from_ms(3_000);
/// The agreed time does not go back by less than this, since the delays of answers vary.
const JITTER_NS_MAX: u64 = 1_000_000_000;
/// If the agreed time jumps by more, the only master or the time server of all may be wrong.
const JUMP_NS_MAX: u64 = 24 * 3600 * 1_000_000_000;
/// How long an administrator has to correct such a jump.
const PAUSE_AFTER_JUMP: Span = Span::from_ms(3_600_000);
/// How long the log waits for the clocks of a majority. Raft can work over a link that is too slow for a round.
const FIRST_READING_WAIT_MAX: Span = Span::from_ms(10_000);

/// Why lifecycle rules and schedules pause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClockDoubt {
    /// A majority answers, but no majority agrees.
    Disputed,
    /// The agreed time has jumped.
    Jumped,
}

/// What one master knows of the voters' clocks. It keeps each as an offset: the nanoseconds by which that
/// clock is ahead of this master's monotonic one.
#[derive(Debug, Default)]
pub struct AgreedClock {
    voters: BTreeSet<u64>,
    round_began: Time,
    /// The offsets of the voters that have answered in this round.
    answers: BTreeMap<u64, i64>,
    /// The offset of the time of stamps.
    offset_ns: Option<i64>,
    agreed_at: Option<Time>,
    disputed_since: Option<Time>,
    jumped_at: Option<Time>,
    /// The offset before the jumps of the present pause. No stamp is earlier, in case the clocks return.
    offset_before_jump_ns: i64,
    /// Since when each round has been urgent.
    awaited_since: Option<Time>,
}

impl AgreedClock {
    pub fn begin_round(&mut self, now: Time, voters: BTreeSet<u64>) {
        self.voters = voters;
        self.round_began = now;
        self.answers.clear();
    }

    /// Records the uncorrected clock of a master, which may be this one. A majority takes effect at once, so
    /// a silent master delays nothing.
    pub fn on_reading(&mut self, now: Time, master: u64, wall_ns: i64) {
        if !self.voters.contains(&master) || now.since(self.round_began) > ANSWER_DELAY_MAX {
            return;
        }
        self.answers.insert(master, wall_ns.saturating_sub_unsigned(now.0));
        let Some(median) = self.median_of_majority() else { return };
        let before = self.agreed_at.and(self.offset_ns).unwrap_or(median);
        let step_ns = before.abs_diff(median);
        if step_ns > JUMP_NS_MAX {
            if self.recent_jump(now).is_none() {
                self.offset_before_jump_ns = before;
            }
            self.jumped_at = Some(now);
        }
        self.offset_ns = Some(if step_ns < JITTER_NS_MAX { median.max(before) } else { median });
        self.agreed_at = Some(now);
        self.disputed_since = None;
    }

    /// Ends a round. It is urgent if a log entry waits for it. After a long wait, even a minority gives a time.
    pub fn end_round(&mut self, now: Time, is_urgent: bool) {
        let is_disputed = self.answers.len() >= self.majority() && self.median_of_majority().is_none();
        if is_disputed {
            self.disputed_since = self.disputed_since.or(Some(now));
        }
        self.awaited_since = self.awaited_since.or(Some(now)).filter(|_| is_urgent);
        let is_overdue = self.awaited_since.is_some_and(|at| now.since(at) >= FIRST_READING_WAIT_MAX);
        if self.agreed_at.is_none() && (is_disputed || (is_overdue && !self.is_set())) {
            self.offset_ns = self.answers.values().copied().max();
        }
    }

    /// Whether the clocks have been compared. Until then, nothing may be stamped.
    pub fn is_set(&self) -> bool {
        self.offset_ns.is_some()
    }

    /// The time for stamps, in nanoseconds since 1970. `own_ns` is this master's clock, which may have jumped
    /// since the last round.
    pub fn wall_ns(&self, now: Time, own_ns: i64) -> i64 {
        let offset_ns = self.offset_ns.max(self.recent_jump(now).map(|_| self.offset_before_jump_ns));
        let agreed_ns = offset_ns.map_or(own_ns, |offset| offset.saturating_add_unsigned(now.0));
        if are_close(own_ns, agreed_ns) || Mutant::OwnClock.on() { own_ns } else { agreed_ns }
    }

    /// Like `wall_ns`, but only if the time is certain enough to delete by it.
    pub fn confirmed_ns(&self, now: Time, own_ns: i64) -> Option<i64> {
        (self.is_agreed(now) && self.doubt(now).is_none()).then(|| self.wall_ns(now, own_ns))
    }

    /// What is wrong with the clocks, and for how many milliseconds it has been. Silence is not their fault.
    pub fn doubt(&self, now: Time) -> Option<(ClockDoubt, u64)> {
        let disputed = self.disputed_since.filter(|_| !self.is_agreed(now));
        let jumped = self.recent_jump(now);
        let doubt = if disputed.is_some() { ClockDoubt::Disputed } else { ClockDoubt::Jumped };
        Some((doubt, now.since(disputed.or(jumped)?).ms_up()))
    }

    fn recent_jump(&self, now: Time) -> Option<Time> {
        self.jumped_at.filter(|at| now.since(*at) < PAUSE_AFTER_JUMP)
    }

    fn is_agreed(&self, now: Time) -> bool {
        self.agreed_at.is_some_and(|at| now.since(at) <= AGREEMENT_TTL)
    }

    fn majority(&self) -> usize {
        self.voters.len() / 2 + 1
    }

    /// The median offset of the largest group of close clocks, if that is a majority.
    fn median_of_majority(&self) -> Option<i64> {
        let mut offsets = Vec::from_iter(self.answers.values().copied());
        common::cold::sort(&mut offsets);
        let mut groups = (self.majority()..=offsets.len()).rev().flat_map(|size| offsets.windows(size));
        let group = groups.find(|group| are_close(group[0], group[group.len() - 1]))?;
        Some(group[group.len() / 2])
    }
}

fn are_close(one_ns: i64, other_ns: i64) -> bool {
    one_ns.saturating_sub(other_ns).saturating_abs() < CLOCK_SKEW_NS_MAX
}

/// The scheduled snapshots that the leader takes now. Its predecessor may have been seconds ahead, and have
/// begun the next hour. A return to the last one would take two snapshots too many, and delete two old ones.
pub fn snapshots_to_take(state: &Metadata, confirmed_ns: i64) -> Vec<(FileId, Interval)> {
    let soon = state.trees().due_snapshots(confirmed_ns.saturating_add(2 * CLOCK_SKEW_NS_MAX));
    let soon = BTreeSet::from_iter(soon.into_iter().map(|(directory, of)| (directory, of as usize)));
    let mut due = state.trees().due_snapshots(confirmed_ns);
    due.retain(|(directory, of)| soon.contains(&(*directory, *of as usize)));
    due
}
