//! Clusters as they are deployed, restarted and upgraded.

mod deploy;
pub mod joining;
mod released;
mod restarts;
