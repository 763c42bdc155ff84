//! The cluster's authority as a master sees it: how it is founded, enabled in a running cluster, and rotated.
//! It owns `Closing` and `Acceptance`, and changes the credential files in the master's directory.

pub(crate) mod enable;
pub mod founding;
pub(crate) mod rotation;
