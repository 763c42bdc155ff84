//! The log entries that give chunks other replicas. They check only that a change is safe: `planner` decides
//! which one is made.

mod drain;
mod inventory;
mod last_replica;
mod lost_stores;
mod repair;
mod wishes;
