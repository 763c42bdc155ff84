//! Decides which followers get entries at once, and which a little later, together with newer ones.
//!
//! A commit needs only a majority, so sending each batch to the slower followers would waste messages,
//! wake-ups and durable writes. These followers are *deferred*: their entries are held back for
//! `DEFERRED_FOR`, and sent together. (The idea is "thrifty" of EPaxos, Moraru et al., SOSP 2013; there the
//! others get nothing.) If a fast follower or the leader's own write is late, no follower is deferred. So a
//! slow disk or a dead follower delays a batch by at most `DEFERRED_FOR`. Safety does not depend on this,
//! because an append may always be late.

use super::LogId;
use super::disk_watchdog::DiskWatchdog;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long entries for a deferred follower are held back.
pub const DEFERRED_FOR: Duration = Duration::from_millis(4);
/// An append with this many entries is not held back, so that a follower that is far behind catches up.
pub const DEFERRED_ENTRIES_MAX: usize = 128;
/// Weight of a new sample in the moving average of a follower's latency (1/8).
const SMOOTHING_DIVISOR: u32 = 8;
/// A deferred follower takes the place of a quorum follower whose latency is this many times higher.
const SWAP_LATENCY_FACTOR: u32 = 2;

#[derive(Clone, Copy, Debug, Default)]
struct FollowerReplies {
    /// Whether there is a connection to the follower. Without one, no appends are in progress, and none will
    /// be answered.
    connected: bool,
    mean_latency: Duration,
    /// Appends in progress, and since when none of them was answered.
    in_flight: u32,
    waiting_since: Option<Instant>,
    /// The last entry that the follower has flushed.
    flushed: Option<LogId>,
    /// The last entry that was sent but is not flushed, and since when `flushed` has stood still. Answers alone
    /// prove nothing, since a follower answers heartbeats while its disk hangs.
    unflushed: Option<(LogId, Instant)>,
}

impl FollowerReplies {
    /// The follower's mean latency, or the time for which a reply has been outstanding if that is longer.
    fn latency(&self, now: Instant) -> Duration {
        self.mean_latency.max(self.outstanding_for(now))
    }

    fn outstanding_for(&self, now: Instant) -> Duration {
        if self.connected {
            let since = self.waiting_since.into_iter().chain(self.unflushed.map(|(_, since)| since)).min();
            since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since))
        } else {
            Duration::MAX
        }
    }
}

#[derive(Default)]
struct State {
    /// The followers that vote. Empty while the voters change.
    followers: BTreeSet<u64>,
    /// The followers that get entries at once. With the leader they form a majority.
    quorum: BTreeSet<u64>,
    answers: BTreeMap<u64, FollowerReplies>,
    /// The masters that cannot take over, however fast they answer.
    unfit: BTreeSet<u64>,
}

/// The leader's record of its followers' latencies.
#[derive(Default)]
pub struct Followers {
    state: Mutex<State>,
    leader_disk: Arc<DiskWatchdog>,
}

impl Followers {
    pub fn new(own: Arc<DiskWatchdog>) -> Followers {
        Followers { state: Mutex::default(), leader_disk: own }
    }

    /// Sets the voters. While they change there are two groups, and no follower is deferred.
    pub fn set_voters(&self, own: u64, groups: &[BTreeSet<u64>]) {
        let mut state = self.state.lock();
        let followers = match groups {
            [group] if group.contains(&own) => group.iter().copied().filter(|id| *id != own).collect(),
            _ => BTreeSet::new(),
        };
        if state.followers != followers {
            let majority = followers.len().div_ceil(2);
            state.quorum = followers.iter().copied().take(majority).collect();
            state.followers = followers;
        }
    }

    /// There is a new connection to a follower. Appends on the last one are not waited for.
    pub fn on_connected(&self, to: u64) {
        let mut state = self.state.lock();
        let answers = state.answers.entry(to).or_default();
        answers.connected = true;
        answers.in_flight = 0;
        answers.waiting_since = None;
    }

    /// There is no connection to a follower any more, or not yet.
    pub fn on_disconnected(&self, to: u64) {
        self.state.lock().answers.entry(to).or_default().connected = false;
    }

    /// Sets the masters that have not caught up.
    pub fn set_unfit(&self, unfit: BTreeSet<u64>) {
        self.state.lock().unfit = unfit;
    }

    /// The best successor, and how long it takes to answer: the fastest of the followers that have caught up,
    /// or else of all.
    pub fn fastest(&self, now: Instant) -> Option<(u64, Duration)> {
        let state = self.state.lock();
        let of = |id: &u64| state.answers.get(id).copied().unwrap_or_default().latency(now);
        state
            .followers
            .iter()
            .map(|id| (*id, of(id)))
            .min_by_key(|(id, latency)| (state.unfit.contains(id), *latency))
    }

    pub fn on_sent(&self, to: u64, now: Instant) {
        let mut state = self.state.lock();
        let answers = state.answers.entry(to).or_default();
        answers.in_flight += 1;
        answers.waiting_since.get_or_insert(now);
    }

    /// Entries up to `last` are on their way to a follower.
    pub fn on_entries_sent(&self, to: u64, last: LogId, now: Instant) {
        let mut state = self.state.lock();
        state.answers.entry(to).or_default().unflushed.get_or_insert((last, now)).0 = last;
    }

    /// A follower has confirmed that its log is durable up to this entry.
    pub fn on_flushed(&self, by: u64, flushed: LogId, now: Instant) {
        let mut state = self.state.lock();
        let answers = state.answers.entry(by).or_default();
        answers.unflushed.take_if(|(last, _)| *last <= flushed);
        if Some(flushed) > answers.flushed {
            answers.flushed = Some(flushed);
            answers.unflushed = answers.unflushed.map(|(last, _)| (last, now));
        }
    }

    /// A follower has answered after this time, or never will.
    pub fn on_answered(&self, by: u64, after: Duration, now: Instant) {
        let mut state = self.state.lock();
        let answers = state.answers.entry(by).or_default();
        answers.in_flight = answers.in_flight.saturating_sub(1);
        answers.waiting_since = (answers.in_flight > 0).then_some(now);
        answers.mean_latency =
            answers.mean_latency - answers.mean_latency / SMOOTHING_DIVISOR + after / SMOOTHING_DIVISOR;
    }

    /// Whether entries for this follower may be held back.
    pub fn is_deferred(&self, follower: u64, now: Instant) -> bool {
        let mut state = self.state.lock();
        if !state.followers.contains(&follower) || state.quorum.contains(&follower) {
            return false;
        }
        let of = |id: &u64| state.answers.get(id).copied().unwrap_or_default();
        let slowest = state.quorum.iter().copied().max_by_key(|id| of(id).latency(now));
        let slowest = slowest.expect("a majority needs at least one other follower");
        let needed = of(&slowest).latency(now);
        let spare = of(&follower);
        // A follower that has not answered anything yet may be the slowest of all.
        if spare.mean_latency > Duration::ZERO
            && needed > spare.latency(now).saturating_mul(SWAP_LATENCY_FACTOR)
        {
            state.quorum.remove(&slowest);
            state.quorum.insert(follower);
            return false;
        }
        of(&slowest).outstanding_for(now) < DEFERRED_FOR && self.leader_disk.stalled_for() < DEFERRED_FOR
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn group(ids: &[u64]) -> BTreeSet<u64> {
        ids.iter().copied().collect()
    }

    /// Sets the voters. The first one is the leader, and has connections to the others.
    fn vote(followers: &Followers, ids: &[u64]) {
        followers.set_voters(ids[0], &[group(ids)]);
        ids[1..].iter().for_each(|id| followers.on_connected(*id));
    }

    fn answers(followers: &Followers, by: u64, after: Duration, now: Instant) {
        for _ in 0..64 {
            followers.on_sent(by, now);
            followers.on_answered(by, after, now);
        }
    }

    #[test]
    fn a_follower_that_answers_only_heartbeats_is_slow() {
        let entry = |index| LogId::new_term_index(1, index);
        let followers = Followers::default();
        let began = Instant::now();
        vote(&followers, &[1, 2]);
        followers.on_entries_sent(2, entry(7), began);
        followers.on_entries_sent(2, entry(8), began);
        followers.on_flushed(2, entry(7), began + 100 * MS);

        let now = began + 500 * MS;
        followers.on_connected(2);
        answers(&followers, 2, Duration::ZERO, now);
        followers.on_flushed(2, entry(7), now);
        assert_eq!(followers.fastest(now), Some((2, 400 * MS)));

        followers.on_flushed(2, entry(8), now);
        assert_eq!(followers.fastest(now + 500 * MS), Some((2, Duration::ZERO)));
    }

    #[test]
    fn followers_that_the_fastest_majority_does_not_need_are_deferred() {
        let followers = Followers::default();
        let now = Instant::now();
        assert!(!followers.is_deferred(2, now), "no other follower is known");
        vote(&followers, &[1, 2, 3]);
        assert!(!followers.is_deferred(2, now) && followers.is_deferred(3, now));

        answers(&followers, 2, MS, now);
        answers(&followers, 3, MS * 3 / 4, now);
        assert!(followers.is_deferred(3, now), "it is not much faster");
        answers(&followers, 3, MS / 4, now);
        assert!(!followers.is_deferred(3, now) && followers.is_deferred(2, now), "it is much faster");

        vote(&followers, &[1, 2, 3, 4, 5]);
        let held = [2, 3, 4, 5].into_iter().filter(|id| followers.is_deferred(*id, now)).count();
        assert_eq!(held, 2);
        answers(&followers, 4, MS, now);
        answers(&followers, 5, 9 * MS, now);
        [2, 3, 4, 5].iter().for_each(|id| _ = followers.is_deferred(*id, now));
        assert!(followers.is_deferred(5, now), "the slowest");
    }

    #[test]
    fn no_follower_is_deferred_while_a_needed_one_is_late() {
        let followers = Followers::default();
        let began = Instant::now();
        vote(&followers, &[1, 2, 3]);
        answers(&followers, 2, MS, began);
        answers(&followers, 3, 9 * MS, began);

        followers.on_sent(2, began);
        assert!(followers.is_deferred(3, began + MS));
        assert!(!followers.is_deferred(3, began + DEFERRED_FOR), "the other is late");
        followers.on_answered(2, DEFERRED_FOR, began + DEFERRED_FOR);
        assert!(followers.is_deferred(3, began + DEFERRED_FOR), "it has answered");

        followers.on_sent(2, began + DEFERRED_FOR);
        assert!(!followers.is_deferred(3, began + DEFERRED_FOR + 30 * MS));
        followers.on_answered(2, 60 * MS, began + DEFERRED_FOR + 60 * MS);
        assert!(followers.is_deferred(2, began + DEFERRED_FOR + 60 * MS), "the other one has replaced it");
    }

    #[test]
    fn no_follower_is_deferred_while_a_needed_one_has_no_connection() {
        let followers = Followers::default();
        let now = Instant::now();
        followers.set_voters(1, &[group(&[1, 2, 3])]);
        followers.on_connected(3);
        assert!(!followers.is_deferred(3, now), "there is no connection to the other one");
        assert_eq!(followers.fastest(now), Some((3, Duration::ZERO)));
        answers(&followers, 3, MS, now);
        assert!(!followers.is_deferred(3, now));

        followers.on_connected(2);
        assert!(followers.is_deferred(2, now), "the other one has replaced it");
        answers(&followers, 2, MS, now);
        followers.on_disconnected(3);
        assert!(!followers.is_deferred(2, now));
        assert_eq!(followers.fastest(now).map(|(id, _)| id), Some(2));

        followers.set_unfit(group(&[2]));
        assert_eq!(followers.fastest(now).map(|(id, _)| id), Some(3), "a fast answer is no progress");
    }

    #[test]
    fn no_follower_is_deferred_while_the_leaders_own_write_is_late() {
        let own = Arc::new(DiskWatchdog::default());
        let followers = Followers::new(own.clone());
        let now = Instant::now();
        vote(&followers, &[1, 2, 3]);
        assert!(followers.is_deferred(3, now));
        own.measure(|| {
            std::thread::sleep(DEFERRED_FOR);
            assert!(!followers.is_deferred(3, now));
        });
        assert!(followers.is_deferred(3, now));
    }

    #[test]
    fn appends_on_an_ended_connection_do_not_make_a_follower_late() {
        let followers = Followers::default();
        let now = Instant::now();
        vote(&followers, &[1, 2, 3]);
        followers.on_sent(2, now);
        followers.on_connected(2);
        answers(&followers, 2, MS, now);
        assert!(followers.is_deferred(3, now + 60 * MS), "no append is in progress");
    }

    #[test]
    fn no_follower_is_deferred_while_voters_change_or_all_are_needed() {
        let followers = Followers::default();
        let now = Instant::now();
        vote(&followers, &[1, 2, 3, 4]);
        let none = |groups: &[BTreeSet<u64>]| {
            followers.set_voters(1, groups);
            (1..6).all(|id| !followers.is_deferred(id, now))
        };
        assert!(none(&[group(&[1, 2])]) && none(&[group(&[1])]) && none(&[]));
        assert!(none(&[group(&[1, 2, 3]), group(&[1, 2, 4])]));
        assert!(none(&[group(&[2, 3, 4])]), "the leader is about to leave the group");
        assert!(!none(&[group(&[1, 2, 3])]));
    }
}
