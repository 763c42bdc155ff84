//! The names under which the kernel knows inodes, and inodes that it knows without a name.

mod known;
mod orphans;

pub use known::KnownNames;
