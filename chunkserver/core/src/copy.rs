//! Copies of chunks from one store to another, for repair, drain and balance. This folder owns the copies that are not
//! replicas yet. It may open and replace chunks, and hurry `upkeep`, since a new copy can build on an old one only when a
//! checkpoint contains that.

pub(crate) mod receiver;
pub(crate) mod sender;
