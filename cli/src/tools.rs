//! Commands about the program itself: benchmarks, drills, the simulator, completions and manual pages. This
//! folder passes options to the crates `bench`, `ops` and `sim`, and imports no other command.

pub(crate) mod benchmark;
pub(crate) mod completions;
pub(crate) mod drill;
pub(crate) mod man;
pub(crate) mod simulate;
