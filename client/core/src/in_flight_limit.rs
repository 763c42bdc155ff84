//! Adapts the bytes that a stream has in flight: a few times what its path delivers within the lowest latency.
//! More would mostly queue, and delay other traffic. But a disk that seeks gets faster with a longer queue, so
//! the stream tries the double now and then. (Cardwell and others, "BBR", ACM Queue 2016.)

use common::limits::{CHUNK_CLIENT_WINDOW, PIECE_BYTES_MAX, RUN_BYTES, WRITE_BYTES_MAX};
use common::{Span, Time};
use std::time::Duration;

/// The limit ends at what the path delivers in this time, which is well below the time limits of requests.
const QUEUE_TIME_MAX: Span = Span::from_ms(200);
/// A distant path holds more than that without any queue. It gets up to this multiple of the lowest limit.
const DISTANT_FACTOR_MAX: u64 = 3;
/// A round lasts for a whole window, and for one of these. A shorter one could fall between two seeks.
const ROUND_TIME_MIN: Span = Span::from_ms(10);
const ROUND_BYTES_MIN: u64 = RUN_BYTES;
const ROUNDS_BEFORE_FIRST_PROBE: u32 = 3;
const ROUNDS_BETWEEN_PROBES: u32 = 7;
/// The first round of a probe still has answers to requests from before it.
const PROBE_ROUNDS: u32 = 2;
const LONG_WIRE: Duration = Duration::from_millis(3);
/// The limit covers this many round trips of a long wire. A run exceeds what one connection carries in one of
/// them, and so takes two. The third lets the limit grow.
const LONG_WIRE_TRIPS: u64 = 3;
/// An older measurement says too little about the path for a new stream to begin with it.
const SPARE_AGE_MAX: Span = Span::from_ms(2000);

/// Whether a round trip is so long that it limits a stream before disks and processors do.
pub fn is_long_wire(round_trip: Duration) -> bool {
    round_trip >= LONG_WIRE
}

#[derive(Debug)]
struct Bounds {
    /// The size of a full request.
    request_bytes: u64,
    /// This many full requests keep one link busy.
    requests_min: u64,
    requests_max: u64,
    /// The limit covers at least this time, for which even a fast path pauses: for a flush, or for a processor.
    pause: Span,
    /// The limit covers this multiple of the lowest latency.
    latencies: u64,
}

const WRITES: Bounds = Bounds {
    request_bytes: WRITE_BYTES_MAX as u64,
    requests_min: 2,
    // That window also counts the answered writes behind the oldest unanswered one.
    requests_max: CHUNK_CLIENT_WINDOW / 2,
    pause: Span::from_ms(25),
    // A disk commits all waiting writes together, so a longer queue saves it seeks and flushes.
    latencies: 4,
};
const READS: Bounds = Bounds {
    request_bytes: PIECE_BYTES_MAX as u64,
    requests_min: 4,
    requests_max: 256,
    pause: Span::from_ms(4),
    latencies: 2,
};

impl Bounds {
    /// A small request counts as a quarter of a full one, since it costs a store more than its bytes.
    fn weight(&self, bytes: u64) -> u64 {
        bytes.max(self.request_bytes / 4)
    }

    fn bytes_min(&self) -> u64 {
        self.requests_min * self.request_bytes
    }
}

/// Counts the time with a request in flight, once for all requests that overlap.
#[derive(Clone, Debug, Default)]
pub(crate) struct BusyTime {
    /// The end of the latest request. Earlier time has been counted as busy or idle.
    counted_until: Time,
}

impl BusyTime {
    /// Records a request, and returns the part of its time that was not counted yet.
    pub fn add(&mut self, began: Time, ended: Time) -> Span {
        let new = ended.since(began.max(self.counted_until));
        self.counted_until = self.counted_until.max(ended);
        new
    }
}

/// The limit that a stream has left behind. Only one stream inherits it, so many new ones cannot flood the path.
#[derive(Clone, Debug, Default)]
pub struct SpareWindow {
    bytes: u64,
    measured_at: Time,
}

impl SpareWindow {
    /// The limit, or 0 if it is outdated or taken.
    pub fn bytes(&self, now: Time) -> u64 {
        if now.since(self.measured_at) < SPARE_AGE_MAX { self.bytes } else { 0 }
    }
}

/// The answers since the limit was last set.
#[derive(Clone, Debug, Default)]
struct Round {
    /// What was in flight when the round began. The round covers that, even if the limit is lower now: the
    /// latency of a long queue would make a part of it look slow, and the limit would fall further.
    backlog_bytes: u64,
    bytes: u64,
    answers: u64,
    latencies_ns: u64,
    /// The time with a request in flight. Pauses of the program say nothing about the path.
    busy_ns: u64,
}

impl Round {
    fn mean_latency(&self) -> Span {
        Span(self.latencies_ns / self.answers)
    }

    /// The bytes that are delivered in `time`. Answers that arrive in a burst have still taken their latency.
    fn delivered_in(&self, time: Span) -> u64 {
        self.bytes.saturating_mul(time.0) / self.busy_ns.max(self.mean_latency().0).max(1)
    }
}

/// Finds out whether a path gets faster with more in flight than its latency explains.
#[derive(Clone, Debug)]
struct Probe {
    is_running: bool,
    /// The rounds until the probe ends, or the next one begins.
    rounds_left: u32,
    /// The highest rate since the last probe, in bytes per second. Chance would often beat the mean.
    best_rate: u64,
    /// The limit that has last proved faster. Each failed probe lowers it, since the path may have changed.
    proven_bytes: u64,
}

impl Probe {
    /// Records the rate of a round under `limit`. Returns the lowest limit for the next round.
    fn on_round(&mut self, rate: u64, limit: u64) -> u64 {
        self.rounds_left -= 1;
        if !self.is_running {
            self.best_rate = self.best_rate.max(rate);
            return if self.rounds_left == 0 { self.begin(limit) } else { self.proven_bytes };
        }
        if rate.saturating_sub(self.best_rate) > self.best_rate / 10 {
            self.best_rate = rate;
            self.proven_bytes = limit;
            return self.begin(limit);
        }
        if self.rounds_left > 0 {
            return limit;
        }

        *self = Probe::after(ROUNDS_BETWEEN_PROBES, self.proven_bytes / 8 * 7);
        self.proven_bytes
    }

    fn after(rounds_left: u32, proven_bytes: u64) -> Probe {
        Probe { is_running: false, rounds_left, best_rate: 0, proven_bytes }
    }

    fn begin(&mut self, limit: u64) -> u64 {
        self.is_running = true;
        self.rounds_left = PROBE_ROUNDS;
        2 * limit
    }
}

/// The window of one stream. Each `on_sent` needs an `on_ended` with the same size.
#[derive(Clone, Debug)]
pub struct InFlightLimit {
    bounds: &'static Bounds,
    limit_bytes: u64,
    bytes: u64,
    requests: u64,
    round: Round,
    busy: BusyTime,
    /// The end of the round from which the limit follows.
    measured_at: Time,
    /// The round trip of the network alone, if it is known to be long.
    long_wire: Option<Span>,
    /// The lowest mean latency of a round. Single requests can be much faster, if they hit a cache.
    latency_min: Span,
    /// The latency of the fastest request, which has not waited behind others on a slow link.
    fastest: Span,
    probe: Probe,
}

impl InFlightLimit {
    /// For writes of at most 1 MiB (`WRITE_BYTES_MAX`).
    pub fn of_writes() -> InFlightLimit {
        InFlightLimit::within(&WRITES)
    }

    /// For reads of at most 256 KiB (`PIECE_BYTES_MAX`).
    pub fn of_reads() -> InFlightLimit {
        InFlightLimit::within(&READS)
    }

    fn within(bounds: &'static Bounds) -> InFlightLimit {
        InFlightLimit {
            bounds,
            limit_bytes: bounds.bytes_min(),
            bytes: 0,
            requests: 0,
            round: Round::default(),
            busy: BusyTime::default(),
            measured_at: Time(0),
            long_wire: None,
            latency_min: Span(u64::MAX),
            fastest: Span(u64::MAX),
            probe: Probe::after(ROUNDS_BEFORE_FIRST_PROBE, 0),
        }
    }

    /// Sets the round trip of the network to the stores that the stream uses now.
    pub fn set_round_trip(&mut self, round_trip: Duration) {
        self.long_wire = is_long_wire(round_trip).then_some(Span(round_trip.as_nanos() as u64));
    }

    pub fn is_on_long_wire(&self) -> bool {
        self.long_wire.is_some()
    }

    /// Takes over the limit of an earlier stream if that is higher, which saves the round trips of growing.
    pub fn inherit(&mut self, spare: &mut SpareWindow, now: Time) {
        if spare.bytes(now) > self.limit_bytes {
            self.limit_bytes = std::mem::take(&mut spare.bytes);
            self.measured_at = spare.measured_at;
        }
    }

    pub fn to_spare(&self) -> SpareWindow {
        SpareWindow { bytes: self.limit_bytes, measured_at: self.measured_at }
    }

    pub fn is_full(&self) -> bool {
        self.bytes >= self.limit_bytes || self.requests >= self.bounds.requests_max
    }

    pub fn on_sent(&mut self, bytes: u64) {
        self.bytes += self.bounds.weight(bytes);
        self.requests += 1;
    }

    pub fn on_ended(&mut self, bytes: u64, began: Time, ended: Time) {
        let weight = self.bounds.weight(bytes);
        self.bytes -= weight;
        self.requests -= 1;

        let latency = ended.since(began);
        self.fastest = self.fastest.min(latency);
        self.round.bytes += weight;
        self.round.answers += 1;
        self.round.latencies_ns += latency.0;
        self.round.busy_ns += self.busy.add(began, ended).0;

        let is_long = self.round.bytes >= ROUND_BYTES_MIN || self.round.busy_ns >= ROUND_TIME_MIN.0;
        if is_long && self.round.bytes >= self.limit_bytes.max(self.round.backlog_bytes) {
            self.measured_at = ended;
            self.end_round();
        }
    }

    fn end_round(&mut self) {
        let round = std::mem::take(&mut self.round);
        self.round.backlog_bytes = self.bytes;
        self.latency_min = self.latency_min.min(round.mean_latency());
        let pause = self.bounds.pause.max(Span(LONG_WIRE_TRIPS * self.long_wire.unwrap_or_default().0));
        let needed = round.delivered_in(Span(self.bounds.latencies * self.latency_min.0).max(pause));
        let probed = self.probe.on_round(round.delivered_in(Span::from_ms(1000)), self.limit_bytes);

        let bytes_min = self.bounds.bytes_min();
        let bytes_max = self.bounds.requests_max * self.bounds.request_bytes;
        let queue = round.delivered_in(QUEUE_TIME_MAX);
        let distant = queue.saturating_add(round.delivered_in(self.fastest));
        let allowed = queue.max(distant.min(DISTANT_FACTOR_MAX * bytes_min));
        self.limit_bytes = needed.max(probed).min(allowed).clamp(bytes_min, bytes_max);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::VecDeque;

    /// Sends 3,000 full requests, and returns how many were in flight before each answer, sorted. The path serves
    /// one at a time, in `service_us` of the number in flight. Its answer then travels for `delay_ms`.
    fn depths(window: &mut InFlightLimit, delay_ms: u64, service_us: fn(u64) -> u64) -> Vec<u64> {
        let bytes = window.bounds.request_bytes;
        let mut now = window.busy.counted_until;
        let mut served = now;
        let mut sent = VecDeque::from(vec![now; window.requests as usize]);
        let mut depths = vec![];
        for _ in 0..3000 {
            while !window.is_full() {
                window.on_sent(bytes);
                sent.push_back(now);
            }
            depths.push(window.requests);

            let began = sent.pop_front().unwrap();
            served = served.max(began) + Span(1000 * service_us(window.requests));
            now = served + Span::from_ms(delay_ms);
            window.on_ended(bytes, began, now);
        }
        depths.sort_unstable();
        depths
    }

    #[test]
    fn a_slow_link_keeps_the_lowest_limit() {
        assert_eq!(depths(&mut InFlightLimit::of_writes(), 1, |_| 800_000), [2; 3000]);
        assert_eq!(depths(&mut InFlightLimit::of_reads(), 1, |_| 200_000), [4; 3000]);
    }

    #[test]
    fn a_long_path_is_filled() {
        assert!(depths(&mut InFlightLimit::of_reads(), 20, |_| 500)[100] > 40);
        assert_eq!(depths(&mut InFlightLimit::of_writes(), 450, |_| 1000)[100], 6);
    }

    fn on_wire(round_trip_ms: u64) -> InFlightLimit {
        let mut window = InFlightLimit::of_reads();
        window.set_round_trip(Duration::from_millis(round_trip_ms));
        window
    }

    #[test]
    fn a_long_wire_gets_three_round_trips_of_data_unless_it_is_slow() {
        assert!(depths(&mut on_wire(20), 20, |_| 500)[500] >= 110);
        assert_eq!(depths(&mut on_wire(100), 100, |_| 200_000), [4; 3000]);
    }

    #[test]
    fn one_stream_inherits_a_window_until_its_measurement_is_old() {
        let mut first = on_wire(20);
        depths(&mut first, 20, |_| 500);
        let heir = |spare: &mut SpareWindow, age_ms| {
            let mut window = on_wire(20);
            window.inherit(spare, first.measured_at + Span::from_ms(age_ms));
            window
        };
        let mut spare = first.to_spare();
        let second = heir(&mut spare, 1500);
        assert_eq!(second.limit_bytes, first.limit_bytes);
        assert_eq!(heir(&mut spare, 1500).limit_bytes, READS.bytes_min());
        assert_eq!(heir(&mut second.to_spare(), 2500).limit_bytes, READS.bytes_min());
    }

    #[test]
    fn busy_processors_get_no_long_queue() {
        assert!(depths(&mut InFlightLimit::of_reads(), 0, |_| 1000)[1500] <= 8);
    }

    #[test]
    fn a_disk_that_gains_from_a_queue_gets_one() {
        assert!(depths(&mut InFlightLimit::of_writes(), 0, |depth| 4000 + 32_000 / depth)[1500] >= 16);
    }

    #[test]
    fn the_limit_is_bounded_and_falls_when_the_path_gets_slow() {
        let mut window = InFlightLimit::of_reads();
        assert_eq!(depths(&mut window, 50, |_| 10)[2999], 256);
        assert_eq!(depths(&mut window, 50, |_| 200_000)[2000], 4);
    }
}
