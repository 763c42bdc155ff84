//! How the requests of clients are answered: queries from the state, and changes exactly once. It owns
//! `Clients`, the remembered answers, and leaves the changes themselves to the folders below.

pub(crate) mod conditions;
pub(crate) mod exactly_once;
pub(crate) mod queries;
