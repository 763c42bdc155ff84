//! Backups, and the recovery of a cluster from an old state.

mod backup;
mod recovery;
