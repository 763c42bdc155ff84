//! What a mount does for each request of a program.

pub(crate) mod create;
pub(crate) mod files;
pub(crate) mod holes;
pub(crate) mod lookups;
pub(crate) mod orphans;
