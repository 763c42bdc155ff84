//! Requests of administrators: masters, stores, replicas, quotas, snapshots, members, keys and backups. This
//! folder has no state, and may import all others.

pub(crate) mod activity;
pub(crate) mod adoption;
pub(crate) mod backup;
pub(crate) mod certificates;
pub(crate) mod directories;
pub(crate) mod health;
pub(crate) mod masters;
pub(crate) mod probe;
pub(crate) mod replicas;
pub(crate) mod s3_keys;
mod snapshots;
pub(crate) mod stops;
mod stores;
pub(crate) mod tiers;
