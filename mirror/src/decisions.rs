//! The decisions of senders, receivers and mirrors. Nothing here has I/O, a clock or randomness.

pub mod chain;
pub mod closing;
pub mod extents;
pub mod order;
pub mod roles;
pub mod start;
pub mod tally;
pub mod validity;
