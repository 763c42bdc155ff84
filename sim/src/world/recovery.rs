//! Simulates the loss of all masters, possibly with some stores, and their recovery from an older state, as
//! `cairn master --recover` does it.

use super::masters::Masters;
use super::{Event, World};
use common::{Span, StoreId, Time};
use master_core::Metadata;

/// Delay before the recovery surveys the stores. By then, all messages of the lost masters have arrived.
const RECOVERY_DELAY: Span = Span::from_ms(6000);
/// Interval between checks of whether all surviving stores are reachable.
const RETRY_INTERVAL: Span = Span::from_ms(50);

impl World {
    /// Keeps the present state of the masters for a later recovery.
    pub(super) fn back_up_metadata(&mut self) {
        if self.plan.options.recoveries > 0 {
            let Masters { state, history, .. } = &mut self.masters;
            history.push((self.now, state.clone()));
        }
    }

    /// Destroys all masters and these stores. Only the masters' state of `behind_ms` ago survives.
    pub(super) fn lose_masters(&mut self, behind_ms: u64, stores: &[usize]) {
        if self.masters.leaderless_until == Time::NEVER {
            // The masters are lost already.
            return;
        }
        self.masters.leaderless_until = Time::NEVER;
        for n in stores {
            self.kill(*n, false, false);
            self.servers[*n].lost = true;
        }
        let before = self.now.0.saturating_sub(Span::from_ms(behind_ms).0);
        let history = self.masters.history.iter().rev().find(|(at, _)| at.0 <= before);
        if let Some((_, state)) = history.filter(|_| behind_ms > 0) {
            self.masters.state = state.clone();
        }
        self.queue.schedule(self.now + RECOVERY_DELAY, Event::RecoverMasters);
    }

    /// Recovers a new master from the old state, as soon as all surviving stores can report their chunks.
    pub(super) fn recover_masters(&mut self) {
        let answers = |n: &usize| {
            let server = &self.servers[*n];
            server.lost
                || server.node.is_some()
                    && server.paused_until.is_none()
                    && !self.servers[*n].is_cut_off_from_masters(self.now)
        };
        if !(0..self.servers.len()).all(|n| answers(&n)) {
            return self.queue.schedule(self.now + RETRY_INTERVAL, Event::RecoverMasters);
        }

        let lost: Vec<StoreId> = self.servers.iter().filter(|s| s.lost).map(|s| s.id).collect();
        let survey = self.servers.survey();
        let Masters { state, leaderless_until: away_until, leader, repairs, conversions, history, .. } =
            &mut self.masters;
        let done = state.recover(survey, &lost, 0).expect("the lost stores are known");
        state.check();

        *away_until = self.now;
        leader.enter_term(leader.term() + 1, self.now, state.clock_ns());
        *repairs = Default::default();
        *conversions = Default::default();
        *history = Default::default();
        self.trace.push(format!("{} recovered {done:?}", self.now.0));
    }
}

/// The states from which the masters can be recovered, and the time of each.
pub(super) type StateHistory = Vec<(Time, Metadata)>;
