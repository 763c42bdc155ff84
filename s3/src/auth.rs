//! Authenticates requests: signatures, and the copy of the S3 keys that they are checked with. This folder
//! imports only `http`, and asks the cluster for nothing but the keys.

pub(crate) mod keys;
pub(crate) mod signature;
