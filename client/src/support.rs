//! Errors, clocks, backoff and request numbering for the other modules, none of which it imports.

pub(crate) mod backoff;
pub(crate) mod boot_time;
pub(crate) mod error;
pub(crate) mod in_flight;
pub(crate) mod inline_start;
pub(crate) mod request_counts;
pub(crate) mod user;
pub(crate) mod waits;

#[cfg(test)]
pub(crate) mod fakes;
