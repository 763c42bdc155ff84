//! What all commands need: the cluster and a client for it, paths, output and the log. This folder knows no
//! command and no option, and imports no other.

pub(crate) mod background;
pub(crate) mod connect;
pub(crate) mod failures;
pub(crate) mod find_cluster;
pub(crate) mod log;
pub(crate) mod output;
pub(crate) mod own_clusters;
pub(crate) mod paths;
