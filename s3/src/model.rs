//! How the objects, listings and uploads of S3 map to files. This folder does no I/O. It imports `http`, and
//! the checksums of `body`.

pub(crate) mod conditions;
pub(crate) mod lifecycle;
pub(crate) mod listing;
pub(crate) mod metadata;
pub(crate) mod parts;
pub(crate) mod range;
