//! What a mount does for each request of a program.

pub(crate) mod create;
pub(crate) mod files;
pub(crate) mod holes;
pub(crate) mod invalidation;
pub(crate) mod listing;
pub(crate) mod locks;
pub(crate) mod lookups;
pub(crate) mod names;
pub(crate) mod write_behind;
