//! What clients need to share files: locks, delegations, and the changes of which others must learn.

pub(crate) mod cached_places;
pub(crate) mod changes;
pub(crate) mod delegations;
pub(crate) mod locks;
pub(crate) mod overwriting;
pub(crate) mod truncations;
