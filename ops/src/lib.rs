//! Operates local clusters and mounts, for `cairn up`, drills, benchmarks and tests. The crate knows servers only as
//! processes.

pub mod cannot_run;
pub mod cluster;
pub mod erasure;
pub mod files;
pub mod mount;
pub mod net;
pub mod process;
pub mod scratch;
pub mod shell;
pub mod shutdown;
