//! Authenticates requests by their signatures, using a cache of the S3 keys. This folder imports only `http`,
//! and asks the cluster only for the keys.

pub(crate) mod keys;
pub(crate) mod signature;
