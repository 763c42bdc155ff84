//! Decides which chunks get other replicas: after failures, for a drain, and for balance. It owns no state,
//! changes that of `chunks` and `stores`, and reads of files only their labels and paths.

pub(crate) mod balance;
pub(crate) mod drain;
pub(crate) mod inventory;
pub(crate) mod last_replica;
pub(crate) mod lost_stores;
pub(crate) mod rack_spread;
pub(crate) mod repair;
