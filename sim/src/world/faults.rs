//! Begins the faults of the plan, and ends those whose time is over.

use super::parts::network::ConnectionFault;
use super::plan::FaultKind;
use super::truncations::TruncationKind;
use super::{Event, World};
use chunkserver_core::io::Input;
use common::Span;
use common::limits::SELF_FENCE_MS;

impl World {
    pub(super) fn inject(&mut self, what: FaultKind) {
        self.trace.push(format!("{} {what:?}", self.now.0));
        match what {
            FaultKind::Fence { writer, crashed } => self.fence(writer, crashed),
            FaultKind::Kill { store, power, told, back_ms } => {
                self.kill(store, power, told);
                self.queue.schedule(self.now + Span::from_ms(back_ms), Event::Restart { store });
            }
            FaultKind::Pause { store, ms } => {
                let until = self.now + Span::from_ms(ms);
                let server = &mut self.servers[store];
                if server.node.is_some() {
                    server.paused_until = Some(until.max(server.paused_until.unwrap_or(until)));
                }
            }
            FaultKind::Hang { store, ms } => {
                let incarnation = self.servers[store].incarnation;
                self.servers[store].hung_until = self.now + Span::from_ms(ms);
                let at = self.now + Span::from_ms(SELF_FENCE_MS);
                self.queue.schedule(at, Event::SelfFence { store, incarnation });
            }
            FaultKind::Cut { from, to, ms, breaks } => {
                let until = self.now + Span::from_ms(ms);
                self.network.cut(ConnectionFault { from, to, until, disconnects: breaks });
                if breaks {
                    // The sender notices the broken connection, and cannot reconnect until the fault ends.
                    let peer = self.servers[to].id;
                    self.send_input(from, Input::PeerUnreachable { peer });
                }
            }
            FaultKind::ClientCut { writer, store, ms } => {
                self.client_links.cut(writer, self.servers[store].id, self.now + Span::from_ms(ms))
            }
            FaultKind::Deaf { store, ms } => {
                self.servers[store].masters_unreachable_until = self.now + Span::from_ms(ms)
            }
            FaultKind::Island { store, ms, breaks } => {
                self.servers[store].masters_unreachable_until = self.now + Span::from_ms(ms);
                for other in (0..self.servers.len()).filter(|n| *n != store) {
                    self.inject(FaultKind::Cut { from: store, to: other, ms, breaks });
                    self.inject(FaultKind::Cut { from: other, to: store, ms, breaks });
                }
            }
            FaultKind::Drain { store, ms } => {
                self.drain(store, true);
                self.queue.schedule(self.now + Span::from_ms(ms), Event::Undrain { store });
            }
            FaultKind::Lose { store, told, after_ms } => {
                self.lose_store(store, told, Span::from_ms(after_ms))
            }
            FaultKind::SetBack { store, after_ms } => self.take_image(store, Span::from_ms(after_ms)),
            FaultKind::Election { ms } => self.masters.election(self.now, ms),
            FaultKind::LoseMasters { behind_ms, stores } => self.lose_masters(behind_ms, &stores),
            FaultKind::Erasure { code } => self.set_policy(code.as_deref()),
            FaultKind::Snapshot => self.take_snapshot(),
            FaultKind::DeleteSnapshot => self.delete_snapshot(),
            FaultKind::Clone { chunk } => self.begin_clone(chunk),
            FaultKind::Truncate { chunk } => self.begin_truncation(chunk, TruncationKind::Truncate),
            FaultKind::Empty { chunk } => self.begin_truncation(chunk, TruncationKind::Empty),
            FaultKind::Complete { chunk } => self.begin_truncation(chunk, TruncationKind::CompleteUpload),
            FaultKind::Damage { chunk } => self.damage(chunk),
            FaultKind::Checkpoint { store } if self.plan.options.compactions && self.plan.seed % 4 == 1 => {
                self.send_input(store, Input::Compact)
            }
            FaultKind::Checkpoint { store } => {
                self.send_input(store, Input::Checkpoint { defragments: true })
            }
        }
    }

    pub(super) fn end_expired_faults(&mut self) {
        let now = self.now;
        let expired = self.network.end_expired_faults(now);
        for cut in expired.into_iter().filter(|c| c.disconnects) {
            self.send_input(cut.from, Input::PeerReset { peer: self.servers[cut.to].id });
        }
        for n in 0..self.servers.len() {
            self.servers[n].paused_until.take_if(|until| *until <= now);
        }
    }

    /// Kills a store permanently. Unless `losses_unsaid` is set, declares it lost after the delay `after`.
    pub(super) fn lose_store(&mut self, store: usize, told: bool, after: Span) {
        self.kill(store, false, told);
        self.servers[store].lost = true;
        if !self.plan.options.losses_unsaid {
            self.queue.schedule(self.now + after, Event::DeclareLost { store });
        }
    }
}
