//! What clients need to share files. It owns `Locks`, `Delegations`, and the recent changes of which others
//! must learn. It changes names only through `namespace`.

pub(crate) mod cached_places;
pub(crate) mod changes;
pub(crate) mod delegations;
pub(crate) mod locks;
pub(crate) mod overwriting;
pub(crate) mod truncations;
