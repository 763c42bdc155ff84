//! What all replicas of a store share: staged data, tombstones, timers and the rate of copies.

pub(crate) mod comparison;
pub(crate) mod copy_throttle;
pub(crate) mod staging;
pub(crate) mod stragglers;
pub(crate) mod tasks;
pub(crate) mod timers;
pub(crate) mod tombstones;
