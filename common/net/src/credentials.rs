//! Authentication: the certificate authority, credential files, tokens and capabilities. This folder only
//! computes and parses: it opens no socket and no file.

pub(crate) mod authority;
pub mod capability;
pub(crate) mod credential;
pub(crate) mod hex;
pub(crate) mod token;
