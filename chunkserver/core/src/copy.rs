//! Copies of chunks from one store to another, for repair, drain and balance.

pub(crate) mod receiver;
pub(crate) mod sender;
