//! Requests of administrators: members, keys, backups, health and load.

pub(crate) mod backup;
pub(crate) mod certificates;
pub(crate) mod health;
pub(crate) mod load;
pub(crate) mod probe;
pub(crate) mod s3_keys;
