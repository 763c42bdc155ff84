//! Commands that run servers: one in the foreground, or all those of a host.

pub(crate) mod foreground;
mod host;
mod join;
pub(crate) mod s3;
mod spec;
pub(crate) mod up;
