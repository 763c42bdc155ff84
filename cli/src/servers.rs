//! Commands that run servers: one in the foreground, or all those of a host. This folder starts and stops
//! their processes, and sets up their directories. It may import all other folders.

pub(crate) mod foreground;
mod host;
mod join;
pub(crate) mod s3;
mod spec;
pub(crate) mod up;
