//! Mounts that need root or fail, and the ways that their data takes.

mod bind_mounts;
mod clones;
mod crashes;
mod failures;
mod full_cluster;
mod invisible_lock_owners;
mod killed_programs;
mod listings;
mod logs;
mod lost_changes;
mod lost_locks;
mod mount_table;
mod name_contention;
mod new_file_attributes;
mod remote_rights;
mod request_counts;
mod restarts;
mod shutdown;
mod unlinked_files;
mod users;
mod workers;
mod write_errors;
