//! What the mount remembers of open files, and of what the kernel has in its caches.

pub(crate) mod acls;
pub(crate) mod early_reads;
pub(crate) mod file_views;
pub(crate) mod handles;
pub(crate) mod inodes;
pub(crate) mod rename_race;
pub(crate) mod repeated_getattr;
pub(crate) mod set_ids;
