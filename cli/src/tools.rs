//! Commands that are about the program itself: the simulator, completions and manual pages.

pub(crate) mod benchmark;
pub(crate) mod completions;
pub(crate) mod drill;
pub(crate) mod man;
pub(crate) mod simulate;
