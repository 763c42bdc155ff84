//! What must hold in each state, and in each final state.

use super::Bounds;
use super::masters::{CHUNK, REPLICAS};
use super::state::State;
use super::writers::{AckedAppend, record};

impl State {
    /// Whether no client awaits a reply, all stores are up, no copy runs, and each replica serves reads.
    pub fn is_settled(&self, bounds: &Bounds) -> bool {
        let members = &self.masters.config().members;
        self.writers.iter().all(|writer| !writer.awaits_reply)
            && self.are_all_up()
            && (!bounds.repair || members.len() == REPLICAS)
            && self.masters.state.storage().repair(CHUNK).is_none()
            && members.iter().all(|member| self.read(*member).is_some())
    }

    /// Checks guarantee P2: a read returns everything that was acknowledged before.
    pub fn check_reads(&self) {
        for store in self.stores() {
            let Some(bytes) = self.read(store) else { continue };
            for AckedAppend { offset, writer, seq } in &self.acked {
                let wanted = record(*writer, *seq);
                let at = *offset as usize;
                let got = bytes.get(at..at + wanted.len());
                assert_eq!(got, Some(&wanted[..]), "{store} serves a read without {writer}/{seq} at {at}");
            }
        }
    }

    /// Checks guarantees P1 and P3: when nothing more can happen, all writes are acknowledged, each record is
    /// there once, and all replicas are equal.
    pub fn check_end(&self, bounds: &Bounds) {
        assert!(
            self.is_settled(bounds),
            "stuck: {:?} acknowledged, {:?}, writers {:?}, served {:?}",
            self.acked,
            self.masters.config(),
            self.writers,
            self.masters.config().members.iter().map(|m| self.read(*m)).collect::<Vec<_>>()
        );
        assert_eq!(self.acked.len(), bounds.writers as usize * bounds.writes as usize);
        let all: Vec<u8> = self.acked.iter().flat_map(|a| record(a.writer, a.seq)).collect();
        for &member in &self.masters.config().members {
            let bytes =
                self.read(member).expect("each replica serves the chunk, as `is_settled` has checked");
            assert_eq!(*bytes, *all, "{member} does not serve the acknowledged records in their order");
        }
    }
}
