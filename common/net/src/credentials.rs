//! What proves who a member is: the authority, credential files, tokens and capabilities.

pub(crate) mod authority;
pub mod capability;
pub(crate) mod credential;
pub(crate) mod hex;
pub(crate) mod token;
