//! Failure drills on local clusters of real processes. `drill.rs` lists those with one kind of failure, and
//! `soak` combines their loads, faults and checks.

pub mod drill;
pub mod hard_disk;
mod health;
pub mod linear;
pub mod presigned;
pub mod soak;
pub mod timeline;
