//! Helpers shared by all commands: finding the cluster, connecting, paths, output and logging. This module
//! knows no command or option, and imports no other module of the crate.

pub(crate) mod background;
pub(crate) mod connect;
pub(crate) mod failures;
pub(crate) mod find_cluster;
pub(crate) mod log;
pub(crate) mod output;
pub(crate) mod own_clusters;
pub(crate) mod paths;
