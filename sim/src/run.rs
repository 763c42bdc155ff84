//! Runs a plan of the simulator, and reduces a failing plan to a smaller one.

use crate::fingerprint::Fingerprint;
pub use crate::stats::RunStats;
use crate::world::World;
use crate::world::plan::Plan;
use common::Time;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, PanicHookInfo, catch_unwind, set_hook, take_hook};
use std::sync::Once;

/// A broken guarantee.
#[derive(Clone, Debug)]
pub struct Failure {
    /// The message of the failed check.
    pub message: String,
    /// The events that led to the failure.
    pub trace: Vec<String>,
}

/// The most recent events of a run, for the report of its failure.
#[derive(Default)]
pub(crate) struct Trace<const LINES_MAX: usize>(RefCell<VecDeque<String>>);

impl<const LINES_MAX: usize> Trace<LINES_MAX> {
    pub fn add(&self, now: Time, line: String) {
        let mut lines = self.0.borrow_mut();
        if lines.len() == LINES_MAX {
            lines.pop_front();
        }
        lines.push_back(format!("{:>6}.{:03} ms  {line}", now.0 / 1_000_000, now.0 / 1000 % 1000));
    }

    pub fn take(&self) -> Vec<String> {
        self.0.take().into()
    }
}

thread_local! {
    static QUIET: Cell<bool> = const { Cell::new(false) };
    static PANIC_MESSAGE: RefCell<String> = const { RefCell::new(String::new()) };
}

/// Installs a hook that captures panics during runs instead of printing them, since they are results.
fn install_panic_hook() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let before = take_hook();
        set_hook(Box::new(move |info: &PanicHookInfo| {
            if QUIET.get() {
                PANIC_MESSAGE.with(|said| *said.borrow_mut() = info.to_string())
            } else {
                before(info)
            }
        }));
    });
}

/// Runs `work`, and returns a panic as an error instead of printing it.
pub(crate) fn catch_panic<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    install_panic_hook();
    QUIET.set(true);
    let outcome = catch_unwind(AssertUnwindSafe(work));
    QUIET.set(false);
    outcome.map_err(|_| PANIC_MESSAGE.take())
}

/// Runs a plan to its end, checks the guarantees, restarts all stores, and checks them again.
pub fn run(plan: &Plan) -> Result<RunStats, Failure> {
    run_with(plan, false)
}

/// Like `run`. If `fingerprint` is set, also hashes the stores' outputs, which is slower.
pub fn run_with(plan: &Plan, fingerprint: bool) -> Result<RunStats, Failure> {
    let mut world = None;
    let outcome = catch_panic(|| {
        let world = world.insert(World::new(plan.clone()));
        world.fingerprint = fingerprint.then(Fingerprint::default);
        world.run();

        world.check_inventories();
        world.check_guarantees();
        world.check_snapshots();
        world.check_clones();

        let lost = world.stats.lost_chunks;
        let gathered = world.sum_of_stores(|stats| stats.defragmented_bytes);
        let compacted_bytes = world.sum_of_stores(|stats| stats.compacted_bytes);

        world.kill_all();
        world.check_guarantees();
        world.check_snapshots();
        world.check_clones();

        world.delete_snapshots();
        world.write_to_clones();
        world.check_nothing_is_left_over();

        RunStats {
            acked_writes: world.acked_writes(),
            lost_chunks: lost,
            defragmented_bytes: gathered,
            compacted_bytes,
            duration_ms: world.elapsed_ms(),
            fingerprint: world.fingerprint.as_ref().map_or(0, Fingerprint::value),
            ..world.stats
        }
    });
    outcome.map_err(|what| Failure { message: what, trace: world.map(|w| w.trace).unwrap_or_default() })
}

/// Minimises a failing plan: removes faults one by one and halves the writes, as long as the run still fails.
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::world::scenarios::scenarios;

    #[test]
    fn a_cluster_with_random_failures_keeps_its_guarantees_and_repairs_its_chunks() {
        let (name, options) =
            scenarios().into_iter().find(|(name, _)| *name == "varied").expect("it is listed");
        let check = |seed| match run(&Plan::new(name, options.clone(), seed)) {
            Ok(stats) => stats.repairs,
            Err(failure) => panic!("seed {seed}: {}", failure.message),
        };
        assert!((0..8).map(check).sum::<u64>() > 0);
    }
}
