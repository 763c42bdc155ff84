//! Who sends a request: signatures, and the keys that they are checked with.

pub(crate) mod keys;
pub(crate) mod signature;
