//! Answers clients: queries from the state, and changes exactly once. This folder owns `Clients`; other
//! folders apply the changes.

pub(crate) mod conditions;
pub(crate) mod exactly_once;
pub(crate) mod queries;
