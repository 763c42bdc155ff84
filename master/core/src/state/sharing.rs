//! Coordination of clients that share files. This folder owns `Locks`, `Delegations`, and the recent changes
//! that other clients must learn of. It changes names only through `namespace`.

pub(crate) mod cached_places;
pub(crate) mod changes;
pub(crate) mod delegations;
pub(crate) mod locks;
pub(crate) mod overwriting;
pub(crate) mod truncations;
