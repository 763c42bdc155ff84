//! Clusters as they are deployed, restarted and upgraded.

mod deploy;
mod distant_clients;
mod drill_watch;
pub mod joining;
mod released;
mod restarts;
mod slow_links;
