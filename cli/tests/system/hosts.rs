//! Clusters as they are deployed, restarted and upgraded.

mod deploy;
mod distant;
pub mod joining;
mod released;
mod restarts;
mod watching;
