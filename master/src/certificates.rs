//! The cluster's authority as a master sees it: how it is founded, enabled in a running cluster, and rotated.

pub(crate) mod enable;
pub mod founding;
pub(crate) mod rotation;
