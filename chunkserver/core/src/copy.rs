//! Copies of chunks from one store to another, for repair, drain and balance. This folder owns the copies
//! that are not replicas yet. It may open and replace chunks, and request checkpoints, since an outdated
//! replica must be checkpointed before a copy can build on it.

pub(crate) mod receiver;
pub(crate) mod sender;
