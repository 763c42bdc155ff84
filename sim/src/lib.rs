//! Runs the cores without their I/O layers: in a simulated cluster with a seed, in a model check, and as the
//! JSON-lines node. The crate knows nothing of real disks and networks.

pub mod coherence;
pub mod disk;
pub mod fingerprint;
pub mod jsonl;
pub mod lengths;
pub mod load;
pub mod model;
pub mod page_files;
pub mod run;
mod stats;
pub mod world;
pub mod write_behind;
pub mod years;
