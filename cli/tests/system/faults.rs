//! Servers and disks that stop, stall or lose data, and what administrators see of that.

mod accept_failures;
mod backups;
mod clients;
mod copies;
pub mod corruption;
mod dashboard;
mod erasure_reports;
mod events;
mod failed_transfers;
mod full_disks;
mod hang_ups;
pub mod health;
mod images;
mod local;
pub mod masters;
mod members;
pub mod metrics;
pub mod rare_problems;
pub mod recovered;
pub mod replicas;
mod stores;
mod survivor;
