//! Decides when a store is unreachable for this client, and which replica should replace it as a primary.
//!
//! A request without an answer proves little: the primary may be waiting for its disk, or for another
//! replica. So the evidence comes from probes, which a store answers without either.

use common::limits::{SESSION_MS, SUSPECTED_MS};
use common::wire::ChunkConfig;
use common::{Epoch, Span, StoreId, Time};

/// The primary is probed if a request fails after this time. The masters replace one whose process has ended sooner.
const PROBE_AFTER: Span = Span::from_ms(1000);
/// A store is marked as unreachable when its probes have failed for this time, in which a dead one would have
/// lost its lease.
const UNREACHABLE_AFTER: Span = Span::from_ms(SESSION_MS + 400);
/// The mark also needs this many failed probes, since a pause of the client itself makes one fail.
const FAILED_PROBES_MIN: u32 = 3;
/// How long the mark lasts after the last failed probe. Meanwhile one failed probe confirms it.
const MARK_TTL: Span = Span::from_ms(60_000);
/// How long the result of a probe is used.
const RESULT_TTL: Span = Span::from_ms(1500);
/// Pause after a failed probe.
const PROBE_PAUSE: Span = Span::from_ms(100);
/// How long writes bypass a store after a forwarding chain with that store has timed out.
const BROKEN_CHAIN_TTL: Span = Span::from_ms(3000);
/// How long writes bypass a store that the masters have removed and suspect. No suspicion is shorter.
const LEFT_BEHIND_TTL: Span = Span::from_ms(SUSPECTED_MS);

/// What recent probes say about a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach {
    Reachable,
    /// More probes are needed.
    Unknown,
    Unreachable,
}

#[derive(Clone, Copy, Debug)]
enum LastProbe {
    Answered { at: Time },
    Failed { at: Time, failing_since: Time, count: u32 },
}

/// What a client knows about its path to one store.
#[derive(Clone, Debug, Default)]
pub struct Reachability {
    /// When the running probe began.
    probing_since: Option<Time>,
    last_probe: Option<LastProbe>,
    /// The failure of a probe that began before this time does not count.
    doubted_at: Time,
    marked_until: Time,
    chain_broken_until: Time,
    left_behind_until: Time,
}

impl Reachability {
    pub fn reach(&self, now: Time) -> Reach {
        match self.last_probe {
            Some(LastProbe::Answered { at }) if now.since(at) < RESULT_TTL => Reach::Reachable,
            Some(LastProbe::Failed { at, .. }) if now.since(at) < RESULT_TTL && self.is_marked(now) => {
                Reach::Unreachable
            }
            _ => Reach::Unknown,
        }
    }

    /// Whether the store was found unreachable lately, and has answered no probe since.
    pub fn is_marked(&self, now: Time) -> bool {
        now < self.marked_until
    }

    /// Whether data should not be sent along a chain with this store.
    pub fn breaks_chains(&self, now: Time) -> bool {
        self.is_marked(now) || now < self.chain_broken_until || self.is_left_behind(now)
    }

    /// Whether a push should ask the masters for another primary before it waits for this store. A slow one
    /// still makes progress, so no time limit would lead to that.
    pub fn is_left_behind(&self, now: Time) -> bool {
        now < self.left_behind_until
    }

    /// The masters have removed the store from a chunk, and suspect it. Returns whether that is news. If so,
    /// the pushes that wait for its window must ask the masters, too.
    pub fn on_left_behind(&mut self, now: Time) -> bool {
        std::mem::replace(&mut self.left_behind_until, now + LEFT_BEHIND_TTL) <= now
    }

    pub fn on_broken_chain(&mut self, now: Time) {
        self.chain_broken_until = now + BROKEN_CHAIN_TTL;
    }

    /// Whether the last probe has failed.
    pub fn is_failing(&self) -> bool {
        matches!(self.last_probe, Some(LastProbe::Failed { .. }))
    }

    /// Another store answers again, so the fault may have been the client's. A new probe must confirm a mark.
    pub fn doubt(&mut self, now: Time) {
        if self.is_marked(now) {
            self.last_probe = None;
            self.doubted_at = now;
        }
    }

    /// Returns whether a probe is due. If so, the caller sends it, and passes its result to `end_probe`.
    pub fn begin_probe(&mut self, now: Time) -> bool {
        let due_at = match self.last_probe {
            Some(LastProbe::Answered { at }) => at + RESULT_TTL,
            Some(LastProbe::Failed { at, .. }) => at + PROBE_PAUSE,
            None => now,
        };
        let is_due = self.probing_since.is_none() && now >= due_at;
        if is_due {
            self.probing_since = Some(now);
        }
        is_due
    }

    pub fn end_probe(&mut self, now: Time, is_answered: bool) {
        let Some(began) = self.probing_since.take() else { return };
        if is_answered {
            self.last_probe = Some(LastProbe::Answered { at: now });
            self.marked_until = Time(0);
            return;
        }
        if began < self.doubted_at {
            return;
        }

        let (failing_since, count) = match self.last_probe {
            Some(LastProbe::Failed { at, failing_since, count }) if began.since(at) < RESULT_TTL => {
                (failing_since, count.saturating_add(1))
            }
            _ => (began, 1),
        };
        self.last_probe = Some(LastProbe::Failed { at: now, failing_since, count });
        let has_lasted = count >= FAILED_PROBES_MIN && now.since(failing_since) >= UNREACHABLE_AFTER;
        if has_lasted || self.is_marked(now) {
            self.marked_until = now + MARK_TTL;
        }
    }
}

/// What to do about a failed request whose primary the masters have not replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailoverStep {
    /// Repeat the request at the same primary.
    Retry,
    /// Wait a moment for probes, and ask the masters again.
    Wait,
    /// Ask the masters to make this replica the primary.
    MoveTo(StoreId),
}

/// The search of one request for a primary that the client can reach.
#[derive(Clone, Debug)]
pub struct Failover {
    began: Time,
    /// The replicas that were suggested to the masters in this round, each with the epoch.
    suggested: Vec<(Epoch, StoreId)>,
    /// The next round begins at this time, after one in which the primary has stayed.
    paused_until: Time,
}

impl Failover {
    /// For a request that begins now.
    pub fn new(now: Time) -> Failover {
        Failover { began: now, suggested: vec![], paused_until: Time(0) }
    }

    /// Decides the next step. `reach` also starts a probe of the store if one is due.
    pub fn step(
        &mut self,
        now: Time,
        config: &ChunkConfig,
        is_primary_marked: bool,
        mut reach: impl FnMut(StoreId) -> Reach,
    ) -> FailoverStep {
        let is_due = is_primary_marked || now.since(self.began) >= PROBE_AFTER;
        if !is_due || now < self.paused_until || config.members.len() < 2 {
            return FailoverStep::Retry;
        }
        match reach(config.primary) {
            Reach::Reachable => return FailoverStep::Retry,
            Reach::Unknown => return FailoverStep::Wait,
            Reach::Unreachable => {}
        }

        self.suggested.retain(|(epoch, _)| *epoch == config.epoch);
        let is_candidate =
            |store: &StoreId| *store != config.primary && !self.suggested.contains(&(config.epoch, *store));
        let mut is_any_unknown = false;
        for store in config.members.iter().copied().filter(is_candidate) {
            match reach(store) {
                Reach::Reachable => return FailoverStep::MoveTo(store),
                Reach::Unknown => is_any_unknown = true,
                Reach::Unreachable => {}
            }
        }
        if is_any_unknown {
            return FailoverStep::Wait;
        }

        self.suggested.clear();
        self.paused_until = now + PROBE_AFTER;
        FailoverStep::Retry
    }

    /// The masters have decided about a replica. If the epoch stays, the next step names another one.
    pub fn on_decided(&mut self, epoch: Epoch, to: StoreId) {
        self.suggested.push((epoch, to));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::ChunkHandle;

    fn ms(ms: u64) -> Time {
        Time(0) + Span::from_ms(ms)
    }

    fn probe(path: &mut Reachability, at: u64, is_answered: bool) -> Reach {
        assert!(path.begin_probe(ms(at)));
        assert!(!path.begin_probe(ms(at)), "one probe serves all requests");
        path.end_probe(ms(at), is_answered);
        path.reach(ms(at))
    }

    fn config() -> ChunkConfig {
        ChunkConfig {
            handle: ChunkHandle(7),
            epoch: Epoch(1),
            primary: StoreId(1),
            members: (1..=3).map(StoreId).collect(),
            sealed: None,
            wait_ms: 0,
        }
    }

    #[test]
    fn lasting_failures_mark_a_store_until_it_answers() {
        let mut path = Reachability::default();
        for at in [0, 5000, 10_000, 11_000, 12_000] {
            assert_eq!(probe(&mut path, at, false), Reach::Unknown);
        }
        assert_eq!(probe(&mut path, 12_500, false), Reach::Unreachable);
        assert_eq!(path.reach(ms(70_000)), Reach::Unknown, "it may be back");
        assert_eq!(probe(&mut path, 70_000, false), Reach::Unreachable);
        assert!(path.breaks_chains(ms(129_999)) && !path.breaks_chains(ms(130_000)));
        assert_eq!(probe(&mut path, 71_000, true), Reach::Reachable);
        assert!(!path.breaks_chains(ms(71_000)));
    }

    #[test]
    fn only_a_new_probe_confirms_a_doubted_mark() {
        let mut path = Reachability::default();
        for at in [0, 1000, 2000, 3000] {
            probe(&mut path, at, false);
        }
        assert!(path.begin_probe(ms(3100)));
        path.doubt(ms(3200));
        path.end_probe(ms(3600), false);
        assert_eq!(path.reach(ms(3600)), Reach::Unknown);
        assert_eq!(probe(&mut path, 3600, false), Reach::Unreachable);
    }

    #[test]
    fn a_pause_of_the_client_marks_no_store() {
        let mut path = Reachability::default();
        assert!(path.begin_probe(ms(0)));
        path.end_probe(ms(30_000), false);
        assert!(!path.is_marked(ms(30_000)));
    }

    #[test]
    fn a_slow_primary_stays_and_a_client_that_reaches_no_store_suggests_none() {
        let step = |at, reach| Failover::new(ms(0)).step(ms(at), &config(), false, |_| reach);
        assert_eq!(step(999, Reach::Unknown), FailoverStep::Retry);
        assert_eq!(step(1000, Reach::Unknown), FailoverStep::Wait);
        assert_eq!(step(60_000, Reach::Reachable), FailoverStep::Retry);
        assert_eq!(step(60_000, Reach::Unreachable), FailoverStep::Retry);
    }

    #[test]
    fn each_replica_is_suggested_once_in_a_round() {
        let reach = |store: StoreId| if store.0 == 1 { Reach::Unreachable } else { Reach::Reachable };
        let mut failover = Failover::new(ms(0));
        for at in [0, 1000] {
            for to in [2, 3].map(StoreId) {
                assert_eq!(failover.step(ms(at), &config(), true, reach), FailoverStep::MoveTo(to));
                failover.on_decided(Epoch(1), to);
            }
            for later in [0, 999] {
                assert_eq!(failover.step(ms(at + later), &config(), true, reach), FailoverStep::Retry);
            }
        }
    }
}
