//! The log entries that give chunks other replicas. They check only that a change is safe: `planner` decides
//! which one is made. This folder owns no state, changes that of `chunks` and `stores`, and reads of files
//! only their labels and paths.

pub(crate) mod drain;
pub(crate) mod inventory;
pub(crate) mod last_replica;
pub(crate) mod lost_stores;
pub(crate) mod repair;
