//! A simulated cluster in which links and disks have a rate, under more load than they can carry. It checks that
//! busy is not taken for broken:
//!
//! - No healthy store loses a replica or its lease, or becomes suspected.
//! - No call fails, each append takes effect once, and each read returns what was written.
//! - Without a fault, the links carry little more than the useful bytes.
//!
//! The stores and the masters' decisions are the real code. Their I/O layers and the clients are tasks that
//! follow the real ones, and leave windows, turns and the judging of progress to the same cores.
//!
//! Fault model: at most one store fails or becomes slow, for good. Processors and the masters' log take no time.

mod client;
mod connection;
mod disk;
mod lease;
mod masters;
mod network;
mod plan;
mod programs;
mod reads;
mod store;
mod stream;
mod writes;

pub use plan::{Fault, Plan, SCENARIOS, Scenario};

use crate::fingerprint::Fingerprint;
use crate::run::{Failure, RunStats, Trace, catch_panic};
use crate::write_behind::scheduler::{ProcessId, Scheduler};
use common::limits::SESSION_MS;
use common::{Span, StoreId, Time};
use masters::Masters;
use network::{Host, Network};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use store::Store;

/// The process of all tasks but those of stores.
const MAIN: ProcessId = 0;
/// The leader has then been in office for long enough to judge stores.
const START: Span = Span::from_ms(10_000);
const LOOK_INTERVAL_MS: u64 = 100;
const WIRE_PERCENT_MAX: u64 = 115;
/// A run is stuck if it takes this many times as long as its links and disks need, and a minute more.
const SLOWDOWN_MAX: u64 = 10;

/// What all tasks of a run share.
struct World {
    plan: Plan,
    scheduler: Rc<Scheduler>,
    network: Rc<Network>,
    masters: RefCell<Masters>,
    masters_host: Host,
    stores: Vec<Store>,
    running_programs: Cell<u64>,
    /// The data of the completed calls. That of a write counts once for each replica.
    useful_bytes: Cell<u64>,
    stats: RefCell<RunStats>,
    fingerprint: Option<RefCell<Fingerprint>>,
    trace: Trace<20_000>,
}

impl World {
    fn new(plan: Plan, fingerprint: bool) -> World {
        let scheduler = Rc::new(Scheduler::new(plan.seed));
        let network = Rc::new(Network::new(scheduler.clone(), plan.link_bytes_per_s()));
        World {
            plan,
            masters: RefCell::new(Masters::new(scheduler.clone())),
            masters_host: network.add_host(),
            stores: (1..=plan.stores).map(|n| Store::new(StoreId(n), network.add_host(), &plan)).collect(),
            scheduler,
            network,
            running_programs: Cell::new(0),
            useful_bytes: Cell::new(0),
            stats: RefCell::default(),
            fingerprint: fingerprint.then(RefCell::default),
            trace: Trace::default(),
        }
    }

    fn now(&self) -> Time {
        self.scheduler.now()
    }

    fn note(&self, line: String) {
        self.trace.add(self.now(), line);
    }

    fn store(&self, id: StoreId) -> &Store {
        &self.stores[id.0 as usize - 1]
    }

    /// Counts a completed call. The fault comes by the progress of the load, so it meets a busy cluster at any
    /// speed.
    fn on_useful_bytes(self: &Rc<Self>, bytes: u64) {
        let before = self.useful_bytes.replace(self.useful_bytes.get() + bytes);
        if let Some(fault) = self.plan.fault
            && (before..before + bytes).contains(&self.plan.bytes_before_fault())
        {
            let id = StoreId(self.scheduler.random(0..self.plan.stores.into()) as u32 + 1);
            self.note(format!("{id} fails: {fault:?}"));
            self.masters.borrow_mut().excuse(id);
            self.fail_store(id, fault);
        }
    }

    /// Starts the cluster and its load, and ends all tasks when the programs are done.
    async fn direct(self: Rc<Self>) {
        self.scheduler.spawn(MAIN, self.network.clone().drive());
        self.scheduler.sleep(START).await;
        self.stores.iter().for_each(|store| self.start_store(store.id));
        self.scheduler.sleep_ms(SESSION_MS).await;

        let began = self.now();
        let limit = began + Span::from_ms(SLOWDOWN_MAX * self.plan.ideal_ms() + 60_000);
        programs::start(&self);
        while self.running_programs.get() > 0 {
            assert!(self.now() < limit, "stuck: {} programs still run", self.running_programs.get());
            self.scheduler.sleep_ms(LOOK_INTERVAL_MS).await;
            self.masters.borrow_mut().run_background_tasks();
            self.stores.iter().for_each(|store| store.check_lease(self.now()));
        }
        self.stats.borrow_mut().duration_ms = self.now().since(began).ms_up();

        self.stores.iter().for_each(|store| self.scheduler.crash(store.process()));
        self.scheduler.crash(MAIN);
    }

    fn check_end(&self) -> Outcome {
        self.stores.iter().for_each(Store::check);
        let has_failed = self.stores.iter().any(|store| store.fault().is_some());
        assert_eq!(has_failed, self.plan.fault.is_some(), "the fault comes during the load");

        let wire_percent = 100 * self.network.total_bytes() / self.useful_bytes.get();
        assert!(
            has_failed || wire_percent <= WIRE_PERCENT_MAX,
            "the links have carried {wire_percent} % of the useful bytes"
        );
        let fingerprint = self.fingerprint.as_ref().map_or(0, |hash| hash.borrow().value());
        let repairs = self.masters.borrow().repair_attempts();
        Outcome { stats: RunStats { fingerprint, repairs, ..*self.stats.borrow() }, wire_percent }
    }
}

/// The figures of a run that has passed.
#[derive(Clone, Copy, Debug)]
pub struct Outcome {
    pub stats: RunStats,
    /// All bytes that were sent, in percent of the useful ones.
    pub wire_percent: u64,
}

/// Runs a plan. If `fingerprint` is set, also hashes the stores' outputs, which is slower.
pub fn run(plan: Plan, fingerprint: bool) -> Result<Outcome, Failure> {
    let world = Rc::new(World::new(plan, fingerprint));
    let outcome = catch_panic(|| {
        world.scheduler.spawn(MAIN, world.clone().direct());
        world.scheduler.run(Time::NEVER - Span(1));
        world.check_end()
    });
    outcome.map_err(|what| Failure { message: format!("{what}\n{plan:?}"), trace: world.trace.take() })
}
