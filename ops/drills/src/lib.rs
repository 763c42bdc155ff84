//! Failure drills on local clusters of real processes. `drill.rs` lists them.

pub mod drill;
pub mod hard_disk;
pub mod linear;
pub mod timeline;
