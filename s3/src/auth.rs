//! Authenticates requests by their signatures, using a cache of the S3 keys. This folder imports only `http`,
//! and asks the cluster only for the keys and their caps.

pub(crate) mod caps;
pub(crate) mod keys;
pub(crate) mod signature;
