//! How the requests of clients are answered: queries from the state, and changes exactly once.

pub(crate) mod conditions;
pub(crate) mod exactly_once;
pub(crate) mod queries;
