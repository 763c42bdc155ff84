//! What the requests, the background tasks and the HTTP server of a master share.

pub(crate) mod callers;
pub(crate) mod last_use;
pub(crate) mod load_history;
pub(crate) mod metrics;
