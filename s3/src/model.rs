//! How the objects, listings and uploads of S3 map to files.

pub(crate) mod conditions;
pub(crate) mod listing;
pub(crate) mod metadata;
pub(crate) mod parts;
pub(crate) mod range;
