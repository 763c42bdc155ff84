//! A model check: all states that the core of the stores can reach within small bounds. There is one chunk
//! with three replicas, clients that append, crashes, repairs and moves. In each state, everything that can
//! happen next is tried, and each new state is checked. The stores are the real code, and so is the masters'
//! state machine, which runs at its latest version. The search is depth-first and recognises states by a
//! hash. It is short, whereas a model-checking crate would add a dozen dependencies.
//!
//! To keep the number of states small, some things are left out. Time passes only when nothing else can
//! happen, and then the earliest timer expires. The masters decide at once. The lease of a store ends with
//! its process. Appends are small, so their data is part of the requests and is not sent along a chain.

mod guarantees;
mod hashed;
mod masters;
mod queues;
mod server;
mod state;
mod writers;

use crate::run::catch_panic;
use foldhash::fast::FixedState;
use state::{Action, State};
use std::collections::HashSet;

#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// Number of clients. Each has one append in flight at a time.
    pub writers: u8,
    /// Number of appends of each client.
    pub writes: u8,
    /// Whether clients may pause between appends. Only then can the secondaries learn that an append is
    /// committed before the next one begins.
    pub pauses: bool,
    /// Number of crashes. Each can hit any store at any moment, and the store can restart at any moment.
    pub crashes: u8,
    /// Number of answers to clients that are lost.
    pub answers_lost: u8,
    /// Whether disk operations are steps of their own. Then a crash can happen between them, and loses what
    /// was not flushed.
    pub disk_steps: bool,
    /// Whether a removed store that has restarted becomes a replica again.
    pub repair: bool,
    /// Number of successive timers for which the leader may put off a repair. The whole repair is explored
    /// again after each of them.
    pub repair_delay_max: u32,
    /// Number of attempts to move a secondary to a fourth store. Each can begin at any moment.
    pub moves: u8,
    /// The check fails if there are more states than this.
    pub states_max: u64,
}

/// Statistics of a check that has found no error.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SearchStats {
    /// Number of different states.
    pub states: u64,
    /// Number of steps between them.
    pub steps: u64,
    pub final_states: u64,
    /// Number of final states in which a copy has added a replica.
    pub repaired_states: u64,
    /// Number of final states in which a copy has replaced a replica.
    pub moved_states: u64,
    /// Number of steps on the longest path.
    pub depth: u64,
}

/// A path to a state that breaks a guarantee.
#[derive(Clone, Debug)]
pub struct Violation {
    /// The guarantee that is broken.
    pub message: String,
    pub path: Vec<String>,
}

/// Searches all states within the bounds. If they allow repairs or moves, some of these must complete.
pub fn check(bounds: &Bounds) -> Result<SearchStats, Box<Violation>> {
    let mut path = vec![];
    let done = catch_panic(|| explore(bounds, &mut path));
    let path = path.iter().map(|action| format!("{action:?}")).collect();
    done.map_err(|what| Box::new(Violation { message: what, path }))
}

/// Depth-first search. The stack holds the states on the current path, each with its untried steps.
fn explore(bounds: &Bounds, path: &mut Vec<Action>) -> SearchStats {
    let mut seen = HashSet::with_hasher(FixedState::default());
    let mut found = SearchStats::default();
    let first = State::new(bounds);
    seen.insert(first.hash());
    let mut stack = vec![(first.clone(), first.enabled_actions(bounds))];
    while let Some((state, todo)) = stack.last_mut() {
        let Some(action) = todo.pop() else {
            stack.pop();
            path.pop();
            continue;
        };
        path.push(action);
        let mut next = state.clone();
        next.act(action, bounds);
        found.steps += 1;
        if !seen.insert(next.hash()) {
            path.pop();
            continue;
        }
        found.states += 1;
        found.depth = found.depth.max(path.len() as u64);
        assert!(found.states <= bounds.states_max, "more than {} states: {found:?}", bounds.states_max);
        next.check_reads();
        let todo = next.enabled_actions(bounds);
        if todo.is_empty() {
            next.check_end(bounds);
            found.final_states += 1;
            found.repaired_states += u64::from(next.masters.copies.has_added);
            found.moved_states += u64::from(next.masters.copies.has_replaced);
        }
        stack.push((next, todo));
    }

    assert!(!bounds.repair || found.repaired_states > 0, "no repair completes");
    assert!(bounds.moves == 0 || found.moved_states > 0, "no move completes");
    found
}
