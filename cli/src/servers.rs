//! Commands that run servers: one in the foreground, or all those of a host.

pub(crate) mod foreground;
pub(crate) mod join;
pub(crate) mod s3;
pub(crate) mod up;
