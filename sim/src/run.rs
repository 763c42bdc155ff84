//! Runs a plan of the simulator, and reduces a failing plan to a smaller one.

use crate::fingerprint::Fingerprint;
use crate::world::World;
use crate::world::plan::Plan;
use std::cell::{Cell, RefCell};
use std::panic::{AssertUnwindSafe, PanicHookInfo, catch_unwind, set_hook, take_hook};
use std::sync::Once;

/// Statistics of a run that kept all guarantees.
#[derive(Clone, Copy, Debug, Default)]
pub struct RunStats {
    /// Acknowledged writes, all of which were found at the end.
    pub acked: u64,
    /// Reads during the run that returned the right data.
    pub reads: u64,
    /// Number of these that read the disk of a store directly.
    pub direct_reads: u64,
    /// Attempts to add a replica.
    pub repairs: u64,
    /// Chunks that were lost because more stores were lost than the fault model allows.
    pub lost: u64,
    /// Data that was defragmented, in bytes. Only the last process of each store counts.
    pub defragmented_bytes: u64,
    /// Chunks that were created as clones of others.
    pub clones: u64,
    /// Uploads whose chunks were moved to another file.
    pub uploads: u64,
    /// Stores that were refused because they were set back to an earlier image.
    pub refused: u64,
    /// Duration of the run in virtual milliseconds.
    pub ms: u64,
    /// Hash of the outputs of all stores, if requested.
    pub fingerprint: u64,
}

impl std::ops::Add for RunStats {
    type Output = RunStats;
    fn add(self, more: RunStats) -> RunStats {
        RunStats {
            acked: self.acked + more.acked,
            reads: self.reads + more.reads,
            direct_reads: self.direct_reads + more.direct_reads,
            repairs: self.repairs + more.repairs,
            lost: self.lost + more.lost,
            defragmented_bytes: self.defragmented_bytes + more.defragmented_bytes,
            clones: self.clones + more.clones,
            uploads: self.uploads + more.uploads,
            refused: self.refused + more.refused,
            ms: self.ms + more.ms,
            fingerprint: self.fingerprint.wrapping_add(more.fingerprint),
        }
    }
}

/// A broken guarantee.
#[derive(Clone, Debug)]
pub struct Failure {
    /// The guarantee.
    pub what: String,
    /// The events before it.
    pub trace: Vec<String>,
}

thread_local! {
    static QUIET: Cell<bool> = const { Cell::new(false) };
    static SAID: RefCell<String> = const { RefCell::new(String::new()) };
}

/// Installs a panic hook that stores panics during runs instead of printing them, because there they are
/// results.
fn keep_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let before = take_hook();
        set_hook(Box::new(move |info: &PanicHookInfo| match QUIET.get() {
            true => SAID.with(|said| *said.borrow_mut() = info.to_string()),
            false => before(info),
        }));
    });
}

/// Runs `work`, and returns a panic as an error instead of printing it.
pub(crate) fn quietly<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    keep_panics();
    QUIET.set(true);
    let outcome = catch_unwind(AssertUnwindSafe(work));
    QUIET.set(false);
    outcome.map_err(|_| SAID.take())
}

/// Runs a plan to its end, checks the guarantees, restarts all stores, and checks them again.
pub fn run(plan: &Plan) -> Result<RunStats, Failure> {
    run_with(plan, false)
}

/// Like `run`. With `fingerprint`, which takes longer, hashes the outputs of the stores as well.
pub fn run_with(plan: &Plan, fingerprint: bool) -> Result<RunStats, Failure> {
    let mut world = None;
    let outcome = quietly(|| {
        let world = world.insert(World::new(plan.clone()));
        world.fingerprint = fingerprint.then(Fingerprint::default);
        world.run();
        world.check_promises();
        world.check_snapshots();
        world.check_clones();
        let lost = world.stats.lost;
        let gathered = world.defragmented_bytes();
        world.kill_all();
        world.check_promises();
        world.check_snapshots();
        world.check_clones();
        world.delete_snapshots();
        world.write_to_clones();
        RunStats {
            acked: world.acked.len() as u64,
            lost,
            defragmented_bytes: gathered,
            ms: world.ms(),
            fingerprint: world.fingerprint.as_ref().map_or(0, Fingerprint::value),
            ..world.stats
        }
    });
    outcome.map_err(|what| Failure { what, trace: world.map(|w| w.trace).unwrap_or_default() })
}

/// Removes everything from a failing plan that is not needed for the failure: faults one by one, and writes.
pub fn shrink(plan: &Plan) -> Plan {
    let mut small = plan.clone();
    loop {
        let before = small.clone();
        for n in (0..small.faults.len()).rev() {
            let mut less = small.clone();
            less.faults.remove(n);
            if run(&less).is_err() {
                small = less;
            }
        }
        while small.options.writes > 1 {
            let mut less = small.clone();
            less.options.writes /= 2;
            if run(&less).is_ok() {
                break;
            }
            small = less;
        }
        if small == before {
            return small;
        }
    }
}
