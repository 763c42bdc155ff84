//! Decides which work leaves the thread of a store for its lanes, which are further threads. Each handoff
//! costs time, so work leaves only under load, and returns afterwards.

use std::cmp::Reverse;

/// The most lanes that a store gets by default. With more, its own thread is the limit.
const DEFAULT_LANES_MAX: usize = 4;
/// Cores that are left to the kernel and the control thread.
const RESERVED_CORES: usize = 2;
/// Above this share of a core, the store's thread hands connections to lanes.
const STORE_BUSY: f64 = 0.5;
/// Above this share of a core, a lane passes a connection on.
const LANE_BUSY: f64 = 0.75;
/// A move from a lane must improve the balance by this share of a core, so that noise moves nothing.
const GAIN_MIN: f64 = 0.1;
/// Connections return when all threads together have used less than this share of a core for `CALM_ROUNDS`.
const CALM: f64 = 0.25;
const CALM_ROUNDS: u32 = 8;
/// A request counts as much work as this many bytes of data.
pub const REQUEST_WORK_BYTES: u64 = 8 * 1024;
/// A disk operation of this size is worth a handoff of its own.
pub const LARGE_OP_BYTES: usize = 128 * 1024;
/// Smaller reads leave if at least this many disk operations are pending, since they then share a handoff.
const SHARED_HANDOFF_OPS_MIN: usize = 16;

/// The number of lanes of each store, if the configuration names none.
pub fn default_lanes(cores: usize, stores: usize) -> usize {
    let stores = stores.max(1);
    cores.saturating_sub(stores + RESERVED_CORES).div_ceil(stores).min(DEFAULT_LANES_MAX)
}

/// The share of a core that each thread has used in the last round.
#[derive(Clone, Debug)]
pub struct ThreadLoads {
    pub store: f64,
    pub lanes: Vec<f64>,
}

impl ThreadLoads {
    fn idlest_lane(&self) -> Option<usize> {
        (0..self.lanes.len()).min_by(|a, b| self.lanes[*a].total_cmp(&self.lanes[*b]))
    }
}

/// A connection that may move.
#[derive(Clone, Copy, Debug)]
pub struct ConnLoad {
    /// `None` stands for the store's thread.
    pub lane: Option<usize>,
    /// The bytes of the last round, and `REQUEST_WORK_BYTES` for each request.
    pub work: u64,
}

/// A read or write of extents.
#[derive(Clone, Copy, Debug)]
pub struct DiskWork {
    pub is_read: bool,
    pub bytes: usize,
    /// The lane of the connection whose request has caused the operation.
    pub origin: Option<usize>,
    /// The number of the store's disk operations that have not ended, including this one.
    pub pending_ops: usize,
}

/// Places the work of one store.
#[derive(Debug)]
pub struct Balancer {
    lanes: usize,
    /// For tests: work leaves without load, and active connections change their lane in each round.
    is_forced: bool,
    /// The number of calm rounds after which the load counts as over.
    loaded_rounds: u32,
    last_lane: usize,
}

impl Balancer {
    pub fn new(lanes: usize, is_forced: bool) -> Balancer {
        Balancer { lanes, is_forced, loaded_rounds: 0, last_lane: 0 }
    }

    /// Each lane in turn, if there are any.
    pub fn next_lane(&mut self) -> Option<usize> {
        self.last_lane = (self.last_lane + 1).checked_rem(self.lanes)?;
        Some(self.last_lane)
    }

    /// The lane of a connection whose load is not known yet.
    pub fn first_lane(&mut self) -> Option<usize> {
        if self.is_forced { self.next_lane() } else { None }
    }

    /// The lane of a disk operation. That of its connection keeps the data in the cache of one core.
    pub fn disk_lane(&mut self, work: DiskWork) -> Option<usize> {
        if work.bytes < LARGE_OP_BYTES {
            return work.origin.filter(|_| work.is_read && work.pending_ops >= SHARED_HANDOFF_OPS_MIN);
        }
        let is_loaded = self.is_forced || self.loaded_rounds > 0;
        if work.origin.is_none() && is_loaded { self.next_lane() } else { work.origin }
    }

    /// Ends a round, and changes the `lane` of the connections that should move.
    pub fn balance(&mut self, mut loads: ThreadLoads, conns: &mut [ConnLoad]) {
        if self.is_forced {
            for conn in conns.iter_mut().filter(|conn| conn.work > 0) {
                conn.lane = conn.lane.map(|lane| (lane + 1) % self.lanes).or_else(|| self.next_lane());
            }
            return;
        }

        let total = loads.store + loads.lanes.iter().sum::<f64>();
        if total < CALM {
            self.loaded_rounds = self.loaded_rounds.saturating_sub(1);
        } else if loads.store > STORE_BUSY || self.loaded_rounds > 0 {
            self.loaded_rounds = CALM_ROUNDS;
        }
        if self.loaded_rounds == 0 {
            conns.iter_mut().for_each(|conn| conn.lane = None);
            return;
        }

        let all_work: u64 = conns.iter().map(|conn| conn.work).sum();
        let mut active: Vec<&mut ConnLoad> = conns.iter_mut().filter(|conn| conn.work > 0).collect();
        active.sort_unstable_by_key(|conn| Reverse(conn.work));
        for conn in active {
            let cost = total * conn.work as f64 / all_work as f64;
            let to = best_thread(&loads, conn.lane, cost);
            for (thread, change) in [(conn.lane, -cost), (to, cost)] {
                match thread {
                    Some(lane) => loads.lanes[lane] += change,
                    None => loads.store += change,
                }
            }
            conn.lane = to;
        }
    }
}

/// Where a connection belongs that takes this share of a core.
fn best_thread(loads: &ThreadLoads, present: Option<usize>, cost: f64) -> Option<usize> {
    let idlest = loads.idlest_lane()?;
    let Some(lane) = present else {
        // The lane may end up busier than the store's thread, on which all requests depend.
        let is_relief = loads.store > STORE_BUSY && loads.lanes[idlest] + cost / 2.0 < loads.store;
        return is_relief.then_some(idlest);
    };
    if loads.lanes[lane] <= LANE_BUSY {
        return present;
    }
    if loads.lanes[idlest] + cost + GAIN_MIN < loads.lanes[lane] {
        return Some(idlest);
    }
    if loads.store + cost + GAIN_MIN < STORE_BUSY { None } else { present }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Thread = Option<usize>;

    fn round(balancer: &mut Balancer, store: f64, lanes: &[f64], conns: &[(Thread, u64)]) -> Vec<Thread> {
        let mut conns: Vec<_> = conns.iter().map(|&(lane, work)| ConnLoad { lane, work }).collect();
        balancer.balance(ThreadLoads { store, lanes: lanes.to_vec() }, &mut conns);
        conns.iter().map(|conn| conn.lane).collect()
    }

    fn loaded() -> Balancer {
        let mut balancer = Balancer::new(2, false);
        round(&mut balancer, 1.0, &[0.0; 2], &[]);
        balancer
    }

    #[test]
    fn only_spare_cores_become_lanes() {
        let machines = [(2, 1), (3, 1), (4, 1), (64, 1), (32, 8), (16, 24)];
        assert_eq!(machines.map(|(cores, stores)| default_lanes(cores, stores)), [0, 0, 1, 4, 3, 0]);
        assert_eq!(Balancer::new(0, true).first_lane(), None);
    }

    #[test]
    fn the_busiest_connections_leave_until_the_store_is_half_idle() {
        let mut balancer = Balancer::new(2, false);
        let conns = [(None, 25), (None, 40), (None, 0), (None, 35)];
        assert_eq!(balancer.first_lane(), None);
        assert_eq!(round(&mut balancer, 0.45, &[0.0; 2], &conns), [None; 4]);
        assert_eq!(round(&mut balancer, 1.0, &[0.0; 2], &conns), [None, Some(0), None, Some(1)]);
        assert_eq!(round(&mut balancer, 1.0, &[0.95; 2], &conns), [None; 4], "the lanes are full");
        let many = round(&mut balancer, 1.0, &[0.0; 2], &[(None, 1); 501]);
        assert_eq!(many.iter().flatten().count(), 251);
    }

    #[test]
    fn a_full_lane_passes_a_connection_on_only_if_that_helps() {
        assert_eq!(round(&mut loaded(), 0.2, &[1.0, 0.0], &[(Some(0), 9)]), [Some(0)]);
        let two = [(Some(0), 9), (Some(0), 8)];
        assert_eq!(round(&mut loaded(), 0.2, &[1.0, 0.0], &two), [Some(1), Some(0)]);
        let three = [(Some(0), 9), (Some(0), 1), (Some(1), 10)];
        assert_eq!(round(&mut loaded(), 0.2, &[1.0; 2], &three), [Some(0), None, Some(1)]);
    }

    #[test]
    fn connections_return_after_a_calm_without_interruption() {
        let mut balancer = loaded();
        let mut place = |load| round(&mut balancer, 0.05, &[load, 0.0], &[(Some(0), 1)])[0];
        for (last_load, expected) in [(0.3, Some(0)), (0.1, None)] {
            assert!((1..CALM_ROUNDS).all(|_| place(0.1) == Some(0)));
            assert_eq!(place(last_load), expected);
        }
    }

    #[test]
    fn disk_operations_leave_if_they_are_large_or_many() {
        let large = DiskWork { is_read: true, bytes: LARGE_OP_BYTES, origin: None, pending_ops: 1 };
        assert_eq!(Balancer::new(2, false).disk_lane(large), None);
        assert_eq!(loaded().disk_lane(large), Some(1));
        assert_eq!(loaded().disk_lane(DiskWork { origin: Some(0), ..large }), Some(0));
        let small = DiskWork { bytes: 4096, origin: Some(0), ..large };
        assert_eq!(loaded().disk_lane(small), None);
        assert_eq!(loaded().disk_lane(DiskWork { pending_ops: 32, ..small }), Some(0));
    }

    #[test]
    fn forced_connections_keep_moving_without_load() {
        let conns = [(Some(0), 1), (Some(1), 1), (Some(0), 0), (None, 1)];
        assert_eq!(round(&mut Balancer::new(2, true), 0.0, &[0.0; 2], &conns), [1, 0, 0, 1].map(Some));
    }
}
