//! What all commands need: finding the cluster, paths, output and the log.

pub(crate) mod background;
pub(crate) mod connect;
pub(crate) mod failures;
pub(crate) mod find_cluster;
pub(crate) mod log;
pub(crate) mod output;
pub(crate) mod own_clusters;
pub(crate) mod paths;
