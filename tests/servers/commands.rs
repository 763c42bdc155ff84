//! Commands, as people type them.

mod attributes;
mod basic_commands;
mod cluster_directories;
mod completions;
mod configurations;
mod debug_log;
mod diag;
mod expiring_files;
mod files;
mod monitoring;
mod quick_start;
mod replaced_files;
mod s3_gateway;
mod s3_keys;
mod small_clusters;
mod startup_checks;
mod transfers;
mod up;
