//! Finds out from the counters of a connection which messages to another store are still on their way.

use common::{Span, Time};
use std::collections::VecDeque;

/// How often the I/O layer looks at a connection with undelivered data.
pub const SAMPLE_INTERVAL: Span = Span::from_ms(100);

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
