//! Mounts that need root or fail, and the ways that their data takes.

mod bound;
mod clones;
mod crashes;
mod ending;
mod failures;
mod full_cluster;
mod jobs;
mod killed;
mod listings;
mod logs;
mod lost_changes;
mod lost_locks;
mod mount_table;
mod new_file_attributes;
mod references;
mod request_counts;
mod restarts;
mod strangers;
mod users;
mod workers;
mod write_errors;
