//! The lanes of a store: starts and probes them, and measures the load from which
//! `chunkserver_core::server::lanes` decides what they do.
//!
//! Stores share no lanes. A disk that hangs can block a thread that submits to it, and must not stop other
//! stores.

use crate::config::{Config, EngineChoice};
use crate::io::buffers;
use crate::io::disk::Engine;
use crate::io::lane::{Lane, NewLane};
use crate::shard::transport::Transport;
use crate::shard::{Shard, ShardReport};
use anyhow::Context;
use chunkserver_core::io::{ConnId, DiskKind, DiskOp, FileRef};
use chunkserver_core::server::lanes::{Balancer, DiskWork, ThreadLoads, default_lanes};
use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// The shortest time over which the load is measured. The next probe ends the round.
const ROUND_MIN: Duration = Duration::from_millis(200);
/// Locked memory that the kernel may count for a ring.
const RING_LOCKED_BYTES: u64 = 128 * 1024;

/// How many lanes of each store fit into a limit on locked memory. With more, the lanes of the first stores
/// would leave no rings for the last stores. Half of the limit is left to the user's other processes.
fn lanes_within(locked_bytes: u64, stores: usize) -> usize {
    let rings = (locked_bytes / 2 / RING_LOCKED_BYTES) as usize;
    (rings / stores.max(1)).saturating_sub(1)
}

/// The lanes of a store whose own thread does not run yet.
pub struct NewLanes {
    lanes: Vec<NewLane>,
    is_forced: bool,
}

impl NewLanes {
    /// Starts the lanes of the store at this position in the configuration.
    pub fn start(store: usize, config: &Config) -> anyhow::Result<(NewLanes, Vec<JoinHandle<()>>)> {
        let forced = crate::config::forced_lanes().map_err(anyhow::Error::msg)?;
        let count = forced.or(config.lanes).unwrap_or_else(|| {
            let stores = config.data.len();
            let wanted = default_lanes(std::thread::available_parallelism().map_or(1, usize::from), stores);
            let limit =
                getrlimit(Resource::Memlock).current.filter(|_| config.engine != EngineChoice::Threads);
            limit.map_or(wanted, |limit| wanted.min(lanes_within(limit, stores)))
        });
        let started: anyhow::Result<Vec<_>> =
            (0..count).map(|index| NewLane::start(store * count + index, config.engine)).collect();
        let (lanes, threads) = started.context("start a lane (`lanes = 0` needs none)")?.into_iter().unzip();
        Ok((NewLanes { lanes, is_forced: forced.is_some() }, threads))
    }

    /// Gives the lanes to this thread, which runs `engine`.
    pub fn connect(self, engine: Engine) -> Lanes {
        Lanes {
            balancer: RefCell::new(Balancer::new(self.lanes.len(), self.is_forced)),
            lanes: self.lanes.into_iter().map(|lane| lane.connect(engine)).collect(),
            movable: RefCell::default(),
            round_start: RefCell::default(),
            probes: RefCell::default(),
            pending_disk_ops: Cell::new(0),
            moves: Cell::new(0),
        }
    }
}

/// What the metrics say of a store's lanes.
#[derive(Clone, Copy, Debug, Default)]
pub struct LaneReport {
    pub count: usize,
    /// Incoming connections that are on a lane.
    pub connections: usize,
    /// How often a connection has gone to a lane, or has returned.
    pub moves: u64,
}

/// The processor time that each thread had used at some moment.
struct ThreadTimes {
    at: Instant,
    store: Duration,
    lanes: Vec<Duration>,
}

impl ThreadTimes {
    fn loads_since(&self, earlier: &ThreadTimes) -> ThreadLoads {
        let share =
            |now: Duration, then: Duration| now.saturating_sub(then).div_duration_f64(self.at - earlier.at);
        let lanes = self.lanes.iter().zip(&earlier.lanes).map(|(now, then)| share(*now, *then)).collect();
        ThreadLoads { store: share(self.store, earlier.store), lanes }
    }
}

fn thread_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

pub struct Lanes {
    lanes: Vec<Lane>,
    balancer: RefCell<Balancer>,
    /// The incoming connections that may move. Those with control messages of other stores never do.
    movable: RefCell<BTreeMap<ConnId, Rc<Transport>>>,
    round_start: RefCell<Option<ThreadTimes>>,
    /// The probes that wait for the lanes. While there are any, one task asks the lanes.
    probes: RefCell<Vec<oneshot::Sender<ShardReport>>>,
    pending_disk_ops: Cell<usize>,
    moves: Cell<u64>,
}

impl Lanes {
    pub fn count(&self) -> usize {
        self.lanes.len()
    }

    pub fn get(&self, index: usize) -> &Lane {
        &self.lanes[index]
    }

    /// Each lane in turn, if there are any.
    pub fn next_lane(&self) -> Option<usize> {
        self.balancer.borrow_mut().next_lane()
    }

    /// Lets a connection move from now on, until `forget` is called.
    pub fn allow_moves(&self, conn: ConnId, transport: &Rc<Transport>) {
        if !self.lanes.is_empty() && self.movable.borrow_mut().insert(conn, transport.clone()).is_none() {
            transport.assign(self.balancer.borrow_mut().first_lane());
        }
    }

    pub fn forget(&self, conn: ConnId) {
        self.movable.borrow_mut().remove(&conn);
    }

    pub fn on_moved(&self) {
        self.moves.set(self.moves.get() + 1);
    }

    pub fn on_disk_op_requested(&self) {
        self.pending_disk_ops.set(self.pending_disk_ops.get() + 1);
    }

    pub fn on_disk_op_done(&self) {
        self.pending_disk_ops.set(self.pending_disk_ops.get() - 1);
    }

    /// The lane that carries out a disk operation, if any. `origin` is that of the connection that caused it.
    pub fn for_disk_op(&self, op: &DiskOp, origin: Option<usize>) -> Option<&Lane> {
        let (is_read, bytes) = match (op.file, &op.kind) {
            (FileRef::Extents(_), DiskKind::Read { len, .. }) => (true, *len as usize),
            (FileRef::Extents(_), DiskKind::Write { data, .. }) => (false, data.len()),
            _ => return None,
        };
        let work = DiskWork { is_read, bytes, origin, pending_ops: self.pending_disk_ops.get() };
        let lane = self.get(self.balancer.borrow_mut().disk_lane(work)?);
        // Without a ring, a lane would only pass the operation on to yet another thread.
        (lane.engine() == Engine::Uring).then_some(lane)
    }

    pub fn report(&self) -> LaneReport {
        let connections = self.movable.borrow().values().filter(|conn| conn.lane().is_some()).count();
        LaneReport { count: self.count(), connections, moves: self.moves.get() }
    }

    /// Waits until each lane has answered through its event loop.
    async fn visit_all(&self) -> io::Result<ThreadTimes> {
        let visit = || async {
            buffers::free_unused(Instant::now());
            thread_time()
        };
        let calls: Vec<_> = self.lanes.iter().map(|lane| lane.call(visit)).collect();
        let mut lanes = vec![];
        for call in calls {
            lanes.push(call.result().await?);
        }
        Ok(ThreadTimes { at: Instant::now(), store: thread_time(), lanes })
    }

    /// Assigns the connections to threads, if a round is over.
    fn balance(&self, times: ThreadTimes) {
        let mut start = self.round_start.borrow_mut();
        if let Some(earlier) = &*start {
            if times.at - earlier.at < ROUND_MIN {
                return;
            }
            let movable = self.movable.borrow();
            let mut conns: Vec<_> = movable.values().map(|conn| conn.take_load()).collect();
            self.balancer.borrow_mut().balance(times.loads_since(earlier), &mut conns);
            movable.values().zip(conns).for_each(|(conn, load)| conn.assign(load.lane));
        }
        *start = Some(times);
    }
}

/// Answers a probe when all lanes have answered. So a lane that hangs costs the store its lease.
pub fn answer_probe(shard: &Rc<Shard>, answer: oneshot::Sender<ShardReport>) {
    if shard.lanes.count() == 0 {
        // The control thread may have given up waiting.
        let _ = answer.send(shard.report());
        return;
    }
    let mut probes = shard.lanes.probes.borrow_mut();
    if probes.is_empty() {
        tokio::task::spawn_local(probe_lanes(shard.clone()));
    }
    probes.retain(|probe| !probe.is_closed());
    probes.push(answer);
}

async fn probe_lanes(shard: Rc<Shard>) {
    match shard.lanes.visit_all().await {
        Ok(times) => {
            shard.lanes.balance(times);
            for probe in shard.lanes.probes.take() {
                // The control thread may have given up waiting.
                let _ = probe.send(shard.report());
            }
        }
        // The probes stay, so none is answered any more, and this is logged once.
        Err(error) => tracing::error!(%error, store = %shard.id.get(), "the store cannot renew its lease"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lanes_leave_locked_memory_for_the_rings_of_all_stores() {
        assert_eq!([1, 6, 16, 24].map(|stores| lanes_within(8 << 20, stores)), [31, 4, 1, 0]);
        assert_eq!(lanes_within(64 << 10, 1), 0);
    }
}
