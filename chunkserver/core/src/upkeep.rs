//! Background work on all chunks of a store: checkpoints, defragmentation and the scrub.

pub(crate) mod checkpoint;
pub(crate) mod defrag;
pub(crate) mod scrub;
