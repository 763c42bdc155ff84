//! Clusters as they are deployed, restarted and upgraded.

mod closed_ports;
mod deploy;
mod distant_clients;
mod drill_watch;
pub mod joining;
mod released;
mod restarts;
mod second_site;
mod slow_links;
mod stuck_connections;
