//! Servers and disks that stop, stall or lose data, and what administrators see of that.

mod accept_failures;
mod backups;
mod clients;
pub mod corruption;
mod direct_reads;
mod erasure_reports;
mod events;
mod failed_transfers;
mod first_version;
mod full_disks;
mod hang_ups;
pub mod health;
mod last_replica;
mod master_membership;
pub mod master_recovery;
pub mod masters;
pub mod metrics;
pub mod rare_health_problems;
pub mod replicas;
mod stale_master_directories;
mod stale_store_directories;
mod stores;
mod wrong_clocks;
