//! Who may use a cluster, while certificates are made, replaced and revoked.

mod access;
mod caps;
pub mod clocks;
mod closing_open_clusters;
mod keep_history;
pub mod limited_clients;
mod removed_clients;
mod rotation;
