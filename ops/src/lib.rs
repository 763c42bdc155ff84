//! Operates local clusters of real processes, and runs drills on them. The crate knows servers only as
//! processes.

mod cannot_run;
pub mod cluster;
pub mod drill;
pub mod erasure;
pub mod files;
pub mod hard_disk;
pub mod linear;
pub mod net;
pub mod process;
pub mod scratch;
pub mod shell;
pub mod shutdown;
pub mod timeline;
pub mod units;
