//! Simulates what `chunkserver/src/control/` does for a store: it sends heartbeats, hands the answers to the
//! node, and tells the masters when the node has ended its lease. The node decides everything else.

use super::{Event, World};
use chunkserver_core::io::Input;
use chunkserver_core::renewal::{HeartbeatAnswer, Renewed};
use common::limits::{HEARTBEAT_COPYING_MS, HEARTBEAT_MS};
use common::{SessionId, Span};
use master_core::Command;
use rand::RngExt;

impl World {
    /// Sends a store's heartbeat, and schedules the next one.
    pub(super) fn send_heartbeat(&mut self, n: usize, session: SessionId) {
        let incarnation = self.servers[n].incarnation;
        if self.servers[n].session != session {
            return;
        }
        let early = Span(self.rng.random_range(0..Span::from_ms(HEARTBEAT_MS).0 / 4));
        let next = self.now + Span::from_ms(HEARTBEAT_MS) - early;
        self.queue.schedule(next, Event::SendHeartbeat { store: n, incarnation, session });
        self.send_one_heartbeat(n, session);
    }

    /// Sends a heartbeat without scheduling the next one.
    pub(super) fn send_one_heartbeat(&mut self, n: usize, session: SessionId) {
        let incarnation = self.servers[n].incarnation;
        if self.servers[n].session != session {
            return;
        }
        let sent = self.servers[n].local_time(self.now);
        let confirmed = self.servers[n].done_removals.clone();
        let snapshot = self.servers[n].node.as_ref().map_or(0, |node| node.snapshot());
        let fences = self.servers[n].fences.clone();
        let event = Event::Heartbeat { store: n, incarnation, session, sent, confirmed, snapshot, fences };
        self.schedule_soon(event);
    }

    /// The masters send a store the answer to its heartbeat.
    pub(super) fn answer_heartbeat(&mut self, n: usize, answer: HeartbeatAnswer) {
        let incarnation = self.servers[n].incarnation;
        self.schedule_soon(Event::HeartbeatAnswer { store: n, incarnation, answer: Box::new(answer) });
    }

    pub(super) fn on_heartbeat_answer(&mut self, n: usize, answer: HeartbeatAnswer) {
        if !self.servers[n].is_cut_off_from_masters(self.now) {
            self.step(n, Input::HeartbeatAnswered(answer));
        }
    }

    /// A renewal has taken effect. The next heartbeat reports it.
    pub(super) fn on_renewed(&mut self, n: usize, renewed: Renewed) {
        self.servers[n].done_removals = renewed.removals;
        self.servers[n].truncation_cursor = renewed.truncation_cursor;
        if renewed.session == self.servers[n].session {
            self.servers[n].fences = renewed.fences;
        }
        // Send early heartbeats only in runs with erasure coding or fences. In other runs they would only
        // make races rarer.
        if let Some(after) = renewed
            .next_heartbeat
            .filter(|_| self.plan.options.uses_erasure_coding() || self.plan.options.fences > 0)
            && self.servers[n].early_heartbeat <= self.now
        {
            let at = self.now + after.max(Span::from_ms(HEARTBEAT_COPYING_MS));
            self.servers[n].early_heartbeat = at;
            let incarnation = self.servers.incarnation(n);
            self.queue
                .schedule(at, Event::EarlyHeartbeat { store: n, incarnation, session: renewed.session });
        }
    }

    /// Takes a store with a hung disk out of service until the disk recovers. Unlike a real store, it does
    /// not check that other disks are healthier, since correctness does not depend on that.
    pub(super) fn self_fence(&mut self, n: usize) {
        if self.now < self.servers[n].hung_until
            && self.masters.has_leader(self.now)
            && !self.servers[n].is_cut_off_from_masters(self.now)
        {
            self.step(n, Input::EndSession);
        }
    }

    /// Tells the masters that a store has given up its lease, and schedules its next registration.
    pub(super) fn on_session_over(&mut self, n: usize, session: SessionId) {
        let server = &mut self.servers[n];
        let store = server.id;
        let hung_until = server.hung_until;
        let incarnation = server.incarnation;
        server.session = SessionId(0);
        self.apply(Command::StoreDown { store, session });
        self.send_input(n, Input::SelfFenced);
        self.queue.schedule(hung_until + Span(1), Event::Register { store: n, incarnation });
    }
}
