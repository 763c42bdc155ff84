//! Names, attributes, locks and lengths: what the client asks of the masters, and what it remembers of that.

pub(crate) mod delegations;
pub(crate) mod length_reports;
pub(crate) mod locks;
pub(crate) mod lookups;
pub(crate) mod name_cache;
pub(crate) mod namespace;
pub(crate) mod open_lengths;
pub(crate) mod posix;
pub(crate) mod remote_changes;
pub(crate) mod version;
