//! Commands, as people type them.

mod attributes;
mod completions;
mod configurations;
mod diag;
mod everyday;
mod files;
mod places;
mod process;
mod replaced;
mod s3_gateway;
mod s3_keys;
mod small_clusters;
mod tour;
mod transfers;
mod up;
mod watched;
