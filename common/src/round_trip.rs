//! Round-trip time estimates, and the timeouts derived from them. Each timeout has a floor that suits a local
//! network. It grows with network latency and with the delay of a slow link, but not with the response time
//! of a busy or paused server.

use std::time::Duration;

/// Round trips for a small exchange: three for a new connection, one for the request, and one for a lost
/// packet.
const REPLY_TRIPS: u32 = 5;
/// Round trips for a request that carries data, or waits behind data. TCP begins with ten packets and doubles
/// them with each round trip, so a few MiB take nine.
const TRANSFER_TRIPS: u32 = 12;
/// Round trips for a request that waits behind others which keep moving. A slow link carries 32 MiB in this
/// time.
const BACKLOG_TRIPS: u32 = 256;
/// Cap on measured round trips. Linux retransmits a SYN after this time, so a longer handshake says nothing
/// about latency.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(1);

/// A client's estimate of the round-trip time to one server. The default has no samples, so all timeouts are
/// at their floors.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RoundTrip {
    /// Duration of the last TCP handshake. The server's kernel completes it, so it reflects route changes but
    /// not server load.
    handshake: Duration,
    /// The fastest reply from the server process. Unlike the handshake, it includes the path behind a proxy
    /// such as an ssh tunnel.
    fastest_reply: Option<Duration>,
    /// See `LinkPace::delay`.
    link_delay: Duration,
}

impl RoundTrip {
    /// Records the time of a TCP handshake.
    pub fn on_handshake(&mut self, took: Duration) {
        if took < ROUND_TRIP_MAX {
            self.handshake = took;
        }
    }

    /// Records the time from a message to the server's answer.
    pub fn on_answer(&mut self, took: Duration) {
        self.fastest_reply = Some(self.fastest_reply.unwrap_or(ROUND_TRIP_MAX).min(took));
        self.handshake = self.handshake.min(took);
    }

    /// Whether the server has ever answered.
    pub fn is_measured(self) -> bool {
        self.fastest_reply.is_some()
    }

    /// Assumes that a server which has never answered is at least as far as `other`.
    #[must_use]
    pub fn or(self, other: RoundTrip) -> RoundTrip {
        RoundTrip { fastest_reply: self.fastest_reply.or(Some(other.time())), ..self }
    }

    /// The round trip over a link with this delay, which `LinkPace` measures.
    #[must_use]
    pub fn behind(self, link_delay: Duration) -> RoundTrip {
        RoundTrip { link_delay: link_delay.min(ROUND_TRIP_MAX), ..self }
    }

    /// The time that the network needs for a message and its answer.
    pub fn time(self) -> Duration {
        self.handshake.max(self.fastest_reply.unwrap_or_default()).max(self.link_delay)
    }

    /// The time limit for connecting, or for the first sign of an answer.
    pub fn for_reply(self, floor: Duration) -> Duration {
        self.limit(floor, REPLY_TRIPS)
    }

    /// The time limit for a whole request, after which it is sent again or given up.
    pub fn for_transfer(self, floor: Duration) -> Duration {
        self.limit(floor, TRANSFER_TRIPS)
    }

    /// The time limit for a request while the data before it keeps moving.
    pub fn for_backlog(self, floor: Duration) -> Duration {
        self.limit(floor, BACKLOG_TRIPS)
    }

    /// Allows at least one round trip on top of `floor`, since the server's processing may take all of
    /// `floor`.
    fn limit(self, floor: Duration, trips: u32) -> Duration {
        floor.saturating_add(self.time()).max(self.time() * trips)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn measured(handshake_ms: u64, answers_ms: &[u64]) -> RoundTrip {
        let mut round_trip = RoundTrip::default();
        round_trip.on_handshake(ms(handshake_ms));
        answers_ms.iter().for_each(|took| round_trip.on_answer(ms(*took)));
        round_trip
    }

    #[test]
    fn limits_stay_at_their_floors_nearby_and_grow_with_the_distance() {
        assert_eq!(RoundTrip::default().for_transfer(ms(700)), ms(700));
        assert_eq!(measured(1, &[1]).for_transfer(ms(700)), ms(701));
        let far = measured(150, &[155, 151]);
        assert_eq!((far.for_reply(ms(300)), far.for_transfer(ms(700))), (ms(755), ms(1812)));
        assert_eq!(measured(0, &[151]).time(), ms(151), "a relay answers the handshake");
    }

    #[test]
    fn limits_grow_with_the_delay_of_a_slow_link_up_to_a_bound() {
        let limit = |delay| measured(1, &[1]).behind(ms(delay)).for_transfer(ms(700));
        assert_eq!([limit(0), limit(100), limit(60_000)], [ms(701), ms(1200), ms(12_000)]);
    }

    #[test]
    fn a_busy_or_paused_server_is_not_far() {
        assert_eq!(measured(0, &[900, 1, 800, 60_000]).time(), ms(1));
        assert_eq!(measured(0, &[60_000]).time(), ROUND_TRIP_MAX);
        assert_eq!(measured(1001, &[]).time(), ms(0), "its kernel has dropped the first packet");
        assert_eq!(measured(400, &[1]).time(), ms(1), "the client itself was paused");
    }

    #[test]
    fn a_new_connection_shows_that_the_way_has_changed() {
        let mut moved = measured(1, &[1]);
        moved.on_handshake(ms(150));
        moved.on_answer(ms(160));
        assert_eq!(moved.time(), ms(150));
        moved.on_answer(ms(1));
        assert_eq!(moved.time(), ms(1));
    }

    #[test]
    fn only_a_server_that_has_never_answered_is_taken_to_be_as_far_as_another() {
        let far = measured(150, &[150]);
        assert_eq!(measured(0, &[]).or(far).time(), ms(150));
        assert_eq!(measured(0, &[1]).or(far).time(), ms(1));
    }
}
