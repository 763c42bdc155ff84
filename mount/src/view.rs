//! What the mount remembers of open files, and of what the kernel has in its caches.

pub(crate) mod acls;
pub(crate) mod file_views;
pub(crate) mod inodes;
pub(crate) mod invalidation;
pub(crate) mod names;
pub(crate) mod rename_race;
pub(crate) mod repeated_getattr;
pub(crate) mod set_ids;
