//! Decides when the data for a store is spread over several connections, and which of them a request takes.
//!
//! One connection has two ceilings: it is decrypted on one core at each end, and it carries one socket buffer
//! for each round trip. Only the measured rate shows that it is near one of them. A queue does not, since a hard
//! disk or a slow link has one, too, and more connections would only mix up its requests.

use crate::in_flight_limit::{BusyTime, is_long_wire};
use crate::recent::Recent;
use common::limits::RUN_BYTES;
use common::{ChunkHandle, Time};
use std::time::Duration;

/// The number of bulk connections to a store that needs more than one.
pub const BULK_CONNS_MAX: usize = 4;
/// A machine with fewer cores has none to spare for further connections.
const CORES_MIN: usize = 8;
/// This rate takes a large part of a core, and no hard disk reaches it.
const CORE_BYTES_PER_S: u64 = 400_000_000;
/// Linux ends a send buffer at 4 MiB by default, which includes its bookkeeping and the unsent data.
const ROUND_TRIP_BYTES: u64 = 1024 * 1024;
/// A shorter sample could consist of what a store has read ahead.
const SAMPLE_BYTES: u64 = 2 * RUN_BYTES;
const RUNS_KEPT: usize = 64;

/// The rate of the large requests to one store, on all its connections.
#[derive(Debug, Default)]
pub struct StoreRate {
    busy: BusyTime,
    sample_bytes: u64,
    sample_ns: u64,
}

impl StoreRate {
    /// Records a request that has succeeded. If it completes a sample, returns the bytes per second.
    pub fn on_ended(&mut self, bytes: u64, began: Time, ended: Time) -> Option<u64> {
        self.sample_bytes += bytes;
        self.sample_ns += self.busy.add(began, ended).0;
        // A sample lasts at least as long as a request, since answers can arrive in bursts.
        if self.sample_bytes < SAMPLE_BYTES || self.sample_ns < ended.since(began).0 {
            return None;
        }
        let ns = std::mem::take(&mut self.sample_ns).max(1);
        Some(std::mem::take(&mut self.sample_bytes).saturating_mul(1_000_000_000) / ns)
    }
}

/// Whether one connection would soon limit a store that moves data at this rate.
pub fn needs_several_conns(bytes_per_s: u64, round_trip: Duration, cores: usize) -> bool {
    let on_wire = bytes_per_s.saturating_mul(round_trip.as_micros() as u64) / 1_000_000;
    let fills_core = cores >= CORES_MIN && bytes_per_s >= CORE_BYTES_PER_S;
    fills_core || (is_long_wire(round_trip) && on_wire >= ROUND_TRIP_BYTES)
}

/// A large request.
#[derive(Clone, Copy, Debug)]
pub enum Transfer {
    Read { handle: ChunkHandle, offset: u64 },
    Write,
}

/// The connections to one store take turns by writes and by runs. So the store gets the reads of a run in
/// order, and can read ahead.
#[derive(Debug, Default)]
pub struct ConnTurns {
    next: usize,
    runs: Recent<(ChunkHandle, u64), usize, RUNS_KEPT>,
}

impl ConnTurns {
    /// The index of the connection for a request, which is below `conns`.
    pub fn choose(&mut self, transfer: Transfer, conns: usize) -> usize {
        let Transfer::Read { handle, offset } = transfer else { return self.take_turn(conns) };
        let run = (handle, offset / RUN_BYTES);
        if let Some(index) = self.runs.get(run).copied().filter(|index| *index < conns) {
            return index;
        }
        let index = self.take_turn(conns);
        self.runs.insert(run, index);
        index
    }

    fn take_turn(&mut self, conns: usize) -> usize {
        let index = self.next % conns;
        self.next = index + 1;
        index
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_rate_near_the_ceiling_of_one_connection_gets_more() {
        for (path, mb_per_s, round_trip_ms, cores, needs) in [
            ("a fast disk and many cores", 800, 0, 16, true),
            ("two cores", 2000, 1, 2, false),
            ("a hard disk", 280, 1, 16, false),
            ("a long wire", 100, 20, 2, true),
            ("a long and slow link", 10, 80, 16, false),
        ] {
            let round_trip = Duration::from_millis(round_trip_ms);
            assert_eq!(needs_several_conns(mb_per_s * 1_000_000, round_trip, cores), needs, "{path}");
        }
    }

    #[test]
    fn neither_a_pause_nor_a_burst_changes_the_rate() {
        const SECOND: u64 = 1_000_000_000;
        let mut rate = StoreRate::default();
        let mut run = |began: u64| rate.on_ended(RUN_BYTES, Time(began * SECOND), Time((began + 1) * SECOND));
        assert_eq!([run(0), run(60)], [None, Some(RUN_BYTES)]);
        assert_eq!([run(60), run(60), run(61)], [None, None, Some(3 * RUN_BYTES)]);
    }

    #[test]
    fn a_run_keeps_its_connection_while_others_take_turns() {
        let mut turns = ConnTurns::default();
        let read = |offset| Transfer::Read { handle: ChunkHandle(7), offset };
        assert_eq!(turns.choose(read(0), 1), 0);
        let requests =
            [read(1), read(3 * RUN_BYTES), Transfer::Write, read(3 * RUN_BYTES + 1), Transfer::Write];
        assert_eq!(requests.map(|request| turns.choose(request, 3)), [0, 1, 2, 1, 0]);
        assert_eq!(turns.choose(read(3 * RUN_BYTES), 1), 0, "its connection is gone");
    }
}
