//! One replica of a chunk, as its primary or as a secondary.

pub(crate) mod answers;
pub(crate) mod direct_read;
pub(crate) mod primary;
pub(crate) mod reads;
pub(crate) mod secondary;
