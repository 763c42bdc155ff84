//! Measures how long a client's own link needs for data. Behind a slow link, a healthy server can seem silent
//! for seconds, since its packets wait behind those of other connections. So timeouts grow with this measure
//! as they do with the round trip.
//!
//! Only the time in which a transfer was under way and moved counts. A server that hangs, or that is slow to
//! begin its answer, therefore does not make the link look slow. And an idle link has no queue, so the measure
//! applies only while transfers move.

use crate::limits::PIECE_BYTES_MAX;
use crate::{Span, Time};
use std::collections::VecDeque;
use std::time::Duration;

/// Bytes of one sample. It is larger than the bursts that shaped links let through at full speed.
const SAMPLE_BYTES: u64 = PIECE_BYTES_MAX as u64;
const SAMPLES_MAX: usize = 8;
/// This many fast samples prove that a link is fast, and so does a majority. One among slow ones does not:
/// when a lost packet has been sent again, all that had arrived behind it is delivered at once.
const FAST_SAMPLES_MIN: usize = 3;
/// A link whose samples take less time than this (84 Mbit/s) is fast, and leaves all timeouts as they are.
const SLOW_SAMPLE: Span = Span::from_ms(25);
/// A pause within a transfer counts at most this long, which covers one retransmission timeout of TCP.
const PAUSE_MAX: Span = Span::from_ms(250);
/// A link counts as idle if no transfer has moved for this time, which covers three retransmissions of TCP.
const IDLE_AFTER: Span = Span::from_ms(2000);
/// The measure is forgotten if no sample was completed for this time, since the link may have changed.
const SAMPLE_TTL: Span = Span::from_ms(60_000);
/// The time for a byte on a link that may be slow, in nanoseconds. That is 1 Mbit/s.
const SLOW_BYTE_NS: u64 = 8000;

/// The pace of one direction of a link, over all connections that share it.
#[derive(Clone, Debug, Default)]
pub struct LinkPace {
    open: OpenSample,
    /// The times of the latest complete samples, the oldest first.
    samples: VecDeque<Span>,
    /// A low quantile of `samples`. One slow server among several that are in use spoils only its share.
    typical: Option<Span>,
    /// When a transfer last moved. Earlier time has been counted, so concurrent transfers count it only once.
    counted_until: Time,
    /// Whether `typical` was fast when it was last known. It outlasts the samples.
    was_fast: bool,
}

#[derive(Clone, Debug, Default)]
struct OpenSample {
    began: Time,
    bytes: u64,
    pauses_ns: u64,
    longest_pause_ns: u64,
}

impl OpenSample {
    /// The longest pause is left out, since a process may have been stopped in the middle of a transfer.
    fn time(&self) -> Span {
        Span(self.pauses_ns - self.longest_pause_ns)
    }
}

impl LinkPace {
    /// Records that bytes have crossed the link. If they continue a transfer, `awaited_since` is when that
    /// transfer last moved.
    pub fn on_moved(&mut self, now: Time, bytes: u64, awaited_since: Option<Time>) {
        if now.since(self.open.began) >= SAMPLE_TTL {
            *self = LinkPace { was_fast: self.was_fast, ..LinkPace::default() };
            self.open.began = now;
        }
        if let Some(since) = awaited_since {
            let pause = now.since(since.max(self.counted_until)).min(PAUSE_MAX);
            self.counted_until = self.counted_until.max(now);
            self.open.pauses_ns += pause.0;
            self.open.longest_pause_ns = self.open.longest_pause_ns.max(pause.0);
        }
        self.open.bytes += bytes;
        if self.open.bytes >= SAMPLE_BYTES {
            self.complete_sample(now);
        }
    }

    fn complete_sample(&mut self, now: Time) {
        let sample = std::mem::replace(&mut self.open, OpenSample { began: now, ..OpenSample::default() });
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.samples.push_back(Span(sample.time().0 * SAMPLE_BYTES / sample.bytes));
        let mut sorted = Vec::from(self.samples.clone());
        sorted.sort_unstable();
        let rank = (sorted.len() / 2).min(FAST_SAMPLES_MIN - 1);
        self.was_fast = *self.typical.insert(sorted[rank]) < SLOW_SAMPLE;
    }

    /// How long a second copy of these bytes may occupy the link. On an idle link, a late answer looks like a
    /// server that hangs, and waiting for this time costs no more than asking again in vain. It is zero if the
    /// link has proved fast, or is unused because all servers are on this host.
    pub fn cost_of_repeating(&self, bytes: u32) -> Duration {
        let is_unused = self.typical.is_none() && self.open.bytes == 0;
        Duration::from_nanos(if self.was_fast || is_unused { 0 } else { u64::from(bytes) * SLOW_BYTE_NS })
    }

    /// The time that a slow link needs for 128 KiB; zero for a fast or idle link. Until the first sample is complete,
    /// the time that it has taken so far stands in for it, so that the first transfer is not repeated either.
    pub fn delay(&self, now: Time) -> Duration {
        let sample = self.typical.unwrap_or(self.open.time());
        let is_slow = sample >= SLOW_SAMPLE && now.since(self.counted_until) < IDLE_AFTER;
        if is_slow { Duration::from_nanos(sample.0 / 2) } else { Duration::ZERO }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PACKET_BYTES: u64 = 1024;

    #[derive(Default)]
    struct Link {
        pace: LinkPace,
        now: Time,
    }

    impl Link {
        /// Packets arrive at this interval, in turn on each of the connections.
        fn carry(&mut self, packets: u64, interval_us: u64, connections: u64) {
            for n in 0..packets {
                self.now = self.now + Span(interval_us * 1000);
                let since = (n >= connections).then(|| Time(self.now.0 - connections * interval_us * 1000));
                self.pace.on_moved(self.now, PACKET_BYTES, since);
            }
        }

        fn delay_ms(&self) -> u128 {
            self.pace.delay(self.now).as_millis()
        }
    }

    #[test]
    fn a_slow_link_shows_in_its_first_transfer_and_connections_share_its_time() {
        for connections in [1, 3] {
            let mut link = Link::default();
            link.carry(10, 8000, connections);
            assert!(link.delay_ms() >= 24, "{}", link.delay_ms());
            link.carry(2000, 8000, connections);
            assert!((1000..1024).contains(&link.delay_ms()), "{}", link.delay_ms());
        }
    }

    #[test]
    fn repeating_is_free_only_on_a_link_that_is_unused_or_has_proved_fast() {
        let mut link = Link::default();
        let cost_ms = |link: &Link| link.pace.cost_of_repeating(125_000).as_millis();
        assert_eq!(cost_ms(&link), 0);
        link.carry(1, 8, 1);
        assert_eq!(cost_ms(&link), 1000, "one packet proves nothing");
        link.carry(256, 8, 1);
        link.now = link.now + SAMPLE_TTL;
        link.carry(1, 8, 1);
        assert_eq!(cost_ms(&link), 0, "a fast link was only idle");
        link.carry(256, 800, 1);
        assert_eq!(cost_ms(&link), 1000);
    }

    #[test]
    fn late_answers_and_a_stopped_server_do_not_make_a_link_slow() {
        let mut link = Link::default();
        (0..100).for_each(|_| link.carry(1, 100_000, 1));
        assert_eq!(link.delay_ms(), 0);
        link.carry(2, 5_000_000, 1);
        assert_eq!(link.delay_ms(), 0);
    }

    #[test]
    fn the_burst_after_a_lost_packet_does_not_make_a_slow_link_fast() {
        for samples_before in 1..=SAMPLES_MAX as u64 {
            let mut link = Link::default();
            link.carry(256 * samples_before, 800, 1);
            link.carry(256, 1, 1);
            assert!(link.delay_ms() >= 100, "after {samples_before} samples");
        }
    }

    #[test]
    fn one_slow_server_among_fast_ones_does_not_make_a_link_slow() {
        let mut link = Link::default();
        for _ in 0..10 {
            link.carry(512, 8, 1);
            link.carry(256, 8000, 1);
            assert_eq!(link.delay_ms(), 0);
        }
    }

    #[test]
    fn the_delay_rests_while_the_link_is_idle_and_ends_with_fast_transfers() {
        let mut link = Link::default();
        link.carry(2048, 800, 1);
        let delay_ms = link.delay_ms();
        link.now = link.now + IDLE_AFTER;
        assert!(delay_ms > 0 && link.delay_ms() == 0);
        link.carry(2, 800, 1);
        assert_eq!(link.delay_ms(), delay_ms);
        link.carry(768, 8, 1);
        assert_eq!(link.delay_ms(), 0);
    }
}
