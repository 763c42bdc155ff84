//! Tests of the masters' state machine, which apply commands and check the state.

mod access;
mod backup;
mod clones;
mod details;
mod driver;
mod health;
mod history;
mod limited;
mod limits;
mod link_quotas;
mod locks;
mod next_failure;
mod objects;
mod posix;
mod problems;
mod recovery;
mod refused;
mod repair;
mod replaced;
mod requests;
mod rules;
mod s3_keys;
mod snapshots;
mod state;
mod survivor;
mod trash;
