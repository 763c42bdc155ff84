//! Simulates mounts that cache names and attributes: the masters' state machine and leases, the tables of the
//! mounts, and a model of their kernels run together, with one seed and virtual time. Messages are lost,
//! processes are paused, and the masters elect leaders.
//!
//! Every answer that a program gets is compared with the states that the masters' log has produced: a call
//! sees every change that was finished before it began, on any machine.

mod kernel;
mod masters;
mod mount;
mod programs;

use crate::run::{Failure, Trace, catch_panic};
use crate::write_behind::scheduler::{ProcessId, Scheduler};
use common::wire::client_master::Attr;
use common::wire::path::{entry_path, inode_path};
use common::{FileId, RequestId, Span, Time};
use master_core::Metadata;
use master_core::leader::CacheBounds;
use masters::Masters;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::future::Future;
use std::rc::Rc;

/// The parameters of a run, drawn from its seed.
struct Plan {
    mount_count: u64,
    /// Whether the run has no faults, so that no change has to wait for a lease to expire.
    is_fault_free: bool,
    ends_at: Time,
    bounds: CacheBounds,
    pause_ms_max: u64,
}

impl Plan {
    fn new(tasks: &Scheduler) -> Plan {
        let is_small = tasks.chance(0.3);
        // In half of all runs, the masters never treat a directory as changing too often to be cached.
        let hot_ms = if tasks.chance(0.5) { tasks.random(1000..3000) } else { 0 };
        Plan {
            mount_count: tasks.random(2..6),
            is_fault_free: tasks.chance(0.3),
            ends_at: Time(0) + Span::from_ms(tasks.random(3000..8000)),
            bounds: CacheBounds {
                registrations_max: if is_small { 8 } else { 1000 },
                directories_max: if is_small { 3 } else { 100 },
                hot_invalidations: 16,
                hot_time_min: Span::from_ms(hot_ms),
                hot_time_max: Span::from_ms(4 * hot_ms),
                expiry_waits_max: if tasks.chance(0.2) { 3 } else { usize::MAX },
                expiry_wait_window: Span::from_ms(2000),
            },
            pause_ms_max: [3, 30, 300][tasks.random(0..3) as usize],
        }
    }
}

struct World {
    tasks: Scheduler,
    plan: Plan,
    masters: RefCell<Masters>,
    /// The state after each change of the log, and when it was applied.
    states: RefCell<Vec<(Time, Metadata)>>,
    /// The position in `states` at which each change was carried out.
    log_positions: RefCell<BTreeMap<RequestId, usize>>,
    /// The latest position in `states` that any finished call has observed.
    seen_position: Cell<usize>,
    /// When a kernel last had to wait for the lock of a directory before it could invalidate a name.
    last_blocked_at: Cell<Time>,
    /// Partitioned processes, and when each partition ends.
    partitioned_until: RefCell<BTreeMap<ProcessId, Time>>,
    stats: Cell<Stats>,
    trace: Trace<200>,
}

/// A read-only system call of a program.
#[derive(Clone, Copy, Debug)]
struct ReadCall {
    began: Time,
    /// The latest log position that any finished call had seen when this call began. An older state is stale.
    seen_position: usize,
}

impl World {
    fn add_trace(&self, what: impl FnOnce() -> String) {
        self.trace.add(self.tasks.now(), what());
    }

    fn update_stats(&self, how: impl FnOnce(&mut Stats)) {
        let mut done = self.stats.get();
        how(&mut done);
        self.stats.set(done);
    }

    // --- messages --------------------------------------------------------------------------------

    /// Sends a request to the leader, with the timeout `limit`. Messages can be lost, late or duplicated.
    async fn send_request<T: 'static, F>(
        self: &Rc<Self>,
        limit: Span,
        serve: impl Fn(Rc<World>) -> F,
    ) -> Option<T>
    where
        F: Future<Output = Option<T>> + 'static,
    {
        let reply = Rc::new(RefCell::new(None));
        let requester = self.tasks.current();
        let by = self.tasks.process();
        let copies = if !self.plan.is_fault_free && self.tasks.chance(0.02) { 2 } else { 1 };
        for _ in 0..copies {
            let world = self.clone();
            let reply = reply.clone();
            let served = serve(self.clone());
            self.tasks.spawn(0, async move {
                world.transmit().await;
                if world.is_message_lost(by) {
                    return;
                }
                let Some(answer) = served.await else { return };
                world.transmit().await;
                if !world.is_message_lost(by) {
                    reply.borrow_mut().get_or_insert(answer);
                    world.tasks.wake(requester);
                }
            });
        }
        let until = self.tasks.now() + limit;
        while reply.borrow().is_none() && self.tasks.now() < until {
            self.tasks.wait(until).await;
        }
        reply.take()
    }

    fn is_message_lost(&self, by: ProcessId) -> bool {
        let is_partitioned =
            self.partitioned_until.borrow().get(&by).is_some_and(|until| self.tasks.now() < *until);
        is_partitioned || !self.plan.is_fault_free && self.tasks.chance(0.002)
    }

    async fn transmit(&self) {
        let is_late = !self.plan.is_fault_free && self.tasks.chance(0.01);
        let late = if is_late { 1_500_000_000 } else { 500_000 };
        self.tasks.sleep(Span(self.tasks.random(50_000..late))).await;
    }

    // --- checks ----------------------------------------------------------------------------------

    fn begin_call(&self) -> ReadCall {
        ReadCall { began: self.tasks.now(), seen_position: self.seen_position.get() }
    }

    /// Checks that the value `read` matches the metadata at log position `first` or later. An older value is
    /// allowed only if all changes that it misses are in `own`: concurrent changes on the same machine.
    fn check_read<T: PartialEq + Debug>(
        &self,
        first: usize,
        own: &BTreeSet<usize>,
        read: &T,
        at: impl Fn(&Metadata) -> T,
        what: impl Fn() -> String,
    ) {
        let states = self.states.borrow();
        let at = |position: usize| at(&states[position].1);
        if let Some(position) = (first..states.len()).find(|position| at(*position) == *read) {
            self.seen_position.set(self.seen_position.get().max(position));
            return;
        }
        let mut position = first;
        while position > 0 && (own.contains(&position) || at(position) == at(position - 1)) {
            position -= 1;
            if at(position) == *read {
                return;
            }
        }
        let right: Vec<T> = (first..states.len()).map(at).take(3).collect();
        let latest = (0..first).rev().find(|position| at(*position) == *read);
        let age = latest.map(|position| self.tasks.now().since(states[position + 1].0));
        panic!("{}: {read:?}, outdated for {age:?}, instead of {right:?}", what());
    }

    fn check_name(
        &self,
        call: ReadCall,
        own: &BTreeSet<usize>,
        directory: FileId,
        name: &[u8],
        inode: Option<FileId>,
        by: &str,
    ) {
        let path = entry_path(directory, name);
        let at = |state: &Metadata| state.lookup().stat(&path).ok().map(|attr| attr.file);
        let what = || format!("{by} looks up {}", String::from_utf8_lossy(&path));
        self.check_read(call.seen_position, own, &inode, at, what);
    }

    fn check_attr(
        &self,
        call: ReadCall,
        own: &BTreeSet<usize>,
        inode: FileId,
        attr: Option<&Attr>,
        by: &str,
    ) {
        let path = inode_path(inode);
        let what = || format!("{by} reads attributes of {inode}");
        self.check_read(
            call.seen_position,
            own,
            &attr.cloned(),
            |state| state.lookup().stat(&path).ok(),
            what,
        );
    }
}

/// Counts of a finished run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stats {
    /// Names and attributes that programs have read.
    pub reads: u64,
    pub kernel_hits: u64,
    pub mount_hits: u64,
    /// Changes that were carried out.
    pub changes: u64,
    /// Invalidations that mounts have carried out.
    pub invalidations: u64,
}

impl std::ops::Add for Stats {
    type Output = Stats;
    fn add(self, more: Stats) -> Stats {
        Stats {
            reads: self.reads + more.reads,
            kernel_hits: self.kernel_hits + more.kernel_hits,
            mount_hits: self.mount_hits + more.mount_hits,
            changes: self.changes + more.changes,
            invalidations: self.invalidations + more.invalidations,
        }
    }
}

/// Runs one seed to its end.
///
/// # Errors
/// A guarantee is broken.
pub fn run(seed: u64) -> Result<Stats, Failure> {
    let tasks = Scheduler::new(seed);
    let plan = Plan::new(&tasks);
    let world = Rc::new(World {
        masters: RefCell::new(Masters::new(plan.bounds)),
        plan,
        tasks,
        states: RefCell::default(),
        log_positions: RefCell::default(),
        seen_position: Cell::new(0),
        last_blocked_at: Cell::new(Time(0)),
        partitioned_until: RefCell::default(),
        stats: Cell::default(),
        trace: Trace::default(),
    });
    let outcome = catch_panic(|| {
        programs::run(&world);
        world.masters.borrow().state.check();
        world.stats.get()
    });
    outcome.map_err(|what| Failure { message: what, trace: world.trace.take() })
}
