//! Finds out from the counters of a connection which messages to another store are still on their way.

use common::wire::chunk_chunk::{Peer, STILL_APPLYING};
use common::{ChunkHandle, Serial, Span, Time};
use std::collections::VecDeque;

/// How often the I/O layer looks at a connection with undelivered data.
pub const SAMPLE_INTERVAL: Span = Span::from_ms(100);
/// After so many retransmissions without an answer, which take 3 s, the next one is as far away. TCP doubles that
/// time further, so a connection would stay silent after an outage of the network for as long as that has lasted.
const UNANSWERED_MAX: u8 = 4;

/// Whether a connection with so many unanswered retransmissions is to be replaced, once a new one can be made.
pub fn is_stuck(unanswered: u8) -> bool {
    unanswered >= UNANSWERED_MAX
}

/// The connections to another store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LinkClass {
    Control,
    Bulk,
    /// Made only when `Control` has a backlog. The node learns nothing of what becomes of this connection.
    BacklogNotices,
}

impl LinkClass {
    pub fn of(msg: &Peer) -> LinkClass {
        match noticed_backlog(msg) {
            Some(_) => LinkClass::BacklogNotices,
            None if msg.is_bulk() => LinkClass::Bulk,
            None => LinkClass::Control,
        }
    }
}

/// Tells another store that the control messages of the last `length` are still on their way to it. Answers and
/// other notices can wait there for seconds behind small writes, if a crowd shares the link.
pub(crate) fn backlog_notice(length: Span) -> Peer {
    Peer::Applied { handle: ChunkHandle::HOLE, epoch: STILL_APPLYING, serial: Serial(length.ms_up()) }
}

/// The length in a `backlog_notice`.
pub(crate) fn noticed_backlog(msg: &Peer) -> Option<Span> {
    let Peer::Applied { handle: ChunkHandle::HOLE, epoch: STILL_APPLYING, serial } = msg else { return None };
    Some(Span::from_ms(serial.0))
}

/// The counters of a connection, in bytes since its beginning.
#[derive(Clone, Copy, Debug)]
pub struct SentBytes {
    pub queued: u64,
    /// At least this much of `queued` has reached the other host.
    pub delivered: u64,
    /// Grows with each packet that arrives there.
    pub acknowledged: u64,
}

#[derive(Clone, Debug, Default)]
pub struct BacklogWatch {
    /// The times and `queued` of the samples whose data has not all arrived.
    samples: VecDeque<(Time, u64)>,
    /// All that was sent before this time has arrived.
    oldest: Time,
    acknowledged: u64,
}

impl BacklogWatch {
    /// Returns `oldest` for `Input::PeerBacklog`, if data of an earlier sample still waits, and some has moved.
    pub fn on_sample(&mut self, now: Time, bytes: SentBytes) -> Option<Time> {
        let has_moved = std::mem::replace(&mut self.acknowledged, bytes.acknowledged) < bytes.acknowledged;
        while let Some((at, _)) = self.samples.pop_front_if(|(_, queued)| *queued <= bytes.delivered) {
            self.oldest = at;
        }
        let report = (has_moved && !self.samples.is_empty()).then_some(self.oldest);

        self.samples.pop_back_if(|(_, queued)| *queued == bytes.queued);
        if bytes.delivered < bytes.queued {
            self.samples.push_back((now, bytes.queued));
        } else {
            self.oldest = now;
        }
        report
    }

    pub fn is_idle(&self) -> bool {
        self.samples.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_backlog_that_moves_is_reported() {
        let mut watch = BacklogWatch::default();
        let mut sample = |at, queued, delivered| {
            watch.on_sample(Time(at), SentBytes { queued, delivered, acknowledged: delivered })
        };
        assert_eq!(sample(1, 10, 10), None);
        assert_eq!(sample(2, 50, 20), None, "the kernel of a process that hangs takes some data, too");
        assert_eq!(sample(3, 90, 20), None);
        assert_eq!(sample(4, 90, 30), Some(Time(1)));
        assert_eq!(sample(5, 90, 60), Some(Time(2)));
        assert_eq!(sample(6, 90, 90), None);
        assert!(watch.is_idle());
    }
}
