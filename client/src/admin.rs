//! Requests of administrators: members, keys, backups, health and load.

pub(crate) mod backup;
pub(crate) mod certificates;
pub(crate) mod directories;
pub(crate) mod health;
pub(crate) mod masters;
pub(crate) mod probe;
pub(crate) mod replicas;
pub(crate) mod s3_keys;
pub(crate) mod stores;
